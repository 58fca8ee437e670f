//! A distributed lock manager with VMS semantics: six modes on named resources, value blocks and fencing tokens.
//!
//! The entry point is [`Handle`]:
//!
//! ```
//! use dlm::{Flags, Handle, Mode, Name};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // A cluster of one node. A daemon uses `Handle::start` with its fabric endpoint.
//! let locks = Handle::alone(1, None).await?;
//! let (space, name) = (dlm::server::lockspace(b"app"), Name::new(b"table 7")?);
//!
//! let writer = locks.lock(space, name, Mode::EX, Flags::NONE).await?;
//! assert!(locks.lock(space, name, Mode::PR, Flags::NOQUEUE).await.is_err());
//! drop(writer);
//! assert!(locks.lock(space, name, Mode::PR, Flags::NONE).await.is_ok());
//! # Ok(()) }
//! ```
//!
//! `LockFuture` adds a timeout, a scope or a parent to a request, and [`Lock`] has the fencing token, conversions and the
//! blocking callback. Other processes reach a node's [`server`] through [`client`]. [`Table`] is the pure core, from [`Event`]s
//! to [`Effect`]s. `docs/design/locks.md` has the invariants and the protocol.

pub mod client;
mod compat;
#[doc(hidden)]
pub mod deadlock;
mod error;
mod event;
mod extents;
mod flags;
mod handle;
mod key;
mod lock;
mod message;
#[doc(hidden)]
pub mod mode;
mod name;
#[doc(hidden)]
pub mod node;
mod policy;
#[doc(hidden)]
pub mod posix;
mod queue;
mod resource;
mod runtime;
pub mod server;
mod slab;
#[doc(hidden)]
pub mod table;
#[doc(hidden)]
pub mod wire;

pub use error::Error;
pub use event::{
    Config, Convert, Effect, Event, Grant, GrantStatus, LockId, Lockspace, Owner, PurgeCause, Reclaim,
    Refusal, Request, Transaction, Unlock, VALUE_BYTES, WaitForActor,
};
pub use flags::Flags;
pub use handle::{Handle, Lock, LockFuture};
pub use key::{Key, PathDigest};
pub use lock::LockState;
pub use message::{
    DeadlockMessage, Envelope, LockRelease, LockReport, LockRequest, Message, RecoveryReport,
    ScopedLockIdUpdate, ScopedLockReport, ScopedRequest,
};
pub use mode::{Mode, ModeSet};
pub use name::{NAME_BYTES_MAX, Name};
pub use node::Node;
pub use policy::{Scope, ScopeKind, Span};
pub use resource::ValueBlock;
pub use runtime::lock_incarnation;
pub use table::Table;

#[doc(hidden)]
pub use crate::compat::root::*;

#[cfg(test)]
#[path = "../tests/sim/mod.rs"]
mod sim;
