//! The cluster's own batch queue, and Maui's interface to it.
//!
//! ```text
//!   ssi job submit --+                      Raft group on the cluster's voters
//!   Maui -- wikid ---+-- Client -- ssid --> leader: the queue; in order, with backfill, unless Maui schedules
//!                                              ^
//!                    executor in each ssid ----+  starts a runner, as the submitter, on the job's first node
//! ```
//!
//! Invariant: each run of a job starts at most once. The job leaves the queued state by one committed entry that names a
//! node and its incarnation, and that node starts the script only if the job's spool directory shows no start.
//!
//! Entry points: [`Server`] in `ssid`, [`Client`] for commands, [`script`] for PBS scripts, and [`wiki`] for Maui. This
//! lists the jobs:
//!
//! ```no_run
//! for job in batch::Client::connect("/run/ssi/admin.sock".as_ref())?.jobs()? {
//!     println!("{} {}", job.number, job.name);
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod accounting;
mod allocation;
mod array;
mod client;
#[doc(hidden)]
pub mod clock;
mod compat;
mod gpus;
mod interactive;
mod job;
mod listing;
mod mark;
mod pattern;
mod queue;
#[doc(hidden)]
pub mod runner;
mod scheduler;
pub mod script;
mod server;
mod settings;
#[doc(hidden)]
pub mod simulation;
#[doc(hidden)]
pub mod slurm;
pub mod wiki;
mod wire;

use clock::now;

pub use allocation::{GPUS_PROPERTY, gpus_of};
pub use array::Array;
pub use client::{Client, InteractiveState, ListingFilter};
pub use gpus::Gpu;
pub use interactive::Session;
pub use job::{
    Dependency, DependencyCondition, Id, Job, JobNumber, JobPayload, NodeAllocation, ResourceChunk, State,
    SubjobPosition, Submission, Subscript, TimeWarning, WaitReason,
};
pub use mark::can_mark_jobs;
pub use server::{Config, DRAIN_REASON_PROPERTY, Server, announce_node_stop, contains_jobs, remove_spool};
pub use settings::{Settings, SettingsChange, UserLimits};
pub use wire::{NodeUsage, recovery_command};

#[doc(hidden)]
pub use crate::compat::root::*;

/// The service's name on the admin socket.
pub const SERVICE: &str = "queue";
/// The directory of a node's replica, in its state directory.
pub const DIRECTORY: &str = "queue";
