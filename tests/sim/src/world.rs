//! The world: machines, the network between them, and the oracles that look at all they say.
//!
//! Invariant: the same seed gives the same run, told or not. After a fault nothing more happens.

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
/// How long what a node had under way reaches storage after it was declared DOWN, nanoseconds. Lock managers reckon with a little more: clocks drift.
pub const UNDER_WAY: u64 = 960_000_000;
/// What [`crate::circles`] reckons with, nanoseconds.
pub const LEASE: u64 = UNDER_WAY;
pub const PATIENCE: u64 = 1_000_000_000;
/// Who asks so much later than another one may all the same be ahead of it in a queue.
pub const OVERTAKES: u64 = 4_000_000_000;
/// Who wants to be called at once is called after this.
const AT_ONCE: Duration = Duration::from_micros(10);
/// Steps of one moment at most.
const STEPS_MAX: u32 = 10_000;

/// A mistake that stands between right parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Wrong {
    #[default]
    Nothing,
    /// Lock masters give on what guards storage as soon as its holder is DOWN.
    GivesOnAtOnce,
    /// Nodes believe in their lease for longer than the master waits before it declares them DOWN.
    LeaseOutlasts,
    /// A daemon that is there again does not wait for what the programs of its node hold.
    ForgetsPrograms,
}

/// A node, and what its lock manager says that it is master of, in which era.
type Mastered = (NodeId, (Epoch, Vec<Key>));

/// What there is.
#[derive(Clone, Debug)]
pub struct Plan {
    /// `None`: as the seed wants it, three to five.
    pub nodes: Option<u32>,
    /// Programs of a node.
    pub programs: u64,
    pub habit: Habit,
    /// Resources.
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
    /// What heartbeats suffer. What else is said suffers what the network does.
    pub air: Air,
    /// The longest that a disk takes, microseconds.
    pub disk_us_max: u64,
    pub locks: locks::Oracle,
    pub views: views::Oracle,
    /// What was wrong first.
    pub fault: Option<String>,
    /// Locks that a new run of a daemon was told of.
    pub declared: u64,
    /// Programs begin nothing new.
    pub is_over: bool,
    /// Since when.
    pub peace: Time,
    machines: BTreeMap<u32, Machine>,
    network: Network,
    cuts: Cuts,
    agenda: Agenda<What>,
    rung: Arc<AtomicBool>,
    teller: UnboundedSender<Effect>,
    told: UnboundedReceiver<Effect>,
    /// The newest view that anybody has published, and who lives in it.
    newest: u64,
    lives: BTreeMap<u32, u64>,
    masters: Vec<Mastered>,
    last_life: u64,
    last_tag: u64,
    history: Option<History>,
}

impl World {
    /// Machines that are in the table and start now; the first has founded the cluster.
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

    /// How the fabric suffers from now on.
    pub fn set_faults(&mut self, faults: Faults) {
        self.network.set_faults(faults);
    }

    pub fn size(&self) -> u32 {
        self.machines.len() as u32
    }

    /// Lets `ms` pass.
    pub fn run(&mut self, ms: u32) {
        self.run_until(ms, |_| false);
    }

    /// Lets time pass until `done`, at most `ms`; false if it was never done.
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

    /// Until something has happened.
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

    /// Whoever has rung is called; if it is paused, when it goes on.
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

    /// Who says that it is master of which trees.
    fn look_at_masters(&mut self) {
        let daemons =
            self.machines.iter().filter_map(|(&node, machine)| Some((node, machine.daemon.as_ref()?)));
        let masters: Vec<Mastered> =
            daemons.map(|(node, daemon)| (NodeId(node), daemon.locks.mastered())).collect();
        if masters != self.masters {
            // A tree may have gone from one to the other since.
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

    /// SIGSTOP for everything of a node, for a while.
    pub fn pause(&mut self, node: u32, ms: u32) {
        self.note(|| format!("{node}: rests for {ms} ms"));
        let until = self.now + MS * ms;
        self.machine(node).paused_until = Some(until);
        self.network.pause(address(node), until);
        self.plan_in(MS * ms, What::GoesOn { node });
    }

    /// A pause is over, unless another one has begun: what it has put off happens now, in its order.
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

    /// Cuts one way, or heals it.
    pub fn set_way(&mut self, from: u32, to: u32, is_cut: bool) {
        self.note(|| format!("from {from} to {to}: {}", if is_cut { "cut" } else { "healed" }));
        self.cuts.set_way(from, to, is_cut, self.now);
        self.network.set_way(address(from), address(to), !is_cut);
    }

    /// Cuts a node off, or heals that.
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
    /// Calls that are under way hold their endpoints, and these their descriptors: a run has thousands of worlds.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.machines.values_mut().for_each(|machine| machine.stop(&self.network, false, &mut self.prng));
        }
    }
}
