//! The object server of a node: file data and its checksums on the node's own disk.
//!
//! [`server`] handles RPCs and [`append`] orders appends. [`copies`] replicates changes as the [`placement`] says, and
//! [`rebuild`] and [`scrub`] restore copies. [`store`] keeps the open [`object`]s, whose [`header`] tells
//! which checksums a crash may have left behind their data. [`disk`] does the I/O, through [`ring`] where it can.

mod append;
mod copies;
mod disk;
mod header;
mod object;
mod placement;
mod rebuild;
mod ring;
mod scrub;
mod server;
pub mod space;
mod store;
mod upgrade;

pub use server::{ObjectServer, Traffic};
pub use store::Store;

use crate::error::Error;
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
    Other(String),
}

impl Fault {
    fn errno(&self) -> Errno {
        if let Fault::System(errno) = self { *errno } else { Errno::IO }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        match error {
            Error::Errno(_) | Error::Stopped => error.errno().into(),
            _ => Fault::Other(error.to_string()),
        }
    }
}

impl From<std::io::Error> for Fault {
    fn from(error: std::io::Error) -> Fault {
        Errno::from_io_error(&error).unwrap_or(Errno::IO).into()
    }
}
