//! The master role: one table of locks, owned by nodes, for all trees that this node masters.
//!
//! ```text
//!   (none) --Yours, recovery--> serving --empty and evicted--> releasing --Released--> (none)
//!                                                                 |  requests wait, then get NotMaster (also if the partition moves)
//! ```
//!
//! Invariant: a resource's `holders` are the nodes that have a lock on it in the master table, one lock each.

mod callbacks;
mod master_resources;

use super::Node;
use super::remaster::TreeMove;
use super::request_counts::RequestCounts;
use super::scoped::ScopedHolder;
use super::small_map::SmallMap;
use super::values::PendingValueRead;
use crate::event::{Convert, Effect, Event, Grant, LockId, Owner, Refusal, Request, Transaction, Unlock};
use crate::flags::Flags;
use crate::message::{Key, LockRelease, LockRequest, Message};
use crate::mode::Mode;
use crate::policy::Scope;
use base::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The tag of operations that need no reply. Request tags are larger.
pub const NO_REPLY: u64 = 0;

/// The master's record of one node's lock on a resource.
#[derive(Clone, Copy, Debug)]
pub struct NodeLock {
    pub lock: LockId,
    /// The tag of the node's last request.
    pub tag: u64,
    pub mode: Option<Mode>,
    /// The mode that the node waits for, and whether the request is a trylock.
    pub wants: Option<(Mode, bool)>,
    /// The lock belongs to the node's previous incarnation and has not been reclaimed.
    pub is_frozen: bool,
}

/// The master's state for one resource tree.
#[derive(Clone, Debug, Default)]
pub struct MasterTreeState {
    /// The number of the tree's resources that have locks or requests.
    pub resource_count: u32,
    pub is_releasing: bool,
    /// The membership era in which `Release` was sent to the directory.
    pub release_era: Epoch,
    /// Requests that wait for a release or a move of the resource tree to finish.
    pub waiting: Vec<(NodeId, LockRequest)>,
    pub empty_since: Option<u64>,
    pub request_counts: RequestCounts,
    pub moving: Option<TreeMove>,
    /// Set once the resource tree was sent to a new master. None of its locks remain here.
    pub transferred: Option<TransferTarget>,
    /// The old master, until the directory has confirmed the move.
    pub taken_from: Option<NodeId>,
}

/// The new master of a transferred resource tree.
#[derive(Clone, Copy, Debug)]
pub struct TransferTarget {
    pub to: NodeId,
    /// The membership era in which the new master's incarnation ended, if it has. Only the lock holders then know what it granted, so
    /// the directory node must be told to rebuild the tree.
    pub ended: Option<Epoch>,
}

/// The master's state for one resource. It exists while it has locks or requests.
#[derive(Clone, Debug, Default)]
pub struct MasterResource {
    pub holders: SmallMap<NodeId, NodeLock>,
    /// Requests that arrived before the `Drop` message that their node had sent earlier.
    pub early_requests: SmallMap<NodeId, LockRequest>,
    /// Requests that wait for the value block to be fetched from its writer.
    pub readers: Vec<PendingValueRead>,
    /// Scoped (bit-set or range) locks, by node and by id in that node's local table.
    pub scoped: BTreeMap<(NodeId, LockId), ScopedHolder>,
}

fn owner(node: NodeId) -> Owner {
    Owner { node, holder: 0 }
}

impl Node {
    /// Handles a node's lock request.
    pub(super) fn on_request(&mut self, from: NodeId, ask: LockRequest) {
        let is_held = self.awaits_fencing(&ask.key);
        let Some(tree) = self.trees.get_mut(&ask.key.root()) else {
            return self.send(from, Message::NotMaster { tag: ask.tag, key: ask.key });
        };
        if let Some(TransferTarget { to, ended: None }) = tree.transferred {
            return self.forward_request(to, from, ask);
        }
        if tree.is_releasing || tree.transferred.is_some() || tree.moving.is_some() {
            return tree.waiting.push((from, ask));
        }
        if is_held {
            return self.recovery.defer_guarded(from, ask);
        }
        if let Some(scoped) = ask.scoped {
            self.on_scoped_request(from, &ask, &scoped);
            return self.count_request(from, ask.key);
        }
        if self.is_duplicate(from, &ask) {
            return;
        }
        // A node has one outstanding request per resource, so this request replaces any earlier one.
        if let Some(resource) = self.master_resources.get_mut(&ask.key) {
            resource.early_requests.remove(&from);
            resource.readers.retain(|reader| reader.from != from);
        }
        let mut holder = self.holder(&ask.key, from);
        if let Some(NodeLock { lock, wants: Some(_), .. }) = holder {
            // The node still has an earlier request queued, a duplicate from a resend around a view change. Cancel it.
            self.apply_at_master(Event::Cancel { tag: NO_REPLY, owner: owner(from), lock });
            holder = self.holder(&ask.key, from);
        }
        if let Some(resource) = self.master_resources.get_mut(&ask.key)
            && holder.is_some_and(|holder| ask.holds != Some(holder.lock))
        {
            resource.early_requests.insert(from, ask);
            return;
        }
        if ask.reads && self.fetch_first(from, ask) {
            return;
        }
        let others =
            self.master_resources.get(&ask.key).into_iter().flat_map(|resource| resource.holders.values());
        let is_contended = others.into_iter().any(|holder| holder.wants.is_some());
        match holder {
            Some(holder) => self.convert_node_lock(from, holder, &ask),
            None => {
                let request = self.node_lock_request(from, ask.tag, ask.key, ask.mode);
                self.apply_at_resource(Some(ask.key), Event::Request(request));
            }
        }
        if ask.tries {
            self.recall_for_trylock(from, &ask, is_contended);
        }
        self.update_empty(ask.key);
        self.count_request(from, ask.key);
    }

    /// True if this request or a later one of the node was already seen, as after a resend around a view change. A reader may
    /// repeat its request: the value is fetched again.
    fn is_duplicate(&self, from: NodeId, request: &LockRequest) -> bool {
        let Some(resource) = self.master_resources.get(&request.key) else { return false };
        let mut later =
            resource.readers.iter().filter(|reader| reader.from == from).map(|reader| reader.request.tag);
        let is_ahead = resource.early_requests.get(&from).is_some_and(|later| later.tag > request.tag);
        let is_held = resource.holders.get(&from).is_some_and(|holder| holder.tag >= request.tag);
        is_ahead || is_held || later.any(|tag| tag > request.tag)
    }

    fn convert_node_lock(&mut self, from: NodeId, holder: NodeLock, request: &LockRequest) {
        if let Some(held) =
            self.master_resources.get_mut(&request.key).and_then(|resource| resource.holders.get_mut(&from))
        {
            held.tag = request.tag;
        }
        self.apply_at_master(Event::Convert(Convert {
            tag: request.tag,
            owner: owner(from),
            lock: holder.lock,
            mode: request.mode,
            scope: None,
            // Two nodes converting at once are not deadlocked if they can release their cached locks. Only their local owners can
            // deadlock, and the detector sees those waits.
            flags: Flags::NODLCKWT,
            value: None,
            deadline: None,
        }));
    }

    /// Builds the master table's request for a node's lock.
    pub(super) fn node_lock_request(&self, node: NodeId, tag: u64, key: Key, mode: Mode) -> Request {
        let is_guarded = self.guards(key.lockspace);
        let (lockspace, name) = key.flat();
        Request {
            tag,
            owner: owner(node),
            transaction: Transaction(0),
            lockspace,
            parent: None,
            name,
            mode,
            scope: Scope::Plain,
            flags: if is_guarded { Flags::GUARD } else { Flags::NONE },
            deadline: None,
        }
    }

    /// Sends callbacks for a queued trylock. It waits only for holders that may be merely caching their lock, never behind
    /// another waiter.
    fn recall_for_trylock(&mut self, from: NodeId, request: &LockRequest, is_contended: bool) {
        let Some(resource) = self.master_resources.get_mut(&request.key) else { return };
        let Some(holder) = resource.holders.get_mut(&from).filter(|holder| holder.wants.is_some()) else {
            return;
        };
        holder.wants = Some((request.mode, true));
        if is_contended {
            return self.cancel_trylock(request.key, from);
        }
        let in_the_way = |(node, holder): (&NodeId, &NodeLock)| {
            let blocks = *node != from && holder.mode.is_some_and(|mode| !mode.goes_with(request.mode));
            blocks.then_some((*node, holder.lock))
        };
        let blockers: Vec<_> = resource.holders.iter().filter_map(in_the_way).collect();
        for (node, lock) in blockers {
            self.send(
                node,
                Message::Callback {
                    key: request.key,
                    lock,
                    mode: request.mode,
                    scope: Scope::Plain,
                    tries: true,
                },
            );
        }
        self.deny_stalled_trylocks(request.key);
    }

    pub(super) fn cancel_trylock(&mut self, key: Key, node: NodeId) {
        let Some(lock) = self.holder(&key, node).map(|holder| holder.lock) else { return };
        self.apply_at_master(Event::Cancel { tag: NO_REPLY, owner: owner(node), lock });
    }

    /// Handles `InUse`: a holder cannot release now, so the trylocks that it blocks fail.
    pub(super) fn on_in_use(&mut self, from: NodeId, key: Key, mode: Mode) {
        if self.trees.get(&key.root()).is_some_and(|tree| tree.moving.is_some()) {
            // The resource tree is moving to another master; the trylock is resent afterwards.
            return;
        }
        let Some(resource) = self.master_resources.get(&key) else { return };
        let blocks = resource.holders.get(&from).and_then(|holder| holder.mode);
        if blocks.is_none_or(|held| held.goes_with(mode)) {
            return;
        }
        let trying = resource.holders.iter().filter(|(_, holder)| holder.wants == Some((mode, true)));
        for node in trying.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.cancel_trylock(key, node);
        }
    }

    /// Handles a node's release or down-conversion.
    pub(super) fn on_lock_release(&mut self, from: NodeId, drop: &LockRelease) {
        if self.defer_if_moving(from, &drop.key, Message::Drop(*drop)) {
            return;
        }
        self.apply_at_master(Event::Floor(drop.floor));
        if self.scoped_locks.contains_key(&drop.lock) {
            return self.on_scoped_release(from, drop);
        }
        let holder = self.holder(&drop.key, from);
        // Ignore a release of an unknown lock, or of one frozen by its node's daemon restart: the new daemon does not know that lock's id yet.
        if holder.is_none_or(|holder| holder.lock != drop.lock || holder.is_frozen) {
            return;
        }
        let (value, flags) = match drop.value {
            None => (None, Flags::NONE),
            Some((bytes, true)) => (Some(bytes), Flags::VALBLK),
            Some((bytes, false)) => (Some(bytes), Flags::IVVALBLK),
        };
        let (tag, owner, lock) = (NO_REPLY, owner(from), drop.lock);
        match drop.mode {
            Some(mode) => {
                let (scope, deadline) = (None, None);
                self.apply_at_master(Event::Convert(Convert {
                    tag,
                    owner,
                    lock,
                    mode,
                    scope,
                    flags,
                    value,
                    deadline,
                }));
            }
            None => {
                let flags = flags | Flags::FORCEUNLOCK;
                self.apply_at_master(Event::Unlock(Unlock { tag, owner, lock, flags, value }));
            }
        }
        if let Some(request) = self
            .master_resources
            .get_mut(&drop.key)
            .and_then(|resource| resource.early_requests.remove(&from))
        {
            self.on_request(from, request);
        }
        self.release_readers(drop.key);
        self.update_empty(drop.key);
    }

    /// Applies an event to the master table and handles its effects.
    pub(super) fn apply_at_master(&mut self, event: Event) {
        // Look up the resource first: the event may remove the lock.
        let about = match &event {
            Event::Convert(Convert { lock, .. })
            | Event::Unlock(Unlock { lock, .. })
            | Event::Cancel { lock, .. }
            | Event::Victim { lock, .. } => {
                let scoped = self.scoped_locks.get(lock).map(|(key, ..)| *key);
                self.node_lock_keys.get(lock).copied().or(scoped)
            }
            _ => None,
        };
        self.apply_at_resource(about, event);
    }

    fn apply_at_resource(&mut self, about: Option<Key>, event: Event) {
        let moves = |key: &Key| self.trees.get(&key.root()).is_some_and(|tree| tree.moving.is_some());
        if matches!(event, Event::Victim { .. }) && about.as_ref().is_some_and(moves) {
            // The resource tree is moving to another master; the deadlock detector will find the cycle again afterwards.
            return;
        }
        let mut effects = std::mem::take(&mut self.master_scratch);
        self.master_table.handle(self.now, event, &mut effects);
        let mut given_up = BTreeSet::new();
        for effect in effects.drain(..) {
            if let Some(lock) = effect.completed_lock() {
                self.untrack_master_wait(lock);
            }
            if let Effect::Refused { lock: Some(lock), .. } | Effect::Purged { lock, tag: Some(_), .. } =
                effect
            {
                given_up.extend(self.node_lock_keys.get(&lock));
            }
            self.on_master_effect(&event, about, effect);
        }
        self.master_scratch = effects;
        for key in given_up {
            self.withdraw_callbacks(key);
        }
    }

    pub(super) fn on_master_effect(&mut self, event: &Event, about: Option<Key>, effect: Effect) {
        if self.on_scoped_master_effect(event, &effect) {
            return;
        }
        match effect {
            Effect::Queued { tag, lock, owner } => {
                self.track_master_wait(lock);
                let Some(key) = self.key_of(about, lock) else { return };
                let wants = self.wanted_mode(event).map(|mode| (mode, false));
                self.record_holder(key, owner.node, lock, Some(tag)).wants = wants;
                self.send(owner.node, Message::Queued { tag, key });
            }
            Effect::Granted(grant) => self.on_master_grant(about, &grant),
            Effect::Refused { tag, lock, owner, mode, why } => {
                let by_lock = lock.and_then(|lock| self.node_lock_keys.get(&lock).copied());
                let Some(key) = by_lock.or(about) else { return };
                let (mut tried, mut is_frozen) = (false, false);
                if let Some(holder) =
                    self.master_resources.get_mut(&key).and_then(|s| s.holders.get_mut(&owner.node))
                {
                    tried = holder.wants.take().is_some_and(|(_, tries)| tries);
                    is_frozen = holder.is_frozen;
                }
                if let Some(lock) = lock.filter(|_| mode.is_none()) {
                    self.forget_holder(key, owner.node, lock);
                }
                let why = if tried && why == Refusal::Cancelled { Refusal::Again } else { why };
                // A frozen lock gets no reply, because the daemon incarnation that requested it has ended.
                if tag != NO_REPLY && !is_frozen {
                    self.send(owner.node, Message::Denied { tag, key, why });
                }
            }
            // A cancel is done; the refusal of the cancelled request follows.
            Effect::Done { .. } if matches!(event, Event::Cancel { .. }) => {}
            Effect::Done { lock, owner, .. } | Effect::Purged { lock, owner, .. } => {
                let Some(key) = self.node_lock_keys.get(&lock).copied() else { return };
                if self.master_table.place_of(lock).is_none() {
                    self.forget_holder(key, owner.node, lock);
                    self.update_empty(key);
                }
            }
            Effect::Blocking { lock, owner, .. } => {
                let Some(key) = self.node_lock_keys.get(&lock).copied() else { return };
                self.send_callback(key, owner.node, lock);
            }
        }
    }

    fn on_master_grant(&mut self, about: Option<Key>, grant: &Grant) {
        let Some(key) = self.key_of(about, grant.lock) else { return };
        let node = grant.owner.node;
        let holder = self.record_holder(key, node, grant.lock, None);
        holder.mode = Some(grant.mode);
        if grant.tag == NO_REPLY {
            return;
        }
        holder.wants = None;
        holder.tag = grant.tag;
        let (lockspace, name) = key.flat();
        let Some(value) = self.master_table.value(lockspace, name) else { return };
        let Grant { tag, lock, mode, scope, token, .. } = *grant;
        self.send(node, Message::Granted { tag, key, lock, mode, scope, token, value });
    }
}
