//! What the kernel is allowed to cache, and the sizes that go with it.

use super::CacheState;
use super::block_counts::is_countable;
use crate::cache::log::{RANGE_LOCK, Record};
use crate::cache::records::{BlockCount, CachedInode, SizeAndMtime};
use crate::host::RequestTime;
use crate::model::{Attr, DIRECTORY, DentryRecord, EntryName, FileState, KIND_MASK, REGULAR, record};
use crate::rpc::{KERNEL_DELAY, KERNEL_VALID};
use base::limits::shrinkable;
use std::ops::Range;
use std::time::Duration;

/// Negative directory entries are cached only in directories that have been unchanged for this long.
const QUIET_NS: i64 = 10_000_000_000;
const MISSING_VALID: Duration = Duration::from_millis(500);
/// Page locks of closed files are dropped from the log beyond this.
const PAGE_LOCKS_MAX: usize = 65_536;

impl CacheState {
    pub(super) fn lasting(&mut self, ino: u64) -> Option<&mut CachedInode> {
        self.records
            .entries
            .get_mut(&ino)
            .map(Box::as_mut)
            .filter(|entry| entry.caches() && !entry.is_being_revoked)
    }

    /// The inode's attributes; `None` unless all of them are cached.
    pub fn attributes(&self, ino: u64) -> Option<Attr> {
        self.records.cached(ino)?.attributes()
    }

    /// The attributes, if the kernel may use them for [`KERNEL_VALID`].
    pub fn give_attributes(&mut self, now: Duration, ino: u64) -> Option<Attr> {
        if self.due_block_count(ino).is_some() {
            return None;
        }
        let entry =
            self.records.entries.get_mut(&ino).filter(|entry| entry.caches() && !entry.is_being_revoked)?;
        let attr = entry.attributes()?;
        if attr.mode & KIND_MASK == DIRECTORY
            && (self.names.unknown_for(ino, now).is_some()
                || !self.names.confirm(ino, entry.inode(ino)?.names_version()))
        {
            return None;
        }
        (entry.valid_until, entry.last_used) = (now + KERNEL_VALID + KERNEL_DELAY, now);
        self.log.set_valid_until(entry.valid_until);
        Some(self.with_dirty_pages(attr))
    }

    /// Whether a mapping on this node may hold stores that the daemon has not seen.
    pub fn may_have_dirty_pages(&self, ino: u64) -> bool {
        self.records.exclusive(ino).is_some_and(|entry| entry.may_have_pages() && entry.has_writers())
    }

    /// Gives a block to a file whose only data may be in a mapping: programs take a file without blocks for one hole.
    pub fn with_dirty_pages(&self, attr: Attr) -> Attr {
        let may_hide_data = attr.blocks == 0 && attr.size > 0 && self.may_have_dirty_pages(attr.ino);
        if may_hide_data { Attr { blocks: 1, ..attr } } else { attr }
    }

    /// Whether this node may have a handle of the inode. Only regular files have any.
    pub fn may_have_open(&self, attr: &Attr) -> bool {
        let is_open = |entry: &CachedInode| entry.opening_nodes(attr.ino).any(|node| node == self.node.0);
        attr.mode & KIND_MASK == REGULAR && self.records.cached(attr.ino).is_none_or(is_open)
    }

    /// Whether this node knows that no other has the file open.
    pub fn is_sole_user(&self, ino: u64) -> bool {
        let entry = self.records.exclusive(ino);
        // The handles of node 0 only keep a file for a while.
        entry.is_some_and(|entry| entry.opening_nodes(ino).all(|node| node == self.node.0 || node == 0))
    }

    /// Records a directory entry for `ino` (0: a negative entry), and returns how long the kernel may cache it.
    pub fn give_name(&mut self, now: RequestTime, place: &EntryName, ino: u64) -> Duration {
        let EntryName { parent, name } = place;
        let key = record::name_key(*parent, name);
        let is_contended = self.names.is_contended(*parent, now.steady);
        let valid = match self.lasting(*parent).filter(|_| !is_contended) {
            Some(entry)
                if ino != 0 && entry.decoded::<DentryRecord>(&key).is_some_and(|link| link.ino == ino) =>
            {
                KERNEL_VALID
            }
            Some(entry) if ino == 0 && entry.get(&key) == Some(None) => {
                let is_quiet =
                    entry.inode(*parent).is_some_and(|inode| now.wall.saturating_sub(inode.ctime) > QUIET_NS);
                let is_wanted = is_quiet && self.names.missed_again(*parent, name, now.steady + KERNEL_VALID);
                if is_wanted { shrinkable(MISSING_VALID, Duration::ZERO) } else { Duration::ZERO }
            }
            _ => Duration::ZERO,
        };
        if ino != 0 {
            self.names.found(*parent, name);
        }
        // An earlier reply that the kernel has not processed yet may still make the name valid, so its record stays.
        if !valid.is_zero() {
            self.names.give(*parent, name, ino, now.steady, valid);
            if ino != 0 {
                self.sightings.add(ino, place, now.steady + valid + KERNEL_DELAY, None);
            }
            self.log.set_valid_until(now.steady + KERNEL_VALID + KERNEL_DELAY);
        }
        valid
    }

    /// Records where a lookup that has just been counted found a directory. `is_inherited` says whether the kernel has
    /// it from an earlier daemon.
    pub fn found_directory(&mut self, ino: u64, place: &EntryName, is_inherited: impl FnOnce() -> bool) {
        self.unmoved.found(ino, place, self.inodes.is_new(ino) && !is_inherited());
    }

    /// Called before the kernel removes a name. The name's inode keeps the attributes that it has now.
    pub fn before_removal(&mut self, place: &EntryName) {
        if let Some(attr) = self.sightings.at(place).and_then(|ino| self.attributes(ino)) {
            self.inodes.update(&attr);
        }
    }

    /// The last attributes of the file that the thread has found under this name, if it has had several names.
    pub fn linked_file_at(&self, place: &EntryName, thread: u32) -> Option<Attr> {
        let cached = self.names.inode_at(place.parent, &place.name);
        let mut candidates =
            [self.sightings.at(place), cached, self.sightings.latest_of(thread)].into_iter().flatten();
        self.inodes.last_given(candidates.find(|ino| self.inodes.has_had_links(*ino))?)
    }

    /// Records that the kernel has removed the name.
    pub fn remove_name(&mut self, now: Duration, place: &EntryName) {
        self.names.take(place.parent, &place.name);
        self.sightings.at(place).inspect(|ino| _ = self.sightings.remove(now, *ino));
    }

    /// The kernel is about to move a name, or swap two. Returns the directories whose attributes must be dropped for that.
    pub fn move_names(&mut self, moves: &[(&EntryName, &EntryName)]) -> Vec<u64> {
        moves.iter().for_each(|(from, _)| self.unmoved.vacate(from));
        self.sightings.moved(moves);
        let given: Vec<_> = moves.iter().map(|(from, _)| self.names.take(from.parent, &from.name)).collect();
        let mut doubtful = Vec::new();
        for (given, (_, EntryName { parent, name })) in given.into_iter().zip(moves) {
            self.names.take(*parent, name);
            let Some(given) = given else { continue };
            let link = self
                .lasting(*parent)
                .and_then(|entry| entry.decoded::<DentryRecord>(&record::name_key(*parent, name)));
            let is_right = link.is_some_and(|link| link.ino == given.ino);
            self.names.put(*parent, name, given, is_right);
            doubtful.extend((!is_right).then_some(*parent));
        }
        doubtful.iter().for_each(|directory| self.log_unlocked_names(*directory));
        doubtful
    }

    pub(super) fn log_unlocked_names(&mut self, directory: u64) {
        let unlocked_names = [(directory, self.log.valid_until().as_nanos() as u64)].into();
        self.log.append(Record { unlocked_names, ..Record::default() });
    }

    /// Forgets what has expired. True if something is left.
    pub fn sweep(&mut self, now: Duration) -> bool {
        self.log.contents.unlocked_names.retain(|_, until| now < Duration::from_nanos(*until));
        // A lookup that waits for the server needs the recent lookups as they were at its start.
        let oldest = self.requests.oldest().map_or(now, Duration::from_nanos);
        self.names.sweep(now) | self.sightings.sweep(oldest.min(now))
    }

    pub(super) fn log_page_lock(&mut self, ino: u64) {
        let state = self.file_state(ino);
        let mode = if state == FileState::Ranges { RANGE_LOCK } else { state.mode() as u32 };
        let locks = &mut self.log.contents.page_locks;
        if locks.get(&ino) == Some(&mode) {
            return;
        }
        let mut record = Record { page_locks: [(ino, mode)].into(), ..Record::default() };
        if locks.len().is_multiple_of(shrinkable(PAGE_LOCKS_MAX, 1)) {
            let is_closed =
                |ino: &&u64| self.records.cached(**ino).is_some_and(|entry| !entry.is_open(**ino));
            record.page_locks.extend(locks.keys().filter(is_closed).map(|ino| (*ino, 0)));
        }
        self.log.append(record);
    }

    /// Whether the kernel may have pages in `range`.
    pub fn has_pages(&self, ino: u64, range: &Range<u64>) -> bool {
        self.records.entries.get(&ino).is_some_and(|entry| {
            entry.invalidations.0 > 0
                || entry
                    .pages
                    .as_ref()
                    .is_some_and(|pages| pages.start < range.end && range.start < pages.end)
        })
    }

    pub fn is_unprivileged(&self, ino: u64) -> bool {
        self.records
            .cached(ino)
            .and_then(|entry| entry.summary())
            .is_some_and(|inode| !inode.may_be_privileged)
    }

    pub fn fits_inline(&self, ino: u64, size: u64) -> bool {
        self.records
            .cached(ino)
            .and_then(|entry| entry.inode(ino))
            .is_some_and(|inode| inode.inline().fits(size))
    }

    /// The version to pass to [`CacheState::remember_extent`].
    pub fn extent_version(&self, ino: u64) -> Option<u64> {
        self.records.cached(ino).map(|entry| entry.extent_version)
    }

    /// Keeps what the object servers said, unless the file has changed since `version` was taken. Of several answers the
    /// first stands, because the later one may be the older and lack a write in progress.
    pub fn remember_extent(&mut self, attr: &Attr, version: Option<u64>) {
        if let Some(entry) =
            self.records.entries.get_mut(&attr.ino).filter(|entry| Some(entry.extent_version) == version)
        {
            entry.extent.get_or_insert(SizeAndMtime::of(attr));
        }
    }

    /// Records that this node has written `range` at `time`.
    pub fn note_write(&mut self, ino: u64, range: &Range<u64>, time: i64) {
        let extent = self.attributes(ino).map(|attr| {
            if !is_countable(&attr, range) {
                self.records.entries.entry(ino).and_modify(|entry| entry.block_count = BlockCount::Guessed);
            }
            let size = attr.size.max(range.end);
            let added =
                range.end.div_ceil(512).saturating_sub(attr.size.div_ceil(512).max(range.start / 512));
            // Only the stores know how much of a hole a write has filled, so within the old size this is a lower bound.
            let blocks = (attr.blocks + added).max((range.end - range.start).div_ceil(512));
            self.inodes.update(&Attr { size, mtime: time, ..attr });
            SizeAndMtime { size, blocks, mtime: time, ctime: time }
        });
        self.set_extent(ino, extent);
        // As on ext4, the fsync of a write also commits the earlier changes of other files.
        self.held.changed.dirty.insert(ino);
    }

    pub fn set_extent(&mut self, ino: u64, extent: Option<SizeAndMtime>) {
        self.records.extent_versions += 1;
        if let Some(entry) = self.records.entries.get_mut(&ino) {
            (entry.extent, entry.extent_version, entry.is_blank) =
                (extent, self.records.extent_versions, false);
        }
    }
}
