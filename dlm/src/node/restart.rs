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

use super::canary::sings;
use super::master::NO_ANSWER;
use super::recovery::REPORT_MAX;
use super::tokens::ward_for;
use super::users::NOWHERE;
use super::{Effect as NodeEffect, Node};
use crate::event::{Convert, Declare, Effect, Event, Gone, LockId, Owner, Refusal, VALUE_BYTES};
use crate::flags::Flags;
use crate::message::{Copy, Drop, Key, Message, Restored};
use crate::mode::Mode;
use crate::policy::{Policy, Scope};
use crate::resource::Value;
use base::{Epoch, Incarnation, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The value block of a reclaimed lock if no client knows it.
const UNKNOWN: Value = Value { bytes: [0; VALUE_BYTES], serial: 0, is_valid: false };

/// The reclaim progress of this node and of restarted peers.
#[derive(Clone, Debug, Default)]
pub struct Restart {
    /// This node's clients are reclaiming their locks.
    is_declaring: bool,
    is_settled: bool,
    /// Reclaimed cached locks that no master has restored yet.
    declared: BTreeSet<Key>,
    /// Nodes whose daemon restarted, and the era of the restart.
    followed: BTreeMap<NodeId, Epoch>,
    /// Restarted nodes that have not sent `Settled`.
    unsettled: BTreeSet<NodeId>,
}

impl Restart {
    /// True if no node has frozen locks from a previous incarnation.
    pub fn is_over(&self) -> bool {
        self.unsettled.is_empty()
    }
}

impl Node {
    /// Starts the reclaim phase, for clients that held locks under a previous run in this node incarnation. No report is sent
    /// before `Event::Declared`. Call before the first view.
    pub fn resume(&mut self) {
        self.restart.is_declaring = true;
    }

    /// True once reclaiming is over and new requests are admitted.
    pub fn is_settled(&self) -> bool {
        self.restart.is_settled
    }

    pub(super) fn is_declaring(&self) -> bool {
        self.restart.is_declaring
    }

    /// Reclaims a client's lock: grants it locally, to be confirmed by its master later.
    pub(super) fn declare(&mut self, declare: &Declare) {
        let request = declare.request;
        let admitted = match () {
            () if !self.restart.is_declaring => {
                Err(Refusal::Invalid("the grace period for reclaiming locks has ended"))
            }
            () if request.scope.policy() != Policy::Plain => {
                Err(Refusal::Invalid("scoped locks do not survive a daemon restart"))
            }
            () => self.key_for(&request).and_then(|(key, above)| {
                self.ensure_token(key, above, &request)?;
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
        let had = self.tokens.get(&key).and_then(|token| token.mode);
        let mode = had.map_or(request.mode, |had| had.join(request.mode));
        let mode = if self.is_left(&key) { mode.join(Mode::PW) } else { mode };
        self.convert_ward(key, ward_for(Some(mode)));
        let value = declare.value.filter(|_| request.mode >= Mode::CW);
        let before = self.users.locks_of(request.owner);
        self.show(Event::Declare(Declare { value, ..*declare }));
        if self.users.locks_of(request.owner) == before {
            self.convert_ward(key, ward_for(had));
            return self.note_idle(key);
        }
        let declared = self.tokens.get(&key).and_then(|token| token.declared);
        let known = value.or(self.take_left(&key)).map(|bytes| Value { bytes, serial: 0, is_valid: true });
        self.declare_token(key, mode, known.or(declared).unwrap_or(UNKNOWN));
    }

    /// Records a cached lock that no master has confirmed yet.
    pub(super) fn declare_token(&mut self, key: Key, mode: Mode, value: Value) {
        let local = self.token_value(&key);
        let Some(token) = self.tokens.get_mut(&key) else { return };
        (token.mode, token.synced, token.declared) = (Some(mode), local.serial, Some(value));
        self.restart.declared.insert(key);
    }

    /// Ends the reclaim phase and sends the recovery reports.
    pub(super) fn declared(&mut self) {
        if !std::mem::take(&mut self.restart.is_declaring) {
            return;
        }
        self.declare_left();
        if self.cluster.era() != Epoch(0) {
            self.send_reports(self.cluster.era());
            self.settle_life();
        }
    }

    /// Reports of the reclaimed locks that no master has restored.
    pub(super) fn declared_copies(&self) -> impl Iterator<Item = Copy> {
        let copy = |key: &Key| {
            let token = self.tokens.get(key)?;
            Some(Copy { key: *key, mode: token.mode?, value: token.declared? })
        };
        self.restart.declared.iter().filter_map(copy)
    }

    /// Sends `Settled` once every reclaimed lock is restored or lost.
    pub(super) fn settle_life(&mut self) {
        let is_ready = !self.restart.is_declaring && self.restart.declared.is_empty();
        if !is_ready || self.restart.is_settled || self.cluster.era() == Epoch(0) {
            return;
        }
        self.restart.is_settled = true;
        for node in self.cluster.live() {
            self.post(node, Message::Settled);
        }
    }

    /// Freezes the granted locks of a restarted node's previous incarnation, and cancels its waits.
    pub(super) fn freeze(&mut self, node: NodeId) {
        let era = self.cluster.era();
        self.restart.followed.insert(node, era);
        self.restart.unsettled.insert(node);
        // Scoped locks belong to the daemon itself, so they end with it.
        let scoped = self.spots.that(|_, spot| spot.scoped.keys().any(|(at, _)| *at == node));
        let scoped = scoped.flat_map(|(_, spot)| spot.scoped.iter());
        let locks = scoped.filter(|((at, _), _)| *at == node).map(|(_, holder)| holder.lock);
        let owners: BTreeSet<Owner> = locks.filter_map(|lock| self.table.owner_of(lock)).collect();
        for owner in owners {
            self.master(Event::Gone(Gone::Holder(owner)));
        }
        for key in self.spots.keys_that(|_, spot| spot.holders.get(&node).is_some()) {
            self.freeze_token(key, node);
            self.note_empty(key);
        }
        if sings!(self, ThawsAtOnce) {
            self.settled(node);
        }
    }

    fn freeze_token(&mut self, key: Key, node: NodeId) {
        let Some(holder) = self.spots.get_mut(&key).and_then(|spot| spot.holders.get_mut(&node)) else {
            return;
        };
        (holder.is_frozen, holder.tag) = (true, NO_ANSWER);
        if holder.wants.is_some() {
            let (tag, lock) = (NO_ANSWER, holder.lock);
            self.master(Event::Cancel { tag, owner: Owner { node, holder: 0 }, lock });
        }
    }

    /// Freezes the locks in a tree sent in `era` whose holders have restarted since.
    pub(super) fn freeze_cargo(&mut self, key: Key, era: Epoch) {
        let Some(spot) = self.spots.get(&key) else { return };
        let followed = spot.holders.keys().filter(|node| self.restart.followed.get(node) > Some(&era));
        for node in followed.copied().collect::<Vec<_>>() {
            self.freeze_token(key, node);
            if !self.restart.unsettled.contains(&node) {
                self.purge_frozen(key, node);
            }
        }
    }

    /// Stops waiting for a restarted node that has died and will reclaim nothing.
    pub(super) fn forget_followed(&mut self, node: NodeId) {
        self.restart.unsettled.remove(&node);
    }

    /// Handles `Settled`: purges the node's locks that are still frozen.
    pub(super) fn settled(&mut self, node: NodeId) {
        if !self.restart.unsettled.remove(&node) {
            return;
        }
        let is_frozen = |holder: &super::master::Holder| holder.is_frozen;
        for key in self.spots.keys_that(|_, spot| spot.holders.get(&node).is_some_and(is_frozen)) {
            self.purge_frozen(key, node);
        }
    }

    fn purge_frozen(&mut self, key: Key, node: NodeId) {
        let Some(holder) = self.holder(&key, node) else { return };
        self.master(Event::Gone(Gone::Lock(Owner { node, holder: 0 }, holder.lock)));
        if let Some(ask) = self.spots.get_mut(&key).and_then(|spot| spot.ahead.remove(&node)) {
            self.asked(node, ask);
        }
        self.release_readers(key);
        self.note_empty(key);
    }

    /// At the master: handles the reclaims of a restarted daemon.
    pub(super) fn declared_here(&mut self, node: NodeId, life: Incarnation, tokens: Vec<Copy>) {
        if !self.cluster.is_live_life(node, life) {
            return;
        }
        let mut onward: BTreeMap<NodeId, Vec<Copy>> = BTreeMap::new();
        for copy in tokens {
            match self.trees.get(&copy.key.root()).and_then(|tree| tree.handed) {
                // If the new master has died, the directory rebuilds the tree and receives this reclaim again.
                Some(hand) if hand.ended.is_none() => onward.entry(hand.to).or_default().push(copy),
                Some(_) => {}
                None => self.thaw(node, &copy),
            }
        }
        for (to, tokens) in onward {
            self.post(to, Message::Declared { node, life, tokens });
        }
    }

    /// Returns a frozen lock to its node, lowered to the reclaimed mode.
    fn thaw(&mut self, node: NodeId, copy: &Copy) {
        let Some(holder) = self.holder(&copy.key, node) else {
            let mut restored = Vec::new();
            self.place_declared(node, copy, &mut restored);
            return self.say_restored(node, &restored);
        };
        if !holder.is_frozen {
            // `Restored` was already sent.
            return;
        }
        let (key, mode, lock) = (copy.key, copy.mode, holder.lock);
        let Some(had) = holder.mode.filter(|had| had.covers(mode)) else {
            return self.say_restored(node, &[(key, None)]);
        };
        if let Some(holder) = self.spots.get_mut(&key).and_then(|spot| spot.holders.get_mut(&node)) {
            holder.is_frozen = false;
        }
        // Only a PW or EX holder can know a newer value than the master.
        let (flags, value) = match (had.writes_value(), copy.value.is_valid) {
            (false, _) => (Flags::NONE, None),
            (true, true) => (Flags::VALBLK, Some(copy.value.bytes)),
            (true, false) => (Flags::IVVALBLK, None),
        };
        let (tag, owner, scope, deadline) = (NO_ANSWER, Owner { node, holder: 0 }, None, None);
        // Write the value, send `Restored`, then serve the queues, so that callbacks name a lock id that the node knows.
        let same = Convert { tag, owner, lock, mode: had, scope, flags, value, deadline };
        self.table.handle(self.now, Event::Convert(same), &mut Vec::new());
        self.say_restored(node, &[(key, Some(lock))]);
        let (flags, value) = (Flags::NONE, None);
        self.master(Event::Convert(Convert { mode, flags, value, ..same }));
        self.call_for_tries(key, node);
        self.ask_readers_again(key, node);
    }

    /// Resends the trylock callbacks that were sent while the lock was frozen.
    fn call_for_tries(&mut self, key: Key, node: NodeId) {
        let Some(spot) = self.spots.get(&key) else { return };
        let Some((lock, mode)) = spot.holders.get(&node).and_then(|held| Some((held.lock, held.mode?)))
        else {
            return;
        };
        let wants = spot.holders.values().filter_map(|holder| holder.wants);
        let tried: BTreeSet<Mode> = wants.filter(|(_, tries)| *tries).map(|(wanted, _)| wanted).collect();
        for mode in tried.into_iter().filter(|wanted| !mode.goes_with(*wanted)) {
            self.post(node, Message::Callback { key, lock, mode, scope: Scope::Plain, tries: true });
        }
    }

    fn ask_readers_again(&mut self, key: Key, writer: NodeId) {
        let Some(spot) = self.spots.get_mut(&key) else { return };
        let readers: Vec<_> = spot.readers.extract_if(.., |reader| reader.writer == writer).collect();
        for reader in readers {
            self.asked(reader.from, reader.ask);
        }
    }

    /// Grants a reclaimed lock that no master knows, unless it conflicts with the survivors' locks, which take precedence.
    pub(super) fn place_declared(
        &mut self,
        node: NodeId,
        copy: &Copy,
        restored: &mut Vec<(Key, Option<LockId>)>,
    ) {
        let key = copy.key;
        let mut request = self.token_request(node, NO_ANSWER, key, copy.mode);
        request.flags = request.flags | Flags::NOQUEUE;
        let mut effects = Vec::new();
        self.table.handle(self.now, Event::Request(request), &mut effects);
        let Some(Effect::Granted(grant)) = effects.first() else {
            return restored.push((key, None));
        };
        self.place_holder(key, grant);
        restored.push((key, Some(grant.lock)));
    }

    /// Sends a restarted daemon the results of its reclaims.
    pub(super) fn say_restored(&mut self, node: NodeId, tokens: &[(Key, Option<LockId>)]) {
        let restored = |(key, lock): &(Key, Option<LockId>)| {
            let (lockspace, name) = key.flat();
            let value = self.table.value(lockspace, name).unwrap_or(Value::NEW);
            Restored { key: *key, lock: *lock, value }
        };
        let messages: Vec<Vec<Restored>> =
            tokens.chunks(REPORT_MAX).map(|part| part.iter().map(restored).collect()).collect();
        for tokens in messages {
            self.post(node, Message::Restored(tokens));
        }
    }

    /// Handles a master's results for this node's reclaims.
    pub(super) fn restored(&mut self, from: NodeId, tokens: &[Restored]) {
        for Restored { key, lock, value } in tokens {
            if !self.restart.declared.remove(key) {
                if let Some(lock) = *lock {
                    self.give_back_unknown(from, *key, lock);
                }
                continue;
            }
            match lock {
                Some(lock) => self.token_restored(from, *key, *lock, *value),
                None => self.lose_token(*key),
            }
        }
        self.settle_life();
        for Restored { key, .. } in tokens {
            self.settle(*key);
        }
    }

    fn token_restored(&mut self, from: NodeId, key: Key, lock: LockId, value: Value) {
        let local = self.token_value(&key);
        let Some(token) = self.tokens.get_mut(&key) else { return };
        (token.master, token.lock, token.moving, token.declared) = (Some(from), Some(lock), None, None);
        token.serial = value.serial;
        // No request was admitted since the reclaim, so the value is unchanged.
        debug_assert_eq!(local.serial, token.synced);
        token.synced = value.serial;
        let ward = token.ward;
        self.show(Event::ValueOf { lock: ward, value });
    }

    /// Releases a lock that was restored twice around a view change, unless it is the one in use.
    fn give_back_unknown(&mut self, from: NodeId, key: Key, lock: LockId) {
        let token = self.tokens.get(&key);
        if token.is_none_or(|token| token.master != Some(from) || token.lock != Some(lock)) {
            let floor = self.users.last_token();
            let (mode, scope, value) = (None, None, None);
            self.post(from, Message::Drop(Drop { key, lock, mode, scope, value, floor }));
        }
    }

    /// Drops a reclaimed lock that the master refused, with the local locks under it.
    fn lose_token(&mut self, key: Key) {
        let users = self.users.locks().filter(|lock| lock.owner.node != NOWHERE);
        let lost = users.filter(|lock| self.users.key_of(lock.lock) == Some(key));
        for (owner, lock) in lost.map(|lock| (lock.owner, lock.lock)).collect::<Vec<_>>() {
            self.show(Event::Gone(Gone::Lock(owner, lock)));
        }
        let Some(token) = self.tokens.get_mut(&key) else { return };
        (token.mode, token.declared) = (None, None);
        self.forget_note(&key);
        self.convert_ward(key, ward_for(None));
    }
}
