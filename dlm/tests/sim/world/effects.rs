//! Delivers effects to users and checks them with the oracles.
//!
//! Invariant: each completion matches the user's pending operation or its cancel.

use super::machine::DRIFT_MAX;
use super::{DEADLOCK_TIMEOUT, LEASE, REORDER_WINDOW, SimEvent, World, cycles};
use crate::node::Event;
use crate::sim::users::{User, UserOutcome};
use crate::{Effect as UserEffect, Key, Refusal};
use base::NodeId;

/// A trylock must complete within this time.
pub const TRY_WITHIN: u64 = 4_000;
/// The time within which a deadlock must be broken, without further faults. It covers a dead holder's lease, the deadlock
/// timeouts of the waiter and of a search that started too early, and retransmissions.
const DEADLOCK_BOUND: u64 = LEASE + LEASE / 10 + 3 * DEADLOCK_TIMEOUT + REORDER_WINDOW;

impl World {
    pub(super) fn user_cancels(&mut self, node: NodeId, tag: u64) -> Result<(), String> {
        self.last_tag += 1;
        let cancel_tag = self.last_tag;
        let Some(machine) = self.machines.get_mut(&node).filter(|machine| machine.runs) else {
            return Ok(());
        };
        let user = machine.users.iter_mut().find(|user| user.tag == tag);
        let Some(event) = user.and_then(|user| user.cancel(cancel_tag)) else { return Ok(()) };
        self.log(|| format!("{node} user {event:?}"));
        self.apply_event(node, Event::User(event))
    }

    pub(super) fn on_effect(&mut self, node: NodeId, output: UserEffect) -> Result<(), String> {
        self.log(|| format!("{node} told {output:?}"));
        let machine = self.machines.get_mut(&node).unwrap();
        let owner = match output {
            UserEffect::Granted(grant) => grant.owner,
            UserEffect::Refused { owner, .. }
            | UserEffect::Done { owner, .. }
            | UserEffect::Purged { owner, .. } => owner,
            UserEffect::Queued { owner, .. } | UserEffect::Blocking { owner, .. } => owner,
        };
        let Some(at) = machine.users.iter().position(|user| user.owner == owner) else {
            let is_purged = matches!(output, UserEffect::Purged { .. });
            return if is_purged { Ok(()) } else { Err(format!("nobody is told {output:?}")) };
        };
        let user = &mut machine.users[at];
        let heard = user.on_effect(&output)?;
        match heard {
            UserOutcome::Ignored => return Ok(()),
            UserOutcome::Reclaimed => {
                self.declared += 1;
                return Ok(());
            }
            UserOutcome::Granted(_) | UserOutcome::Refused(..) | UserOutcome::Unlocked => {}
        }
        // The time limit of a trylock, with slack for clock drift and a late timer. It restarts after each fault, including a pause of the node.
        let bound = TRY_WITHIN + TRY_WITHIN * 2 * DRIFT_MAX / 1_000_000 + 4;
        if user.tries && self.now.0 > user.since.max(self.disturbed).0 + bound {
            return Err(format!("a try has lasted until {:?}: {user:?}", self.now));
        }
        self.users_acted = true;
        let key: Key = user.key.unwrap();
        let mut verdict = Ok(());
        match heard {
            UserOutcome::Granted(grant) => {
                user.granted(&grant);
                verdict = self.oracle.granted(self.now, key, &grant);
            }
            UserOutcome::Refused(why, mode) => {
                verdict = self.oracle.refused(key, user, why, mode);
                user.finish(mode);
                if why == Refusal::Deadlock {
                    user.mark_victim();
                    self.victims += 1;
                }
            }
            _ => user.finish(None),
        }
        let pause = 1 + self.prng.below(1_500);
        self.later(pause, SimEvent::UserStep { node, user: at });
        verdict
    }

    /// Updates the deadlock oracle, and fails if a cycle has lasted too long.
    pub(super) fn check_cycles(&mut self) -> Result<(), String> {
        if std::mem::take(&mut self.users_acted) {
            let running = self.machines.values_mut().filter(|machine| machine.runs);
            let mut users: Vec<&mut User> = running.flat_map(|machine| &mut machine.users).collect();
            cycles::note(self.now, self.plan.workload, &mut users);
            self.oldest_cycle = users.iter().filter_map(|user| user.in_cycle).min();
        }
        match self.oldest_cycle {
            Some(since) if self.now.0 > since.max(self.disturbed).0 + DEADLOCK_BOUND => {
                Err(format!("a circle of waits has lasted since {since:?}"))
            }
            _ => Ok(()),
        }
    }
}
