//! Forwards file operations to the node that has the file. docs/design/exports.md describes the design.
//!
//! ```text
//!  program --FUSE--> mount --fabric--> server --system calls, as the caller--> a directory, or /dev
//!                    '--- ssi-forward, one process on each node ---'  <--orders-- ssid (Forwarder)
//! ```
//!
//! Invariants: only pages and sizes are cached beyond one system call, and a write returns after they are updated.
//! A request that changes something runs at most once in each run of a
//! server. A server opens only single names below the root of a tree, and follows no link.
//!
//! Entry points: [`process::run`] is `ssi-forward`, [`Forwarder`] is its handle in `ssid`, and [`extension`] lets `ipc`
//! run inside it. [`NodeView`] reaches a node's namespaces from outside. This prints the forwarded mounts of a view:
//!
//! ```no_run
//! # fn print(init: rustix::process::Pid) -> std::io::Result<()> {
//! for mount in forwarder::NodeView(init).mounts()?.iter().filter(|mount| mount.kind == forwarder::MOUNT_TYPE) {
//!     println!("{}", mount.point.display());
//! }
//! # Ok(())
//! # }
//! ```

mod abandoned;
mod busy_poll;
mod cluster_dir;
mod control;
mod cover;
mod daemon;
pub mod extension;
mod ioctls;
mod loans;
mod mount;
mod peers;
pub mod process;
#[doc(hidden)]
pub mod sentinel;
mod server;
mod sys;
mod view;
mod watchdog;
mod wire;

pub use control::{Inventory, Route};
pub use daemon::{Config, Error, Forwarder};
pub use pm::procfs::FORWARDED_TYPE as MOUNT_TYPE;
pub use view::{MountEntry, NodeView};
pub use wire::TreeId;

/// Reading the length of this extended attribute syncs the filesystem behind a forwarded file, as syncfs(2) does on its
/// node. The kernel does not pass that call to FUSE.
pub const SYNC_ATTRIBUTE: &str = "system.ssi.sync";
