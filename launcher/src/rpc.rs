//! The error of a command's request to the job registry or the batch queue.

use std::io;

#[doc(hidden)]
pub use crate::compat::rpc::*;

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The daemon is not there, or went away.
    #[error("no reply from this node's ssid: {0}")]
    Connection(#[from] io::Error),
    /// The daemon refused the request, for the given reason.
    #[error("{0}")]
    Refused(String),
}
