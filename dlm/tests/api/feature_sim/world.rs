//! The simulated cluster: nodes, network, users and faults, on one clock.
//!
//! Invariant: messages between two nodes arrive in order, and so do each node's views. All randomness comes from the seed.

mod incarnations;
mod orphans;
mod stalls;

use crate::feature_sim::oracle::Oracle;
use crate::feature_sim::users::{OrphanLock, User, UserState};
use base::{Epoch, Incarnation, NodeId, Prng, Time};
use dlm::node::{Effect, Event, Member, MemberState};
use dlm::{Effect as UserEffect, Envelope, Key, Node, Owner};
use std::collections::{BTreeMap, VecDeque};

const USERS: u64 = 3;
const LEASE: u64 = 20_000;
/// New operations and faults start only before this time.
const BUSY: u64 = 60_000;
const STEPS_MAX: usize = 400_000;

#[derive(Clone, Copy)]
pub struct SimConfig {
    pub nodes: u32,
    pub faults: u32,
    /// The number of stalls, in which a node pauses without being declared DOWN and resumes in the same incarnation.
    pub stalls: u32,
    /// Maximum idle cached locks, and empty trees, per node.
    pub idle_max: usize,
}

impl Default for SimConfig {
    fn default() -> SimConfig {
        SimConfig { nodes: 3, faults: 0, stalls: 0, idle_max: 3 }
    }
}

enum SimEvent {
    Arrives {
        to: NodeId,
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
    /// A user's process exits.
    UserExits {
        node: NodeId,
        user: usize,
    },
    Purges(Owner),
    Tick(NodeId),
    Dies {
        node: NodeId,
        is_cut: bool,
    },
    DeclaredDown(NodeId),
    Fenced(NodeId),
    Returns(NodeId),
    Stalls {
        node: NodeId,
        length: u64,
    },
    Unstalls(NodeId),
}

struct SimNode {
    node: Node,
    incarnation: Incarnation,
    users: Vec<User>,
    orphans: Vec<OrphanLock>,
    /// The node is running, even if it is partitioned.
    runs: bool,
    is_cut: bool,
    last_tick: Option<Time>,
    /// While the node is stalled: the events that have arrived for it.
    stalled: Option<VecDeque<SimEvent>>,
}

pub struct World {
    plan: SimConfig,
    prng: Prng,
    now: Time,
    order: u64,
    event_queue: BTreeMap<(Time, u64), SimEvent>,
    machines: BTreeMap<NodeId, SimNode>,
    members: BTreeMap<NodeId, Member>,
    epoch: Epoch,
    last_arrival: BTreeMap<(NodeId, NodeId), Time>,
    last_view: BTreeMap<NodeId, Time>,
    oracle: Oracle,
    last_tag: u64,
    adopted: u64,
    history: VecDeque<String>,
}

impl World {
    pub fn new(seed: u64, plan: SimConfig) -> World {
        let mut world = World {
            plan,
            prng: Prng::new(seed),
            now: Time(1),
            order: 0,
            event_queue: BTreeMap::new(),
            machines: BTreeMap::new(),
            members: BTreeMap::new(),
            epoch: Epoch(0),
            last_arrival: BTreeMap::new(),
            last_view: BTreeMap::new(),
            oracle: Oracle::default(),
            last_tag: 0,
            adopted: 0,
            history: VecDeque::new(),
        };
        for node in 1..=plan.nodes {
            world.start(NodeId(node), Incarnation(1));
        }
        world.publish_view();
        for _ in 0..plan.faults {
            let node = NodeId(1 + world.prng.below(u64::from(plan.nodes)) as u32);
            let is_cut = world.prng.one_in(3);
            let when = 1_000 + world.prng.below(BUSY - 2_000);
            world.later(when, SimEvent::Dies { node, is_cut });
        }
        for _ in 0..plan.stalls {
            let node = NodeId(1 + world.prng.below(u64::from(plan.nodes)) as u32);
            let (when, length) = (world.prng.below(BUSY), 200 + world.prng.below(6_000));
            world.later(when, SimEvent::Stalls { node, length });
        }
        world
    }

    /// Coverage counts: grants, child grants, scoped grants, grown ranges, values read, reads beside writers, adoptions,
    /// remasterings.
    pub fn counted(&self) -> [u64; 8] {
        let seen = &self.oracle;
        let grants = [seen.grants, seen.grants_below_roots];
        let moves = self.machines.values().map(|machine| machine.node.trees_taken()).sum();
        let scoped = [seen.scoped_grants, seen.grown_ranges];
        [
            grants[0],
            grants[1],
            scoped[0],
            scoped[1],
            seen.values_read,
            seen.values_beside_writers,
            self.adopted,
            moves,
        ]
    }

    pub fn history(&self) -> String {
        self.history.iter().map(|line| format!("{line}\n")).collect()
    }

    fn log(&mut self, line: String) {
        if self.history.len() > 400 {
            self.history.pop_front();
        }
        self.history.push_back(format!("{} {line}", self.now.0));
    }

    fn later(&mut self, length: u64, event: SimEvent) {
        self.at(Time(self.now.0 + length), event);
    }

    fn at(&mut self, when: Time, event: SimEvent) {
        self.order += 1;
        self.event_queue.insert((when, self.order), event);
    }

    pub fn run(&mut self) -> Result<(), String> {
        for _ in 0..STEPS_MAX {
            let Some(((when, _), event)) = self.event_queue.pop_first() else { return self.at_rest() };
            self.now = when;
            self.step(event)?;
            self.masters()?;
        }
        Err(format!("no rest after {STEPS_MAX} steps"))
    }

    fn at_rest(&self) -> Result<(), String> {
        for machine in self.machines.values().filter(|machine| machine.runs) {
            if let Some(user) = machine.users.iter().find(|user| user.state != UserState::Nothing) {
                return Err(format!(
                    "at rest, and not served: {user:?}\n{}",
                    self.describe(&user.key.unwrap())
                ));
            }
        }
        Ok(())
    }

    fn describe(&self, key: &Key) -> String {
        let running = self.machines.iter().filter(|(_, machine)| machine.runs);
        running.map(|(id, machine)| format!("node {id}: {}\n", machine.node.describe(key))).collect()
    }

    fn step(&mut self, event: SimEvent) -> Result<(), String> {
        let machine = event.needs().and_then(|node| self.machines.get_mut(&node));
        if let Some(stalled) = machine.and_then(|machine| machine.stalled.as_mut()) {
            stalled.push_back(event);
            return Ok(());
        }
        match event {
            SimEvent::Stalls { node, length } => {
                self.stalls(node, length);
                Ok(())
            }
            SimEvent::Unstalls(node) => self.unstall(node),
            SimEvent::Arrives { to, envelope } => {
                let is_cut = |node: &NodeId| self.machines.get(node).is_none_or(|m| m.is_cut);
                if is_cut(&to) || is_cut(&envelope.from) {
                    return Ok(());
                }
                self.apply_event(to, Event::Message(*envelope))
            }
            SimEvent::View { to, epoch, members } => {
                // Ignore a view meant for an earlier incarnation.
                let incarnation = self.machines.get(&to).map(|machine| machine.incarnation);
                if members.iter().any(|member| member.node == to && Some(member.life) == incarnation) {
                    self.apply_event(to, Event::View { epoch, members })?;
                }
                Ok(())
            }
            SimEvent::UserStep { node, user } => self.user_acts(node, user),
            SimEvent::UserExits { node, user } => self.user_exits(node, user),
            SimEvent::Purges(owner) => self.purges(owner),
            SimEvent::Tick(node) => {
                if let Some(machine) = self.machines.get_mut(&node) {
                    machine.last_tick = None;
                }
                self.apply_event(node, Event::Tick)
            }
            SimEvent::Dies { node, is_cut } => {
                self.dies(node, is_cut);
                Ok(())
            }
            SimEvent::DeclaredDown(node) => {
                if let Some(member) = self.members.get_mut(&node) {
                    member.state = MemberState::Down;
                }
                self.oracle.node_gone(self.now, node, Time(self.now.0 + LEASE));
                self.publish_view();
                Ok(())
            }
            SimEvent::Fenced(node) => {
                if let Some(machine) = self.machines.get_mut(&node) {
                    machine.runs = false;
                }
                if let Some(member) = self.members.get_mut(&node) {
                    member.state = MemberState::Fenced;
                }
                self.oracle.fenced(node);
                self.publish_view();
                Ok(())
            }
            SimEvent::Returns(node) => {
                self.oracle.returns(node);
                let incarnation = self.machines[&node].incarnation;
                self.start(node, Incarnation(incarnation.0 + 1));
                self.publish_view();
                Ok(())
            }
        }
    }

    fn user_acts(&mut self, node: NodeId, user: usize) -> Result<(), String> {
        let last = self.now.0 > BUSY;
        self.last_tag += 1;
        let (tag, now) = (self.last_tag, self.now);
        let Some(machine) = self.machines.get_mut(&node).filter(|machine| machine.runs && !machine.is_cut)
        else {
            return Ok(());
        };
        let acting = &mut machine.users[user];
        let is_idle = acting.state == UserState::Nothing;
        if let Some(orphan) = machine.orphans.first().copied().filter(|_| is_idle)
            && (last || self.prng.one_in(4))
        {
            let event = acting.adopt(tag, &orphan);
            self.log(format!("{node} user {event:?}"));
            return self.apply_event(node, Event::User(event));
        }
        if !last && self.prng.one_in(12) {
            let length = self.prng.below(3_000);
            self.at(Time(now.0 + length), SimEvent::UserExits { node, user });
        }
        let Some(acting) = self.machines.get_mut(&node).map(|machine| &mut machine.users[user]) else {
            return Ok(());
        };
        let Some(event) = acting.step(&mut self.prng, now, tag, tag, last) else { return Ok(()) };
        let (key, owner) = (acting.key.unwrap(), acting.owner);
        self.oracle.on_request(now, key, owner, &event, tag);
        self.log(format!("{node} user {event:?}"));
        self.apply_event(node, Event::User(event))
    }

    fn apply_event(&mut self, to: NodeId, event: Event) -> Result<(), String> {
        let Some(machine) = self.machines.get_mut(&to).filter(|machine| machine.runs) else { return Ok(()) };
        if let Event::Message(envelope) = &event {
            let line = format!("{} -> {to} era {}: {:?}", envelope.from, envelope.era, envelope.message);
            self.history.push_back(format!("{} {line}", self.now.0));
        }
        let mut effects = Vec::new();
        machine.node.handle(self.now, event, &mut effects);
        let due = machine.node.next_deadline();
        if let Some(due) = due.filter(|due| machine.last_tick.is_none_or(|tick| tick > *due)) {
            machine.last_tick = Some(due);
            self.at(Time(due.0.max(self.now.0 + 1)), SimEvent::Tick(to));
        }
        for effect in effects {
            match effect {
                Effect::Send { to: receiver, envelope } => self.send(to, receiver, envelope),
                Effect::User(output) => self.on_effect(to, output)?,
            }
        }
        while self.history.len() > 400 {
            self.history.pop_front();
        }
        Ok(())
    }

    fn send(&mut self, from: NodeId, to: NodeId, envelope: Envelope) {
        let delay = 1 + if self.prng.one_in(20) { self.prng.below(2_000) } else { self.prng.below(60) };
        let last = self.last_arrival.get(&(from, to)).copied().unwrap_or_default();
        let when = Time((self.now.0 + delay).max(last.0 + 1));
        self.last_arrival.insert((from, to), when);
        self.at(when, SimEvent::Arrives { to, envelope: Box::new(envelope) });
    }

    fn on_effect(&mut self, node: NodeId, output: UserEffect) -> Result<(), String> {
        let machine = self.machines.get_mut(&node).unwrap();
        let owner = match output {
            UserEffect::Granted(grant) => grant.owner,
            UserEffect::Refused { owner, .. }
            | UserEffect::Done { owner, .. }
            | UserEffect::Purged { owner, .. } => owner,
            UserEffect::Queued { .. } | UserEffect::Blocking { .. } => return Ok(()),
        };
        let Some(at) = machine.users.iter().position(|user| user.owner == owner) else {
            if let UserEffect::Purged { lock, .. } = output {
                self.orphan_purged(node, owner, lock);
            }
            return Ok(());
        };
        let user = &mut machine.users[at];
        if output.ended() != Some(user.tag) {
            return Err(format!("{user:?} is told {output:?}"));
        }
        let key: Key = user.key.unwrap();
        let mut verdict = Ok(());
        match output {
            UserEffect::Granted(grant) => {
                if let Some(at) = machine.orphans.iter().position(|orphan| orphan.lock == grant.lock) {
                    let orphan = machine.orphans.remove(at);
                    self.oracle.adopted(key, orphan.owner, owner);
                    self.adopted += 1;
                }
                (user.state, user.lock, user.mode) = (UserState::Holding, Some(grant.lock), Some(grant.mode));
                user.scope = Some(grant.scope);
                verdict = self.oracle.granted(self.now, key, &grant);
            }
            UserEffect::Refused { mode, .. } if user.state == UserState::Converting => {
                (user.state, user.mode) = (UserState::Holding, mode);
                self.oracle.refused(key, owner);
            }
            UserEffect::Refused { .. } if user.adopts => {
                return Err(format!("an orphan is lost: {user:?} is told {output:?}"));
            }
            _ => user.return_to_parent(),
        }
        self.log(format!("{node} told {output:?}"));
        let pause = 1 + self.prng.below(1_500);
        self.later(pause, SimEvent::UserStep { node, user: at });
        verdict
    }

    fn masters(&self) -> Result<(), String> {
        let serving = self.machines.iter().filter(|(_, machine)| machine.runs && !machine.is_cut);
        let mut masters: Vec<_> = serving
            .flat_map(|(id, machine)| machine.node.mastered().map(|key| (machine.node.era(), key, *id)))
            .collect();
        masters.sort_unstable();
        self.oracle.masters(&masters)
    }
}
