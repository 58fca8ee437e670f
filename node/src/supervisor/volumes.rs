//! Saves the unsynced writes to a node's volumes before it stops.

use crate::config::StateDir;
use std::time::{Duration, Instant};
use volume::Mounter;

/// A node stops after this time, whether its volumes are written or not.
const TIMEOUT: Duration = Duration::from_secs(45);
/// Without a lease nothing can be written, but an election may be under way.
const TIMEOUT_WITHOUT_LEASE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a node's volumes may lack their latest writes.
#[derive(Debug, thiserror::Error)]
pub enum Unwritten {
    #[error("its volumes lose their unsynced writes, because it has no quorum")]
    NoQuorum,
    #[error("its volumes were not written in time, and lose their unsynced writes")]
    TimedOut,
    #[error("its volumes could not be synced, and may lose their unsynced writes")]
    SyncFailed,
    #[error(transparent)]
    Release(#[from] volume::Error),
}

fn mounter(state: &StateDir) -> Option<Mounter> {
    crate::daemon::init_pid(state).ok().map(Mounter::new)
}

fn timeout() -> Duration {
    base::limits::shrinkable(TIMEOUT, Duration::ZERO)
}

/// Unmounts the volumes of a node whose processes have been killed.
pub async fn unmount(state: &StateDir, lease: membership::Lease) -> Result<(), Unwritten> {
    let Some(mounter) = mounter(state) else { return Ok(()) };
    let time_up = async {
        let (start, mut held) = (Instant::now(), Instant::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            held = if lease.is_held() { Instant::now() } else { held };
            if held.elapsed() >= TIMEOUT_WITHOUT_LEASE {
                return Unwritten::NoQuorum;
            } else if start.elapsed() >= timeout() {
                return Unwritten::TimedOut;
            }
        }
    };
    tokio::select! {
        biased;
        released = mounter.release_all() => Ok(released?),
        why = time_up => Err(why),
    }
}

/// Syncs the volumes of a node whose processes still run. After an unmount they would write to the directories underneath.
pub fn sync(state: &StateDir) -> Result<(), Unwritten> {
    let Some(mut command) = mounter(state).and_then(Mounter::sync_command) else { return Ok(()) };
    let (mut helper, start) = (command.spawn().map_err(|_| Unwritten::SyncFailed)?, Instant::now());
    loop {
        match helper.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(()),
            Ok(None) if start.elapsed() <= timeout() => {}
            Ok(None) => {
                // It waits in the kernel, and ends with the node.
                let _ = helper.kill();
                return Err(Unwritten::TimedOut);
            }
            // The helper has printed the reason.
            _ => return Err(Unwritten::SyncFailed),
        }
        #[expect(clippy::disallowed_methods, reason = "a child cannot be awaited with a timeout")]
        std::thread::sleep(POLL_INTERVAL);
    }
}
