//! The cluster's own batch queue, and Maui's interface to it.
//!
//! ```text
//!   ssi job submit --+                      Raft group on the cluster's voters
//!   Maui -- wikid ---+-- Client -- ssid --> leader: the queue; first in, first out unless Maui schedules
//!                                              ^
//!                    executor in each ssid ----+  starts a runner, as the submitter, on the job's first node
//! ```
//!
//! Invariant: a job starts at most once. It leaves the queued state by one committed entry that names a node and its
//! incarnation, and that node starts it only if it has no spool directory for it.

mod array;
mod client;
pub mod clock;
mod compat;
mod fifo;
mod job;
mod listing;
mod mark;
mod queue;
pub mod runner;
pub mod script;
mod server;
mod settings;
pub mod wiki;
mod wire;

use clock::now;

pub use array::Array;
pub use client::{Client, ListingFilter};
pub use job::{
    Dependency, DependencyCondition, Id, Job, JobNumber, JobPayload, NodeAllocation, ResourceChunk, State,
    SubjobPosition, Submission, Subscript, WaitReason,
};
pub use server::{Config, Server, announce_node_stop, remove_spool};
pub use settings::{Settings, SettingsChange, UserLimits};
pub use wire::{NodeUsage, recovery_command};

#[doc(hidden)]
pub use crate::compat::root::*;

/// The service's name on the admin socket.
pub const SERVICE: &str = "queue";
/// The directory of a node's replica, in its state directory.
pub const DIRECTORY: &str = "queue";
