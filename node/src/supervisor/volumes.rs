//! Saves the unsynced writes to a node's volumes before it stops.

use crate::config::StateDir;
use crate::note;
use std::time::{Duration, Instant};
use volume::Mounter;

/// A node stops after this time, whether its volumes are written or not.
pub const TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn mounter(state: &StateDir) -> Option<Mounter> {
    crate::daemon::init_pid(state).ok().map(Mounter::new)
}

/// Unmounts the volumes of a node whose processes have been killed.
pub async fn unmount(state: &StateDir) {
    let Some(mounter) = mounter(state) else { return };
    match tokio::time::timeout(TIMEOUT, mounter.release_all()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!("{error}"),
        Err(_) => tracing::warn!("the volumes were not unmounted in time, and lose their unsynced writes"),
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
