//! Lets invalidations pass the pages that a waiting fill keeps locked, or a write that waits for its file to move.
//!
//! The kernel keeps a page that a write fills only in part locked until the reply, unless it had the page's data. Moving
//! the file revokes its lock, so the move and the write would wait for each other. Such a page has no valid data, and
//! needs no invalidation. The daemon cannot see which kind a page is, so the page also gets an invalidation of its own.

use super::KernelCache;
use rangemap::RangeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// A page that is not locked is gone long before this.
pub(super) const INVALIDATION_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone, PartialEq)]
struct Page {
    ino: u64,
    bytes: Range<u64>,
}

#[derive(Default)]
pub struct LockedPages(watch::Sender<Vec<Page>>);

/// While it exists, other invalidations leave its page out.
pub struct LockedPage {
    kernel: Arc<KernelCache>,
    page: Page,
}

impl Drop for LockedPage {
    fn drop(&mut self) {
        self.kernel.locked_pages.0.send_modify(|all| {
            all.iter().position(|page| *page == self.page).into_iter().for_each(|at| _ = all.swap_remove(at))
        });
    }
}

fn first_unlocked_part(locked: &[Page], ino: u64, range: &Range<u64>) -> Option<Range<u64>> {
    let locked = locked.iter().filter(|page| page.ino == ino).map(|page| page.bytes.clone());
    RangeSet::from_iter(locked).gaps(range).next()
}

impl KernelCache {
    /// For a write through the page cache that is about to wait for a revocation. `None` if it keeps no page locked.
    pub async fn note_locked_page(self: &Arc<Self>, ino: u64, written: Range<u64>) -> Option<LockedPage> {
        let size = crate::host::page_bytes();
        let start = written.end.checked_sub(1)? / size * size;
        let page = Page { ino, bytes: start..start + size };
        if written.start <= start && written.end == page.bytes.end {
            return None;
        }
        let (kernel, bytes) = (self.clone(), page.bytes.clone());
        let may_be_valid = self.state().has_pages(ino, &bytes);
        let dropped = service::task::spawn(async move { kernel.invalidate_all_of(ino, bytes).await });
        if may_be_valid && timeout(INVALIDATION_WAIT, dropped).await.is_ok() {
            return None;
        }
        Some(self.note_invalid_pages(ino, page.bytes))
    }

    /// For pages that are locked, and hold no data until the result is dropped.
    pub fn note_invalid_pages(self: &Arc<Self>, ino: u64, bytes: Range<u64>) -> LockedPage {
        self.locked_pages.0.send_modify(|all| all.push(Page { ino, bytes: bytes.clone() }));
        LockedPage { kernel: self.clone(), page: Page { ino, bytes } }
    }

    /// Returns when the page with this byte is known to be locked and to hold no data.
    pub(super) async fn await_invalid_page(&self, ino: u64, byte: u64) {
        let has_byte = |page: &Page| page.ino == ino && page.bytes.contains(&byte);
        let _ = self.locked_pages.0.subscribe().wait_for(|all| all.iter().any(has_byte)).await;
    }

    /// Returns when the pages are gone, and the write-backs of their stores are answered.
    pub async fn invalidate_pages(&self, ino: u64, range: Range<u64>) {
        let mut locked = self.locked_pages.0.subscribe();
        // For the kernel, an empty range reaches to the end.
        let mut rest = range.start..if range.is_empty() { u64::MAX } else { range.end };
        // It only moves forward, so that readers who keep locking pages cannot make it start over.
        loop {
            let Some(part) = first_unlocked_part(&locked.borrow_and_update(), ino, &rest) else { return };
            let is_in_the_way =
                |page: &Page| page.ino == ino && page.bytes.start < part.end && part.start < page.bytes.end;
            tokio::select! {
                biased;
                () = self.invalidate_all_of(ino, part.clone()) => rest.start = part.end,
                () = async { _ = locked.wait_for(|all| all.iter().any(is_in_the_way)).await } => {}
            }
        }
    }
}
