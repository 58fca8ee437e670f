//! Tells object servers which copies are current, and changes that.
//!
//! A server uses its copy only while it has the object's placement from here. So a placement changes like a cached record:
//! it is first invalidated on the live servers that may have it, and a dead one has lost its lease.

use super::server::MetadataServer;
use crate::admin::StoreState;
use crate::clock::now_ns;
use crate::error::Error;
use crate::file_mutex::FileMutex;
use crate::rpc::{
    ClientId, ObjectCall, ObjectId, ObjectList, ObjectRef, ObjectStat, ObjectState, Placement,
    PlacementRequest, RebuildAttempt, VersionStamp, WriteOutcome,
};
use base::NodeId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap};
use tokio::sync::OwnedMutexGuard;

#[derive(Default)]
pub struct PlacementTracker {
    /// A per-file lock, held from invalidating a placement until it has changed, and while a placement is sent to a server.
    files: FileMutex,
    /// Any change of an object's placement ends its rebuild.
    pub(super) rebuilds: Mutex<HashMap<ObjectId, RebuildAttempt>>,
    pub(super) registering: tokio::sync::Mutex<()>,
}

/// What a store has reported about its copy of an object.
#[derive(Clone, Copy)]
pub struct CopyObservation {
    pub stat: ObjectStat,
    pub stamp: VersionStamp,
}

#[derive(Clone, Copy, PartialEq)]
pub enum StoreCallFailure {
    NoAnswer,
    OutOfService,
}

#[derive(Default)]
pub struct StoreReplies(HashMap<(ObjectId, NodeId), Result<CopyObservation, StoreCallFailure>>);

impl StoreReplies {
    /// The node's reply about the object; `None` if it was not asked.
    pub fn get(&self, object: ObjectId, node: NodeId) -> Option<Result<CopyObservation, StoreCallFailure>> {
        self.0.get(&(object, node)).copied()
    }

    /// Whether the copy can be read.
    pub fn has(&self, object: ObjectId, node: NodeId) -> bool {
        self.get(object, node)
            .is_some_and(|seen| seen.is_ok_and(|seen| seen.stat.state() != ObjectState::Lost))
    }
}

impl MetadataServer {
    pub(super) fn store_state(&self, node: NodeId) -> StoreState {
        let record = self.namespace(|namespace| Ok(namespace.node(node))).unwrap_or_default();
        let view = self.peers.view();
        match view.node(node).filter(|row| row.is_alive() && row.incarnation == record.registered) {
            _ if record.store == 0 && record.registered != 0 && !record.has_failed => StoreState::None,
            None => StoreState::Down,
            Some(_) if record.has_failed => StoreState::Failed,
            Some(_) => StoreState::Up,
        }
    }

    /// A node that this view takes for dead is not told of changes, so it is given no placement.
    pub(super) fn require_alive(&self, ClientId { node, incarnation }: ClientId) -> Result<(), Error> {
        let is_alive =
            self.peers.view().node(node).is_some_and(|row| row.is_alive() && row.incarnation == incarnation);
        if is_alive { Ok(()) } else { Err(Error::Stopped) }
    }

    fn placement(&self, object: ObjectId) -> Result<Placement, Error> {
        let Some(copies) = self.namespace(|namespace| namespace.copies_of(object))? else {
            return Ok(Placement::default());
        };
        let history = self.namespace(|namespace| namespace.history(object))?;
        Ok(Placement {
            current: copies.current.iter().map(|node| node.0).collect(),
            rebuild: self.placements.rebuilds.lock().get(&object).copied(),
            assigned: copies.object.assigned,
            version: history.version,
            losses: history.losses,
            stale: copies
                .listed
                .iter()
                .filter(|node| !copies.current.contains(node))
                .map(|node| node.0)
                .collect(),
            is_expected: copies.current.iter().any(|node| self.is_expected(*node)),
        })
    }

    /// A restart of a store counts as a loss only for files that are unsynced. So for any other file, the count is final
    /// for all writes so far.
    pub(super) fn write_outcomes(&self, list: &ObjectList) -> Result<Vec<WriteOutcome>, Error> {
        self.namespace(|namespace| {
            let outcome = |object: &ObjectRef| {
                let Some(inode) = namespace.inode(object.ino)? else {
                    return Ok(WriteOutcome { losses: None, is_removed: true });
                };
                let is_durable = !namespace.index.unsynced.contains(object.ino)
                    && inode.placed_object(object.stripe).is_some();
                let history = is_durable.then(|| namespace.history((*object).into())).transpose()?;
                Ok(WriteOutcome { losses: history.map(|history| history.losses), is_removed: false })
            };
            list.objects.iter().map(outcome).collect()
        })
    }

    pub(super) async fn placement_for(
        &self,
        from: ClientId,
        request: PlacementRequest,
    ) -> Result<Placement, Error> {
        let object = ObjectId::from(request.object);
        let _file = self.placements.files.lock(object.ino).await;
        self.require_alive(from)?;
        if request.is_suspect {
            self.scrubs.suspect(object);
        }
        let placement = self.placement(object)?;
        let mut failed: Vec<NodeId> = request.failed.into_iter().map(NodeId).collect();
        if request.takes_over {
            let before: Vec<NodeId> = placement.nodes().take_while(|node| *node != from.node).collect();
            if before.iter().all(|node| self.store_state(*node) != StoreState::Up) {
                failed.extend(before);
            }
        }
        if failed.is_empty() || !placement.has(from.node) {
            return Ok(placement);
        }
        // If a store that is out of service blames a copy on one in service, the accuser's copy is marked stale instead.
        let is_up = |node: &NodeId| self.store_state(*node) == StoreState::Up;
        if !is_up(&from.node) && failed.iter().any(|node| placement.has(*node) && is_up(node)) {
            failed = vec![from.node];
        }
        self.mark_locked(object, &failed).await?;
        self.placement(object)
    }

    /// Marks the copies on `nodes` stale. False if that would leave no current copy.
    pub(super) async fn mark_stale(&self, object: ObjectId, nodes: &[NodeId]) -> Result<bool, Error> {
        let _file = self.placements.files.lock(object.ino).await;
        self.mark_locked(object, nodes).await
    }

    async fn mark_locked(&self, object: ObjectId, nodes: &[NodeId]) -> Result<bool, Error> {
        self.invalidate(object).await?;
        self.placements.rebuilds.lock().remove(&object);
        if nodes.iter().any(|node| self.peers.is_alive(*node)) {
            self.backlog.add(object.ino);
        }
        self.namespace(|namespace| namespace.mark_stale(object, nodes))
    }

    /// Invalidates the object's placement, and gives out no new one until the guard is dropped.
    pub(super) async fn lock_placement(&self, object: ObjectId) -> Result<OwnedMutexGuard<()>, Error> {
        let file = self.placements.files.lock(object.ino).await;
        self.invalidate(object).await.map(|()| file)
    }

    async fn invalidate(&self, object: ObjectId) -> Result<(), Error> {
        let call = || ObjectCall::Invalidate(ObjectList::of([object.into()]));
        let placement = self.placement(object)?;
        let nodes: Vec<NodeId> = placement.nodes().chain(placement.target()).collect();
        let results = join_all(nodes.into_iter().map(|node| self.peers.store(node, call()))).await;
        results
            .into_iter()
            .filter_map(Result::err)
            .find(|error| !matches!(error, Error::Down { .. }))
            .map_or(Ok(()), Err)
    }

    /// From now on the primary, which is returned, sends all changes to the stale copy on `target` too.
    pub(super) async fn begin_rebuild(
        &self,
        object: ObjectId,
        target: NodeId,
    ) -> Result<(Placement, RebuildAttempt), Error> {
        let _file = self.lock_placement(object).await?;
        let rebuild = RebuildAttempt { target: target.0, started: now_ns() };
        self.placements.rebuilds.lock().insert(object, rebuild);
        Ok((self.placement(object)?, rebuild))
    }

    /// Makes the rebuilt copy current if it `is_complete` and the placement has not changed meanwhile.
    pub(super) async fn end_rebuild(
        &self,
        object: ObjectId,
        rebuild: RebuildAttempt,
        is_complete: bool,
    ) -> Result<(), Error> {
        let target = NodeId(rebuild.target);
        let stands = || self.placements.rebuilds.lock().get(&object) == Some(&rebuild);
        let version = || Ok::<_, Error>(self.namespace(|namespace| namespace.history(object))?.version);
        loop {
            // Unless the rebuild was cancelled, its target has every acknowledged change, and so can be given the object's version.
            let (new_version, mut is_stamped) = (version()?, is_complete && stands());
            if is_stamped && new_version != 0 {
                let run = self.namespace(|namespace| Ok(namespace.node(target).run))?;
                let list = ObjectList { run, new_version, ..ObjectList::of([object.into()]) };
                let stamped =
                    self.peers.store(target, ObjectCall::SyncAndStat(list)).await.unwrap_or_default();
                is_stamped = stamped.stamps.iter().any(|stamp| stamp.version >= new_version);
                self.note_generation(target, run, stamped.generation)?;
            }
            let _file = self.placements.files.lock(object.ino).await;
            let invalidated = self.invalidate(object).await;
            let is_done = is_stamped && invalidated.is_ok() && stands();
            if is_done && version()? != new_version {
                continue;
            }
            self.placements.rebuilds.lock().remove(&object);
            is_done.then_some(()).ok_or(Errno::AGAIN)?;
            return self.namespace(|namespace| {
                namespace.update_history(object, |history| history.is_contested = false)?;
                namespace.unmark(object, target)
            });
        }
    }

    /// One RPC to each store, about copies that should have their objects' versions. `registering`: a node and its new run.
    pub(super) async fn ask_stores(
        &self,
        copies: Vec<(NodeId, ObjectRef)>,
        registering: Option<(NodeId, u64)>,
        call: impl Fn(ObjectList) -> ObjectCall,
    ) -> Result<StoreReplies, Error> {
        let mut lists: BTreeMap<NodeId, ObjectList> = BTreeMap::new();
        self.namespace(|namespace| {
            for (node, object) in copies {
                let list = lists.entry(node).or_default();
                list.run = registering
                    .filter(|(new, _)| *new == node)
                    .map_or(namespace.node(node).run, |(_, run)| run);
                list.objects.push(ObjectRef { version: namespace.history(object.into())?.version, ..object });
            }
            Ok(())
        })?;
        let calls: Vec<_> =
            lists.iter().map(|(node, list)| self.peers.store(*node, call(list.clone()))).collect();
        let mut answers = StoreReplies::default();
        for (response, (node, list)) in join_all(calls).await.into_iter().zip(lists) {
            let copies = list.objects.into_iter().map(|object| (object.into(), node));
            match response {
                Ok(response) => {
                    self.note_generation(node, list.run, response.generation)?;
                    let stamps =
                        response.stamps.into_iter().chain(std::iter::repeat(VersionStamp::default()));
                    answers.0.extend(
                        copies.zip(
                            response
                                .stats
                                .into_iter()
                                .zip(stamps)
                                .map(|(stat, stamp)| Ok(CopyObservation { stat, stamp })),
                        ),
                    );
                }
                Err(error) => {
                    tracing::debug!(%node, %error, "background work on objects failed");
                    let is_final = matches!(error, Error::Down { .. } | Error::Directory { .. });
                    let failure =
                        if is_final { StoreCallFailure::OutOfService } else { StoreCallFailure::NoAnswer };
                    answers.0.extend(copies.map(|copy| (copy, Err(failure))));
                }
            }
        }
        Ok(answers)
    }
}
