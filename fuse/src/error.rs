//! Errors of mounts and sessions.

use rustix::io::Errno;
use std::path::PathBuf;

/// An error of mounting or of a session. An error that concerns only one request goes to the kernel in its reply instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// `/dev/fuse` could not be opened.
    #[error("/dev/fuse cannot be opened: {0} (is the fuse module loaded?)")]
    Device(#[source] Errno),
    /// mount(2) failed.
    #[error("FUSE cannot be mounted on {}: {errno}", target.display())]
    Mount {
        /// The mount point.
        target: PathBuf,
        /// The error of mount(2).
        #[source]
        errno: Errno,
    },
    /// A system call on the device or its helpers failed.
    #[error("the FUSE session's {call} failed: {errno}")]
    Call {
        /// The name of the system call.
        call: &'static str,
        /// The error of the system call.
        #[source]
        errno: Errno,
    },
    /// The journal, into which requests are read, cannot be created, grown or mapped.
    #[error("the journal of FUSE requests cannot be used: {0}")]
    Journal(#[source] std::io::Error),
    /// A thread could not be started.
    #[error("a FUSE thread cannot be started: {0}")]
    Thread(#[source] std::io::Error),
    /// The kernel speaks a protocol older than this crate understands.
    #[error("the kernel speaks FUSE {major}.{minor}; 7.{least} is the oldest that is understood")]
    TooOld {
        /// The kernel's major version.
        major: u32,
        /// The kernel's minor version.
        minor: u32,
        /// The oldest supported minor version.
        least: u32,
    },
    /// The stored bytes, of this length, do not decode as [`crate::NegotiatedParams`].
    #[error("the stored FUSE agreement does not decode ({0} bytes)")]
    Agreed(usize),
}
