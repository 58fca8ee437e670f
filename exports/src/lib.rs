//! The cluster's mount tree: exports, which one node serves to all through the `forwarder`, and mounts that every node makes itself.
//!
//! Each is a record in the cluster's table, and each node's agent follows them. `ownership` is pure. docs/design/exports.md
//! describes the design.
//!
//! Invariant: a node mounts a shared disk only while the record names its incarnation. That changes only after the node has
//! unmounted the disk or was fenced.
//!
//! Entry points: [`start`] in `ssid`, and [`client`] for commands. This gives an export to node 2:
//!
//! ```no_run
//! use exports::wire::{Move, Operation};
//!
//! let change = Operation::Move(Move { path: "/srv/data".into(), node: 2 });
//! exports::client::call("/run/ssi/admin.sock".as_ref(), change)?;
//! # Ok::<(), exports::client::Error>(())
//! ```

pub mod client;
mod daemon;
mod error;
mod ownership;
mod paths;
mod record;
pub mod wire;

pub use daemon::{Config, Mounts, start};
pub use record::{Definition, Kind};
