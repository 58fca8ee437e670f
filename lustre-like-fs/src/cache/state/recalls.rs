//! Giving up many locks at once: the right to write when the node is idle, unused locks when the leader needs room,
//! and all of them for a new leader.

use super::CacheState;
use crate::cache::records::CachedInode;
use crate::model::{DIRECTORY, FileEvent, KIND_MASK, record};
use crate::rpc::{LockRef, RequestNumber, delegated_file};
use foldhash::fast::FixedState;
use std::collections::HashSet;
use std::time::Duration;

/// A node that has changed no metadata for this long is idle.
const IDLE: Duration = Duration::from_millis(700);
/// So many locks are lowered at a time, because all requests wait meanwhile.
const LOWERED_MAX: usize = 8_192;

impl CacheState {
    /// On an idle node, keeps the closed files only for reading, so that other nodes can read them without a
    /// revocation. Directories stay, so that work in them goes on without the leader. True if it is due again.
    pub fn lower_idle_locks(&mut self, now: Duration) -> bool {
        let is_idle = now >= self.held.last_change + IDLE && !self.has_changes();
        for _ in (0..LOWERED_MAX).take_while(|_| is_idle) {
            let Some(ino) = self.held.recent.pop_first() else { break };
            let is_unused =
                |entry: &&mut CachedInode| entry.is_exclusive() && entry.users == 0 && !entry.is_open(ino);
            // A file with a stale size comes up again with its confirmation.
            if let Some(entry) = self.lasting(ino).filter(is_unused)
                && entry.summary().is_some_and(|inode| {
                    !inode.is_stale && inode.attr.nlink > 0 && inode.attr.mode & KIND_MASK != DIRECTORY
                })
            {
                entry.apply(FileEvent::Idle);
                self.requests.void(self.requests.lock(ino));
                self.requests.lowered.push(self.requests.lock(ino));
                if self.log.contents.page_locks.contains_key(&ino) {
                    self.log_page_lock(ino);
                }
            }
        }
        !self.held.recent.is_empty()
    }

    /// Begins to give up so many locks, least recently used first. The kernel uses the pages of an open file unseen.
    pub fn begin_recall(&mut self, count: usize) -> Vec<u64> {
        let idle = self.records.entries.iter().filter(|(ino, entry)| {
            entry.users == 0 && !entry.is_being_revoked && !(entry.pages.is_some() && entry.is_open(**ino))
        });
        let mut idle = Vec::from_iter(idle.map(|(ino, entry)| (entry.last_used, *ino)));
        if count < idle.len() {
            idle.select_nth_unstable(count);
            idle.truncate(count);
        }
        idle.sort_unstable();
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::KeepsRecalledLocks) {
            idle.drain(..).for_each(|(_, ino)| self.requests.release(ino));
        }
        idle.iter().for_each(|&(_, ino)| self.begin_revocation(LockRef { ino, number: RequestNumber::MAX }));
        idle.into_iter().map(|(_, ino)| ino).collect()
    }

    /// Drops the caching locks whose revocation has nothing to do, and voids all grants in flight. Returns their
    /// records, because freeing those takes much longer, and a new leader serves nobody until all caches have answered.
    pub fn drop_unused_locks(&mut self, now: Duration) -> impl Send + use<> {
        self.requests.void_all();
        let log = &self.log.contents;
        let changed = log.dirty.keys().chain(log.flushing.keys()).filter_map(|key| record::lock_of(key));
        let used: HashSet<u64, FixedState> =
            changed.chain(log.page_locks.keys().copied()).chain(self.names.directories()).collect();
        let is_unused = |ino: &u64, entry: &mut Box<CachedInode>| {
            entry.caches()
                && !entry.is_being_revoked
                && (entry.users, entry.invalidations) == (0, (0, 0))
                && entry.pages.is_none()
                && entry.valid_until <= now
                && delegated_file(*ino).is_none()
                && !used.contains(ino)
        };
        Vec::from_iter(
            self.records
                .entries
                .extract_if(is_unused)
                .inspect(|(_, entry)| self.records.bytes -= entry.bytes()),
        )
    }
}
