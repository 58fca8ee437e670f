//! The leader's RPC handler: it passes each request to its component, and replies once the Raft log has committed all
//! that the request saw. It lasts for one term at most.

pub(crate) mod background;
mod requests;

use super::administration::Administration;
use super::audit::Audit;
use super::departures::DepartureTimes;
use super::leader::{Leader, Requester};
use super::log::LeaderTerm;
use super::overlay::BatchNumber;
use super::placements::Placements;
use super::quotas::Quotas;
use super::rebuild::Rebuilder;
use super::recovery::Recovery;
use super::registration::Registrar;
use super::removals::Removals;
use super::scrubber::Scrubber;
use super::snapshots::Snapshots;
use super::stores::Stores;
use super::trash::Trash;
use crate::model::{DiskNumber, Error, StoreNumber, is_in_snapshot};
use crate::peers::Peers;
use crate::rpc::{ClientId, MetadataCall, MetadataRequest, MetadataResponse, NamespaceOp};
use base::NodeId;
use requests::RunningRequests;
use rustix::io::Errno;
use std::sync::Arc;

/// Each component has its own state, and can call only those that it was given.
pub struct MetadataServer {
    pub(crate) leader: Arc<Leader>,
    stores: Arc<Stores>,
    placements: Arc<Placements>,
    removals: Arc<Removals>,
    scrubber: Arc<Scrubber>,
    rebuilder: Arc<Rebuilder>,
    quotas: Arc<Quotas>,
    audit: Arc<Audit>,
    registrar: Registrar,
    trash: Trash,
    snapshots: Snapshots,
    administration: Administration,
    requests: RunningRequests,
}

impl MetadataServer {
    /// Opens the namespace for one term as leader. Blocks.
    pub fn open(
        term: LeaderTerm,
        peers: Peers,
        departures: Arc<DepartureTimes>,
        locks_max: usize,
    ) -> Result<Arc<MetadataServer>, Error> {
        let leader = Leader::open(term, peers, departures, locks_max)?;
        let stores = Arc::new(Stores::new(leader.clone()));
        let placements = Arc::new(Placements::new(leader.clone(), stores.clone()));
        let removals = Arc::new(Removals::new(leader.clone(), stores.clone()));
        let recovery = Arc::new(Recovery::new(leader.clone(), stores.clone(), placements.clone()));
        let scrubber =
            Arc::new(Scrubber::new(leader.clone(), stores.clone(), placements.clone(), recovery.clone()));
        let rebuilder = Arc::new(Rebuilder::new(
            leader.clone(),
            stores.clone(),
            placements.clone(),
            scrubber.clone(),
            recovery,
            removals.clone(),
        ));
        let quotas = Arc::new(Quotas::new(leader.clone(), stores.clone()));
        let audit = Arc::new(Audit::new(leader.clone(), stores.clone(), removals.clone())?);
        stores.apply_view()?;
        Ok(Arc::new(MetadataServer {
            registrar: Registrar::new(leader.clone(), stores.clone(), placements.clone()),
            trash: Trash::new(
                leader.clone(),
                stores.clone(),
                rebuilder.clone(),
                removals.clone(),
                quotas.clone(),
            ),
            snapshots: Snapshots::new(
                leader.clone(),
                stores.clone(),
                placements.clone(),
                scrubber.clone(),
                quotas.clone(),
            ),
            administration: Administration::new(
                leader.clone(),
                stores.clone(),
                scrubber.clone(),
                rebuilder.clone(),
                audit.clone(),
            ),
            leader,
            stores,
            placements,
            removals,
            scrubber,
            rebuilder,
            quotas,
            audit,
            requests: RunningRequests::default(),
        }))
    }

    /// Checks the store index against a recount, and the counts of the present outage against a look at every file.
    #[cfg(test)]
    pub fn assert_counts_are_right(&self) {
        let Ok(stores) = self.stores.states() else { return };
        let _ = self.leader.namespace(|namespace| {
            namespace.assert_index_is_right();
            assert_eq!(namespace.recount().miscounts, [], "the usage is miscounted");
            namespace.assert_outage_is_counted(&stores);
            Ok(())
        });
    }

    pub async fn request(&self, from: NodeId, request: MetadataRequest) -> Result<MetadataResponse, Error> {
        let change =
            request.call.as_ref().and_then(MetadataCall::request).filter(|change| change.operation.is_some());
        let user = request.cache.as_ref().map_or(change.map(|change| change.uid), |cache| cache.user);
        self.leader.meter.count_request(crate::host::steady_now(), from);
        self.leader.meter.count_user(user);
        let mut seen = None;
        let result = tokio::select! {
            biased;
            result = self.execute(from, request, &mut seen) => result,
            () = self.leader.stopped() => Err(Error::Stopped),
        };
        match seen {
            Some(seen) => self.leader.sync_to(seen).await.and(result),
            None => self.leader.sync().await.and(result),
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
        let requester = Requester { client, sender, is_taking_snapshot: &|| self.snapshots.is_taking() };
        let mut response = MetadataResponse::default();
        // These two wait for others, and open no handle.
        let waits = matches!(call, Some(MetadataCall::Lock(_) | MetadataCall::CloseAbandoned(_)));
        let _running = (!waits).then(|| self.requests.begin(from));
        match call.ok_or(Errno::NOSYS)? {
            // The client tries again, as it does while there is no leader.
            call if self.audit.is_due() && !super::audit::admits(&call) => {
                return Err(Error::Stopped);
            }
            call if call.verb() == Some(&NamespaceOp::Sync(())) => {}
            MetadataCall::Flush(flush) => {
                let flushed = self.leader.flush(requester, cache.ok_or(Errno::PROTO)?, flush);
                response.cache = Some(Box::pin(flushed).await?)
            }
            call @ (MetadataCall::Resume(_) | MetadataCall::ReleaseAll(()) | MetadataCall::Leave(())) => {
                response.cache = Some(
                    Box::pin(self.leader.manage_cache(requester, cache.ok_or(Errno::PROTO)?, call)).await?,
                )
            }
            MetadataCall::FlushClients(()) => self.leader.flush_clients().await?,
            MetadataCall::WriteBackClients(()) => self.leader.write_back_clients().await?,
            MetadataCall::Lock(lock) => return self.leader.lock(requester, cache, lock).await,
            MetadataCall::ExpireLocks(owner) => self.leader.namespace(|all| all.expire_locks(owner))?,
            MetadataCall::HeldLocks(()) => {
                response.held = self.leader.namespace(|namespace| namespace.locks_of(from))?
            }
            MetadataCall::CloseAbandoned(first) => {
                let close = || Box::pin(background::close_abandoned(&self.leader, client, first));
                close().await?;
                // The dead daemon's request for a further handle may still be waiting for a revocation.
                self.requests.await_earlier(from).await;
                close().await?
            }
            MetadataCall::Register(registration) | MetadataCall::RegisterDisk(registration) => {
                response.standing = Some(Box::pin(self.registrar.register(client, registration)).await?)
            }
            MetadataCall::Report(report) | MetadataCall::ReportDisk(report) => {
                response.standing = Some(self.stores.report(client, report)?)
            }
            MetadataCall::Accuse(node) => Box::pin(self.stores.accuse(client, NodeId(node))).await?,
            MetadataCall::Health(()) => {
                response.health = Some(Box::pin(self.administration.health(true)).await?.into())
            }
            MetadataCall::Stores(request) => {
                return Box::pin(self.administration.administer_stores(request)).await;
            }
            MetadataCall::Trash(request) => {
                let call = request.call.ok_or(Errno::NOSYS)?;
                response.trash = Some(Box::pin(self.trash.serve(call)).await?.into())
            }
            MetadataCall::Undo(request) => {
                response.undo = Some(Box::pin(super::undo::serve(&self.leader, request)).await?.into())
            }
            MetadataCall::Snapshot(request) => {
                let call = request.call.ok_or(Errno::NOSYS)?;
                response.snapshot = Some(Box::pin(self.snapshots.serve(client, call)).await?.into())
            }
            call if is_in_snapshot(call.subject()) => {
                return Box::pin(self.leader.read(|namespace| namespace.execute_in_snapshot(&call))).await;
            }
            MetadataCall::Describe(ino) => {
                let inode = self
                    .leader
                    .read(|namespace| namespace.require_inside(ino).and_then(|()| namespace.describe(ino)));
                response.inode = Some(Box::pin(inode).await?.into())
            }
            MetadataCall::MakeRoom(ino) => Box::pin(self.rebuilder.make_room(ino)).await?,
            MetadataCall::Rebalance(ino) => {
                response.rebalanced = Some(Box::pin(self.rebuilder.rebalance(ino)).await?)
            }
            MetadataCall::SetScrubInterval(seconds) => self.scrubber.set_scrub_interval(seconds)?,
            MetadataCall::Quota(request) => {
                let call = request.call.ok_or(Errno::NOSYS)?;
                response.quota = Some(Box::pin(self.quotas.serve(client, call)).await?.into())
            }
            MetadataCall::Placement(request) => {
                let is_read_only = request.failed.is_empty()
                    && !request.takes_over
                    && !request.will_change
                    && request.will_sync.is_none();
                let (placement, batch) = Box::pin(self.placements.placement_for(client, request)).await?;
                (response.placement, *seen) = (Some(placement), is_read_only.then_some(batch));
            }
            MetadataCall::Placements(list) => {
                let (placements, batch) = Box::pin(self.placements.placements_for(client, &list)).await?;
                (response.placements, *seen) = (placements, Some(batch));
            }
            MetadataCall::MayRemove(request) => {
                let store = StoreNumber::of(from, DiskNumber::of_field(request.disk));
                response.permitted = Box::pin(self.removals.permitted(store, &request.list)).await?
            }
            MetadataCall::WriteOutcomes(list) => {
                response.outcomes = Box::pin(self.placements.write_outcomes(&list)).await?
            }
            MetadataCall::Servers(()) => {
                response.servers = self.leader.namespace(|namespace| {
                    Ok(namespace.topology().0.nodes().iter().map(|node| node.0).collect())
                })?
            }
            MetadataCall::Admin(request) => {
                response.admin = Some(Box::pin(self.administration.administer(request)).await?)
            }
            MetadataCall::Path(ino) => response.reply.data = Box::pin(self.leader.path(ino)).await?,
            MetadataCall::RemovedSince(since) => {
                let names = self.leader.read(|namespace| {
                    let directory = namespace.inode(since.directory)?.ok_or(Errno::NOENT)?;
                    Ok(namespace.removed_since(&directory, since.removed).ok_or(Errno::NODATA)?)
                });
                response.removed_names = Box::pin(names).await?
            }
            call => {
                while call.grows() && self.leader.spare_bytes() == 0 {
                    Box::pin(self.trash.give_way_to_metadata()).await?;
                }
                if let MetadataCall::Substitute(replacement) = &call {
                    Box::pin(self.stores.check_replacement(replacement.new)).await?;
                }
                let is_read_only = call.is_read_only();
                let (response, batch) = self.leader.serve(requester, cache, call, is_resent).await?;
                *seen = is_read_only.then_some(batch);
                return Ok(response);
            }
        }
        Ok(response)
    }
}
