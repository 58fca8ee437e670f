//! One life of a node follows another: what the earlier one had is frozen until the later one has said what its programs still hold.
//!
//! ```text
//!  at N, the new life                                              at each other node
//!   declaring --Declared--> reported --all restored--> settled      view: frozen --Declared--> thawed
//!       users declare           nothing else is let in                       \---Settled--> purged
//! ```
//!
//! Invariants: a token that was declared is known to no master, and given to nobody, until it is restored. `Settled` is said once a life, after the last of
//! them. Nothing that is frozen is given back, read or moved.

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

/// What a declared token's value is, if no user knows it.
const UNKNOWN: Value = Value { bytes: [0; VALUE_BYTES], serial: 0, is_valid: false };

/// Where this life, and those that follow others, are on their way.
#[derive(Clone, Debug, Default)]
pub struct Restart {
    /// This node's users are declaring what they hold.
    is_declaring: bool,
    is_settled: bool,
    /// Tokens that are declared and not restored.
    declared: BTreeSet<Key>,
    /// Nodes whose life has followed another one, and since which era.
    followed: BTreeMap<NodeId, Epoch>,
    /// Those that have not settled.
    unsettled: BTreeSet<NodeId>,
}

impl Restart {
    /// True if no earlier life of any node has anything that is frozen.
    pub fn is_over(&self) -> bool {
        self.unsettled.is_empty()
    }
}

impl Node {
    /// There are users who held locks under an earlier run in this life of the node: nothing is reported before [`Event::Declared`]. To be said before
    /// the first view.
    pub fn resume(&mut self) {
        self.restart.is_declaring = true;
    }

    /// True if this life has settled: users may ask for what they like.
    pub fn is_settled(&self) -> bool {
        self.restart.is_settled
    }

    pub(super) fn is_declaring(&self) -> bool {
        self.restart.is_declaring
    }

    /// A user has this lock, whoever knows it.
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

    /// The node has a token that no master has confirmed.
    pub(super) fn declare_token(&mut self, key: Key, mode: Mode, value: Value) {
        let local = self.token_value(&key);
        let Some(token) = self.tokens.get_mut(&key) else { return };
        (token.mode, token.synced, token.declared) = (Some(mode), local.serial, Some(value));
        self.restart.declared.insert(key);
    }

    /// All have declared who will.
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

    /// The tokens that no master has restored.
    pub(super) fn declared_copies(&self) -> impl Iterator<Item = Copy> {
        let copy = |key: &Key| {
            let token = self.tokens.get(key)?;
            Some(Copy { key: *key, mode: token.mode?, value: token.declared? })
        };
        self.restart.declared.iter().filter_map(copy)
    }

    /// Says that this life has settled, if it has.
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

    /// A life has ended, and another one of its node has begun: what it has stays as it is, what it waits for ends.
    pub(super) fn freeze(&mut self, node: NodeId) {
        let era = self.cluster.era();
        self.restart.followed.insert(node, era);
        self.restart.unsettled.insert(node);
        // Users' own locks with scopes are those of the daemon itself.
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

    /// What came with a tree that was packed in `era`: some of it may be an earlier life's.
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

    /// A node has ended, with whatever life: nobody will declare anything.
    pub(super) fn forget_followed(&mut self, node: NodeId) {
        self.restart.unsettled.remove(&node);
    }

    /// A new life has declared all: what is frozen still is nobody's.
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

    /// To a master: what a new life's programs still hold.
    pub(super) fn declared_here(&mut self, node: NodeId, life: Incarnation, tokens: Vec<Copy>) {
        if !self.cluster.is_live_life(node, life) {
            return;
        }
        let mut onward: BTreeMap<NodeId, Vec<Copy>> = BTreeMap::new();
        for copy in tokens {
            match self.trees.get(&copy.key.root()).and_then(|tree| tree.handed) {
                // One that has died is reported to the directory, which rebuilds it and is told of the token again.
                Some(hand) if hand.ended.is_none() => onward.entry(hand.to).or_default().push(copy),
                Some(_) => {}
                None => self.thaw(node, &copy),
            }
        }
        for (to, tokens) in onward {
            self.post(to, Message::Declared { node, life, tokens });
        }
    }

    /// A frozen token is its node's again, as far as its users still have it.
    fn thaw(&mut self, node: NodeId, copy: &Copy) {
        let Some(holder) = self.holder(&copy.key, node) else {
            let mut restored = Vec::new();
            self.place_declared(node, copy, &mut restored);
            return self.say_restored(node, &restored);
        };
        if !holder.is_frozen {
            // It has been told already.
            return;
        }
        let (key, mode, lock) = (copy.key, copy.mode, holder.lock);
        let Some(had) = holder.mode.filter(|had| had.covers(mode)) else {
            return self.say_restored(node, &[(key, None)]);
        };
        if let Some(holder) = self.spots.get_mut(&key).and_then(|spot| spot.holders.get_mut(&node)) {
            holder.is_frozen = false;
        }
        // Whoever could not write knows no better than this master.
        let (flags, value) = match (had.writes_value(), copy.value.is_valid) {
            (false, _) => (Flags::NONE, None),
            (true, true) => (Flags::VALBLK, Some(copy.value.bytes)),
            (true, false) => (Flags::IVVALBLK, None),
        };
        let (tag, owner, scope, deadline) = (NO_ANSWER, Owner { node, holder: 0 }, None, None);
        // The value first, then the word to the node, then what follows for others: it is called by the lock that it knows.
        let same = Convert { tag, owner, lock, mode: had, scope, flags, value, deadline };
        self.table.handle(self.now, Event::Convert(same), &mut Vec::new());
        self.say_restored(node, &[(key, Some(lock))]);
        let (flags, value) = (Flags::NONE, None);
        self.master(Event::Convert(Convert { mode, flags, value, ..same }));
        self.call_for_tries(key, node);
        self.ask_readers_again(key, node);
    }

    /// Those who only try have called while nobody could answer.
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

    /// A declared token of which no master knows, beside what survivors have: they come first.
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

    /// To a new life: what has become of its tokens.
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

    /// A master knows tokens that were declared here.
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
        // Nobody has been let in since: nobody has written.
        debug_assert_eq!(local.serial, token.synced);
        token.synced = value.serial;
        let ward = token.ward;
        self.show(Event::ValueOf { lock: ward, value });
    }

    /// It was restored twice around a change of view.
    fn give_back_unknown(&mut self, from: NodeId, key: Key, lock: LockId) {
        let token = self.tokens.get(&key);
        if token.is_none_or(|token| token.master != Some(from) || token.lock != Some(lock)) {
            let floor = self.users.last_token();
            let (mode, scope, value) = (None, None, None);
            self.post(from, Message::Drop(Drop { key, lock, mode, scope, value, floor }));
        }
    }

    /// Nobody confirms what was declared: its users have nothing.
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
