//! Cluster addresses (OpenSSI's CVIP and LVS): an IP address that is always on a live node, its *director*, which can level TCP
//! connections over the nodes that listen.
//!
//! `election`, `levelling` and `rules` are pure; `host` drives the kernel. docs/design/addresses.md describes the design.
//!
//! Invariant: a node answers for an address only while an element of an nftables set exists. The element expires with the node's
//! lease, so the kernel withdraws the address without any daemon.
//!
//! Entry points: [`start`] in `ssid`, and [`client`] for commands. This removes an address:
//!
//! ```no_run
//! use address::wire::Operation;
//!
//! address::client::call("/run/ssi/admin.sock".as_ref(), Operation::Remove("192.0.2.10".into()))?;
//! # Ok::<(), address::client::Error>(())
//! ```

pub mod client;
mod daemon;
mod disk;
mod election;
mod holding;
mod host;
mod levelling;
mod network;
mod record;
mod rules;
pub mod wire;

pub use daemon::start;
pub use holding::Holding;
pub use host::{Problem, withdraw_all};
pub use network::{Cidr, InvalidCidr};
pub use record::{InUse, Reservations};
