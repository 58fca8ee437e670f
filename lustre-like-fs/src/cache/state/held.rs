//! How much the cache holds back from the leader, and of which inodes. The changes themselves are in the log.

use std::collections::{BTreeSet, HashSet};

/// The bytes of changes that may stay unflushed without credit from the server, so that files can be removed when the
/// disk is full.
const CREDIT_MIN: usize = 4_096;

/// Inodes with some kind of change since the start of the last complete flush.
#[derive(Default)]
pub struct ChangedInodes {
    pub dirty: HashSet<u64>,
    pub flushing: HashSet<u64>,
}

impl ChangedInodes {
    pub fn contains(&self, ino: u64) -> bool {
        self.dirty.contains(&ino) || self.flushing.contains(&ino)
    }
}

#[derive(Default)]
pub struct HeldChanges {
    /// Bytes logged since the last flush began, and in the flush under way. Repeated changes of a record count once.
    pub dirty_bytes: usize,
    pub flushing_bytes: usize,
    pub credit: u64,
    /// Dirty records that the server does not have, so that removing them leaves nothing to flush.
    pub(super) unborn: HashSet<Vec<u8>>,
    /// Changed other than in their handles.
    pub(super) changed: ChangedInodes,
    /// Opened for writing.
    pub(super) opened: ChangedInodes,
    /// The cached inodes that have changed since the node was last idle, and when a program last changed one.
    pub(super) recent: BTreeSet<u64>,
    pub(super) last_change: std::time::Duration,
}

impl HeldChanges {
    pub(super) fn exceeds(&self, credit: u64) -> bool {
        self.dirty_bytes + self.flushing_bytes > (credit as usize).max(CREDIT_MIN)
    }

    pub(super) fn begin_flush(&mut self) {
        self.unborn.clear();
        self.changed.flushing.extend(self.changed.dirty.drain());
        self.opened.flushing.extend(self.opened.dirty.drain());
        self.flushing_bytes += std::mem::take(&mut self.dirty_bytes);
    }

    pub(super) fn end_flush(&mut self) {
        self.flushing_bytes = 0;
        self.changed.flushing.clear();
        self.opened.flushing.clear();
    }
}
