//! Makes the files of nodes durable before they stop.

use crate::config::StateDir;
use lustre_like_fs::local::{Call, CallError, Stats, call};
use std::time::{Duration, Instant};

/// How long a request may take before the daemon is asked whether the wait is worthwhile.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// A node gives its buffered writes up after this time without progress. It covers the loss of a server.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a node could not make durable.
#[derive(Debug, thiserror::Error)]
pub enum Unsynced {
    #[error("{0} bytes that were written to /ssi have not reached their servers")]
    Buffers(u64),
    #[error("buffered writes to /ssi may be lost: {0}")]
    Unknown(CallError),
    #[error("the object store was not synced: {0}")]
    Store(CallError),
}

fn stats(state: &StateDir) -> Result<Stats, CallError> {
    Ok(call(&state.data_socket(), Call::Stats(()), Some(STALL_TIMEOUT))?.stats)
}

/// True if there is no data daemon. The node has then stopped already, or has failed.
fn is_absent(error: &CallError) -> bool {
    use std::io::ErrorKind::{ConnectionRefused, NotFound};
    matches!(error, CallError::Unreachable { source, .. } if matches!(source.kind(), NotFound | ConnectionRefused))
}

/// Sends the node's buffered writes to the servers.
fn empty_cache(state: &StateDir) -> Result<(), Unsynced> {
    let timeout = base::limits::shrinkable(REQUEST_TIMEOUT, Duration::from_micros(1));
    // This also gives up the node's locks, which needs a quorum even if nothing is buffered. It goes on after a timeout.
    match call(&state.data_socket(), Call::Leave(()), Some(timeout)) {
        Ok(_) => return Ok(()),
        Err(error) if is_absent(&error) => return Ok(()),
        Err(error @ CallError::Failed { .. }) => return Err(Unsynced::Unknown(error)),
        Err(CallError::Unreachable { .. }) => {}
    }
    let (mut least, mut progressed) = (u64::MAX, Instant::now());
    loop {
        match stats(state).map_err(Unsynced::Unknown)?.dirty_bytes {
            0 => return Ok(()),
            left if left < least => (least, progressed) = (left, Instant::now()),
            left if progressed.elapsed() >= base::limits::shrinkable(STALL_TIMEOUT, Duration::ZERO) => {
                return Err(Unsynced::Buffers(left));
            }
            _ => {}
        }
        #[expect(clippy::disallowed_methods, reason = "the daemon is polled for its progress")]
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn sync_store(state: &StateDir) -> Result<(), Unsynced> {
    let is_hung = stats(state).is_ok_and(|stats| stats.is_disk_hung);
    match call(
        &state.data_socket(),
        Call::SyncNode(()),
        Some(if is_hung { REQUEST_TIMEOUT } else { STALL_TIMEOUT }),
    ) {
        Err(error) if !is_absent(&error) => Err(Unsynced::Store(error)),
        _ => Ok(()),
    }
}

/// Empties the caches of nodes that are about to stop, then syncs their stores. Returns the failures, each with the
/// index of its node.
pub fn sync_nodes(states: &[StateDir]) -> Vec<(usize, Unsynced)> {
    let steps = [empty_cache, sync_store].into_iter();
    let run = |step: fn(&StateDir) -> Result<(), Unsynced>| {
        states.iter().enumerate().filter_map(move |(index, state)| Some((index, step(state).err()?)))
    };
    steps.flat_map(run).collect()
}
