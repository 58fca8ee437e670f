//! The safety oracle: checks every grant that users receive.
//!
//! Invariant: it sees only users' requests and effects, and which nodes are dead or fenced, never protocol state.

use crate::feature_sim::users::{GUARDED, bytes};
use crate::feature_sim::values::{ExpectedValue, ValueHistory};
use base::{Epoch, NodeId, Time};
use dlm::mode::{ValueTransfer, value_transfer};
use dlm::{Event, Grant, Key, Mode, Owner, Scope};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug)]
struct HeldLock {
    mode: Mode,
    scope: Scope,
    /// The mode that the holder may rely on during a conversion.
    relies_on: Mode,
    /// For a dead node's lock: until when it still counts as held.
    until: Option<Time>,
}

#[derive(Default)]
pub struct Oracle {
    holds: BTreeMap<Key, BTreeMap<Owner, HeldLock>>,
    tokens: BTreeMap<(Key, Mode), u64>,
    values: ValueHistory,
    /// The start time of each owner's pending operation.
    began: BTreeMap<Owner, Time>,
    /// Nodes declared DOWN, and until when their locks count as held.
    dead: BTreeMap<NodeId, Time>,
    pub grants: u64,
    scoped_tokens: BTreeMap<Key, Vec<(Mode, Scope, u64)>>,
    pub scoped_grants: u64,
    pub grown_ranges: u64,
    pub grants_below_roots: u64,
    pub values_read: u64,
    pub values_beside_writers: u64,
}

impl Oracle {
    /// Records a user's operation. A conversion or unlock lowers the mode that it relies on immediately.
    pub fn on_request(&mut self, now: Time, key: Key, owner: Owner, event: &Event, value: u64) {
        self.began.insert(owner, now);
        let Some(hold) = self.holds.entry(key).or_default().get_mut(&owner) else { return };
        match event {
            Event::Convert(convert) => {
                hold.relies_on = hold.mode.meet(convert.mode);
                hold.scope = convert.scope.unwrap_or(hold.scope);
                if value_transfer(Some(hold.mode), convert.mode) == ValueTransfer::Write {
                    self.values.change(now, key, |truth| {
                        *truth = ExpectedValue { value, ..ExpectedValue::default() }
                    });
                }
            }
            Event::Unlock(_) => {
                if hold.mode.writes_value() {
                    self.values.change(now, key, |truth| {
                        *truth = ExpectedValue { value, ..ExpectedValue::default() }
                    });
                }
                self.holds.entry(key).or_default().remove(&owner);
                self.forget(now, key);
            }
            _ => {}
        }
    }

    /// A user exited or its orphan was purged. The lock is dropped unless it `stays` as an orphan.
    pub fn on_exit(&mut self, now: Time, key: Key, owner: Owner, stays: bool) {
        let holds = self.holds.entry(key).or_default();
        let Some(hold) = holds.get_mut(&owner) else { return };
        hold.relies_on = hold.mode;
        if stays {
            return;
        }
        let writes = hold.mode.writes_value();
        holds.remove(&owner);
        self.forget(now, key);
        self.values.change(now, key, |truth| truth.is_lost |= writes);
    }

    /// Transfers an orphan to its new owner.
    pub fn adopted(&mut self, key: Key, from: Owner, to: Owner) {
        let holds = self.holds.entry(key).or_default();
        if let Some(hold) = holds.remove(&from) {
            holds.insert(to, hold);
        }
    }

    /// Once no live owner has a lock, the resource and its value block may be dropped.
    fn forget(&mut self, now: Time, key: Key) {
        if self.holds[&key].values().all(|hold| hold.until.is_some()) {
            self.values.change(now, key, |truth| truth.may_be_new = true);
        }
    }

    pub fn refused(&mut self, key: Key, owner: Owner) {
        if let Some(hold) = self.holds.entry(key).or_default().get_mut(&owner) {
            hold.relies_on = hold.mode;
        }
    }

    pub fn granted(&mut self, now: Time, key: Key, grant: &Grant) -> Result<(), String> {
        let until = self.dead.get(&grant.owner.node).copied();
        if until.is_some_and(|until| key.lockspace != GUARDED || until <= now) {
            // Ignore a grant on a node that is partitioned and declared DOWN: a real node would have stopped itself by then.
            return Ok(());
        }
        self.grants += 1;
        self.grants_below_roots += u64::from(key.root() != key);
        let holds = self.holds.entry(key).or_default();
        holds.retain(|_, hold| hold.until.is_none_or(|until| until > now));
        for (owner, hold) in holds.iter().filter(|(owner, _)| **owner != grant.owner) {
            if !hold.relies_on.goes_with(grant.mode) && hold.scope.meets(grant.scope) {
                return Err(format!("{key:?}: {grant:?} while {owner:?} has {hold:?} at {now:?}"));
            }
        }
        let (mode, relies_on) = (grant.mode, grant.mode);
        holds.insert(grant.owner, HeldLock { mode, scope: grant.scope, relies_on, until });
        if grant.scope != Scope::Plain {
            return self.check_scoped_token(key, grant);
        }
        for mode in Mode::ALL {
            let last = self.tokens.get(&(key, mode)).copied().unwrap_or(0);
            if !mode.goes_with(grant.mode) && last >= grant.token {
                return Err(format!("{key:?}: {grant:?} after token {last} in {mode:?}"));
            }
        }
        let last = self.tokens.entry((key, grant.mode)).or_default();
        *last = (*last).max(grant.token);
        self.check_value(now, key, grant)
    }

    /// Checks fencing tokens as storage would: against the largest seen for each range and mode.
    fn check_scoped_token(&mut self, key: Key, grant: &Grant) -> Result<(), String> {
        self.scoped_grants += 1;
        if let Scope::Extent { span, desired } = grant.scope {
            self.grown_ranges += u64::from(span.last - span.first > 8);
            assert_eq!(span, desired, "a granted range is what is had");
        }
        let seen = self.scoped_tokens.entry(key).or_default();
        let in_the_way = |(mode, scope, last): &&(Mode, Scope, u64)| {
            !mode.goes_with(grant.mode) && scope.meets(grant.scope) && *last >= grant.token
        };
        if let Some(earlier) = seen.iter().find(in_the_way) {
            return Err(format!("{key:?}: {grant:?} after {earlier:?}"));
        }
        seen.push((grant.mode, grant.scope, grant.token));
        Ok(())
    }

    /// A reader must get the last value written, or VALNOTVALID. Below CW, any value that was current since the request is
    /// correct.
    fn check_value(&mut self, now: Time, key: Key, grant: &Grant) -> Result<(), String> {
        let Some((value, _)) = grant.value else { return Ok(()) };
        if grant.status.value_not_valid {
            return Ok(());
        }
        self.values_read += 1;
        let truth = self.values.at(key);
        let is_right = if grant.mode < Mode::CW {
            self.values_beside_writers += 1;
            let began = self.began.get(&grant.owner).copied().unwrap_or(now);
            self.values.was(began, key, value)
        } else if truth.may_be_new && value == bytes(0) {
            self.values.change(now, key, |truth| *truth = ExpectedValue::default());
            true
        } else {
            let is_kept = !truth.is_lost && value == bytes(truth.value);
            self.values.change(now, key, |truth| truth.may_be_new &= !is_kept);
            is_kept
        };
        if is_right {
            return Ok(());
        }
        let holds = &self.holds[&key];
        Err(format!("{key:?}: {grant:?} reads another value than {truth:?}, held {holds:?}"))
    }

    /// Records a node's death. Its guarded locks count as held until `until`.
    pub fn node_gone(&mut self, now: Time, node: NodeId, until: Time) {
        self.dead.insert(node, until);
        for (key, holds) in &mut self.holds {
            for (_, hold) in
                holds.iter_mut().filter(|(owner, hold)| owner.node == node && hold.until.is_none())
            {
                if hold.mode.writes_value() {
                    self.values.change(now, *key, |truth| truth.is_lost = true);
                }
                hold.until = Some(if key.lockspace == GUARDED { until } else { Time(0) });
                hold.relies_on = hold.mode;
            }
            holds.retain(|_, hold| hold.until != Some(Time(0)));
            if holds.values().all(|hold| hold.until.is_some()) {
                self.values.change(now, *key, |truth| truth.may_be_new = true);
            }
        }
    }

    pub fn fenced(&mut self, node: NodeId) {
        for holds in self.holds.values_mut() {
            holds.retain(|owner, hold| owner.node != node || hold.until.is_none());
        }
    }

    pub fn returns(&mut self, node: NodeId) {
        self.dead.remove(&node);
    }

    pub fn masters(&self, masters: &[(Epoch, Key, NodeId)]) -> Result<(), String> {
        for pair in masters.windows(2) {
            if pair[0].0 == pair[1].0 && pair[0].1 == pair[1].1 {
                return Err(format!("two masters in one era: {pair:?}"));
            }
        }
        Ok(())
    }
}
