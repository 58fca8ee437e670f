//! Observer mode: failure detection and lease renewal for up to ten thousand nodes.
//!
//! Up to `timings::DIRECT_MAX` nodes the cluster is in direct mode, where every voter monitors every node ([`crate::detection`]).
//! In larger clusters each node has K = 10 observers, and a tree carries the master's heartbeats. See docs/design/membership.md.
//!
//! Invariant: all of this module is pure; a node's output depends only on the view, its inputs and their times.

pub mod beats;
pub mod cut;
pub mod health;
pub mod lease;
pub mod pace;
pub mod relay;
pub mod rings;
pub mod roster;
pub mod station;
pub mod tree;
pub mod watcher;
pub mod wire;

pub use beats::{Aim, Beats};
pub use cut::Cut;
pub use lease::{Lease, Leases};
pub use pace::Pace;
pub use relay::Relay;
pub use roster::Roster;
pub use station::{Office, Station};
pub use tree::Tree;
pub use watcher::Watcher;
