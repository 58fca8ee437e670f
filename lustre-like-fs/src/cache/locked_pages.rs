//! Lets invalidations pass the page that a write keeps locked while it waits for its file to move.
//!
//! The kernel keeps a page that a write fills only in part locked until the reply, unless it had the page's data. Moving
//! the file revokes its lock, so the move and the write would wait for each other. Such a page has no valid data, and
//! needs no invalidation. The daemon cannot see which kind a page is, so the page also gets an invalidation of its own.

use super::Cache;
use rangemap::RangeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// A page that is not locked is gone long before this.
const INVALIDATION_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone, PartialEq)]
struct Page {
    ino: u64,
    bytes: Range<u64>,
}

#[derive(Default)]
pub struct LockedPages(watch::Sender<Vec<Page>>);

/// While it exists, other invalidations leave its page out.
pub struct LockedPage {
    cache: Arc<Cache>,
    page: Page,
}

impl Drop for LockedPage {
    fn drop(&mut self) {
        self.cache.locked_pages.0.send_modify(|all| {
            all.iter().position(|page| *page == self.page).into_iter().for_each(|at| _ = all.swap_remove(at))
        });
    }
}

/// For the kernel, an empty range reaches to the end.
fn unlocked_parts(locked: &[Page], ino: u64, range: &Range<u64>) -> RangeSet<u64> {
    let mut parts = RangeSet::new();
    parts.insert(range.start..if range.is_empty() { u64::MAX } else { range.end });
    locked.iter().filter(|page| page.ino == ino).for_each(|page| parts.remove(page.bytes.clone()));
    parts
}

impl Cache {
    /// For a write through the page cache that is about to wait for a revocation. `None` if it keeps no page locked.
    pub async fn note_locked_page(self: &Arc<Self>, ino: u64, written: Range<u64>) -> Option<LockedPage> {
        let size = rustix::param::page_size() as u64;
        let start = written.end.checked_sub(1)? / size * size;
        let page = Page { ino, bytes: start..start + size };
        if written.start <= start && written.end == page.bytes.end {
            return None;
        }
        let (cache, bytes) = (self.clone(), page.bytes.clone());
        let may_be_valid = self.state().has_pages(ino, &bytes);
        let dropped = tokio::spawn(async move { cache.invalidate_all_of(ino, bytes).await });
        if may_be_valid && timeout(INVALIDATION_WAIT, dropped).await.is_ok() {
            return None;
        }
        self.locked_pages.0.send_modify(|all| all.push(page.clone()));
        Some(LockedPage { cache: self.clone(), page })
    }

    /// Returns when the pages are gone, and the write-backs of their stores are answered.
    pub async fn invalidate_pages(&self, ino: u64, range: Range<u64>) {
        let mut locked = self.locked_pages.0.subscribe();
        loop {
            let parts = unlocked_parts(&locked.borrow_and_update(), ino, &range);
            let invalidate = async {
                for part in parts.iter() {
                    self.invalidate_all_of(ino, part.clone()).await;
                }
            };
            let is_in_the_way = |page: &Page| page.ino == ino && parts.overlaps(&page.bytes);
            tokio::select! {
                biased;
                () = invalidate => return,
                () = async { _ = locked.wait_for(|all| all.iter().any(is_in_the_way)).await } => {}
            }
        }
    }
}
