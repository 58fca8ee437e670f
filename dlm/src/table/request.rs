//! Requests for new locks, and adoption of orphans.
//!
//! Invariant: a refused request leaves no state behind.

use super::Table;
use super::names::ResourceName;
use crate::event::{Effect, Reclaim, Refusal, Request};
use crate::flags::Flags;
use crate::lock::{Lock, LockState, RequestedMode, STICKY_FLAGS};
use crate::mode::ModeSet;
use crate::queue::ListLink;
use crate::resource::ValueBlock;
use crate::slab::NONE;

impl Table {
    pub(super) fn request(&mut self, request: &Request, effects: &mut Vec<Effect>) {
        if let Err(why) = self.try_request(request, effects) {
            let (tag, owner) = (request.tag, request.owner);
            effects.push(Effect::Refused { tag, lock: None, owner, mode: None, why });
        }
    }

    /// Reclaims a lock. It neither waits nor reads the value block, and a value that it supplies replaces the table's.
    pub(super) fn declare(&mut self, declare: &Reclaim, effects: &mut Vec<Effect>) {
        self.raise_token_floor(declare.token);
        let lasting = Flags(declare.request.flags.0 & STICKY_FLAGS.0);
        let request = Request { flags: lasting | Flags::NOQUEUE, deadline: None, ..declare.request };
        let first = effects.len();
        self.request(&request, effects);
        if let (Some(Effect::Granted(grant)), Some(bytes)) = (effects.get(first), declare.value) {
            let serial = self.value_of(grant.lock).map_or(0, |value| value.serial) + 1;
            self.set_value_of(grant.lock, ValueBlock { bytes, serial, is_valid: true });
        }
    }

    fn try_request(&mut self, request: &Request, effects: &mut Vec<Effect>) -> Result<(), Refusal> {
        let owner = self.owner_slot(request.owner);
        let place = self.admit(request, owner)?;
        if request.flags.has(Flags::ORPHAN) {
            return self.adopt(request, &place, effects);
        }
        let resource =
            self.resource(&place, request.scope.policy()).ok_or(Refusal::Limit("resources_max"))?;
        if self.resources[resource].policy != request.scope.policy() {
            return Err(Refusal::Invalid("the policy differs from that of the resource's other locks"));
        }
        let requested = RequestedMode {
            tag: request.tag,
            mode: request.mode,
            scope: request.scope,
            flags: request.flags,
            deadline: request.deadline,
        };
        let lock = self.enter(request, owner, resource);
        if let Some(mode) = self.immediate_mode(resource, lock, &requested) {
            self.grant(resource, lock, &requested, mode, None, effects);
            return Ok(());
        }
        let outcome = self.wait(resource, lock, &requested, effects);
        if outcome.is_err() {
            self.forget(lock);
            self.drop_if_idle(resource);
        }
        outcome
    }

    /// Queues a request that cannot be granted now, or returns why it may not wait.
    pub(super) fn wait(
        &mut self,
        resource: u32,
        lock: u32,
        requested: &RequestedMode,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        if requested.flags.has(Flags::NOQUEUE) {
            if requested.flags.has(Flags::NOQUEUEBAST) {
                self.notify_holders(resource, lock, requested, effects);
            }
            return Err(Refusal::Again);
        }
        let queued = &self.resources[resource];
        if queued.converting.len() + queued.waiting.len() >= self.config.queue_max {
            return Err(Refusal::Limit("queue_max"));
        }
        self.enqueue(resource, lock, requested);
        let owner = self.locks[lock].owner;
        effects.push(Effect::Queued { tag: requested.tag, lock: self.id(lock), owner });
        if !requested.flags.has(Flags::AWAIT) {
            self.notify_holders(resource, lock, requested, effects);
        }
        Ok(())
    }

    /// Creates the lock of a request, in no queue yet.
    fn enter(&mut self, request: &Request, owner: Option<u32>, resource: u32) -> u32 {
        let lock = self.locks.insert(Lock {
            owner: request.owner,
            owner_slot: NONE,
            transaction: request.transaction,
            resource,
            links: [ListLink::UNLINKED; 2],
            state: LockState::Waiting,
            granted: None,
            pending: None,
            scope: request.scope,
            sticky_flags: Flags(request.flags.0 & STICKY_FLAGS.0),
            token: 0,
            notified_modes: ModeSet::default(),
            notified_bits: None,
            parent: request.parent,
            children: 0,
            held_over: false,
            orphan: false,
            demoted: false,
        });
        self.own(lock, owner);
        if let Some(parent) = request.parent.and_then(|id| self.locks.find(id.0)) {
            self.locks[parent].children += 1;
        }
        lock
    }

    /// Removes a lock that is in no queue from the table.
    pub(super) fn forget(&mut self, lock: u32) {
        self.disown(lock);
        let parent = self.locks[lock].parent;
        self.locks.remove(lock);
        if let Some(parent) = parent.and_then(|id| self.locks.find(id.0)) {
            self.locks[parent].children -= 1;
        }
    }

    /// Gives an orphan of the same node to the requester.
    fn adopt(
        &mut self,
        request: &Request,
        place: &ResourceName,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let resource = self.find_resource(place).ok_or(Refusal::NoOrphan)?;
        let is_orphan = |lock: &Lock| lock.orphan && lock.owner.node == request.owner.node;
        let granted = self.resources[resource].granted.iter(&self.locks);
        let orphans: Vec<u32> = granted.filter(|lock| is_orphan(&self.locks[*lock])).collect();
        if orphans.is_empty() {
            return Err(Refusal::NoOrphan);
        }
        let fits = |lock: &&u32| {
            let lock = &self.locks[**lock];
            lock.granted == Some(request.mode) && lock.scope.holds(request.scope)
        };
        let lock = *orphans.iter().find(fits).ok_or(Refusal::Again)?;
        self.disown(lock);
        let adopted = &mut self.locks[lock];
        adopted.owner = request.owner;
        adopted.transaction = request.transaction;
        adopted.sticky_flags = Flags(request.flags.0 & STICKY_FLAGS.0);
        adopted.orphan = false;
        let owner = self.owner_slot(request.owner);
        self.own(lock, owner);
        let status = self.status(resource, lock);
        self.emit_grant(lock, request.tag, status, None, effects);
        // Callbacks sent while the lock was an orphan had no receiver.
        self.notify_new_holder(resource, lock, effects);
        Ok(())
    }
}
