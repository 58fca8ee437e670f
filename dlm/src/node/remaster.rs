//! Remastering: a tree moves to the node that requests it most.
//!
//! ```text
//!  master M                                          holders H                  new master T           directory D
//!  counts requests; one node dominates for long
//!  freezes: defers requests and releases   --Moving--> no master known
//!                                          <--Noted--- (nothing more is sent)
//!  all acknowledged: sends its locks ----------------------------------Tree----> restores them
//!  forwards late requests to T                       <--Moved------------------- serves     --Took--> T is the master
//!                             <----------------------------------Taken---------- <--Confirmed--------
//!  forgets the tree           -----------------------------------Noted--------->
//! ```
//!
//! Invariants: a tree's state is at M, in transit, or at T. M lists the transfer in each recovery report until D has recorded T.
//! M notifies every holder before it sends the tree, and a holder reports its locks if M or T dies. M grants nothing after
//! `Moving`, so it sends exactly what the holders have. A new era aborts every move that has not reached `Tree`.

mod receiving;

use super::Node;
use super::asks::Asks;
use super::master::Hand;
use super::master::Spot;
use crate::event::{Event, LockId, Unlock};
use crate::flags::Flags;
use crate::message::{Copy, Drop, Key, Message, Placed, ScopedCopy};
use crate::resource::Value;
use base::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The move id in a `Noted` by which the old master reports that it has forgotten the tree.
const FORGOTTEN: u64 = 0;
/// Maximum entries per message.
const TREE_MAX: usize = 16_000;

/// A move that waits for the holders to acknowledge `Moving`.
#[derive(Clone, Debug)]
pub struct Move {
    to: NodeId,
    number: u64,
    nodes: BTreeSet<NodeId>,
    missing: BTreeSet<NodeId>,
    aside: Vec<(NodeId, Message)>,
}

/// The locks of a tree in transit.
#[derive(Clone, Debug, Default)]
pub struct Cargo {
    pub tokens: Vec<(NodeId, Copy)>,
    pub scoped: Vec<(NodeId, ScopedCopy)>,
}

/// A tree's state taken out of the old master's table, before it is split into messages.
#[derive(Default)]
struct Load {
    tokens: BTreeMap<LockId, (NodeId, Copy)>,
    scoped: BTreeMap<LockId, (NodeId, ScopedCopy)>,
    values: BTreeMap<Key, Value>,
    floor: u64,
}

impl Load {
    fn take_value(&mut self, key: Key, value: Option<([u8; 32], bool)>) {
        let (Some((bytes, is_valid)), Some(held)) = (value, self.values.get_mut(&key)) else { return };
        let bytes = if is_valid { bytes } else { held.bytes };
        *held = Value { bytes, is_valid, serial: held.serial + 1 };
    }

    /// Applies a release that a holder sent before it learnt of the move.
    fn drop(&mut self, drop: &Drop) {
        self.floor = self.floor.max(drop.floor);
        if !self.tokens.contains_key(&drop.lock) && !self.scoped.contains_key(&drop.lock) {
            return;
        }
        self.take_value(drop.key, drop.value);
        let Some(mode) = drop.mode else {
            self.tokens.remove(&drop.lock);
            self.scoped.remove(&drop.lock);
            return;
        };
        if let Some((_, copy)) = self.tokens.get_mut(&drop.lock) {
            copy.mode = mode;
        }
        if let Some((_, copy)) = self.scoped.get_mut(&drop.lock) {
            (copy.mode, copy.scope) = (mode, drop.scope.unwrap_or(copy.scope));
        }
    }
}

impl Node {
    /// The number of trees remastered to this node.
    pub fn trees_taken(&self) -> u64 {
        self.trees_taken
    }

    /// Counts a request, and starts a move if one node dominates the tree.
    pub(super) fn count_ask(&mut self, from: NodeId, key: Key) {
        let (now, rule, me) = (self.now, self.config.remaster, self.me());
        let root = key.root();
        let Some(tree) = self.trees.get_mut(&root) else { return };
        let Some(to) = tree.asks.count(now, from, &rule).filter(|to| *to != me) else { return };
        let is_free =
            self.restart.is_over() && !tree.is_leaving && tree.moving.is_none() && tree.taken_from.is_none();
        // No move while a dead node's lease is pending: its expiry could grant locks during the move.
        if is_free && self.recovery.held_until().is_none() && self.cluster.is_live(to) {
            self.begin_move(root, to);
        }
    }

    fn begin_move(&mut self, root: Key, to: NodeId) {
        self.last_fetch += 1;
        let number = self.last_fetch;
        let spots = self.spots_of(root);
        let mut nodes = BTreeSet::new();
        for (_, spot) in spots {
            nodes.extend(spot.holders.keys().chain(spot.ahead.keys()));
            nodes.extend(spot.readers.iter().map(|reader| reader.from));
            nodes.extend(spot.scoped.keys().map(|(node, _)| node));
        }
        for node in &nodes {
            self.post(*node, Message::Moving { key: root, to, number });
        }
        if let Some(tree) = self.trees.get_mut(&root) {
            let missing = nodes.clone();
            tree.moving = Some(Move { to, number, nodes, missing, aside: Vec::new() });
        }
        self.hand_over_if_noted(root);
    }

    /// Defers a holder's message if its tree is moving, since nothing may be granted then. Returns true if deferred.
    pub(super) fn put_aside(&mut self, from: NodeId, key: &Key, message: Message) -> bool {
        let Some(tree) = self.trees.get_mut(&key.root()) else { return false };
        let Some(moving) = &mut tree.moving else { return false };
        moving.aside.push((from, message));
        true
    }

    /// Handles `Moving`: this node's locks on the tree have no master until `Moved` arrives.
    pub(super) fn note_move(&mut self, from: NodeId, root: Key, to: NodeId, number: u64) {
        for key in self.tokens.of_tree(root) {
            let Some(token) = self.tokens.get_mut(&key) else { continue };
            if token.master == Some(from) {
                // If the move is aborted, the master resends its callbacks.
                (token.master, token.lock) = (None, None);
                token.moving = Some((from, to));
            }
            if let Some(asked) = token.asked.as_mut().filter(|asked| asked.to == Some(from)) {
                (asked.to, asked.is_cancelled) = (None, false);
            }
        }
        self.note_scoped_move(from, root, to);
        self.post(from, Message::Noted { key: root, number });
    }

    pub(super) fn noted(&mut self, from: NodeId, root: Key, number: u64) {
        let Some(tree) = self.trees.get_mut(&root) else { return };
        if number == FORGOTTEN {
            tree.taken_from.take_if(|former| *former == from);
            return self.note_empty(root);
        }
        if let Some(moving) = tree.moving.as_mut().filter(|moving| moving.number == number) {
            moving.missing.remove(&from);
            self.hand_over_if_noted(root);
        }
    }

    fn hand_over_if_noted(&mut self, root: Key) {
        let Some(tree) = self.trees.get_mut(&root) else { return };
        let Some(moving) = tree.moving.take_if(|moving| moving.missing.is_empty()) else { return };
        let to = moving.to;
        tree.handed = Some(Hand { to, ended: None });
        let waiting = std::mem::take(&mut tree.waiting);
        let mut load = self.unload(root);
        for (_, message) in &moving.aside {
            match message {
                Message::Drop(drop) => load.drop(drop),
                Message::Fetched { key, value, .. } => load.take_value(*key, *value),
                _ => {}
            }
        }
        self.send_tree(root, to, moving.nodes.iter().copied().collect(), load);
        // Holders resend their requests anyway once they know the new master.
        for (from, ask) in waiting.into_iter().filter(|(from, _)| !moving.nodes.contains(from)) {
            self.post(from, Message::NotMaster { tag: ask.tag, key: ask.key });
        }
    }

    pub(super) fn is_handed(&self, key: &Key) -> bool {
        self.trees.get(&key.root()).is_some_and(|tree| tree.handed.is_some())
    }

    /// Forwards to the new master a request that the directory sent here.
    pub(super) fn pass_on(&mut self, to: NodeId, from: NodeId, ask: crate::message::Ask) {
        if let Some(life) = self.cluster.life(from) {
            self.post(to, Message::Forward { from, life, ask });
        }
    }

    /// Removes a tree's locks and values from the master table and returns them.
    fn unload(&mut self, root: Key) -> Load {
        let mut load = Load { floor: self.table.last_token(), ..Load::default() };
        for key in self.spots.of_tree(root) {
            let Some(spot) = self.spots.remove(&key) else { continue };
            let (space, name) = key.flat();
            let value = self.table.value(space, name).unwrap_or(Value::NEW);
            load.values.insert(key, value);
            for (node, holder) in spot.holders.iter() {
                let copy = holder.mode.map(|mode| (*node, Copy { key, mode, value }));
                load.tokens.extend(copy.map(|copy| (holder.lock, copy)));
            }
            for ((node, name), holder) in &spot.scoped {
                let copy = self.scoped_copy(key, *name, holder.lock, value);
                load.scoped.extend(copy.map(|copy| (holder.lock, (*node, copy))));
            }
            // Erase only after copying, because removing a lock can grant its waiters.
            let tokens = spot.holders.values().map(|holder| holder.lock);
            for lock in tokens.chain(spot.scoped.values().map(|holder| holder.lock)) {
                self.token_locks.remove(&lock);
                self.scoped_locks.remove(&lock);
                self.erase(lock);
            }
        }
        if let Some(tree) = self.trees.get_mut(&root) {
            tree.spots = 0;
        }
        load
    }

    /// Removes a lock and discards the effects. Any waiter that this grants is erased too.
    fn erase(&mut self, lock: LockId) {
        let Some(owner) = self.table.owner_of(lock) else { return };
        let (tag, flags, value) = (0, Flags::FORCEUNLOCK, None);
        self.table.handle(
            self.now,
            Event::Unlock(Unlock { tag, owner, lock, flags, value }),
            &mut Vec::new(),
        );
        self.token_may_wait_no_more(lock);
    }

    fn send_tree(&mut self, root: Key, to: NodeId, nodes: Vec<NodeId>, load: Load) {
        let Load { tokens, scoped, mut values, floor } = load;
        let with_value = |(node, mut copy): (NodeId, Copy)| {
            copy.value = values.get(&copy.key).copied().unwrap_or(copy.value);
            (node, copy)
        };
        let tokens: Vec<_> = tokens.into_values().map(with_value).collect();
        let mut scoped: Vec<_> = scoped.into_values().collect();
        for (_, copy) in &mut scoped {
            copy.value = values.remove(&copy.key).unwrap_or(copy.value);
            values.insert(copy.key, copy.value);
        }
        let key = root;
        for part in tokens.chunks(TREE_MAX) {
            let (tokens, scoped, nodes) = (part.to_vec(), Vec::new(), Vec::new());
            self.post(to, Message::Tree { key, tokens, scoped, nodes, floor, more: true });
        }
        for part in scoped.chunks(TREE_MAX) {
            let (tokens, scoped, nodes) = (Vec::new(), part.to_vec(), Vec::new());
            self.post(to, Message::Tree { key, tokens, scoped, nodes, floor, more: true });
        }
        let (tokens, scoped) = (Vec::new(), Vec::new());
        self.post(to, Message::Tree { key, tokens, scoped, nodes, floor, more: false });
    }

    /// Buffers one part of an incoming tree.
    pub(super) fn tree_comes(&mut self, from: NodeId, root: Key, part: Cargo, floor: u64) {
        self.lift(floor);
        let cargo = self.arriving.entry((from, root)).or_default();
        cargo.tokens.extend(part.tokens);
        cargo.scoped.extend(part.scoped);
    }

    /// Installs a fully received tree and becomes its master.
    pub(super) fn take_over(&mut self, from: NodeId, root: Key, era: Epoch, nodes: &[NodeId]) {
        let cargo = self.arriving.remove(&(from, root)).unwrap_or_default();
        self.trees_taken += 1;
        let asks = Asks::resting_until(self.now + self.config.remaster.rests);
        self.forget_hand(root);
        let tree = self.trees.or_default(root);
        tree.taken_from = Some(from);
        tree.asks = asks;
        let mut tokens: BTreeMap<NodeId, Vec<(Key, LockId)>> = BTreeMap::new();
        for (node, copy) in &cargo.tokens {
            self.place_token(*node, copy, &mut tokens);
            self.set_master_value(copy.key, copy.value);
        }
        for key in self.spots.of_tree(root) {
            self.freeze_cargo(key, era);
        }
        let mut scoped: BTreeMap<NodeId, Vec<Placed>> = BTreeMap::new();
        for (node, copy) in &cargo.scoped {
            let placed = self.place_scoped(*node, copy, copy.mode);
            scoped.entry(*node).or_default().extend(placed);
            self.set_master_value(copy.key, copy.value);
        }
        for node in nodes {
            let (tokens, scoped) = (tokens.remove(node), scoped.remove(node));
            self.say_moved(*node, root, tokens.unwrap_or_default(), scoped.unwrap_or_default());
        }
        self.say_took(root);
        // A holder may have died since the tree was sent.
        self.purge_strangers(root);
    }

    fn purge_strangers(&mut self, root: Key) {
        let spots = self.spots_of(root);
        let nodes = spots.flat_map(|(_, spot)| spot.holders.keys().chain(spot.scoped.keys().map(|(n, _)| n)));
        let strangers: BTreeSet<NodeId> =
            nodes.copied().filter(|node| !self.cluster.is_live(*node)).collect();
        for node in strangers {
            self.purge_dead(node);
        }
    }

    pub(super) fn say_took(&mut self, root: Key) {
        if let Some(owner) = self.cluster.owner(super::partition(&root)) {
            self.post(owner, Message::Took { key: root });
        }
    }

    fn say_moved(&mut self, node: NodeId, root: Key, tokens: Vec<(Key, LockId)>, scoped: Vec<Placed>) {
        let key = root;
        for part in tokens.chunks(TREE_MAX) {
            let (tokens, scoped) = (part.to_vec(), Vec::new());
            self.post(node, Message::Moved { key, tokens, scoped, more: true });
        }
        for part in scoped.chunks(TREE_MAX) {
            let (tokens, scoped) = (Vec::new(), part.to_vec());
            self.post(node, Message::Moved { key, tokens, scoped, more: true });
        }
        let (tokens, scoped) = (Vec::new(), Vec::new());
        self.post(node, Message::Moved { key, tokens, scoped, more: false });
    }

    /// At a new era, aborts the moves whose tree was not sent. Runs before dead nodes are purged, so that `Moved` precedes the
    /// resulting grants.
    pub(super) fn end_moves(&mut self) {
        let (mut aside, mut asks) = (Vec::new(), Vec::new());
        for root in self.trees.keys_that(|_, tree| tree.moving.is_some()) {
            let Some(tree) = self.trees.get_mut(&root) else { continue };
            let Some(moving) = tree.moving.take() else { continue };
            let waiting = std::mem::take(&mut tree.waiting);
            tree.asks = Asks::default();
            for node in &moving.nodes {
                let (tokens, scoped) = self.locks_of(*node, root);
                self.say_moved(*node, root, tokens, scoped);
            }
            for key in self.spots.of_tree(root) {
                self.call_again(key);
            }
            aside.extend(moving.aside);
            asks.extend(waiting);
        }
        // Releases first: a node sent its release before its request, and the release carries the value block.
        for (from, message) in aside {
            match message {
                Message::Drop(drop) => self.dropped(from, &drop),
                Message::Fetched { key, number, value } => self.fetched(from, key, number, value),
                Message::Cancel { tag, key } => self.cancel_ask(from, tag, key),
                _ => {}
            }
        }
        for (from, ask) in asks {
            self.asked(from, ask);
        }
    }

    /// The master's records of a tree's resources, in key order.
    fn spots_of(&self, root: Key) -> impl Iterator<Item = (Key, &Spot)> {
        self.spots.of_tree(root).into_iter().filter_map(|key| Some((key, self.spots.get(&key)?)))
    }

    /// One node's granted locks on a tree, with their ids in the master table.
    fn locks_of(&self, node: NodeId, root: Key) -> (Vec<(Key, LockId)>, Vec<Placed>) {
        let (mut tokens, mut scoped) = (Vec::new(), Vec::new());
        for (key, spot) in self.spots_of(root) {
            let holder = spot.holders.get(&node).filter(|holder| holder.mode.is_some());
            tokens.extend(holder.map(|holder| (key, holder.lock)));
            for ((_, lock), held) in spot.scoped.iter().filter(|((at, _), _)| *at == node) {
                let placed = self.table.mode_of(held.lock).map(|mode| Placed {
                    key,
                    lock: *lock,
                    at_master: held.lock,
                    mode,
                });
                scoped.extend(placed);
            }
        }
        (tokens, scoped)
    }
}
