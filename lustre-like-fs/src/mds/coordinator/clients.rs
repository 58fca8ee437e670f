//! The caching clients: their start and end, their flushes, and their recovery after a restart of either side.
//!
//! The store records who caches, but not what. So a new leader has every client give everything up, in two steps. Until no
//! client caches records it serves only flushes. Until no client has any lock it grants none; but it executes requests,
//! because the I/O under those locks may need them.

use super::{Coordinator, changed_directories};
use crate::host::RequestTime;
use crate::model::{Error, NodeRecord, record};
use crate::namespace::{FlushedRows, Namespace, Store};
use crate::rpc::{
    self, CacheRequest, CacheResponse, Callback, ClientId, KERNEL_DELAY, KERNEL_VALID, KeptLock, LockRef,
    RequestNumber, ResumeLocks,
};
use dlm::Mode;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Default)]
pub struct Session {
    /// When the kernel of a dead node has forgotten what it cached.
    ends_at: Option<Duration>,
}

/// The clients whose locks a new leader does not know yet.
pub struct Recovery {
    may_cache: BTreeSet<ClientId>,
    may_hold_locks: BTreeSet<ClientId>,
    /// The callbacks to be sent.
    resets: Vec<(ClientId, Callback)>,
}

pub fn recorded_in<S: Store>(namespace: &Namespace<S>) -> (BTreeMap<ClientId, Session>, Recovery) {
    let stores = namespace.index.stores.iter();
    let clients: BTreeSet<_> = stores
        .filter_map(|(store, record)| Some(ClientId { node: store.node(), incarnation: record.cache_user? }))
        .collect();
    let sessions = clients.iter().map(|client| (*client, Session::default())).collect();
    let resets = clients.iter().map(|client| (*client, Callback::RevokeCaching(()))).collect();
    (sessions, Recovery { may_cache: clients.clone(), may_hold_locks: clients, resets })
}

impl<S: Store> Coordinator<S> {
    pub(super) fn has_unknown_caches(&self) -> bool {
        !self.recovery.may_cache.is_empty()
    }

    pub(super) fn has_unknown_locks(&self) -> bool {
        !self.recovery.may_hold_locks.is_empty()
    }

    /// One of the clients that the last attempt has to wait for, if one is known.
    pub fn take_obstacle(&mut self) -> Option<ClientId> {
        self.table.take_obstacle().or(self.recovery.may_cache.last().copied())
    }

    pub(super) fn take_resets(&mut self) -> Vec<(ClientId, Callback)> {
        std::mem::take(&mut self.recovery.resets)
    }

    pub(super) fn reset_confirmed(&mut self, client: ClientId, callback: &Callback) {
        let Recovery { may_cache, may_hold_locks, resets } = &mut self.recovery;
        let has_cached = may_cache.remove(&client);
        if *callback == Callback::RevokeAll(()) {
            may_hold_locks.remove(&client);
        } else if has_cached {
            resets.push((client, Callback::RevokeAll(())));
        }
    }

    /// Registers the locks that a client has kept from an earlier leader, so that they block only requests for those files.
    pub fn adopt(&mut self, client: ClientId, kept: &[KeptLock]) {
        for KeptLock { lock, mode, has_ranges } in kept.iter().filter(|_| self.sessions.contains_key(&client))
        {
            self.table.grant(lock.ino, client, rpc::mode_of(*mode), lock.number);
            if rpc::mode_of(*mode).covers(Mode::PR) {
                self.table.note_voucher(lock.ino, client);
            }
            if *has_ranges {
                self.table.add_range(lock.ino, client, (0..u64::MAX).into());
            }
        }
    }

    pub fn has_client(&self, client: ClientId) -> bool {
        self.sessions.contains_key(&client)
    }

    pub fn clients(&self) -> impl ExactSizeIterator<Item = ClientId> {
        self.sessions.keys().copied()
    }

    /// Records a client before its first lock.
    pub fn admit(&mut self, client: ClientId) -> Result<(), Error> {
        if !self.has_client(client) {
            let record = self.namespace.node(client.node);
            let flushed = if record.cache_user == Some(client.incarnation) { record.flushed } else { 0 };
            self.namespace.put_node(
                client.node,
                NodeRecord { cache_user: Some(client.incarnation), flushed, ..record },
            )?;
            self.sessions.insert(client, Session::default());
        }
        Ok(())
    }

    /// Releases, in one part of the table, the locks that were granted to the requests up to `number`, or else all
    /// locks of these clients, which are sorted. False if no later part has any.
    pub fn release_part(&mut self, part: usize, clients: &[ClientId], number: Option<RequestNumber>) -> bool {
        self.table.release_part(part, clients, number);
        part + 1 < self.table.holders().parts() && clients.iter().any(|client| self.locks_of(*client) > 0)
    }

    /// The clients that [`Coordinator::expire`] would remove.
    pub fn expired(
        &mut self,
        now: RequestTime,
        ended_at: impl Fn(ClientId) -> Option<Duration>,
    ) -> Vec<ClientId> {
        for (client, session) in &mut self.sessions {
            session.ends_at =
                session.ends_at.or_else(|| Some(ended_at(*client)? + KERNEL_VALID + KERNEL_DELAY));
        }
        let expired =
            self.sessions.iter().filter(|(_, session)| session.ends_at.is_some_and(|at| at <= now.steady));
        expired.map(|(client, _)| *client).collect()
    }

    /// Removes the clients that have ended, at the time that `ended_at` gives, once their kernels' caches have expired.
    /// Returns when the next is due.
    pub fn expire(
        &mut self,
        now: RequestTime,
        ended_at: impl Fn(ClientId) -> Option<Duration>,
    ) -> Result<Option<Duration>, Error> {
        for client in self.expired(now, ended_at) {
            self.remove(client)?;
        }
        Ok(self.sessions.values().filter_map(|session| session.ends_at).min())
    }

    /// Removes a client that caches nothing and never will again.
    pub fn remove(&mut self, client: ClientId) -> Result<(), Error> {
        let record = self.namespace.node(client.node);
        if record.cache_user == Some(client.incarnation) {
            self.namespace.put_node(client.node, NodeRecord { cache_user: None, ..record })?;
        }
        self.sessions.remove(&client);
        self.reset_confirmed(client, &Callback::RevokeAll(()));
        self.recovery.resets.retain(|(other, _)| *other != client);
        self.table.remove_client(client);
        Ok(())
    }

    #[cfg(test)]
    pub fn flush(
        &mut self,
        client: ClientId,
        request: &CacheRequest,
        flush: rpc::Flush,
    ) -> Result<CacheResponse, Error> {
        self.commit_flush(client, request, &mut flush.into())
    }

    /// Commits a client's changes, unless this flush or a later one has been committed already.
    pub fn commit_flush(
        &mut self,
        client: ClientId,
        request: &CacheRequest,
        flush: &mut FlushedRows,
    ) -> Result<CacheResponse, Error> {
        let record = self.namespace.node(client.node);
        if record.flushed < request.number && !flush.rows.is_empty() {
            self.merge_file_locks(client, &mut flush.rows)?;
            for names in Vec::from_iter(changed_directories(&flush.rows)).chunk_by(|one, other| one == other)
            {
                self.table.count_changes(client, names[0], names.len());
            }
            let record = NodeRecord { flushed: request.number, ..record };
            for (ino, exists) in self.namespace.commit_flush(flush, client.node, record)? {
                match exists {
                    // No lock on the new inode during recovery: the client is about to give all locks up.
                    true if self.recovery.may_hold_locks.contains(&client) => {}
                    true => self.table.grant(ino, client, Mode::EX, request.number),
                    false => self.table.release(client, LockRef { ino, number: RequestNumber::MAX }),
                }
            }
        }
        self.table.take_back(client, request);
        let mut response = CacheResponse::default();
        self.complete(request, &mut response)?;
        Ok(response)
    }

    /// Sends a restarted client the records under the locks that it still holds on open files.
    pub fn resume(
        &mut self,
        client: ClientId,
        request: &CacheRequest,
        resume: &ResumeLocks,
    ) -> Result<CacheResponse, Error> {
        let (number, mut response) = (request.number, CacheResponse::default());
        self.complete(
            &CacheRequest { topology: request.topology, ..CacheRequest::default() },
            &mut response,
        )?;
        for lock in &resume.locks {
            let mut handles = self.namespace.index.handles_of(lock.ino);
            if handles
                .any(|(handle, _)| (handle.node, handle.incarnation) == (client.node.0, client.incarnation))
            {
                let keys = [record::inline_key(lock.ino)];
                response.grants.extend(
                    self.records(client, lock.ino, rpc::mode_of(lock.mode), &keys, None)?
                        .map(|grant| rpc::LockGrant { voucher: None, ..grant }),
                );
                if let Some(mode) = self.table.holder(lock.ino, client).map(|held| held.mode) {
                    self.table.grant(lock.ino, client, mode, number);
                }
            }
        }
        Ok(response)
    }
}
