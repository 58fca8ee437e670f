//! The replies to `SETATTR` and `LINK`, whose size the kernel stores even if it has a newer one.
//!
//! If that changes its size, the kernel zeroes the last page from the smaller of the two sizes on, and discards the
//! pages behind it, dirty or not.
//!
//! Invariant: no size is raised or lowered from the choice of such a reply's size until its caller has stored it.
//! Except in a truncation, the kernel has that size already.

use super::growth::{PagedFile, outwait, sleep_counts};
use super::last_page::tail_after;
use super::locked_pages::INVALIDATION_WAIT;
use super::{KernelCache, RETRY_PAUSE};
use crate::model::Attr;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{sleep, timeout};

/// While it exists, the daemon does not raise or lower the kernel's size of the file.
pub struct HeldSize {
    turn: OwnedMutexGuard<()>,
    ino: u64,
    lowered: Option<Lowering>,
}

/// A reply that lowers the kernel's size.
struct Lowering {
    size: u64,
    /// It keeps paused appends from going on.
    awaited: watch::Receiver<()>,
}

impl HeldSize {
    fn note_lowering(&mut self, file: &mut PagedFile, size: u64) {
        self.lowered = Some(Lowering { size, awaited: file.last_page.awaited_lowerings.subscribe() });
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
        let Some(Lowering { size, awaited }) = lowered else { return };
        let tail = tail_after(size);
        if !tail.is_empty() {
            let mut gone_on = pin!(outwait(callers.clone(), true));
            tokio::select! {
                biased;
                _ = &mut gone_on => {}
                // The caller's next system call may be waiting for the inode's lock, which a pause of appends holds.
                () = kernel.await_other_waits(ino, size, &callers) => {
                    drop(awaited);
                    gone_on.await;
                }
            }
        }
        kernel.with_last_page(ino, |page| page.end_lowering(size));
        if !tail.is_empty() {
            kernel.invalidate_pages(ino, tail).await;
        }
    }
}

impl KernelCache {
    /// Returns when the threads have slept through an invalidation of the page in which `size` ends. Its unlocking
    /// would have woken them, so they wait for something else. The clock only decides when that is tried.
    async fn await_other_waits(&self, ino: u64, size: u64, threads: &BTreeSet<PathBuf>) {
        loop {
            sleep(INVALIDATION_WAIT).await;
            let Some(before) = sleep_counts(threads.clone()).await else { continue };
            Box::pin(self.invalidate_all_of(ino, tail_after(size))).await;
            if sleep_counts(threads.clone()).await == Some(before) {
                return;
            }
        }
    }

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
        let ended = async {
            while self.with_last_page(ino, |page| page.awaits_lowering(size)) == Some(true) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::state::CacheState;
    use std::path::Path;
    use std::sync::Arc;

    const INO: u64 = 7;

    fn set_state(thread: &Path, state: char) {
        std::fs::write(thread.join("new"), format!("State:\t{state}\nvoluntary_ctxt_switches:\t3\n"))
            .unwrap();
        std::fs::rename(thread.join("new"), thread.join("status")).unwrap();
    }

    /// A kernel whose size has been lowered by a reply to a thread in this state, and that thread's directory.
    async fn lowered_for(state: char) -> (Arc<KernelCache>, tempfile::TempDir) {
        let thread = tempfile::tempdir().unwrap();
        std::fs::write(thread.path().join("stat"), std::fs::read("/proc/self/stat").unwrap()).unwrap();
        set_state(thread.path(), state);
        let device = std::fs::File::options().write(true).open("/dev/null").unwrap();
        let cache = CacheState::new(base::NodeId(1), Box::new(vec![0; 10_000]));
        let kernel = KernelCache::new(Arc::new(cache.into()), fuse::Notifier::new(Arc::new(device.into())));
        kernel.note_paged_reader(INO, 1, None);
        kernel.with_paged_file(INO, |file| file.note_size(5_000));
        let held = kernel.lower_size(INO, 5_000, 100).await.unwrap();
        let (own, directory) = (kernel.clone(), thread.path().to_owned());
        tokio::spawn(async move { held.release(&own, Some(directory)).await });
        (kernel, thread)
    }

    #[tokio::test]
    async fn appends_stay_paused_until_a_stalled_caller_has_had_the_last_page() {
        let (kernel, thread) = lowered_for('R').await;
        assert!(timeout(3 * INVALIDATION_WAIT, kernel.outwait_pauses(INO)).await.is_err());
        set_state(thread.path(), 'S');
        kernel.outwait_pauses(INO).await;
        assert_eq!(kernel.with_last_page(INO, |page| page.lowered.len()), Some(0));
    }

    #[tokio::test]
    async fn appends_do_not_stay_paused_for_a_caller_that_waits_for_the_pause() {
        let (kernel, _thread) = lowered_for('D').await;
        timeout(100 * INVALIDATION_WAIT, kernel.outwait_pauses(INO)).await.unwrap();
        assert_eq!(kernel.with_last_page(INO, |page| page.lowered.clone()), Some(vec![100]));
    }
}
