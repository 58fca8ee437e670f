//! The simulated cluster: machines, network, users and faults.
//!
//! Invariant: the same seed gives the same run, with or without a history. Views reach each node in order. All randomness comes
//! from the seed.

mod effects;
mod faults;
mod lag;
mod machine;
mod network;
mod report;
mod restarts;

use super::cycles;
use super::oracle::Oracle;
use super::users::{User, UserState, Workload};
use crate::Envelope;
use crate::node::{CanaryBug, Effect, Event, JournalEntry, Member};
use base::{Epoch, Incarnation, NodeId, Prng, Time};
use faults::Fault;
pub use lag::Views;
use machine::Machine;
use network::Network;
use std::collections::{BTreeMap, VecDeque};

/// How long a node may access storage after it was declared DOWN. Lock managers wait a little longer, to allow for clock drift.
pub const LEASE: u64 = 20_000;
/// New operations and faults start only before this time.
const BUSY: u64 = 60_000;
/// The cluster must be quiescent by this time.
const REST_BY: u64 = 1_000_000;
/// How long a wait lasts before it triggers a deadlock search.
pub const DEADLOCK_TIMEOUT: u64 = 3_000;
/// A request issued up to this much later than another may still be queued ahead of it.
pub const REORDER_WINDOW: u64 = 16_000;
/// Maximum simulation steps per node.
const STEPS_MAX: u64 = 200_000;
const HISTORY_LINES: usize = 2000;

/// The kinds of fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultSet {
    /// Crashes and partitions.
    Deaths,
    /// Every kind of `Fault`.
    All,
}

/// The parameters of a simulation run.
#[derive(Clone, Copy, Debug)]
pub struct SimConfig {
    pub nodes: u32,
    /// Users per node.
    pub users: u64,
    pub faults: u32,
    /// The number of daemon restarts, which the users survive.
    pub restarts: u32,
    pub fault_set: FaultSet,
    pub views: Views,
    pub workload: Workload,
    /// The number of resources.
    pub keys: u64,
    /// Maximum idle cached locks, and empty trees, per node.
    pub idle_max: usize,
    pub canary: CanaryBug,
}

impl Default for SimConfig {
    fn default() -> SimConfig {
        SimConfig {
            nodes: 3,
            users: 3,
            faults: 0,
            restarts: 0,
            fault_set: FaultSet::Deaths,
            views: Views::Every,
            workload: Workload::One,
            keys: 6,
            idle_max: 3,
            canary: CanaryBug::None,
        }
    }
}

pub enum SimEvent {
    Arrives {
        to: NodeId,
        to_life: Incarnation,
        envelope: Box<Envelope>,
    },
    View {
        to: NodeId,
        epoch: Epoch,
        members: Vec<Member>,
    },
    UserStep {
        node: NodeId,
        user: usize,
    },
    UserCancels {
        node: NodeId,
        tag: u64,
    },
    Tick(NodeId, Incarnation),
    Fault {
        node: NodeId,
        fault: Fault,
    },
    LeaseEnds(NodeId, Incarnation),
    Unpauses(NodeId, Incarnation),
    DeclaredDown(NodeId),
    Fenced(NodeId),
    Returns(NodeId),
    /// A daemon restarts. Its users' reclaims and the end of the grace period follow.
    Resumes(NodeId, Incarnation),
    UserReclaims {
        node: NodeId,
        life: Incarnation,
        user: usize,
    },
    ReclaimEnds(NodeId, Incarnation),
}

pub struct World {
    plan: SimConfig,
    prng: Prng,
    now: Time,
    order: u64,
    event_queue: BTreeMap<(Time, u64), SimEvent>,
    machines: BTreeMap<NodeId, Machine>,
    members: BTreeMap<NodeId, Member>,
    epoch: Epoch,
    /// The era and members of each epoch.
    published: BTreeMap<Epoch, (Epoch, Vec<Member>)>,
    network: Network,
    last_view: BTreeMap<NodeId, Time>,
    oracle: Oracle,
    last_tag: u64,
    last_holder: u64,
    /// The time of the last fault or view change.
    disturbed: Time,
    users_acted: bool,
    oldest_cycle: Option<Time>,
    /// The number of messages between nodes.
    pub messages: u64,
    pub victims: u64,
    /// The number of reclaimed locks.
    pub declared: u64,
    /// The numbers of missed views that were applied late, and never.
    pub replayed: u64,
    pub skipped: u64,
    steps: u64,
    history: Option<VecDeque<String>>,
}

impl World {
    pub fn new(seed: u64, plan: SimConfig, is_told: bool) -> World {
        let mut world = World {
            plan,
            prng: Prng::new(seed),
            now: Time(1),
            order: 0,
            event_queue: BTreeMap::new(),
            machines: BTreeMap::new(),
            members: BTreeMap::new(),
            epoch: Epoch(0),
            published: BTreeMap::new(),
            network: Network::default(),
            last_view: BTreeMap::new(),
            oracle: Oracle::default(),
            last_tag: 0,
            last_holder: 0,
            disturbed: Time(0),
            users_acted: false,
            oldest_cycle: None,
            messages: 0,
            victims: 0,
            declared: 0,
            replayed: 0,
            skipped: 0,
            steps: 0,
            history: is_told.then(VecDeque::new),
        };
        for node in 1..=plan.nodes {
            world.start(NodeId(node), Incarnation(1));
        }
        world.publish_view();
        world.plan_faults();
        world.plan_restarts();
        world
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        let Some(history) = &mut self.history else { return };
        if history.len() >= HISTORY_LINES {
            history.pop_front();
        }
        history.push_back(format!("{} {}", self.now.0, line()));
    }

    fn later(&mut self, length: u64, event: SimEvent) {
        self.at(Time(self.now.0 + length), event);
    }

    fn at(&mut self, when: Time, event: SimEvent) {
        self.order += 1;
        self.event_queue.insert((when, self.order), event);
    }

    /// Runs until the cluster is quiescent.
    pub fn run(&mut self) -> Result<(), String> {
        while let Some(((when, _), event)) = self.event_queue.pop_first() {
            if when.0 > REST_BY {
                return self.at_rest();
            }
            self.now = when;
            self.steps += 1;
            if self.steps > STEPS_MAX * u64::from(self.plan.nodes) {
                return Err("it goes round and round".to_owned());
            }
            self.step(event)?;
            self.check_cycles()?;
        }
        self.at_rest()
    }

    /// Checks that no user waits and no message is in flight. Timers may remain.
    fn at_rest(&self) -> Result<(), String> {
        if self.event_queue.values().any(|event| !matches!(event, SimEvent::Tick(..))) {
            return Err("no rest".to_owned());
        }
        for (id, machine) in self.machines.iter().filter(|(_, machine)| machine.runs) {
            let busy = |user: &&User| user.state != UserState::Nothing || !user.held.is_empty();
            if let Some(user) = machine.users.iter().find(busy) {
                let key = user.key.unwrap();
                return Err(format!("{id} at rest, and not served: {user:?}\n{}", self.describe(&key)));
            }
        }
        Ok(())
    }

    fn step(&mut self, event: SimEvent) -> Result<(), String> {
        let Some(event) = self.unless_paused(event) else { return Ok(()) };
        match event {
            SimEvent::Arrives { to, to_life, envelope } => {
                let receiver = &self.machines[&to];
                if receiver.incarnation != to_life || receiver.drops_incoming {
                    return Ok(());
                }
                self.apply_event(to, Event::Message(*envelope))
            }
            SimEvent::View { to, epoch, members } => self.view(to, epoch, members),
            SimEvent::UserStep { node, user } => self.user_acts(node, user),
            SimEvent::UserCancels { node, tag } => self.user_cancels(node, tag),
            SimEvent::Tick(node, incarnation) => {
                let machine = self.machines.get_mut(&node).unwrap();
                if machine.incarnation != incarnation {
                    return Ok(());
                }
                machine.next_tick = None;
                self.apply_event(node, Event::Tick)
            }
            SimEvent::Fault { node, fault } => self.fault(node, fault),
            SimEvent::LeaseEnds(node, incarnation) => {
                if self.machines[&node].incarnation == incarnation {
                    self.ends(node);
                }
                Ok(())
            }
            SimEvent::Unpauses(node, incarnation) => self.unpause(node, incarnation),
            SimEvent::DeclaredDown(node) => {
                self.declared(node);
                Ok(())
            }
            SimEvent::Fenced(node) => {
                self.fenced(node);
                Ok(())
            }
            SimEvent::Returns(node) => {
                self.returns(node);
                Ok(())
            }
            SimEvent::Resumes(node, incarnation) => {
                self.resumes(node, incarnation);
                Ok(())
            }
            SimEvent::UserReclaims { node, life: incarnation, user } => {
                self.user_reclaims(node, incarnation, user)
            }
            SimEvent::ReclaimEnds(node, incarnation) => self.end_reclaim(node, incarnation),
        }
    }

    /// Queues an event if its machine is paused. Drops a message that the network loses.
    fn unless_paused(&mut self, event: SimEvent) -> Option<SimEvent> {
        let node = match &event {
            SimEvent::Arrives { to, envelope, .. } => {
                if !self.network.is_delivered(self.now, (envelope.from, envelope.life), *to) {
                    return None;
                }
                to
            }
            SimEvent::View { to, .. } => to,
            SimEvent::UserStep { node, .. } | SimEvent::UserCancels { node, .. } => node,
            SimEvent::Tick(node, _) => node,
            SimEvent::UserReclaims { node, .. } | SimEvent::ReclaimEnds(node, _) => node,
            _ => return Some(event),
        };
        match self.machines.get_mut(node) {
            Some(machine) if machine.is_paused && machine.runs => {
                machine.held.push_back(event);
                None
            }
            _ => Some(event),
        }
    }

    /// Delivers a view, sometimes twice, unless it is for an earlier incarnation or the node receives nothing.
    fn view(&mut self, to: NodeId, epoch: Epoch, members: Vec<Member>) -> Result<(), String> {
        let machine = self.machines.get_mut(&to).unwrap();
        let is_in_it = members.iter().any(|member| member.node == to && member.life == machine.incarnation);
        if machine.drops_incoming || !is_in_it || epoch < machine.epoch {
            return Ok(());
        }
        if self.plan.views != Views::Every {
            return self.catch_up(to, epoch);
        }
        let is_first = machine.epoch < epoch;
        machine.epoch = epoch;
        if is_first && self.prng.one_in(8) {
            let again = self.prng.below(500);
            self.later(again, SimEvent::View { to, epoch, members: members.clone() });
        }
        self.apply_event(to, Event::View { epoch, members })
    }

    fn user_acts(&mut self, node: NodeId, user: usize) -> Result<(), String> {
        let last = self.now.0 > BUSY;
        self.last_tag += 1;
        let (tag, now) = (self.last_tag, self.now);
        let Some(machine) = self.machines.get_mut(&node).filter(|machine| machine.runs) else {
            return Ok(());
        };
        if !machine.may_act() {
            self.later(100, SimEvent::UserStep { node, user });
            return Ok(());
        }
        let clock = machine.clock.local_time(now);
        self.users_acted = true;
        let acting = &mut machine.users[user];
        let Some(event) = acting.step(&mut self.prng, now, clock, tag, last) else { return Ok(()) };
        let (key, owner, waits) = (acting.key.unwrap(), acting.owner, acting.waits());
        self.oracle.on_request(key, owner, &event, tag);
        self.log(|| format!("{node} user {event:?}"));
        if waits && self.plan.fault_set == FaultSet::All && self.prng.one_in(8) {
            let timeout = self.prng.below(6_000);
            self.later(timeout, SimEvent::UserCancels { node, tag });
        }
        // Update the oracle first, since a request that closes a cycle may be refused at once.
        self.check_cycles()?;
        self.apply_event(node, Event::User(event))
    }

    fn apply_event(&mut self, to: NodeId, event: Event) -> Result<(), String> {
        if !self.machines[&to].runs {
            return Ok(());
        }
        if let Event::Message(envelope) = &event {
            self.log(|| format!("{} -> {to} era {}: {:?}", envelope.from, envelope.era, envelope.message));
        }
        let machine = self.machines.get_mut(&to).unwrap();
        let mut effects = Vec::new();
        machine.node.handle(machine.clock.local_time(self.now), event, &mut effects);
        for JournalEntry { key, value } in machine.node.notes() {
            match value {
                Some(value) => machine.journal.insert(key, value),
                None => machine.journal.remove(&key),
            };
        }
        let due = machine.node.next_deadline().map(|due| machine.clock.global_time(due));
        if let Some(due) = due.filter(|due| machine.next_tick.is_none_or(|tick| tick > *due)) {
            machine.next_tick = Some(due);
            let incarnation = machine.incarnation;
            self.at(Time(due.0.max(self.now.0 + 1)), SimEvent::Tick(to, incarnation));
        }
        for effect in effects {
            match effect {
                Effect::Send { to: receiver, envelope } => self.send(to, receiver, envelope),
                Effect::User(output) => self.on_effect(to, output)?,
            }
        }
        let machine = &self.machines[&to];
        self.oracle.masters(to, machine.node.era(), machine.node.mastered())
    }

    fn send(&mut self, from: NodeId, to: NodeId, envelope: Envelope) {
        self.messages += 1;
        // A message is addressed to the receiver's incarnation as the sender knows it, as on the real fabric.
        let Some(to_life) = self.machines.get(&from).and_then(|sender| sender.node.life_of(to)) else {
            return;
        };
        let envelope = Box::new(envelope);
        let when = self.network.arrival(&mut self.prng, self.now, from, to);
        self.at(when, SimEvent::Arrives { to, to_life, envelope });
    }
}
