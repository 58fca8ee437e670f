//! Starting and killing daemons and nodes, and passing the resulting views to the oracles.
//!
//! Invariant: the lock oracle learns of a death when the first node publishes it, not when it happens. Until then the dead node's
//! locks count as held.

use super::event::SimEvent;
use super::machine::address;
use super::{AT_ONCE, IN_FLIGHT_IO, MS, World};
use base::{NodeId, Time};
use membership::command::{FenceReport, NodeIncarnation};
use membership::{ExitReason, NodeState};
use membership::{Table, View};
use std::time::Duration;

/// The milliseconds that programs have to declare their locks to a restarted daemon.
const GRACE_MS: u64 = 300;

impl World {
    /// Cuts a node's power.
    pub fn kill_node(&mut self, node: u32) {
        self.note(|| format!("{node}: its power is off"));
        self.network.set_power(address(node), false);
        self.end_daemon(node, true);
        let machine = self.machine(node);
        machine.is_alive = false;
        machine.programs.clear();
    }

    /// Kills only `ssid`, as by SIGKILL. Its programs keep running.
    pub fn kill_daemon(&mut self, node: u32) {
        if self.machine(node).daemon.is_none() {
            return;
        }
        self.note(|| format!("{node}: ssid is killed"));
        self.end_daemon(node, false);
        // Each pending request was executed entirely or not at all, so programs rely only on what holds in both cases.
        self.locks.interrupted(NodeId(node));
        self.machine(node).programs.iter_mut().for_each(|program| program.user.interrupted());
    }

    fn end_daemon(&mut self, node: u32, with_power: bool) {
        self.handle_replies();
        let World { machines, network, prng, .. } = self;
        machines.get_mut(&node).expect("it is there").stop(network, with_power, prng);
    }

    /// Starts `ssid` after `after_ms`.
    pub fn start_daemon(&mut self, node: u32, after_ms: u32) {
        self.schedule_in(MS * after_ms, SimEvent::StartDaemon { node });
    }

    /// Starts a powered-off node after `after_ms`.
    pub fn start_node(&mut self, node: u32, after_ms: u32) {
        self.schedule_in(MS * after_ms, SimEvent::StartNode { node });
    }

    pub(super) fn begin_node(&mut self, node: u32) {
        if self.machine(node).is_alive {
            return;
        }
        self.last_incarnation += 1;
        let (incarnation, now, plan) = (self.last_incarnation, self.now, self.plan.clone());
        self.note(|| format!("{node}: starts in life {incarnation}"));
        self.network.set_power(address(node), true);
        self.machine(node).begin(incarnation, now, &plan);
        self.schedule_in(Duration::ZERO, SimEvent::HeartbeatDue { node, life: incarnation });
        self.begin_daemon(node);
    }

    pub(super) fn begin_daemon(&mut self, node: u32) {
        let World { machines, network, plan, woken, reply_sender, prng, .. } = self;
        let Some(machine) = machines.get_mut(&node) else { return };
        if !machine.is_alive || machine.daemon.is_some() {
            return;
        }
        machine.start(network, plan, woken, reply_sender, prng);
        let (run, incarnation) = (machine.run, machine.incarnation);
        let mut programs = Vec::new();
        for program in &mut machine.programs {
            let is_known = program.run > 0;
            program.run = if is_known { program.run } else { run };
            programs.push((program.user.owner.holder, is_known));
        }
        self.note(|| format!("{node}: ssid starts"));
        for what in
            [SimEvent::Turn { node, run }, SimEvent::Tick { node, run }, SimEvent::Listen { node, run }]
        {
            self.schedule_in(Duration::ZERO, what);
        }
        for (holder, is_known) in programs {
            let after = MS * (1 + self.prng.below(GRACE_MS) as u32);
            let declares = SimEvent::Declares { node, run, holder };
            self.schedule_in(
                after,
                if is_known { declares } else { SimEvent::ProgramStep { node, life: incarnation, holder } },
            );
        }
        self.schedule_in(MS * (GRACE_MS as u32 + 1), SimEvent::AllDeclared { node, run });
    }

    /// Drives a node's membership, and checks its output.
    pub(super) fn turn(&mut self, node: u32) {
        let now = self.now;
        let machine = self.machine(node);
        let (clock, run) = (machine.clock, machine.run);
        let Some(daemon) = &mut machine.daemon else { return };
        let due = clock.global_time(daemon.driven.turn());
        let spins = daemon.turn_spins.note(due <= now);
        let due = due.max(now + AT_ONCE);
        let is_sooner = daemon.turn_at.is_none_or(|at| at <= now || due < at);
        if is_sooner {
            daemon.turn_at = Some(due);
        }
        let writes = daemon.driven.has_orders() && !std::mem::replace(&mut daemon.is_writing, true);
        let (ended, to_fence) = (daemon.driven.ended(), daemon.driven.to_fence());
        let mastership = daemon.driven.core().mastership(clock.local_time(now));
        if is_sooner {
            self.queue.schedule(due, SimEvent::Turn { node, run });
        }
        if writes {
            let after = Duration::from_micros(self.prng.below(self.disk_us_max));
            self.schedule_in(after, SimEvent::Disk { node, run });
        }
        if spins {
            self.record_violation(format!("membership of node {node} never sleeps"));
        }
        if let Some(term) = mastership {
            let sure = self.raft_lease_holders();
            self.views.master(node, term, &sure);
        }
        self.check_published(node);
        if let Some(incarnation) = to_fence {
            self.fence(node, run, incarnation);
        }
        match ended {
            Some(ExitReason::Evicted(_) | ExitReason::Left) => {
                self.kill_node(node);
                self.start_node(node, 100);
            }
            Some(ExitReason::Failed(why)) => {
                self.record_violation(format!("membership of node {node} fails: {why}"))
            }
            None => {}
        }
    }

    /// The nodes that hold a Raft lease, and so are sure to be the only master.
    fn raft_lease_holders(&self) -> Vec<u32> {
        let is_sure = |machine: &super::Machine| {
            let until = machine.daemon.as_ref().and_then(|daemon| daemon.driven.core().log().lease_until());
            until.is_some_and(|until| machine.clock.local_time(self.now) < until)
        };
        self.machines.iter().filter(|(_, machine)| is_sure(machine)).map(|(&id, _)| id).collect()
    }

    fn fence(&mut self, by: u32, run: u64, incarnation: NodeIncarnation) {
        let NodeIncarnation { node, life: incarnation } = incarnation;
        if self.machine(node).is_alive && self.machine(node).incarnation == incarnation {
            self.kill_node(node);
            self.start_node(node, 400);
        }
        self.schedule_in(MS * 100, SimEvent::Fenced { by, run, node, life: incarnation });
    }

    pub(super) fn fenced(&mut self, by: u32, node: u32, incarnation: u64) {
        let Some(daemon) = &self.machine(by).daemon else { return };
        let incarnation = Some(NodeIncarnation { node, life: incarnation });
        daemon.driven.fenced(FenceReport {
            life: incarnation,
            done: true,
            said: "its power is off".into(),
            ..FenceReport::default()
        });
    }

    /// Checks the transitions that a node has published since the last call.
    fn check_published(&mut self, node: u32) {
        let Some(daemon) = &mut self.machine(node).daemon else { return };
        let before: Table = daemon.table.clone();
        let known = before.view().epoch;
        if daemon.membership.view().epoch == known {
            return;
        }
        let update = daemon.membership.history().feed(known);
        daemon.table.take(&update);
        let view = daemon.table.view().clone();
        self.note(|| {
            let rows =
                view.nodes.iter().map(|row| format!("{} {:?}/{}", row.id, row.state(), row.incarnation));
            format!("{node}: view {}: {}", view.epoch, rows.collect::<Vec<_>>().join(", "))
        });
        self.machine(node).update_targets();
        for (dead, incarnation) in self.views.published(node, &before, &update) {
            if self.machines[&dead].incarnation == incarnation && self.machines[&dead].is_leased() {
                self.record_violation(format!("life {incarnation} of node {dead} is DOWN and has a lease"));
            }
        }
        if view.epoch > self.newest {
            self.newest = view.epoch;
            self.update_lock_oracle(&view);
        }
    }

    /// Passes the newest view to the lock oracle.
    fn update_lock_oracle(&mut self, view: &View) {
        for row in &view.nodes {
            let (node, incarnation) = (row.node_id(), row.incarnation);
            let lived = self.lives.get(&row.id).copied();
            let lives = row.is_alive().then_some(incarnation);
            if lived.is_some() && lived != lives {
                self.locks.node_gone(node, Time(self.now.0 + IN_FLIGHT_IO));
            }
            if row.state() == NodeState::Fenced || lives.is_some() && lived != lives {
                self.locks.fenced(node);
            }
            match lives {
                Some(incarnation) => {
                    self.locks.returns(node);
                    self.lives.insert(row.id, incarnation);
                }
                None => drop(self.lives.remove(&row.id)),
            }
        }
    }
}
