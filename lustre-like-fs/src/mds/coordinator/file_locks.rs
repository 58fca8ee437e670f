//! File lock requests, and the delegations under which a client executes them itself.
//!
//! A delegation is a cache lock on [`delegation_of`] a file, apart from the lock on its inode. Its holder knows only
//! its own file locks. That is enough because of what the two modes promise:
//!
//! | mode | promise | the holder executes |
//! |---|---|---|
//! | PR | no node has an exclusive file lock | all requests that ask for no exclusive lock |
//! | EX | no other node has any file lock | all requests |

use super::Coordinator;
use super::contention::InodeAccess;
use super::lock_table::Holder;
use crate::host::RequestTime;
use crate::model::{Error, FileLock, FileLocksRecord, decode, record};
use crate::namespace::{Batch, Store};
use crate::rpc::{
    self, CacheRequest, CacheResponse, ClientId, DELEGATED_LOCKS_MAX, LockAction, LockGrant, LockRequest,
    MetadataResponse, MetadataRow, delegation_of,
};
use dlm::Mode;

fn is_own(client: ClientId, lock: &FileLock) -> bool {
    (lock.owner.node, lock.owner.incarnation) == (client.node.0, client.incarnation)
}

impl<S: Store> Coordinator<S> {
    /// Executes a file lock request, or delegates the file's locks if that is allowed and the request has no conflict.
    pub fn lock(
        &mut self,
        now: RequestTime,
        client: ClientId,
        cache: Option<&CacheRequest>,
        request: &LockRequest,
        may_delegate: bool,
    ) -> Result<Option<MetadataResponse>, Error> {
        if self.has_unknown_caches() {
            return Ok(None);
        }
        cache.iter().for_each(|cache| self.table.take_back(client, cache));
        let (ino, delegation) = (request.lock.ino, delegation_of(request.lock.ino));
        let may_conflict = |held: &Holder| {
            held.client != client
                && request.may_conflict()
                && (request.lock.exclusive || held.mode == Mode::EX)
        };
        if !self.table.clear(now.steady, delegation, may_conflict) {
            return Ok(None);
        }
        let (result, _, writes) =
            self.namespace.attempt(now.wall, |change| Ok((change.locks(ino)?, change.lock(request)?)));
        let (granted, response) = result?;
        if let Some(cache) =
            cache.filter(|cache| may_delegate && !cache.execute && response.conflict.is_none())
            && let Some(mode) = self.delegation_mode(now, client, request, &granted)
        {
            self.table.grant(delegation, client, mode, cache.number);
            let own = granted.into_iter().filter(|lock| is_own(client, lock)).collect();
            let rows = vec![MetadataRow { key: record::locks_key(ino), value: record::locks_value(own) }];
            let grants = vec![LockGrant { ino: delegation, mode: mode as u32, rows, ..LockGrant::default() }];
            let cache = Some(CacheResponse { grants, delegated: true, ..CacheResponse::default() });
            return Ok(Some(MetadataResponse { cache, ..MetadataResponse::default() }));
        }
        if !self.table.clear(now.steady, delegation, |held| held.client == client) {
            return Ok(None);
        }
        // Shared locks and unlocks count as reads, so that a file's contention ends when only readers are left.
        let excludes = request.action() == LockAction::Try && request.lock.exclusive;
        let access = if excludes { InodeAccess::Write } else { InodeAccess::Read };
        self.table.note_use(now.steady, delegation, client, access);
        self.namespace.commit(writes)?;
        Ok(Some(response))
    }

    /// The delegation that `client` can have beside the `granted` file locks. No other delegation conflicts with the
    /// request.
    fn delegation_mode(
        &self,
        now: RequestTime,
        client: ClientId,
        request: &LockRequest,
        granted: &[FileLock],
    ) -> Option<Mode> {
        let delegation = delegation_of(request.lock.ino);
        let own = granted.iter().filter(|lock| is_own(client, lock)).count();
        let is_due = request.may_conflict()
            && own < DELEGATED_LOCKS_MAX
            && !self.has_unknown_locks()
            && !self.table.is_being_revoked(delegation)
            && self.may_cache(now.steady, client, delegation);
        let is_exclusive = request.lock.exclusive
            || granted.iter().any(|lock| lock.exclusive)
            || self.table.holder(delegation, client).is_some_and(|held| held.mode == Mode::EX);
        match is_exclusive {
            true => (is_due && own == granted.len()).then_some(Mode::EX),
            false => is_due.then_some(Mode::PR),
        }
    }

    /// A client flushes only its own locks on a file. Adds those of the other nodes to such records.
    pub(super) fn merge_file_locks(&self, client: ClientId, rows: &mut Batch) -> Result<(), Error> {
        for (key, value) in rows.range_mut(record::locks_key(0)..=record::locks_key(u64::MAX)) {
            let locks_in =
                |value: Option<Vec<u8>>| decode::<FileLocksRecord>(key, &value.unwrap_or_default());
            let mut all = locks_in(self.namespace.store().read(key)?)?.granted;
            all.retain(|lock| !is_own(client, lock));
            all.extend(locks_in(value.take())?.granted);
            *value = record::locks_value(all);
        }
        Ok(())
    }

    /// Starts to recall all delegations of file locks.
    pub fn recall_file_locks(&mut self, now: RequestTime) {
        let delegations = self.table.holders().inos().filter(|id| rpc::delegated_file(*id).is_some());
        for delegation in Vec::from_iter(delegations) {
            self.table.clear(now.steady, delegation, |_| true);
        }
    }
}
