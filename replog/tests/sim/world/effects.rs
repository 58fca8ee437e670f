//! Executes a core's effects in the simulated world.

use super::{CHUNK_BYTES, Machine, SimEvent, World};
use crate::sim::state::AppliedState;
use crate::sim::store::SimStore;
use crate::{CommittedEntry, DiskOp, DiskOutcome, Effect, Envelope, Error, Event, SnapshotMeta, WriteId};
use std::time::Duration;

impl World {
    pub(super) fn execute(&mut self, node: u32, effect: Effect) {
        self.note(|| format!("{node} wants {effect:?}"));
        match effect {
            Effect::Disk(op) => self.order(node, op),
            Effect::Send(envelope) => self.send(envelope),
            Effect::Restore(_) => self.restore(node),
            Effect::Commit(committed) => self.apply(node, &committed),
            Effect::MakeSnapshot(meta) => self.make_snapshot(node, meta),
            Effect::Rejected { request, refusal } => self.rejected(request, &refusal),
            Effect::ReadReady { request, index } => self.read_ready(node, request, index),
            Effect::Halted(why) => {
                self.note(|| format!("halted {node} {why}"));
                if !self.machines[&node].store.is_faulty() {
                    self.oracle.fault(self.now, format!("node {node} stops: {why}"));
                }
            }
            Effect::Accepted { .. } | Effect::Leadership { .. } | Effect::Voters(_) => {}
        }
    }

    /// Durable writes are queued, and a power failure may lose them. Other operations run at once.
    fn order(&mut self, node: u32, op: DiskOp) {
        let ticket = match &op {
            DiskOp::Write(write) => write.ticket,
            DiskOp::Install { ticket, .. } => *ticket,
            _ => {
                let me = self.machines[&node].me;
                return match self.store(node).execute(op, me, CHUNK_BYTES) {
                    Ok(DiskOutcome::Chunk(envelope)) => self.send(envelope),
                    done => drop(self.unless_full(node, done.map(drop))),
                };
            }
        };
        if let DiskOp::Write(write) = &op {
            self.check_entries(node, &write.entries);
        }
        self.with(node, |machine| machine.store.queue(ticket, op));
        self.schedule_sync(node, ticket);
    }

    fn with(&mut self, node: u32, change: impl FnOnce(&mut Machine)) {
        if let Some(machine) = self.machines.get_mut(&node) {
            change(machine);
        }
    }

    /// Checks a write's entries against all other logs.
    fn check_entries(&mut self, node: u32, entries: &[crate::Entry]) {
        let (Some(first), machine) = (entries.first(), &self.machines[&node]) else { return };
        let before = machine.core.as_ref().and_then(|core| core.stamp(first.stamp.index.before()));
        self.oracle.logged(self.now, machine.me, before, entries);
    }

    fn schedule_sync(&mut self, node: u32, ticket: WriteId) {
        let machine = &self.machines[&node];
        let (run, slowest) = (machine.run, machine.disk_us_max);
        let hang = machine.disk_hangs_until.since(self.now);
        let after = hang + Duration::from_micros(machine.disk_us_min + self.prng.below(slowest));
        self.schedule(after, SimEvent::Synced { node, run, ticket });
    }

    fn store(&mut self, node: u32) -> &mut SimStore {
        &mut self.machines.get_mut(&node).expect("only machines that run want something").store
    }

    /// An error on a full or failing disk halts the member. Any other error fails the test.
    fn unless_full(&mut self, node: u32, outcome: Result<(), Error>) -> bool {
        let Err(error) = outcome else { return true };
        if !self.machines[&node].store.is_faulty() {
            self.oracle.fault(self.now, format!("node {node}: {error}"));
        }
        self.deliver(node, Event::StoreFailed(error.to_string()));
        false
    }

    pub(super) fn synced(&mut self, node: u32, ticket: WriteId) {
        let me = self.machines[&node].me;
        let synced = self.store(node).sync(ticket, me);
        if self.unless_full(node, synced) {
            self.deliver(node, Event::Persisted(ticket));
        }
    }

    fn send(&mut self, envelope: Envelope) {
        // Only some messages go through the codec, which costs as much as the rest of the simulation.
        let envelope = match self.steps % 4 {
            0 => crate::wire::decode(crate::wire::encode(1, &envelope).into()).expect("our own message").1,
            _ => envelope,
        };
        let fate = self.network.delivery_delays(&mut self.prng, envelope.from.node.0, envelope.to.node.0);
        for after in fate {
            self.schedule(Duration::from_nanos(after), SimEvent::Arrive(envelope.clone()));
        }
    }

    fn restore(&mut self, node: u32) {
        let (meta, bytes) = self.store(node).snapshot();
        let state = AppliedState::decode(bytes);
        let (me, stamp) = (self.machines[&node].me, meta.stamp);
        if state.index != stamp.index {
            self.oracle.fault(self.now, format!("{me} restores a snapshot of {} as {stamp:?}", state.index));
        }
        self.oracle.restores += 1;
        self.oracle.applied(self.now, me, &state);
        self.with(node, |machine| machine.state = state);
    }

    fn apply(&mut self, node: u32, committed: &[CommittedEntry]) {
        let now = self.now;
        for one in committed {
            let Some(machine) = self.machines.get_mut(&node) else { return };
            self.oracle.committed(now, machine.me, &machine.state, one);
            let done = machine.state.apply(one);
            self.oracle.executed(now, done, one.entry.stamp.index);
            let Some(machine) = self.machines.get(&node) else { return };
            self.oracle.applied(now, machine.me, &machine.state);
            if let Some(request) = one.request {
                self.acknowledged(request, one.entry.stamp.index);
            }
        }
    }

    fn make_snapshot(&mut self, node: u32, meta: SnapshotMeta) {
        let machine = &self.machines[&node];
        let (run, bytes) = (machine.run, machine.state.encode());
        if machine.state.index != meta.stamp.index {
            let what =
                format!("node {node} is asked for a snapshot of {:?} at {}", meta.stamp, machine.state.index);
            self.oracle.fault(self.now, what);
        }
        let after = Duration::from_micros(self.prng.below(5_000));
        self.schedule(after, SimEvent::SnapshotMade { node, run, meta, bytes });
    }

    /// True if the node has applied every acknowledged entry.
    pub fn has_all(&self, node: u32) -> bool {
        self.machines.get(&node).is_some_and(|machine| machine.state.index >= self.oracle.acknowledged)
    }
}
