//! Tells object servers which copies are current, and changes that.
//!
//! A server uses its copy only while it has the object's placement from here. So a placement changes like a cached record:
//! it is first invalidated on the live servers that may have it, and a dead one has lost its lease.

use super::namespace::Copies;
use super::record::{Inode, NodeRecord};
use super::server::MetadataServer;
use crate::admin::StoreState;
use crate::clock::now_ns;
use crate::error::Error;
use crate::file_mutex::FileMutex;
use crate::rpc::{
    ClientId, ObjectCall, ObjectId, ObjectList, Placement, PlacementRequest, Rebuild, Registration,
};
use base::NodeId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

const FILES_PER_PAGE: usize = 1_024;

#[derive(Default)]
pub struct Placements {
    /// Held from an invalidation to the change, and while a placement is given out.
    files: FileMutex,
    /// Any change of an object's placement ends its rebuild.
    rebuilds: Mutex<HashMap<ObjectId, Rebuild>>,
    /// Of two servers that have crashed, the second must see the first as running.
    registering: tokio::sync::Mutex<()>,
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
    fn require_alive(&self, ClientId { node, incarnation }: ClientId) -> Result<(), Error> {
        let is_alive =
            self.peers.view().node(node).is_some_and(|row| row.is_alive() && row.incarnation == incarnation);
        if is_alive { Ok(()) } else { Err(Error::Stopped) }
    }

    fn placement(&self, object: ObjectId) -> Result<Placement, Error> {
        let Some(copies) = self.namespace(|namespace| namespace.copies_of(object))? else {
            return Ok(Placement::default());
        };
        let current = copies.current.iter().map(|node| node.0).collect();
        let rebuild = self.placements.rebuilds.lock().get(&object).copied();
        Ok(Placement { current, rebuild, assigned: copies.object.assigned })
    }

    pub(super) async fn placement_for(
        &self,
        from: ClientId,
        request: PlacementRequest,
    ) -> Result<Placement, Error> {
        let object = ObjectId::from(request.object);
        let _file = self.placements.files.lock(object.ino).await;
        self.require_alive(from)?;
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
        self.mark_locked(object, &failed).await?;
        self.placement(object)
    }

    /// False if that would leave no current copy.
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

    async fn invalidate(&self, object: ObjectId) -> Result<(), Error> {
        let call = || ObjectCall::Invalidate(ObjectList { objects: vec![object.into()] });
        let nodes: Vec<NodeId> = self.placement(object)?.nodes().collect();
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
    ) -> Result<(Placement, Rebuild), Error> {
        let _file = self.placements.files.lock(object.ino).await;
        self.invalidate(object).await?;
        let rebuild = Rebuild { target: target.0, started: now_ns() };
        self.placements.rebuilds.lock().insert(object, rebuild);
        Ok((self.placement(object)?, rebuild))
    }

    /// Makes the copy current if it `is_complete` and nothing has come between. True if it is.
    pub(super) async fn end_rebuild(
        &self,
        object: ObjectId,
        rebuild: Rebuild,
        is_complete: bool,
    ) -> Result<bool, Error> {
        let _file = self.placements.files.lock(object.ino).await;
        let invalidated = self.invalidate(object).await;
        let stands = self.placements.rebuilds.lock().remove(&object) == Some(rebuild) && is_complete;
        invalidated?;
        if stands {
            self.namespace(|namespace| namespace.unmark(object, NodeId(rebuild.target)))?;
        }
        Ok(stands)
    }

    /// Admits an object server. If its node has restarted, its copies of the files that were being written are stale;
    /// if its store is new, all are.
    pub(super) async fn register(&self, from: ClientId, new: Registration) -> Result<(), Error> {
        self.require_alive(from)?;
        let record = || self.namespace(|namespace| Ok(namespace.node(from.node)));
        let old = record()?;
        let is_replaced = ![0, new.store].contains(&old.store) && new.store != 0;
        let mut turn = None;
        if is_replaced || (old.store != 0 && old.registered != from.incarnation) {
            turn = Some(self.placements.registering.lock().await);
            self.placements.rebuilds.lock().clear();
            match is_replaced {
                true => self.mark_all_on(from.node).await?,
                false => self.mark_unsynced_on(from.node).await?,
            }
        }
        self.namespace(|namespace| {
            let Registration { accepts_objects, has_failed, store, .. } = new;
            let (old, registered) = (namespace.node(from.node), from.incarnation);
            let store = if store == 0 { old.store } else { store };
            if old.registered != registered {
                // Its copies of these may have become shorter than their recorded sizes.
                namespace.index.closed.extend(namespace.index.unsynced.all());
            }
            namespace
                .put_node(from.node, NodeRecord { accepts_objects, has_failed, store, registered, ..old })
        })?;
        drop(turn);
        self.servers_changed.notify_one();
        self.backlog.add_all();
        self.apply_view()
    }

    /// The objects in these files of which `node` has a current copy.
    fn copies_on(&self, node: NodeId, inodes: &[Inode]) -> Result<Vec<Copies>, Error> {
        self.namespace(|namespace| {
            let copies = inodes.iter().flat_map(|inode| namespace.copies_in(inode));
            Ok(copies.filter(|copies| copies.current.contains(&node)).collect())
        })
    }

    /// The node has no placement yet, and one that names too many copies does the others no harm.
    async fn mark_all_on(&self, node: NodeId) -> Result<(), Error> {
        let mut next = 0;
        loop {
            let inodes = self.namespace(|namespace| namespace.inodes_from(next))?;
            let Some(last) = inodes.last() else { return Ok(()) };
            next = last.ino + 1;
            for copies in self.copies_on(node, &inodes)? {
                self.namespace(|namespace| namespace.mark_stale(copies.object.into(), &[node]))?;
            }
            self.sync().await?;
            tokio::task::yield_now().await;
        }
    }

    /// Every copy has all synced data, so one stays current if no other is running. That other is marked when it returns.
    async fn mark_unsynced_on(&self, node: NodeId) -> Result<(), Error> {
        let (inos, mut running) =
            (self.namespace(|namespace| Ok(namespace.index.unsynced.all()))?, HashMap::new());
        for inos in inos.chunks(FILES_PER_PAGE) {
            for copies in self.copies_on(node, &self.namespace(|namespace| namespace.inodes(inos))?)? {
                for other in copies.current.into_iter().filter(|other| *other != node) {
                    if let Entry::Vacant(unknown) = running.entry(other) {
                        unknown.insert(self.runs_as_registered(other).await?);
                    }
                    if running[&other] {
                        self.namespace(|namespace| namespace.mark_stale(copies.object.into(), &[node]))?;
                    }
                }
            }
            self.sync().await?;
        }
        Ok(())
    }

    /// It asks, because after a power cut the view shows nodes as UP that are not.
    async fn runs_as_registered(&self, node: NodeId) -> Result<bool, Error> {
        let found = match self.peers.store(node, ObjectCall::Identify(())).await {
            Err(Error::Down { .. }) => return Ok(false),
            response => response?.registration.unwrap_or_default(),
        };
        let record = self.namespace(|namespace| Ok(namespace.node(node)))?;
        Ok((found.incarnation, found.store) == (record.registered, record.store))
    }
}
