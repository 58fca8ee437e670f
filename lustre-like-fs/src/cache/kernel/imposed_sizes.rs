//! The replies to `SETATTR` and `LINK`, whose size the kernel stores even if it has a newer one.
//!
//! If that changes its size, the kernel zeroes the last page from the smaller of the two sizes on, and discards the
//! pages behind it, dirty or not.
//!
//! Invariant: no size is raised or lowered from the choice of such a reply's size until its caller has stored it.
//! Except in a truncation, the kernel has that size already.

use super::growth::{PagedFile, outwait};
use super::last_page::tail_after;
use super::locked_pages::INVALIDATION_WAIT;
use super::{KernelCache, RETRY_PAUSE};
use crate::model::Attr;
use std::collections::BTreeSet;
use std::path::PathBuf;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};

/// While it exists, the daemon does not raise or lower the kernel's size of the file.
pub struct HeldSize {
    turn: OwnedMutexGuard<()>,
    ino: u64,
    /// The reply lowers the kernel's size to this.
    lowered: Option<u64>,
}

impl HeldSize {
    fn note_lowering(&mut self, file: &mut PagedFile, size: u64) {
        self.lowered = Some(size);
        file.last_page.lowered.push(size);
    }

    /// To be called after the reply. Its thread, with this directory in /proc, stores the size before it sleeps again.
    /// After a lower size it waits for the last page and zeroes the rest of that, even if the file has grown again.
    pub async fn release(self, kernel: &KernelCache, thread: Option<PathBuf>) {
        let HeldSize { turn, ino, lowered } = self;
        let callers = match thread {
            Some(thread) => BTreeSet::from([thread]),
            None => kernel.with_paged_file(ino, |file| file.corrections.clone()).unwrap_or_default(),
        };
        outwait(callers.clone(), false).await;
        drop(turn);
        let Some(size) = lowered else { return };
        if !tail_after(size).is_empty() {
            outwait(callers, true).await;
            kernel.invalidate_pages(ino, tail_after(size)).await;
        }
        kernel.with_last_page(ino, |page| {
            page.lowered.iter().position(|own| *own == size).map(|at| page.lowered.swap_remove(at))
        });
    }
}

impl KernelCache {
    /// `None` if no handle reads the file's pages.
    async fn hold_size(&self, ino: u64) -> Option<HeldSize> {
        self.with_paged_file(ino, |_| ())?;
        Some(HeldSize { turn: self.size_turns.lock(ino).await, ino, lowered: None })
    }

    /// As [`KernelCache::hold_size`], for a truncation that has been executed and still has the file's lock.
    pub async fn hold_truncated_size(&self, ino: u64) -> Option<HeldSize> {
        let turn = self.size_turns.lock(ino).await;
        self.state().inodes.count_truncation(ino);
        self.with_paged_file(ino, |_| HeldSize { turn, ino, lowered: None })
    }

    /// To be called before programs learn this size. The caller may be what keeps the page locked, so the wait is
    /// limited. If the kernel zeroes known bytes after that, the file keeps them and its next sync fails.
    pub(super) async fn outwait_lowerings(&self, ino: u64, size: u64) {
        let is_pending = || {
            self.with_last_page(ino, |page| page.is_stored_into && page.lowered.iter().any(|own| *own < size))
        };
        let ended = async {
            while is_pending() == Some(true) {
                sleep(RETRY_PAUSE).await;
            }
        };
        let _ = timeout(INVALIDATION_WAIT, ended).await;
    }

    /// To be called before a `GETATTR` reply with a size that was fetched after `expected`. One that lowers the
    /// kernel's size must not come between a raise and the reply that relies on it.
    pub async fn lower_size(&self, ino: u64, expected: u64, size: u64) -> Option<HeldSize> {
        let before =
            self.with_paged_file(ino, |file| (size < file.expected_size()).then_some(file.lowerings.end))??;
        let mut held = Box::pin(self.hold_size(ino)).await?;
        if self.with_paged_file(ino, |file| file.note_found(expected, size)) == Some(false) {
            let _ = self.notifier.invalidate_attributes(ino);
            return None;
        }
        // Without a lowering, a truncation on this node has had its turn, and makes the kernel ignore this reply.
        self.with_paged_file(ino, |file| {
            (file.lowerings.end != before).then(|| held.note_lowering(file, size))
        })??;
        Some(held)
    }

    /// To be called before such a reply. Gives `attr` the kernel's size, which it raises first if that is behind.
    pub async fn impose_size(&self, attr: &mut Attr) -> Option<HeldSize> {
        loop {
            let mut held = self.hold_size(attr.ino).await?;
            let is_ready = self.with_paged_file(attr.ino, |file| {
                attr.size = file.size_to_impose(attr.size);
                (!file.grows_to(attr.size)).then(|| {
                    file.note_imposed(attr);
                    // The kernel may have ignored a lowering reply, or taken it only after the raise.
                    let lowest = file.last_page.lowered.iter().copied().min();
                    if lowest.is_some() || !file.lowerings.is_empty() {
                        held.note_lowering(file, lowest.map_or(attr.size, |lowest| lowest.min(attr.size)));
                    }
                })
            });
            if is_ready?.is_some() {
                return Some(held);
            }
            drop(held);
            self.grow_first(attr.ino, attr.size).await;
        }
    }
}
