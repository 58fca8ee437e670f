//! Daemon restarts, in which the users keep running and reclaim their locks.
//!
//! ```text
//!  exits -----> (some users die) -----> a new run, and a view -----> each user reclaims, or has died -----> reclaiming ends
//!                                         \--> the daemon may exit again at any of these steps
//! ```
//!
//! Invariant: the new run learns only what the users know and what the value journal holds.

use super::{BUSY, SimEvent, World};
use crate::Event as UserEvent;
use crate::node::{Event, Member, MemberState};
use base::{Incarnation, NodeId};

/// The grace period for reclaims.
const GRACE: u64 = 3_000;

impl World {
    pub(super) fn plan_restarts(&mut self) {
        for _ in 0..self.plan.restarts {
            let node = NodeId(1 + self.prng.below(u64::from(self.plan.nodes)) as u32);
            let when = 1_000 + self.prng.below(BUSY - 2_000);
            self.later(when, SimEvent::Fault { node, fault: super::faults::Fault::Daemon });
        }
    }

    /// Stops a node's daemon and schedules its restart.
    pub(super) fn daemon_ends(&mut self, node: NodeId) {
        self.ends(node);
        self.oracle.interrupted(node);
        let machine = self.machines.get_mut(&node).unwrap();
        machine.users.iter_mut().for_each(|user| user.interrupted());
        self.users_acted = true;
        let incarnation = machine.incarnation;
        let again = 1 + self.prng.below(1_000);
        match self.prng.one_in(8) {
            // Sometimes the whole node goes down with its daemon.
            true => self.later(again, SimEvent::DeclaredDown(node)),
            false => self.later(again, SimEvent::Resumes(node, incarnation)),
        }
        for user in 0..self.plan.users as usize {
            if self.prng.one_in(12) {
                self.user_leaves(node, user);
            }
        }
    }

    /// Starts the daemon's next run and schedules its users' reclaims.
    pub(super) fn resumes(&mut self, node: NodeId, incarnation: Incarnation) {
        let next = Incarnation(incarnation.0 + 1);
        let mut core = self.core(node, next);
        core.resume();
        let machine = self.machines.get_mut(&node).unwrap();
        core.remember(machine.journal.clone());
        (machine.node, machine.incarnation, machine.runs, machine.resumes) = (core, next, true, true);
        (machine.next_tick, machine.epoch) = (None, base::Epoch(0));
        self.members.insert(node, Member { node, life: next, state: MemberState::Alive, speaks: 0 });
        for user in 0..self.plan.users as usize {
            let when = 1 + self.prng.below(GRACE);
            self.later(when, SimEvent::UserReclaims { node, life: next, user });
            let acts = when + self.prng.below(1_500);
            self.later(acts, SimEvent::UserStep { node, user });
        }
        self.later(GRACE + 1, SimEvent::ReclaimEnds(node, next));
        self.publish_view();
    }

    pub(super) fn user_reclaims(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        user: usize,
    ) -> Result<(), String> {
        let machine = &self.machines[&node];
        if machine.incarnation != incarnation || !machine.runs {
            return Ok(());
        }
        for event in machine.users[user].reclaims() {
            self.log(|| format!("{node} user {event:?}"));
            self.apply_event(node, Event::User(event))?;
        }
        Ok(())
    }

    pub(super) fn end_reclaim(&mut self, node: NodeId, incarnation: Incarnation) -> Result<(), String> {
        if self.machines[&node].incarnation != incarnation {
            return Ok(());
        }
        self.disturbed = self.now;
        self.log(|| format!("{node}: all is declared"));
        self.apply_event(node, Event::User(UserEvent::Declared))
    }
}
