//! Invariants of any lock manager, independent of the model.
//!
//! Each is checked after every event, against the table's locks and all effects so far.

use dlm::{Effect, LockId, Mode, ModeSet, Scope, Table};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct InvariantChecker {
    last_token: u64,
    ended: BTreeSet<u64>,
    called: BTreeMap<LockId, Vec<(Mode, Scope)>>,
}

impl InvariantChecker {
    pub fn check(&mut self, table: &Table, effects: &[Effect]) -> Result<(), TestCaseError> {
        for effect in effects {
            if let Some(tag) = effect.ended() {
                prop_assert!(self.ended.insert(tag), "{tag} ended twice");
            }
            match effect {
                Effect::Granted(grant) => {
                    prop_assert!(grant.token > self.last_token, "the token of {grant:?} is not larger");
                    self.last_token = grant.token;
                    self.called.remove(&grant.lock);
                }
                Effect::Blocking { lock, mode, scope, .. } => {
                    let called = self.called.entry(*lock).or_default();
                    let again = called.iter().any(|(output, about)| output == mode && about == scope);
                    prop_assert!(!again, "{lock:?} was called twice for {mode:?}");
                    called.push((*mode, *scope));
                }
                _ => {}
            }
        }
        Self::check_no_conflicts(table)?;
        self.check_blockers_notified(table)
    }

    fn check_no_conflicts(table: &Table) -> Result<(), TestCaseError> {
        let locks: Vec<_> = table.locks().collect();
        for (at, one) in locks.iter().enumerate() {
            for other in &locks[..at] {
                let (Some(mode), Some(others)) = (one.granted, other.granted) else { continue };
                let apart = one.name != other.name || !one.scope.meets(other.scope);
                prop_assert!(apart || mode.goes_with(others), "{one:?} and {other:?}");
            }
        }
        Ok(())
    }

    fn check_blockers_notified(&self, table: &Table) -> Result<(), TestCaseError> {
        let locks: Vec<_> = table.locks().collect();
        for waiter in &locks {
            let Some(wanted) = waiter.wanted else { continue };
            for holder in locks.iter().filter(|other| other.name == waiter.name && other.lock != waiter.lock)
            {
                let Some(granted) = holder.granted.filter(|granted| !granted.goes_with(wanted)) else {
                    continue;
                };
                if !holder.scope.meets(waiter.scope) {
                    continue;
                }
                let called = self.called.get(&holder.lock);
                let output = called.into_iter().flatten().any(|(mode, scope)| {
                    let about = !matches!(scope, Scope::Bits(_)) || scope.meets(waiter.scope);
                    about && forbidden(*mode).has_all(forbidden(wanted))
                });
                prop_assert!(output, "{holder:?} ({granted:?}) was not called for {waiter:?}");
            }
        }
        Ok(())
    }
}

fn forbidden(mode: Mode) -> ModeSet {
    mode.conflicts()
}
