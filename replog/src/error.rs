//! The crate's error type.

use crate::event::Refusal;

/// An error of a replicated log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A message or stored record cannot be decoded.
    #[error("malformed message or record in the replicated log: {0}")]
    Malformed(String),
    /// A disk operation failed.
    #[error("cannot {action} {file} of the replicated log: {source}")]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The file concerned.
        file: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// Stored data is corrupt in a way that a crash cannot cause.
    #[error(
        "{file} of the replicated log is damaged at byte {at} ({why}); this member cannot vote any more: remove its \
         directory and let it be replaced by a new one"
    )]
    Damaged {
        /// The corrupt file.
        file: String,
        /// The byte offset in the file.
        at: u64,
        /// What is wrong.
        why: String,
    },
    /// There is no log in this directory.
    #[error("there is no replicated log here; create one first")]
    NoStore,
    /// There is a log in this directory already.
    #[error("there is a replicated log here already; it is not overwritten")]
    StoreExists,
    /// The log refused a request.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// This member has stopped.
    #[error("this member of the replicated log has ended: {0}")]
    Ended(String),
}
