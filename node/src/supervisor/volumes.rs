//! Saves the unsynced writes to a node's volumes before it stops.

use crate::config::StateDir;
use crate::note;
use std::time::{Duration, Instant};
use volume::Mounter;

/// A node stops after this time, whether its volumes are written or not.
const TIMEOUT: Duration = Duration::from_secs(45);
/// Without a lease nothing can be written, but an election may be under way.
const TIMEOUT_WITHOUT_LEASE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn mounter(state: &StateDir) -> Option<Mounter> {
    crate::daemon::init_pid(state).ok().map(Mounter::new)
}

/// Unmounts the volumes of a node whose processes have been killed.
pub async fn unmount(state: &StateDir, lease: membership::Lease) {
    let Some(mounter) = mounter(state) else { return };
    let time_up = async {
        let (start, mut held) = (Instant::now(), Instant::now());
        while start.elapsed() < TIMEOUT && held.elapsed() < TIMEOUT_WITHOUT_LEASE {
            tokio::time::sleep(POLL_INTERVAL).await;
            held = if lease.is_held() { Instant::now() } else { held };
        }
    };
    tokio::select! {
        released = mounter.release_all() => released.unwrap_or_else(|error| tracing::warn!("{error}")),
        () = time_up => tracing::warn!("the volumes were not unmounted in time, and lose their unsynced writes"),
    }
}

/// Syncs the volumes of a node whose processes still run. After an unmount they would write to the directories underneath.
/// It waits only while `keeps_waiting` says so.
pub fn sync(state: &StateDir, mut keeps_waiting: impl FnMut() -> bool) {
    let command = mounter(state).and_then(Mounter::sync_command);
    let (Some(Ok(mut helper)), start) = (command.map(|mut command| command.spawn()), Instant::now()) else {
        return;
    };
    while matches!(helper.try_wait(), Ok(None)) {
        if start.elapsed() > TIMEOUT || !keeps_waiting() {
            // It waits in the kernel, and ends with the node.
            let _ = helper.kill();
            return note!("ssi: the volumes were not synced in time, and lose their unsynced writes");
        }
        #[expect(clippy::disallowed_methods, reason = "the supervisor feeds its watchdog meanwhile")]
        std::thread::sleep(POLL_INTERVAL);
    }
}
