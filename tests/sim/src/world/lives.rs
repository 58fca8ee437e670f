//! Starting and killing daemons and nodes, and passing the resulting views to the oracles.
//!
//! Invariant: the lock oracle learns of a death when the first node publishes it, not when it happens. Until then the dead node's
//! locks count as held.

use super::machine::address;
use super::what::What;
use super::{AT_ONCE, MS, UNDER_WAY, World};
use crate::{Table, View};
use base::{NodeId, Time};
use membership::command::{Fenced, Life};
use membership::{Ended, NodeState};
use std::time::Duration;

/// Programs declare their locks within this many milliseconds, or never.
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
        self.hear_all();
        let World { machines, network, prng, .. } = self;
        machines.get_mut(&node).expect("it is there").stop(network, with_power, prng);
    }

    /// Starts `ssid` after `after_ms`.
    pub fn start_daemon(&mut self, node: u32, after_ms: u32) {
        self.plan_in(MS * after_ms, What::StartDaemon { node });
    }

    /// Starts a powered-off node after `after_ms`.
    pub fn start_node(&mut self, node: u32, after_ms: u32) {
        self.plan_in(MS * after_ms, What::StartNode { node });
    }

    pub(super) fn begin_node(&mut self, node: u32) {
        if self.machine(node).is_alive {
            return;
        }
        self.last_life += 1;
        let (life, now, plan) = (self.last_life, self.now, self.plan.clone());
        self.note(|| format!("{node}: starts in life {life}"));
        self.network.set_power(address(node), true);
        self.machine(node).begin(life, now, &plan);
        self.plan_in(Duration::ZERO, What::Beat { node, life });
        self.begin_daemon(node);
    }

    pub(super) fn begin_daemon(&mut self, node: u32) {
        let World { machines, network, plan, rung, teller, prng, .. } = self;
        let Some(machine) = machines.get_mut(&node) else { return };
        if !machine.is_alive || machine.daemon.is_some() {
            return;
        }
        machine.start(network, plan, rung, teller, prng);
        let (run, life) = (machine.run, machine.life);
        let mut programs = Vec::new();
        for program in &mut machine.programs {
            let is_known = program.run > 0;
            program.run = if is_known { program.run } else { run };
            programs.push((program.user.owner.holder, is_known));
        }
        self.note(|| format!("{node}: ssid starts"));
        for what in [What::Turn { node, run }, What::Tick { node, run }, What::Listen { node, run }] {
            self.plan_in(Duration::ZERO, what);
        }
        for (holder, is_known) in programs {
            let after = MS * (1 + self.prng.below(GRACE_MS) as u32);
            let declares = What::Declares { node, run, holder };
            self.plan_in(after, if is_known { declares } else { What::Acts { node, life, holder } });
        }
        self.plan_in(MS * (GRACE_MS as u32 + 1), What::AllDeclared { node, run });
    }

    /// Drives a node's membership, and checks its output.
    pub(super) fn turn(&mut self, node: u32) {
        let now = self.now;
        let machine = self.machine(node);
        let (clock, run) = (machine.clock, machine.run);
        let Some(daemon) = &mut machine.daemon else { return };
        let due = clock.truly(daemon.driven.turn());
        let hurries = daemon.turn_hurry.note(due <= now);
        let due = due.max(now + AT_ONCE);
        let is_sooner = daemon.turn_at.is_none_or(|at| at <= now || due < at);
        if is_sooner {
            daemon.turn_at = Some(due);
        }
        let writes = daemon.driven.has_orders() && !std::mem::replace(&mut daemon.is_writing, true);
        let (ended, to_fence) = (daemon.driven.ended(), daemon.driven.to_fence());
        let mastership = daemon.driven.core().mastership(clock.show(now));
        if is_sooner {
            self.agenda.plan(due, What::Turn { node, run });
        }
        if writes {
            let after = Duration::from_micros(self.prng.below(self.disk_us_max));
            self.plan_in(after, What::Disk { node, run });
        }
        if hurries {
            self.complain(format!("membership of node {node} never sleeps"));
        }
        if let Some(term) = mastership {
            let sure = self.surely_masters();
            self.views.master(node, term, &sure);
        }
        self.learn(node);
        if let Some(life) = to_fence {
            self.fence(node, run, life);
        }
        match ended {
            Some(Ended::Evicted(_) | Ended::Left) => {
                self.kill_node(node);
                self.start_node(node, 100);
            }
            Some(Ended::Failed(why)) => self.complain(format!("membership of node {node} fails: {why}")),
            None => {}
        }
    }

    /// The nodes that hold a Raft lease, and so are sure to be the only master.
    fn surely_masters(&self) -> Vec<u32> {
        let is_sure = |machine: &super::Machine| {
            let until = machine.daemon.as_ref().and_then(|daemon| daemon.driven.core().log().lease_until());
            until.is_some_and(|until| machine.clock.show(self.now) < until)
        };
        self.machines.iter().filter(|(_, machine)| is_sure(machine)).map(|(&id, _)| id).collect()
    }

    fn fence(&mut self, by: u32, run: u64, life: Life) {
        let Life { node, life } = life;
        if self.machine(node).is_alive && self.machine(node).life == life {
            self.kill_node(node);
            self.start_node(node, 400);
        }
        self.plan_in(MS * 100, What::Fenced { by, run, node, life });
    }

    pub(super) fn fenced(&mut self, by: u32, node: u32, life: u64) {
        let Some(daemon) = &self.machine(by).daemon else { return };
        let life = Some(Life { node, life });
        daemon.driven.fenced(Fenced {
            life,
            done: true,
            said: "its power is off".into(),
            ..Fenced::default()
        });
    }

    /// Checks the transitions that a node has published since the last call.
    fn learn(&mut self, node: u32) {
        let Some(daemon) = &mut self.machine(node).daemon else { return };
        let before: Table = daemon.table.clone();
        let known = before.view().epoch;
        if daemon.membership.view().epoch == known {
            return;
        }
        let feed = daemon.membership.history().feed(known);
        daemon.table.take(&feed);
        let view = daemon.table.view().clone();
        self.note(|| {
            let rows =
                view.nodes.iter().map(|row| format!("{} {:?}/{}", row.id, row.state(), row.incarnation));
            format!("{node}: view {}: {}", view.epoch, rows.collect::<Vec<_>>().join(", "))
        });
        self.machine(node).take_aim();
        for (dead, life) in self.views.published(node, &before, &feed) {
            if self.machines[&dead].life == life && self.machines[&dead].is_leased() {
                self.complain(format!("life {life} of node {dead} is DOWN and has a lease"));
            }
        }
        if view.epoch > self.newest {
            self.newest = view.epoch;
            self.settle_lives(&view);
        }
    }

    /// Passes the newest view to the lock oracle.
    fn settle_lives(&mut self, view: &View) {
        for row in &view.nodes {
            let (node, life) = (row.node_id(), row.incarnation);
            let lived = self.lives.get(&row.id).copied();
            let lives = row.is_alive().then_some(life);
            if lived.is_some() && lived != lives {
                self.locks.node_gone(node, Time(self.now.0 + UNDER_WAY));
            }
            if row.state() == NodeState::Fenced || lives.is_some() && lived != lives {
                self.locks.fenced(node);
            }
            match lives {
                Some(life) => {
                    self.locks.returns(node);
                    self.lives.insert(row.id, life);
                }
                None => drop(self.lives.remove(&row.id)),
            }
        }
    }
}
