//! The simulated cluster: machines, their network, and the oracles that check their output.
//!
//! Invariant: the same seed gives the same run, with or without tracing. The run stops at the first violation.

mod event;
mod inspection;
mod lifecycle;
mod machine;
mod programs;
mod wake_flag;

use crate::users::Workload;
use crate::{locks, views};
use base::{Epoch, Incarnation, NodeId, Prng, Time};
use dlm::{Effect, Key};
use event::SimEvent;
use fabric::sim::{FaultSettings, Network};
use inspection::Trace;
use machine::{Machine, address, row};
use membership::table::{self, rules};
use membership::{Heartbeat, Timings};
use simkit::event_queue::EventQueue;
use simkit::network::{CutLinks, NetworkFaults};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

pub const MS: Duration = Duration::from_millis(1);
/// How long a node's in-flight I/O can reach storage after it is declared DOWN, in nanoseconds. Lock managers assume a little
/// more, because clocks drift.
pub const IN_FLIGHT_IO: u64 = 960_000_000;
/// A lock request made up to this many nanoseconds later than another may still be queued ahead of it.
pub const REORDER_WINDOW: u64 = 4_000_000_000;
/// The delay of a call that is due immediately.
const AT_ONCE: Duration = Duration::from_micros(10);
/// The maximum number of steps without time advancing.
const STEPS_MAX: u32 = 10_000;

/// A bug injected at the interface between correct components.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum InjectedBug {
    #[default]
    Nothing,
    /// Lock masters regrant a lock that guards storage as soon as its holder is DOWN.
    RegrantsAtOnce,
    /// Leases last longer than the master waits before it declares a node DOWN.
    LeaseOutlasts,
    /// A restarted daemon does not wait for its programs to declare their locks.
    ForgetsPrograms,
}

/// A node, its lock manager's era (the last epoch in which an incarnation began or ended), and the lock trees that it claims to master.
type MasterClaims = (NodeId, (Epoch, Vec<Key>));

/// The simulation's parameters.
#[derive(Clone, Debug)]
pub struct SimConfig {
    /// The number of nodes. With `None` the seed chooses three to five.
    pub nodes: Option<u32>,
    /// The number of programs per node.
    pub programs: u64,
    pub habit: Workload,
    /// The number of lock resources.
    pub keys: u64,
    pub fencing: bool,
    pub bug: InjectedBug,
}

impl Default for SimConfig {
    fn default() -> SimConfig {
        SimConfig {
            nodes: None,
            programs: 3,
            habit: Workload::One,
            keys: 6,
            fencing: false,
            bug: InjectedBug::Nothing,
        }
    }
}

/// The whole simulated cluster.
pub struct World {
    pub now: Time,
    pub prng: Prng,
    pub plan: SimConfig,
    /// The faults of UDP heartbeats. All other messages use the fabric's simulated network.
    pub heartbeat_faults: NetworkFaults,
    /// The maximum disk latency in microseconds.
    pub disk_us_max: u64,
    pub locks: locks::Oracle,
    pub views: views::Oracle,
    /// The first invariant violation.
    pub fault: Option<String>,
    /// The number of locks declared to restarted daemons.
    pub declared: u64,
    /// Once set, programs start no new work.
    pub is_over: bool,
    /// When the faults stopped.
    pub faults_ended: Time,
    machines: BTreeMap<u32, Machine>,
    network: Network,
    cuts: CutLinks,
    queue: EventQueue<SimEvent>,
    woken: Arc<AtomicBool>,
    reply_sender: UnboundedSender<Effect>,
    replies: UnboundedReceiver<Effect>,
    /// The newest epoch that any node has published.
    newest: u64,
    /// The incarnation of each live node in that epoch.
    lives: BTreeMap<u32, u64>,
    masters: Vec<MasterClaims>,
    last_incarnation: u64,
    last_tag: u64,
    history: Option<Trace>,
}

impl World {
    /// Starts machines that are already in the table. Node 1 founded the cluster.
    pub fn new(seed: u64, plan: SimConfig, is_traced: bool) -> World {
        let size = plan.nodes.unwrap_or([3, 3, 4, 5][(seed % 4) as usize]);
        let mut view = table::initial_view("blue", &row(1), 16_384);
        for id in 2..=size {
            rules::join(&mut view, &row(id)).expect("there is room");
        }
        let mut prng = Prng::new(seed);
        let machines = (1..=size).map(|id| (id, Machine::new(id, &view, &mut prng))).collect();
        let (reply_sender, replies) = unbounded_channel();
        let mut world = World {
            now: Time(0),
            network: Network::new(prng.next_u64(), World::no_faults()),
            prng,
            plan,
            heartbeat_faults: NetworkFaults::default(),
            disk_us_max: 2_000,
            locks: locks::Oracle::default(),
            views: views::Oracle::default(),
            fault: None,
            declared: 0,
            is_over: false,
            faults_ended: Time(0),
            machines,
            cuts: CutLinks::default(),
            queue: EventQueue::default(),
            woken: Arc::default(),
            reply_sender,
            replies,
            newest: 0,
            lives: BTreeMap::new(),
            masters: Vec::new(),
            last_incarnation: 10,
            last_tag: 0,
            history: is_traced.then(Trace::default),
        };
        (1..=size).for_each(|id| world.start_node(id, 0));
        world
    }

    /// The network without faults.
    pub fn no_faults() -> FaultSettings {
        let (latency_min, latency_max) = (Duration::from_micros(50), Duration::from_micros(500));
        FaultSettings {
            latency_min,
            latency_max,
            silence: Duration::from_secs(4),
            ..FaultSettings::default()
        }
    }

    /// Sets the fabric's faults from now on.
    pub fn set_faults(&mut self, faults: FaultSettings) {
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
                self.record_violation("it goes round and round".into());
            }
        }
        self.fault.is_none() && done(self)
    }

    /// Runs the network until the next event or wake-up, and handles it.
    fn step(&mut self, end: Time) {
        let until = self.queue.next_time().map_or(end, |at| at.min(end));
        let (rung, told) = (&self.woken, &self.replies);
        self.network.run_until(until, || rung.load(Relaxed) || !told.is_empty());
        self.now = self.network.now();
        self.handle_replies();
        self.schedule_wakeups();
        while let Some(what) = self.queue.take_due(self.now) {
            let paused =
                what.node().and_then(|node| self.machines.get_mut(&node)).filter(|one| one.is_paused());
            match paused {
                Some(machine) => machine.deferred.push(what),
                None => self.dispatch(what),
            }
            self.handle_replies();
        }
        self.check_lock_masters();
    }

    /// Schedules a call for every component that was woken. A paused node's calls run when it resumes.
    fn schedule_wakeups(&mut self) {
        if !self.woken.swap(false, Relaxed) {
            return;
        }
        let mut callers = Vec::new();
        for (&node, machine) in &self.machines {
            let Some(daemon) = &machine.daemon else { continue };
            let run = machine.run;
            callers.extend(daemon.turn_flag.take().then_some(SimEvent::Turn { node, run }));
            callers.extend(daemon.tick_flag.take().then_some(SimEvent::Tick { node, run }));
        }
        callers.into_iter().for_each(|what| self.queue.schedule(self.now, what));
    }

    fn dispatch(&mut self, what: SimEvent) {
        let runs = |world: &World, node: u32, run: u64| world.machines[&node].run == run;
        match what {
            SimEvent::Turn { node, run } if runs(self, node, run) => self.turn(node),
            SimEvent::Tick { node, run } if runs(self, node, run) => self.tick(node),
            SimEvent::Listen { node, run } if runs(self, node, run) => {
                let heartbeats = std::mem::take(&mut self.machine(node).inbox);
                if let Some(daemon) = &self.machine(node).daemon {
                    daemon.driven.hear(heartbeats);
                }
                self.schedule_in(Timings::default().tick, SimEvent::Listen { node, run });
            }
            SimEvent::Disk { node, run } if runs(self, node, run) => self.write(node),
            SimEvent::HeartbeatDue { node, life: incarnation } => self.send_heartbeat(node, incarnation),
            SimEvent::Datagram { to, beat: heartbeat } => self.machine(to).inbox.push(heartbeat),
            SimEvent::ProgramStep { node, life: incarnation, holder } => {
                self.step_program(node, incarnation, holder)
            }
            SimEvent::Cancels { node, life: incarnation, tag } => self.cancel(node, incarnation, tag),
            SimEvent::Declares { node, run, holder } if runs(self, node, run) => self.declare(node, holder),
            SimEvent::AllDeclared { node, run } if runs(self, node, run) => self.all_declared(node),
            SimEvent::Fenced { by, run, node, life: incarnation } if runs(self, by, run) => {
                self.fenced(by, node, incarnation)
            }
            SimEvent::Resume { node } => self.resume(node),
            SimEvent::StartDaemon { node } => self.begin_daemon(node),
            SimEvent::StartNode { node } => self.begin_node(node),
            _ => {}
        }
    }

    fn tick(&mut self, node: u32) {
        let now = self.now;
        let machine = self.machine(node);
        let (clock, run) = (machine.clock, machine.run);
        let Some(daemon) = &mut machine.daemon else { return };
        let Some(due) = daemon.locks.tick() else { return };
        let (due, spins) = (clock.global_time(due), daemon.tick_spins.note(clock.global_time(due) <= now));
        let due = due.max(now + AT_ONCE);
        if daemon.tick_at.is_none_or(|at| at <= now || due < at) {
            daemon.tick_at = Some(due);
            self.queue.schedule(due, SimEvent::Tick { node, run });
        }
        if spins {
            self.record_violation(format!("the lock manager of node {node} never sleeps"));
        }
    }

    fn write(&mut self, node: u32) {
        let Some(daemon) = &mut self.machine(node).daemon else { return };
        daemon.is_writing = false;
        if let Err(error) = daemon.driven.write() {
            self.record_violation(format!("the disk of node {node} fails: {error}"));
        }
    }

    fn send_heartbeat(&mut self, node: u32, incarnation: u64) {
        let now = self.now;
        let machine = self.machine(node);
        if !machine.is_alive || machine.incarnation != incarnation {
            return;
        }
        let turn = machine.schedule.next(now);
        let targets = machine.targets.as_ref().map(|aim| aim.listeners[turn].to_vec()).unwrap_or_default();
        machine.sequence += 1;
        let heartbeat = Heartbeat {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            sequence: machine.sequence,
        };
        let due = machine.schedule.due().unwrap_or(now).max(now + MS).min(now + MS * 25);
        for NodeId(to) in targets {
            for _ in 0..self.heartbeat_faults.copies(&self.cuts, &mut self.prng, node, to) {
                let delay = self.heartbeat_faults.delay(&mut self.prng);
                self.schedule_in(delay, SimEvent::Datagram { to, beat: heartbeat });
            }
        }
        self.schedule_in(due.since(now), SimEvent::HeartbeatDue { node, life: incarnation });
    }

    /// Passes each node's claimed lock trees to the oracle.
    fn check_lock_masters(&mut self) {
        let daemons =
            self.machines.iter().filter_map(|(&node, machine)| Some((node, machine.daemon.as_ref()?)));
        let masters: Vec<MasterClaims> =
            daemons.map(|(node, daemon)| (NodeId(node), daemon.locks.mastered())).collect();
        if masters != self.masters {
            // A tree may have moved between nodes since the last check.
            self.machines.keys().for_each(|&node| self.locks.clear_masters(NodeId(node)));
            for (node, (era, trees)) in &masters {
                if let Err(why) = self.locks.masters(*node, *era, trees.iter().copied()) {
                    self.record_violation(why);
                }
            }
            self.masters = masters;
        }
        if let Some(why) = self.views.faults.pop() {
            self.record_violation(why);
        }
    }

    /// Pauses a whole node for `ms`, as by SIGSTOP.
    pub fn pause(&mut self, node: u32, ms: u32) {
        self.note(|| format!("{node}: rests for {ms} ms"));
        let until = self.now + MS * ms;
        self.machine(node).paused_until = Some(until);
        self.network.pause(address(node), until);
        self.schedule_in(MS * ms, SimEvent::Resume { node });
    }

    /// Stops a node's messages for `ms`. Its heartbeats continue, so it becomes STALLED.
    pub fn pause_fabric(&mut self, node: u32, ms: u32) {
        self.note(|| format!("{node}: its fabric pauses for {ms} ms"));
        self.network.pause(address(node), self.now + MS * ms);
    }

    /// Ends a pause, unless another has started, and runs the deferred events in order.
    fn resume(&mut self, node: u32) {
        let now = self.now;
        let machine = self.machine(node);
        if machine.paused_until.is_none_or(|until| until > now) {
            return;
        }
        machine.paused_until = None;
        for what in std::mem::take(&mut machine.deferred) {
            self.dispatch(what);
            self.handle_replies();
        }
    }

    /// Cuts or heals one direction of a link.
    pub fn set_direction(&mut self, from: u32, to: u32, is_cut: bool) {
        self.note(|| format!("from {from} to {to}: {}", if is_cut { "cut" } else { "healed" }));
        self.cuts.set_direction(from, to, is_cut, self.now);
        self.network.set_way(address(from), address(to), !is_cut);
    }

    /// Cuts a node off, or reconnects it.
    pub fn isolate(&mut self, node: u32, is_cut: bool) {
        for other in (1..=self.size()).filter(|other| *other != node) {
            self.set_direction(node, other, is_cut);
            self.set_direction(other, node, is_cut);
        }
    }

    fn machine(&mut self, node: u32) -> &mut Machine {
        self.machines.get_mut(&node).expect("there is such a machine")
    }

    fn schedule_in(&mut self, after: Duration, what: SimEvent) {
        self.queue.schedule(self.now + after, what);
    }

    fn record_violation(&mut self, why: String) {
        self.note(|| format!("WRONG: {why}"));
        self.fault.get_or_insert(why);
    }
}

impl Drop for World {
    /// Stops all daemons, because pending calls keep their endpoints and descriptors alive, and a test creates thousands of worlds.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.machines.values_mut().for_each(|machine| machine.stop(&self.network, false, &mut self.prng));
        }
    }
}
