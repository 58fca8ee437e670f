//! Purging the locks of departed owners, and the effect on the value block.
//!
//! ```text
//!                        owner exits        node DOWN                      node FENCED, or lease expired
//!  waiting               purged             purged                         purged
//!  converting            conversion ends, then as granted
//!  granted               purged             purged                         purged
//!   PERSISTENT           orphan             purged                         purged
//!   GUARD, not NL        purged             held over                      purged
//!  value, from PW or EX  not valid          not valid                      not valid
//! ```
//!
//! Invariant: nothing is granted until all affected locks are purged.

use super::Table;
use super::timers::TimerKind;
use crate::event::{Effect, PurgeCause};
use crate::flags::Flags;
use crate::mode::Mode;
use base::Time;
use std::collections::BTreeMap;

impl Table {
    pub(super) fn on_purge(&mut self, gone: PurgeCause, effects: &mut Vec<Effect>) {
        let mut locks = match gone {
            PurgeCause::Holder(owner) | PurgeCause::OrphansOf(owner) => self.owned_locks(owner),
            PurgeCause::Lock(owner, lock) => self.own_lock(owner, lock).into_iter().collect(),
            PurgeCause::Down { node, .. } | PurgeCause::Fenced(node) | PurgeCause::Orphans(node) => {
                self.node_locks(node)
            }
        };
        match gone {
            // A dead node's retained (held-over) guarded lock ends only when its lease expires or the node is fenced.
            PurgeCause::Holder(_) => {
                locks.retain(|lock| !self.locks[*lock].orphan && !self.locks[*lock].held_over);
            }
            PurgeCause::Orphans(_) | PurgeCause::OrphansOf(_) => {
                locks.retain(|lock| self.locks[*lock].orphan)
            }
            PurgeCause::Lock(..) | PurgeCause::Down { .. } | PurgeCause::Fenced(_) => {}
        }
        let mut touched = BTreeMap::new();
        for lock in locks {
            let resource = self.locks[lock].resource;
            touched.insert(resource, self.resources.id(resource));
            self.purge_or_retain(lock, gone, effects);
        }
        for (resource, id) in touched {
            // A parent resource may already have been dropped with its last child.
            if self.resources.find(id).is_none() {
                continue;
            }
            self.serve(resource, None, effects);
            self.drop_if_idle(resource);
        }
    }

    /// Purges one lock, or keeps it: as an orphan, or as a dead node's guarded lock (held over).
    fn purge_or_retain(&mut self, lock: u32, gone: PurgeCause, effects: &mut Vec<Effect>) {
        let Some(mode) = self.locks[lock].granted else { return self.purge(lock, effects) };
        let lasting = self.locks[lock].sticky_flags;
        match gone {
            PurgeCause::Holder(_) if lasting.has(Flags::PERSISTENT) => {
                self.end_conversion(lock, effects);
                self.locks[lock].orphan = true;
            }
            PurgeCause::Down { until, .. }
                if lasting.has(Flags::GUARD) && mode != Mode::NL && until > self.now =>
            {
                self.hold_over(lock, until, effects);
            }
            _ => self.purge(lock, effects),
        }
    }

    fn hold_over(&mut self, lock: u32, until: Time, effects: &mut Vec<Effect>) {
        if self.locks[lock].held_over {
            return;
        }
        self.end_conversion(lock, effects);
        self.invalidate_value(lock);
        self.locks[lock].held_over = true;
        self.timers.insert((until, TimerKind::HeldOver(self.locks.id(lock))));
    }

    /// Ends the pending conversion of a lock that outlives its owner. No owner is left to receive a refusal.
    fn end_conversion(&mut self, lock: u32, effects: &mut Vec<Effect>) {
        let Some(pending) = self.locks[lock].pending else { return };
        self.fall_back(self.locks[lock].resource, lock);
        let (id, owner) = (self.id(lock), self.locks[lock].owner);
        effects.push(Effect::Purged { lock: id, owner, tag: Some(pending.request.tag) });
    }

    /// Removes a lock. The caller serves the resource afterwards.
    pub(super) fn purge(&mut self, lock: u32, effects: &mut Vec<Effect>) {
        self.invalidate_value(lock);
        let (id, owner, resource) = (self.id(lock), self.locks[lock].owner, self.locks[lock].resource);
        let tag = self.locks[lock].pending.map(|pending| pending.request.tag);
        self.remove(resource, lock);
        effects.push(Effect::Purged { lock: id, owner, tag });
    }

    /// Invalidates the value block if the lock was PW or EX, since its owner may have been changing the data that the value
    /// describes.
    fn invalidate_value(&mut self, lock: u32) {
        let lost = &self.locks[lock];
        if lost.held_over || !lost.granted.is_some_and(|mode| mode.writes_value()) {
            return;
        }
        let resource = lost.resource;
        let until = self.now + self.config.loss_kept;
        let id = self.resources.id(resource);
        let held = &mut self.resources[resource];
        held.value.is_valid = false;
        held.value.serial += 1;
        if let Some(earlier) = held.invalid_until.replace(until) {
            self.timers.remove(&(earlier, TimerKind::InvalidValue(id)));
        }
        self.timers.insert((until, TimerKind::InvalidValue(id)));
    }
}
