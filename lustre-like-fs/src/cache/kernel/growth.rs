//! Keeps the zeros behind a file's end from readers while the kernel's size grows.
//!
//! The kernel pads the last page with zeros. A reader takes the page first and the size afterwards, so dropping the
//! page does not stop one that was preempted in between. And a reply that changes the size makes its receiver zero the
//! rest of the page, however much the file has grown by then.
//!
//! Invariant: the size passes a padded page only when that has been dropped, and each known reader has since been seen
//! outside that step. It grows by a write or a notification, which zero nothing.

use super::KernelCache;
use super::last_page::{Extension, LastPage};
use crate::cache::inodes::TruncationCount;
use crate::host;
use crate::model::Attr;
use base::status::StatusFile;
use fuse::Operation;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL_PAUSE: Duration = Duration::from_micros(100);
/// User and system time are rounded apart, so only this many ticks prove that a thread has run for a whole one.
const PROGRESS_TICKS: u64 = 3;

#[derive(Clone, Copy, PartialEq)]
struct Permissions {
    mode: u32,
    uid: u32,
    gid: u32,
}

impl Permissions {
    fn of(&Attr { mode, uid, gid, .. }: &Attr) -> Permissions {
        Permissions { mode, uid, gid }
    }
}

/// A file that some handle reads through the page cache.
pub struct PagedFile {
    /// By handle, the directories in /proc of the threads that have used it.
    readers: BTreeMap<u64, BTreeSet<PathBuf>>,
    /// The offsets at which the padding may begin in a page that a reader holds.
    paddings: Range<u64>,
    /// The kernel's size is at most this.
    bound: u64,
    /// The kernel may not have stored the `bound` yet.
    is_pending: bool,
    /// Those that the kernel has. `None` once they have changed, because it then needs a reply that it does not ignore.
    permissions: Option<Permissions>,
    pub(super) last_page: LastPage,
    /// The largest size that the daemon has begun to give the kernel since it last lowered the size, or a `SETATTR` or
    /// `LINK` arrived.
    pub(super) announced: u64,
    /// From the count of lowered sizes at that arrival, to the present count.
    pub(super) lowerings: Range<u64>,
    /// Where the data of the latest short fill has ended.
    filled_until: Option<u64>,
    /// The directories in /proc of the child processes that correct the size. Their requests name no thread.
    pub corrections: BTreeSet<PathBuf>,
    pub extension: Option<Extension>,
}

impl PagedFile {
    pub fn note_padding(&mut self, at: u64) {
        if !at.is_multiple_of(crate::host::page_bytes()) {
            self.paddings = self.paddings.start.min(at)..self.paddings.end.max(at + 1);
        }
    }

    /// To be called before the reply to a fill of `range`, whose data reaches to `end`. `known_size` is from before its
    /// read, because a file that has grown meanwhile must not pass for one that has shrunk.
    pub fn note_fill(&mut self, range: &Range<u64>, end: u64, known_size: u64) {
        let is_short = end < range.end;
        if is_short {
            self.note_padding(end);
            self.filled_until = Some(end);
            if end < known_size {
                self.last_page.note_end(end);
            }
        }
        self.last_page.note_fill(range, if is_short { end } else { self.bound });
        self.last_page.note_filled_data(self.bound, &(range.start..end));
    }

    /// A fill keeps the pages of `range` locked until a `stat` has lowered the size, so that must not wait for them.
    pub fn note_waiting_fill(&mut self, range: Range<u64>) {
        self.last_page.clear(range);
    }

    /// The largest size that a reply has shown to programs.
    pub fn known_size(&self) -> u64 {
        self.last_page.told
    }

    /// To be called before the reply to an allocation that gives the file at least this size.
    pub fn note_allocation(&mut self, size: u64) {
        self.note_write(size, true);
        self.last_page.note_resized(size);
    }

    /// To be called before the reply to a truncation. Returns the bytes that it adds to the kernel's last page.
    pub fn note_truncation(&mut self, size: u64) -> Range<u64> {
        let added = self.last_page.beyond_size(self.bound, &(0..size));
        self.note_size(size);
        self.note_padding(size);
        self.last_page.note_truncation(size);
        added
    }

    fn begin_imposing(&mut self) {
        (self.announced, self.lowerings.start) = (0, self.lowerings.end);
    }

    /// The size for a reply that the kernel stores in any case, given the one that was `fetched` for it.
    pub(super) fn size_to_impose(&self, fetched: u64) -> u64 {
        self.announced.max(if self.lowerings.is_empty() { fetched } else { self.bound })
    }

    /// Whether a write-back of `range` may include padding, because the kernel has got an outdated size back.
    pub fn may_pass_end(&self, range: &Range<u64>) -> bool {
        self.lowerings.end > 0 && self.filled_until.is_some_and(|end| range.contains(&end))
    }

    /// To be called before a reply that the kernel stores in any case.
    pub(super) fn note_imposed(&mut self, attr: &Attr) {
        self.note_found(self.expected_size(), attr.size);
        self.permissions = Some(Permissions::of(attr));
    }

    /// The file has had this size, or the kernel has taken it to.
    pub fn expected_size(&self) -> u64 {
        self.bound.max(self.last_page.told)
    }

    /// Records a size that was fetched after `expected`. False if it would lower the kernel's, but may be outdated.
    pub(super) fn note_found(&mut self, expected: u64, size: u64) -> bool {
        if size < expected && expected == self.expected_size() {
            self.note_size(size);
            self.note_padding(size);
            self.last_page.note_end(size);
            (self.announced, self.lowerings.end) = (0, self.lowerings.end + 1);
        }
        size >= self.expected_size()
    }

    /// The kernel has this size, or ignores all replies until it has.
    pub fn note_size(&mut self, size: u64) {
        (self.bound, self.is_pending) = (size, false);
    }

    /// Records what the kernel's size was a moment ago.
    pub fn note_seen(&mut self, size: u64) {
        (self.bound, self.is_pending) = (size, true);
    }

    /// The kernel stores this size when the program's call returns, unless its own is larger.
    pub fn note_write(&mut self, end: u64, is_paged: bool) {
        if end > self.bound {
            (self.bound, self.is_pending) = (end, !is_paged);
            if is_paged {
                self.note_padding(end);
            }
        }
    }

    /// The part of a paged write's `data` that a write-back may have zeroed in the kernel's last page.
    pub fn doubtful_bytes(&self, offset: u64, data: &[u8]) -> Option<Range<usize>> {
        self.last_page.doubtful_bytes(self.bound, offset, data)
    }

    pub(super) fn size_bound(&self) -> u64 {
        self.bound
    }

    /// Whether the kernel has to be given this size, or has to drop a page before programs learn it.
    fn is_behind(&self, size: u64) -> bool {
        self.grows_to(size) || !self.last_page.suspects_in(&(0..size)).is_empty()
    }

    pub fn grows_to(&self, size: u64) -> bool {
        size > self.bound || (size == self.bound && self.is_pending)
    }
}

impl KernelCache {
    pub(super) fn note_for_paged_files(&self, ino: u64, operation: &Operation) {
        if let Operation::Fsync { .. } | Operation::Fallocate { .. } | Operation::SetAttr(_) = operation {
            self.note_no_paged_write(ino);
        }
        match *operation {
            Operation::Release { fh, .. } => self.release_paged_reader(ino, fh),
            Operation::Fallocate { offset, length, mode, .. }
                if mode.cast_signed() & libc::FALLOC_FL_KEEP_SIZE == 0 =>
            {
                self.with_last_page(ino, |page| page.expect_zeros_until(offset.saturating_add(length)));
            }
            Operation::SetAttr(fuse::SetAttr { size: Some(size), .. }) => {
                self.with_last_page(ino, |page| page.expect_zeros_until(size));
            }
            // Both hold the inode's lock in the kernel.
            Operation::SetAttr(_) => _ = self.with_paged_file(ino, PagedFile::begin_imposing),
            Operation::Link { existing, .. } => _ = self.with_paged_file(existing, PagedFile::begin_imposing),
            _ => {}
        }
    }

    pub fn with_paged_file<T>(&self, ino: u64, work: impl FnOnce(&mut PagedFile) -> T) -> Option<T> {
        self.paged_files.lock().get_mut(&ino).map(work)
    }

    /// `thread` is the directory in /proc of one that is about to read a handle's pages.
    pub fn note_paged_reader(&self, ino: u64, handle: u64, thread: Option<PathBuf>) {
        let (given, bound) = {
            let inodes = &self.state().inodes;
            (inodes.last_given(ino), inodes.size_bound(ino).unwrap_or(0))
        };
        let mut files = self.paged_files.lock();
        let is_new = !files.contains_key(&ino);
        let file = files.entry(ino).or_insert_with(|| PagedFile {
            readers: BTreeMap::new(),
            paddings: 0..bound.saturating_add(1),
            bound,
            is_pending: false,
            permissions: given.as_ref().map(Permissions::of),
            last_page: LastPage::default(),
            announced: 0,
            lowerings: 0..0,
            filled_until: None,
            corrections: BTreeSet::new(),
            extension: None,
        });
        file.readers.entry(handle).or_default().extend(thread);
        drop(files);
        // The bound is the largest size that the kernel has ever had.
        let current = is_new.then(|| self.state().attributes(ino)).flatten();
        current.and_then(|attr| self.with_paged_file(ino, |file| file.note_found(bound, attr.size)));
    }

    pub fn release_paged_reader(&self, ino: u64, handle: u64) {
        let mut files = self.paged_files.lock();
        if files
            .get_mut(&ino)
            .is_some_and(|file| file.readers.remove(&handle).is_some() && file.readers.is_empty())
        {
            files.remove(&ino);
            drop(files);
            // The descriptors that were opened under the last daemon are not all known.
            if !self.inherited.lock().contains(&ino) {
                self.state().log.set_stored_into(ino, false);
            }
        }
    }

    /// To be called before a `GETATTR` reply with these attributes.
    pub async fn prepare_growth(&self, attr: &Attr, fetched_at: TruncationCount) {
        let &Attr { ino, size, .. } = attr;
        let has_same_permissions = |file: &mut PagedFile| {
            file.permissions = file.permissions.filter(|known| *known == Permissions::of(attr));
            file.permissions.is_some()
        };
        let plan = self.with_paged_file(ino, |file| (has_same_permissions(file), file.is_behind(size)));
        let Some((may_ignore_reply, true)) = plan else { return };
        if !may_ignore_reply {
            self.outwait_readers(ino, size).await;
            if !Box::pin(self.announce_size(ino, size, fetched_at)).await {
                return;
            }
        }
        // A reply that has been imposed meanwhile makes the kernel ignore this one.
        if self.with_paged_file(ino, has_same_permissions) == Some(false) {
            let is_suspect = self.with_last_page(ino, |page| !page.suspects_in(&(0..size)).is_empty());
            // After an invalidation the kernel ignores the reply, which therefore cannot raise the size.
            if self.added_pages(ino, size).is_none() && is_suspect != Some(true) {
                self.with_last_page(ino, |page| page.note_told(size));
                self.suspect_growth(ino, size);
                self.with_paged_file(ino, |file| {
                    file.note_padding(size);
                    file.note_write(size, false)
                });
                return;
            }
        }
        self.grow_unless_outdated(ino, size, fetched_at).await;
    }

    /// The bytes between the kernel's size and `size`, if it may have pages of them.
    fn added_pages(&self, ino: u64, size: u64) -> Option<Range<u64>> {
        let added = self.with_paged_file(ino, |file| file.bound..size)?;
        (!added.is_empty() && self.state().has_pages(ino, &added)).then_some(added)
    }

    /// Gives the kernel a size before a reply does, which would zero a page. The caller holds no lock of the daemon,
    /// but that of the kernel's inode, which excludes truncations.
    pub async fn grow_first(&self, ino: u64, size: u64) {
        self.grow_unless_outdated(ino, size, self.truncations(ino)).await;
    }

    async fn grow_unless_outdated(&self, ino: u64, size: u64, fetched_at: TruncationCount) {
        match self.with_paged_file(ino, |file| (file.grows_to(size), file.is_behind(size))) {
            Some((true, _)) => {}
            Some((false, true)) => return Box::pin(self.drop_suspects(ino, size)).await,
            _ => return,
        }
        // A direct write on this node shows in the size before it has dropped its pages.
        if let Some(added) = self.added_pages(ino, size) {
            Box::pin(self.invalidate_pages(ino, added)).await;
        }
        Box::pin(self.raise_size(ino, size, fetched_at)).await;
    }

    /// Returns when no known reader holds a dropped page with padding below `size`. It waits for no sleeping thread.
    pub async fn outwait_readers(&self, ino: u64, size: u64) {
        let threads = self.with_paged_file(ino, |file| {
            let is_padded = file.paddings.start < file.paddings.end.min(size);
            is_padded.then(|| BTreeSet::from_iter(file.readers.values().flatten().cloned()))
        });
        let Some(threads) = threads.flatten().filter(|threads| !threads.is_empty()) else { return };
        let others = Box::pin(outwait(threads, false)).await;
        self.with_paged_file(ino, |file| {
            file.paddings.start = file.paddings.start.max(size);
            file.readers.values_mut().for_each(|threads| threads.retain(|thread| !others.contains(thread)));
        });
    }
}

enum ThreadState {
    Gone,
    Asleep,
    /// Asleep in an uninterruptible wait, as for a page.
    Blocked,
    Runnable {
        ticks: u64,
    },
}

fn state_of(thread: &Path) -> ThreadState {
    // The file `stat` cannot be read while its thread sleeps in execve(2).
    match std::fs::read(thread.join("status")).map(StatusFile::new) {
        Ok(status) if status.field("State").starts_with('D') => ThreadState::Blocked,
        Ok(status) if !status.field("State").starts_with('R') => ThreadState::Asleep,
        _ => Stat::from_file(thread.join("stat"))
            .map_or(ThreadState::Gone, |stat| ThreadState::Runnable { ticks: stat.utime + stat.stime }),
    }
}

/// How often each of the threads that still exist has gone to sleep. `None` if one of them is runnable.
pub(super) async fn sleep_counts(threads: BTreeSet<PathBuf>) -> Option<Vec<String>> {
    let count = |status: StatusFile| {
        (!status.field("State").starts_with('R')).then(|| status.field("voluntary_ctxt_switches").to_owned())
    };
    let status = |thread: &PathBuf| std::fs::read(thread.join("status")).map(StatusFile::new);
    host::spawn_blocking(move || threads.iter().flat_map(status).map(count).collect()).await.ok()?
}

/// Waits until each thread has slept or run. Returns those that have ended or compute, and so have stopped reading.
/// `through_pages`: a wait for a page does not count as sleep.
pub(super) async fn outwait(threads: BTreeSet<PathBuf>, through_pages: bool) -> BTreeSet<PathBuf> {
    let mut left = Vec::from_iter(threads.into_iter().map(|thread| (thread, u64::MAX)));
    let (mut others, mut pause) = (BTreeSet::new(), Duration::ZERO);
    loop {
        let asked = std::mem::take(&mut left).into_iter();
        let look = || Vec::from_iter(asked.map(|(thread, first)| (state_of(&thread), thread, first)));
        for (state, thread, first) in host::spawn_blocking(look).await.unwrap_or_default() {
            match state {
                ThreadState::Blocked if through_pages => left.push((thread, first)),
                ThreadState::Asleep | ThreadState::Blocked => {}
                ThreadState::Runnable { ticks } if ticks.saturating_sub(first) < PROGRESS_TICKS => {
                    left.push((thread, first.min(ticks)))
                }
                ThreadState::Runnable { .. } | ThreadState::Gone => _ = others.insert(thread),
            }
        }
        if left.is_empty() {
            return others;
        }
        pause += POLL_PAUSE;
        host::sleep_exactly_until(host::steady_now() + pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fill_that_has_read_after_a_growth_takes_it_back() {
        let mut file = PagedFile {
            readers: BTreeMap::new(),
            paddings: 0..0,
            bound: 0,
            is_pending: false,
            permissions: None,
            last_page: LastPage::default(),
            announced: 0,
            lowerings: 0..0,
            filled_until: None,
            corrections: BTreeSet::new(),
            extension: None,
        };
        file.note_allocation(100);
        let before = file.known_size();
        file.note_allocation(200);
        file.note_fill(&(0..host::page_bytes()), 100, before);
        assert_eq!(file.known_size(), 200);
        file.note_fill(&(0..host::page_bytes()), 100, file.known_size());
        assert_eq!(file.known_size(), 100);
    }
}
