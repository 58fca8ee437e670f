//! Blocking callbacks: notifying holders that they block a request.
//!
//! Invariant: between grants, a holder is notified at most once per mode, and not of a mode whose conflicts an earlier callback
//! already covered. The exceptions are other bits under IBITS, and a reset by [`Table::call_anew`].

use super::Table;
use crate::event::{Effect, LockId};
use crate::extents::RangeKind;
use crate::flags::Flags;
use crate::lock::{LockState, RequestedMode};
use crate::mode::{Mode, ModeSet};
use crate::policy::{Scope, ScopeKind};

impl Table {
    /// Notifies every holder that conflicts with the request.
    pub(super) fn notify_holders(
        &mut self,
        resource: u32,
        lock: u32,
        requested: &RequestedMode,
        effects: &mut Vec<Effect>,
    ) {
        let held = &self.resources[resource];
        let conflicts = requested.mode.conflicts();
        let others = held.granted_count.modes_besides(self.locks[lock].granted).and(conflicts);
        if others.is_empty() {
            return;
        }
        let is_in_the_way = |other: &u32| {
            let holder = &self.locks[*other];
            *other != lock
                && holder.granted.is_some_and(|mode| conflicts.has(mode))
                && holder.scope.meets(requested.scope)
        };
        let holders: Vec<u32> = match &held.extents {
            Some(extents) => {
                let mut holders = Vec::new();
                extents.any(RangeKind::Granted, others, requested.scope.span(), |other| {
                    holders.push(other);
                    false
                });
                holders.retain(|other| *other != lock);
                holders
            }
            None => {
                let all = held.granted.iter(&self.locks).chain(held.converting.iter(&self.locks));
                all.filter(is_in_the_way).collect()
            }
        };
        for holder in holders {
            self.notify(holder, requested.mode, requested.scope, effects);
        }
    }

    /// Notifies a new holder of the queued requests that it now blocks.
    pub(super) fn notify_new_holder(&mut self, resource: u32, lock: u32, effects: &mut Vec<Effect>) {
        let held = &self.resources[resource];
        let Some(granted) = self.locks[lock].granted.filter(|_| held.has_pending()) else { return };
        let wanted = held.wanted_count.modes().and(granted.conflicts());
        if wanted.is_empty() {
            return;
        }
        if held.policy == ScopeKind::Plain {
            for mode in wanted.strongest_first() {
                self.notify(lock, mode, Scope::Plain, effects);
            }
            return;
        }
        let scope = self.locks[lock].scope;
        let mut calls: Vec<(Mode, Scope)> = Vec::new();
        let mut note = |other: u32| {
            let pending =
                self.locks[other].pending.filter(|pending| !pending.request.flags.has(Flags::AWAIT));
            let Some(pending) = pending else { return false };
            if wanted.has(pending.request.mode) && pending.request.scope.meets(scope) {
                calls.push((pending.request.mode, pending.request.scope));
            }
            false
        };
        match &held.extents {
            Some(extents) => {
                extents.any(RangeKind::Wanted, wanted, scope.span(), note);
            }
            None => {
                for other in held.converting.iter(&self.locks).chain(held.waiting.iter(&self.locks)) {
                    note(other);
                }
            }
        }
        for (mode, scope) in calls {
            self.notify(lock, mode, scope, effects);
        }
    }

    /// The weakest mode that covers all callbacks sent for a lock since its last grant.
    pub fn called_for(&self, lock: LockId) -> Option<Mode> {
        self.locks[self.locks.find(lock.0)?].notified_modes.strongest_first().reduce(Mode::join)
    }

    /// The weakest mode that covers all requests that a lock blocks now. Resets the lock's record of callbacks to exactly those.
    /// Ignores scopes, so it is for PLAIN resources only.
    pub fn call_anew(&mut self, lock: LockId) -> Option<Mode> {
        let index = self.locks.find(lock.0)?;
        let holder = &self.locks[index];
        let own = holder.pending.map(|pending| pending.request.mode);
        let wanted = self.resources[holder.resource].wanted_count.modes_besides(own);
        let in_the_way = holder.granted.map_or(ModeSet::default(), |mode| wanted.and(mode.conflicts()));
        self.locks[index].notified_modes = in_the_way;
        in_the_way.strongest_first().reduce(Mode::join)
    }

    fn notify(&mut self, index: u32, mode: Mode, scope: Scope, effects: &mut Vec<Effect>) {
        let id = self.id(index);
        let lock = &mut self.locks[index];
        let output = lock
            .notified_modes
            .strongest_first()
            .filter(|output| output.conflicts().has_all(mode.conflicts()));
        if let (Scope::Bits(wanted), Scope::Bits(had)) = (scope, lock.scope) {
            let bits = wanted & had;
            let told_bits = lock
                .notified_bits
                .as_ref()
                .map_or(0, |of_mode| output.fold(0, |bits, output| bits | of_mode[output as usize]));
            if bits & !told_bits == 0 {
                return;
            }
            lock.notified_bits.get_or_insert_default()[mode as usize] |= bits;
        } else if output.count() > 0 {
            return;
        }
        lock.notified_modes.insert(mode);
        base::dev_assert!(lock.state != LockState::Waiting);
        effects.push(Effect::Blocking { lock: id, owner: lock.owner, mode, scope });
    }
}
