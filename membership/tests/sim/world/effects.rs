//! Executes a core's effects in order, with crashes between them if the test enables that.

use super::{MS, World};
use crate::TableUpdate;
use crate::core::{Effect, Event, RequestId};
use crate::rpc::{Request, RpcReply};
use crate::sim::event::SimEvent;
use crate::sim::machine::Daemon;
use base::NodeId;
use prost::Message;
use replog::{DiskOutcome, Envelope};
use std::time::Duration;

/// The size of a snapshot chunk.
const CHUNK_BYTES: usize = 1_000;

impl World {
    pub(super) fn execute(&mut self, node: u32, effects: Vec<Effect>) {
        for effect in effects {
            if self.torn_one_in > 0 && self.prng.one_in(self.torn_one_in) {
                self.kill_daemon(node);
                self.start_daemon(node, 150);
                return;
            }
            match effect {
                Effect::Store(op) => {
                    self.with_daemon(node, |daemon| daemon.disk_ops.push_back(op));
                    self.schedule_disk(node);
                }
                Effect::Log(envelope) => self.send_log(node, envelope),
                Effect::Publish(update) => self.publish(node, &update),
                Effect::Lease(Some(_)) => self.oracle.leased(node, self.machines[&node].incarnation),
                Effect::Lease(None) | Effect::Reach(_) | Effect::Outdated => {}
                Effect::Echo(echo) => {
                    for _ in 0..self.copies(node, echo.heartbeat.node.0) {
                        let delay = self.delay();
                        self.schedule(delay, SimEvent::LeaseReply(echo));
                    }
                }
                Effect::Down { peer, down } => {
                    let downs = &mut self.machine(node).downs;
                    if down {
                        downs.insert(peer)
                    } else {
                        downs.remove(&peer)
                    };
                }
                Effect::Ask { to, request } | Effect::Tell { to, request } => self.send(node, to, &request),
                Effect::Answer { id, answer: reply } => self.send_reply(node, id, reply),
                Effect::Fence { node: of, life: incarnation } => {
                    let run = self.machines[&node].run;
                    if self.machines[&of.0].incarnation == incarnation {
                        self.kill_node(of.0);
                        self.start_node(of.0, 400);
                    }
                    let after = Duration::from_millis(100);
                    self.schedule(after, SimEvent::Fenced { node, run, of: of.0, life: incarnation });
                }
                Effect::Evicted(_) => {
                    self.machine(node).evictions += 1;
                    self.kill_node(node);
                    self.start_node(node, 100);
                    return;
                }
                Effect::Failed(why) => {
                    self.oracle.faults.push(format!("node {node} ends: {why}"));
                    return self.kill_node(node);
                }
            }
        }
    }

    fn with_daemon(&mut self, node: u32, work: impl FnOnce(&mut Daemon)) {
        if let Some(daemon) = &mut self.machine(node).daemon {
            work(daemon);
        }
    }

    fn publish(&mut self, node: u32, update: &TableUpdate) {
        let before = self.machines[&node].table().clone();
        let ended = self.oracle.published(node, &before, update);
        self.with_daemon(node, |daemon| {
            daemon.table.take(update);
            daemon.saving = Some(daemon.table.clone());
        });
        let (run, after) = (self.machines[&node].run, MS * self.retarget_ms);
        self.schedule(after, SimEvent::UpdateTargets { node, run });
        self.schedule_disk(node);
        for (dead, incarnation) in ended {
            let machine = &self.machines[&dead];
            if machine.incarnation == incarnation
                && !machine.left
                && (self.is_leased(dead) || self.has_init_lease(dead))
            {
                let fault =
                    format!("life {incarnation} of node {dead} is DOWN and has a lease{}", self.describe());
                self.oracle.faults.push(fault);
            }
        }
    }

    fn schedule_disk(&mut self, node: u32) {
        let (run, after) = (self.machines[&node].run, self.prng.below(self.disk_us_max));
        self.schedule(Duration::from_micros(after), SimEvent::Disk { node, run });
    }

    /// Executes a node's queued disk operations.
    pub(super) fn run_disk(&mut self, node: u32) {
        let machine = self.machine(node);
        let Some(daemon) = &mut machine.daemon else { return };
        if let Some(table) = daemon.saving.take() {
            machine.saved = table;
        }
        let (mut ticket, mut events, mut chunks) = (None, Vec::new(), Vec::new());
        while let Some(op) = daemon.disk_ops.pop_front() {
            match daemon.store.obey(op, daemon.core.log().config().me, CHUNK_BYTES).unwrap() {
                DiskOutcome::Written(given) => ticket = Some(given),
                DiskOutcome::Chunk(envelope) => chunks.push(envelope),
                DiskOutcome::SnapshotMade(meta) => events.push(Event::SnapshotMade(meta)),
                DiskOutcome::SnapshotFailed(error) => panic!("a simulated disk fails: {error}"),
                DiskOutcome::SnapshotRead(bytes) => events.push(Event::SnapshotRead(bytes)),
                DiskOutcome::Quietly => {}
            }
        }
        daemon.store.commit().unwrap();
        let run = machine.run;
        chunks.into_iter().for_each(|envelope| self.send_log(node, envelope));
        if let Some(after) = self.slow_sync
            && let Some(ticket) = ticket.take()
        {
            self.schedule(after, SimEvent::Synced { node, run, ticket });
        }
        for event in events.into_iter().chain(ticket.map(Event::Stored)) {
            if self.machines[&node].run == run {
                self.send_event(node, event);
            }
        }
    }

    fn send_log(&mut self, from: u32, envelope: Envelope) {
        let to = envelope.to.node.0;
        if self.machines[&from].downs.contains(&NodeId(to)) || !self.machines.contains_key(&to) {
            return;
        }
        if !self.black_holes.passes(self.now, (from, to), false, 0) {
            return;
        }
        for delay in self.arrivals(from, to) {
            self.schedule(delay, SimEvent::Log { to, envelope: envelope.clone() });
        }
    }

    fn send(&mut self, from: u32, to: NodeId, request: &Request) {
        if self.machines[&from].downs.contains(&to) || !self.machines.contains_key(&to.0) {
            return;
        }
        if !self.black_holes.passes(self.now, (from, to.0), false, request.encoded_len()) {
            return;
        }
        let run = self.machines[&from].run;
        for delay in self.arrivals(from, to.0) {
            self.schedule(delay, SimEvent::Request { from, run, to: to.0, request: request.clone() });
        }
    }

    fn send_reply(&mut self, from: u32, id: RequestId, reply: RpcReply) {
        let Some((to, run)) = self.machine(from).waiting.remove(&id) else { return };
        if to == 0 {
            return self.machine(from).replies.push(reply);
        }
        if !self.black_holes.passes(self.now, (from, to), true, reply.encoded_len()) {
            return;
        }
        for delay in self.arrivals(from, to) {
            self.schedule(delay, SimEvent::Reply { to, run, from, answer: reply.clone() });
        }
    }
}
