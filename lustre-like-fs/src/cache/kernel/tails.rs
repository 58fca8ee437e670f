//! Keeps the kernel from zeroing the bytes that a write has added to a mapped file's last page.
//!
//! Since Linux 6.17 a write-back first zeroes its page beyond the kernel's size, which a write raises only after its
//! reply. The page stays valid, so the next store would have those zeros written over the data. Once a file is known to
//! be stored into, the daemon therefore raises the size itself and then drops the page.

use super::KernelCache;
use super::locked_pages::INVALIDATION_WAIT;
use crate::host::page_bytes;
use std::ops::Range;
use std::sync::{Arc, Weak};
use tokio::time::timeout;

/// The bytes from a size to the end of its page.
fn tail_after(size: u64) -> Range<u64> {
    size..size.next_multiple_of(page_bytes())
}

/// While this exists, the zeros in a write-back of these bytes may be the kernel's.
pub struct SuspectTail(Arc<Range<u64>>);

/// What is known of a file's last page.
#[derive(Default)]
pub struct LastPage {
    is_stored_into: bool,
    /// The kernel may have a valid page if this is its latest fill. In doubt, it stays.
    fill: Option<PaddedFill>,
    fills: u64,
    suspects: Vec<Weak<Range<u64>>>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct PaddedFill {
    page_end: u64,
    number: u64,
}

impl LastPage {
    pub fn note_fill(&mut self, file_bytes: u64) {
        self.fills += 1;
        self.fill = Some(PaddedFill { page_end: tail_after(file_bytes).end, number: self.fills });
    }

    /// To be called before `range` is invalidated. Pass the result to [`LastPage::note_drop`] afterwards.
    pub(super) fn fill_within(&self, range: &Range<u64>) -> Option<PaddedFill> {
        self.fill.filter(|fill| {
            range.start < fill.page_end && fill.page_end < range.end.saturating_add(page_bytes())
        })
    }

    pub(super) fn note_drop(&mut self, dropped: PaddedFill) {
        self.fill.take_if(|latest| *latest == dropped);
    }

    /// For a file that has had this size. `None` if nothing can be lost.
    pub(super) fn suspect(&mut self, size: u64) -> Option<SuspectTail> {
        let tail = Arc::new(Some(tail_after(size)).filter(|tail| self.is_stored_into && !tail.is_empty())?);
        self.suspects.retain(|tail| tail.strong_count() > 0);
        self.suspects.push(Arc::downgrade(&tail));
        Some(SuspectTail(tail))
    }

    fn suspects(&self) -> impl Iterator<Item = Arc<Range<u64>>> {
        self.suspects.iter().filter_map(Weak::upgrade)
    }
}

impl KernelCache {
    /// Records a write that ends at `end`, before its reply. Pass the result to [`KernelCache::outgrow`].
    pub fn note_write(&self, ino: u64, end: u64, is_paged: bool) -> Option<SuspectTail> {
        self.with_paged_file(ino, |file| {
            let size = file.size_bound();
            file.note_write(end, is_paged);
            (size < end).then(|| file.last_page.suspect(size)).flatten()
        })?
    }

    /// Raises the size over the part of `tail` that lies before `end`, and drops what may have been zeroed until then.
    /// False if there was no page to drop.
    pub async fn outgrow(&self, ino: u64, tail: SuspectTail, end: u64, is_paged: bool) -> bool {
        let size = end.min(tail.0.end);
        let raise_through = |offset: u64| {
            self.notify_blocking(move |notifier| {
                notifier.raise_size_through(ino, offset, (size - offset) as u32)
            })
        };
        self.state().inodes.note_growth(ino, size);
        let is_filled =
            self.with_paged_file(ino, |file| file.last_page.fill_within(&tail.0)).flatten().is_some();
        if !is_paged {
            raise_through(size - 1).await
        } else if !is_filled || timeout(INVALIDATION_WAIT, raise_through(size - 1)).await.is_err() {
            // The write keeps a page without valid data locked, and unlocks it before it raises the size.
            self.with_paged_file(ino, |file| file.last_page.fill.take_if(|_| is_filled));
            if let Some(before_page) = tail.0.end.checked_sub(page_bytes() + 1) {
                raise_through(before_page).await
            }
            return false;
        }
        self.drop_tail(ino, tail).await;
        true
    }

    pub(super) async fn drop_tail(&self, ino: u64, tail: SuspectTail) {
        self.invalidate_pages(ino, Range::clone(&tail.0)).await
    }

    /// Records a write-back of `range`. Returns the parts of it whose zeros must not be stored.
    pub fn note_write_back(self: &Arc<Self>, ino: u64, range: &Range<u64>) -> Vec<Range<u64>> {
        let noted = self.with_paged_file(ino, |file| {
            file.last_page.is_stored_into = true;
            // A file's first write-back can come between the reply to a write and the new size.
            let is_unforeseen = range.end < file.size_bound()
                && !file.last_page.suspects().any(|tail| tail.contains(&range.end));
            let zeroed = is_unforeseen.then(|| file.last_page.suspect(range.end)).flatten();
            let parts =
                file.last_page.suspects().map(|tail| tail.start.max(range.start)..tail.end.min(range.end));
            (zeroed, rangemap::RangeSet::from_iter(parts.filter(|part| !part.is_empty())))
        });
        let (zeroed, parts) = noted.unwrap_or_default();
        if let Some(tail) = zeroed {
            let kernel = self.clone();
            service::task::spawn(async move { kernel.drop_tail(ino, tail).await });
        }
        Vec::from_iter(parts)
    }
}
