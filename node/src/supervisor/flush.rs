//! Makes the files of nodes durable before they stop.

use crate::config::StateDir;
use lustre_like_fs::local::{Call, call};
use std::time::Duration;

/// A node stops after this time whether its stores are synced or not.
const STOP_SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// Empties the caches of nodes that are about to stop, then syncs their stores. If that fails, the next start recovers as
/// after a crash.
pub fn sync_nodes(states: &[StateDir]) {
    for step in [Call::Leave(()), Call::SyncNode(())] {
        states.iter().for_each(|state| _ = call(&state.data_socket(), step.clone(), Some(STOP_SYNC_TIMEOUT)));
    }
}
