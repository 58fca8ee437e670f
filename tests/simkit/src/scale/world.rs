//! A simulated cluster of many nodes: virtual time, a network with delay, loss and partitions, and every node's production state
//! machines.
//!
//! Two simplifications: heartbeats travel as decoded values, without signatures, and committing a transition takes a fixed time.

use super::event_queue::{EventQueue, Message, SimEvent};
use super::machine::{INCARNATION, Machine};
use super::traffic::{MessageKind, Traffic};
use base::{Epoch, NodeId, Prng, Time};
use membership::Heartbeat;
use membership::observers::observer_node::{Effect, Event};
use membership::observers::wire::{EncodedTransition, MessageBody, TransitionBody};
use membership::observers::{CutDetector, MasterTerm, ObserverTimings, Roster};
use std::sync::Arc;
use std::time::Duration;

const MS: Duration = Duration::from_millis(1);
/// The node that is master throughout a run.
pub const MASTER: NodeId = NodeId(1);
/// The time for the voters to store and acknowledge a transition.
const COMMIT_TIME: Duration = Duration::from_millis(20);
const START: Time = Time(1_000_000_000);

/// The simulated cluster.
pub struct World {
    /// The virtual time.
    pub now: Time,
    timings: ObserverTimings,
    /// The only source of randomness.
    pub prng: Prng,
    /// The messages lost, per thousand.
    pub lost_per_mille: u64,
    delay_us_max: u64,
    /// Indexed by node id; index 0 is unused.
    pub machines: Vec<Machine>,
    /// The messages sent and received so far.
    pub traffic: Traffic,
    /// The master's DOWN decisions, with their times.
    pub decisions: Vec<(Time, Vec<NodeId>)>,
    /// Invariant violations.
    pub faults: Vec<String>,
    /// The live nodes of the newest committed view.
    pub roster: Arc<Roster>,
    rosters: Vec<Arc<Roster>>,
    queue: EventQueue,
}

impl World {
    /// Creates nodes 1 to `size`, all UP, and runs them for two seconds.
    pub fn new(seed: u64, size: u32) -> World {
        let timings = ObserverTimings::default();
        let alive = (1..=size).map(|id| (NodeId(id), INCARNATION));
        let roster = Arc::new(Roster::new(Epoch(1), MASTER, alive, &timings));
        let mut prng = Prng::new(seed);
        let phase =
            |prng: &mut Prng, of: Duration| START + Duration::from_nanos(prng.below(of.as_nanos() as u64));
        let machines = (0..=size)
            .map(|id| Machine::new(NodeId(id), timings, START, phase(&mut prng, timings.heartbeat)))
            .collect();
        let mut world = World {
            now: START,
            timings,
            prng,
            lost_per_mille: 0,
            delay_us_max: 2_000,
            machines,
            traffic: Traffic::new(size as usize, MASTER, START),
            decisions: Vec::new(),
            faults: Vec::new(),
            roster: roster.clone(),
            rosters: vec![roster],
            queue: EventQueue::default(),
        };
        for id in (1..=size).map(NodeId) {
            world.give_roster(id, 1);
            let tick = phase(&mut world.prng, timings.tick);
            world.queue.schedule(tick, SimEvent::Tick(id));
            if let Some(due) = world.machines[id.0 as usize].schedule.due() {
                world.queue.schedule(due, SimEvent::HeartbeatDue(id));
            }
        }
        world.drive_node(MASTER, Event::Lead(Some(MasterTerm { term: 1, inherited: START })));
        world.run(2_000);
        world.machines.iter_mut().for_each(|machine| machine.lapsed = 0);
        world
    }

    /// The machine that runs node `id`.
    pub fn machine(&mut self, id: NodeId) -> &mut Machine {
        &mut self.machines[id.0 as usize]
    }

    /// `count` members, chosen at random.
    pub fn choose(&mut self, count: usize) -> Vec<NodeId> {
        let mut members: Vec<NodeId> = self.roster.members().collect();
        members.sort_unstable();
        for at in 0..count {
            let other = at + self.prng.below((members.len() - at) as u64) as usize;
            members.swap(at, other);
        }
        members.truncate(count);
        members
    }

    /// The number of events scheduled so far.
    pub fn events(&self) -> u64 {
        self.queue.count()
    }

    /// Advances the virtual time by `ms` milliseconds.
    pub fn run(&mut self, ms: u32) {
        let end = self.now + MS * ms;
        while let Some((at, what)) = self.queue.take_before(end) {
            self.now = at;
            self.dispatch(what);
        }
        self.now = end;
    }

    /// Pauses the daemon of `id`, and its `ssi-init` if `frozen`, for `ms`.
    pub fn pause(&mut self, id: NodeId, frozen: bool, ms: u32) {
        let machine = self.machine(id);
        (machine.paused, machine.frozen) = (true, frozen);
        self.queue.schedule(self.now + MS * ms, SimEvent::Resume(id));
    }

    fn dispatch(&mut self, what: SimEvent) {
        match what {
            SimEvent::Tick(id) => self.tick(id),
            SimEvent::HeartbeatDue(id) => self.emit_heartbeat(id),
            SimEvent::Arrive { from, to, message } => {
                if self.machine(to).deaf {
                    return;
                }
                self.traffic.count(to, kind(&message), self.now);
                if self.machine(to).paused {
                    self.machine(to).keep(from, message);
                } else {
                    self.arrive(from, to, message);
                }
            }
            SimEvent::Committed(down) => self.commit(&down),
            SimEvent::Resume(id) => {
                let machine = self.machine(id);
                (machine.paused, machine.frozen) = (false, false);
                // Tick before delivering the buffered messages, which is the worst order for timeouts.
                self.poll_daemon(id);
                for (from, message) in std::mem::take(&mut self.machine(id).inbox) {
                    self.arrive(from, id, message);
                }
            }
        }
    }

    fn tick(&mut self, id: NodeId) {
        self.queue.schedule(self.now + self.timings.tick, SimEvent::Tick(id));
        if !self.machine(id).paused {
            self.poll_daemon(id);
        }
    }

    /// Ticks a daemon and drains its socket.
    fn poll_daemon(&mut self, id: NodeId) {
        let now = self.now;
        let machine = self.machine(id);
        machine.lapsed += u32::from(id != MASTER && now >= machine.observer_node.lease_until());
        self.drive_node(id, Event::Tick);
        self.drive_node(id, Event::Heard { beats: &[], at: now });
    }

    fn emit_heartbeat(&mut self, id: NodeId) {
        let now = self.now;
        let machine = self.machine(id);
        let turn = machine.schedule.next(now);
        let to: Vec<_> = if machine.frozen { Vec::new() } else { machine.targets[turn].to_vec() };
        let due = machine.schedule.due().unwrap_or(now).max(now + MS);
        machine.sequence += 1;
        let heartbeat = Heartbeat { node: id, incarnation: INCARNATION, sequence: machine.sequence };
        self.queue.schedule(due, SimEvent::HeartbeatDue(id));
        for to in to {
            self.send(id, to, Message::Heartbeat(heartbeat));
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        self.traffic.count(from, kind(&message), self.now);
        let lost = self.prng.below(1_000) < self.lost_per_mille;
        if lost || self.machine(from).mute {
            return;
        }
        let delay = Duration::from_micros(100 + self.prng.below(self.delay_us_max));
        self.queue.schedule(self.now + delay, SimEvent::Arrive { from, to, message });
    }

    fn arrive(&mut self, from: NodeId, to: NodeId, message: Message) {
        match message {
            Message::Heartbeat(heartbeat) => {
                self.drive_node(to, Event::Heard { beats: &[heartbeat], at: self.now })
            }
            Message::Note(body) => self.drive_node(to, Event::Note { from, say: *body }),
        }
    }

    fn drive_node(&mut self, id: NodeId, event: Event<'_>) {
        let mut effects = Vec::new();
        self.machines[id.0 as usize].observer_node.handle(self.now, event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send { to, say: body } => self.send(id, to, Message::Note(body.into())),
                Effect::Apply(transition) => self.give_roster(id, transition.epoch),
                // Models a request for the table that succeeds at once.
                Effect::Behind(epoch) => self.give_roster(id, epoch),
                Effect::Lease(_) => {}
                Effect::Down(down) => self.decided(down.into_iter().map(|(node, _)| node).collect()),
            }
        }
    }

    fn decided(&mut self, down: Vec<NodeId>) {
        for node in &down {
            if self.machines[node.0 as usize].observer_node.lease_until() > self.now {
                self.faults.push(format!("node {node} is declared DOWN and holds a lease"));
            }
        }
        self.queue.schedule(self.now + COMMIT_TIME, SimEvent::Committed(down.clone()));
        self.decisions.push((self.now, down));
    }

    /// The master's detector, which decides from the observers' alerts which nodes to declare DOWN.
    pub fn cut(&self) -> &CutDetector {
        self.machines[MASTER.0 as usize].observer_node.cut().expect("node 1 is master all the time")
    }

    fn commit(&mut self, down: &[NodeId]) {
        let epoch = self.roster.epoch.0 + 1;
        let left = self.roster.members().chain([MASTER]).filter(|node| !down.contains(node));
        let alive: Vec<_> = left.map(|node| (node, INCARNATION)).collect();
        self.roster = Arc::new(Roster::new(Epoch(epoch), MASTER, alive, &self.timings));
        self.rosters.push(self.roster.clone());
        let transition = EncodedTransition { after: epoch - 1, epoch, body: bytes(down) };
        self.drive_node(MASTER, Event::Transition(transition));
        self.give_roster(MASTER, epoch);
    }

    fn give_roster(&mut self, id: NodeId, epoch: u64) {
        let roster = self.rosters[epoch as usize - 1].clone();
        let now = self.now;
        if epoch <= self.machine(id).epoch {
            self.faults.push(format!("node {id} is told of epoch {epoch} again"));
        }
        self.machine(id).follow(&roster, id, now);
        self.drive_node(id, Event::Roster(roster));
    }
}

/// The body of a transition: the nodes that it declares DOWN.
fn bytes(down: &[NodeId]) -> TransitionBody {
    down.iter().flat_map(|node| node.0.to_le_bytes()).collect::<Vec<u8>>().into()
}

fn kind(message: &Message) -> MessageKind {
    match message {
        Message::Heartbeat(_) => MessageKind::Heartbeat,
        Message::Note(body) => match **body {
            MessageBody::Alarm(_) | MessageBody::Alarms(_) => MessageKind::Alert,
            MessageBody::Beat(_) | MessageBody::Ack(_) => MessageKind::Tree,
        },
    }
}
