//! What LVM's lvmlockd and the kernel's GFS2 need from a cluster. docs/design/shared-disks.md describes the design.
//!
//! `state`, `gfs2::controller`, `gfs2::posix`, `lvm::claims` and `lvm::events` are pure.
//!
//! Invariant: a kernel can write to a disk after its node's incarnation has ended. So a machine keeps its locks until it gives
//! them up, has rebooted, or was switched off by a fencing agent.
//!
//! Entry points: [`start`] in `ssid`, and [`client`] for commands. This asks whether GFS2 is enabled:
//!
//! ```no_run
//! use shared_disk::wire::{Feature, Operation};
//!
//! let reply = shared_disk::client::call("/run/ssi/admin.sock".as_ref(), Operation::Status(Feature::Gfs2.into()))?;
//! println!("{}", reply.is_enabled);
//! # Ok::<(), shared_disk::client::Error>(())
//! ```

pub mod client;
mod daemon;
mod error;
mod fencing;
mod gfs2;
mod lvm;
mod prerequisites;
mod process;
mod requests;
mod state;
mod store;
mod sys;
pub mod wire;

pub use daemon::{Config, start};
pub use fencing::Fencing;
