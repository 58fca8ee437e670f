//! Runs the planner, the users' changes and the nodes' duties against a model of membership, with partitions, pauses and crashes.
//!
//! Two planners work at once, each from records and views that may be long outdated, and transactions arrive late or never.

use crate::change::{self, Caller};
use crate::model::{Duty, Offer, Phase, RecordId, State};
use crate::plan::plan;
use crate::situation::Situation;
use crate::status::status;
use crate::wire::{Action, Control, Define, Move, ServiceState};
use crate::{Definition, Program};
use base::{NodeId, Prng};
use membership::{Node, NodeState, View};
use records::{Records, Transaction};
use std::collections::BTreeMap;
use std::rc::Rc;

const NODES: usize = 4;
/// Times are in ticks.
const LEASE: u64 = 8;
const STALLED_AFTER: u64 = 2;
const DOWN_AFTER: u64 = 12;
const FAULTY_UNTIL: u64 = 400;
const END: u64 = 600;
const PERIOD: u64 = 25;
const ROOT: Caller = Caller { uid: 0, gid: 0, is_administrator: true };
const NAMES: [&str; 6] = ["single", "second", "fenced", "pair", "all", "cron"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Canary {
    /// The planner takes a STALLED node, whose lease may not have ended, for DOWN.
    StartsBeforeLeaseEnds,
    /// The planner takes a DOWN node for FENCED.
    IgnoresFencing,
    /// An agent starts an instance on a node that is frozen already.
    StartsWithoutLease,
}

struct Process {
    service: String,
    phase: Phase,
    is_frozen: bool,
}

#[derive(Default)]
struct Machine {
    incarnation: u64,
    heard_at: u64,
    lease_until: u64,
    cut_until: u64,
    off_until: u64,
    paused_until: u64,
    daemon_paused_until: u64,
    /// The agent's copy of the records.
    copy: Option<Rc<State>>,
    processes: BTreeMap<RecordId, Process>,
}

struct World {
    random: Prng,
    canary: Option<Canary>,
    now: u64,
    records: Records,
    state: Rc<State>,
    view: View,
    machines: Vec<Machine>,
    planners: [(Rc<State>, View); 2],
    in_flight: Vec<(u64, Transaction)>,
    /// The time, node and service of each start.
    starts: Vec<(u64, usize, String)>,
}

fn calendar(_: &str, after: u64) -> Option<u64> {
    Some((after / PERIOD + 1) * PERIOD)
}

impl World {
    fn new(seed: u64, canary: Option<Canary>) -> World {
        let node = |id| Node { id, name: format!("n{id}"), incarnation: 1, ..Node::default() };
        let view =
            View { nodes: (1..=NODES as u32).map(node).collect(), last_id: NODES as u32, ..View::default() };
        let state = Rc::new(State::decode(&Records::default()));
        let mut world = World {
            random: Prng::new(seed),
            canary,
            now: 0,
            records: Records::default(),
            planners: [(state.clone(), view.clone()), (state.clone(), view.clone())],
            state,
            view,
            machines: (0..NODES).map(|_| Machine { incarnation: 1, ..Machine::default() }).collect(),
            in_flight: Vec::new(),
            starts: Vec::new(),
        };
        let once = || Definition::new(Program::new(vec!["x".into()]));
        let definitions = [
            once(),
            Definition { after: vec!["single".into()], ..once() },
            Definition { fenced: true, ..once() },
            Definition { replicas: Some(2), ..once() },
            Definition { replicas: None, ..once() },
            Definition::new(Program { cron: Some("* * * * *".into()), ..once().program }),
        ];
        let services = NAMES.map(String::from).into_iter().zip(definitions).collect();
        let transaction =
            change::define(&world.situation(), ROOT, &Define { services, may_replace: false }, 0);
        world.in_flight.push((0, transaction.unwrap()));
        world
    }

    fn situation(&self) -> Situation<'_> {
        Situation::new(&self.state, &self.view)
    }

    fn is_faulty(&self) -> bool {
        self.now < FAULTY_UNTIL
    }

    fn send(&mut self, transaction: Transaction) {
        let delay = if self.is_faulty() && self.random.one_in(8) { self.random.below(60) } else { 0 };
        if !(self.is_faulty() && self.random.one_in(20)) {
            self.in_flight.push((self.now + delay, transaction));
        }
    }

    fn deliver(&mut self) {
        for (_, transaction) in self.in_flight.extract_if(.., |(due, _)| *due <= self.now) {
            let _ = self.records.commit(&transaction);
        }
        if self.records.revision() > self.state.revision {
            self.state = Rc::new(State::decode(&self.records));
        }
    }

    fn inject_fault(&mut self) {
        let (index, until) = (self.random.below(NODES as u64) as usize, self.now + 1 + self.random.below(40));
        let (machine, name) = (&mut self.machines[index], NAMES[self.random.below(6) as usize].to_owned());
        match self.random.below(40) {
            0 | 1 => machine.cut_until = until,
            2 => machine.paused_until = until,
            3 | 4 => machine.daemon_paused_until = until,
            5 => (machine.copy, machine.daemon_paused_until) = (None, self.now + 2),
            6 => {
                (machine.off_until, machine.copy, machine.incarnation) =
                    (until, None, machine.incarnation + 1);
                machine.processes.clear();
            }
            7 => self.view.nodes[index].drained = self.random.one_in(3),
            8 | 9 => {
                let action = [Action::Stop, Action::Start, Action::Restart][self.random.below(3) as usize];
                self.control(vec![name], action);
            }
            10 | 11 => {
                let request = Move { name, from: None, to: Some(index as u32 + 1) };
                change::relocate(&self.situation(), ROOT, &request)
                    .into_iter()
                    .for_each(|each| self.send(each));
            }
            12 => self.control(vec!["fenced".into()], Action::Remove),
            13..=20 => self.add_fenced(),
            _ => {}
        }
    }

    /// Adds the fenced service again, if it was removed.
    fn add_fenced(&mut self) {
        let definition = Definition { fenced: true, ..Definition::new(Program::new(vec!["x".into()])) };
        let request = Define { services: [("fenced".into(), definition)].into(), may_replace: false };
        change::define(&self.situation(), ROOT, &request, self.now)
            .into_iter()
            .for_each(|each| self.send(each));
    }

    fn control(&mut self, names: Vec<String>, action: Action) {
        let request = Control { names, action: action.into() };
        change::control(&self.situation(), ROOT, &request, self.now)
            .into_iter()
            .for_each(|each| self.send(each));
    }

    /// Leases, failure detection, fencing and rejoining.
    fn run_membership(&mut self) {
        let now = self.now;
        for (machine, row) in self.machines.iter_mut().zip(&mut self.view.nodes) {
            let is_heard = now >= machine.cut_until.max(machine.off_until).max(machine.paused_until);
            if is_heard && !row.is_alive() {
                machine.processes.clear();
                machine.incarnation = machine.incarnation.max(row.incarnation + 1);
                row.incarnation = machine.incarnation;
            }
            if is_heard && row.incarnation == machine.incarnation {
                (machine.heard_at, machine.lease_until) = (now, now + LEASE);
                row.set_state(if now < machine.daemon_paused_until {
                    NodeState::Stalled
                } else {
                    NodeState::Up
                });
            } else if row.state() == NodeState::Down && self.random.one_in(15) {
                (machine.copy, machine.incarnation) = (None, machine.incarnation + 1);
                machine.processes.clear();
                row.set_state(NodeState::Fenced);
            } else if row.is_alive() && now >= machine.heard_at + STALLED_AFTER {
                row.set_state(if now >= machine.heard_at + DOWN_AFTER {
                    NodeState::Down
                } else {
                    NodeState::Stalled
                });
            }
        }
    }

    fn run_planner(&mut self, index: usize) {
        let lag = if self.is_faulty() { [2, 30][index] } else { 1 };
        if self.random.one_in(lag) {
            self.planners[index].0 = self.state.clone();
        }
        if self.random.one_in(lag) {
            let mut view = self.view.clone();
            for node in &mut view.nodes {
                match (self.canary, node.state()) {
                    (Some(Canary::StartsBeforeLeaseEnds), NodeState::Stalled) => {
                        node.set_state(NodeState::Down)
                    }
                    (Some(Canary::IgnoresFencing), NodeState::Down) => node.set_state(NodeState::Fenced),
                    _ => {}
                }
            }
            self.planners[index].1 = view;
        }
        if self.random.one_in(2) {
            let (state, view) = &self.planners[index];
            plan(state, view, self.now, calendar).transactions.into_iter().for_each(|each| self.send(each));
        }
    }

    fn run_machine(&mut self, index: usize) {
        let (now, node, machine) = (self.now, NodeId(index as u32 + 1), &mut self.machines[index]);
        // A machine that resumes runs for a tick before it notices the end of its lease.
        if now <= machine.paused_until || now < machine.off_until {
            return;
        }
        let has_lease = now < machine.lease_until;
        if has_lease || now == machine.lease_until.max(machine.paused_until + 1) {
            machine.processes.values_mut().for_each(|process| process.is_frozen = !has_lease);
        }
        for process in machine.processes.values_mut().filter(|process| !process.is_frozen) {
            match process.phase {
                Phase::Starting if self.random.one_in(2) => process.phase = Phase::Running,
                Phase::Running if process.service == "cron" && self.random.one_in(9) => {
                    process.phase = Phase::Ended
                }
                Phase::Stopping if self.random.one_in(4) => process.phase = Phase::Ended,
                _ => {}
            }
        }
        if now < machine.daemon_paused_until {
            return;
        }
        let (is_connected, mut transactions) = (now >= machine.cut_until, Vec::new());
        if let Some(copy) = machine.copy.clone() {
            if copy.offer(node, machine.incarnation).is_none() {
                let mut transaction = Transaction::default();
                copy.put_offer(
                    &mut transaction,
                    node,
                    &Offer {
                        incarnation: machine.incarnation,
                        is_leaving: false,
                        knows_types: true,
                        halts_all: false,
                    },
                );
                transactions.push(transaction);
            }
            for (entry, instance) in
                copy.entries.values().flat_map(|entry| entry.instances.iter().map(move |each| (entry, each)))
            {
                let Some(duty) = entry.duty(instance, node, machine.incarnation) else { continue };
                let may_start = has_lease || self.canary == Some(Canary::StartsWithoutLease);
                if !machine.processes.contains_key(&instance.id) && duty != Duty::Wait && may_start {
                    let phase = if duty == Duty::Run { Phase::Starting } else { Phase::Ended };
                    machine.processes.insert(
                        instance.id,
                        Process { service: entry.name.clone(), phase, is_frozen: false },
                    );
                    self.starts.push((now, index, entry.name.clone()));
                }
                let Some(process) = machine.processes.get_mut(&instance.id) else { continue };
                if duty == Duty::Stop && process.phase != Phase::Ended {
                    process.phase = Phase::Stopping;
                }
                if instance.report.phase() != process.phase {
                    let mut transaction = Transaction::default();
                    instance.update(&mut transaction, |instance| instance.report.set_phase(process.phase));
                    transactions.push(transaction);
                }
            }
        }
        if is_connected {
            machine.copy = Some(self.state.clone());
            transactions.into_iter().for_each(|each| self.send(each));
        }
    }

    /// The nodes on which a service executes now.
    fn executing(&self, name: &str) -> Vec<usize> {
        let is_checked = |machine: &Machine| {
            self.now > machine.paused_until || self.now == machine.paused_until && name == "fenced"
        };
        let machines = self.machines.iter().enumerate().filter(|(_, machine)| is_checked(machine));
        let executes = |process: &&Process| {
            process.service == name && !process.is_frozen && process.phase != Phase::Ended
        };
        machines
            .flat_map(|(index, machine)| machine.processes.values().filter(executes).map(move |_| index))
            .collect()
    }

    fn run(&mut self) -> Result<(), String> {
        for now in 1..=END {
            self.now = now;
            self.deliver();
            if self.is_faulty() {
                self.inject_fault();
            } else if now == FAULTY_UNTIL + 70 {
                self.view.nodes.iter_mut().for_each(|node| node.drained = false);
                NAMES.into_iter().for_each(|name| self.control(vec![name.into()], Action::Start));
            } else {
                self.add_fenced();
            }
            self.run_membership();
            (0..2).for_each(|index| self.run_planner(index));
            (0..NODES).for_each(|index| self.run_machine(index));
            for (name, most) in NAMES.into_iter().zip([1, 1, 1, 2, NODES, 1]) {
                let nodes = self.executing(name);
                if nodes.len() > most || nodes.windows(2).any(|pair| pair[0] == pair[1]) {
                    return Err(format!("{name} runs twice at {now}, on {nodes:?}"));
                }
            }
        }
        let situation = self.situation();
        for (name, count) in NAMES.into_iter().zip([1, 1, 1, 2, NODES]) {
            let status = status(&situation, &self.state.entries[name], END, calendar);
            if status.state() != ServiceState::Running || self.executing(name).len() != count {
                return Err(format!("no recovery: {status:?}"));
            }
        }
        let runs =
            self.starts.iter().filter(|(at, _, name)| name == "cron" && *at > END - 4 * PERIOD).count();
        if (1..=5).contains(&runs) { Ok(()) } else { Err(format!("{runs} scheduled runs in four periods")) }
    }
}

#[test]
fn no_service_runs_twice_and_all_recover() {
    for seed in simkit::seeds::sweep("KEEPALIVE", 0, 60) {
        assert_eq!(World::new(seed, None).run(), Ok(()));
    }
}

#[test]
fn a_seed_gives_the_same_run() {
    let [first, second] = [7, 7].map(|seed| {
        let mut world = World::new(seed, None);
        world.run().unwrap();
        world.starts
    });
    assert!(first == second && first.len() > 30, "{first:?}");
}

#[test]
fn each_canary_is_caught() {
    for canary in [Canary::StartsBeforeLeaseEnds, Canary::IgnoresFencing, Canary::StartsWithoutLease] {
        let is_caught =
            |seed| World::new(seed, Some(canary)).run().is_err_and(|why| why.contains("runs twice"));
        let seed = (0..200).find(|seed| is_caught(*seed));
        println!("{canary:?} is caught by seed {seed:?}");
        assert!(seed.is_some(), "{canary:?}");
    }
}
