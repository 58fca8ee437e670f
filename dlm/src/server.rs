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

mod completions;
mod connection;
mod connection_limits;
mod cycles;
mod orphans;
mod records;
mod recovery_state;
mod registry;
mod remote;
mod session;
mod spaces;

pub use connection::{Persistence, run, run_persistent};
pub use recovery_state::{RecoveredState, RecoveryStore};
pub use remote::{LocalClients, PurgeRequest, RemoteLockListing, WaitSnapshot};
pub use spaces::{GUARDING_SPACE, OPEN_SPACE, lockspace};

#[doc(hidden)]
pub use crate::compat::server::*;
