//! Keeps the kernel from zeroing the bytes that a write has added to a mapped file's last page.
//!
//! Since Linux 6.17 a write-back first zeroes its page beyond the kernel's size, which a write raises only after its
//! reply. The page stays valid, so the next store would have those zeros written over the data. Once a file may be
//! stored into, the daemon therefore raises the size itself and then drops the page. A time limit only decides
//! whether a write's reply waits for that drop; the bytes stay suspect until it has ended.

use super::KernelCache;
use super::last_page::{LastPage, SuspectBytes};
use super::locked_pages::INVALIDATION_WAIT;
use crate::host::page_bytes;
use std::num::NonZeroU64;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::timeout;

/// New bytes of one page, which a write-back may zero.
pub struct SuspectTail(Range<u64>);

impl KernelCache {
    pub(super) fn with_last_page<T>(&self, ino: u64, work: impl FnOnce(&mut LastPage) -> T) -> Option<T> {
        self.with_paged_file(ino, |file| work(&mut file.last_page))
    }

    /// Whether the file's writes are protected already.
    pub fn is_stored_into(&self, ino: u64) -> bool {
        self.with_last_page(ino, |page| page.is_stored_into) == Some(true)
    }

    /// Protects the writes of a file that a program may store into, before its first write-back shows that.
    pub fn expect_stores(&self, ino: u64) {
        if self.with_last_page(ino, |page| page.is_stored_into = true).is_some() {
            self.state().log.set_stored_into(ino, true);
        }
    }

    /// True once for each file of which the last daemon may have left writable pages.
    pub fn take_inherited(&self, ino: u64) -> bool {
        self.inherited.lock().remove(&ino)
    }

    /// Takes over such a file's last page. Its size in the kernel is `size`, or was before the last daemon began the
    /// `repeated` write.
    pub fn inherit_last_page(&self, ino: u64, size: u64, repeated: Option<&Range<u64>>) {
        let is_stored_into = self.state().log.contents.stored_into.contains(&ino);
        self.with_paged_file(ino, |file| {
            file.note_size(size);
            file.note_padding(size);
            file.last_page.inherit(size, is_stored_into);
            // The size may have been raised already, so a write-back can bring the zeros at any time.
            repeated.inspect(|written| file.last_page.note_data(size, written.end));
        });
    }

    /// Whether a write-back may have zeroed `tail` of the paged write that is in flight. The page is dropped first,
    /// which waits for every write-back that has begun, and lets a repeated write keep the page locked.
    pub async fn may_have_zeroed(self: &Arc<Self>, ino: u64, tail: Range<u64>) -> bool {
        self.drop_unless_locked(ino, tail).await;
        self.with_last_page(ino, |page| std::mem::take(&mut page.is_written_back)) == Some(true)
    }

    /// To be called while a request holds the inode's lock in the kernel. No earlier write-back can zero a later write.
    pub fn note_no_paged_write(&self, ino: u64) {
        self.with_last_page(ino, |page| page.is_written_back = false);
    }

    /// Records a write that ends at `end`, before its reply. Pass the result to [`KernelCache::outgrow`], unless it is
    /// empty.
    pub fn note_write(&self, ino: u64, end: u64, is_paged: bool) -> Vec<SuspectTail> {
        let tails = self.with_paged_file(ino, |file| {
            let bound = file.size_bound();
            file.note_write(end, is_paged);
            file.last_page.note_data(bound, end);
            if is_paged {
                file.last_page.suspect_lowered();
            }
            let tails = file.last_page.suspects_in(&(0..end));
            if tails.is_empty() {
                file.last_page.note_told(end);
            }
            tails
        });
        tails.into_iter().flatten().map(SuspectTail).collect()
    }

    /// Raises the size over `tails`, and drops what may have been zeroed until then. False if the last of their pages
    /// has not been dropped.
    pub async fn outgrow(
        self: &Arc<Self>,
        ino: u64,
        tails: Vec<SuspectTail>,
        end: u64,
        is_paged: bool,
    ) -> bool {
        self.outwait_lowerings(ino, end).await;
        let mut is_dropped = false;
        for SuspectTail(tail) in tails {
            // A paged write keeps its last page locked unless that is valid, and unlocks it before it raises the size.
            let may_be_locked = is_paged && end <= tail.end.next_multiple_of(page_bytes());
            is_dropped = self.outgrow_page(ino, tail, may_be_locked).await;
        }
        self.with_last_page(ino, |page| page.note_told(end));
        is_dropped
    }

    async fn outgrow_page(self: &Arc<Self>, ino: u64, tail: Range<u64>, may_be_locked: bool) -> bool {
        if may_be_locked {
            if let Some(before_page) = (tail.start / page_bytes() * page_bytes()).checked_sub(1) {
                self.raise_through(ino, before_page..tail.end).await;
                return self.drop_unless_locked(ino, tail).await;
            }
            if !self.drop_unless_locked(ino, tail.clone()).await {
                return false;
            }
        }
        if let Some(size) = NonZeroU64::new(tail.end) {
            self.notify_in_turn(ino, size, None).await;
            self.with_last_page(ino, |page| page.note_raised(tail.end));
        }
        self.invalidate_pages(ino, tail).await;
        true
    }

    /// Raises the size to the end of `range`, and locks only its first page.
    async fn raise_through(&self, ino: u64, Range { start, end }: Range<u64>) {
        self.state().inodes.note_growth(ino, end);
        self.notify_blocking(move |notifier| notifier.raise_size_through(ino, start, (end - start) as u32))
            .await;
        self.with_last_page(ino, |page| page.note_raised(end));
    }

    /// True if the page has been dropped, which proves that the write does not keep it locked.
    async fn drop_unless_locked(self: &Arc<Self>, ino: u64, tail: Range<u64>) -> bool {
        if self.with_last_page(ino, |page| page.needs_drop(&tail)) != Some(true) {
            return false;
        }
        let mut dropped = pin!(self.spawn_drop(ino, tail));
        let write_backs = || self.with_last_page(ino, |page| page.write_backs.clone()).unwrap_or_default();
        loop {
            let ended = write_backs().start;
            if timeout(INVALIDATION_WAIT, dropped.as_mut()).await.is_ok() {
                return true;
            }
            // A locked page has no write-back, and any other waits for its own, however slow the stores are.
            if write_backs().end == ended {
                self.with_last_page(ino, LastPage::note_slow_drop);
                return false;
            }
        }
    }

    fn spawn_drop(self: &Arc<Self>, ino: u64, tail: Range<u64>) -> impl Future + use<> {
        let kernel = self.clone();
        service::task::spawn(async move { kernel.invalidate_pages(ino, tail).await })
    }

    /// To be called before the kernel learns a size that another node's write may have made.
    pub(super) fn suspect_growth(&self, ino: u64, size: u64) {
        self.with_paged_file(ino, |file| {
            let bound = file.size_bound();
            file.last_page.note_found(bound, size)
        });
    }

    /// To be called before programs learn this size, when the kernel has it or is about to.
    pub(super) async fn drop_suspects(&self, ino: u64, size: u64) {
        Box::pin(self.outwait_lowerings(ino, size)).await;
        let tails = self.with_last_page(ino, |page| {
            page.note_raised(size);
            page.suspects_in(&(0..size))
        });
        for tail in tails.into_iter().flatten() {
            Box::pin(self.invalidate_pages(ino, tail)).await;
        }
        self.with_last_page(ino, |page| page.note_told(size));
    }

    /// Records a write-back of `range`. Returns the parts of it whose zeros must not be stored.
    pub fn note_write_back(self: &Arc<Self>, ino: u64, range: &Range<u64>) -> SuspectBytes {
        self.expect_stores(ino);
        let (suspects, zeroed) =
            self.with_last_page(ino, |page| page.note_write_back(range)).unwrap_or_default();
        zeroed.into_iter().for_each(|tail| drop(self.spawn_drop(ino, tail)));
        suspects
    }

    /// To be called before the reply to that write-back.
    pub fn end_write_back(&self, ino: u64, suspects: &SuspectBytes) {
        self.with_last_page(ino, |page| page.end_write_back(suspects));
    }
}
