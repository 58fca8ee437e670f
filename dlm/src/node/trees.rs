//! The life cycle of a tree at its master (created, empty, released), and cancellation of requests.
//!
//! Invariant: `empty_trees` holds the serving trees that have no resources.

use super::canary::has_bug;
use super::master::{MasterTreeState, NO_REPLY};
use super::scoped::ScopedHolder;
use super::sorted_hash_map::SortedHashMap;
use super::{Node, partition};
use crate::event::{Event, LockId, Owner, Refusal};
use crate::message::{Key, Message};
use base::NodeId;

impl Node {
    /// Cancels a node's request, wherever it is queued.
    pub(super) fn on_cancel(&mut self, from: NodeId, tag: u64, key: Key) {
        let Some(tree) = self.trees.get_mut(&key.root()) else { return };
        if let Some(at) = tree.waiting.iter().position(|(node, request)| *node == from && request.tag == tag)
        {
            tree.waiting.remove(at);
            return self.send(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        if self.recovery.cancel_guarded(from, tag) {
            return self.send(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        if self.defer_if_moving(from, &key, Message::Cancel { tag, key }) {
            return;
        }
        let Some(resource) = self.master_resources.get_mut(&key) else { return };
        let is_it = |(node, _): &(NodeId, LockId), lock: &ScopedHolder| *node == from && lock.tag == tag;
        if let Some(lock) = resource.scoped.iter().find(|(name, lock)| is_it(name, lock)).map(|(_, l)| l.lock)
        {
            return self.cancel_scoped(from, lock);
        }
        if resource.early_requests.get(&from).is_some_and(|request| request.tag == tag) {
            resource.early_requests.remove(&from);
            return self.send(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        if let Some(at) =
            resource.readers.iter().position(|reader| reader.from == from && reader.request.tag == tag)
        {
            resource.readers.remove(at);
            return self.send(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        let holder = resource.holders.get(&from).filter(|holder| holder.tag == tag && holder.wants.is_some());
        if let Some(lock) = holder.map(|holder| holder.lock) {
            self.apply_at_master(Event::Cancel {
                tag: NO_REPLY,
                owner: Owner { node: from, holder: 0 },
                lock,
            });
            self.update_empty(key);
        }
    }

    /// Updates the list of empty resource trees, and releases the oldest if there are too many.
    pub(super) fn update_empty(&mut self, key: Key) {
        self.remove_unused_resource(key);
        let key = key.root();
        let Some(tree) = self.trees.get_mut(&key) else { return };
        let goes = tree.moving.is_some() || tree.transferred.is_some() || tree.taken_from.is_some();
        let is_empty = tree.resource_count == 0 && !tree.is_releasing && !goes;
        match (is_empty, tree.empty_since) {
            (true, None) => {
                self.last_idle += 1;
                tree.empty_since = Some(self.last_idle);
                let trees = &self.trees;
                self.empty_trees
                    .enter(self.last_idle, key, |number, key| Self::is_empty_since(trees, number, key));
            }
            (false, Some(_)) => {
                tree.empty_since = None;
                self.empty_trees.leave();
            }
            _ => {}
        }
        while self.empty_trees.len() > self.config.trees_idle_max {
            let trees = &self.trees;
            let oldest =
                self.empty_trees.oldest(|number, key| Self::is_empty_since(trees, number, key), |_| true);
            let Some(key) = oldest else { return };
            self.release_tree(key);
        }
    }

    /// Removes a resource tree's record from this master.
    pub(super) fn remove_tree(&mut self, key: &Key) -> Option<MasterTreeState> {
        let tree = self.trees.remove(key)?;
        if tree.empty_since.is_some() {
            self.empty_trees.leave();
        }
        Some(tree)
    }

    fn is_empty_since(trees: &SortedHashMap<Key, MasterTreeState>, number: u64, key: &Key) -> bool {
        trees.get(key).is_some_and(|tree| tree.empty_since == Some(number))
    }

    /// Sends `Release`, so that the directory removes the resource tree's entry.
    pub(super) fn release_tree(&mut self, key: Key) {
        let Some(tree) = self.trees.get_mut(&key) else { return };
        tree.is_releasing = true;
        tree.release_era = self.cluster.era();
        if tree.empty_since.take().is_some() {
            self.empty_trees.leave();
        }
        let floor = self.master_table.last_token();
        if let Some(to) = self.cluster.owner(partition(&key)) {
            self.send(to, Message::Release { key, floor });
        }
    }

    /// Drops a resource tree whose entry the directory has removed.
    pub(super) fn on_tree_released(&mut self, key: Key) {
        if self.trees.get(&key).is_none_or(|tree| !tree.is_releasing) {
            return;
        }
        let waiting = self.remove_tree(&key).map(|tree| tree.waiting).unwrap_or_default();
        for (from, request) in waiting {
            self.send(from, Message::NotMaster { tag: request.tag, key: request.key });
        }
    }

    /// The directory has made this node the master.
    pub(super) fn become_master(&mut self, key: Key, floor: u64) {
        if !has_bug!(self, TokensGoBack) {
            self.raise_token_floor(floor);
        }
        self.trees.or_default(key.root());
        self.forget_transfer(key.root());
        self.update_empty(key);
        self.request_locally(key);
        self.request_scoped_locally(key);
    }
}
