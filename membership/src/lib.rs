//! Cluster membership (OpenSSI's CLMS).
//!
//! Owns the cluster table: the nodes, their incarnations, and whether each is UP, STALLED, DOWN or FENCED. Also provides its
//! numbered transitions, failure detection, leases, and joining, leaving and removal.
//!
//! Invariant: every node sees the same transitions, in the same order and without gaps. An incarnation that was DOWN in a
//! committed view is never UP again, and its lease expired before it was DOWN.
//!
//! [`Core`] is the pure state machine (`handle(now, event) -> effects`); see docs/design/membership.md.

mod admission;
mod callers;
mod clock;
pub mod command;
pub mod core;
pub mod court;
pub mod detection;
mod error;
pub mod fencing;
mod following;
mod handle;
pub mod heartbeat;
pub mod history;
mod joining;
mod keeping;
mod lease;
mod links;
mod log_disk;
pub mod machine;
mod path_probe;
mod peers;
pub mod probe;
pub mod quota;
pub mod ranges;
mod receiver;
mod recovery;
pub mod saved;
mod service;
mod shell;
pub mod table;
pub mod talk;
mod timeouts;
pub mod timings;
pub mod token;
pub mod transition;
pub mod watch;
pub mod wire;

pub use crate::core::{Core, Effect, Event, NodeStatus, RequestId, Status};
pub use admission::{Entered, enter};
pub use clock::{Clock, now};
pub use command::{Act, Command, Outcome};
pub use error::Error;
pub use following::follow_transitions;
pub use handle::{CHANGE_DEADLINE, Handle};
pub use heartbeat::{Echo, Heartbeat};
pub use history::{History, Missed, Transitions};
pub use joining::{init_table, init_table_with, join, log_dir, persist_joined, saved_table, saved_view};
pub use lease::{Lease, Lessor};
pub use quota::Quotas;
pub use ranges::Ranges;
pub use recovery::{discard_log, recover_table};
pub use shell::{Config, Driven, Ended, INBOX_MAX, Membership, Setup};
pub use table::{Feed, Table};
pub use talk::DataDaemon;
pub use timeouts::{Timeouts, TimeoutsError};
pub use timings::Timings;
pub use transition::{Change, ChangeKind, Transition};
pub use wire::{FenceResult, Node, NodeState, Property, View};

#[cfg(test)]
use replog::Disk;
#[cfg(test)]
#[path = "../tests/sim/mod.rs"]
mod sim;
