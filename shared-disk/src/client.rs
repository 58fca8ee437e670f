//! The side of the commands, and of libdlm in lvmlockd.

use crate::wire::{Operation, Reply, Request, SERVICE};
use std::path::Path;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The daemon is not there.
    #[error("no reply from this node's ssid: {0}")]
    Connection(#[from] std::io::Error),
    /// The daemon's reason.
    #[error("{0}")]
    Refused(String),
}

/// Sends one request to the daemon at the admin socket.
///
/// # Errors
/// See [`Error`].
pub fn call(socket: &Path, operation: Operation) -> Result<Reply, Error> {
    let reply: Reply = base::Client::open(socket, SERVICE)?.call(&Request { operation: Some(operation) })?;
    if reply.error.is_empty() { Ok(reply) } else { Err(Error::Refused(reply.error)) }
}
