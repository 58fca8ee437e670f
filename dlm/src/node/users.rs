//! The local table: locks of this node's owners, and a proxy lock per resource that stands for the rest of the cluster.
//!
//! It is the same `Table` as a master's. The proxy, owned by node 0, holds the mode that other nodes may hold, initially EX. A
//! grant from the master lowers it. A callback raises it again through the converting queue, so the ordinary table rules notify
//! holders, block new requests and serve conversions first.
//!
//! Invariant: the proxy blocks every local request that the cached lock does not cover.

mod wards;

use super::tokens::{Token, ward_for};
use super::values::Parked;
use super::{Effect as NodeEffect, Node};
use crate::event::{
    Actor, Convert, Effect, Event, Gone, LockId, Owner, Refusal, Request, Transaction, Unlock,
};
use crate::flags::Flags;
use crate::message::{Ask, Key, Message};
use crate::mode::{Mode, ValueMove, value_move};
use crate::policy::{Policy, Scope, Span};
use base::NodeId;

/// The node id of the proxy locks' owners.
pub const NOWHERE: NodeId = NodeId(0);

fn whole(policy: Policy) -> Scope {
    match policy {
        Policy::Plain => Scope::Plain,
        Policy::Bits => Scope::Bits(u64::MAX),
        Policy::Extent => Scope::Extent { span: Span::ALL, desired: Span::ALL },
    }
}

impl Node {
    /// Handles an operation of a local owner.
    pub(super) fn user(&mut self, event: Event) {
        match event {
            Event::Request(request) if request.scope.policy() != Policy::Plain => {
                self.scoped_requests(request);
            }
            Event::Request(request) => self.user_requests(request),
            Event::Declare(declare) => self.declare(&declare),
            Event::Declared => self.declared(),
            Event::Convert(Convert { lock, .. })
            | Event::Unlock(Unlock { lock, .. })
            | Event::Cancel { lock, .. }
            | Event::Victim { lock, .. }
                if self.is_scoped(lock) =>
            {
                self.scoped_user(lock, event);
            }
            Event::Convert(Convert { lock, .. })
            | Event::Unlock(Unlock { lock, .. })
            | Event::Cancel { lock, .. }
            | Event::Victim { lock, .. } => {
                let key = self.users.key_of(lock);
                let could_write = self.users.mode_of(lock).is_some_and(Mode::writes_value);
                match key {
                    Some(key) if self.must_wait_for_token(&key, &event) => self.park(key, event),
                    _ => self.show(event),
                }
                if let Some(key) = key {
                    self.settle(key);
                    self.refuse_vain_tries(key);
                    if could_write {
                        self.note_value(key);
                    }
                }
            }
            Event::Gone(Gone::Orphans(node)) if node != self.me() => self.ask_to_purge(node, None),
            Event::Gone(Gone::OrphansOf(owner)) if owner.node != self.me() => {
                self.ask_to_purge(owner.node, Some(owner.holder));
            }
            Event::Gone(gone) => {
                self.forget_parked(gone);
                self.show(event);
                self.settle_all();
            }
            Event::Epoch(_) | Event::Floor(_) | Event::Value { .. } | Event::Tick | Event::Expire => {}
            Event::ValueOf { .. } | Event::Allow { .. } | Event::Deny { .. } => {}
        }
    }

    /// Orphans stay on their owner's node, so that node purges them. As with libdlm's purge, there is no reply.
    fn ask_to_purge(&mut self, node: NodeId, holder: Option<u64>) {
        if self.cluster.is_live(node) {
            self.post(node, Message::Purge { holder });
        }
    }

    pub(super) fn purge_orphans(&mut self, holder: Option<u64>) {
        let node = self.me();
        let whose = |holder| Gone::OrphansOf(Owner { node, holder });
        self.user(Event::Gone(holder.map_or(Gone::Orphans(node), whose)));
    }

    fn user_requests(&mut self, request: Request) {
        let key = match self.admit(&request) {
            Ok(key) => key,
            Err(why) => {
                let (tag, owner, lock, mode) = (request.tag, request.owner, None, None);
                return self.out.push(NodeEffect::User(Effect::Refused { tag, lock, owner, mode, why }));
            }
        };
        let event = Event::Request(request);
        match self.must_wait_for_token(&key, &event) {
            true => self.park(key, event),
            false => self.show(event),
        }
        self.settle(key);
        self.refuse_vain_tries(key);
    }

    /// Validates a request and returns its key, creating the proxy lock if needed.
    fn admit(&mut self, request: &Request) -> Result<Key, Refusal> {
        let (key, above) = self.key_for(request)?;
        self.ensure_token(key, above, request)?;
        Ok(key)
    }

    /// The keys of the requested resource and of its parent.
    pub(super) fn key_for(&self, request: &Request) -> Result<(Key, Option<Key>), Refusal> {
        if request.owner.node != self.me() {
            return Err(Refusal::Invalid("the owner is on another node"));
        }
        if !Key::may_be(request.lockspace) {
            return Err(Refusal::Invalid("invalid lockspace id"));
        }
        if request.flags.has(Flags::GUARD) && !self.guards(request.lockspace) {
            return Err(Refusal::Invalid(
                "GUARD in a lockspace that does not guard, see Lockspace::guarding",
            ));
        }
        let above = match request.parent {
            Some(parent) => Some(self.users.key_of(parent).ok_or(Refusal::NoLock)?),
            None => None,
        };
        let root = Key::new(request.lockspace, request.name);
        Ok((above.map_or(root, |above| above.child(request.name)), above))
    }

    /// True if the local table would decide wrongly before the master replies: an uncovered trylock or NL lock, or a read of a
    /// value that may have changed on another node.
    fn must_wait_for_token(&self, key: &Key, event: &Event) -> bool {
        let Some(token) = self.tokens.get(key) else { return false };
        let (had, mode, flags) = match event {
            Event::Request(request) => (None, request.mode, request.flags),
            Event::Convert(convert) => (self.users.mode_of(convert.lock), convert.mode, convert.flags),
            _ => return false,
        };
        if flags.has(Flags::ORPHAN) {
            // An orphan to adopt is local, and the cached lock already covers it.
            return false;
        }
        let is_covered = token.covers(mode);
        let reads = flags.has(Flags::VALBLK)
            && value_move(had, mode) == ValueMove::Read
            && token.mode.is_none_or(|held| held < Mode::CW);
        (!is_covered && (flags.has(Flags::NOQUEUE) || mode == Mode::NL)) || (is_covered && reads)
    }

    /// The mode of a parked request, and whether it is a try.
    pub(super) fn parked_mode(event: &Event) -> (Mode, bool) {
        match event {
            Event::Request(request) => (request.mode, request.flags.has(Flags::NOQUEUE)),
            Event::Convert(convert) => (convert.mode, convert.flags.has(Flags::NOQUEUE)),
            _ => (Mode::NL, false),
        }
    }

    fn park(&mut self, key: Key, event: Event) {
        let until = self.note_patience(key, &event);
        if let Some(token) = self.tokens.get_mut(&key) {
            token.parked.push(Parked { event, after: self.last_tag, until });
        }
        self.user_parks(key);
        self.refuse_tries(key);
    }

    /// Refuses parked trylocks when the node's outstanding request is queued at the master and is no trylock itself.
    pub(super) fn refuse_tries(&mut self, key: Key) {
        let asked = self.tokens.get(&key).and_then(|token| token.asked.as_ref());
        if asked.is_some_and(|asked| asked.is_queued && !asked.ask.tries) {
            self.unpark(key, Some(Mode::NL), None);
        }
    }

    /// Submits the parked requests that the grant of `answered` covers, and fails the trylocks that need at least `denied`.
    pub(super) fn unpark(&mut self, key: Key, denied: Option<Mode>, answered: Option<Ask>) {
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let ready = |token: &Token, parked: &Parked| {
            let (mode, tries) = Self::parked_mode(&parked.event);
            (token.covers(mode) && !parked.would_read_old(token, answered))
                || (tries && denied.is_some_and(|denied| mode.covers(denied)))
        };
        let parked = std::mem::take(&mut token.parked);
        let (ready, rest): (Vec<_>, Vec<_>) = parked.into_iter().partition(|parked| ready(token, parked));
        // Refuse here what the proxy cannot block and the table would grant: an NL lock, or a read of a stale value.
        let fails = |parked: &Parked| {
            let is_null = matches!(parked.event, Event::Request(Request { mode: Mode::NL, .. }));
            denied.is_some() && is_null || parked.would_read_old(token, answered)
        };
        let ready: Vec<_> = ready.into_iter().map(|parked| (fails(&parked), parked)).collect();
        token.parked = rest;
        for (fails, Parked { event, until, .. }) in ready {
            self.tries.forget(until);
            match fails {
                true => self.refuse(&event, Refusal::Again),
                false => self.show(event),
            }
        }
    }

    /// Refuses the parked request with this tag.
    pub(super) fn refuse_parked(&mut self, key: Key, tag: u64, why: Refusal) {
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let is_meant = |parked: &mut Parked| Self::parked_tag(&parked.event) == Some(tag);
        let refused: Vec<Parked> = token.parked.extract_if(.., is_meant).collect();
        for parked in &refused {
            self.tries.forget(parked.until);
            self.refuse(&parked.event, why);
        }
        self.settle(key);
    }

    /// The tag of a parked request or conversion.
    pub(super) fn parked_tag(event: &Event) -> Option<u64> {
        match event {
            Event::Request(Request { tag, .. }) | Event::Convert(Convert { tag, .. }) => Some(*tag),
            _ => None,
        }
    }

    /// The actor of a parked request or conversion.
    pub(super) fn parked_actor(&self, event: &Event) -> Option<Actor> {
        match event {
            Event::Request(request) => Some(request.transaction.actor(request.owner)),
            Event::Convert(convert) => self.users.actor_of(convert.lock),
            _ => None,
        }
    }

    /// Refuses a request or conversion that never entered the local table.
    pub(super) fn refuse(&mut self, event: &Event, why: Refusal) {
        let (owner, lock, tag) = match event {
            Event::Request(Request { tag, owner, .. }) => (*owner, None, *tag),
            Event::Convert(Convert { tag, owner, lock, .. }) => (*owner, Some(*lock), *tag),
            _ => return,
        };
        let mode = lock.and_then(|lock| self.users.mode_of(lock));
        self.out.push(NodeEffect::User(Effect::Refused { tag, lock, owner, mode, why }));
    }

    fn forget_parked(&mut self, gone: Gone) {
        let Gone::Holder(gone) = gone else { return };
        let is_of_gone = |parked: &mut Parked| match &parked.event {
            Event::Request(Request { owner, .. }) | Event::Convert(Convert { owner, .. }) => *owner == gone,
            _ => false,
        };
        let tries = &mut self.tries;
        self.tokens.for_each(|token| {
            token.parked.extract_if(.., is_of_gone).for_each(|parked| tries.forget(parked.until));
        });
    }

    /// Refuses the local requests that wait for a lock that the master denied.
    pub(super) fn refuse_users(&mut self, key: Key, why: Refusal) {
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let ward = token.ward;
        for Parked { event, until, .. } in std::mem::take(&mut token.parked) {
            self.tries.forget(until);
            self.refuse(&event, why);
        }
        if let Some(wait) = self.users.held_up_by(ward) {
            self.show(Event::Victim { lock: wait.lock, wait: wait.wait, why });
        }
    }

    /// Applies an event to the local table and delivers its effects.
    pub(super) fn show(&mut self, event: Event) {
        let mut effects = std::mem::take(&mut self.scratch);
        self.users.handle(self.now, event, &mut effects);
        self.tell_users(effects.drain(..));
        self.scratch = effects;
    }

    pub(super) fn tell_users(&mut self, effects: impl IntoIterator<Item = Effect>) {
        for effect in effects {
            let owner = match effect {
                Effect::Granted(grant) => grant.owner,
                Effect::Queued { owner, .. }
                | Effect::Refused { owner, .. }
                | Effect::Done { owner, .. }
                | Effect::Blocking { owner, .. }
                | Effect::Purged { owner, .. } => owner,
            };
            if let Some(lock) = effect.lock_of_what_ended() {
                self.user_may_wait_no_more(lock);
            }
            if let Effect::Purged { lock, .. } = effect {
                self.scoped_purged(lock);
            }
            if owner.node != NOWHERE {
                match effect {
                    Effect::Queued { lock, .. } => self.user_waits(lock),
                    Effect::Granted(grant) if grant.mode.writes_value() => self.user_writes(grant.lock),
                    _ => {}
                }
                self.out.push(NodeEffect::User(effect));
            } else if let Effect::Granted(grant) = effect {
                self.ward_granted(grant.lock, grant.mode);
            }
        }
    }

    fn ward_granted(&mut self, ward: LockId, mode: Mode) {
        let Some(key) = self.users.key_of(ward) else { return };
        if let Some(token) = self.tokens.get_mut(&key) {
            token.ward_mode = mode;
        }
        self.finish_giving(key);
    }

    /// Creates the cached lock and proxy of a resource that has none. A child's proxy is a child of its parent's proxy, with the
    /// same owner.
    pub(super) fn ensure_token(
        &mut self,
        key: Key,
        above: Option<Key>,
        wanted: &Request,
    ) -> Result<(), Refusal> {
        if self.tokens.contains_key(&key) {
            return Ok(());
        }
        let parent = match above {
            Some(above) => Some(self.tokens.get(&above).ok_or(Refusal::NoLock)?),
            None => None,
        };
        self.last_ward += 1;
        let own = Owner { node: NOWHERE, holder: self.last_ward };
        let ward_owner = parent.map_or(own, |parent| parent.ward_owner);
        let request = Request {
            tag: 0,
            owner: ward_owner,
            transaction: Transaction(0),
            lockspace: key.lockspace,
            parent: parent.map(|parent| parent.ward),
            name: wanted.name,
            mode: ward_for(None),
            scope: whole(wanted.scope.policy()),
            flags: Flags::NODLCKWT,
            deadline: None,
        };
        self.scratch.clear();
        self.users.handle(self.now, Event::Request(request), &mut self.scratch);
        let ward = match self.scratch.pop() {
            Some(Effect::Granted(grant)) => grant.lock,
            Some(Effect::Refused { why, .. }) => return Err(why),
            _ => return Err(Refusal::Busy),
        };
        self.tokens.insert(
            key,
            Token {
                ward,
                ward_owner,
                ward_mode: ward_for(None),
                mode: None,
                master: None,
                lock: None,
                moving: None,
                asked: None,
                called: None,
                giving: None,
                parked: Vec::new(),
                declared: None,
                is_stale: false,
                serial: 0,
                synced: 0,
                idle_since: None,
            },
        );
        Ok(())
    }

    /// Removes an unused cached lock and its proxy.
    pub(super) fn forget_token(&mut self, key: Key) {
        let Some(token) = self.tokens.remove(&key) else { return };
        if token.idle_since.is_some() {
            self.idle.leave();
        }
        let (owner, lock) = (token.ward_owner, token.ward);
        self.show(Event::Unlock(Unlock { tag: 0, owner, lock, flags: Flags::FORCEUNLOCK, value: None }));
    }
}
