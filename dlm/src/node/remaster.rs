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

mod handover;

use super::Node;
use super::master::MasterResource;
use super::master::TransferTarget;
use super::request_counts::RequestCounts;
use crate::event::{Event, LockId, PurgeCause, Unlock};
use crate::flags::Flags;
use crate::message::{Key, LockRelease, LockReport, Message, ScopedLockIdUpdate, ScopedLockReport};
use crate::resource::ValueBlock;
use base::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The move id in a `Noted` by which the old master reports that it has forgotten the resource tree.
const FORGOTTEN: u64 = 0;
/// Maximum entries per message.
const TREE_MAX: usize = 16_000;

/// A move that waits for the holders to acknowledge `Moving`.
#[derive(Clone, Debug)]
pub struct TreeMove {
    to: NodeId,
    number: u64,
    nodes: BTreeSet<NodeId>,
    missing: BTreeSet<NodeId>,
    deferred: Vec<(NodeId, Message)>,
}

/// The locks of a resource tree in transit.
#[derive(Clone, Debug, Default)]
pub struct TreeTransfer {
    pub tokens: Vec<(NodeId, LockReport)>,
    pub scoped: Vec<(NodeId, ScopedLockReport)>,
}

/// A resource tree's state taken out of the old master's table, before it is split into messages.
#[derive(Default)]
struct ExtractedTree {
    tokens: BTreeMap<LockId, (NodeId, LockReport)>,
    scoped: BTreeMap<LockId, (NodeId, ScopedLockReport)>,
    values: BTreeMap<Key, ValueBlock>,
    floor: u64,
}

impl ExtractedTree {
    fn take_value(&mut self, key: Key, value: Option<([u8; 32], bool)>) {
        let (Some((bytes, is_valid)), Some(held)) = (value, self.values.get_mut(&key)) else { return };
        let bytes = if is_valid { bytes } else { held.bytes };
        *held = ValueBlock { bytes, is_valid, serial: held.serial + 1 };
    }

    /// Applies a release that a holder sent before it learnt of the move.
    fn apply_release(&mut self, drop: &LockRelease) {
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
    /// The number of resource trees remastered to this node.
    pub fn trees_taken(&self) -> u64 {
        self.trees_taken
    }

    /// Counts a request, and starts a move if one node dominates the resource tree.
    pub(super) fn count_request(&mut self, from: NodeId, key: Key) {
        let (now, rule, me) = (self.now, self.config.remaster, self.me());
        let root = key.root();
        let Some(tree) = self.trees.get_mut(&root) else { return };
        let Some(to) = tree.request_counts.count(now, from, &rule).filter(|to| *to != me) else { return };
        let is_free = self.restart.is_over()
            && !tree.is_releasing
            && tree.moving.is_none()
            && tree.taken_from.is_none();
        // Do not move the resource tree while a dead node's lease is still running: its expiry could grant locks during the move.
        if is_free && self.recovery.next_lease_expiry().is_none() && self.cluster.is_live(to) {
            self.begin_move(root, to);
        }
    }

    fn begin_move(&mut self, root: Key, to: NodeId) {
        self.last_fetch += 1;
        let number = self.last_fetch;
        let resources = self.resources_of(root);
        let mut nodes = BTreeSet::new();
        for (_, resource) in resources {
            nodes.extend(resource.holders.keys().chain(resource.early_requests.keys()));
            nodes.extend(resource.readers.iter().map(|reader| reader.from));
            nodes.extend(resource.scoped.keys().map(|(node, _)| node));
        }
        for node in &nodes {
            self.send(*node, Message::Moving { key: root, to, number });
        }
        if let Some(tree) = self.trees.get_mut(&root) {
            let missing = nodes.clone();
            tree.moving = Some(TreeMove { to, number, nodes, missing, deferred: Vec::new() });
        }
        self.transfer_if_acked(root);
    }

    /// Defers a holder's message if its resource tree is moving, since nothing may be granted then. Returns true if deferred.
    pub(super) fn defer_if_moving(&mut self, from: NodeId, key: &Key, message: Message) -> bool {
        let Some(tree) = self.trees.get_mut(&key.root()) else { return false };
        let Some(moving) = &mut tree.moving else { return false };
        moving.deferred.push((from, message));
        true
    }

    /// Handles `Moving`: this node's locks on the resource tree have no master until `Moved` arrives.
    pub(super) fn on_moving(&mut self, from: NodeId, root: Key, to: NodeId, number: u64) {
        for key in self.cached_locks.of_tree(root) {
            let Some(token) = self.cached_locks.get_mut(&key) else { continue };
            if token.master == Some(from) {
                // Forget the master during the move. If the move is aborted, that master resends its blocking callbacks.
                (token.master, token.lock) = (None, None);
                token.moving = Some((from, to));
            }
            if let Some(asked) = token.outstanding.as_mut().filter(|asked| asked.to == Some(from)) {
                (asked.to, asked.is_cancelled) = (None, false);
            }
        }
        self.on_scoped_moving(from, root, to);
        self.send(from, Message::Noted { key: root, number });
    }

    pub(super) fn on_move_ack(&mut self, from: NodeId, root: Key, number: u64) {
        let Some(tree) = self.trees.get_mut(&root) else { return };
        if number == FORGOTTEN {
            tree.taken_from.take_if(|former| *former == from);
            return self.update_empty(root);
        }
        if let Some(moving) = tree.moving.as_mut().filter(|moving| moving.number == number) {
            moving.missing.remove(&from);
            self.transfer_if_acked(root);
        }
    }

    fn transfer_if_acked(&mut self, root: Key) {
        let Some(tree) = self.trees.get_mut(&root) else { return };
        let Some(moving) = tree.moving.take_if(|moving| moving.missing.is_empty()) else { return };
        let to = moving.to;
        tree.transferred = Some(TransferTarget { to, ended: None });
        let waiting = std::mem::take(&mut tree.waiting);
        let mut load = self.extract_tree(root);
        for (_, message) in &moving.deferred {
            match message {
                Message::Drop(drop) => load.apply_release(drop),
                Message::Fetched { key, value, .. } => load.take_value(*key, *value),
                _ => {}
            }
        }
        self.send_tree(root, to, moving.nodes.iter().copied().collect(), load);
        // Reply `NotMaster` only to nodes that were not told of the move. The others resend their requests once they learn the new master.
        for (from, request) in waiting.into_iter().filter(|(from, _)| !moving.nodes.contains(from)) {
            self.send(from, Message::NotMaster { tag: request.tag, key: request.key });
        }
    }

    pub(super) fn is_transferred(&self, key: &Key) -> bool {
        self.trees.get(&key.root()).is_some_and(|tree| tree.transferred.is_some())
    }

    /// Forwards to the new master a request that the directory sent here.
    pub(super) fn forward_request(&mut self, to: NodeId, from: NodeId, request: crate::message::LockRequest) {
        if let Some(incarnation) = self.cluster.incarnation(from) {
            self.send(to, Message::Forward { from, life: incarnation, ask: request });
        }
    }

    /// Removes a resource tree's locks and values from the master table and returns them.
    fn extract_tree(&mut self, root: Key) -> ExtractedTree {
        let mut load = ExtractedTree { floor: self.master_table.last_token(), ..ExtractedTree::default() };
        for key in self.master_resources.of_tree(root) {
            let Some(resource) = self.master_resources.remove(&key) else { continue };
            let (space, name) = key.flat();
            let value = self.master_table.value(space, name).unwrap_or(ValueBlock::NEW);
            load.values.insert(key, value);
            for (node, holder) in resource.holders.iter() {
                let copy = holder.mode.map(|mode| (*node, LockReport { key, mode, value }));
                load.tokens.extend(copy.map(|copy| (holder.lock, copy)));
            }
            for ((node, name), holder) in &resource.scoped {
                let copy = self.scoped_report(key, *name, holder.lock, value);
                load.scoped.extend(copy.map(|copy| (holder.lock, (*node, copy))));
            }
            // Erase only after copying, because removing a lock can grant its waiters.
            let tokens = resource.holders.values().map(|holder| holder.lock);
            for lock in tokens.chain(resource.scoped.values().map(|holder| holder.lock)) {
                self.node_lock_keys.remove(&lock);
                self.scoped_locks.remove(&lock);
                self.erase(lock);
            }
        }
        if let Some(tree) = self.trees.get_mut(&root) {
            tree.resource_count = 0;
        }
        load
    }

    /// Removes a lock from the master table and discards the effects. A waiter granted as a result is harmless, since the caller erases it too.
    fn erase(&mut self, lock: LockId) {
        let Some(owner) = self.master_table.owner_of(lock) else { return };
        let (tag, flags, value) = (0, Flags::FORCEUNLOCK, None);
        self.master_table.handle(
            self.now,
            Event::Unlock(Unlock { tag, owner, lock, flags, value }),
            &mut Vec::new(),
        );
        self.untrack_master_wait(lock);
    }

    fn send_tree(&mut self, root: Key, to: NodeId, nodes: Vec<NodeId>, load: ExtractedTree) {
        let ExtractedTree { tokens, scoped, mut values, floor } = load;
        let with_value = |(node, mut copy): (NodeId, LockReport)| {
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
            self.send(to, Message::Tree { key, tokens, scoped, nodes, floor, more: true });
        }
        for part in scoped.chunks(TREE_MAX) {
            let (tokens, scoped, nodes) = (Vec::new(), part.to_vec(), Vec::new());
            self.send(to, Message::Tree { key, tokens, scoped, nodes, floor, more: true });
        }
        let (tokens, scoped) = (Vec::new(), Vec::new());
        self.send(to, Message::Tree { key, tokens, scoped, nodes, floor, more: false });
    }

    /// Buffers one part of an incoming resource tree.
    pub(super) fn on_tree_part(&mut self, from: NodeId, root: Key, part: TreeTransfer, floor: u64) {
        self.raise_token_floor(floor);
        let transfer = self.incoming_trees.entry((from, root)).or_default();
        transfer.tokens.extend(part.tokens);
        transfer.scoped.extend(part.scoped);
    }

    /// Installs a fully received resource tree and becomes its master.
    pub(super) fn take_over(&mut self, from: NodeId, root: Key, era: Epoch, nodes: &[NodeId]) {
        let transfer = self.incoming_trees.remove(&(from, root)).unwrap_or_default();
        self.trees_taken += 1;
        let asks = RequestCounts::with_cooldown(self.now + self.config.remaster.rests);
        self.forget_transfer(root);
        let tree = self.trees.or_default(root);
        tree.taken_from = Some(from);
        tree.request_counts = asks;
        let mut tokens: BTreeMap<NodeId, Vec<(Key, LockId)>> = BTreeMap::new();
        for (node, copy) in &transfer.tokens {
            self.restore_node_lock(*node, copy, &mut tokens);
            self.set_master_value(copy.key, copy.value);
        }
        for key in self.master_resources.of_tree(root) {
            self.freeze_transferred(key, era);
        }
        let mut scoped: BTreeMap<NodeId, Vec<ScopedLockIdUpdate>> = BTreeMap::new();
        for (node, copy) in &transfer.scoped {
            let placed = self.restore_scoped(*node, copy, copy.mode);
            scoped.entry(*node).or_default().extend(placed);
            self.set_master_value(copy.key, copy.value);
        }
        for node in nodes {
            let (tokens, scoped) = (tokens.remove(node), scoped.remove(node));
            if !self.has_restarted_since(*node, era) {
                self.send_moved(*node, root, tokens.unwrap_or_default(), scoped.unwrap_or_default());
                continue;
            }
            // The new run would release ids that it does not know, although a client may yet reclaim those locks. So
            // it gets none, and the scoped locks, which ended with the previous run, are purged here.
            for ScopedLockIdUpdate { at_master, .. } in scoped.unwrap_or_default() {
                if let Some(owner) = self.master_table.owner_of(at_master) {
                    self.apply_at_master(Event::Gone(PurgeCause::Lock(owner, at_master)));
                }
            }
        }
        self.send_took(root);
        // A holder may have died since the resource tree was sent.
        self.purge_dead_holders(root);
    }

    fn purge_dead_holders(&mut self, root: Key) {
        let resources = self.resources_of(root);
        let nodes = resources
            .flat_map(|(_, resource)| resource.holders.keys().chain(resource.scoped.keys().map(|(n, _)| n)));
        let dead_nodes: BTreeSet<NodeId> =
            nodes.copied().filter(|node| !self.cluster.is_live(*node)).collect();
        for node in dead_nodes {
            self.purge_dead(node);
        }
    }

    pub(super) fn send_took(&mut self, root: Key) {
        if let Some(owner) = self.cluster.owner(super::partition(&root)) {
            self.send(owner, Message::Took { key: root });
        }
    }

    fn send_moved(
        &mut self,
        node: NodeId,
        root: Key,
        tokens: Vec<(Key, LockId)>,
        scoped: Vec<ScopedLockIdUpdate>,
    ) {
        let key = root;
        for part in tokens.chunks(TREE_MAX) {
            let (tokens, scoped) = (part.to_vec(), Vec::new());
            self.send(node, Message::Moved { key, tokens, scoped, more: true });
        }
        for part in scoped.chunks(TREE_MAX) {
            let (tokens, scoped) = (Vec::new(), part.to_vec());
            self.send(node, Message::Moved { key, tokens, scoped, more: true });
        }
        let (tokens, scoped) = (Vec::new(), Vec::new());
        self.send(node, Message::Moved { key, tokens, scoped, more: false });
    }

    /// At a new membership era, aborts the moves whose resource tree was not sent. Runs before dead nodes are purged, so that `Moved`
    /// precedes the resulting grants.
    pub(super) fn abort_moves(&mut self) {
        let (mut aside, mut asks) = (Vec::new(), Vec::new());
        for root in self.trees.keys_where(|_, tree| tree.moving.is_some()) {
            let Some(tree) = self.trees.get_mut(&root) else { continue };
            let Some(moving) = tree.moving.take() else { continue };
            let waiting = std::mem::take(&mut tree.waiting);
            tree.request_counts = RequestCounts::default();
            for node in &moving.nodes {
                let (tokens, scoped) = self.locks_of(*node, root);
                self.send_moved(*node, root, tokens, scoped);
            }
            for key in self.master_resources.of_tree(root) {
                self.resend_callbacks(key);
            }
            aside.extend(moving.deferred);
            asks.extend(waiting);
        }
        // Releases first: a node sent its release before its request, and the release carries the value block.
        for (from, message) in aside {
            match message {
                Message::Drop(drop) => self.on_lock_release(from, &drop),
                Message::Fetched { key, number, value } => self.on_fetched(from, key, number, value),
                Message::Cancel { tag, key } => self.on_cancel(from, tag, key),
                _ => {}
            }
        }
        for (from, request) in asks {
            self.on_request(from, request);
        }
    }

    /// The master's records of a tree's resources, in key order.
    fn resources_of(&self, root: Key) -> impl Iterator<Item = (Key, &MasterResource)> {
        self.master_resources
            .of_tree(root)
            .into_iter()
            .filter_map(|key| Some((key, self.master_resources.get(&key)?)))
    }

    /// One node's granted locks on a resource tree, with their ids in the master table.
    fn locks_of(&self, node: NodeId, root: Key) -> (Vec<(Key, LockId)>, Vec<ScopedLockIdUpdate>) {
        let (mut tokens, mut scoped) = (Vec::new(), Vec::new());
        for (key, resource) in self.resources_of(root) {
            let holder = resource.holders.get(&node).filter(|holder| holder.mode.is_some());
            tokens.extend(holder.map(|holder| (key, holder.lock)));
            for ((_, lock), held) in resource.scoped.iter().filter(|((at, _), _)| *at == node) {
                let placed = self.master_table.mode_of(held.lock).map(|mode| ScopedLockIdUpdate {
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
