//! The inodes that the kernel has, with their last attributes. Pure.
//!
//! The servers keep only regular files that are open. What else a program still holds after its removal, such as a FIFO, a
//! working directory or an `O_PATH` descriptor, is answered from here.

use crate::model::{Attr, DIRECTORY, KIND_MASK};
use std::collections::HashMap;

/// How often this node has truncated a file.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct TruncationCount(u32);

/// A file's latest append, which may give the kernel a size beyond the file's end. The kernel runs one append of a file at a time.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Overshoot {
    /// The next append can arrive before this one's reply is known to have been sent.
    pub number: u64,
    /// The kernel's size after it.
    pub size: u64,
    /// `None` outside the mount's pid namespace.
    pub thread: Option<u32>,
    pub is_answered: bool,
    /// It has gone where the kernel expects it, so only a later truncation makes it overshoot. A fill that has begun
    /// to read before it must not mistake it for that.
    pub is_in_place: bool,
}

#[derive(Clone, Copy, Default)]
struct KernelInode {
    /// The FUSE lookup count: replies with this inode that the kernel has not forgotten.
    lookups: u64,
    mode: u32,
    uid: u32,
    gid: u32,
    rdev: u32,
    size: u64,
    /// The kernel's own size is at most this. It may have ignored any reply with a smaller one.
    size_bound: u64,
    atime: i64,
    mtime: i64,
    /// How many invalidations have run without the file's size, since the kernel was last given it.
    missed_sizes: u32,
    truncations: TruncationCount,
    overshoot: Option<Overshoot>,
    /// This daemon has seen pages of the file being filled or written.
    has_had_pages: bool,
    /// It is no directory, and has been shown with more than one name.
    has_had_links: bool,
    /// A job has removed the directory, and no lookup has found it since.
    is_removed: bool,
}

#[derive(Default)]
pub struct KernelInodes(HashMap<u64, KernelInode>);

impl KernelInodes {
    pub fn count_lookup(&mut self, attr: &Attr) {
        let known = self.0.entry(attr.ino).or_default();
        (known.lookups, known.is_removed) = (known.lookups + 1, false);
        self.update(attr);
    }

    pub fn update(&mut self, &Attr { ino, mode, nlink, uid, gid, rdev, size, atime, mtime, .. }: &Attr) {
        if let Some(known) = self.0.get_mut(&ino) {
            known.has_had_links |= nlink > 1 && mode & KIND_MASK != DIRECTORY;
            let size_bound = known.size_bound.max(size);
            *known = KernelInode { mode, uid, gid, rdev, size, size_bound, atime, mtime, ..*known };
        }
    }

    /// Records that the kernel may raise its size without a reply that has attributes.
    pub fn note_growth(&mut self, ino: u64, size: u64) {
        self.0.entry(ino).and_modify(|known| known.size_bound = known.size_bound.max(size));
    }

    /// Records that the kernel has been seen to have at most this size.
    pub fn note_shrunk(&mut self, ino: u64, size: u64) {
        self.0.entry(ino).and_modify(|known| known.size_bound = known.size.max(size));
    }

    pub fn size_bound(&self, ino: u64) -> Option<u64> {
        self.0.get(&ino).map(|known| known.size_bound)
    }

    pub fn count_truncation(&mut self, ino: u64) {
        self.0.entry(ino).and_modify(|known| known.truncations.0 = known.truncations.0.wrapping_add(1));
    }

    pub fn truncations(&self, ino: u64) -> TruncationCount {
        self.0.get(&ino).map(|known| known.truncations).unwrap_or_default()
    }

    pub(super) fn overshoot(&self, ino: u64) -> Option<Overshoot> {
        self.0.get(&ino)?.overshoot
    }

    pub(super) fn change_overshoot(&mut self, ino: u64, change: impl FnOnce(&mut Option<Overshoot>)) {
        self.0.entry(ino).and_modify(|known| change(&mut known.overshoot));
    }

    /// Whether the lookup that has just been counted is the only one.
    pub fn is_new(&self, ino: u64) -> bool {
        self.0.get(&ino).is_some_and(|known| known.lookups == 1)
    }

    /// Records that an invalidation has to run without the file's size. Returns the size in the latest reply.
    pub fn miss_size(&mut self, ino: u64) -> Option<u64> {
        let known = self.0.get_mut(&ino)?;
        known.missed_sizes = known.missed_sizes.saturating_add(1);
        Some(known.size)
    }

    pub fn missed_sizes(&self, ino: u64) -> u32 {
        self.0.get(&ino).map_or(0, |known| known.missed_sizes)
    }

    /// Records that the kernel has a size that was fetched after `missed` such invalidations.
    pub fn size_given(&mut self, ino: u64, missed: u32) {
        if let Some(known) = self.0.get_mut(&ino).filter(|known| known.missed_sizes == missed) {
            known.missed_sizes = 0;
        }
    }

    pub fn note_pages(&mut self, ino: u64) {
        self.0.entry(ino).and_modify(|known| known.has_had_pages = true);
    }

    pub fn has_had_pages(&self, ino: u64) -> bool {
        self.0.get(&ino).is_none_or(|known| known.has_had_pages)
    }

    pub fn has_had_links(&self, ino: u64) -> bool {
        self.0.get(&ino).is_some_and(|known| known.has_had_links)
    }

    pub fn note_removed(&mut self, ino: u64) {
        self.0.entry(ino).and_modify(|known| known.is_removed = true);
    }

    pub fn is_removed(&self, ino: u64) -> bool {
        self.0.get(&ino).is_some_and(|known| known.is_removed)
    }

    pub fn forget(&mut self, ino: u64, lookups: u64) {
        match self.0.get_mut(&ino).filter(|known| known.lookups > lookups) {
            Some(known) => known.lookups -= lookups,
            None => drop(self.0.remove(&ino)),
        }
    }

    /// Whether the kernel has the inode, or a reply that is about to create it.
    pub fn contains(&self, ino: u64) -> bool {
        self.0.contains_key(&ino)
    }

    /// The attributes that the kernel was last given. They have no links or blocks, like those of a removed inode.
    pub fn last_given(&self, ino: u64) -> Option<Attr> {
        let &KernelInode { mode, uid, gid, rdev, size, atime, mtime, .. } = self.0.get(&ino)?;
        Some(Attr { ino, mode, nlink: 0, uid, gid, rdev, size, atime, mtime, ctime: mtime, blocks: 0 })
    }
}
