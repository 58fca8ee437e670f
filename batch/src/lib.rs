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

mod client;
mod fifo;
mod job;
mod queue;
pub mod runner;
pub mod script;
mod server;
pub mod wiki;
mod wire;

pub use client::Client;
pub use job::{Chunk, Job, Number, Payload, Slot, State, Submission};
pub use server::{Config, Server};

/// The service's name on the admin socket.
pub const SERVICE: &str = "queue";

/// Seconds since 1970.
fn now() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
