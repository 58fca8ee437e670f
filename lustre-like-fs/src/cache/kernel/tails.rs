//! Keeps the kernel from zeroing the bytes that a write has added to a mapped file's last page.
//!
//! Since Linux 6.17 a write-back first zeroes its page beyond the kernel's size, which a write raises only after its
//! reply. The page stays valid, so the next store would have those zeros written over the data. Once a file may be
//! stored into, the daemon therefore raises the size itself and then drops the page.
//!
//! Invariant: bytes that may have been zeroed are suspect until their page has been dropped. The only time limit
//! decides whether the write's reply waits for that.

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

fn overlap(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

/// While this exists, the zeros in a write-back of these bytes may be the kernel's.
#[derive(Clone)]
pub struct SuspectTail(Arc<Range<u64>>);

struct Suspicion {
    tail: Weak<Range<u64>>,
    /// The program may know of the new size, and so may have used these bytes.
    is_exposed: bool,
}

/// The bytes of a write-back whose zeros must not be stored.
#[derive(Debug, PartialEq)]
pub struct SuspectBytes {
    pub range: Range<u64>,
    /// A zero may as well be the program's.
    pub is_exposed: bool,
}

/// How often a file's last page has been filled.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct FillCount(u64);

/// What is known of a file's last page.
#[derive(Default)]
pub struct LastPage {
    is_stored_into: bool,
    /// The file's bytes ended here in the page that the kernel may have. In doubt, this stays.
    valid_until: Option<u64>,
    pub(super) fills: FillCount,
    suspicions: Vec<Suspicion>,
}

impl LastPage {
    /// The kernel has locked the pages of `range`, which have no valid data. `size` is where it may take the file to end.
    pub(super) fn note_fill(&mut self, range: &Range<u64>, size: u64) {
        if !overlap(range, &tail_after(size)).is_empty() {
            (self.valid_until, self.fills) = (Some(size), FillCount(self.fills.0 + 1));
        }
        self.suspicions.retain(|suspicion| {
            suspicion.tail.upgrade().is_some_and(|tail| !suspicion.is_exposed || !range.contains(&tail.start))
        });
    }

    fn may_be_valid(&self, range: &Range<u64>) -> bool {
        self.valid_until.map(|size| tail_after(size).end).is_some_and(|page_end| {
            range.start < page_end && page_end < range.end.saturating_add(page_bytes())
        })
    }

    /// After an invalidation of `range` that began at this count of fills.
    pub(super) fn note_drop(&mut self, range: &Range<u64>, fills: FillCount) {
        if fills == self.fills && self.may_be_valid(range) {
            self.valid_until = None;
        }
    }

    /// For a file that has had this size. `None` if nothing can be lost.
    pub(super) fn suspect(&mut self, size: u64) -> Option<SuspectTail> {
        let tail = Arc::new(Some(tail_after(size)).filter(|tail| self.is_stored_into && !tail.is_empty())?);
        self.suspicions.retain(|suspicion| suspicion.tail.strong_count() > 0);
        self.suspicions.push(Suspicion { tail: Arc::downgrade(&tail), is_exposed: false });
        Some(SuspectTail(tail))
    }

    /// The program goes on before the page is known to be gone.
    fn expose(&mut self, tail: &SuspectTail) {
        let is_its = |suspicion: &&mut Suspicion| suspicion.tail.as_ptr() == Arc::as_ptr(&tail.0);
        self.suspicions.iter_mut().filter(is_its).for_each(|suspicion| suspicion.is_exposed = true);
    }

    fn suspects(&self) -> impl Iterator<Item = SuspectBytes> {
        self.suspicions.iter().filter_map(|Suspicion { tail, is_exposed }| {
            Some(SuspectBytes { range: Range::clone(&*tail.upgrade()?), is_exposed: *is_exposed })
        })
    }

    /// Returns the suspect parts of `range`, and a tail to be dropped if the write-back has zeroed it unexpectedly.
    fn note_write_back(&mut self, range: &Range<u64>, size: u64) -> (Vec<SuspectBytes>, Option<SuspectTail>) {
        self.is_stored_into = true;
        if !tail_after(range.end).is_empty() {
            self.valid_until = self.valid_until.max(Some(range.end));
        }
        // It can come between the reply to an unprotected write and the new size.
        let is_unforeseen =
            range.end < size && !self.suspects().any(|bytes| bytes.range.contains(&range.end));
        let zeroed = is_unforeseen.then(|| self.suspect(range.end)).flatten();
        zeroed.iter().for_each(|tail| self.expose(tail));
        let parts =
            self.suspects().map(|bytes| SuspectBytes { range: overlap(&bytes.range, range), ..bytes });
        (parts.filter(|part| !part.range.is_empty()).collect(), zeroed)
    }
}

impl KernelCache {
    /// Whether the file's writes are protected already.
    pub fn is_stored_into(&self, ino: u64) -> bool {
        self.with_paged_file(ino, |file| file.last_page.is_stored_into) == Some(true)
    }

    /// Protects the writes of a file that a program may store into, before its first write-back shows that.
    pub fn expect_stores(&self, ino: u64) {
        self.with_paged_file(ino, |file| file.last_page.is_stored_into = true);
    }

    /// Records a write that ends at `end`, before its reply. Pass the result to [`KernelCache::outgrow`].
    pub fn note_write(&self, ino: u64, end: u64, is_paged: bool) -> Option<SuspectTail> {
        self.with_paged_file(ino, |file| {
            let tail = file.suspect_growth(end);
            file.note_write(end, is_paged);
            tail
        })?
    }

    /// To be called before the size is raised for another node's write. Pass the result to [`KernelCache::drop_tail`].
    pub(super) fn suspect_growth(&self, ino: u64, size: u64) -> Option<SuspectTail> {
        self.with_paged_file(ino, |file| file.suspect_growth(size))?
    }

    /// Raises the size over the part of `tail` that lies before `end`, and drops what may have been zeroed until then.
    /// False if the page has not been dropped.
    pub async fn outgrow(self: &Arc<Self>, ino: u64, tail: SuspectTail, end: u64, is_paged: bool) -> bool {
        let size = end.min(tail.0.end);
        let raise_through = |offset: u64| {
            self.notify_blocking(move |notifier| {
                notifier.raise_size_through(ino, offset, (size - offset) as u32)
            })
        };
        self.state().inodes.note_growth(ino, size);
        // A paged write keeps its last page locked if that has no valid data, and unlocks it before it raises the size.
        let tail = if is_paged && end == size {
            if let Some(before_page) = tail.0.end.checked_sub(page_bytes() + 1) {
                raise_through(before_page).await;
                return self.drop_unless_locked(ino, tail).await.is_some();
            }
            let Some(tail) = self.drop_unless_locked(ino, tail).await else { return false };
            tail
        } else {
            tail
        };
        raise_through(size - 1).await;
        self.drop_tail(ino, tail).await;
        true
    }

    /// Gives the tail back if its page has been dropped, which proves that the write does not keep it locked.
    async fn drop_unless_locked(self: &Arc<Self>, ino: u64, tail: SuspectTail) -> Option<SuspectTail> {
        // If the suspicion ends here, it does so before another write-back can rely on it.
        let tail =
            self.with_paged_file(ino, |file| file.last_page.may_be_valid(&tail.0).then_some(tail))??;
        if timeout(INVALIDATION_WAIT, self.begin_drop(ino, tail.clone())).await.is_ok() {
            return Some(tail);
        }
        self.with_paged_file(ino, |file| {
            file.last_page.valid_until = None;
            file.last_page.expose(&tail);
        });
        None
    }

    fn begin_drop(self: &Arc<Self>, ino: u64, tail: SuspectTail) -> impl Future + use<> {
        let kernel = self.clone();
        service::task::spawn(async move { kernel.drop_tail(ino, tail).await })
    }

    pub(super) async fn drop_tail(&self, ino: u64, tail: SuspectTail) {
        self.invalidate_pages(ino, Range::clone(&tail.0)).await
    }

    /// Records a write-back of `range`. Returns the parts of it whose zeros must not be stored.
    pub fn note_write_back(self: &Arc<Self>, ino: u64, range: &Range<u64>) -> Vec<SuspectBytes> {
        let noted = self.with_paged_file(ino, |file| {
            let size = file.size_bound();
            file.last_page.note_write_back(range, size)
        });
        let (parts, zeroed) = noted.unwrap_or_default();
        zeroed.into_iter().for_each(|tail| drop(self.begin_drop(ino, tail)));
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored_into() -> LastPage {
        let mut page = LastPage::default();
        page.note_fill(&(0..page_bytes()), 100);
        assert!(page.note_write_back(&(0..100), 100).1.is_none());
        page
    }

    fn suspects(page: &mut LastPage) -> Vec<SuspectBytes> {
        page.note_write_back(&(0..200), 200).0
    }

    #[test]
    fn a_tail_whose_drop_is_slow_stays_suspect_until_that_ends() {
        let mut page = stored_into();
        let tail = page.suspect(100).unwrap();
        assert_eq!(suspects(&mut page), [SuspectBytes { range: 100..200, is_exposed: false }]);
        page.expose(&tail);
        assert_eq!(suspects(&mut page), [SuspectBytes { range: 100..200, is_exposed: true }]);
        drop(tail);
        assert_eq!(suspects(&mut page), []);
    }

    #[test]
    fn a_fill_of_its_page_clears_a_tail_only_after_the_reply() {
        let mut page = stored_into();
        let tail = page.suspect(100).unwrap();
        page.note_fill(&(0..page_bytes()), 200);
        page.expose(&tail);
        page.note_fill(&(page_bytes()..2 * page_bytes()), 200);
        assert_eq!(suspects(&mut page).len(), 1);
        page.note_fill(&(0..page_bytes()), 200);
        assert_eq!(suspects(&mut page), []);
    }

    #[test]
    fn a_write_back_that_ends_before_the_size_makes_the_rest_suspect() {
        let mut page = LastPage::default();
        let (parts, zeroed) = page.note_write_back(&(0..100), 200);
        assert_eq!((parts, zeroed.is_some()), (vec![], true));
        assert_eq!(suspects(&mut page), [SuspectBytes { range: 100..200, is_exposed: true }]);
    }

    #[test]
    fn a_page_may_be_valid_from_a_fill_or_a_write_back_until_a_later_drop() {
        let (mut page, tail) = (LastPage::default(), tail_after(100));
        let before = page.fills;
        page.note_write_back(&(0..100), 100);
        assert!(page.may_be_valid(&tail));
        page.note_drop(&tail, before);
        assert!(!page.may_be_valid(&tail));
        page.note_fill(&(0..page_bytes()), 100);
        page.note_drop(&tail, before);
        assert!(page.may_be_valid(&tail));
    }
}
