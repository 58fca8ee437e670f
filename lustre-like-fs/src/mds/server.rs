//! The leader's RPC handler: it runs one request at a time on the namespace, and replies once the Raft log has committed
//! all that the request saw. It lasts for one term at most.

mod file_locks;
mod reading;

use super::coordinator::Coordinator;
use super::copies::PlacementTracker;
use super::departures::DepartureTimes;
use super::log::{LeaderLog, LeaderTerm, LogEntry};
use super::overlay::{BatchNumber, Overlay};
use super::quotas::Quotas;
use super::rebuild::RepairSchedule;
use super::replica::group::GroupStatus;
use super::reports::StoreReports;
use super::scrubber::ScrubberState;
use super::stores::StoreTracker;
use super::throttle::Throttle;
use super::wait_queue::{Ticket, WaitQueue};
use super::waiters::LockWaiters;
use crate::host::{FileMutex, RequestTime, now_ns, steady_now};
use crate::model::record::{self, Inode};
use crate::model::{Error, is_in_snapshot};
use crate::namespace::reads::{AppliedReader, Read};
use crate::namespace::{MetadataTransaction, Namespace, Store};
use crate::peers::Peers;
use crate::rpc::wire::NamespaceOp;
use crate::rpc::{
    self, CacheRequest, CacheResponse, Callback, ClientId, MetadataCall, MetadataRequest, MetadataResponse,
    MetadataRow,
};
use base::NodeId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use reading::ReadAttempts;
use rustix::io::Errno;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The most bytes of changes that a client holds back before it has to flush.
const CREDIT_MAX: u64 = 1 << 20;
/// With snapshots a removal becomes the larger record of a retained file, and a flush must still fit into a log entry.
const CREDIT_WITH_SNAPSHOTS: u64 = 256 << 10;
const CALLBACK_RETRY: Duration = Duration::from_millis(100);
/// A confirmation that this node leads is trusted for this long, and a new leader waits for longer.
const LEADERSHIP_VALID: Duration = Duration::from_millis(150);
pub const TAKEOVER_DELAY: Duration = Duration::from_millis(200);

pub type LeaderStore = Overlay<Box<dyn Store>>;

pub struct MetadataServer {
    this: Weak<MetadataServer>,
    pub(super) view_changed: Notify,
    /// The namespace and its locks; `None` once the server has stopped.
    core: Mutex<Option<LeaderState>>,
    log: Box<dyn LeaderLog>,
    reader: Box<dyn AppliedReader>,
    /// The log's index at the start of the term.
    base: u64,
    commit_due: Notify,
    /// The latest committed batch; `None` once stopped.
    committed: watch::Sender<Option<BatchNumber>>,
    leads_until: Mutex<Duration>,
    pub(super) peers: Peers,
    departures: Arc<DepartureTimes>,
    directory: PathBuf,
    pub(super) purges_due: Notify,
    pub(super) files_closed: Notify,
    pub(super) directories_moved: Notify,
    /// An object server has registered, or the settings have changed.
    pub(super) servers_changed: Notify,
    /// The store index has to be built again.
    pub(super) index_renewed: Notify,
    /// Held while a request goes on with the scan of an outage.
    pub(super) counting: tokio::sync::Mutex<()>,
    pub(super) group: Mutex<GroupStatus>,
    pub(super) placements: PlacementTracker,
    pub(super) throttle: Throttle,
    pub(super) repairs: RepairSchedule,
    /// Held while a file is moved off full stores. Half of a move would look as if no other store were left.
    pub(super) making_room: FileMutex,
    /// Keeps the lock requests for each file in the order of their arrival.
    lock_requests: FileMutex,
    pub(super) reports: StoreReports,
    pub(super) tracked: StoreTracker,
    pub(super) scrubs: ScrubberState,
    pub(super) quotas: Quotas,
    /// See [`super::audit`].
    pub(super) awaits_audit: AtomicBool,
    pub(super) snapshots: super::snapshots::SnapshotWork,
    pub(super) trash: super::trash::TrashState,
}

pub(super) struct LeaderState {
    pub coordinator: Coordinator<LeaderStore>,
    queue: WaitQueue,
    waiters: LockWaiters,
    /// When a descriptor of a handle (node, number) that may hold locks was closed.
    closing: HashMap<(u32, u64), Instant>,
    /// The latest batch that every reply waits for, whatever it has read.
    barrier: BatchNumber,
}

impl LeaderState {
    /// Records a caching client. It gets no lock before that is committed, or the next leader would not recall the
    /// lock.
    fn admit(&mut self, client: ClientId) -> Result<(), Error> {
        if !self.coordinator.has_client(client) {
            self.coordinator.admit(client)?;
            self.barrier = self.coordinator.namespace.store().last();
        }
        Ok(())
    }
}

/// A request's place in the wait queue, which it leaves on drop.
struct WaitQueueGuard<'a> {
    server: &'a MetadataServer,
    ticket: Option<Ticket>,
}

impl Drop for WaitQueueGuard<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.server.core.lock().iter_mut().for_each(|core| core.queue.leave(ticket));
        }
    }
}

impl MetadataServer {
    /// Opens the namespace for one term as leader. Blocks.
    pub fn open(
        term: LeaderTerm,
        peers: Peers,
        departures: Arc<DepartureTimes>,
    ) -> Result<Arc<MetadataServer>, Error> {
        let LeaderTerm { log, applied, reader, base, directory } = term;
        let mut namespace = Namespace::open(Overlay::new(applied), now_ns())?;
        namespace.forget_unsynced_sizes(now_ns())?;
        namespace.abandon_snapshots()?;
        namespace.keep_replaced_files();
        namespace.moved = Some(Vec::new());
        let awaits_audit = AtomicBool::new(namespace.index.needs_audit);
        let core = LeaderState {
            barrier: namespace.store().last(),
            coordinator: Coordinator::new(namespace),
            queue: WaitQueue::default(),
            waiters: LockWaiters::default(),
            closing: HashMap::new(),
        };
        let server = Arc::new_cyclic(|this| MetadataServer {
            this: this.clone(),
            view_changed: Notify::new(),
            core: Mutex::new(Some(core)),
            log,
            reader,
            base,
            commit_due: Notify::new(),
            committed: watch::Sender::new(Some(0)),
            leads_until: Mutex::default(),
            peers,
            departures,
            directory,
            purges_due: Notify::new(),
            files_closed: Notify::new(),
            directories_moved: Notify::new(),
            servers_changed: Notify::new(),
            index_renewed: Notify::new(),
            counting: Default::default(),
            group: Mutex::default(),
            placements: PlacementTracker::default(),
            throttle: Throttle::default(),
            repairs: RepairSchedule::default(),
            making_room: FileMutex::default(),
            lock_requests: FileMutex::default(),
            reports: StoreReports::default(),
            tracked: StoreTracker::default(),
            scrubs: ScrubberState::default(),
            quotas: Quotas::default(),
            awaits_audit,
            snapshots: Default::default(),
            trash: Default::default(),
        });
        server.apply_view().map(|()| server)
    }

    /// Running and later requests are told to try again.
    pub fn stop(&self) {
        drop(self.core.lock().take());
        self.committed.send_replace(None);
    }

    #[cfg(test)]
    pub async fn stopped(&self) {
        let _ = self.committed.subscribe().wait_for(Option::is_none).await;
    }

    /// Checks the store index against a recount, and the counts of the present outage against a look at every file.
    #[cfg(test)]
    pub fn assert_counts_are_right(&self) {
        let Ok(stores) = self.stores() else { return };
        let _ = self.namespace(|namespace| {
            namespace.assert_index_is_right();
            assert_eq!(namespace.recount().miscounts, [], "the usage is miscounted");
            namespace.assert_outage_is_counted(&stores);
            Ok(())
        });
    }

    /// Proposes the batches, all that have gathered as one entry, until the log refuses one.
    pub async fn commit(&self) {
        let mut previous = self.base;
        loop {
            let next = self.namespace(|namespace| {
                Ok(namespace.store_mut().propose().map(|(rows, last)| {
                    let rows = rows
                        .iter()
                        .map(|(key, value)| MetadataRow { key: key.clone(), value: value.clone() });
                    (LogEntry { previous, rows: rows.collect() }, last)
                }))
            });
            let Ok(Some((entry, last))) = next else {
                self.commit_due.notified().await;
                continue;
            };
            let Some(index) = self.log.append(entry).await else { return };
            previous = index;
            self.core.lock().iter_mut().for_each(|core| core.coordinator.namespace.store_mut().applied());
            self.committed.send_modify(|committed| *committed = committed.and(Some(last)));
        }
    }

    /// Returns when all batches so far are committed, and this node is known to lead still.
    pub async fn sync(&self) -> Result<(), Error> {
        self.sync_to(self.namespace(|namespace| Ok(namespace.store().last()))?).await
    }

    async fn sync_to(&self, wanted: BatchNumber) -> Result<(), Error> {
        let mut committed = self.committed.subscribe();
        let reached = committed.wait_for(|committed| committed.is_none_or(|committed| committed >= wanted));
        reached.await.ok().and_then(|committed| *committed).ok_or(Error::Stopped)?;
        let now = steady_now();
        if now >= *self.leads_until.lock() {
            self.log.confirm().await.then_some(()).ok_or(Error::Stopped)?;
            *self.leads_until.lock() = now + base::limits::shrinkable(LEADERSHIP_VALID, Duration::ZERO);
        }
        Ok(())
    }

    pub(super) fn with<T>(
        &self,
        work: impl FnOnce(&mut LeaderState) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut core = self.core.lock();
        let core = core.as_mut().ok_or(Error::Stopped)?;
        let result = work(core);
        let namespace = &core.coordinator.namespace;
        if namespace.store().has_unproposed() {
            self.commit_due.notify_one();
        }
        if namespace.index.purges.len() > 0 {
            self.purges_due.notify_one();
        }
        if !namespace.index.closed.is_empty() {
            self.files_closed.notify_one();
        }
        if namespace.moved.as_ref().is_some_and(|moved| !moved.is_empty()) {
            self.directories_moved.notify_one();
        }
        result
    }

    /// The caching clients whose nodes run.
    pub(super) fn live_clients(&self) -> Result<Vec<ClientId>, Error> {
        let mut clients: Vec<ClientId> = self.with(|core| Ok(core.coordinator.clients().collect()))?;
        clients.retain(|client| !rpc::has_ended(&self.peers.view(), client.node, client.incarnation));
        Ok(clients)
    }

    /// Has all clients fetch the settings, and send what they hold back.
    pub(super) async fn flush_clients(&self) -> Result<(), Error> {
        let flushes =
            self.live_clients()?.into_iter().map(|client| self.peers.callback(client, Callback::Flush(())));
        join_all(flushes).await.into_iter().try_for_each(|flushed| flushed.map(drop))
    }

    /// Runs work on the namespace that no cache lock concerns.
    pub(super) fn namespace<T>(
        &self,
        work: impl FnOnce(&mut Namespace<LeaderStore>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.with(|core| work(&mut core.coordinator.namespace))
    }

    /// The next page of a walk over all inodes.
    pub(super) async fn next_inodes(&self, next: &mut u64) -> Result<Option<Vec<Inode>>, Error> {
        tokio::task::yield_now().await;
        let inodes = self.read(|namespace| namespace.inodes_from(*next)).await?;
        let Some(last) = inodes.last() else { return Ok(None) };
        *next = last.ino + 1;
        Ok(Some(inodes))
    }

    fn now(&self) -> RequestTime {
        RequestTime { wall: now_ns(), steady: steady_now() }
    }

    /// Repeats `work` until no cache lock stands in its way, and sends the revocations that it asks for.
    async fn when_clear<T>(
        &self,
        mut work: impl FnMut(&mut LeaderState, RequestTime) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        let (mut queued, waker) = (WaitQueueGuard { server: self, ticket: None }, Arc::new(Notify::new()));
        let mut attempts = ReadAttempts::default();
        loop {
            let attempt = self.with(|core| {
                let has_turn = core.queue.is_turn_of(queued.ticket);
                let mut result = Some(Ok(None));
                if has_turn {
                    result = self.attempt(core, &mut attempts, |core| work(core, self.now()));
                    self.send_callbacks(core);
                    core.queue.pass();
                }
                match result {
                    // It would miss its turn while it reads, and hold up the others.
                    None => queued.ticket.take().into_iter().for_each(|ticket| core.queue.leave(ticket)),
                    Some(Ok(None)) if queued.ticket.is_none() => {
                        queued.ticket = Some(core.queue.join(has_turn, waker.clone()))
                    }
                    Some(_) => {}
                }
                result.transpose()
            });
            match attempt? {
                Some(Some(result)) => return Ok(result),
                Some(None) => waker.notified().await,
                None => Box::pin(self.fetch(&mut attempts)).await?,
            }
        }
    }

    fn send_callbacks(&self, core: &mut LeaderState) {
        for (client, callback) in core.coordinator.take_callbacks() {
            if let Some(this) = self.this.upgrade() {
                tokio::spawn(this.call_back(client, callback));
            }
        }
    }

    /// Runs an idempotent change that the server makes on its own behalf.
    pub(super) async fn run<T>(
        &self,
        work: impl Fn(&mut MetadataTransaction<'_, LeaderStore>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.when_clear(|core, now| core.coordinator.run(now, &work)).await
    }

    /// A client keeps its locks until it has confirmed, however long that takes, or its node is DOWN.
    async fn call_back(self: Arc<Self>, client: ClientId, callback: Callback) {
        while self.with(|core| Ok(core.coordinator.has_client(client))).unwrap_or(false) {
            if let Ok(response) = self.peers.callback(client, callback.clone()).await {
                let _ = self.with(|core| {
                    core.coordinator.adopt(client, &response.kept);
                    core.coordinator.confirmed(client, &callback);
                    self.send_callbacks(core);
                    core.queue.retry_all();
                    Ok(())
                });
                return;
            }
            tokio::time::sleep(CALLBACK_RETRY).await;
        }
    }

    /// Removes the caching clients whose nodes have ended. Returns how long it is until the next is due.
    pub(super) fn expire_clients(&self) -> Result<Option<Duration>, Error> {
        let (now, view) = (self.now(), self.peers.view());
        let ended_at = |client: ClientId| {
            let has_ended = rpc::has_ended(&view, client.node, client.incarnation);
            has_ended.then(|| self.departures.time_of(client).unwrap_or(now.steady))
        };
        let next = self.with(|core| {
            self.send_callbacks(core);
            core.queue.retry_all();
            core.coordinator.expire(now, ended_at)
        });
        Ok(next?.map(|at| at.saturating_sub(now.steady)))
    }

    /// Applies the membership view: new objects go to live nodes, and ended nodes lose their file locks.
    pub(super) fn apply_view(&self) -> Result<(), Error> {
        self.choose_servers()?;
        self.with(|LeaderState { coordinator: Coordinator { namespace, .. }, waiters, .. }| {
            let view = self.peers.view();
            namespace.retry_background_work();
            *waiters = LockWaiters::default();
            self.view_changed.notify_one();
            namespace.forget_ended(|node, incarnation| rpc::has_ended(&view, node, incarnation))
        })
    }

    pub async fn request(&self, from: NodeId, request: MetadataRequest) -> Result<MetadataResponse, Error> {
        let mut seen = None;
        let result = self.execute(from, request, &mut seen).await;
        match seen {
            Some(seen) => self.sync_to(seen).await.and(result),
            None => self.sync().await.and(result),
        }
    }

    /// Sets `seen` if the reply need wait only for that batch.
    async fn execute(
        &self,
        from: NodeId,
        request: MetadataRequest,
        seen: &mut Option<BatchNumber>,
    ) -> Result<MetadataResponse, Error> {
        let MetadataRequest { sender, cache, call, is_resent } = request;
        let client = ClientId { node: from, incarnation: sender.incarnation };
        let mut response = MetadataResponse::default();
        match call.ok_or(Errno::NOSYS)? {
            // The client tries again, as it does while there is no leader.
            call if self.awaits_audit.load(Relaxed) && !super::audit::admits(&call) => {
                return Err(Error::Stopped);
            }
            call if call.verb() == Some(&NamespaceOp::Sync(())) => {}
            call @ (MetadataCall::Flush(_)
            | MetadataCall::Resume(_)
            | MetadataCall::ReleaseAll(())
            | MetadataCall::Leave(())) => {
                if let MetadataCall::Flush(flush) = &call {
                    // The commit compares each inode with the one that it replaces.
                    let inodes = flush.rows.iter().filter(|row| row.key.starts_with(record::INODES));
                    Box::pin(self.warm_up(inodes.map(|row| Read::Key(row.key.clone())).collect())).await?;
                }
                response.cache = Some(self.manage_cache(client, sender, cache.ok_or(Errno::PROTO)?, call)?)
            }
            MetadataCall::FlushClients(()) => self.flush_clients().await?,
            MetadataCall::Lock(lock) => return self.lock(client, sender, cache, lock).await,
            MetadataCall::HeldLocks(()) => {
                response.held = self.namespace(|namespace| namespace.locks_of(from))?
            }
            MetadataCall::CloseAbandoned(first) => {
                Box::pin(super::background::close_abandoned(self, client, first)).await?
            }
            MetadataCall::Register(registration) | MetadataCall::RegisterDisk(registration) => {
                response.standing = Some(Box::pin(self.register(client, registration)).await?)
            }
            MetadataCall::Report(report) | MetadataCall::ReportDisk(report) => {
                response.standing = Some(self.report(client, report)?)
            }
            MetadataCall::Accuse(node) => Box::pin(self.accuse(client, NodeId(node))).await?,
            MetadataCall::Health(()) => response.health = Some(Box::pin(self.health(true)).await?.into()),
            MetadataCall::Stores(request) => return Box::pin(self.administer_stores(request)).await,
            MetadataCall::Trash(request) => {
                response.trash = Some(Box::pin(self.trash(request.call.ok_or(Errno::NOSYS)?)).await?.into())
            }
            MetadataCall::Snapshot(request) => {
                let call = request.call.ok_or(Errno::NOSYS)?;
                response.snapshot = Some(Box::pin(self.snapshot(client, call)).await?.into())
            }
            call if is_in_snapshot(call.subject()) => {
                return Box::pin(self.read(|namespace| namespace.execute_in_snapshot(&call))).await;
            }
            MetadataCall::Describe(ino) => {
                let inode = self
                    .read(|namespace| namespace.require_inside(ino).and_then(|()| namespace.describe(ino)));
                response.inode = Some(Box::pin(inode).await?.into())
            }
            MetadataCall::MakeRoom(ino) => Box::pin(self.make_room(ino)).await?,
            MetadataCall::Rebalance(ino) => response.rebalanced = Some(Box::pin(self.rebalance(ino)).await?),
            MetadataCall::SetScrubInterval(seconds) => self.set_scrub_interval(seconds)?,
            MetadataCall::Quota(request) => {
                let call = request.call.ok_or(Errno::NOSYS)?;
                response.quota = Some(Box::pin(self.quota(client, call)).await?.into())
            }
            MetadataCall::Placement(request) => {
                response.placement = Some(Box::pin(self.placement_for(client, request)).await?)
            }
            MetadataCall::WriteOutcomes(list) => {
                response.outcomes = Box::pin(self.write_outcomes(&list)).await?
            }
            MetadataCall::Servers(()) => {
                response.servers = self.namespace(|namespace| {
                    Ok(namespace.topology().0.nodes().iter().map(|node| node.0).collect())
                })?
            }
            MetadataCall::Admin(request) => response.admin = Some(Box::pin(self.administer(request)).await?),
            MetadataCall::Path(ino) => {
                response.reply =
                    Box::pin(self.read(|namespace| namespace.change(0, |change| change.path(ino)))).await?
            }
            MetadataCall::RemovedSince(since) => {
                let names = self.read(|namespace| {
                    let directory = namespace.inode(since.directory)?.ok_or(Errno::NOENT)?;
                    Ok(namespace.removed_since(&directory, since.removed).ok_or(Errno::NODATA)?)
                });
                response.removed_names = Box::pin(names).await?
            }
            call => {
                let is_read_only = call.is_read_only();
                let (response, batch) = self.serve(client, sender, cache, call, is_resent).await?;
                *seen = is_read_only.then_some(batch);
                return Ok(response);
            }
        }
        Ok(response)
    }

    /// An operation of the namespace. Also returns the latest batch that it has seen.
    async fn serve(
        &self,
        client: ClientId,
        sender: rpc::SenderInfo,
        cache: Option<CacheRequest>,
        call: MetadataCall,
        is_resent: bool,
    ) -> Result<(MetadataResponse, BatchNumber), Error> {
        while call.grows() && self.spare_bytes() == 0 {
            Box::pin(self.give_way_to_metadata()).await?;
        }
        let served = self.when_clear(|core, now| {
            // Checked again at the commit: a handle recorded after its node was cleaned up would stay.
            self.peers.admit(client.node, sender)?;
            cache.iter().try_for_each(|_| core.admit(client))?;
            let coordinator = &mut core.coordinator;
            coordinator.namespace.store().take_seen();
            if let Some(operation) = call.operation().filter(|_| is_resent) {
                coordinator.namespace.require_known_outcome(operation)?;
            }
            let mut response = coordinator.serve(now, client, cache.as_ref(), &call)?;
            response
                .iter_mut()
                .flat_map(|response| &mut response.cache)
                .for_each(|cache| self.add_credit(coordinator, cache));
            let seen = coordinator.namespace.store().take_seen().max(core.barrier);
            Ok(response.map(|response| (response, seen)))
        });
        let response = served.await?;
        if let Some(NamespaceOp::Release(handle)) = call.verb() {
            self.with(|core| core.wake_waiters(handle.ino))?;
        } else if let MetadataCall::SetCopies(set) = call {
            self.repairs.add(set.ino);
        }
        Ok(response)
    }

    /// Handles the cache protocol's requests that never wait for a lock.
    fn manage_cache(
        &self,
        client: ClientId,
        sender: rpc::SenderInfo,
        request: CacheRequest,
        call: MetadataCall,
    ) -> Result<CacheResponse, Error> {
        self.with(|core| {
            self.peers.admit(client.node, sender)?;
            if let MetadataCall::Flush(flush) = &call {
                core.note_closing(client.node, &flush.closing);
            }
            let LeaderState { coordinator, queue, .. } = core;
            queue.retry_all();
            let mut response = CacheResponse::default();
            match call {
                MetadataCall::Flush(flush) => response = coordinator.flush(client, &request, flush)?,
                MetadataCall::Resume(resume) => response = coordinator.resume(client, &request, &resume)?,
                MetadataCall::Leave(()) => coordinator.remove(client)?,
                _ => coordinator.release_all(client, request.number),
            }
            self.add_credit(coordinator, &mut response);
            Ok(response)
        })
    }

    /// Sets how many bytes of changes the client may leave unflushed. Flushes are never refused, so the credit of all
    /// clients together stays far below the free disk space.
    fn add_credit(&self, coordinator: &Coordinator<LeaderStore>, response: &mut CacheResponse) {
        response.has_snapshots =
            !coordinator.namespace.index.snapshots.all.is_empty() || self.snapshots.is_taking();
        let most = if response.has_snapshots { CREDIT_WITH_SNAPSHOTS } else { CREDIT_MAX };
        response.credit =
            self.spare_bytes().div_ceil(8 * coordinator.clients().count().max(1) as u64).min(most);
    }

    /// What the fullest member's store may still grow by.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.group.lock().admissible_bytes(&self.directory)
    }
}
