//! The shared memory provider: links between two processes of one host.
//!
//! ```text
//!   push -> sender -> ring ........ shared memory ........ ring -> receiver -> sink         calls, small pieces
//!            \-> lent: (memory, offset) -> ring -> receiver: copies from the sender's region into its own   bulk
//!   wake-up: a doorbell (eventfd) in the reactor         peer death: the link's Unix socket hangs up
//! ```
//!
//! Owns its links' memory, doorbells and sockets, and the mappings of memory lent by peers. Knows nothing of sessions, or of how
//! the socket was found and authenticated.
//!
//! Invariant: the other process can at worst end a link. Whatever it writes into the memory, nothing here panics, blocks, or
//! accesses unchecked addresses.

mod doorbell;
mod lending;
mod link;
mod messages;
mod receiver;
mod ring;
mod ring_layout;
mod sender;
mod setup;
mod sys;
#[cfg(test)]
mod tests;

pub use link::ShmLink;
pub use setup::{BULK_RING_BYTES, SetupRole, SetupStep, ShmSetup, URGENT_RING_BYTES};

#[doc(hidden)]
pub use crate::compat::shm::*;
