//! Volumes: block devices whose data is a file on the cluster's filesystem, in use on one node at a time.
//!
//! ```text
//!  mount --> loop device --> open file with an exclusive flock --> /ssi/.volumes/NAME
//! ```
//!
//! The functions block, and are for root's processes in a node view. A daemon uses a [`Mounter`] instead.
//! docs/design/volumes.md describes the design.
//!
//! Invariant: a loop device writes only through the open file that holds the lock. So the lock outlasts the last write, and no
//! process has to keep it.
//!
//! Entry points: [`create`], [`mount`], [`unmount`], [`resize`] and [`remove`], and [`catalog`] for listings. This mounts a
//! volume on this node:
//!
//! ```no_run
//! fn open(name: &volume::Name) -> Result<(), volume::Error> {
//!     volume::mount(name, "/srv/database".as_ref(), None)
//! }
//! ```

mod attachment;
pub mod catalog;
mod error;
mod ext4;
mod filesystem;
pub mod helper;
mod image;
mod loop_device;
mod manage;
mod mount_point;
mod mounting;
mod name;
mod release;
mod sys;
mod users;

pub use error::Error;
pub use filesystem::{Filesystem, find_program};
pub use helper::Mounter;
pub use manage::{create, remove, resize};
pub use mounting::{attach, enter_view, is_mounted, mount};
pub use name::{InvalidName, Name, Owner};
pub use release::unmount;
pub use sys::become_io_flusher;
