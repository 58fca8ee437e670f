//! The error type of commands and daemons.

use std::path::PathBuf;

/// An error of a command or daemon.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An invalid configuration value.
    #[error("configuration: {0}")]
    Config(String),
    /// An I/O error on a file or socket of the state directory.
    #[error("{}: {source}", path.display())]
    File {
        /// The file or socket.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A request to a daemon failed.
    #[error(transparent)]
    Admin(#[from] admin::Error),
    /// Two services of the daemon collide.
    #[error(transparent)]
    Service(#[from] service::Duplicate),
    /// A replica of a service cannot be recovered.
    #[error(transparent)]
    Replica(#[from] service::group::StoreError),
    /// A step of starting or stopping failed.
    #[error("{what}: {source}")]
    Step {
        /// The step that was attempted.
        what: String,
        /// The cause.
        source: std::io::Error,
    },
    /// A ready-made message, often from a daemon or a lower crate.
    #[error("{0}")]
    Said(String),
}

impl Error {
    /// For `map_err`: which step failed.
    pub fn step<E: Into<std::io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Error {
        let what = what.into();
        move |source| Error::Step { what, source: source.into() }
    }

    /// Wraps a lower crate's error as its message.
    pub fn said(error: impl std::fmt::Display) -> Error {
        Error::Said(error.to_string())
    }
}
