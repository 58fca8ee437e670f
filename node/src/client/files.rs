//! Requests to the filesystem, through the node's data daemon.

mod health;
pub(crate) mod leader;
pub mod responses;
pub mod stores;
pub mod survey;

pub use health::{health, health_with_sole_copies};

use crate::Error;
use crate::error::FilesError;
use admin::SocketPaths;
use lustre_like_fs::admin::{self as fs_admin, Overview};
use lustre_like_fs::local::{self as files, Call, CallError};
use std::io::IsTerminal;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

pub const WAITING: &str = "waiting for the metadata server";

/// Calls the data daemon. On a terminal it shows what it is `waiting` for and for how long.
pub fn call(sockets: &SocketPaths, call: Call, waiting: &str) -> Result<files::Response, Error> {
    try_call(sockets, call, waiting)?.map_err(explained)
}

pub fn explained(error: CallError) -> Error {
    match error {
        CallError::Failed { errno: libc::EPERM, .. } => FilesError::NotOwner.into(),
        CallError::Failed { errno: libc::ENOSYS, .. } => FilesError::OlderDaemon.into(),
        error => error.into(),
    }
}

/// As [`call`], but an error that the daemon replies with is returned as the inner `Err`.
pub fn try_call(
    sockets: &SocketPaths,
    call: Call,
    waiting: &str,
) -> Result<Result<files::Response, CallError>, Error> {
    // Connecting waits for a data daemon that is restarting.
    admin::Client::connect(&sockets.data_socket())?;
    let (socket, (done, result), started) =
        (sockets.data_socket(), std::sync::mpsc::channel(), Instant::now());
    std::thread::spawn(move || drop(done.send(files::call(&socket, call, None))));
    loop {
        match result.recv_timeout(PROGRESS_INTERVAL) {
            Err(RecvTimeoutError::Timeout) if std::io::stderr().is_terminal() => {
                crate::note!("ssi: {waiting} ({} s)", started.elapsed().as_secs())
            }
            Err(RecvTimeoutError::Timeout) => {}
            ended => return ended.map_err(Error::from),
        }
    }
}

pub fn overview_within(sockets: &SocketPaths, timeout: Duration) -> Result<Overview, Error> {
    admin::Client::connect(&sockets.data_socket())?;
    let request = Call::Admin(fs_admin::Request { call: Some(fs_admin::Call::Overview(())) });
    let response = files::call(&sockets.data_socket(), request, Some(timeout));
    Ok(response.map_err(|_| FilesError::NoMetadataServer)?.admin.overview)
}
