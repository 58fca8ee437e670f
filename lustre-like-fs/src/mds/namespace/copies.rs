//! Which copies of an object are current. The inode lists all copies; stale ones have a record of their own, which no
//! cache lock covers, so that a writer can have a copy marked while its lock is being revoked.
//!
//! Invariant: every object has a current copy.

use super::Namespace;
use crate::error::Error;
use crate::mds::record::{self, Inode};
use crate::mds::store::{Batch, Store};
use crate::rpc::{ObjectId, ObjectRef};
use base::NodeId;

/// An object with its copies, in order.
#[derive(Clone)]
pub struct Copies {
    pub object: ObjectRef,
    pub listed: Vec<NodeId>,
    pub current: Vec<NodeId>,
}

impl<S: Store> Namespace<S> {
    fn with_current(&self, (object, listed): (ObjectRef, Vec<NodeId>)) -> Copies {
        let is_current = |node: &NodeId| !self.index.stale.contains(&(object.into(), *node));
        Copies { object, current: listed.iter().copied().filter(is_current).collect(), listed }
    }

    pub(crate) fn copies_in(&self, inode: &Inode) -> impl Iterator<Item = Copies> {
        inode.placed_objects().map(|placed| self.with_current(placed))
    }

    pub(crate) fn copies_of(&self, object: ObjectId) -> Result<Option<Copies>, Error> {
        let placed = self.inode(object.ino)?.and_then(|inode| inode.placed_object(object.stripe));
        Ok(placed.map(|placed| self.with_current(placed)))
    }

    pub(crate) fn has_stale_copies(&self, ino: u64) -> bool {
        let first = self.index.stale.range((ObjectId { ino, stripe: 0 }, NodeId(0))..).next();
        first.is_some_and(|(object, _)| object.ino == ino)
    }

    pub(crate) fn wanted_copies(&self, inode: &Inode) -> usize {
        (if inode.copies == 0 { self.index.settings.copies() } else { inode.copies }) as usize
    }

    /// Marks the copies on `nodes`, listed or not, unless no other is current. True if they are stale now.
    pub(crate) fn mark_stale(&mut self, object: ObjectId, nodes: &[NodeId]) -> Result<bool, Error> {
        let current = self.copies_of(object)?.map(|copies| copies.current).unwrap_or_default();
        if current.iter().all(|node| nodes.contains(node)) {
            return Ok(false);
        }
        let new = nodes.iter().filter(|node| !self.index.stale.contains(&(object, **node)));
        self.commit(new.map(|node| (record::stale_key(object, *node), Some(Vec::new()))).collect())
            .map(|()| true)
    }

    /// The copy is current, or gone.
    pub(crate) fn unmark(&mut self, object: ObjectId, node: NodeId) -> Result<(), Error> {
        self.commit(Batch::from([(record::stale_key(object, node), None)]))
    }
}
