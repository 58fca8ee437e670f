//! The steps by which a client gives up its cache locks.

use super::CacheState;
use crate::cache::log::Record;
use crate::cache::records::CachedInode;
use crate::model::FileState;
use crate::rpc::{KeptLock, LockRef, RequestNumber, delegated_file};
use std::ops::Range;
use std::time::Duration;

/// What has to happen next before a lock is gone.
#[derive(Debug, PartialEq)]
pub enum RevocationStep {
    /// Wait for the I/O under the lock.
    Wait,
    /// Wait until this time, so that the program that has just been given pages can use them.
    Hold(Duration),
    /// Drop these pages, then call [`CacheState::pages_invalidated`]. `read_only`: this is the first pass under a shared lock.
    InvalidatePages {
        range: Range<u64>,
        read_only: bool,
    },
    /// Drop the attributes, which are valid until then, and the listing if there is one. Then call
    /// [`CacheState::attributes_invalidated`].
    InvalidateAttributes {
        until: Duration,
        listing: bool,
    },
    Flush,
    Done,
}

impl CacheState {
    /// Whether a revocation is waiting for the file's write-back buffers. False while it invalidates pages, so that the
    /// kernel's single-page writes are merged in those buffers.
    pub fn awaits_writes(&self, ino: u64) -> bool {
        self.records
            .entries
            .get(&ino)
            .is_some_and(|entry| entry.is_being_revoked && entry.invalidations.0 == 0)
    }

    /// When a program last used the directory; `now` if it may be waiting for the server in order to go on.
    pub fn last_use(&self, now: Duration, directory: u64) -> Duration {
        let last = self.records.cached(directory).map_or(Duration::ZERO, |entry| entry.last_used);
        if self.requests.oldest().is_none() { last } else { now }
    }

    pub fn begin_revocation(&mut self, lock: LockRef) {
        self.requests.void(lock);
        self.records.entries.entry(lock.ino).and_modify(|entry| entry.is_being_revoked = true);
    }

    /// Returns all locks, or `only_caching` those that cache records.
    pub fn begin_revoking_all(&mut self, only_caching: bool) -> Vec<u64> {
        self.requests.void_all();
        let entries = self.records.entries.iter_mut().filter(|(_, entry)| !only_caching || entry.caches());
        let begin = |(ino, entry): (&u64, &mut Box<CachedInode>)| {
            entry.is_being_revoked = true;
            *ino
        };
        entries.map(begin).collect()
    }

    /// The lock on `ino`, for reporting as kept. The server then counts it as held until a later release.
    pub fn kept(&self, ino: u64) -> Option<KeptLock> {
        let state = self.records.entries.get(&ino)?.state();
        let (mode, has_ranges) = (state.mode() as u32, state == FileState::Ranges);
        Some(KeptLock { lock: self.requests.lock(ino), mode, has_ranges })
    }

    /// The idle locks to be given up so that the cache has at most `bytes`, least recently used first.
    pub fn begin_eviction(&mut self, bytes: usize) -> Vec<u64> {
        self.listings = Default::default();
        let idle =
            self.records.entries.iter().filter(|(_, entry)| entry.users == 0 && !entry.is_being_revoked);
        let mut idle: Vec<_> = idle.map(|(ino, entry)| (entry.last_used, *ino, entry.bytes())).collect();
        idle.sort_unstable();
        let (mut left, mut evicted) = (self.records.bytes, Vec::new());
        for (_, ino, size) in idle {
            if left <= bytes {
                break;
            }
            left -= size;
            self.begin_revocation(LockRef { ino, number: RequestNumber::MAX });
            evicted.push(ino);
        }
        evicted
    }

    /// Advances the revocation of `ino`. With `tell`, the next request tells the server that the lock is gone.
    pub fn revocation_step(&mut self, now: Duration, ino: u64, tell: bool) -> RevocationStep {
        if let Some(file) = delegated_file(ino)
            && self.records.entries.get(&ino).is_some_and(|entry| entry.is_being_revoked)
        {
            self.return_file_locks(file);
        }
        let is_dirty = self.is_dirty(ino);
        let Some(entry) = self.records.entries.get_mut(&ino).filter(|entry| entry.is_being_revoked) else {
            // A destroyed inode has no entry.
            return if is_dirty && !self.records.entries.contains_key(&ino) {
                RevocationStep::Flush
            } else {
                RevocationStep::Done
            };
        };
        if entry.users > 0 || entry.invalidations.0 > 0 {
            return RevocationStep::Wait;
        }
        if entry.pages.is_some() && now < entry.turn.pages_until {
            return RevocationStep::Hold(entry.turn.pages_until);
        }
        let inode = entry.inode(ino);
        let listing = entry.pages.is_some() && inode.as_ref().is_some_and(|inode| inode.is_directory());
        // Nobody can use the pages of a closed file, and the next open drops them unless they are restored.
        if let Some(inode) = inode.as_ref().filter(|_| !listing && entry.caches() && !entry.is_open(ino))
            && let Some(pages) = entry.pages.take()
        {
            self.retained_pages.retain(entry, inode, pages);
        }
        if let Some(pages) = entry.pages.take_if(|_| !listing) {
            entry.invalidations = (1, entry.invalidations.1 + 1);
            return RevocationStep::InvalidatePages {
                range: pages,
                read_only: entry.state() == FileState::Caching && entry.invalidations.1 == 1,
            };
        }
        if listing || entry.valid_until > now {
            return RevocationStep::InvalidateAttributes { until: entry.valid_until, listing };
        }
        if is_dirty {
            return RevocationStep::Flush;
        }
        if let Some((entry, inode)) = self.remove(ino).zip(inode) {
            if self.names.lock_lost(ino, inode.names_version()) {
                self.log_unlocked_names(ino);
            }
            if entry.is_exclusive() && entry.invalidations.1 > 0 && inode.writers > 0 {
                self.regained_pages.lose_all(ino);
            }
            if !tell {
                self.listings.retain(&inode, entry);
            }
        }
        if tell {
            self.requests.release(ino);
        }
        RevocationStep::Done
    }

    pub fn pages_invalidated(&mut self, ino: u64) {
        self.records.entries.entry(ino).and_modify(|entry| entry.invalidations.0 = 0);
    }

    pub fn attributes_invalidated(&mut self, ino: u64, listing: bool) {
        if let Some(entry) = self.records.entries.get_mut(&ino).filter(|entry| entry.is_being_revoked) {
            entry.valid_until = Duration::ZERO;
            entry.pages.take_if(|_| listing);
        }
    }

    /// Drops the inode's entry, and voids the grants for it in replies that are in flight: their records may predate its last changes.
    pub(super) fn remove(&mut self, ino: u64) -> Option<CachedInode> {
        self.requests.void(LockRef { ino, number: RequestNumber::MAX });
        self.held.recent.remove(&ino);
        if self.log.contents.page_locks.contains_key(&ino) {
            self.log.append(Record { page_locks: [(ino, 0)].into(), ..Record::default() });
        }
        self.records
            .entries
            .remove(&ino)
            .map(|entry| *entry)
            .inspect(|entry| self.records.bytes -= entry.bytes())
    }
}
