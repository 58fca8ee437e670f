//! Daemon restart: the previous incarnation's locks stay frozen until the new one has reclaimed those that its clients still
//! hold.
//!
//! ```text
//!  on the restarted node                                           on every other node
//!   reclaiming --Declared--> reported --all restored--> settled     view: frozen --Declared--> thawed
//!       clients reclaim          no new request is admitted                  \---Settled--> purged
//! ```
//!
//! Invariants: a reclaimed lock has no master, and serves no new request, until it is restored. `Settled` is sent once per
//! incarnation, after the last one is restored. A frozen lock is not released, read or moved.

use super::cached_locks::proxy_mode_for;
use super::canary::has_bug;
use super::local_table::PROXY_NODE;
use super::master::NO_REPLY;
use super::recovery::REPORT_MAX;
use super::{Effect as NodeEffect, Node};
use crate::event::{Convert, Effect, Event, LockId, Owner, PurgeCause, Reclaim, Refusal, VALUE_BYTES};
use crate::flags::Flags;
use crate::message::{Key, LockRelease, LockReport, Message, ReclaimResult};
use crate::mode::Mode;
use crate::policy::{Scope, ScopeKind};
use crate::resource::ValueBlock;
use base::{Epoch, Incarnation, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The value block of a reclaimed lock if no client knows it.
const UNKNOWN: ValueBlock = ValueBlock { bytes: [0; VALUE_BYTES], serial: 0, is_valid: false };

/// The reclaim progress of this node and of restarted peers.
#[derive(Clone, Debug, Default)]
pub struct RestartState {
    /// This node's clients are reclaiming their locks.
    is_reclaiming: bool,
    is_settled: bool,
    /// Reclaimed cached locks that no master has restored yet.
    unconfirmed: BTreeSet<Key>,
    /// Nodes whose daemon restarted, and the membership era of the restart.
    restarted: BTreeMap<NodeId, Epoch>,
    /// Restarted nodes that have not sent `Settled`.
    unsettled: BTreeSet<NodeId>,
}

impl RestartState {
    /// True if no node has frozen locks from a previous incarnation.
    pub fn is_over(&self) -> bool {
        self.unsettled.is_empty()
    }
}

impl Node {
    /// Starts the reclaim phase, for clients that held locks under a previous run in this node incarnation. No report is sent
    /// before `Event::Declared`. Call before the first view.
    pub fn resume(&mut self) {
        self.restart.is_reclaiming = true;
    }

    /// True once reclaiming is over and new requests are admitted.
    pub fn is_settled(&self) -> bool {
        self.restart.is_settled
    }

    pub(super) fn is_reclaiming(&self) -> bool {
        self.restart.is_reclaiming
    }

    /// Reclaims a client's lock: grants it locally, to be confirmed by its master later.
    pub(super) fn reclaim(&mut self, declare: &Reclaim) {
        let request = declare.request;
        let admitted = match () {
            () if !self.restart.is_reclaiming => {
                Err(Refusal::Invalid("the grace period for reclaiming locks has ended"))
            }
            () if request.scope.policy() != ScopeKind::Plain => {
                Err(Refusal::Invalid("scoped locks do not survive a daemon restart"))
            }
            () => self.key_for(&request).and_then(|(key, above)| {
                self.ensure_cached_lock(key, above, &request)?;
                Ok(key)
            }),
        };
        let key = match admitted {
            Ok(key) => key,
            Err(why) => {
                let (tag, owner, lock, mode) = (request.tag, request.owner, None, None);
                return self.out.push(NodeEffect::User(Effect::Refused { tag, lock, owner, mode, why }));
            }
        };
        let had = self.cached_locks.get(&key).and_then(|token| token.mode);
        let mode = had.map_or(request.mode, |had| had.join(request.mode));
        let mode = if self.has_recovered_value(&key) { mode.join(Mode::PW) } else { mode };
        self.convert_proxy(key, proxy_mode_for(Some(mode)));
        let value = declare.value.filter(|_| request.mode >= Mode::CW);
        let before = self.users.locks_of(request.owner);
        self.apply_local(Event::Declare(Reclaim { value, ..*declare }));
        if self.users.locks_of(request.owner) == before {
            self.convert_proxy(key, proxy_mode_for(had));
            return self.update_idle(key);
        }
        let declared = self.cached_locks.get(&key).and_then(|token| token.reclaimed_value);
        let known = value.or(self.take_recovered_value(&key)).map(|bytes| ValueBlock {
            bytes,
            serial: 0,
            is_valid: true,
        });
        self.reclaim_cached_lock(key, mode, known.or(declared).unwrap_or(UNKNOWN));
    }

    /// Records a cached lock that no master has confirmed yet.
    pub(super) fn reclaim_cached_lock(&mut self, key: Key, mode: Mode, value: ValueBlock) {
        let local = self.cached_value(&key);
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        (token.mode, token.synced, token.reclaimed_value) = (Some(mode), local.serial, Some(value));
        self.restart.unconfirmed.insert(key);
    }

    /// Ends the reclaim phase and sends the recovery reports.
    pub(super) fn finish_reclaim(&mut self) {
        if !std::mem::take(&mut self.restart.is_reclaiming) {
            return;
        }
        self.reclaim_recovered_values();
        if self.cluster.era() != Epoch(0) {
            self.send_reports(self.cluster.era());
            self.announce_settled();
        }
    }

    /// Reports of the reclaimed locks that no master has restored.
    pub(super) fn reclaim_reports(&self) -> impl Iterator<Item = LockReport> {
        let copy = |key: &Key| {
            let token = self.cached_locks.get(key)?;
            Some(LockReport { key: *key, mode: token.mode?, value: token.reclaimed_value? })
        };
        self.restart.unconfirmed.iter().filter_map(copy)
    }

    /// Sends `Settled` once every reclaimed lock is restored or lost.
    pub(super) fn announce_settled(&mut self) {
        let is_ready = !self.restart.is_reclaiming && self.restart.unconfirmed.is_empty();
        if !is_ready || self.restart.is_settled || self.cluster.era() == Epoch(0) {
            return;
        }
        self.restart.is_settled = true;
        for node in self.cluster.live() {
            self.send(node, Message::Settled);
        }
    }

    /// Freezes the granted locks of a restarted node's previous incarnation, and cancels its waits.
    pub(super) fn freeze(&mut self, node: NodeId) {
        let era = self.cluster.era();
        self.restart.restarted.insert(node, era);
        self.restart.unsettled.insert(node);
        // Scoped (bit-set or range) locks belong to the daemon itself, not to its clients, so they do not survive its restart.
        let scoped = self
            .master_resources
            .entries_where(|_, resource| resource.scoped.keys().any(|(at, _)| *at == node));
        let scoped = scoped.flat_map(|(_, resource)| resource.scoped.iter());
        let locks = scoped.filter(|((at, _), _)| *at == node).map(|(_, holder)| holder.lock);
        let owners: BTreeSet<Owner> = locks.filter_map(|lock| self.master_table.owner_of(lock)).collect();
        for owner in owners {
            self.apply_at_master(Event::Gone(PurgeCause::Holder(owner)));
        }
        for key in self.master_resources.keys_where(|_, resource| resource.holders.get(&node).is_some()) {
            self.freeze_node_lock(key, node);
            self.update_empty(key);
        }
        if has_bug!(self, ThawsAtOnce) {
            self.on_settled(node);
        }
    }

    fn freeze_node_lock(&mut self, key: Key, node: NodeId) {
        let Some(holder) =
            self.master_resources.get_mut(&key).and_then(|resource| resource.holders.get_mut(&node))
        else {
            return;
        };
        (holder.is_frozen, holder.tag) = (true, NO_REPLY);
        if holder.wants.is_some() {
            let (tag, lock) = (NO_REPLY, holder.lock);
            self.apply_at_master(Event::Cancel { tag, owner: Owner { node, holder: 0 }, lock });
        }
    }

    /// True if the node's daemon restarted in an era after `era`.
    pub(super) fn has_restarted_since(&self, node: NodeId, era: Epoch) -> bool {
        self.restart.restarted.get(&node) > Some(&era)
    }

    /// Freezes the locks in a resource tree sent in `era` whose holders have restarted since.
    pub(super) fn freeze_transferred(&mut self, key: Key, era: Epoch) {
        let Some(resource) = self.master_resources.get(&key) else { return };
        let followed = resource.holders.keys().filter(|node| self.has_restarted_since(**node, era));
        for node in followed.copied().collect::<Vec<_>>() {
            self.freeze_node_lock(key, node);
            if !self.restart.unsettled.contains(&node) {
                self.purge_frozen(key, node);
            }
        }
    }

    /// Stops waiting for a restarted node that has died and will reclaim nothing.
    pub(super) fn forget_restarted(&mut self, node: NodeId) {
        self.restart.unsettled.remove(&node);
    }

    /// Handles `Settled`: purges the node's locks that are still frozen.
    pub(super) fn on_settled(&mut self, node: NodeId) {
        if !self.restart.unsettled.remove(&node) {
            return;
        }
        let is_frozen = |holder: &super::master::NodeLock| holder.is_frozen;
        for key in
            self.master_resources.keys_where(|_, resource| resource.holders.get(&node).is_some_and(is_frozen))
        {
            self.purge_frozen(key, node);
        }
    }

    fn purge_frozen(&mut self, key: Key, node: NodeId) {
        let Some(holder) = self.holder(&key, node) else { return };
        self.apply_at_master(Event::Gone(PurgeCause::Lock(Owner { node, holder: 0 }, holder.lock)));
        // The node's next lock would pass for the one whose value they wait for, although it has got no `Fetch`.
        self.release_readers(key);
        if let Some(request) =
            self.master_resources.get_mut(&key).and_then(|resource| resource.early_requests.remove(&node))
        {
            self.on_request(node, request);
        }
        self.update_empty(key);
    }

    /// At the master: handles the reclaims of a restarted daemon.
    pub(super) fn on_reclaim(&mut self, node: NodeId, incarnation: Incarnation, tokens: Vec<LockReport>) {
        if !self.cluster.is_live_incarnation(node, incarnation) {
            return;
        }
        let mut onward: BTreeMap<NodeId, Vec<LockReport>> = BTreeMap::new();
        for copy in tokens {
            match self.trees.get(&copy.key.root()).and_then(|tree| tree.transferred) {
                // If the new master has died, the directory rebuilds the resource tree and receives this reclaim again.
                Some(hand) if hand.ended.is_none() => onward.entry(hand.to).or_default().push(copy),
                Some(_) => {}
                None => self.thaw(node, &copy),
            }
        }
        for (to, tokens) in onward {
            self.send(to, Message::Declared { node, life: incarnation, tokens });
        }
    }

    /// Returns a frozen lock to its node, lowered to the reclaimed mode.
    fn thaw(&mut self, node: NodeId, copy: &LockReport) {
        let Some(holder) = self.holder(&copy.key, node) else {
            let mut restored = Vec::new();
            self.restore_reclaimed(node, copy, &mut restored);
            return self.send_restored(node, &restored);
        };
        if !holder.is_frozen {
            // A repeated reclaim: the lock is no longer frozen, and `Restored` was already sent.
            return;
        }
        let (key, mode, lock) = (copy.key, copy.mode, holder.lock);
        let Some(had) = holder.mode.filter(|had| had.covers(mode)) else {
            return self.send_restored(node, &[(key, None)]);
        };
        if let Some(holder) =
            self.master_resources.get_mut(&key).and_then(|resource| resource.holders.get_mut(&node))
        {
            holder.is_frozen = false;
        }
        // Only a PW or EX holder can know a newer value than the master.
        let (flags, value) = match (had.writes_value(), copy.value.is_valid) {
            (false, _) => (Flags::NONE, None),
            (true, true) => (Flags::VALBLK, Some(copy.value.bytes)),
            (true, false) => (Flags::IVVALBLK, None),
        };
        let (tag, owner, scope, deadline) = (NO_REPLY, Owner { node, holder: 0 }, None, None);
        // Write the value block, send `Restored`, and only then serve the queues, so that blocking callbacks name a lock id that the
        // node already knows.
        let same = Convert { tag, owner, lock, mode: had, scope, flags, value, deadline };
        self.master_table.handle(self.now, Event::Convert(same), &mut Vec::new());
        self.send_restored(node, &[(key, Some(lock))]);
        let (flags, value) = (Flags::NONE, None);
        self.apply_at_master(Event::Convert(Convert { mode, flags, value, ..same }));
        self.resend_trylock_callbacks(key, node);
        self.retry_readers(key, node);
    }

    /// Resends the trylock callbacks that were sent while the lock was frozen.
    fn resend_trylock_callbacks(&mut self, key: Key, node: NodeId) {
        let Some(resource) = self.master_resources.get(&key) else { return };
        let Some((lock, mode)) = resource.holders.get(&node).and_then(|held| Some((held.lock, held.mode?)))
        else {
            return;
        };
        let wants = resource.holders.values().filter_map(|holder| holder.wants);
        let tried: BTreeSet<Mode> = wants.filter(|(_, tries)| *tries).map(|(wanted, _)| wanted).collect();
        for mode in tried.into_iter().filter(|wanted| !mode.goes_with(*wanted)) {
            self.send(node, Message::Callback { key, lock, mode, scope: Scope::Plain, tries: true });
        }
    }

    fn retry_readers(&mut self, key: Key, writer: NodeId) {
        let Some(resource) = self.master_resources.get_mut(&key) else { return };
        let readers: Vec<_> = resource.readers.extract_if(.., |reader| reader.writer == writer).collect();
        for reader in readers {
            self.on_request(reader.from, reader.request);
        }
    }

    /// Grants a reclaimed lock that no master knows, unless it conflicts with the survivors' locks, which take precedence.
    pub(super) fn restore_reclaimed(
        &mut self,
        node: NodeId,
        copy: &LockReport,
        restored: &mut Vec<(Key, Option<LockId>)>,
    ) {
        let key = copy.key;
        let mut request = self.node_lock_request(node, NO_REPLY, key, copy.mode);
        request.flags = request.flags | Flags::NOQUEUE;
        let mut effects = Vec::new();
        self.master_table.handle(self.now, Event::Request(request), &mut effects);
        let Some(Effect::Granted(grant)) = effects.first() else {
            return restored.push((key, None));
        };
        self.restore_holder(key, grant);
        restored.push((key, Some(grant.lock)));
    }

    /// Sends a restarted daemon the results of its reclaims.
    pub(super) fn send_restored(&mut self, node: NodeId, tokens: &[(Key, Option<LockId>)]) {
        let restored = |(key, lock): &(Key, Option<LockId>)| {
            let (lockspace, name) = key.flat();
            let value = self.master_table.value(lockspace, name).unwrap_or(ValueBlock::NEW);
            ReclaimResult { key: *key, lock: *lock, value }
        };
        let messages: Vec<Vec<ReclaimResult>> =
            tokens.chunks(REPORT_MAX).map(|part| part.iter().map(restored).collect()).collect();
        for tokens in messages {
            self.send(node, Message::Restored(tokens));
        }
    }

    /// Handles a master's results for this node's reclaims.
    pub(super) fn on_restored(&mut self, from: NodeId, tokens: &[ReclaimResult]) {
        for ReclaimResult { key, lock, value } in tokens {
            if !self.restart.unconfirmed.remove(key) {
                if let Some(lock) = *lock {
                    self.release_if_unknown(from, *key, lock);
                }
                continue;
            }
            match lock {
                Some(lock) => self.confirm_reclaim(from, *key, *lock, *value),
                None => self.lose_cached_lock(*key),
            }
        }
        self.announce_settled();
        for ReclaimResult { key, .. } in tokens {
            self.reconcile(*key);
        }
    }

    fn confirm_reclaim(&mut self, from: NodeId, key: Key, lock: LockId, value: ValueBlock) {
        let local = self.cached_value(&key);
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        (token.master, token.lock, token.moving, token.reclaimed_value) =
            (Some(from), Some(lock), None, None);
        token.serial = value.serial;
        // No request was admitted since the reclaim, so the value is unchanged.
        base::dev_assert!(local.serial == token.synced);
        token.synced = value.serial;
        let proxy = token.proxy;
        self.apply_local(Event::ValueOf { lock: proxy, value });
    }

    /// Releases a duplicate lock, restored twice around a view change, unless it is the lock that this node has cached.
    fn release_if_unknown(&mut self, from: NodeId, key: Key, lock: LockId) {
        let token = self.cached_locks.get(&key);
        if token.is_none_or(|token| token.master != Some(from) || token.lock != Some(lock)) {
            let floor = self.users.last_token();
            let (mode, scope, value) = (None, None, None);
            self.send(from, Message::Drop(LockRelease { key, lock, mode, scope, value, floor }));
        }
    }

    /// Drops a reclaimed lock that the master refused, with the local locks under it.
    fn lose_cached_lock(&mut self, key: Key) {
        let users = self.users.locks().filter(|lock| lock.owner.node != PROXY_NODE);
        let lost = users.filter(|lock| self.users.key_of(lock.lock) == Some(key));
        for (owner, lock) in lost.map(|lock| (lock.owner, lock.lock)).collect::<Vec<_>>() {
            self.apply_local(Event::Gone(PurgeCause::Lock(owner, lock)));
        }
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        (token.mode, token.reclaimed_value) = (None, None);
        self.unjournal_value(&key);
        self.convert_proxy(key, proxy_mode_for(None));
    }
}
