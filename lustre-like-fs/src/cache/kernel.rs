//! Drops and writes back what the kernel has cached. It calls no server, so a revocation can always wait for it.

pub mod growth;
pub mod imposed_sizes;
pub mod last_page;
pub mod link_counts;
mod locked_pages;
pub mod overshoots;
pub mod queued_pages;
mod raising;
mod tails;
pub mod unmappings;

use super::state::CacheState;
use crate::host::has_canary;
use crate::host::now;
use crate::model::FILE_BYTES_MAX;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const RETRY_PAUSE: Duration = Duration::from_millis(1);

pub struct KernelCache {
    state: Arc<Mutex<CacheState>>,
    pub(super) notifier: fuse::Notifier,
    background: queued_pages::BackgroundRequests,
    /// The files of which the last daemon may have left writable pages, until their first write.
    inherited: Mutex<HashSet<u64>>,
    locked_pages: locked_pages::LockedPages,
    paged_files: Mutex<HashMap<u64, growth::PagedFile>>,
    pauses: overshoots::WantedPauses,
    removals: link_counts::UncountedRemovals,
    size_turns: crate::host::FileMutex,
    pub unmappings: unmappings::Unmappings,
}

impl KernelCache {
    pub(super) fn new(state: Arc<Mutex<CacheState>>, notifier: fuse::Notifier) -> Arc<KernelCache> {
        let (background, locked_pages, paged_files, pauses, removals, size_turns, unmappings) =
            Default::default();
        let inherited = Mutex::new(state.lock().inherited_writable_pages().collect());
        Arc::new(KernelCache {
            state,
            notifier,
            background,
            inherited,
            locked_pages,
            paged_files,
            pauses,
            removals,
            size_turns,
            unmappings,
        })
    }

    fn state(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock()
    }

    pub(super) async fn invalidate_attributes(&self, ino: u64, until: Duration, listing: bool) {
        let invalidate =
            if listing { fuse::Notifier::invalidate_listing } else { fuse::Notifier::invalidate_attributes };
        // The kernel creates an inode only when the thread that looked it up runs again.
        while invalidate(&self.notifier, ino) == Err(Errno::NOENT)
            && self.state().inodes.contains(ino)
            && now().steady < until
        {
            sleep(RETRY_PAUSE).await;
        }
    }

    /// As [`KernelCache::invalidate_pages`], but also waits for a page that a write keeps locked while its file moves.
    async fn invalidate_all_of(&self, ino: u64, range: Range<u64>) {
        let unmapping = Arc::new(self.unmappings.begin().await);
        let start = self.with_last_page(ino, |page| page.begin_drop());
        let dropped = range.clone();
        // The closure owns the unmapping, because the kernel goes on even if the caller stops waiting.
        let invalidate = move |to: &fuse::Notifier| (&unmapping, to.invalidate_pages(ino, range.clone())).1;
        self.notify_blocking(invalidate).await;
        if let Some(start) = start {
            self.with_last_page(ino, |page| page.note_drop(&dropped, start));
        }
        if self.state().may_have_written_back(ino) && !has_canary!(LeavesQueuedWriteBacks) {
            self.await_write_backs(ino).await;
        }
    }

    pub(super) async fn notify_blocking(
        &self,
        notify: impl Fn(&fuse::Notifier) -> Result<(), Errno> + Clone + Send + 'static,
    ) {
        loop {
            let (notifier, notify) = (self.notifier.clone(), notify.clone());
            match crate::host::spawn_blocking(move || notify(&notifier)).await {
                Ok(Err(Errno::AGAIN | Errno::NOMEM | Errno::INTR)) => sleep(RETRY_PAUSE).await,
                Ok(Ok(()) | Err(Errno::NOENT | Errno::NODEV)) | Err(_) => return,
                Ok(Err(errno)) => return tracing::error!(%errno, "cannot invalidate the kernel's cache"),
            }
        }
    }

    /// Has the kernel write back one file's pages, if a mapping may have changed some.
    pub async fn write_back(&self, ino: u64) {
        if self.state().may_have_dirty_pages(ino) {
            Box::pin(self.invalidate_pages(ino, 0..u64::MAX)).await;
        }
    }

    /// Has the kernel write back the pages that mappings have changed.
    pub async fn write_back_mappings(&self) {
        let mapped = self.state().files_with_writable_pages();
        for ino in mapped {
            // The kernel writes a dirty page back before it drops it, and waits for the reply.
            self.invalidate_pages(ino, 0..FILE_BYTES_MAX).await;
        }
    }
}
