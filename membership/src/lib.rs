//! Cluster membership (OpenSSI's CLMS).
//!
//! Owns the cluster table: the nodes, their incarnations, and whether each is UP, STALLED, DOWN or FENCED. Also provides its
//! numbered transitions, failure detection, leases, and joining, leaving and removal.
//!
//! Invariant: every node sees the same transitions, in the same order and without gaps. An incarnation that was DOWN in a
//! committed view is never UP again, and its lease expired before it was DOWN.
//!
//! [`Core`] is the pure state machine (`handle(now, event) -> effects`); see docs/design/membership.md.
//!
//! Entry points: [`init_table`] founds a cluster, [`join`] enters one, and [`Membership`] runs a node's part. Its
//! [`Handle`] has the [`View`] and the transitions. This prints the live nodes after each change:
//!
//! ```no_run
//! async fn follow(membership: membership::Handle) {
//!     let mut views = membership.watch();
//!     while views.changed().await.is_ok() {
//!         println!("{:?}", Vec::from_iter(membership.view().lives().map(|(node, ..)| node)));
//!     }
//! }
//! ```

mod admission;
mod bootstrap;
#[doc(hidden)]
pub mod candidates;
mod clock;
#[doc(hidden)]
pub mod command;
mod compat;
#[doc(hidden)]
pub mod core;
#[doc(hidden)]
pub mod detection;
mod error;
#[doc(hidden)]
pub mod fencing;
mod handle;
#[doc(hidden)]
pub mod heartbeat;
mod heartbeat_sources;
#[doc(hidden)]
pub mod history;
mod lease;
mod links;
mod log_writer;
#[doc(hidden)]
pub mod observers;
mod pace;
mod path_probe;
mod peers;
#[doc(hidden)]
pub mod ping;
#[doc(hidden)]
pub mod quota;
#[doc(hidden)]
pub mod ranges;
mod receiver;
mod recovery;
#[doc(hidden)]
pub mod rpc;
mod runtime;
mod service;
#[doc(hidden)]
pub mod state_machine;
#[doc(hidden)]
pub mod table;
#[doc(hidden)]
pub mod table_file;
mod timeouts;
#[doc(hidden)]
pub mod timings;
pub mod token;
#[doc(hidden)]
pub mod transition;
mod view_follower;
pub mod wire;

pub use crate::core::{Core, Effect, Event, NodeStatus, RequestId, Status};
pub use admission::{TokenJoinResult, join_with_token};
pub use bootstrap::{
    add_founders, init_table, init_table_with, join, log_dir, persist_joined, saved_table, saved_view,
};
pub use clock::{Clock, now};
pub use command::{Command, CommandOutcome, Operation};
pub use error::Error;
pub use handle::{CHANGE_DEADLINE, Handle};
pub use heartbeat::{Heartbeat, LeaseReply};
pub use history::{History, HistoryError, TransitionStream};
pub use lease::{Lease, LeaseWriter};
pub use quota::ProcessLimits;
pub use ranges::IdRangeTable;
pub use recovery::{discard_log, recover_table};
pub use rpc::DataDaemonState;
pub use runtime::{Config, DrivenConfig, DrivenMembership, ExitReason, INBOX_MAX, Membership};
pub use table::{Table, TableUpdate};
pub use timeouts::{Timeouts, TimeoutsError};
pub use timings::Timings;
pub use transition::{ChangeKind, NodeChange, Transition};
pub use view_follower::follow_transitions;
pub use wire::{FenceResult, Node, NodeState, Property, View};

#[doc(hidden)]
pub use crate::compat::root::*;

#[cfg(test)]
#[path = "../tests/sim/mod.rs"]
mod sim;
