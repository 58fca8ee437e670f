//! The server's side of the cache protocol. Pure.
//!
//! Every request is first tried on the store, which tells the inodes that it reads and writes. If the client can have locks
//! on all of them it gets those, and executes the request itself. Otherwise conflicting locks are revoked and the attempt is
//! committed. A method that returns `None` has to be called again after a revocation has ended.
//!
//! Invariant: the server changes no record of an inode while a client holds it in PR or EX, except by that client's flush,
//! and as [`confirmations`] describes.

mod clients;
mod confirmations;
mod contention;
mod file_locks;
mod grants;
mod lock_table;
mod prefetch;
mod ranges;
mod recalls;
mod vouchers;
mod walks;

use crate::host::RequestTime;
use crate::model::undo::{Actor, AnchorState};
use crate::model::{DiskNumber, Error, Handle, record};
use crate::namespace::change::ReadSet;
use crate::namespace::{Batch, MetadataTransaction, Namespace, Store};
use crate::rpc::{
    self, CacheRequest, CacheResponse, Callback, ClientId, MetadataCall, MetadataResponse, NamespaceOp,
};
use clients::{Recovery, Session};
use contention::InodeAccess;
use dlm::Mode;
use grants::GrantPlan;
use lock_table::{Holder, LockTable};
use prefetch::DirectoryScans;
use std::collections::{BTreeMap, BTreeSet};

pub struct Coordinator<S> {
    pub namespace: Namespace<S>,
    table: LockTable,
    locks_max: usize,
    recalls: recalls::Recalls,
    sessions: BTreeMap<ClientId, Session>,
    recovery: Recovery,
    sequences: DirectoryScans,
}

/// A request of a caching client.
#[derive(Clone, Copy)]
struct Requester<'a> {
    client: ClientId,
    request: &'a CacheRequest,
}

/// The directory of each name that a batch changes.
fn changed_directories(batch: &Batch) -> impl Iterator<Item = u64> {
    let keys = batch.range(record::LISTINGS.to_vec()..).map(|(key, _)| key);
    keys.take_while(|key| key.starts_with(record::LISTINGS)).filter_map(|key| record::lock_of(key))
}

impl<S: Store> Coordinator<S> {
    pub fn new(namespace: Namespace<S>, locks_max: usize) -> Coordinator<S> {
        let (sessions, recovery) = clients::recorded_in(&namespace);
        Coordinator {
            sessions,
            recovery,
            namespace,
            table: LockTable::default(),
            locks_max,
            recalls: Default::default(),
            sequences: DirectoryScans::default(),
        }
    }

    /// The callbacks to be sent. Each is repeated until it is confirmed to [`Coordinator::confirmed`] or its client is gone.
    pub fn take_callbacks(&mut self) -> Vec<(ClientId, Callback)> {
        let revocations = self.table.take_revocations().into_iter();
        let mut callbacks: Vec<_> =
            revocations.map(|(client, revoke)| (client, Callback::Revoke(revoke))).collect();
        callbacks.extend(self.take_resets());
        callbacks
    }

    pub fn confirmed(&mut self, client: ClientId, callback: &Callback) {
        match callback {
            Callback::Revoke(revoke) => {
                revoke.turn.inspect(|ino| self.table.turn_ended(client, *ino));
                revoke.locks.iter().for_each(|lock| self.table.revoked(client, lock.ino));
                revoke.idle.into_iter().for_each(|idle| self.recall_confirmed(client, idle as usize))
            }
            _ => self.reset_confirmed(client, callback),
        }
    }

    /// Runs an idempotent change of the server's own.
    pub fn run<T>(
        &mut self,
        now: RequestTime,
        work: impl FnOnce(&mut MetadataTransaction<'_, S>) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        if self.has_unknown_caches() {
            return Ok(None);
        }
        let (result, reads, writes) = self.namespace.attempt(now.wall, work);
        let (confirmed, mut visible) = (self.merely_confirmed(&writes)?, writes.clone());
        confirmed.iter().for_each(|ino| _ = visible.remove(&record::inode_key(*ino)));
        if !self.clear_for_commit(now, &reads, &visible) {
            return Ok(None);
        }
        confirmed.iter().for_each(|ino| self.table.outdate(*ino));
        self.namespace.commit(writes)?;
        result.map(Some)
    }

    /// Those of these inodes that the server may change now. It starts revoking the locks of the others.
    pub fn uncached(&mut self, now: RequestTime, inos: &[u64]) -> Vec<u64> {
        let is_known = !self.has_unknown_caches();
        let is_clear =
            |ino: &u64| is_known && self.table.clear(now.steady, *ino, |holder| holder.mode.covers(Mode::PR));
        inos.iter().copied().filter(is_clear).collect()
    }

    /// Serves an operation of the namespace or an `Acquire`. `cache` comes from a caching client.
    pub fn serve(
        &mut self,
        now: RequestTime,
        client: ClientId,
        cache: Option<&CacheRequest>,
        call: &MetadataCall,
    ) -> Result<Option<MetadataResponse>, Error> {
        let grants = !self.has_unknown_locks();
        if self.has_unknown_caches() || (!grants && matches!(call, MetadataCall::Acquire(_))) {
            return Ok(None);
        }
        if cache.is_some_and(|cache| cache.wants_inos) {
            // A read that fails after the grants would leave the client with locks that it does not know of.
            self.namespace.store().read(record::COUNTERS)?;
        }
        let requester = cache.filter(|_| grants).map(|request| Requester { client, request });
        cache.iter().for_each(|cache| self.table.take_back(client, cache));
        let response = match (call, requester) {
            (MetadataCall::Acquire(acquire), Some(requester)) => self.acquire(now, requester, acquire)?,
            _ => self.execute(now, client, requester, cache.and_then(|cache| cache.actor), call)?,
        };
        let Some(mut response) = response else { return Ok(None) };
        if matches!(call, MetadataCall::SyncFile(_) | MetadataCall::Close(_)) {
            response.servers = self.other_readers(client, call.subject(), false);
        } else if cache.is_none() && matches!(call.verb(), Some(NamespaceOp::Getattr(_))) {
            response.servers = self.other_readers(client, call.subject(), true);
            response.writers = self.writing_mounts(call.subject());
        }
        if let Some(attr) = response.objects.as_ref().and(response.reply.attr.as_ref()) {
            response.buffering = self.buffering_nodes(attr.ino);
        }
        if let Some(request) = cache {
            self.complete(request, response.cache.get_or_insert_default())?;
        }
        Ok(Some(response))
    }

    fn complete(&mut self, request: &CacheRequest, response: &mut CacheResponse) -> Result<(), Error> {
        response.inos = request.wants_inos.then(|| self.namespace.take_inos()).transpose()?;
        let (topology, digest) = self.namespace.topology();
        if let Some(known) = request.topology {
            response.topology_digest = Some(digest);
            response.topology = (known != digest).then(|| topology.clone().into());
        } else {
            let first_disks = topology.stores().filter(|store| store.disk() == DiskNumber::FIRST);
            response.servers = first_disks.map(|store| store.node().0).collect();
            response.racks = Some(&topology.racks).filter(|racks| !racks.first.is_empty()).cloned();
        }
        response.copies = self.namespace.index.settings.copies();
        response.has_trash = self.namespace.index.storage.trash_s > 0;
        Ok(())
    }

    fn execute(
        &mut self,
        now: RequestTime,
        client: ClientId,
        requester: Option<Requester<'_>>,
        actor: Option<Actor>,
        call: &MetadataCall,
    ) -> Result<Option<MetadataResponse>, Error> {
        if let Some(response) = self.namespace.prepare(call)? {
            return Ok(Some(response));
        }
        let (result, reads, writes) = self.namespace.attempt(now.wall, |change| {
            let state = actor.map(|actor| self.namespace.index.anchors.get(&actor.anchor));
            (change.actor, change.is_actor_fenced) =
                (actor, matches!(state, Some(None | Some(AnchorState::Sealed | AnchorState::Refused))));
            change.execute(call)
        });
        let mut response = match result {
            Err(error @ Error::Errno(_)) => {
                MetadataResponse { errno: rpc::code(&error), ..Default::default() }
            }
            other => other?,
        };
        let plan = requester.map(|requester| self.plan(now, requester, call, &reads, &writes)).transpose()?;
        if let Some((requester, plan)) = requester.zip(plan.flatten()) {
            let delegated = !writes.is_empty();
            let Some(grants) = self.grant(now, requester, call, plan, &reads)? else { return Ok(None) };
            let cache = Some(CacheResponse { grants, delegated, ..CacheResponse::default() });
            return Ok(Some(MetadataResponse {
                cache,
                ..if delegated { Default::default() } else { response }
            }));
        }
        if !self.clear_for_commit(now, &reads, &writes) {
            return Ok(None);
        }
        for &ino in &reads.inos {
            let access = match writes.contains_key(&record::inode_key(ino)) {
                true if changed_directories(&writes).any(|directory| directory == ino) => {
                    InodeAccess::ChangeNames
                }
                true => InodeAccess::Write,
                false => InodeAccess::Read,
            };
            self.table.note_use(now.steady, ino, client, access);
        }
        self.namespace.finish(call, &response.reply, writes)?;
        // The creator is about to use its new inode.
        if let (Some(requester), MetadataCall::Make(_), Some(attr)) = (requester, call, &response.reply.attr)
        {
            let plan = GrantPlan::from([(attr.ino, Mode::EX)]);
            let grants = self.grant(now, requester, call, plan, &ReadSet::default())?.unwrap_or_default();
            response.cache = Some(CacheResponse { grants, ..CacheResponse::default() });
        }
        Ok(Some(response))
    }

    /// Starts revoking all cache locks that conflict with these reads and writes. True if there are none.
    fn clear_for_commit(&mut self, now: RequestTime, reads: &ReadSet, writes: &Batch) -> bool {
        let mut is_clear = true;
        for &ino in &reads.inos {
            is_clear &= self.table.clear(now.steady, ino, |holder| holder.mode == Mode::EX);
        }
        for (key, ino) in writes.keys().filter_map(|key| Some((key, record::lock_of(key)?))) {
            // A handle's record is cached only by the node that owns the handle, and by an EX holder, whose lock the loop above revokes.
            let owner = record::open_of_key(key).map(|handle| handle.node);
            let caches = |holder: &Holder| {
                holder.mode.covers(Mode::PR) && owner.is_none_or(|node| node == holder.client.node.0)
            };
            is_clear &= self.table.clear(now.steady, ino, caches);
        }
        is_clear
    }

    /// The nodes whose mounts have `ino` open for writing.
    fn writing_mounts(&self, ino: u64) -> Vec<u32> {
        let handles = self.namespace.index.handles_of(ino);
        let writing = handles.filter(|(handle, writes)| *writes && handle.handle & rpc::CACHING_HANDLE != 0);
        Vec::from_iter(BTreeSet::from_iter(writing.map(|(handle, _)| handle.node)))
    }

    /// The other nodes whose mounts have `ino` open only for reading, and `with_writers` those that also write it.
    fn other_readers(&self, client: ClientId, ino: u64, with_writers: bool) -> Vec<u32> {
        let handles = || self.namespace.index.handles_of(ino);
        let writers: BTreeSet<u32> =
            handles().filter(|(_, writes)| *writes).map(|(handle, _)| handle.node).collect();
        let reads = |handle: &Handle| {
            handle.handle & rpc::CACHING_HANDLE != 0
                && handle.node != client.node.0
                && (!writers.contains(&handle.node)
                    || (with_writers && handle.handle & rpc::READING_HANDLE != 0))
        };
        let mut nodes: Vec<u32> =
            handles().map(|(handle, _)| handle).filter(reads).map(|handle| handle.node).collect();
        nodes.dedup();
        nodes
    }
}
