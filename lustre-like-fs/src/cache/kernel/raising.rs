//! Raises the kernel's size of a file, in order with this node's truncations.
//!
//! The kernel takes a notification's size at any time, but ignores every lower one while a truncation runs. That waits
//! for the last page, whose fill would wait for a lower size.
//!
//! Invariant: a size that was fetched before a truncation reaches the kernel before its reply, or never.

use super::growth::outwait;
use super::{KernelCache, RETRY_PAUSE};
use crate::cache::inodes::TruncationCount;
use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

/// Returns when the child that stores its pid here has given the kernel the size. It then waits for the page, or ends.
async fn outwait_child(pid: &AtomicU32) {
    sleep(RETRY_PAUSE).await;
    while pid.load(Relaxed) == 0 {
        sleep(RETRY_PAUSE).await;
    }
    outwait([format!("/proc/{}", pid.load(Relaxed)).into()].into(), false).await;
}

impl KernelCache {
    /// To be called before a size is fetched.
    pub fn truncations(&self, ino: u64) -> TruncationCount {
        self.state().inodes.truncations(ino)
    }

    /// `None` if a truncation has outdated the sizes that were fetched at this count.
    async fn turn_to_raise(&self, ino: u64, fetched_at: TruncationCount) -> Option<OwnedMutexGuard<()>> {
        let turn = self.size_turns.lock(ino).await;
        (self.truncations(ino) == fetched_at).then_some(turn)
    }

    /// To be called before the kernel is given a larger size. False if that is outdated.
    pub(super) async fn announce_size(&self, ino: u64, size: u64, fetched_at: TruncationCount) -> bool {
        let Some(_turn) = self.turn_to_raise(ino, fetched_at).await else { return false };
        self.with_paged_file(ino, |file| file.announced = file.announced.max(size));
        true
    }

    /// Does nothing if the size is outdated.
    pub(in crate::cache) async fn raise_size(&self, ino: u64, size: u64, fetched_at: TruncationCount) {
        if !self.announce_size(ino, size, fetched_at).await {
            return;
        }
        let changes =
            || (self.with_paged_file(ino, |file| file.lowerings.end).unwrap_or(0), self.truncations(ino));
        let before = (changes().0, fetched_at);
        self.suspect_growth(ino, size);
        self.outwait_readers(ino, size).await;
        if let Some(size) = NonZeroU64::new(size) {
            Box::pin(self.notify_of_size(ino, size, fetched_at)).await;
        }
        // The kernel takes the size before it waits for the page, and may have lowered it again since.
        if changes() != before {
            return;
        }
        self.with_paged_file(ino, |file| file.grows_to(size).then(|| file.note_size(size)));
        self.drop_suspects(ino, size).await;
    }

    async fn notify_of_size(&self, ino: u64, size: NonZeroU64, fetched_at: TruncationCount) {
        let Some(turn) = self.turn_to_raise(ino, fetched_at).await else { return };
        self.notify_in_turn(ino, size, Some(turn)).await;
    }

    /// Returns when the kernel has taken the size. It waits for no page of a fill that waits for an append.
    pub(super) async fn notify_in_turn(&self, ino: u64, size: NonZeroU64, turn: Option<OwnedMutexGuard<()>>) {
        self.state().inodes.note_growth(ino, size.get());
        let child = Arc::new(AtomicU32::new(0));
        let pid = child.clone();
        let mut raised = pin!(self.notify_blocking(move |notifier| notifier.raise_size_in(&pid, ino, size)));
        tokio::select! {
            biased;
            () = &mut raised => return,
            () = outwait_child(&child) => drop(turn),
        }
        tokio::select! {
            biased;
            () = raised => {}
            () = self.await_pausing_fill(ino, size.get() - 1) => {}
        }
    }
}
