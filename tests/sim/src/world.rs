//! The simulated cluster: machines, their network, and the oracles that check their output.
//!
//! Invariant: the same seed gives the same run, with or without tracing. The run stops at the first violation.

mod bell;
mod lives;
mod machine;
mod programs;
mod seen;
mod what;

use crate::agenda::Agenda;
use crate::air::{Air, Cuts};
use crate::ground::row;
use crate::users::Habit;
use crate::{Effect, Key, locks, views};
use base::{Epoch, Incarnation, NodeId, Prng, Time};
use fabric::sim::{Faults, Network};
use machine::{Machine, address};
use membership::table::{self, rules};
use membership::{Heartbeat, Timings};
use seen::History;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use what::What;

pub const MS: Duration = Duration::from_millis(1);
/// How long a node's in-flight I/O can reach storage after it is declared DOWN, in nanoseconds. Lock managers assume a little
/// more, because clocks drift.
pub const UNDER_WAY: u64 = 960_000_000;
/// The lease that the deadlock oracle assumes, in nanoseconds.
pub const LEASE: u64 = UNDER_WAY;
pub const PATIENCE: u64 = 1_000_000_000;
/// A request made up to this much later than another may still be ahead of it in a queue.
pub const OVERTAKES: u64 = 4_000_000_000;
/// The delay of a call that is due immediately.
const AT_ONCE: Duration = Duration::from_micros(10);
/// The maximum number of steps without time advancing.
const STEPS_MAX: u32 = 10_000;

/// A bug injected at the interface between correct components.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Wrong {
    #[default]
    Nothing,
    /// Lock masters regrant a lock that guards storage as soon as its holder is DOWN.
    GivesOnAtOnce,
    /// Leases last longer than the master waits before it declares a node DOWN.
    LeaseOutlasts,
    /// A restarted daemon does not wait for its programs to declare their locks.
    ForgetsPrograms,
}

/// A node, with the era and the lock trees that its lock manager claims to master.
type Mastered = (NodeId, (Epoch, Vec<Key>));

/// The simulation's parameters.
#[derive(Clone, Debug)]
pub struct Plan {
    /// `None` for three to five, chosen by the seed.
    pub nodes: Option<u32>,
    /// The number of programs per node.
    pub programs: u64,
    pub habit: Habit,
    /// The number of lock resources.
    pub keys: u64,
    pub fencing: bool,
    pub wrong: Wrong,
}

impl Default for Plan {
    fn default() -> Plan {
        Plan { nodes: None, programs: 3, habit: Habit::One, keys: 6, fencing: false, wrong: Wrong::Nothing }
    }
}

pub struct World {
    pub now: Time,
    pub prng: Prng,
    pub plan: Plan,
    /// The faults of UDP heartbeats. All other messages use the fabric's simulated network.
    pub air: Air,
    /// The maximum disk latency in microseconds.
    pub disk_us_max: u64,
    pub locks: locks::Oracle,
    pub views: views::Oracle,
    /// The first invariant violation.
    pub fault: Option<String>,
    /// The number of locks declared to restarted daemons.
    pub declared: u64,
    /// Programs start no new work.
    pub is_over: bool,
    /// When the faults stopped.
    pub peace: Time,
    machines: BTreeMap<u32, Machine>,
    network: Network,
    cuts: Cuts,
    agenda: Agenda<What>,
    rung: Arc<AtomicBool>,
    teller: UnboundedSender<Effect>,
    told: UnboundedReceiver<Effect>,
    /// The newest epoch that any node has published. The next field has its live incarnations.
    newest: u64,
    lives: BTreeMap<u32, u64>,
    masters: Vec<Mastered>,
    last_life: u64,
    last_tag: u64,
    history: Option<History>,
}

impl World {
    /// Starts machines that are already in the table. The first created the cluster.
    pub fn new(seed: u64, plan: Plan, is_told: bool) -> World {
        let size = plan.nodes.unwrap_or([3, 3, 4, 5][(seed % 4) as usize]);
        let mut view = table::founded("blue", &row(1), 16_384);
        for id in 2..=size {
            rules::join(&mut view, &row(id)).expect("there is room");
        }
        let mut prng = Prng::new(seed);
        let machines = (1..=size).map(|id| (id, Machine::new(id, &view, &mut prng))).collect();
        let (teller, told) = unbounded_channel();
        let mut world = World {
            now: Time(0),
            network: Network::new(prng.next_u64(), World::calm()),
            prng,
            plan,
            air: Air::default(),
            disk_us_max: 2_000,
            locks: locks::Oracle::default(),
            views: views::Oracle::default(),
            fault: None,
            declared: 0,
            is_over: false,
            peace: Time(0),
            machines,
            cuts: Cuts::default(),
            agenda: Agenda::new(),
            rung: Arc::default(),
            teller,
            told,
            newest: 0,
            lives: BTreeMap::new(),
            masters: Vec::new(),
            last_life: 10,
            last_tag: 0,
            history: is_told.then(History::default),
        };
        (1..=size).for_each(|id| world.start_node(id, 0));
        world
    }

    /// The network without faults.
    pub fn calm() -> Faults {
        let (latency_min, latency_max) = (Duration::from_micros(50), Duration::from_micros(500));
        Faults { latency_min, latency_max, silence: Duration::from_secs(4), ..Faults::default() }
    }

    /// Sets the fabric's faults from now on.
    pub fn set_faults(&mut self, faults: Faults) {
        self.network.set_faults(faults);
    }

    pub fn size(&self) -> u32 {
        self.machines.len() as u32
    }

    /// Runs for `ms` of virtual time.
    pub fn run(&mut self, ms: u32) {
        self.run_until(ms, |_| false);
    }

    /// Runs until `done` holds, for at most `ms`. Returns whether it held.
    pub fn run_until(&mut self, ms: u32, done: impl Fn(&World) -> bool) -> bool {
        let end = self.now + MS * ms;
        let mut steps = 0;
        while self.now < end && self.fault.is_none() {
            if done(self) {
                return true;
            }
            let before = self.now;
            self.step(end);
            steps = if self.now == before { steps + 1 } else { 0 };
            if steps > STEPS_MAX {
                self.complain("it goes round and round".into());
            }
        }
        self.fault.is_none() && done(self)
    }

    /// Runs the network until the next event or wake-up, and handles it.
    fn step(&mut self, end: Time) {
        let until = self.agenda.next_time().map_or(end, |at| at.min(end));
        let (rung, told) = (&self.rung, &self.told);
        self.network.run_until(until, || rung.load(Relaxed) || !told.is_empty());
        self.now = self.network.now();
        self.hear_all();
        self.answer_bells();
        while let Some(what) = self.agenda.take_due(self.now) {
            let paused =
                what.node().and_then(|node| self.machines.get_mut(&node)).filter(|one| one.is_paused());
            match paused {
                Some(machine) => machine.put_off.push(what),
                None => self.happen(what),
            }
            self.hear_all();
        }
        self.look_at_masters();
    }

    /// Schedules a call for every component that was woken. A paused node's calls run when it resumes.
    fn answer_bells(&mut self) {
        if !self.rung.swap(false, Relaxed) {
            return;
        }
        let mut callers = Vec::new();
        for (&node, machine) in &self.machines {
            let Some(daemon) = &machine.daemon else { continue };
            let run = machine.run;
            callers.extend(daemon.turn_bell.take().then_some(What::Turn { node, run }));
            callers.extend(daemon.tick_bell.take().then_some(What::Tick { node, run }));
        }
        callers.into_iter().for_each(|what| self.agenda.plan(self.now, what));
    }

    fn happen(&mut self, what: What) {
        let runs = |world: &World, node: u32, run: u64| world.machines[&node].run == run;
        match what {
            What::Turn { node, run } if runs(self, node, run) => self.turn(node),
            What::Tick { node, run } if runs(self, node, run) => self.tick(node),
            What::Listen { node, run } if runs(self, node, run) => {
                let beats = std::mem::take(&mut self.machine(node).inbox);
                if let Some(daemon) = &self.machine(node).daemon {
                    daemon.driven.hear(beats);
                }
                self.plan_in(Timings::default().tick, What::Listen { node, run });
            }
            What::Disk { node, run } if runs(self, node, run) => self.write(node),
            What::Beat { node, life } => self.beat(node, life),
            What::Datagram { to, beat } => self.machine(to).inbox.push(beat),
            What::Acts { node, life, holder } => self.act(node, life, holder),
            What::Cancels { node, life, tag } => self.cancel(node, life, tag),
            What::Declares { node, run, holder } if runs(self, node, run) => self.declare(node, holder),
            What::AllDeclared { node, run } if runs(self, node, run) => self.all_declared(node),
            What::Fenced { by, run, node, life } if runs(self, by, run) => self.fenced(by, node, life),
            What::GoesOn { node } => self.go_on(node),
            What::StartDaemon { node } => self.begin_daemon(node),
            What::StartNode { node } => self.begin_node(node),
            _ => {}
        }
    }

    fn tick(&mut self, node: u32) {
        let now = self.now;
        let machine = self.machine(node);
        let (clock, run) = (machine.clock, machine.run);
        let Some(daemon) = &mut machine.daemon else { return };
        let Some(due) = daemon.locks.tick() else { return };
        let (due, hurries) = (clock.truly(due), daemon.hurry.note(clock.truly(due) <= now));
        let due = due.max(now + AT_ONCE);
        if daemon.tick_at.is_none_or(|at| at <= now || due < at) {
            daemon.tick_at = Some(due);
            self.agenda.plan(due, What::Tick { node, run });
        }
        if hurries {
            self.complain(format!("the lock manager of node {node} never sleeps"));
        }
    }

    fn write(&mut self, node: u32) {
        let Some(daemon) = &mut self.machine(node).daemon else { return };
        daemon.is_writing = false;
        if let Err(error) = daemon.driven.write() {
            self.complain(format!("the disk of node {node} fails: {error}"));
        }
    }

    fn beat(&mut self, node: u32, life: u64) {
        let now = self.now;
        let machine = self.machine(node);
        if !machine.is_alive || machine.life != life {
            return;
        }
        let turn = machine.beats.next(now);
        let listeners = machine.aim.as_ref().map(|aim| aim.listeners[turn].to_vec()).unwrap_or_default();
        machine.sequence += 1;
        let beat =
            Heartbeat { node: NodeId(node), incarnation: Incarnation(life), sequence: machine.sequence };
        let due = machine.beats.due().unwrap_or(now).max(now + MS).min(now + MS * 25);
        for NodeId(to) in listeners {
            for _ in 0..self.air.copies(&self.cuts, &mut self.prng, node, to) {
                let delay = self.air.delay(&mut self.prng);
                self.plan_in(delay, What::Datagram { to, beat });
            }
        }
        self.plan_in(due.since(now), What::Beat { node, life });
    }

    /// Passes each node's claimed lock trees to the oracle.
    fn look_at_masters(&mut self) {
        let daemons =
            self.machines.iter().filter_map(|(&node, machine)| Some((node, machine.daemon.as_ref()?)));
        let masters: Vec<Mastered> =
            daemons.map(|(node, daemon)| (NodeId(node), daemon.locks.mastered())).collect();
        if masters != self.masters {
            // A tree may have moved between nodes since the last check.
            self.machines.keys().for_each(|&node| self.locks.masters_nothing(NodeId(node)));
            for (node, (era, trees)) in &masters {
                if let Err(why) = self.locks.masters(*node, *era, trees.iter().copied()) {
                    self.complain(why);
                }
            }
            self.masters = masters;
        }
        if let Some(why) = self.views.faults.pop() {
            self.complain(why);
        }
    }

    /// Pauses a whole node for `ms`, as by SIGSTOP.
    pub fn pause(&mut self, node: u32, ms: u32) {
        self.note(|| format!("{node}: rests for {ms} ms"));
        let until = self.now + MS * ms;
        self.machine(node).paused_until = Some(until);
        self.network.pause(address(node), until);
        self.plan_in(MS * ms, What::GoesOn { node });
    }

    /// Ends a pause, unless another has started, and runs the deferred events in order.
    fn go_on(&mut self, node: u32) {
        let now = self.now;
        let machine = self.machine(node);
        if machine.paused_until.is_none_or(|until| until > now) {
            return;
        }
        machine.paused_until = None;
        for what in std::mem::take(&mut machine.put_off) {
            self.happen(what);
            self.hear_all();
        }
    }

    /// Cuts or heals one direction of a link.
    pub fn set_way(&mut self, from: u32, to: u32, is_cut: bool) {
        self.note(|| format!("from {from} to {to}: {}", if is_cut { "cut" } else { "healed" }));
        self.cuts.set_way(from, to, is_cut, self.now);
        self.network.set_way(address(from), address(to), !is_cut);
    }

    /// Cuts a node off, or reconnects it.
    pub fn isolate(&mut self, node: u32, is_cut: bool) {
        for other in (1..=self.size()).filter(|other| *other != node) {
            self.set_way(node, other, is_cut);
            self.set_way(other, node, is_cut);
        }
    }

    fn machine(&mut self, node: u32) -> &mut Machine {
        self.machines.get_mut(&node).expect("there is such a machine")
    }

    fn plan_in(&mut self, after: Duration, what: What) {
        self.agenda.plan(self.now + after, what);
    }

    fn complain(&mut self, why: String) {
        self.note(|| format!("WRONG: {why}"));
        self.fault.get_or_insert(why);
    }
}

impl Drop for World {
    /// Pending calls keep their endpoints and descriptors alive, and a test creates thousands of worlds.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.machines.values_mut().for_each(|machine| machine.stop(&self.network, false, &mut self.prng));
        }
    }
}
