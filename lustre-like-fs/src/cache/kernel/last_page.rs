//! Which of a file's bytes the kernel may have zeroed in its pages; see [`super::tails`]. Pure.
//!
//! Invariant: a byte that is added to a valid page is suspect until the page has been dropped or filled with the
//! kernel's size beyond that byte. Any request's drop or fill counts, so none leaves a suspicion behind for another.

use crate::host::page_bytes;
use rangemap::RangeSet;
use std::ops::Range;
use tokio::sync::watch;

/// The bytes from a size to the end of its page.
pub(super) fn tail_after(size: u64) -> Range<u64> {
    size..size.next_multiple_of(page_bytes())
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

fn pages_of(range: &Range<u64>) -> Range<u64> {
    let end = range.end.checked_next_multiple_of(page_bytes()).unwrap_or(u64::MAX);
    range.start / page_bytes() * page_bytes()..end
}

/// The bytes of a write-back whose zeros must not be stored.
#[derive(Default)]
pub struct SuspectBytes {
    pub ranges: Vec<Range<u64>>,
    /// Programs know that the file has this size, so a zero below it may as well be theirs.
    pub known_size: u64,
    /// It is counted among those of a last page.
    is_counted: bool,
}

/// A truncation that extends a page. Before the call returns, the kernel zeroes these bytes and then drops the page.
#[derive(Clone, PartialEq)]
pub struct Extension {
    pub bytes: Range<u64>,
    pub thread: u32,
    pub call: fuse::ThreadCall,
}

/// What was known when an invalidation began.
#[derive(Clone, Copy)]
pub(super) struct DropStart {
    fills: u64,
    raised: u64,
    zeroings: u64,
}

#[derive(Default)]
pub struct LastPage {
    pub(super) is_stored_into: bool,
    /// The file ended here in a page that the kernel may have. In doubt, this stays.
    valid_until: Option<u64>,
    /// Of the last page.
    fills: u64,
    /// From the count of a last page's write-backs that have ended, to that of all.
    pub(super) write_backs: Range<u64>,
    /// One of them may have begun since the kernel has copied a write's bytes into the page.
    pub(super) is_written_back: bool,
    /// No range spans two pages.
    suspects: RangeSet<u64>,
    /// The sizes in lowering replies whose callers may still zero the rest of the page.
    pub(super) lowered: Vec<u64>,
    /// How often bytes have become suspect because of those. A drop that began earlier does not clear them.
    zeroings: u64,
    /// Each lowering has a receiver, unless its caller is known to wait for something other than the page.
    pub(super) awaited_lowerings: watch::Sender<()>,
    /// Beyond this, the file has grown only by zeros.
    data_end: u64,
    /// The size that a truncation or an allocation on this node is asking for.
    resized_to: Option<u64>,
    /// The kernel's size is at least this, or is about to be.
    raised: u64,
    /// The largest size that a reply has shown to programs.
    pub(super) told: u64,
}

impl LastPage {
    /// Records that the file has data up to `size`, where the kernel's size is at most `bound`.
    pub(super) fn note_data(&mut self, bound: u64, size: u64) {
        self.data_end = self.data_end.max(size);
        self.suspect(bound.max(self.told));
    }

    /// The last daemon may have left a page that ends at `size`. If it has seen stores, it may have answered a
    /// write-back of that page.
    pub(super) fn inherit(&mut self, size: u64, is_stored_into: bool) {
        self.valid_until = Some(size);
        self.is_stored_into |= is_stored_into;
        self.is_written_back |= is_stored_into;
    }

    /// Other requests may find this size before the reply to the one that makes it.
    pub(super) fn expect_zeros_until(&mut self, size: u64) {
        self.resized_to = Some(size);
    }

    /// As [`LastPage::note_data`], for a size that a request has found.
    pub(super) fn note_found(&mut self, bound: u64, size: u64) {
        if bound < size && self.resized_to != Some(size) {
            self.note_data(bound, size);
        }
    }

    fn suspect(&mut self, from: u64) -> Option<Range<u64>> {
        let bytes = overlap(&tail_after(from), &(0..self.data_end));
        (self.is_stored_into && !bytes.is_empty()).then(|| {
            self.suspects.insert(bytes.clone());
            bytes
        })
    }

    pub(super) fn suspects_in(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        self.suspects.overlapping(range).map(|bytes| overlap(bytes, range)).collect()
    }

    pub(super) fn clear(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.suspects.remove(range);
        }
    }

    pub(super) fn note_raised(&mut self, size: u64) {
        self.raised = self.raised.max(size);
    }

    /// To be called before a reply that shows this size. If the kernel takes it late, a write-back reveals that.
    pub(super) fn note_told(&mut self, size: u64) {
        self.told = self.told.max(size);
        self.note_raised(size);
    }

    /// The file has no more than `size` bytes.
    pub(super) fn note_end(&mut self, size: u64) {
        (self.raised, self.told) = (self.raised.min(size), self.told.min(size));
        self.data_end = self.data_end.min(size);
    }

    /// Suspects the bytes that the callers of lowering replies may have zeroed so far.
    pub(super) fn suspect_lowered(&mut self) {
        let known = 0..self.data_end.max(self.raised);
        let tails = self.lowered.iter().map(|size| overlap(&tail_after(*size), &known));
        for bytes in tails.filter(|bytes| !bytes.is_empty()) {
            self.suspects.insert(bytes);
            self.zeroings += 1;
        }
    }

    /// The caller of a reply that has lowered the size has gone on. The next drop or fill undoes what it has zeroed.
    pub(super) fn end_lowering(&mut self, size: u64) {
        self.suspect_lowered();
        self.lowered.iter().position(|own| *own == size).map(|at| self.lowered.swap_remove(at));
    }

    /// Whether programs should learn this size only after a lowering has ended.
    pub(super) fn awaits_lowering(&self, size: u64) -> bool {
        (self.is_stored_into || self.suspects.overlaps(&(0..size)))
            && self.lowered.iter().any(|own| *own < size)
    }

    /// To be called before the reply to a truncation or an allocation.
    pub(super) fn note_resized(&mut self, size: u64) {
        self.note_told(size);
        self.resized_to = None;
    }

    pub(super) fn note_truncation(&mut self, size: u64) {
        self.note_end(size);
        self.note_resized(size);
        self.clear(size..u64::MAX);
    }

    /// The kernel has locked the pages of `range`, which have no valid data. It may take the file to end at `size`.
    pub(super) fn note_fill(&mut self, range: &Range<u64>, size: u64) {
        if !overlap(range, &tail_after(size)).is_empty() {
            (self.valid_until, self.fills) = (Some(size), self.fills + 1);
        }
        self.clear(range.start..range.end.min(self.raised));
    }

    /// The part of `range` in the kernel's last page and beyond its size, which is at most `bound`.
    pub(super) fn beyond_size(&self, bound: u64, range: &Range<u64>) -> Range<u64> {
        overlap(&tail_after(bound.max(self.told)), range)
    }

    /// A fill can bring data that another node has added. A write-back or an extension of the file zeroes it.
    pub(super) fn note_filled_data(&mut self, bound: u64, data: &Range<u64>) {
        let bytes = self.beyond_size(bound, data);
        if !bytes.is_empty() {
            self.suspects.insert(bytes);
        }
    }

    fn may_be_valid(&self, range: &Range<u64>) -> bool {
        self.valid_until.is_some_and(|size| pages_of(range).contains(&size))
    }

    /// The part of a paged write's `data` that a write-back may have zeroed, if the kernel's size is `bound`. Until
    /// there is a sign of stores, only a part without any other byte counts, so that binary records cost nothing.
    pub(super) fn doubtful_bytes(&self, bound: u64, offset: u64, data: &[u8]) -> Option<Range<usize>> {
        let tail = overlap(&tail_after(bound), &(offset..offset + data.len() as u64));
        // The write-back may have been that of a drop, which has ended before the request arrived.
        if tail.is_empty() || !(self.may_be_valid(&tail) || self.is_written_back) {
            return None;
        }
        let part = (tail.start - offset) as usize..(tail.end - offset) as usize;
        let bytes = &data[part.clone()];
        let is_doubtful =
            if self.is_stored_into { bytes.contains(&0) } else { bytes.iter().all(|byte| *byte == 0) };
        is_doubtful.then_some(part)
    }

    /// Whether the page of `tail` has to be dropped. If not, the bytes that are still new are no longer suspect.
    pub(super) fn needs_drop(&mut self, tail: &Range<u64>) -> bool {
        let may_be_valid = self.may_be_valid(tail);
        if !may_be_valid {
            self.clear(tail.start.max(self.told)..tail.end);
        }
        may_be_valid
    }

    /// An invalidation of the last page is still waiting, so no further one need be begun.
    pub(super) fn note_slow_drop(&mut self) {
        self.valid_until = None;
    }

    pub(super) fn begin_drop(&self) -> DropStart {
        DropStart { fills: self.fills, raised: self.raised, zeroings: self.zeroings }
    }

    /// After an invalidation of `range`.
    pub(super) fn note_drop(&mut self, range: &Range<u64>, start: DropStart) {
        // A page that has been filled meanwhile may be a later one, and its fill has cleared what it could.
        if start.fills == self.fills && self.may_be_valid(range) {
            self.valid_until = None;
        } else if self.may_be_valid(range) {
            return;
        }
        if start.zeroings == self.zeroings {
            self.clear(overlap(&pages_of(range), &(0..start.raised.min(self.raised))));
        }
    }

    /// Returns the suspect parts of `range`, and bytes that the write-back has zeroed although programs know them.
    pub(super) fn note_write_back(&mut self, range: &Range<u64>) -> (SuspectBytes, Option<Range<u64>>) {
        self.is_stored_into = true;
        if !tail_after(range.end).is_empty() {
            self.valid_until = self.valid_until.max(Some(range.end));
        }
        let zeroed = self.suspect(range.end).filter(|bytes| bytes.start < self.told);
        let mut ranges = self.suspects_in(range);
        ranges.extend(
            self.lowered
                .iter()
                .map(|size| overlap(&tail_after(*size), range))
                .filter(|tail| !tail.is_empty()),
        );
        let is_counted = !ranges.is_empty() || !tail_after(range.end).is_empty();
        self.write_backs.end += u64::from(is_counted);
        self.is_written_back |= is_counted;
        (SuspectBytes { ranges, known_size: self.told, is_counted }, zeroed)
    }

    pub(super) fn end_write_back(&mut self, suspects: &SuspectBytes) {
        self.write_backs.start += u64::from(suspects.is_counted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Range<u64> = 100..200;

    /// A write has added `NEW` to a mapped page, and is not answered yet.
    fn growing() -> LastPage {
        let mut page = LastPage::default();
        page.note_fill(&pages_of(&NEW), 100);
        assert_eq!(page.note_write_back(&(0..100)).1, None);
        page.note_data(100, 200);
        page
    }

    fn is_suspect(page: &LastPage) -> bool {
        page.suspects_in(&(0..u64::MAX)) == [NEW]
    }

    #[test]
    fn only_a_drop_that_begins_after_the_raise_clears_new_bytes() {
        let mut page = growing();
        let early = page.begin_drop();
        page.note_raised(200);
        page.note_drop(&NEW, early);
        assert!(is_suspect(&page));
        page.note_drop(&NEW, page.begin_drop());
        assert!(page.suspects.is_empty());
    }

    #[test]
    fn only_a_fill_of_their_page_after_the_raise_does_so_too() {
        let mut page = growing();
        page.note_fill(&pages_of(&NEW), 200);
        page.note_raised(200);
        page.note_fill(&(page_bytes()..2 * page_bytes()), 200);
        assert!(is_suspect(&page));
        page.note_fill(&pages_of(&NEW), 200);
        assert!(page.suspects.is_empty());
    }

    #[test]
    fn bytes_stay_suspect_while_their_drop_is_slow_and_further_writes_go_on() {
        let mut page = growing();
        assert!(page.needs_drop(&NEW));
        page.note_slow_drop();
        page.note_told(200);
        page.note_data(200, 300);
        assert!(!page.needs_drop(&(100..300)));
        page.note_told(300);
        let SuspectBytes { ranges, known_size, .. } = page.note_write_back(&(0..300)).0;
        assert_eq!((ranges, known_size), (vec![NEW], 300));
    }

    #[test]
    fn a_write_back_that_ends_before_known_data_makes_that_suspect() {
        let mut page = LastPage::default();
        page.note_data(100, 200);
        page.note_told(200);
        assert_eq!(page.note_write_back(&(0..100)).1, Some(NEW));
        assert!(is_suspect(&page) && page.needs_drop(&NEW));
    }

    #[test]
    fn bytes_that_programs_know_do_not_become_new_again() {
        let mut page = growing();
        page.note_told(200);
        page.note_drop(&NEW, page.begin_drop());
        page.note_data(100, 200);
        assert!(page.suspects.is_empty());
        page.note_end(100);
        page.note_data(100, 200);
        assert!(is_suspect(&page));
    }

    #[test]
    fn data_that_a_fill_brings_beyond_the_size_is_suspect() {
        let mut page = LastPage::default();
        page.note_filled_data(100, &(0..100));
        page.note_filled_data(page_bytes() + 100, &(0..page_bytes()));
        assert!(page.suspects.is_empty());
        page.note_filled_data(100, &(0..200));
        assert!(is_suspect(&page));
    }

    #[test]
    fn zeros_that_extend_a_valid_page_are_doubtful() {
        let mut page = LastPage::default();
        assert_eq!(page.doubtful_bytes(100, 99, b"a\0\0"), None);
        page.note_fill(&pages_of(&NEW), 100);
        assert_eq!(page.doubtful_bytes(100, 99, b"a\0\0"), Some(1..3));
        assert_eq!(page.doubtful_bytes(100, 99, b"ab\0"), None);
        page.note_write_back(&(0..100));
        assert_eq!(page.doubtful_bytes(100, 99, b"ab\0"), Some(1..3));
        assert_eq!(page.doubtful_bytes(100, 99, b"\0bc"), None);
        assert_eq!(page.doubtful_bytes(100, page_bytes(), b"\0"), None);
    }

    #[test]
    fn they_stay_doubtful_if_a_drop_has_written_the_page_back() {
        let mut page = LastPage::default();
        page.note_fill(&pages_of(&NEW), 100);
        let start = page.begin_drop();
        page.note_write_back(&(0..100));
        page.note_drop(&NEW, start);
        assert_eq!(page.doubtful_bytes(100, 100, b"\0\0"), Some(0..2));
    }

    #[test]
    fn a_lowering_ends_with_the_first_drop_or_fill_after_its_caller_has_gone_on() {
        let suspects = |page: &mut LastPage| page.note_write_back(&(0..200)).0.ranges;
        for is_filled in [false, true] {
            let mut page = LastPage { lowered: vec![100], ..LastPage::default() };
            page.note_told(200);
            page.note_fill(&pages_of(&NEW), 200);
            assert_eq!(suspects(&mut page), [NEW]);
            let early = page.begin_drop();
            page.end_lowering(100);
            page.note_drop(&NEW, early);
            assert_eq!(suspects(&mut page), [NEW]);
            match is_filled {
                true => page.note_fill(&pages_of(&NEW), 200),
                false => page.note_drop(&NEW, page.begin_drop()),
            }
            assert_eq!(suspects(&mut page), []);
        }
    }

    #[test]
    fn growth_by_zeros_is_not_suspect() {
        let mut page = growing();
        page.note_truncation(100);
        page.expect_zeros_until(300);
        page.note_found(100, 300);
        page.note_truncation(300);
        assert_eq!(page.note_write_back(&(0..100)).1, None);
        assert!(page.suspects.is_empty());
    }
}
