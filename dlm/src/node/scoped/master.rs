//! Scoped locks at their master. They are in the master table under their real owners, beside the nodes' locks.
//!
//! Invariant: while a lock is in the table, it is also in its resource's `scoped` and in `scoped_locks`.

use crate::event::{Convert, Effect, Event, LockId, Owner, Refusal, Request, Unlock};
use crate::flags::Flags;
use crate::message::{Key, LockRelease, LockRequest, Message, ScopedRequest};
use crate::node::Node;
use crate::node::master::NO_REPLY;
use base::NodeId;

/// The master's record of one scoped lock.
#[derive(Clone, Copy, Debug)]
pub struct ScopedHolder {
    pub lock: LockId,
    /// The tag of its last request.
    pub tag: u64,
}

impl Node {
    /// Handles a request for a scoped lock, or a conversion of one.
    pub(in crate::node) fn on_scoped_request(
        &mut self,
        from: NodeId,
        request: &LockRequest,
        scoped: &ScopedRequest,
    ) {
        let name = (from, scoped.lock);
        let held =
            self.master_resources.get(&request.key).and_then(|resource| resource.scoped.get(&name)).copied();
        let (tag, key) = (request.tag, request.key);
        let event = match held {
            // A duplicate, resent around a view change.
            Some(held) if held.tag == tag => return,
            Some(held) if request.holds == Some(held.lock) => {
                let resource =
                    self.master_resources.get_mut(&key).and_then(|resource| resource.scoped.get_mut(&name));
                if let Some(held) = resource {
                    held.tag = tag;
                }
                self.scoped_conversion(from, request, scoped, held.lock)
            }
            None if request.holds.is_none() => Event::Request(self.scoped_request(from, request, scoped)),
            _ => return self.send(from, Message::Denied { tag, key, why: Refusal::NoLock }),
        };
        let mut effects = Vec::new();
        self.master_table.handle(self.now, event, &mut effects);
        for effect in effects {
            if let Some(lock) = effect.completed_lock() {
                self.untrack_master_wait(lock);
            }
            match effect {
                Effect::Refused { lock, why, .. }
                    if effect.ended() == Some(tag)
                        && lock.is_none_or(|lock| !self.scoped_locks.contains_key(&lock)) =>
                {
                    self.send(from, Message::Denied { tag, key, why });
                    continue;
                }
                Effect::Queued { lock, .. } => self.record_scoped(key, name, lock, tag),
                Effect::Granted(grant) => self.record_scoped(key, name, grant.lock, tag),
                _ => {}
            }
            self.on_master_effect(&event, None, effect);
        }
        self.update_empty(key);
    }

    pub(super) fn scoped_request(
        &self,
        from: NodeId,
        request: &LockRequest,
        scoped: &ScopedRequest,
    ) -> Request {
        let token = self.node_lock_request(from, request.tag, request.key, request.mode);
        let owner = Owner { node: from, holder: scoped.holder };
        let (transaction, scope) = (scoped.transaction, scoped.scope);
        Request { owner, transaction, scope, flags: scoped.flags | token.flags, ..token }
    }

    fn scoped_conversion(
        &self,
        from: NodeId,
        request: &LockRequest,
        scoped: &ScopedRequest,
        lock: LockId,
    ) -> Event {
        let owner = Owner { node: from, holder: scoped.holder };
        let (tag, mode, flags, scope) = (request.tag, request.mode, scoped.flags, Some(scoped.scope));
        Event::Convert(Convert { tag, owner, lock, mode, scope, flags, value: None, deadline: None })
    }

    /// Records a scoped lock if it is new to this master.
    pub(super) fn record_scoped(&mut self, key: Key, name: (NodeId, LockId), lock: LockId, tag: u64) {
        let is_new = !self.scoped_locks.contains_key(&lock);
        if !self.scoped_locks.contains_key(&lock) {
            self.scoped_locks.insert(lock, (key, name.0, name.1));
        }
        if is_new {
            self.ensure_resource(key).scoped.insert(name, ScopedHolder { lock, tag });
        }
    }

    fn forget_scoped(&mut self, lock: LockId) {
        let Some((key, node, name)) = self.scoped_locks.remove(&lock) else { return };
        if let Some(resource) = self.master_resources.get_mut(&key) {
            resource.scoped.remove(&(node, name));
        }
        self.update_empty(key);
    }

    fn scoped_owner(&self, lock: LockId) -> Option<Owner> {
        self.master_table.owner_of(lock)
    }

    pub(in crate::node) fn cancel_scoped(&mut self, from: NodeId, lock: LockId) {
        if let Some(owner) = self.scoped_owner(lock).filter(|owner| owner.node == from) {
            self.apply_at_master(Event::Cancel { tag: NO_REPLY, owner, lock });
        }
    }

    /// Handles the release or down-conversion of a scoped lock.
    pub(in crate::node) fn on_scoped_release(&mut self, from: NodeId, drop: &LockRelease) {
        let lock = drop.lock;
        let Some(owner) = self.scoped_owner(lock).filter(|owner| owner.node == from) else { return };
        let (value, flags) = match drop.value {
            None => (None, Flags::NONE),
            Some((bytes, true)) => (Some(bytes), Flags::VALBLK),
            Some((bytes, false)) => (Some(bytes), Flags::IVVALBLK),
        };
        let (tag, scope, deadline) = (NO_REPLY, drop.scope, None);
        self.apply_at_master(match drop.mode {
            Some(mode) => Event::Convert(Convert { tag, owner, lock, mode, scope, flags, value, deadline }),
            None => {
                let flags = flags | Flags::FORCEUNLOCK;
                Event::Unlock(Unlock { tag, owner, lock, flags, value })
            }
        });
    }

    /// Handles an effect of the master table. Returns false if it does not concern a scoped lock.
    pub(in crate::node) fn on_scoped_master_effect(&mut self, event: &Event, effect: &Effect) -> bool {
        let lock = match *effect {
            Effect::Granted(grant) => grant.lock,
            Effect::Refused { lock: Some(lock), .. } => lock,
            Effect::Refused { .. } => return false,
            Effect::Queued { lock, .. }
            | Effect::Done { lock, .. }
            | Effect::Blocking { lock, .. }
            | Effect::Purged { lock, .. } => lock,
        };
        let Some((key, node, _)) = self.scoped_locks.get(&lock).copied() else { return false };
        match *effect {
            Effect::Queued { tag, .. } => {
                self.track_master_wait(lock);
                self.send(node, Message::Queued { tag, key });
            }
            Effect::Granted(grant) if grant.tag != NO_REPLY => {
                let (space, name) = key.flat();
                let Some(value) = self.master_table.value(space, name) else { return true };
                let (tag, mode, scope, token) = (grant.tag, grant.mode, grant.scope, grant.token);
                self.send(node, Message::Granted { tag, key, lock, mode, scope, token, value });
            }
            Effect::Granted(_) => {}
            Effect::Refused { tag, why, .. } => {
                if tag != NO_REPLY {
                    self.send(node, Message::Denied { tag, key, why });
                }
                self.forget_gone(lock);
            }
            // A cancel is done; the refusal of the cancelled request follows.
            Effect::Done { .. } if matches!(event, Event::Cancel { .. }) => {}
            Effect::Done { .. } | Effect::Purged { .. } => self.forget_gone(lock),
            Effect::Blocking { mode, scope, .. } => {
                self.send(node, Message::Callback { key, lock, mode, scope, tries: false });
            }
        }
        true
    }

    fn forget_gone(&mut self, lock: LockId) {
        if self.master_table.owner_of(lock).is_none() {
            self.forget_scoped(lock);
        }
    }
}
