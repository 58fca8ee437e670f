//! Dispatches simulation events: ticks, heartbeats, deliveries and starts. A paused machine's events are deferred.

use super::{MS, World};
use crate::command::{FenceReport, NodeIncarnation};
use crate::observers::HeartbeatSchedule;
use crate::rpc::Request;
use crate::sim::event::SimEvent;
use crate::{Event, Heartbeat, LeaseReply, RequestId};
use base::{Incarnation, NodeId, Time};
use std::time::Duration;

impl World {
    /// When the pause ends, if this event's node is paused.
    fn pause_of(&self, what: &SimEvent) -> Option<Time> {
        let node = match what {
            SimEvent::Tick { node, .. }
            | SimEvent::Wake { node, .. }
            | SimEvent::Listen { node, .. }
            | SimEvent::HeartbeatDue { node, .. }
            | SimEvent::UpdateTargets { node, .. }
            | SimEvent::Disk { node, .. }
            | SimEvent::Synced { node, .. }
            | SimEvent::Link { node, .. }
            | SimEvent::Closed { node, .. }
            | SimEvent::Fenced { node, .. } => node,
            SimEvent::Request { to, .. } | SimEvent::Reply { to, .. } | SimEvent::Log { to, .. } => to,
            SimEvent::Datagram { .. }
            | SimEvent::LeaseReply(_)
            | SimEvent::StartDaemon { .. }
            | SimEvent::StartNode { .. } => {
                return None;
            }
        };
        self.machines.get(node).map(|machine| machine.paused_until).filter(|&until| until > self.now)
    }

    fn tick_of(&self, node: u32) -> std::time::Duration {
        self.machines[&node].daemon.as_ref().map_or(self.timings.tick, |daemon| daemon.core.timings().tick)
    }

    pub(super) fn dispatch(&mut self, what: SimEvent) {
        if let Some(until) = self.pause_of(&what) {
            return self.queue.schedule(until, what);
        }
        let runs = |world: &World, node: u32, run: u64| world.machines[&node].run == run;
        match what {
            SimEvent::Tick { node, run } if runs(self, node, run) => {
                self.send_event(node, Event::Tick { wall_ms: self.now.0 / 1_000_000 });
                self.schedule(self.tick_of(node), SimEvent::Tick { node, run });
            }
            SimEvent::Wake { node, run } if runs(self, node, run) => {
                self.send_event(node, Event::Tick { wall_ms: self.now.0 / 1_000_000 });
            }
            SimEvent::Listen { node, run } if runs(self, node, run) => {
                let heartbeats = std::mem::take(&mut self.machine(node).inbox);
                let at = self.machines[&node].clock.local_time(self.now);
                self.send_event(node, Event::Heard { beats: heartbeats, at });
                self.schedule(self.tick_of(node), SimEvent::Listen { node, run });
            }
            SimEvent::Disk { node, run } if runs(self, node, run) => self.run_disk(node),
            SimEvent::Synced { node, run, ticket } if runs(self, node, run) => {
                self.send_event(node, Event::Stored(ticket));
            }
            SimEvent::HeartbeatDue { node, life: incarnation } => self.send_heartbeat(node, incarnation),
            SimEvent::UpdateTargets { node, run } if runs(self, node, run) => {
                self.machine(node).targets(node)
            }
            SimEvent::Datagram { to, beat } if self.machines.contains_key(&to) => {
                self.machine(to).inbox.push(beat)
            }
            SimEvent::LeaseReply(LeaseReply { heartbeat, granted }) => {
                let machine = self.machine(heartbeat.node.0);
                let sent = machine.sent.get(&heartbeat.sequence).copied();
                if let Some(sent) = sent.filter(|_| machine.incarnation == heartbeat.incarnation.0) {
                    machine.init_lease = machine.init_lease.max(sent + granted);
                }
            }
            SimEvent::Request { from, run, to, request } => self.deliver(from, run, to, request),
            SimEvent::Reply { to, run, from, answer: reply } if runs(self, to, run) => {
                self.send_event(to, Event::Answered { from: NodeId(from), answer: reply });
            }
            SimEvent::Log { to, envelope } => self.send_event(to, Event::Log(envelope)),
            SimEvent::Link { node, run, peer, linked }
                if runs(self, node, run) && linked == self.machines[&peer].daemon.is_some() =>
            {
                self.send_event(node, Event::Link { peer: NodeId(peer), linked });
            }
            SimEvent::Closed { node, run, peer } if runs(self, node, run) => {
                self.send_event(node, Event::Link { peer: NodeId(peer), linked: false });
            }
            SimEvent::Fenced { node, run, of, life: incarnation } if runs(self, node, run) => {
                let incarnation = Some(NodeIncarnation { node: of, life: incarnation });
                let said = "its power is off".into();
                self.send_event(
                    node,
                    Event::Fenced(FenceReport {
                        life: incarnation,
                        done: true,
                        said,
                        ..FenceReport::default()
                    }),
                );
            }
            SimEvent::StartDaemon { node } => self.begin_daemon(node),
            SimEvent::StartNode { node } => self.begin_node(node),
            _ => {}
        }
    }

    fn begin_node(&mut self, node: u32) {
        if self.machines[&node].alive {
            return;
        }
        self.next_incarnation += 1;
        let (incarnation, now) = (self.next_incarnation, self.now);
        let machine = self.machine(node);
        machine.incarnation = incarnation;
        machine.alive = true;
        machine.left = false;
        machine.sequence = 0;
        machine.sent.clear();
        machine.init_lease = Time(0);
        machine.targets = None;
        machine.schedule = HeartbeatSchedule::new(now);
        machine.hangs = false;
        machine.paused_until = Time(0);
        self.schedule(Duration::ZERO, SimEvent::HeartbeatDue { node, life: incarnation });
        self.begin_daemon(node);
    }

    fn begin_daemon(&mut self, node: u32) {
        let World { machines, prng, now, fencing, canary, .. } = self;
        let Some(machine) = machines.get_mut(&node) else { return };
        if !machine.alive || machine.daemon.is_some() {
            return;
        }
        machine.run += 1;
        let run = machine.run;
        machine.downs.clear();
        machine.start(node, *now, *fencing, prng);
        if let Some(daemon) = &mut machine.daemon {
            daemon.core.inject_bug(*canary);
        }
        let state = self.machines[&node].data_daemon;
        if state != crate::DataDaemonState::Working {
            self.send_event(node, Event::DataDaemon(state));
        }
        self.schedule(Duration::ZERO, SimEvent::Tick { node, run });
        self.schedule(Duration::ZERO, SimEvent::Listen { node, run });
        self.notify_links(node, true);
    }

    /// Schedules link events for a daemon that starts or dies: at its peers, and at itself when it starts.
    pub(super) fn notify_links(&mut self, node: u32, linked: bool) {
        let others: Vec<u32> = self.machines.keys().copied().filter(|&id| id != node).collect();
        for other in others {
            if self.machines[&other].daemon.is_none() || !self.cuts.connects(node, other) {
                continue;
            }
            let after = self.delay() + if linked { MS * 20 } else { Duration::ZERO };
            let run = self.machines[&other].run;
            self.schedule(after, SimEvent::Link { node: other, run, peer: node, linked });
            if linked {
                let run = self.machines[&node].run;
                self.schedule(after, SimEvent::Link { node, run, peer: other, linked });
            }
        }
    }

    fn send_heartbeat(&mut self, node: u32, incarnation: u64) {
        let now = self.now;
        let machine = self.machine(node);
        if !machine.alive || machine.incarnation != incarnation {
            return;
        }
        let turn = machine.schedule.next(now);
        let targets = machine.targets.as_ref().filter(|_| !machine.hangs);
        let listeners = targets.map(|targets| targets.listeners[turn].to_vec()).unwrap_or_default();
        machine.sequence += 1;
        let (sequence, shown) = (machine.sequence, machine.clock.local_time(now));
        machine.sent.insert(sequence, shown);
        let heartbeat = Heartbeat {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            sequence: machine.sequence,
        };
        // Wake often enough to pick up new heartbeat targets.
        let due = machine.schedule.due().unwrap_or(now).max(now + MS).min(now + MS * 10);
        for to in listeners {
            for _ in 0..self.copies(node, to.0) {
                let delay = self.delay();
                self.schedule(delay, SimEvent::Datagram { to: to.0, beat: heartbeat });
            }
        }
        self.schedule(due.since(now), SimEvent::HeartbeatDue { node, life: incarnation });
    }

    fn deliver(&mut self, from: u32, run: u64, to: u32, request: Request) {
        if self.machines[&to].daemon.is_none() {
            return;
        }
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.machine(to).waiting.insert(id, (from, run));
        self.send_event(to, Event::Request { id, from: NodeId(from), request });
    }
}
