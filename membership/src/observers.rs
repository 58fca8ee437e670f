//! Observer mode: failure detection and lease renewal for up to ten thousand nodes.
//!
//! Up to `timings::DIRECT_MAX` nodes the cluster is in direct mode, where every voter monitors every node ([`crate::detection`]).
//! In larger clusters each node has K = 10 observers, and a tree carries the master's heartbeats. See docs/design/membership.md.
//!
//! Invariant: all of this module is pure; a node's output depends only on the view, its inputs and their times.

pub mod cut_detector;
pub mod health;
pub mod heartbeat_targets;
pub mod lease;
pub mod observer;
pub mod observer_node;
pub mod relay;
pub mod rings;
pub mod roster;
pub mod timings;
pub mod tree;
pub mod wire;

pub use cut_detector::CutDetector;
pub use heartbeat_targets::{HeartbeatSchedule, HeartbeatTargets};
pub use lease::{LeaseTable, NodeLease};
pub use observer::Observer;
pub use observer_node::{MasterTerm, ObserverNode};
pub use relay::Relay;
pub use roster::Roster;
pub use timings::ObserverTimings;
pub use tree::Tree;

#[doc(hidden)]
pub use crate::compat::observers::*;
