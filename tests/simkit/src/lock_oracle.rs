//! The lock oracle: checks every grant and refusal that users receive.
//!
//! Invariant: it sees only users' requests and effects, and which nodes are dead or fenced, never protocol state.

/// Defines `Oracle` for the types of crate `$dlm`. It needs a sibling module `users`, made by `lock_users!`.
#[macro_export]
macro_rules! lock_oracle {
    ($dlm:ident) => {
        use super::users::{GUARDED, User, UserState, bytes};
        use base::{Epoch, NodeId, Time};
        use std::collections::{BTreeMap, BTreeSet};
        use $dlm::mode::{ValueTransfer, value_transfer};
        use $dlm::{Event, Flags, Grant, Key, Mode, Owner, Refusal};

        #[derive(Clone, Copy, Debug)]
        struct HeldLock {
            mode: Mode,
            /// The mode that the holder may rely on during a conversion.
            relies_on: Mode,
            /// For a dead node's lock: until when it still counts as held.
            until: Option<Time>,
        }

        #[derive(Clone, Copy, Debug, Default)]
        struct ExpectedValue {
            value: u64,
            is_lost: bool,
            /// The resource had no locks at some point, so it may have been dropped with its value.
            may_be_new: bool,
        }

        #[derive(Default)]
        pub struct Oracle {
            holds: BTreeMap<Key, BTreeMap<Owner, HeldLock>>,
            tokens: BTreeMap<(Key, Mode), u64>,
            values: BTreeMap<Key, ExpectedValue>,
            /// Nodes declared DOWN, and until when their locks count as held.
            dead: BTreeMap<NodeId, Time>,
            /// For each lock tree, the nodes that claim to master it, each with its era: the last epoch in which an incarnation began or ended.
            masters: BTreeMap<Key, BTreeMap<NodeId, Epoch>>,
            trees: BTreeMap<NodeId, BTreeSet<Key>>,
            pub grants: u64,
            pub values_read: u64,
        }

        impl Oracle {
            /// Records a user's operation. A conversion or unlock lowers the mode that it relies on immediately.
            pub fn on_request(&mut self, key: Key, owner: Owner, event: &Event, value: u64) {
                let Some(hold) = self.holds.entry(key).or_default().get_mut(&owner) else { return };
                // A value block written on a DOWN node never reaches the other nodes.
                let is_heard = hold.until.is_none();
                match event {
                    Event::Convert(convert) => {
                        hold.relies_on = hold.mode.meet(convert.mode);
                        let writes = value_transfer(Some(hold.mode), convert.mode) == ValueTransfer::Write;
                        if writes && is_heard && convert.flags.has(Flags::VALBLK) {
                            self.values.insert(key, ExpectedValue { value, ..ExpectedValue::default() });
                        }
                    }
                    Event::Unlock(unlock) => {
                        if hold.mode.writes_value() && is_heard && unlock.flags.has(Flags::VALBLK) {
                            self.values.insert(key, ExpectedValue { value, ..ExpectedValue::default() });
                        }
                        self.holds.entry(key).or_default().remove(&owner);
                        self.forget(key);
                    }
                    _ => {}
                }
            }

            /// Once no live owner has a lock, the resource and its value block may be dropped.
            fn forget(&mut self, key: Key) {
                if self.holds[&key].values().all(|hold| hold.until.is_some()) {
                    self.values.entry(key).or_default().may_be_new = true;
                }
            }

            /// Checks a refusal. A deadlock victim must have been in a wait-for cycle.
            pub fn refused(
                &mut self,
                key: Key,
                user: &User,
                why: Refusal,
                mode: Option<Mode>,
            ) -> Result<(), String> {
                let is_new = user.state == UserState::Requesting;
                if let Some(hold) = self.holds.entry(key).or_default().get_mut(&user.owner) {
                    hold.relies_on = hold.mode;
                    // For a DOWN node the oracle keeps the mode that may still be in use, whatever its users requested since.
                    if mode != Some(hold.mode) && !is_new && hold.until.is_none() {
                        return Err(format!("{user:?} has {mode:?} and {hold:?} after {why}"));
                    }
                }
                match why {
                    Refusal::Deadlock if !user.was_in_cycle => Err(format!("a false victim: {user:?}")),
                    Refusal::Deadlock | Refusal::Again | Refusal::TimedOut | Refusal::Cancelled => Ok(()),
                    why => Err(format!("{user:?} is refused: {why}")),
                }
            }

            pub fn granted(&mut self, now: Time, key: Key, grant: &Grant) -> Result<(), String> {
                if self.dead.contains_key(&grant.owner.node) {
                    return Err(format!("{key:?}: {grant:?} on a node that is DOWN"));
                }
                self.grants += 1;
                let holds = self.holds.entry(key).or_default();
                holds.retain(|_, hold| hold.until.is_none_or(|until| until > now));
                for (owner, hold) in holds.iter().filter(|(owner, _)| **owner != grant.owner) {
                    if !hold.relies_on.goes_with(grant.mode) {
                        return Err(format!("{key:?}: {grant:?} while {owner:?} has {hold:?} at {now:?}"));
                    }
                }
                let (mode, relies_on) = (grant.mode, grant.mode);
                holds.insert(grant.owner, HeldLock { mode, relies_on, until: None });
                for mode in Mode::ALL {
                    let last = self.tokens.get(&(key, mode)).copied().unwrap_or(0);
                    if !mode.goes_with(grant.mode) && last >= grant.token {
                        return Err(format!("{key:?}: {grant:?} after token {last} in {mode:?}"));
                    }
                }
                let last = self.tokens.entry((key, grant.mode)).or_default();
                *last = (*last).max(grant.token);
                self.check_value(key, grant)
            }

            /// A reader must get the last value written, or VALNOTVALID. Reads below CW may race with a writer and are not checked.
            fn check_value(&mut self, key: Key, grant: &Grant) -> Result<(), String> {
                let Some((value, _)) = grant.value else { return Ok(()) };
                if grant.status.value_not_valid || grant.mode < Mode::CW {
                    return Ok(());
                }
                self.values_read += 1;
                let truth = self
                    .values
                    .entry(key)
                    .or_insert(ExpectedValue { may_be_new: true, ..ExpectedValue::default() });
                let is_kept = !truth.is_lost && value == bytes(truth.value);
                if truth.may_be_new && value == bytes(0) {
                    *truth = ExpectedValue::default();
                } else if is_kept {
                    truth.may_be_new = false;
                } else {
                    let holds = &self.holds[&key];
                    return Err(format!(
                        "{key:?}: {grant:?} reads another value than {truth:?}, held {holds:?}"
                    ));
                }
                Ok(())
            }

            /// A node's daemon exited while its users live on. Each pending conversion resolves to the weaker outcome.
            pub fn interrupted(&mut self, node: NodeId) {
                self.clear_masters(node);
                for holds in self.holds.values_mut() {
                    for (_, hold) in holds.iter_mut().filter(|(owner, _)| owner.node == node) {
                        hold.mode = hold.relies_on;
                    }
                }
            }

            /// Records a node's death. Its guarded locks count as held until `until`.
            pub fn node_gone(&mut self, node: NodeId, until: Time) {
                self.clear_masters(node);
                self.dead.insert(node, until);
                for (key, holds) in &mut self.holds {
                    for (_, hold) in
                        holds.iter_mut().filter(|(owner, hold)| owner.node == node && hold.until.is_none())
                    {
                        if hold.mode.writes_value() {
                            self.values.entry(*key).or_default().is_lost = true;
                        }
                        hold.until = Some(if key.lockspace == GUARDED { until } else { Time(0) });
                        hold.relies_on = hold.mode;
                    }
                    holds.retain(|_, hold| hold.until != Some(Time(0)));
                    if holds.values().all(|hold| hold.until.is_some()) {
                        self.values.entry(*key).or_default().may_be_new = true;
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

            /// Records that a user's process exited.
            pub fn user_gone(&mut self, owner: Owner) {
                let had: Vec<(Key, Mode)> = self
                    .holds
                    .iter_mut()
                    // The user's last conversion may still be carried out, so use the mode that it relied on.
                    .filter_map(|(key, holds)| holds.remove(&owner).map(|hold| (*key, hold.relies_on)))
                    .collect();
                for (key, mode) in had {
                    if mode.writes_value() {
                        self.values.entry(key).or_default().is_lost = true;
                    }
                    self.forget(key);
                }
            }

            /// Checks that no other node with the same era (the epoch of the last membership change) claims the lock trees that `node` masters.
            pub fn masters(
                &mut self,
                node: NodeId,
                era: Epoch,
                trees: impl Iterator<Item = Key>,
            ) -> Result<(), String> {
                let now: BTreeSet<Key> = trees.collect();
                let before = self.trees.entry(node).or_default();
                for key in before.difference(&now) {
                    self.masters.get_mut(key).and_then(|masters| masters.remove(&node));
                }
                for key in &now {
                    let masters = self.masters.entry(*key).or_default();
                    masters.insert(node, era);
                    if let Some((other, _)) =
                        masters.iter().find(|(other, of)| **other != node && **of == era)
                    {
                        return Err(format!("{key:?} has two masters in era {era}: {node} and {other}"));
                    }
                }
                *before = now;
                Ok(())
            }

            /// Forgets a node's claims to be master, when its incarnation ends or all claims are resampled.
            pub fn clear_masters(&mut self, node: NodeId) {
                for key in self.trees.remove(&node).unwrap_or_default() {
                    self.masters.get_mut(&key).and_then(|masters| masters.remove(&node));
                }
            }
        }
    };
}
