//! Parallel jobs: what is behind `ssirun`.
//!
//! ```text
//!   ssirun (controller) --pm task, one per node--> job agent --fork--> ranks
//!     placement, fences, output, exit code           PMI-1, PMIx, binding, clean-up
//! ```
//!
//! [`placement`] decides where ranks run, from [`hosts`], a batch [`allocation`] and the [`registry`] of running jobs.
//! [`LaunchSpec`] runs them.
//!
//! Invariant: when a launch returns, every rank has ended or is being killed. If the launcher dies, the agents kill the ranks
//! after the session's grace time.
//!
//! Entry points: [`hosts`] and [`placement`], then [`LaunchSpec`]; and [`agent`] on each node. This reads a list of hosts:
//!
//! ```no_run
//! fn count(view: &admin::wire::View, here: base::NodeId) -> Result<usize, launcher::hosts::Error> {
//!     Ok(launcher::hosts::Resolver::new(view, here).list("-hosts", "node1:4,node2:4")?.len())
//! }
//! ```

pub mod agent;
pub mod allocation;
#[doc(hidden)]
pub mod arch;
mod binding;
pub mod checkpoint;
mod compat;
mod controller;
mod error;
#[doc(hidden)]
pub mod gpus;
#[doc(hidden)]
pub mod hostlist;
pub mod hosts;
mod job;
mod launch;
mod messages;
mod naming;
#[doc(hidden)]
pub mod peer;
pub mod placement;
#[doc(hidden)]
pub mod pmi;
mod protocol;
pub mod registry;
#[doc(hidden)]
pub mod rpc;
mod run;
#[doc(hidden)]
pub mod srun;
mod streams;
#[doc(hidden)]
pub mod time_limit;
mod universe;

pub use binding::{Binding, TopologyLevel};
pub use error::Error;
pub use job::{Config, Effect, Event, Job, KillMode};
pub use launch::{App, LaunchSpec, StdinTarget};
pub use loadlevel::RANKS_MAX;
pub use protocol::PmiMode;
pub use run::{Options, run};
pub use universe::Universe;

#[doc(hidden)]
pub use crate::compat::root::*;

/// The time between SIGTERM and SIGKILL when a job is aborted.
const KILL_GRACE: std::time::Duration = std::time::Duration::from_secs(2);
