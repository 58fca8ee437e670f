//! The object servers of a node: file data and its checksums on the node's own disks.
//!
//! [`disks`] has one server for each disk, and [`activity`] tells how busy programs keep it.
//! [`server`] handles RPCs while [`service`] keeps the store in service, and [`append`] orders appends. [`copies`] replicates
//! changes as the [`placement`] says. [`rebuild`] and [`scrub`] go through an object and [`reconcile`] its copies, by their
//! [`summary`]. [`store`] keeps the open [`object`]s, whose [`header`] tells how new they are and which checksums a crash may
//! have left behind their data; its [`superblock`] tells the same of the whole store, and [`grants`] what space is spoken for.
//! [`disk`] does the I/O on a [`volume`], through [`ring`] where it can, and [`watchdog`] notices when that hangs.
//! [`streams`] tells which pages to write back early, and which to free. [`fence`] protects the data of snapshots.
//! [`removal`] destroys a copy only with the present leader's word.

mod activity;
mod allocation;
pub mod append;
mod copies;
mod direct;
pub(crate) mod disk;
mod disks;
mod extents;
mod fence;
mod grants;
pub(crate) mod header;
mod lives;
mod object;
mod pages;
mod placement;
mod rebuild;
mod reconcile;
mod removal;
mod ring;
mod scrub;
pub mod server;
mod service;
mod speculation;
mod store;
mod streams;
mod summary;
mod superblock;
mod upgrade;
pub(crate) mod volume;
pub(crate) mod watchdog;

#[doc(hidden)]
pub use crate::compat::ost::*;
pub use disks::Disks;
pub use server::{ObjectServer, StoreSetting, TrafficCounters};
pub use store::Store;
#[cfg(test)]
pub(crate) use store::file_names;

use crate::model::Error;
use rustix::io::Errno;

/// Why an operation on an object failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ObjectError {
    #[error("{0}")]
    System(#[from] Errno),
    #[error("the object or its checksum file is missing")]
    Missing,
    #[error("the object is shorter than what was written")]
    Truncated,
    #[error("the header of the object's checksum file is corrupt")]
    BadHeader,
    #[error("checksum mismatch in block {0} of the object")]
    Corrupt(u64),
    #[error("checksum mismatch in data that the server received")]
    CorruptInTransit,
    #[error("the object has been rolled back: it is older than what was synced")]
    Outdated,
    /// The store is out of service, for this reason.
    #[error("{0}")]
    OutOfService(String),
    #[error("{0}")]
    Other(String),
}

impl ObjectError {
    fn errno(&self) -> Errno {
        if let ObjectError::System(errno) = self { *errno } else { Errno::IO }
    }
}

impl From<Error> for ObjectError {
    fn from(error: Error) -> ObjectError {
        match error {
            Error::Errno(_) | Error::Stopped => error.errno().into(),
            _ => ObjectError::Other(error.to_string()),
        }
    }
}

impl From<std::io::Error> for ObjectError {
    fn from(error: std::io::Error) -> ObjectError {
        Errno::from_io_error(&error).unwrap_or(Errno::IO).into()
    }
}
