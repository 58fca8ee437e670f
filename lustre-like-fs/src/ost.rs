//! The object server of a node: file data and its checksums on the node's own disk.
//!
//! [`server`] handles RPCs and [`append`] orders appends. [`store`] keeps the open [`object`]s, whose [`header`] tells
//! which checksums a crash may have left behind their data. [`disk`] does the I/O, through [`ring`] where it can.

mod append;
mod disk;
mod header;
mod object;
mod ring;
mod server;
pub mod space;
mod store;
mod upgrade;

pub use server::{ObjectServer, Traffic};
pub use store::Store;

use rustix::io::Errno;

/// Why an operation on an object failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Fault {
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
    #[error("{0}")]
    StoreRefused(String),
}

impl Fault {
    fn errno(&self) -> Errno {
        if let Fault::System(errno) = self { *errno } else { Errno::IO }
    }
}

impl From<std::io::Error> for Fault {
    fn from(error: std::io::Error) -> Fault {
        Errno::from_io_error(&error).unwrap_or(Errno::IO).into()
    }
}
