//! Removes the `ulimit -f` that a node inherits.
//!
//! Users decide how long a store's files get, and the kernel ends a daemon that writes beyond the limit. The restarted
//! daemon would repeat that write for ever, so no finite limit is safe.

use crate::error::DaemonError;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Removes the limit for this process and its future children.
///
/// # Errors
/// There is a hard limit, and the caller may not raise it.
pub fn lift() -> Result<(), DaemonError> {
    // The limit that remains tells whether this has worked.
    let _ = setrlimit(Resource::Fsize, Rlimit { current: None, maximum: None });
    getrlimit(Resource::Fsize).current.map_or(Ok(()), |bytes| Err(DaemonError::FileSizeLimit { bytes }))
}
