//! A Raft replicated log: consensus among 1 to 7 voters, a crash-safe store, snapshots and reconfiguration.
//!
//! The cluster table, the job queue and the filesystem's metadata each use one such log.
//!
//! Invariant: an acknowledged entry is in every later leader's log, at the same index; all members deliver the same entries, in
//! the same order, to their state machines.
//!
//! [`Core`] is the pure state machine (`handle(now, event) -> effects`); see docs/design/raft.md.

mod config;
pub mod core;
mod entry;
mod error;
mod event;
mod ids;
mod log;
mod message;
mod order;
mod progress;
mod session;
mod shell;
pub mod store;
mod voters;
pub mod wire;
mod writes;

pub use crate::core::{Core, Role, Status};
pub use config::Config;
pub use entry::{Committed, Entry, HardState, Origin, Payload, Recovered, SnapshotMeta, Write};
pub use error::Error;
pub use event::{Effect, Event, Proposal, Refusal};
pub use ids::{DiskId, Index, Member, RequestId, Stamp, Term, Ticket};
pub use message::{Envelope, Mark, Message};
pub use order::Order;
pub use session::{SLOTS_MAX, Sessions, Turn};
pub use shell::{Exchange, Handle, INBOX_MAX, Leadership, Outcome, Start, StateMachine, create, start};
pub use store::{CHUNK_BYTES, Directory, Disk, Done, Store};
pub use voters::{LEARNERS_MAX, VOTERS_MAX, Voters};

#[cfg(test)]
#[path = "../tests/sim/mod.rs"]
mod sim;
