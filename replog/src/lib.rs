//! A Raft replicated log: consensus among 1 to 7 voters, a crash-safe store, snapshots and reconfiguration.
//!
//! The cluster table, the job queue and the filesystem's metadata each use one such log.
//!
//! Invariant: an acknowledged entry is in every later leader's log, at the same index; all members deliver the same entries, in
//! the same order, to their state machines.
//!
//! [`Core`] is the pure state machine (`handle(now, event) -> effects`); see docs/design/raft.md.
//!
//! Entry points: [`create`] makes a log's store, [`start`] runs a member with a [`StateMachine`], and its [`Handle`]
//! proposes commands and reads the state:
//!
//! ```no_run
//! use replog::{Error, Handle, StateMachine};
//!
//! async fn commit<S: StateMachine>(log: &Handle<S>, length: fn(&S) -> usize) -> Result<usize, Error> {
//!     log.propose(None, "a command".into()).await?;
//!     // A read sees every command that was committed before it began.
//!     log.read(length).await
//! }
//! ```

mod compat;
mod config;
#[doc(hidden)]
pub mod core;
mod disk_op;
mod entry;
mod error;
mod event;
mod ids;
mod log;
mod message;
mod progress;
mod runtime;
mod session;
#[doc(hidden)]
pub mod store;
mod voters;
#[doc(hidden)]
pub mod wire;
mod write_tracker;

pub use crate::core::{Core, Role, Status};
pub use config::Config;
pub use disk_op::DiskOp;
pub use entry::{
    ClientRequestId, CommittedEntry, DiskWrite, Entry, HardState, Payload, RecoveredState, SnapshotMeta,
};
pub use error::Error;
pub use event::{Effect, Event, Proposal, Refusal};
pub use ids::{DiskId, Index, LogId, Member, RequestId, Term, WriteId};
pub use message::{AckContext, Envelope, Message};
pub use runtime::{
    ApplyResult, Handle, INBOX_MAX, Leadership, StartOptions, StateMachine, Transport, create,
    force_sole_voter, start, start_waiting_for_room,
};
pub use session::{SLOTS_MAX, SessionLookup, Sessions};
pub use store::{CHUNK_BYTES, Directory, Disk, DiskOutcome, Store, WaitingDirectory};
pub use voters::{LEARNERS_MAX, VOTERS_MAX, Voters};

#[doc(hidden)]
pub use crate::compat::root::*;

/// Text in the error message with which a member stops if its leader lacks an entry that was committed. That happens only after a voter has
/// restarted from an outdated copy of its store.
pub const CONTRADICTED: &str = "contradicts committed entry";

#[cfg(test)]
#[path = "../tests/sim/mod.rs"]
mod sim;
