//! The local table: locks of this node's owners, and a proxy lock per resource that stands for the rest of the cluster.
//!
//! It is the same `Table` as a master's. The proxy, owned by node 0, holds the mode that other nodes may hold, initially EX. A
//! grant from the master lowers it. A callback raises it again through the converting queue, so the ordinary table rules notify
//! holders, block new requests and serve conversions first.
//!
//! Invariant: the proxy blocks every local request that the cached lock does not cover.

mod proxy_locks;

use super::cached_locks::{CachedLock, proxy_mode_for};
use super::values::ParkedRequest;
use super::{Effect as NodeEffect, Node};
use crate::event::{
    Convert, Effect, Event, LockId, Owner, PurgeCause, Refusal, Request, Transaction, Unlock, WaitForActor,
};
use crate::flags::Flags;
use crate::message::{Key, LockRequest, Message};
use crate::mode::{Mode, ValueTransfer, value_transfer};
use crate::policy::{Scope, ScopeKind, Span};
use base::NodeId;

/// The node id of the proxy locks' owners.
pub const PROXY_NODE: NodeId = NodeId(0);

fn whole(policy: ScopeKind) -> Scope {
    match policy {
        ScopeKind::Plain => Scope::Plain,
        ScopeKind::Bits => Scope::Bits(u64::MAX),
        ScopeKind::Extent => Scope::Extent { span: Span::ALL, desired: Span::ALL },
    }
}

impl Node {
    /// Handles an operation of a local owner.
    pub(super) fn on_local_event(&mut self, event: Event) {
        match event {
            Event::Request(request) if request.scope.policy() != ScopeKind::Plain => {
                self.request_scoped(request);
            }
            Event::Request(request) => self.on_local_request(request),
            Event::Declare(declare) => self.reclaim(&declare),
            Event::Declared => self.finish_reclaim(),
            Event::Convert(Convert { lock, .. })
            | Event::Unlock(Unlock { lock, .. })
            | Event::Cancel { lock, .. }
            | Event::Victim { lock, .. }
                if self.is_scoped(lock) =>
            {
                self.on_scoped_event(lock, event);
            }
            Event::Convert(Convert { lock, .. })
            | Event::Unlock(Unlock { lock, .. })
            | Event::Cancel { lock, .. }
            | Event::Victim { lock, .. } => {
                let key = self.users.key_of(lock);
                let could_write = self.users.mode_of(lock).is_some_and(Mode::writes_value);
                match key {
                    Some(key) if self.must_park(&key, &event) => self.park(key, event),
                    _ => self.apply_local(event),
                }
                if let Some(key) = key {
                    self.reconcile(key);
                    self.refuse_stalled_trylocks(key);
                    if could_write {
                        self.journal_value(key);
                    }
                }
            }
            Event::Gone(PurgeCause::Orphans(node)) if node != self.me() => self.send_purge(node, None),
            Event::Gone(PurgeCause::OrphansOf(owner)) if owner.node != self.me() => {
                self.send_purge(owner.node, Some(owner.holder));
            }
            Event::Gone(gone) => {
                self.forget_parked(gone);
                self.apply_local(event);
                self.reconcile_all();
            }
            Event::Epoch(_) | Event::Floor(_) | Event::Value { .. } | Event::Tick | Event::Expire => {}
            Event::ValueOf { .. } | Event::Allow { .. } | Event::Deny { .. } => {}
        }
    }

    /// Orphans stay on their owner's node, so that node purges them. As with libdlm's purge, there is no reply.
    fn send_purge(&mut self, node: NodeId, holder: Option<u64>) {
        if self.cluster.is_live(node) {
            self.send(node, Message::Purge { holder });
        }
    }

    pub(super) fn purge_orphans(&mut self, holder: Option<u64>) {
        let node = self.me();
        let whose = |holder| PurgeCause::OrphansOf(Owner { node, holder });
        self.on_local_event(Event::Gone(holder.map_or(PurgeCause::Orphans(node), whose)));
    }

    fn on_local_request(&mut self, request: Request) {
        let key = match self.admit(&request) {
            Ok(key) => key,
            Err(why) => {
                let (tag, owner, lock, mode) = (request.tag, request.owner, None, None);
                return self.out.push(NodeEffect::User(Effect::Refused { tag, lock, owner, mode, why }));
            }
        };
        let event = Event::Request(request);
        match self.must_park(&key, &event) {
            true => self.park(key, event),
            false => self.apply_local(event),
        }
        self.reconcile(key);
        self.refuse_stalled_trylocks(key);
    }

    /// Validates a request and returns its key, creating the proxy lock if needed.
    fn admit(&mut self, request: &Request) -> Result<Key, Refusal> {
        let (key, above) = self.key_for(request)?;
        self.ensure_cached_lock(key, above, request)?;
        Ok(key)
    }

    /// The keys of the requested resource and of its parent.
    pub(super) fn key_for(&self, request: &Request) -> Result<(Key, Option<Key>), Refusal> {
        if request.owner.node != self.me() {
            return Err(Refusal::Invalid("the owner is on another node"));
        }
        if !Key::is_valid_lockspace(request.lockspace) {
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

    /// True if the request must be parked (kept out of the local table until the master replies), because the table would decide it
    /// wrongly: a trylock or NL request that the cached lock does not cover, or a read of a value block that may have changed on
    /// another node.
    fn must_park(&self, key: &Key, event: &Event) -> bool {
        let Some(token) = self.cached_locks.get(key) else { return false };
        let (had, mode, flags) = match event {
            Event::Request(request) => (None, request.mode, request.flags),
            Event::Convert(convert) => (self.users.mode_of(convert.lock), convert.mode, convert.flags),
            _ => return false,
        };
        if flags.has(Flags::ORPHAN) {
            // The orphan being adopted is local, so this node's cached lock already covers its mode.
            return false;
        }
        let is_covered = token.covers(mode);
        let reads = flags.has(Flags::VALBLK)
            && value_transfer(had, mode) == ValueTransfer::Read
            && token.mode.is_none_or(|held| held < Mode::CW);
        (!is_covered && (flags.has(Flags::NOQUEUE) || mode == Mode::NL)) || (is_covered && reads)
    }

    /// The mode of a parked request, and whether it is a trylock.
    pub(super) fn parked_mode(event: &Event) -> (Mode, bool) {
        match event {
            Event::Request(request) => (request.mode, request.flags.has(Flags::NOQUEUE)),
            Event::Convert(convert) => (convert.mode, convert.flags.has(Flags::NOQUEUE)),
            _ => (Mode::NL, false),
        }
    }

    fn park(&mut self, key: Key, event: Event) {
        let until = self.register_deadline(key, &event);
        if let Some(token) = self.cached_locks.get_mut(&key) {
            token.parked.push(ParkedRequest { event, after: self.last_tag, until });
        }
        self.track_parked(key);
        self.refuse_trylocks(key);
    }

    /// Refuses parked trylocks when the node's outstanding request is queued at the master and is no trylock itself.
    pub(super) fn refuse_trylocks(&mut self, key: Key) {
        let asked = self.cached_locks.get(&key).and_then(|token| token.outstanding.as_ref());
        if asked.is_some_and(|asked| asked.is_queued && !asked.request.tries) {
            self.unpark(key, Some(Mode::NL), None);
        }
    }

    /// Resumes parked requests after the master's reply: submits those that the grant of `answered` covers, and fails the trylocks
    /// whose mode covers `denied`.
    pub(super) fn unpark(&mut self, key: Key, denied: Option<Mode>, answered: Option<LockRequest>) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let ready = |token: &CachedLock, parked: &ParkedRequest| {
            let (mode, tries) = Self::parked_mode(&parked.event);
            (token.covers(mode) && !parked.would_read_stale(token, answered))
                || (tries && denied.is_some_and(|denied| mode.covers(denied)))
        };
        let parked = std::mem::take(&mut token.parked);
        let (ready, rest): (Vec<_>, Vec<_>) = parked.into_iter().partition(|parked| ready(token, parked));
        // Refuse a denied NL request, or a read of a stale value block, here: the proxy lock cannot block either, so the local table would grant it.
        let fails = |parked: &ParkedRequest| {
            let is_null = matches!(parked.event, Event::Request(Request { mode: Mode::NL, .. }));
            denied.is_some() && is_null || parked.would_read_stale(token, answered)
        };
        let ready: Vec<_> = ready.into_iter().map(|parked| (fails(&parked), parked)).collect();
        token.parked = rest;
        for (fails, ParkedRequest { event, until, .. }) in ready {
            self.trylocks.forget(until);
            match fails {
                true => self.refuse(&event, Refusal::Again),
                false => self.apply_local(event),
            }
        }
    }

    /// Refuses the parked request with this tag.
    pub(super) fn refuse_parked(&mut self, key: Key, tag: u64, why: Refusal) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let is_meant = |parked: &mut ParkedRequest| Self::parked_tag(&parked.event) == Some(tag);
        let refused: Vec<ParkedRequest> = token.parked.extract_if(.., is_meant).collect();
        for parked in &refused {
            self.trylocks.forget(parked.until);
            self.refuse(&parked.event, why);
        }
        self.reconcile(key);
    }

    /// The tag of a parked request or conversion.
    pub(super) fn parked_tag(event: &Event) -> Option<u64> {
        match event {
            Event::Request(Request { tag, .. }) | Event::Convert(Convert { tag, .. }) => Some(*tag),
            _ => None,
        }
    }

    /// The actor of a parked request or conversion.
    pub(super) fn parked_actor(&self, event: &Event) -> Option<WaitForActor> {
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

    fn forget_parked(&mut self, gone: PurgeCause) {
        let PurgeCause::Holder(gone) = gone else { return };
        let is_of_gone = |parked: &mut ParkedRequest| match &parked.event {
            Event::Request(Request { owner, .. }) | Event::Convert(Convert { owner, .. }) => *owner == gone,
            _ => false,
        };
        let tries = &mut self.trylocks;
        self.cached_locks.for_each(|token| {
            token.parked.extract_if(.., is_of_gone).for_each(|parked| tries.forget(parked.until));
        });
    }

    /// Refuses the local requests that wait for a lock that the master denied.
    pub(super) fn refuse_users(&mut self, key: Key, why: Refusal) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let proxy = token.proxy;
        for ParkedRequest { event, until, .. } in std::mem::take(&mut token.parked) {
            self.trylocks.forget(until);
            self.refuse(&event, why);
        }
        if let Some(wait) = self.users.held_up_by(proxy) {
            self.apply_local(Event::Victim { lock: wait.lock, wait: wait.wait, why });
        }
    }

    /// Applies an event to the local table and delivers its effects.
    pub(super) fn apply_local(&mut self, event: Event) {
        let mut effects = std::mem::take(&mut self.scratch);
        self.users.handle(self.now, event, &mut effects);
        self.deliver_local_effects(effects.drain(..));
        self.scratch = effects;
    }

    pub(super) fn deliver_local_effects(&mut self, effects: impl IntoIterator<Item = Effect>) {
        for effect in effects {
            let owner = match effect {
                Effect::Granted(grant) => grant.owner,
                Effect::Queued { owner, .. }
                | Effect::Refused { owner, .. }
                | Effect::Done { owner, .. }
                | Effect::Blocking { owner, .. }
                | Effect::Purged { owner, .. } => owner,
            };
            if let Some(lock) = effect.completed_lock() {
                self.untrack_local_wait(lock);
            }
            if let Effect::Purged { lock, .. } = effect {
                self.scoped_purged(lock);
            }
            if owner.node != PROXY_NODE {
                match effect {
                    Effect::Queued { lock, .. } => self.track_local_wait(lock),
                    Effect::Granted(grant) if grant.mode.writes_value() => self.on_writer_granted(grant.lock),
                    _ => {}
                }
                self.out.push(NodeEffect::User(effect));
            } else if let Effect::Granted(grant) = effect {
                self.on_proxy_granted(grant.lock, grant.mode);
            }
        }
    }

    fn on_proxy_granted(&mut self, proxy: LockId, mode: Mode) {
        let Some(key) = self.users.key_of(proxy) else { return };
        if let Some(token) = self.cached_locks.get_mut(&key) {
            token.proxy_mode = mode;
        }
        self.finish_downconvert(key);
    }

    /// Creates the cached lock and proxy lock of a resource that has none. A child's proxy is a child of its parent's proxy, with the same owner.
    pub(super) fn ensure_cached_lock(
        &mut self,
        key: Key,
        above: Option<Key>,
        wanted: &Request,
    ) -> Result<(), Refusal> {
        if self.cached_locks.contains_key(&key) {
            return Ok(());
        }
        let parent = match above {
            Some(above) => Some(self.cached_locks.get(&above).ok_or(Refusal::NoLock)?),
            None => None,
        };
        self.last_proxy += 1;
        let own = Owner { node: PROXY_NODE, holder: self.last_proxy };
        let proxy_owner = parent.map_or(own, |parent| parent.proxy_owner);
        let request = Request {
            tag: 0,
            owner: proxy_owner,
            transaction: Transaction(0),
            lockspace: key.lockspace,
            parent: parent.map(|parent| parent.proxy),
            name: wanted.name,
            mode: proxy_mode_for(None),
            scope: whole(wanted.scope.policy()),
            flags: Flags::NODLCKWT,
            deadline: None,
        };
        self.scratch.clear();
        self.users.handle(self.now, Event::Request(request), &mut self.scratch);
        let proxy = match self.scratch.pop() {
            Some(Effect::Granted(grant)) => grant.lock,
            Some(Effect::Refused { why, .. }) => return Err(why),
            _ => return Err(Refusal::Busy),
        };
        self.cached_locks.insert(
            key,
            CachedLock {
                proxy,
                proxy_owner,
                proxy_mode: proxy_mode_for(None),
                mode: None,
                master: None,
                lock: None,
                moving: None,
                outstanding: None,
                callback_mode: None,
                releasing_to: None,
                parked: Vec::new(),
                reclaimed_value: None,
                is_stale: false,
                serial: 0,
                synced: 0,
                idle_since: None,
            },
        );
        Ok(())
    }

    /// Removes an unused cached lock and its proxy lock.
    pub(super) fn remove_cached_lock(&mut self, key: Key) {
        let Some(token) = self.cached_locks.remove(&key) else { return };
        if token.idle_since.is_some() {
            self.idle.leave();
        }
        let (owner, lock) = (token.proxy_owner, token.proxy);
        self.apply_local(Event::Unlock(Unlock {
            tag: 0,
            owner,
            lock,
            flags: Flags::FORCEUNLOCK,
            value: None,
        }));
    }
}
