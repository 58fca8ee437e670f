//! Requests to the filesystem that have several responses.

use super::explained;
use crate::Error;
use crate::error::FilesError;
use admin::SocketPaths;
use lustre_like_fs::local::{Call, CallError, Response, Responses};
use std::path::Path;

/// Passes each response to `each`. The inner error is the daemon's.
pub fn for_each(
    sockets: &SocketPaths,
    call: Call,
    mut each: impl FnMut(Response) -> Result<(), Error>,
) -> Result<Result<(), CallError>, Error> {
    // Connecting waits for a data daemon that is restarting.
    admin::Client::connect(&sockets.data_socket())?;
    let mut responses = Responses::to(&sockets.data_socket(), call, None)?;
    loop {
        let response = match responses.receive() {
            Ok(response) => response,
            Err(error) => return Ok(Err(error)),
        };
        let is_last = !response.is_partial;
        each(response)?;
        if is_last {
            return Ok(Ok(()));
        }
    }
}

/// Names the path in an error that concerns it.
pub fn about(path: &Path, error: CallError) -> Error {
    match error {
        CallError::Failed { errno: libc::ENOSYS, .. } | CallError::Unreachable { .. } => explained(error),
        error => FilesError::Call { path: path.into(), error }.into(),
    }
}
