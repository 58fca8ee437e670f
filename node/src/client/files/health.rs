//! The filesystem's health, as `ssi fs status`, `ssi doctor`, the monitor and `ssi node stop` all read it.

use super::survey::survey;
use crate::Error;
use admin::SocketPaths;
use lustre_like_fs::admin::SurveyDepth;
use lustre_like_fs::health::Health;
use lustre_like_fs::local::{self as files, Call, CallError};
use std::time::Duration;

/// Extra time for the data daemon to report that the metadata server has timed out.
const REPLY_TIME: Duration = Duration::from_secs(2);

/// Fetches the filesystem's health, waiting at most `timeout` for the metadata server.
///
/// # Errors
/// This node's data daemon does not answer.
pub fn health(sockets: &SocketPaths, timeout: Duration) -> Result<Health, Error> {
    let call = Call::Verdict(timeout.as_millis() as u64);
    match files::call(&sockets.data_socket(), call, Some(timeout + REPLY_TIME)) {
        Err(CallError::Failed { errno: libc::ENOSYS, .. }) => health_with_sole_copies(sockets, timeout),
        response => Ok(response?.health),
    }
}

/// As [`health`], with the nodes that have the only copy of some data. While a store is out of service, that reads its
/// files.
pub fn health_with_sole_copies(sockets: &SocketPaths, timeout: Duration) -> Result<Health, Error> {
    match files::call(
        &sockets.data_socket(),
        Call::Health(timeout.as_millis() as u64),
        Some(timeout + REPLY_TIME),
    ) {
        // The daemon is of an older release that lacks this request, so derive the health from a scan of all files.
        Err(CallError::Failed { errno: libc::ENOSYS, .. }) => {
            let has_metadata_copies =
                crate::client::files::overview_within(sockets, timeout)?.has_metadata_copies;
            Ok(Health::of_older_build(survey(sockets, SurveyDepth::Count, 0)?, has_metadata_copies))
        }
        response => Ok(response?.health),
    }
}
