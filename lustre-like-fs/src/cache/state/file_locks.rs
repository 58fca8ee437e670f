//! File locks under a delegation (see `mds::coordinator::file_locks`).
//!
//! The delegation's entry keeps the node's locks as the server has them. While they differ, the log has the present
//! ones, outside the changes that are flushed: the server gets them only when the delegation ends.

use super::{CacheAttempt, CacheState};
use crate::cache::log::{DelegatedLocks, Record};
use crate::host::RequestTime;
use crate::model::{Error, FileLock, FileLocksRecord, record};
use crate::namespace::MetadataTransaction;
use crate::rpc::{CLOSING, DELEGATED_LOCKS_MAX, LockRequest, MetadataResponse, MetadataRow, delegation_of};
use base::limits::shrinkable;
use std::collections::HashMap;
use std::time::Duration;

/// The log has room for the locks on this many files. The server executes the requests for others.
const FILES_MAX: usize = 1_024;

/// The handles with file locks of which a descriptor has just been closed, so that their release may be on the way.
#[derive(Default)]
pub struct ClosingHandles(HashMap<u64, Duration>);

impl ClosingHandles {
    pub fn insert(&mut self, now: Duration, handle: u64) {
        self.0.retain(|_, closed| now < *closed + CLOSING);
        self.0.insert(handle, now);
    }

    pub fn remove(&mut self, handle: u64) {
        self.0.remove(&handle);
    }

    pub fn at(&self, now: Duration) -> impl Iterator<Item = u64> {
        self.0.iter().filter(move |(_, closed)| now < **closed + CLOSING).map(|(handle, _)| *handle)
    }
}

impl CacheState {
    pub fn has_room_for_file_locks(&self, ino: u64) -> bool {
        let logged = &self.log.contents.file_locks;
        logged
            .get(&ino)
            .map_or(logged.len() < shrinkable(FILES_MAX, 1), |own| own.len() < DELEGATED_LOCKS_MAX)
    }

    /// Executes a request other than `Wait` and `CancelWait`, if a delegation allows that.
    pub fn lock_file(&mut self, now: RequestTime, request: &LockRequest) -> CacheAttempt {
        let (ino, has_room) = (request.lock.ino, self.has_room_for_file_locks(request.lock.ino));
        let excludes_others = request.may_conflict() && request.lock.exclusive;
        match self.records.entries.get_mut(&delegation_of(ino)) {
            Some(entry) if entry.is_being_revoked => CacheAttempt::Blocked,
            Some(entry) if entry.covers(excludes_others) && has_room => {
                entry.last_used = now.steady;
                let stored: FileLocksRecord = entry.decoded(&record::locks_key(ino)).unwrap_or_default();
                CacheAttempt::Done(self.change_file_locks(request, stored.granted).map(Box::new))
            }
            _ => CacheAttempt::Miss,
        }
    }

    /// `stored` are the node's locks on the file as the server has them.
    fn change_file_locks(
        &mut self,
        request: &LockRequest,
        stored: Vec<FileLock>,
    ) -> Result<MetadataResponse, Error> {
        let (ino, is_stored_empty) = (request.lock.ino, stored.is_empty());
        let logged = self.log.contents.file_locks.get(&ino);
        let mut change = MetadataTransaction::new(&self.records, 0, (0, 0), &crate::model::topology::EMPTY);
        change.put_locks(ino, logged.cloned().unwrap_or(stored));
        let response = change.lock(request)?;
        // Locks that the server has already are logged too: their flush tells it which handles are closing.
        let present = Some(change.locks(ino)?).filter(|present| !(present.is_empty() && is_stored_empty));
        if present.as_ref() != logged {
            let locks = present.map(|granted| FileLocksRecord { granted });
            self.log.append(Record { file_locks: vec![DelegatedLocks { ino, locks }], ..Record::default() });
        }
        Ok(response)
    }

    /// Adds the node's locks on a file to the changes that are flushed, because their delegation ends.
    pub(super) fn return_file_locks(&mut self, ino: u64) {
        if let Some(own) = self.log.contents.file_locks.get(&ino) {
            let row = MetadataRow { key: record::locks_key(ino), value: record::locks_value(own.clone()) };
            self.held.dirty_bytes += row.key.len() + row.value.as_ref().map_or(0, Vec::len);
            let file_locks = vec![DelegatedLocks { ino, locks: None }];
            self.log.append(Record { rows: vec![row], file_locks, ..Record::default() });
        }
    }
}
