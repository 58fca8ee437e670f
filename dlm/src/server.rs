//! The server side of the local socket. It turns client calls into [`Event`](crate::Event)s, and effects into notices.
//!
//! ```text
//!  client --- call socket ---> connection.rs --Call--> registry.rs, session.rs --Event--> Handle: the cluster's locks
//!         <-- Reply ---------/             <--Notice--                         <--Effect--
//!         <-- notice socket /
//! ```
//!
//! Invariant: every call is validated before it reaches the [`Handle`](crate::Handle). Closing a connection removes its owner,
//! whatever was in progress. The registry is pure; only `connection.rs` has sockets and tasks.

mod book;
mod circles;
mod connection;
mod elsewhere;
mod orphans;
mod places;
mod records;
mod register;
mod session;
mod spaces;
mod told;

pub use book::{Book, Left};
pub use connection::{Keeping, run, run_keeping};
pub use elsewhere::{Listing, Order, Programs, Survey};
pub use spaces::{GUARDING_SPACE, OPEN_SPACE, lockspace};
