//! Keeps changes from overwriting data that a snapshot needs.
//!
//! A placement names the latest snapshot that has the object, and a change the latest for which its client has kept
//! what it overwrites. When a snapshot is taken, the fence outdates all placements, and waits for the changes under
//! them.

use crate::rpc::Fence;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::{RwLock, RwLockReadGuard};

#[derive(Default)]
pub struct SnapshotFence {
    pub primary: ChangeGate,
    pub follower: ChangeGate,
}

#[derive(Default)]
pub struct ChangeGate {
    epoch: AtomicU64,
    /// Held for reading by each change.
    running: RwLock<()>,
}

impl ChangeGate {
    pub fn is_current(&self, epoch: u64) -> bool {
        epoch >= self.epoch.load(SeqCst)
    }

    /// Admits a change that has been checked against the snapshots up to `epoch`; `None` if there is a later one.
    pub async fn admit(&self, epoch: u64) -> Option<RwLockReadGuard<'_, ()>> {
        // The epoch can rise during the wait.
        let running = self.running.read().await;
        self.is_current(epoch).then_some(running)
    }
}

impl SnapshotFence {
    pub async fn raise(&self, Fence { epoch, is_for_followers }: Fence) {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::IgnoresFence) {
            return;
        }
        let gate = if is_for_followers { &self.follower } else { &self.primary };
        gate.epoch.fetch_max(epoch, SeqCst);
        drop(gate.running.write().await);
    }
}
