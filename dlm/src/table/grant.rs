//! Granting: when a request can be granted, and the bookkeeping that follows.
//!
//! Invariant: a resource's mode counts, interval trees and queues change together, and only here.

use super::Table;
use super::timers::TimerKind;
use crate::event::{Effect, Grant, GrantStatus, LockId, VALUE_BYTES};
use crate::extents::{Extents, RangeKind};
use crate::flags::Flags;
use crate::lock::{LockState, PendingRequest, RequestedMode};
use crate::mode::{Mode, ModeSet, ValueTransfer, value_transfer};
use crate::policy::{Scope, ScopeKind};
use crate::resource::{Resource, ValueBlock};
use crate::slab::NONE;

impl Table {
    /// The mode in which a new request or conversion can be granted immediately; `None` if it must wait.
    pub(super) fn immediate_mode(&self, resource: u32, lock: u32, requested: &RequestedMode) -> Option<Mode> {
        let passes = if requested.flags.has_any(Flags::NOORDER | Flags::EXPEDITE) {
            true
        } else if self.locks[lock].granted.is_some() {
            !requested.flags.has(Flags::QUECVT)
                || requested.flags.has(Flags::HEADQUE)
                || !self.is_behind(resource, LockState::Converting, requested)
        } else {
            let at_head = requested.flags.has(Flags::HEADQUE);
            !self.is_behind(resource, LockState::Converting, requested)
                && (at_head || !self.is_behind(resource, LockState::Waiting, requested))
        };
        if passes { self.grantable_mode(resource, lock, requested) } else { None }
    }

    /// True if a request in the given queue must be served before this new one.
    fn is_behind(&self, resource: u32, state: LockState, requested: &RequestedMode) -> bool {
        let held = &self.resources[resource];
        let queue = if state == LockState::Converting { held.converting } else { held.waiting };
        if queue.is_empty() || held.policy == ScopeKind::Plain {
            return !queue.is_empty();
        }
        let conflicts = requested.mode.conflicts();
        if conflicts.and(held.wanted_count.modes()).is_empty() {
            return false;
        }
        match &held.extents {
            Some(extents) => extents.any(RangeKind::Wanted, conflicts, requested.scope.span(), |other| {
                self.locks[other].state == state
            }),
            None => queue.iter(&self.locks).any(|other| {
                self.locks[other]
                    .pending
                    .is_some_and(|p| conflicts.has(p.request.mode) && p.request.scope.meets(requested.scope))
            }),
        }
    }

    /// The requested mode, or else the alternate mode, if no granted lock conflicts with it.
    pub(super) fn grantable_mode(&self, resource: u32, lock: u32, requested: &RequestedMode) -> Option<Mode> {
        if requested.flags.has(Flags::AWAIT) {
            return None;
        }
        if self.is_free(resource, lock, requested.mode, requested.scope) {
            return Some(requested.mode);
        }
        let other = if requested.flags.has(Flags::ALTPR) && requested.mode != Mode::PR {
            Mode::PR
        } else if requested.flags.has(Flags::ALTCW) && requested.mode != Mode::CW {
            Mode::CW
        } else {
            return None;
        };
        // The alternate mode must not be a down-conversion, which could write the value block long after the caller supplied the
        // value.
        let gains = self.locks[lock].granted.is_none_or(|granted| !granted.covers(other));
        (gains && self.is_free(resource, lock, other, requested.scope)).then_some(other)
    }

    /// True if no granted lock other than `lock` conflicts with this mode and scope.
    pub(super) fn is_free(&self, resource: u32, lock: u32, mode: Mode, scope: Scope) -> bool {
        let held = &self.resources[resource];
        let conflicts = mode.conflicts();
        let others = held.granted_count.modes_besides(self.locks[lock].granted).and(conflicts);
        if others.is_empty() || held.policy == ScopeKind::Plain {
            return others.is_empty();
        }
        if let Some(extents) = &held.extents {
            return !extents.any(RangeKind::Granted, others, scope.span(), |other| other != lock);
        }
        let in_the_way = |other: u32| {
            let other_lock = &self.locks[other];
            other != lock
                && other_lock.granted.is_some_and(|mode| conflicts.has(mode))
                && other_lock.scope.meets(scope)
        };
        !held.granted.iter(&self.locks).chain(held.converting.iter(&self.locks)).any(in_the_way)
    }

    /// Grants a request in `mode`. `value` is the new value block, if this conversion writes it.
    pub(super) fn grant(
        &mut self,
        resource: u32,
        lock: u32,
        requested: &RequestedMode,
        mode: Mode,
        value: Option<[u8; VALUE_BYTES]>,
        effects: &mut Vec<Effect>,
    ) {
        let is_new = self.locks[lock].granted.is_none();
        let moves = value_transfer(self.locks[lock].granted, mode);
        if self.locks[lock].pending.is_some() {
            self.dequeue(resource, lock);
        }
        if self.locks[lock].state != LockState::Granted {
            self.locks[lock].state = LockState::Granted;
            self.resources[resource].granted.push_back(&mut self.locks, lock);
        }
        let scope =
            if is_new { self.granted_scope(resource, mode, requested.scope) } else { requested.scope };
        self.set_granted(resource, lock, mode, scope);
        if !is_new && scope == Scope::Plain {
            self.locks[lock].sticky_flags = self.locks[lock].sticky_flags.converted(requested.flags);
        }
        if moves == ValueTransfer::Write {
            self.write_value(resource, requested.flags, value);
        }
        let read = moves == ValueTransfer::Read && requested.flags.has(Flags::VALBLK);
        let held = &self.resources[resource].value;
        let value = read.then_some((held.bytes, held.serial));
        let mut status = self.status(resource, lock);
        status.is_other_mode = mode != requested.mode;
        self.emit_grant(lock, requested.tag, status, value, effects);
        self.notify_new_holder(resource, lock, effects);
    }

    /// Grants a request queued with `Flags::AWAIT`, as the resource's master decided.
    pub(super) fn allow(
        &mut self,
        id: LockId,
        mode: Mode,
        scope: Scope,
        value: ValueBlock,
        effects: &mut Vec<Effect>,
    ) {
        let Some(lock) = self.locks.find(id.0) else { return };
        let Some(PendingRequest { request: requested, .. }) = self.locks[lock].pending else { return };
        let resource = self.locks[lock].resource;
        base::dev_assert!(
            self.is_free(resource, lock, mode, scope),
            "what is allowed goes with what is here"
        );
        self.resources[resource].value = value;
        self.grant(resource, lock, &RequestedMode { scope, ..requested }, mode, None, effects);
    }

    /// The scope of a new lock. An extent grows within the desired range, up to the nearest conflicting lock or request.
    fn granted_scope(&self, resource: u32, mode: Mode, scope: Scope) -> Scope {
        match (scope, &self.resources[resource].extents) {
            (Scope::Extent { span, desired }, Some(extents)) => {
                let grown = extents.grown(mode.conflicts(), span, desired);
                Scope::Extent { span: grown, desired: grown }
            }
            _ => scope,
        }
    }

    pub(super) fn status(&self, resource: u32, lock: u32) -> GrantStatus {
        GrantStatus {
            is_other_mode: false,
            was_demoted: self.locks[lock].demoted,
            value_not_valid: !self.resources[resource].value.is_valid,
        }
    }

    /// Issues a fencing token and emits `Granted`.
    pub(super) fn emit_grant(
        &mut self,
        index: u32,
        tag: u64,
        status: GrantStatus,
        value: Option<([u8; VALUE_BYTES], u64)>,
        effects: &mut Vec<Effect>,
    ) {
        self.last_token += 1;
        let id = LockId(self.locks.id(index));
        let lock = &mut self.locks[index];
        lock.token = self.last_token;
        lock.notified_modes = ModeSet::default();
        lock.notified_bits = None;
        lock.demoted = false;
        let mode = lock.granted.expect("only granted locks are told of");
        let (owner, scope, token) = (lock.owner, lock.scope, lock.token);
        effects.push(Effect::Granted(Grant { tag, lock: id, owner, mode, scope, token, status, value }));
    }

    pub(super) fn write_value(&mut self, resource: u32, flags: Flags, value: Option<[u8; VALUE_BYTES]>) {
        let held = &mut self.resources[resource];
        if flags.has(Flags::IVVALBLK) {
            held.value.serial += 1;
            held.value.is_valid = false;
        } else if let (true, Some(bytes)) = (flags.has(Flags::VALBLK), value) {
            held.value.serial += 1;
            held.value.bytes = bytes;
            held.value.is_valid = true;
            self.cancel_invalid_timer(resource);
        }
    }

    /// Sets a lock's granted mode and scope, and updates the mode counts and interval trees.
    pub(super) fn set_granted(&mut self, resource: u32, lock: u32, mode: Mode, scope: Scope) {
        self.take_granted(resource, lock);
        let (held, changed) = (&mut self.resources[resource], &mut self.locks[lock]);
        changed.granted = Some(mode);
        changed.scope = scope;
        held.granted_count.add(mode);
        if let Some(extents) = &mut held.extents {
            extents.insert(RangeKind::Granted, mode, scope.span(), lock);
        }
    }

    /// Clears a lock's granted mode, if any, and updates the mode counts and interval trees.
    pub(super) fn take_granted(&mut self, resource: u32, lock: u32) {
        let (held, changed) = (&mut self.resources[resource], &mut self.locks[lock]);
        let Some(mode) = changed.granted.take() else { return };
        held.granted_count.take(mode);
        if let Some(extents) = &mut held.extents {
            extents.remove(RangeKind::Granted, mode, changed.scope.span(), lock);
        }
    }

    /// Adds a request to the converting or the waiting queue.
    pub(super) fn enqueue(&mut self, resource: u32, lock: u32, requested: &RequestedMode) {
        self.last_wait += 1;
        let number = self.last_wait;
        let at_head = requested.flags.has(Flags::HEADQUE);
        let position = if at_head { -(number as i64) } else { number as i64 };
        let held = &mut self.resources[resource];
        if self.locks[lock].granted.is_some() {
            held.granted.remove(&mut self.locks, lock);
            self.locks[lock].state = LockState::Converting;
        }
        let queue = held.queue(self.locks[lock].state);
        match at_head {
            true => queue.push_front(&mut self.locks, lock),
            false => queue.push_back(&mut self.locks, lock),
        }
        held.wanted_count.add(requested.mode);
        held.noorder_count += u32::from(requested.flags.has(Flags::NOORDER));
        held.alt_mode_count += u32::from(requested.flags.has_any(Flags::ALTPR | Flags::ALTCW));
        if let Some(extents) = &mut held.extents {
            extents.insert(RangeKind::Wanted, requested.mode, requested.scope.span(), lock);
        }
        self.locks[lock].pending =
            Some(PendingRequest { request: *requested, since: self.now, number, position });
        if let Some(deadline) = requested.deadline {
            self.timers.insert((deadline, TimerKind::Deadline(self.locks.id(lock))));
        }
    }

    /// Removes a lock's pending request. The lock is then in no queue.
    pub(super) fn dequeue(&mut self, resource: u32, lock: u32) {
        let id = self.locks.id(lock);
        let Some(PendingRequest { request: requested, .. }) = self.locks[lock].pending.take() else { return };
        let held: &mut Resource = &mut self.resources[resource];
        held.queue(self.locks[lock].state).remove(&mut self.locks, lock);
        held.wanted_count.take(requested.mode);
        held.noorder_count -= u32::from(requested.flags.has(Flags::NOORDER));
        held.alt_mode_count -= u32::from(requested.flags.has_any(Flags::ALTPR | Flags::ALTCW));
        if let Some(extents) = &mut held.extents {
            Extents::remove(extents, RangeKind::Wanted, requested.mode, requested.scope.span(), lock);
        }
        if let Some(deadline) = requested.deadline {
            self.timers.remove(&(deadline, TimerKind::Deadline(id)));
        }
        base::dev_assert!(resource != NONE);
    }
}
