//! Tells when an fsync may skip the objects that this node has not changed: once all have been synced under an exclusive lock
//! that is still held. It may skip the flush if the file has only been opened and closed since the last one.
//! Also predicts an fsync, so that the write before it can carry it.

use super::CacheState;
use crate::cache::UntrackedChanges;
use crate::cache::records::LockGeneration;
use crate::model::record;
use crate::namespace::Batch;
use crate::rpc::{MetadataCall, NamespaceOp};

impl CacheState {
    pub(super) fn note_changes(&mut self, call: &MetadataCall, writes: &Batch) {
        if let MetadataCall::OpenForWriting(handle) = call {
            self.held.opened.dirty.insert(handle.ino);
            self.records.entries.entry(handle.ino).and_modify(|entry| entry.is_blank = false);
            // From now on the inode's size counts as stale, but nobody else can change it under this lock.
            if let Some(attr) = self.attributes(handle.ino) {
                let version = self.extent_version(handle.ino);
                self.remember_extent(&attr, version);
            }
        }
        // An undo record, or its end, must be durable before an object changes.
        if let MetadataCall::WillWrite(write) = call {
            self.held.opened.dirty.insert(write.ino);
        }
        let is_handle = matches!(call, MetadataCall::OpenForWriting(_) | MetadataCall::Close(_))
            || matches!(call.verb(), Some(NamespaceOp::Open(_)));
        if !is_handle {
            self.held.changed.dirty.extend(writes.keys().filter_map(|key| record::lock_of(key)));
        }
    }

    /// Whether the call is an fsync of a file whose changes the server has.
    pub fn is_synced(&self, call: &MetadataCall) -> bool {
        matches!(call, MetadataCall::SyncFile(ino) if !self.held.changed.contains(*ino))
    }

    pub fn has_uncommitted_writer(&self, ino: u64) -> bool {
        self.held.opened.contains(ino)
    }

    /// Identifies the exclusive lock on the file, if this node holds it.
    pub fn exclusive_lock(&self, ino: u64) -> Option<LockGeneration> {
        self.records.exclusive(ino).map(|entry| entry.generation)
    }

    /// The files of which the kernel may have dirty pages: those with pages that are open for writing.
    pub fn files_with_writable_pages(&self) -> Vec<u64> {
        let entries = self.records.entries.iter();
        let written = entries.filter(|(_, entry)| entry.may_have_pages() && entry.may_be_stored_into());
        written.map(|(ino, _)| *ino).collect()
    }

    /// Records a sync of all the file's objects that began under `lock`.
    pub fn note_full_sync(&mut self, ino: u64, lock: LockGeneration, untracked: UntrackedChanges) {
        if let Some(entry) = self.records.entries.get_mut(&ino).filter(|entry| entry.generation == lock) {
            entry.full_sync = Some(untracked);
        }
    }

    pub fn note_fsync(&mut self, ino: u64) {
        if let Some(entry) = self.records.entries.get_mut(&ino).filter(|entry| entry.direct_writes.0 > 0) {
            entry.direct_writes = (0, entry.direct_writes.0);
        }
    }

    /// Counts a direct write. True if an fsync is likely to follow it, as in a database's log.
    pub fn note_direct_write(&mut self, ino: u64) -> bool {
        self.records.entries.get_mut(&ino).is_some_and(|entry| {
            entry.direct_writes.0 = entry.direct_writes.0.saturating_add(1);
            entry.direct_writes == (1, 1)
        })
    }

    /// Whether the client's table of unsynced writes has every unsynced change of the file.
    pub fn tracks_all_changes(&self, ino: u64, untracked: UntrackedChanges) -> bool {
        self.records.entries.get(&ino).is_some_and(|entry| entry.full_sync == Some(untracked))
    }
}
