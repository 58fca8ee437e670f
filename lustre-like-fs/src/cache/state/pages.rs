//! Which descriptors use the page cache, and what the kernel's pages of a file may hold.

use super::CacheState;
use crate::cache::read_ahead::StreamRead;
use crate::cache::records::{CachedInode, DataVersion, RecentFills};
use crate::host::has_canary;
use crate::model::Inode;
use base::limits::shrinkable;
use rangemap::RangeSet;
use std::collections::HashMap;
use std::ops::Range;

/// The bounds on the read-ahead of one descriptor. Between them, it is two stripes for each of the file's servers.
const WINDOW_BYTES: [u64; 2] = [4 << 20, 32 << 20];
/// The next open drops the pages of a file that has been forgotten.
const RETAINED_MAX: usize = 65_536;

/// What a new descriptor of a regular file is for.
#[derive(Clone, Copy, PartialEq)]
pub enum OpenPurpose {
    Read,
    /// Reading and writing what the file has.
    Update,
    /// Reading and writing a file that the caller truncates.
    Replace,
    /// Nothing that the page cache would speed up, or appends, which it would split.
    Direct,
}

/// How a file or directory that is being opened may use the page cache.
#[derive(Clone, Copy, Default)]
pub struct PageCachePolicy {
    /// Reads and writes go through the page cache.
    pub is_paged: bool,
    /// The pages from earlier opens are valid.
    pub keep: bool,
}

/// The pages that the kernel still has of closed files whose locks have gone, each with the version of its object map.
///
/// The leader revokes a lock for any change of the inode. But only a writer changes the
/// version, so the next lock can adopt the pages if that is the same.
#[derive(Default)]
pub struct RetainedPages(HashMap<u64, (u64, Range<u64>)>);

/// `None` while the data can change without a new version.
fn settled_version(inode: &Inode) -> Option<u64> {
    inode.objects.as_ref().filter(|map| inode.writers == 0 && !map.inline.growable).map(|map| map.version)
}

impl RetainedPages {
    /// Pages that were written under the lock are not retained, because such a write may have been lost.
    pub fn retain(&mut self, entry: &CachedInode, inode: &Inode, pages: Range<u64>) {
        if let Some(version) = settled_version(inode).filter(|_| entry.is_unwritten()) {
            if self.0.len() >= shrinkable(RETAINED_MAX, 1) {
                self.0.clear();
            }
            self.0.insert(inode.ino, (version, pages));
        }
    }

    /// Called when a grant has been added to `entry`.
    pub fn restore(&mut self, ino: u64, entry: &mut CachedInode) {
        if let Some((version, pages)) = self.0.remove(&ino)
            && entry.pages.is_none()
            && entry.inode(ino).and_then(|inode| settled_version(&inode)) == Some(version)
        {
            entry.pages = Some(pages);
        }
    }
}

/// By inode, the pages that have been given to the kernel since it lost an exclusive lock under which a mapping could store.
///
/// The write-back of any other page comes too late. An old kernel can hide one from the revocation while an `fsync` or a
/// truncation suspends the file's write-back. It fills no page before that page's write-back has ended.
#[derive(Default)]
pub struct RegainedPages {
    by_file: HashMap<u64, RangeSet<u64>>,
    /// By request, the writes whose data the kernel has put into its pages already. They outlast a revocation.
    writing: HashMap<u64, (u64, Range<u64>)>,
}

impl RegainedPages {
    pub fn lose_all(&mut self, ino: u64) {
        self.by_file.insert(ino, RangeSet::new());
    }

    pub fn add(&mut self, ino: u64, range: Range<u64>) {
        if let Some(pages) = self.by_file.get_mut(&ino).filter(|_| !range.is_empty()) {
            pages.insert(range);
        }
    }

    pub fn begin_write(&mut self, request: u64, ino: u64, range: Range<u64>) {
        self.writing.insert(request, (ino, range));
    }

    pub fn end_write(&mut self, request: u64) {
        if let Some((ino, range)) = self.writing.remove(&request) {
            self.add(ino, range);
        }
    }

    pub fn forget(&mut self, ino: u64) {
        self.by_file.remove(&ino);
    }

    /// Whether a write-back of `range` is from under a lock that is gone, and so may overwrite another node's write.
    pub fn is_late(&self, ino: u64, range: &Range<u64>) -> bool {
        let overlaps = |(file, other): &(u64, Range<u64>)| {
            *file == ino && other.start < range.end && range.start < other.end
        };
        self.by_file.get(&ino).is_some_and(|pages| !pages.overlaps(range))
            && (!self.writing.values().any(overlaps) || has_canary!(OverlooksWaitingWrite))
    }
}

fn hull(one: Range<u64>, other: Range<u64>) -> Range<u64> {
    one.start.min(other.start)..one.end.max(other.end)
}

impl CacheState {
    pub fn open_directory(&mut self, ino: u64) -> PageCachePolicy {
        let Some(entry) = self.lasting(ino) else { return PageCachePolicy::default() };
        PageCachePolicy { is_paged: true, keep: entry.pages.replace(0..0).is_some() }
    }

    /// Chooses for a handle that has just been recorded. The kernel allows no later change.
    pub fn open_file(&mut self, ino: u64, purpose: OpenPurpose) -> PageCachePolicy {
        let node = self.node.0;
        let Some(entry) = self.lasting(ino) else { return PageCachePolicy::default() };
        let inode = entry.inode(ino).unwrap_or_default();
        let is_first = entry.opening_nodes(ino).filter(|opener| *opener == node).count() == 1;
        let size = entry.extent.map_or(inode.attr().size, |extent| extent.size);
        let is_only_writer = entry.is_exclusive() && inode.writers == 1;
        entry.has_paged_users &= !is_first;
        let is_paged = match purpose {
            OpenPurpose::Direct => false,
            _ if entry.has_paged_users => true,
            // Each write of a direct descriptor would have to drop the reader's pages.
            OpenPurpose::Read => inode.writers == 0,
            // The ranks of a parallel job open their new file like this, and direct writes can share it without turns.
            OpenPurpose::Update if size == 0 => false,
            OpenPurpose::Update | OpenPurpose::Replace => is_only_writer,
        };
        entry.has_paged_users |= is_paged && inode.writers > 0;
        // One drop of all pages by the open is cheaper than one for each direct write.
        if is_first && !is_paged && inode.writers > 0 {
            entry.pages = None;
        }
        let keep = entry.pages.is_some();
        if keep {
            self.log_page_lock(ino);
        }
        // Ranks open their input at once. The last one's drop would follow the others' reads, and take each new page.
        let is_empty = self.is_first_daemon && !self.inodes.has_had_pages(ino);
        PageCachePolicy { is_paged, keep: keep || is_empty }
    }

    /// Whether a mapping may have stored into the file's pages under the lock that is here.
    pub fn may_have_written_back(&self, ino: u64) -> bool {
        self.records.entries.get(&ino).is_some_and(|entry| entry.may_be_stored_into())
    }

    /// The kernel has dropped so many of its references to an inode.
    pub fn forget_inode(&mut self, ino: u64, lookups: u64) {
        self.forget_lookups(ino, lookups);
        if !self.inodes.contains(ino) {
            self.regained_pages.forget(ino);
            self.read_turns.remove(&ino);
            self.log.set_stored_into(ino, false);
        }
    }

    /// The kernel is about to get pages of a file whose lock is in use.
    pub fn add_pages(&mut self, ino: u64, range: Range<u64>) {
        self.inodes.note_pages(ino);
        self.regained_pages.add(ino, range.clone());
        if let Some(entry) = self.records.entries.get_mut(&ino) {
            entry.has_paged_users |= entry.has_writers();
            entry.pages = Some(hull(entry.pages.take().unwrap_or(range.clone()), range));
            self.log_page_lock(ino);
        }
    }

    /// Like [`CacheState::add_pages`], for bytes that a write has copied into pages.
    ///
    /// Only a whole page becomes valid by that. Any other one is kept locked, so if it gave a revocation a further
    /// pass, a writer of short records could hold that up for ever.
    pub fn add_written_pages(&mut self, ino: u64, copied: Range<u64>) {
        let page = crate::host::page_bytes();
        let whole = copied.start.next_multiple_of(page)..copied.end / page * page;
        let entry = self.records.entries.get(&ino);
        if !entry.is_some_and(|entry| entry.is_being_revoked && entry.invalidations.1 > 0) {
            self.add_pages(ino, copied);
        } else if !whole.is_empty() {
            self.add_pages(ino, whole);
        }
    }

    /// Like [`CacheState::add_pages`], for pages that `thread` has asked the daemon to fill.
    pub fn fill_pages(&mut self, ino: u64, range: Range<u64>, thread: Option<u32>) {
        self.add_pages(ino, range.clone());
        if let Some(entry) = self.records.entries.get_mut(&ino) {
            entry.fills = Some(match entry.fills.take() {
                Some(old) => RecentFills {
                    thread: thread.filter(|_| old.thread == thread),
                    range: hull(old.range, range),
                },
                None => RecentFills { thread, range },
            });
        }
    }

    /// Called once for each write through the page cache, when reads return its data. True if its pages may lack that
    /// data.
    ///
    /// The kernel copies the data into the pages and unlocks them before it sends the write. They can be dropped and
    /// filled again in between, though not by the writing thread, and not before the file's previous write has ended.
    pub fn may_have_refilled(&mut self, ino: u64, written: &Range<u64>, thread: Option<u32>) -> bool {
        let fills = self.records.entries.get_mut(&ino).and_then(|entry| entry.fills.take());
        fills.is_some_and(|fills| {
            (thread.is_none() || fills.thread != thread)
                && fills.range.start < written.end
                && written.start < fills.range.end
        })
    }

    /// Cuts a read at the end of the file. `None` without a caching lock, or if the size is not cached.
    pub fn stream_read(
        &self,
        ino: u64,
        handle: u64,
        range: Range<u64>,
        is_paged: bool,
    ) -> Option<StreamRead> {
        let entry = self.records.cached(ino)?;
        let (file_bytes, width) = (entry.attributes()?.size, entry.summary()?.stripe_width);
        Some(StreamRead {
            handle,
            is_paged,
            version: DataVersion(entry.extent_version),
            range: range.start..range.end.min(file_bytes).max(range.start),
            file_bytes,
            stripe_bytes: entry.summary()?.stripe_bytes,
            window_bytes: width.saturating_mul(2).clamp(WINDOW_BYTES[0], WINDOW_BYTES[1]),
        })
    }
}
