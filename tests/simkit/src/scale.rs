//! A simulation of the failure detector with thousands of nodes, for membership's `scale` tests and for the benchmarks.

mod event_queue;
mod machine;
mod run;
mod traffic;
mod world;

pub use machine::Machine;
pub use run::ScaleScenario;
pub use traffic::{Traffic, TrafficSample};
pub use world::{MASTER, World};
