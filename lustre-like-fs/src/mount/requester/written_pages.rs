//! Keeps the kernel's pages right after a write.

use super::Requester;
use crate::cache::{Cache, IoGuard};
use crate::model::Error;
use std::ops::Range;
use std::sync::Arc;

/// Until this is dropped, a write-back of the write's pages does not count as late.
pub struct PagedWrite<'a> {
    cache: &'a Cache,
    request: u64,
}

impl Drop for PagedWrite<'_> {
    fn drop(&mut self) {
        self.cache.state().regained_pages.end_write(self.request);
    }
}

impl<'a> Requester<'a> {
    pub fn note_paged_write(&self, range: Range<u64>, is_paged: bool) -> Option<PagedWrite<'a>> {
        let (cache, request) = (self.client.cache().filter(|_| is_paged)?, self.header.unique);
        cache.state().regained_pages.begin_write(request, self.header.nodeid, range);
        Some(PagedWrite { cache, request })
    }

    /// After a write that the kernel has copied into its pages at `offset`: records those pages, or drops them if they
    /// may differ from the file.
    pub async fn check_written_pages(
        &self,
        cache: &Arc<Cache>,
        lock: IoGuard,
        offset: u64,
        written: Range<u64>,
    ) {
        let ino = lock.ino();
        let copied = offset..offset + (written.end - written.start);
        let has_pages = lock.is_exclusive();
        let may_differ = if has_pages {
            let mut state = cache.state();
            state.add_written_pages(ino, copied.clone());
            state.may_have_refilled(ino, &copied, self.thread()) || written != copied
        } else {
            cache.state().inodes.note_pages(ino);
            true
        };
        // The invalidation may wait for a read that needs another lock.
        drop(lock);
        // If the write ends in a later page than that, it has kept this one locked.
        let is_last_right = self.note_written_size(cache, copied.end, true).await;
        if may_differ {
            self.drop_copied_pages(cache, copied, has_pages && !is_last_right).await
        }
    }

    /// Records that the kernel's size will be at least `end`. True if that took dropping the file's former last page.
    pub async fn note_written_size(&self, cache: &Cache, end: u64, is_paged: bool) -> bool {
        let tails = cache.kernel.note_write(self.header.nodeid, end, is_paged);
        if tails.is_empty() {
            return false;
        }
        let _parked = self.pending.park();
        Box::pin(cache.kernel.outgrow(self.header.nodeid, tails, end, is_paged)).await
    }

    /// Invalidates the pages that this write has been copied into. The caller holds no lock.
    pub async fn drop_copied_pages(&self, cache: &Arc<Cache>, copied: Range<u64>, with_last: bool) {
        let (ino, page) = (self.header.nodeid, crate::host::page_bytes());
        // The kernel may keep a partly written last page locked until the reply, so the reply cannot wait for that one.
        let whole_end = copied.end / page * page;
        let last_start = match whole_end.checked_sub(page) {
            Some(before) if whole_end == copied.end && before < copied.start => before,
            _ => whole_end,
        };
        if copied.start < last_start {
            let _parked = self.pending.park();
            Box::pin(cache.kernel.invalidate_pages(ino, copied.start..last_start)).await;
        }
        if with_last && last_start < copied.end {
            let cache = cache.clone();
            service::task::spawn(
                async move { cache.kernel.invalidate_pages(ino, last_start..copied.end).await },
            );
        }
    }

    /// The kernel drops the pages of a failed write-back, and no program may be waiting for the result.
    pub fn record_lost_pages(&self, error: &Error) {
        let (ino, errno) = (self.header.nodeid, error.errno());
        let Some(cache) = self.client.cache().filter(|_| !matches!(error, Error::Stopped)) else { return };
        let mut state = cache.state();
        if state.failure(ino, u64::MAX).is_none() {
            tracing::error!(ino, %errno, "stores into a mapping are lost; the next msync, fsync or close of the file reports it");
        }
        state.set_failure(ino, Some(errno));
    }

    /// Invalidates the kernel's pages after a direct write.
    pub async fn drop_pages(&self, cache: &Cache, lock: IoGuard, written: Range<u64>) {
        let (ino, page) = (lock.ino(), crate::host::page_bytes());
        let pages = written.start / page * page..written.end.next_multiple_of(page);
        if !written.is_empty() && cache.state().has_pages(ino, &pages) {
            // The invalidation may wait for a read that needs another lock, and for requests that are still unread.
            drop(lock);
            let _parked = self.pending.park();
            Box::pin(cache.kernel.invalidate_pages(ino, written)).await;
        }
    }
}
