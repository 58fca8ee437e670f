//! The leader's RPC handler: it runs one request at a time on the namespace, and replies once the Raft log has committed
//! all that the request saw. It lasts for one term at most.

pub(crate) mod background;

use super::coordinator::Coordinator;
use super::departures::DepartureTimes;
use super::leader::LeaderState;
use super::leader::group_status::GroupStatus;
use super::leader::wait_queue::WaitQueue;
use super::leader::waiters::LockWaiters;
use super::log::{LeaderLog, LeaderTerm};
use super::overlay::{BatchNumber, Overlay};
use super::placements::PlacementTracker;
use super::quotas::Quotas;
use super::rebuild::RepairSchedule;
use super::scrubber::ScrubberState;
use super::stores::StoreTracker;
use super::stores::reports::StoreReports;
use super::stores::throttle::Throttle;
use crate::host::{FileMutex, now_ns};
use crate::model::{Error, is_in_snapshot, record};
use crate::namespace::Namespace;
use crate::namespace::reads::{AppliedReader, Read};
use crate::peers::Peers;
use crate::rpc::wire::NamespaceOp;
use crate::rpc::{self, ClientId, MetadataCall, MetadataRequest, MetadataResponse};
use base::NodeId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};

pub struct MetadataServer {
    pub(super) this: Weak<MetadataServer>,
    pub(super) view_changed: Notify,
    /// The namespace and its locks; `None` once the server has stopped.
    pub(super) core: Mutex<Option<LeaderState>>,
    pub(super) log: Box<dyn LeaderLog>,
    pub(super) reader: Box<dyn AppliedReader>,
    /// The log's index at the start of the term.
    pub(super) base: u64,
    pub(super) commit_due: Notify,
    /// The latest committed batch; `None` once stopped.
    pub(super) committed: watch::Sender<Option<BatchNumber>>,
    pub(super) leads_until: Mutex<Duration>,
    pub(super) peers: Peers,
    pub(super) departures: Arc<DepartureTimes>,
    pub(super) directory: PathBuf,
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
    pub(super) lock_requests: FileMutex,
    pub(super) reports: StoreReports,
    pub(super) tracked: StoreTracker,
    pub(super) scrubs: ScrubberState,
    pub(super) quotas: Quotas,
    /// See [`super::audit`].
    pub(super) awaits_audit: AtomicBool,
    pub(super) snapshots: super::snapshots::SnapshotWork,
    pub(super) trash: super::trash::TrashState,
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
                Box::pin(background::close_abandoned(self, client, first)).await?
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
}
