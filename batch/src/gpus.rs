//! A GPU in the configuration of the queue's server.

use std::io;
use std::path::{Path, PathBuf};

/// One GPU of this node. Its index is its position in the node's list.
#[derive(Clone, Debug)]
pub struct Gpu {
    pub(crate) path: PathBuf,
}

impl Gpu {
    /// The GPU with this device file.
    ///
    /// # Errors
    /// The file is missing, or is not a character device.
    pub fn at(path: &Path) -> io::Result<Gpu> {
        launcher::gpus::machine::number_of(path).map(|_| Gpu { path: path.into() })
    }
}
