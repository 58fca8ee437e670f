//! The life cycle of a tree at its master (created, empty, released), and cancellation of requests.
//!
//! Invariant: `empty_trees` holds the serving trees that have no resources.

use super::canary::sings;
use super::hashed::Hashed;
use super::master::{NO_ANSWER, Tree};
use super::scoped::ScopedHolder;
use super::{Node, partition};
use crate::event::{Event, LockId, Owner, Refusal};
use crate::message::{Key, Message};
use base::NodeId;

impl Node {
    /// Cancels a node's request, wherever it is queued.
    pub(super) fn cancel_ask(&mut self, from: NodeId, tag: u64, key: Key) {
        let Some(tree) = self.trees.get_mut(&key.root()) else { return };
        if let Some(at) = tree.waiting.iter().position(|(node, ask)| *node == from && ask.tag == tag) {
            tree.waiting.remove(at);
            return self.post(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        if self.recovery.forget_held(from, tag) {
            return self.post(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        if self.put_aside(from, &key, Message::Cancel { tag, key }) {
            return;
        }
        let Some(spot) = self.spots.get_mut(&key) else { return };
        let is_it = |(node, _): &(NodeId, LockId), lock: &ScopedHolder| *node == from && lock.tag == tag;
        if let Some(lock) = spot.scoped.iter().find(|(name, lock)| is_it(name, lock)).map(|(_, l)| l.lock) {
            return self.cancel_scoped(from, lock);
        }
        if spot.ahead.get(&from).is_some_and(|ask| ask.tag == tag) {
            spot.ahead.remove(&from);
            return self.post(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        if let Some(at) = spot.readers.iter().position(|reader| reader.from == from && reader.ask.tag == tag)
        {
            spot.readers.remove(at);
            return self.post(from, Message::Denied { tag, key, why: Refusal::Cancelled });
        }
        let holder = spot.holders.get(&from).filter(|holder| holder.tag == tag && holder.wants.is_some());
        if let Some(lock) = holder.map(|holder| holder.lock) {
            self.master(Event::Cancel { tag: NO_ANSWER, owner: Owner { node: from, holder: 0 }, lock });
            self.note_empty(key);
        }
    }

    /// Updates the list of empty trees, and releases the oldest if there are too many.
    pub(super) fn note_empty(&mut self, key: Key) {
        self.forget_spot(key);
        let key = key.root();
        let Some(tree) = self.trees.get_mut(&key) else { return };
        let goes = tree.moving.is_some() || tree.handed.is_some() || tree.taken_from.is_some();
        let is_empty = tree.spots == 0 && !tree.is_leaving && !goes;
        match (is_empty, tree.empty_since) {
            (true, None) => {
                self.last_idle += 1;
                tree.empty_since = Some(self.last_idle);
                let trees = &self.trees;
                self.empty.enter(self.last_idle, key, |number, key| Self::is_empty_since(trees, number, key));
            }
            (false, Some(_)) => {
                tree.empty_since = None;
                self.empty.leave();
            }
            _ => {}
        }
        while self.empty.len() > self.config.trees_idle_max {
            let trees = &self.trees;
            let oldest = self.empty.oldest(|number, key| Self::is_empty_since(trees, number, key), |_| true);
            let Some(key) = oldest else { return };
            self.leave(key);
        }
    }

    /// Removes a tree's record from this master.
    pub(super) fn remove_tree(&mut self, key: &Key) -> Option<Tree> {
        let tree = self.trees.remove(key)?;
        if tree.empty_since.is_some() {
            self.empty.leave();
        }
        Some(tree)
    }

    fn is_empty_since(trees: &Hashed<Key, Tree>, number: u64, key: &Key) -> bool {
        trees.get(key).is_some_and(|tree| tree.empty_since == Some(number))
    }

    /// Sends `Release`, so that the directory removes the tree's entry.
    pub(super) fn leave(&mut self, key: Key) {
        let Some(tree) = self.trees.get_mut(&key) else { return };
        tree.is_leaving = true;
        tree.left_in = self.cluster.era();
        if tree.empty_since.take().is_some() {
            self.empty.leave();
        }
        let floor = self.table.last_token();
        if let Some(to) = self.cluster.owner(partition(&key)) {
            self.post(to, Message::Release { key, floor });
        }
    }

    /// Drops a tree whose entry the directory has removed.
    pub(super) fn released(&mut self, key: Key) {
        if self.trees.get(&key).is_none_or(|tree| !tree.is_leaving) {
            return;
        }
        let waiting = self.remove_tree(&key).map(|tree| tree.waiting).unwrap_or_default();
        for (from, ask) in waiting {
            self.post(from, Message::NotMaster { tag: ask.tag, key: ask.key });
        }
    }

    /// The directory has made this node the master.
    pub(super) fn become_master(&mut self, key: Key, floor: u64) {
        if !sings!(self, TokensGoBack) {
            self.lift(floor);
        }
        self.trees.or_default(key.root());
        self.forget_hand(key.root());
        self.note_empty(key);
        self.ask_myself(key);
        self.ask_myself_scoped(key);
    }
}
