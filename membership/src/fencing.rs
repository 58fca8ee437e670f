//! Fencing: ensuring that a DOWN node can no longer access shared resources.
//!
//! | module | role |
//! |---|---|
//! | [`device`] | the configuration: agents, levels, and an agent's input |
//! | [`fencer`] | pure state machine: which agent runs for which node, retries, and when a node is FENCED |
//! | [`agent`] | runs one agent process, with a time limit and bounded output |
//! | `task` | the tokio task that connects the fencer and the agents to membership |
//! | [`feeder`] | pure state machine: whether this node's watchdog device is fed |
//!
//! An agent is any program with the interface of the stock `fence_*` programs (ClusterLabs, FenceAgentAPI): it reads `key=value`
//! lines, including `action=off`, and exits with 0 if the node is off.
//!
//! Invariant: a node is FENCED only after every device of one level has succeeded, its watchdog must have reset it, or an
//! operator has confirmed it.

pub mod agent;
pub mod device;
pub mod feeder;
pub mod fencer;
mod task;

pub use agent::{AgentReport, RunningAgents};
pub use device::{Action, Device, DeviceError, FencePlan, Level};
pub use feeder::WatchdogFeeder;
pub use fencer::{Effect, Event, Fencer, RunId};

#[doc(hidden)]
pub use crate::compat::fencing::*;
pub(crate) use task::{FenceRequest, FencingTask};
