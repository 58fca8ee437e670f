//! Conversions, and conversion deadlocks within one resource.

use super::Table;
use crate::event::{Convert, Effect, Refusal};
use crate::flags::Flags;
use crate::lock::{Lock, RequestedMode};
use crate::mode::Mode;
use crate::policy::ScopeKind;

/// A converting lock and its request, for the deadlock check.
struct Conversion<'a> {
    lock: &'a Lock,
    request: &'a RequestedMode,
}

impl Conversion<'_> {
    /// True if this lock's granted mode conflicts with the request of `other`.
    fn blocks(&self, other: &Conversion<'_>) -> bool {
        self.lock.granted.is_some_and(|mode| !mode.goes_with(other.request.mode))
            && self.lock.scope.meets(other.request.scope)
    }

    /// True if queue order keeps this conversion from being granted before `ahead`.
    fn is_queued_behind(&self, ahead: &Conversion<'_>, policy: ScopeKind) -> bool {
        let in_the_way = policy == ScopeKind::Plain
            || !self.request.mode.goes_with(ahead.request.mode)
                && self.request.scope.meets(ahead.request.scope);
        in_the_way && !self.request.flags.has(Flags::NOORDER)
    }
}

impl Table {
    pub(super) fn convert(&mut self, convert: &Convert, effects: &mut Vec<Effect>) {
        let (tag, owner) = (convert.tag, convert.owner);
        let lock = match self.admit_convert(convert) {
            Ok(lock) => lock,
            Err(why) => {
                let known = self.own_lock(owner, convert.lock).ok();
                let mode = known.and_then(|lock| self.locks[lock].granted);
                effects.push(Effect::Refused { tag, lock: Some(convert.lock), owner, mode, why });
                return;
            }
        };
        if let Err(why) = self.try_convert(lock, convert, effects) {
            let mode = self.locks[lock].granted;
            effects.push(Effect::Refused { tag, lock: Some(convert.lock), owner, mode, why });
        }
    }

    fn try_convert(
        &mut self,
        lock: u32,
        convert: &Convert,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let (resource, old_scope, old_mode) = {
            let lock = &self.locks[lock];
            (lock.resource, lock.scope, lock.granted)
        };
        let scope = convert.scope.unwrap_or(old_scope);
        let requested = RequestedMode {
            tag: convert.tag,
            mode: convert.mode,
            scope,
            flags: convert.flags,
            deadline: convert.deadline,
        };
        if let Some(mode) = self.immediate_mode(resource, lock, &requested) {
            self.grant(resource, lock, &requested, mode, convert.value, effects);
            let gives_up = old_mode.is_some_and(|old| !mode.covers(old)) || scope != old_scope;
            if gives_up {
                self.serve(resource, Some(old_scope), effects);
            }
            return Ok(());
        }
        if requested.flags.has_any(Flags::NOQUEUE | Flags::NODLCKWT | Flags::AWAIT)
            || !self.would_deadlock(resource, lock, &requested)
        {
            return self.wait(resource, lock, &requested, effects);
        }
        if !requested.flags.has(Flags::CONVDEADLK) {
            return Err(Refusal::Deadlock);
        }
        self.demote(resource, lock, &requested, effects);
        Ok(())
    }

    /// Demotes the lock to NL, serves the requests that this unblocks, and retries the conversion.
    fn demote(&mut self, resource: u32, lock: u32, requested: &RequestedMode, effects: &mut Vec<Effect>) {
        let scope = self.locks[lock].scope;
        self.set_granted(resource, lock, Mode::NL, scope);
        self.locks[lock].demoted = true;
        self.serve(resource, Some(scope), effects);
        if let Some(mode) = self.immediate_mode(resource, lock, requested) {
            self.grant(resource, lock, requested, mode, None, effects);
        } else if let Err(why) = self.wait(resource, lock, requested, effects) {
            let (owner, id) = (self.locks[lock].owner, self.id(lock));
            let (tag, mode) = (requested.tag, Some(Mode::NL));
            effects.push(Effect::Refused { tag, lock: Some(id), owner, mode, why });
        }
    }

    /// True if this conversion and another would wait for each other. Checking pairs suffices: in a longer cycle within one
    /// queue, some conversion waits for one behind it, which in turn waits for all ahead of it.
    fn would_deadlock(&self, resource: u32, lock: u32, requested: &RequestedMode) -> bool {
        let held = &self.resources[resource];
        let mine = Conversion { lock: &self.locks[lock], request: requested };
        held.converting.iter(&self.locks).any(|other| {
            let Some(pending) = &self.locks[other].pending else { return false };
            if pending.request.flags.has(Flags::YIELD) {
                return false;
            }
            let other = Conversion { lock: &self.locks[other], request: &pending.request };
            let (first, second) =
                if requested.flags.has(Flags::HEADQUE) { (&mine, &other) } else { (&other, &mine) };
            second.blocks(first) && (first.blocks(second) || second.is_queued_behind(first, held.policy))
        })
    }
}
