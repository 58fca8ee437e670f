//! What can go wrong for a command that runs tasks.

use rustix::io::Errno;
use std::path::PathBuf;

/// Why a command cannot run its tasks (any more).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// `ssid` is unreachable, and no supervisor is bringing it back.
    #[error("ssid on this node does not answer: {path} ({why})")]
    NoAnswer {
        /// The admin socket.
        path: PathBuf,
        /// The last attempt's error.
        why: String,
    },
    /// Connecting to the admin socket failed, and a retry would not help.
    #[error("cannot reach ssid through {path}: {source}")]
    Connect {
        /// The admin socket.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// `ssid` sent a malformed message.
    #[error("ssid on this node sent a malformed message: {0}")]
    Protocol(String),
    /// More tasks than one client may have.
    #[error("{asked} processes requested; one command starts at most {max}")]
    TooMany {
        /// The number of tasks requested.
        asked: usize,
        /// `limits::TASKS_PER_CLIENT_MAX`.
        max: usize,
    },
    /// The working directory was deleted, so no other node can enter it.
    #[error("the working directory was deleted, so no other node has it: change to another one first")]
    NoDirectory,
    /// A system call of this process failed.
    #[error("{what}: {source}")]
    System {
        /// The step that failed.
        what: &'static str,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl Error {
    /// The errno for a caller of the C API.
    pub fn errno(&self) -> Errno {
        match self {
            Error::NoAnswer { .. } | Error::Connect { .. } => Errno::NOTCONN,
            Error::Protocol(_) => Errno::PROTO,
            Error::TooMany { .. } => Errno::AGAIN,
            Error::NoDirectory => Errno::NOENT,
            Error::System { source, .. } => Errno::from_io_error(source).unwrap_or(Errno::IO),
        }
    }

    /// For `map_err`: the step `what` failed.
    pub(crate) fn system<E: Into<std::io::Error>>(what: &'static str) -> impl FnOnce(E) -> Error {
        move |source| Error::System { what, source: source.into() }
    }
}
