//! Fault injection, and the membership views that result.
//!
//! ```text
//!  crash ----------------------------------------> DOWN ------> (FENCED) ----> UP in a new incarnation
//!    \--> UP in a new incarnation (before the failure was detected)
//!  partition, one- or two-way --> lease expires --> DOWN ...    until then it runs, and grants to its own users
//!  paused (STALLED) --------> resumes
//! ```
//!
//! Invariant: no running node is declared DOWN; its lease expires first.

use super::{BUSY, FaultSet, LEASE, SimEvent, Views, World};
use crate::node::{Member, MemberState};
use crate::sim::users::User;
use crate::{Event as UserEvent, Owner, PurgeCause};
use base::{Incarnation, NodeId, Time};

/// A fault on one node.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// The node stops at once.
    Crash,
    /// The node stops, and restarts before the failure is detected.
    Restart,
    /// A partition that drops incoming messages, outgoing ones, or both.
    Cut { is_deaf: bool, is_mute: bool },
    /// The node pauses for a while. Membership may mark it STALLED.
    Pause,
    /// One direction between two nodes loses all packets for a while; the fabric retransmits them.
    Loss { to: NodeId },
    /// One user's process exits.
    UserDies { user: usize },
    /// The daemon restarts while its users keep running.
    Daemon,
}

impl World {
    pub(super) fn plan_faults(&mut self) {
        for _ in 0..self.plan.faults {
            let node = NodeId(1 + self.prng.below(u64::from(self.plan.nodes)) as u32);
            let fault = self.draw_fault();
            let when = 1_000 + self.prng.below(BUSY - 2_000);
            self.later(when, SimEvent::Fault { node, fault });
        }
    }

    fn draw_fault(&mut self) -> Fault {
        let kinds = if self.plan.fault_set == FaultSet::Deaths { 3 } else { 9 };
        let to = NodeId(1 + self.prng.below(u64::from(self.plan.nodes)) as u32);
        match self.prng.below(kinds) {
            0 | 1 => Fault::Crash,
            2 => Fault::Cut { is_deaf: true, is_mute: true },
            3 => Fault::Cut { is_deaf: true, is_mute: false },
            4 => Fault::Cut { is_deaf: false, is_mute: true },
            5 => Fault::Restart,
            6 => Fault::Pause,
            7 => Fault::Loss { to },
            _ => Fault::UserDies { user: self.prng.below(self.plan.users) as usize },
        }
    }

    /// Injects a fault, unless too few healthy nodes would remain.
    pub(super) fn fault(&mut self, node: NodeId, fault: Fault) -> Result<(), String> {
        let is_healthy =
            |machine: &super::Machine| machine.runs && !machine.drops_incoming && !machine.drops_outgoing;
        let healthy = self.machines.values().filter(|machine| is_healthy(machine)).count();
        if !is_healthy(&self.machines[&node]) {
            return Ok(());
        }
        let ends = matches!(fault, Fault::Crash | Fault::Restart | Fault::Daemon | Fault::Cut { .. });
        let is_paused = self.machines[&node].is_paused;
        if ends && healthy <= 2 || is_paused && matches!(fault, Fault::Daemon) {
            return Ok(());
        }
        self.log(|| format!("{node}: {fault:?}"));
        self.disturbed = self.now;
        match fault {
            Fault::Crash => {
                self.ends(node);
                let declared = 500 + self.prng.below(1_500);
                self.later(declared, SimEvent::DeclaredDown(node));
            }
            Fault::Restart => {
                self.ends(node);
                let returns = 1 + self.prng.below(1_000);
                self.later(returns, SimEvent::Returns(node));
            }
            Fault::Cut { is_deaf, is_mute } => self.cut(node, is_deaf, is_mute),
            Fault::Daemon => self.daemon_ends(node),
            Fault::Pause => self.pause(node),
            Fault::Loss { to } => {
                let until = Time(self.now.0 + self.prng.below(8_000));
                self.network.stall(node, to, until);
                self.disturbed = until;
            }
            Fault::UserDies { user } => return self.user_dies(node, user),
        }
        Ok(())
    }

    fn cut(&mut self, node: NodeId, is_deaf: bool, is_mute: bool) {
        let machine = self.machines.get_mut(&node).unwrap();
        (machine.drops_incoming, machine.drops_outgoing) = (is_deaf, is_mute);
        let incarnation = machine.incarnation;
        if is_mute {
            self.network.silence(&mut self.prng, self.now, (node, incarnation), self.plan.nodes);
        }
        let lease_ends = 1 + self.prng.below(2_000);
        self.later(lease_ends, SimEvent::LeaseEnds(node, incarnation));
        let declared = lease_ends + 1 + self.prng.below(500);
        self.later(declared, SimEvent::DeclaredDown(node));
    }

    /// Stops the node's current incarnation. The other nodes learn of it only from a later view.
    pub(super) fn ends(&mut self, node: NodeId) {
        let machine = self.machines.get_mut(&node).unwrap();
        machine.runs = false;
        machine.held.clear();
        let incarnation = machine.incarnation;
        self.network.silence(&mut self.prng, self.now, (node, incarnation), self.plan.nodes);
    }

    fn pause(&mut self, node: NodeId) {
        let machine = self.machines.get_mut(&node).unwrap();
        machine.is_paused = true;
        let incarnation = machine.incarnation;
        let goes_on = 1 + self.prng.below(8_000);
        self.later(goes_on, SimEvent::Unpauses(node, incarnation));
        if self.prng.one_in(2) {
            self.set_member_state(node, MemberState::Stalled);
        }
    }

    /// Publishes a new state for a live node.
    fn set_member_state(&mut self, node: NodeId, state: MemberState) {
        let incarnation = self.machines[&node].incarnation;
        let member =
            self.members.get_mut(&node).filter(|member| member.life == incarnation && member.state.lives());
        if let Some(member) = member.filter(|member| member.state != state) {
            member.state = state;
            self.publish_view();
        }
    }

    pub(super) fn unpause(&mut self, node: NodeId, incarnation: Incarnation) -> Result<(), String> {
        let Some(machine) = self.machines.get_mut(&node).filter(|machine| machine.incarnation == incarnation)
        else {
            return Ok(());
        };
        machine.is_paused = false;
        self.disturbed = self.now;
        self.set_member_state(node, MemberState::Alive);
        while let Some(event) = self.machines.get_mut(&node).and_then(|machine| machine.held.pop_front()) {
            self.step(event)?;
        }
        Ok(())
    }

    fn user_dies(&mut self, node: NodeId, user: usize) -> Result<(), String> {
        if self.machines[&node].is_paused {
            return Ok(());
        }
        if !self.machines[&node].may_act() {
            // Postpone the user's exit: the real runtime also defers events until locks are reclaimed after a daemon restart.
            self.later(100, SimEvent::Fault { node, fault: Fault::UserDies { user } });
            return Ok(());
        }
        let owner = self.user_leaves(node, user);
        let pause = 1 + self.prng.below(1_500);
        self.later(pause, SimEvent::UserStep { node, user });
        self.apply_event(node, crate::node::Event::User(UserEvent::Gone(PurgeCause::Holder(owner))))
    }

    /// Replaces a user with a new one, and returns the old owner.
    pub(super) fn user_leaves(&mut self, node: NodeId, user: usize) -> Owner {
        self.last_holder += 1;
        let (habit, keys, number) = (self.plan.workload, self.plan.keys, self.last_holder);
        let fresh = User::new(node, number, habit, keys);
        let machine = self.machines.get_mut(&node).unwrap();
        let owner = std::mem::replace(&mut machine.users[user], fresh).owner;
        self.oracle.user_gone(owner);
        owner
    }

    pub(super) fn declared(&mut self, node: NodeId) {
        let machine = &self.machines[&node];
        assert!(!machine.runs, "{node} is declared DOWN and still runs");
        self.members
            .insert(node, Member { node, life: machine.incarnation, state: MemberState::Down, speaks: 0 });
        self.oracle.node_gone(node, Time(self.now.0 + LEASE));
        let fenced = 1 + self.prng.below(LEASE / 2);
        if self.prng.one_in(2) {
            self.later(fenced, SimEvent::Fenced(node));
        }
        if self.prng.one_in(2) {
            let returns = 1 + fenced + self.prng.below(10_000);
            self.later(returns, SimEvent::Returns(node));
        }
        self.publish_view();
    }

    pub(super) fn fenced(&mut self, node: NodeId) {
        if let Some(member) = self.members.get_mut(&node) {
            member.state = MemberState::Fenced;
        }
        self.oracle.fenced(node);
        self.publish_view();
        if self.plan.views != Views::Every && self.prng.one_in(3) {
            // An operator removes the node.
            self.members.remove(&node);
            self.publish_view();
        }
    }

    /// Starts the node's next incarnation, which implies that the previous one is fenced.
    pub(super) fn returns(&mut self, node: NodeId) {
        self.oracle.node_gone(node, self.now);
        self.oracle.fenced(node);
        self.oracle.returns(node);
        let incarnation = self.machines[&node].incarnation;
        self.start(node, Incarnation(incarnation.0 + 1));
        self.publish_view();
    }

    /// Publishes a new view, which reaches each live member after a random delay.
    pub(super) fn publish_view(&mut self) {
        self.epoch = self.epoch.next();
        self.disturbed = self.now;
        let members: Vec<Member> = self.members.values().copied().collect();
        self.record_view(&members);
        let epoch = self.epoch;
        self.log(|| format!("view {epoch}: {members:?}"));
        for member in members.iter().filter(|member| member.state.lives()) {
            let delay = 1 + if self.prng.one_in(4) { self.prng.below(20) } else { self.prng.below(800) };
            let last = self.last_view.get(&member.node).copied().unwrap_or_default();
            let when = Time((self.now.0 + delay + self.lag()).max(last.0 + 1));
            self.last_view.insert(member.node, when);
            self.at(when, SimEvent::View { to: member.node, epoch, members: members.clone() });
        }
    }
}
