//! The caching clients: their start and end, their flushes, and their recovery after a restart of either side.
//!
//! The store records who caches, but not what. So a new leader has every client give everything up, in two steps. Until no
//! client caches records it serves only flushes. Until no client has any lock it grants none; but it executes requests,
//! because the I/O under those locks may need them.

use super::{Coordinator, changed_directories};
use crate::host::RequestTime;
use crate::model::{Error, NodeRecord, record};
use crate::namespace::{Namespace, Store};
use crate::rpc::{
    self, CacheRequest, CacheResponse, Callback, ClientId, Flush, KERNEL_DELAY, KERNEL_VALID, KeptLock,
    LockRef, RequestNumber, ResumeLocks,
};
use dlm::Mode;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Default)]
pub struct Session {
    recovery: RecoveryState,
    /// The callback for the current step of the recovery has been sent.
    is_requested: bool,
    /// When the kernel of a dead node has forgotten what it cached.
    ends_at: Option<Duration>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum RecoveryState {
    #[default]
    Done,
    MayCache,
    MayHoldLocks,
}

pub fn recorded_in<S: Store>(namespace: &Namespace<S>) -> BTreeMap<ClientId, Session> {
    let clients = namespace.index.stores.iter();
    let clients = clients
        .filter_map(|(store, record)| Some(ClientId { node: store.node(), incarnation: record.cache_user? }));
    clients
        .map(|client| (client, Session { recovery: RecoveryState::MayCache, ..Session::default() }))
        .collect()
}

impl<S: Store> Coordinator<S> {
    pub(super) fn has_unknown_caches(&self) -> bool {
        self.sessions.values().any(|session| session.recovery == RecoveryState::MayCache)
    }

    pub(super) fn has_unknown_locks(&self) -> bool {
        self.sessions.values().any(|session| session.recovery != RecoveryState::Done)
    }

    pub(super) fn take_resets(&mut self) -> Vec<(ClientId, Callback)> {
        let reset = |(client, session): (&ClientId, &mut Session)| {
            let callback = match session.recovery {
                RecoveryState::Done => return None,
                RecoveryState::MayCache => Callback::RevokeCaching(()),
                RecoveryState::MayHoldLocks => Callback::RevokeAll(()),
            };
            (!std::mem::replace(&mut session.is_requested, true)).then_some((*client, callback))
        };
        self.sessions.iter_mut().filter_map(reset).collect()
    }

    pub(super) fn reset_confirmed(&mut self, client: ClientId, callback: &Callback) {
        let next = if *callback == Callback::RevokeAll(()) {
            RecoveryState::Done
        } else {
            RecoveryState::MayHoldLocks
        };
        self.sessions
            .entry(client)
            .and_modify(|session| (session.recovery, session.is_requested) = (next, false));
    }

    /// Registers the locks that a client has kept from an earlier leader, so that they block only requests for those files.
    pub fn adopt(&mut self, client: ClientId, kept: &[KeptLock]) {
        for KeptLock { lock, mode, has_ranges } in kept.iter().filter(|_| self.sessions.contains_key(&client))
        {
            self.table.grant(lock.ino, client, rpc::mode_of(*mode), lock.number);
            if *has_ranges {
                self.table.add_range(lock.ino, client, (0..u64::MAX).into());
            }
        }
    }

    pub fn has_client(&self, client: ClientId) -> bool {
        self.sessions.contains_key(&client)
    }

    pub fn clients(&self) -> impl Iterator<Item = ClientId> {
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

    /// Releases the locks that were granted to the client's requests up to `number`.
    pub fn release_all(&mut self, client: ClientId, number: RequestNumber) {
        self.table.release_all(client, number);
    }

    /// Removes the clients that have ended, at the time that `ended_at` gives, once their kernels' caches have expired. Returns when the next is due.
    pub fn expire(
        &mut self,
        now: RequestTime,
        ended_at: impl Fn(ClientId) -> Option<Duration>,
    ) -> Result<Option<Duration>, Error> {
        for (client, session) in &mut self.sessions {
            session.ends_at =
                session.ends_at.or_else(|| Some(ended_at(*client)? + KERNEL_VALID + KERNEL_DELAY));
        }
        let expired =
            self.sessions.iter().filter(|(_, session)| session.ends_at.is_some_and(|at| at <= now.steady));
        for client in expired.map(|(client, _)| *client).collect::<Vec<_>>() {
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
        self.table.remove_client(client);
        Ok(())
    }

    /// Commits a client's changes, unless this flush or a later one has been committed already.
    pub fn flush(
        &mut self,
        client: ClientId,
        request: &CacheRequest,
        flush: Flush,
    ) -> Result<CacheResponse, Error> {
        let record = self.namespace.node(client.node);
        if record.flushed < request.number && !flush.rows.is_empty() {
            let mut rows = flush.rows.into_iter().map(|row| (row.key, row.value)).collect();
            self.merge_file_locks(client, &mut rows)?;
            changed_directories(&rows).for_each(|directory| self.table.count_change(client, directory));
            let record = NodeRecord { flushed: request.number, ..record };
            for (ino, exists) in self.namespace.commit_flush(rows, client.node, record)? {
                match exists {
                    // No lock on the new inode during recovery: the client is about to give all locks up.
                    true if self
                        .sessions
                        .get(&client)
                        .is_some_and(|session| session.recovery != RecoveryState::Done) => {}
                    true => self.table.grant(ino, client, Mode::EX, request.number),
                    false => self.table.release(client, LockRef { ino, number: RequestNumber::MAX }),
                }
            }
        }
        request.released.iter().for_each(|lock| self.table.release(client, *lock));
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
                response.grants.extend(self.records(
                    client,
                    lock.ino,
                    rpc::mode_of(lock.mode),
                    &keys,
                    None,
                )?);
                if let Some(mode) = self.table.holder(lock.ino, client).map(|held| held.mode) {
                    self.table.grant(lock.ino, client, mode, number);
                }
            }
        }
        Ok(response)
    }
}
