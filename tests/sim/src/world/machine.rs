//! A simulated machine: its clock, its disk, its incarnation with the programs in it, and its daemon.
//!
//! Invariant: programs outlive their daemon, and only the disk outlives the incarnation.

use super::event::SimEvent;
use super::wake_flag::{SpinDetector, WakeFlag};
use super::{InjectedBug, SimConfig};
use crate::users::{GUARDED, User};
use base::{Incarnation, NodeId, Prng, Time};
use dlm::{Effect, Owner};
use fabric::sim::Network;
use fabric::{ClusterKey, Endpoint, Peer, Role};
use membership::observers::{HeartbeatSchedule, HeartbeatTargets, ObserverTimings};
use membership::{Clock, DrivenConfig, DrivenMembership, Heartbeat, Node, Table, Timings, View};
use replog::{DiskId, Member, Store, Voters};
use simkit::clock::DriftingClock;
use simkit::disk::SimDisk;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc::UnboundedSender;

/// The Raft log size that triggers a snapshot; small, so that snapshots occur.
const SNAPSHOT_AFTER_BYTES: usize = 3_000;
/// The lease that the lock managers assume; see `IN_FLIGHT_IO`.
const LEASE: Duration = Duration::from_millis(1_000);

/// A program that uses locks.
pub struct Program {
    pub user: User,
    /// The daemon instance that this program is connected to, as a value of `Machine::run`.
    pub run: u64,
}

/// The state of a running daemon.
pub struct Daemon {
    pub endpoint: Endpoint,
    pub driven: DrivenMembership<SimDisk>,
    pub membership: membership::Handle,
    pub locks: dlm::Handle,
    /// When membership and the lock manager are next due, apart from wake-ups.
    pub turn_at: Option<Time>,
    pub tick_at: Option<Time>,
    pub turn_flag: Arc<WakeFlag>,
    pub tick_flag: Arc<WakeFlag>,
    /// The spin detectors of the lock manager and of membership.
    pub tick_spins: SpinDetector,
    pub turn_spins: SpinDetector,
    pub is_writing: bool,
    /// The daemon's table as the oracle last saw it.
    pub table: Table,
}

pub struct Machine {
    pub id: u32,
    pub clock: DriftingClock,
    disk: Option<SimDisk>,
    disk_id: DiskId,
    saved: Arc<Mutex<Table>>,
    pub daemon: Option<Daemon>,
    /// The number of starts and exits of the daemon so far.
    pub run: u64,
    pub incarnation: u64,
    /// `ssi-init` is running.
    pub is_alive: bool,
    pub paused_until: Option<Time>,
    /// The events deferred by the pause.
    pub deferred: Vec<SimEvent>,
    pub schedule: HeartbeatSchedule,
    pub targets: Option<HeartbeatTargets>,
    pub sequence: u64,
    pub inbox: Vec<Heartbeat>,
    pub programs: Vec<Program>,
    last_holder: u64,
}

/// The address of a node's daemon, as in the cluster table.
pub fn address(node: u32) -> SocketAddr {
    row(node).control_address.parse().expect("a row has an address")
}

impl Machine {
    /// Creates a powered-off machine with a saved table and a Raft store. Node 1 is the only initial voter.
    pub fn new(id: u32, view: &View, prng: &mut Prng) -> Machine {
        let (mut disk, disk_id) = (SimDisk::default(), DiskId(u128::from(prng.next_u64()) | 1));
        let me = Member { node: NodeId(id), disk: disk_id };
        Store::create(&mut disk, disk_id, (id == 1).then(|| Voters::of([me]))).expect("it is empty");
        Machine {
            id,
            clock: DriftingClock::new(prng),
            disk: Some(disk),
            disk_id,
            saved: Arc::new(Mutex::new(Table::from_view(view.clone()))),
            daemon: None,
            run: 0,
            incarnation: 0,
            is_alive: false,
            paused_until: None,
            deferred: Vec::new(),
            schedule: HeartbeatSchedule::new(Time(0)),
            targets: None,
            sequence: 0,
            inbox: Vec::new(),
            programs: Vec::new(),
            last_holder: 0,
        }
    }

    /// True while the whole machine is stopped.
    pub fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    /// Starts an incarnation with new programs.
    pub fn begin(&mut self, incarnation: u64, now: Time, plan: &SimConfig) {
        (self.incarnation, self.is_alive, self.sequence, self.targets) = (incarnation, true, 0, None);
        (self.schedule, self.paused_until) = (HeartbeatSchedule::new(now), None);
        self.deferred.clear();
        self.programs = (0..plan.programs).map(|_| self.program(plan)).collect();
    }

    /// Creates a program that is not yet connected to a daemon.
    pub fn program(&mut self, plan: &SimConfig) -> Program {
        self.last_holder += 1;
        let mut user = User::new(NodeId(self.id), self.last_holder, plan.habit, plan.keys);
        // Gives the program a timeout of 0.1 to 1 s.
        user.time_unit = 50_000;
        Program { user, run: 0 }
    }

    /// Starts `ssid`. Existing programs will declare their locks to it.
    pub fn start(
        &mut self,
        network: &Network,
        plan: &SimConfig,
        all: &Arc<AtomicBool>,
        told: &UnboundedSender<Effect>,
        prng: &mut Prng,
    ) {
        let Some(disk) = self.disk.take() else { return };
        self.run += 1;
        let local = Peer { node: NodeId(self.id), role: Role::Control };
        let config = fabric::Config::new(local, address(self.id), ClusterKey::from_bytes([7; 32]), "blue");
        let endpoint = network.endpoint(config).expect("there are descriptors");
        let (shows, drift) = (network.clock(), self.clock);
        let clock = Clock::simulated(move || drift.local_time(shows()));
        let (turn_flag, tick_flag) = (WakeFlag::new(all), WakeFlag::new(all));
        let table = self.saved.lock().unwrap().clone();
        let saved = self.saved.clone();
        let setup = DrivenConfig {
            config: self.config(plan, prng),
            table: table.clone(),
            disk,
            save: Box::new(move |table| {
                *saved.lock().unwrap() = table.clone();
                Ok(())
            }),
            clock: clock.clone(),
            bell: turn_flag.waker(),
            seed: prng.next_u64(),
        };
        let (driven, membership) =
            DrivenMembership::start(setup, &endpoint).expect("what was synced is whole");
        let config = lock_config(plan, &membership);
        let locks = dlm::Handle::driven(config, endpoint.clone(), clock, tick_flag.waker()).unwrap();
        if self.programs.iter().any(|program| program.run > 0) && plan.bug != InjectedBug::ForgetsPrograms {
            locks.declare_first();
        }
        self.join_all(&locks, told);
        endpoint.spawn(locks.clone().follow(membership.clone()));
        let (turn_at, tick_at, is_writing) = (None, None, false);
        self.daemon = Some(Daemon {
            endpoint,
            driven,
            membership,
            locks,
            turn_at,
            tick_at,
            turn_flag,
            tick_flag,
            tick_spins: SpinDetector::default(),
            turn_spins: SpinDetector::default(),
            is_writing,
            table,
        });
        self.update_targets();
    }

    fn config(&self, plan: &SimConfig, prng: &mut Prng) -> membership::core::Config {
        let mut timings = Timings::default();
        if plan.bug == InjectedBug::LeaseOutlasts {
            timings.lease = timings.down_after * 5;
        }
        membership::core::Config {
            row: Node { incarnation: self.incarnation, ..row(self.id) },
            daemon: prng.next_u64(),
            timings,
            member: Member { node: NodeId(self.id), disk: self.disk_id },
            fencing: plan.fencing,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
        }
    }

    /// Connects all programs, each under its previous holder id.
    fn join_all(&mut self, locks: &dlm::Handle, told: &UnboundedSender<Effect>) {
        let mut order: Vec<&mut Program> = self.programs.iter_mut().collect();
        order.sort_by_key(|program| program.user.owner.holder);
        for program in order {
            program.user.owner = join(locks, told, program.user.owner.holder);
        }
    }

    /// Replaces a program by a new one, and returns the old one.
    pub fn replace(&mut self, at: usize, plan: &SimConfig, told: &UnboundedSender<Effect>) -> Program {
        let mut next = self.program(plan);
        if let Some(daemon) = &self.daemon {
            next.user.owner = join(&daemon.locks, told, next.user.owner.holder);
            self.last_holder = next.user.owner.holder;
            next.run = self.run;
        }
        std::mem::replace(&mut self.programs[at], next)
    }

    /// Updates the heartbeat targets from the newest view.
    pub fn update_targets(&mut self) {
        let Some(daemon) = &self.daemon else { return };
        let (view, incarnation) = (daemon.table.view(), Incarnation(self.incarnation));
        let targets = HeartbeatTargets::of(
            view,
            NodeId(self.id),
            incarnation,
            &Timings::default(),
            &ObserverTimings::default(),
        );
        self.schedule.serve(targets.listeners.len(), targets.interval, targets.by_turns);
        self.targets = Some(targets);
    }

    /// Kills `ssid`. With a power failure, unsynced data is lost or torn.
    pub fn stop(&mut self, network: &Network, with_power: bool, prng: &mut Prng) {
        let Some(daemon) = self.daemon.take() else { return };
        self.run += 1;
        let Daemon { endpoint, driven, .. } = daemon;
        network.run(endpoint.close()).expect("nothing is waited for");
        let mut disk = driven.kill(prng.below(4) as usize);
        if with_power {
            disk.crash(prng);
        }
        self.disk = Some(disk);
    }

    /// True if the daemon holds a lease, by its own clock.
    pub fn is_leased(&self) -> bool {
        self.daemon.as_ref().is_some_and(|daemon| daemon.membership.lease().is_held())
    }
}

/// Connects to the lock manager, under an unused holder id of at least `holder`.
fn join(locks: &dlm::Handle, told: &UnboundedSender<Effect>, holder: u64) -> Owner {
    loop {
        let owner = locks.join(told.clone());
        if owner.holder >= holder {
            return owner;
        }
    }
}

fn lock_config(plan: &SimConfig, membership: &membership::Handle) -> dlm::node::Config {
    let at_once = plan.bug == InjectedBug::RegrantsAtOnce;
    dlm::node::Config {
        node: membership.local().node_id(),
        life: dlm::lock_incarnation(membership.local()),
        table: dlm::Config::default(),
        tokens_idle_max: 3,
        trees_idle_max: 3,
        guarded: BTreeSet::from([GUARDED]),
        lease: if at_once { Duration::ZERO } else { LEASE },
        remaster: dlm::node::RemasterPolicy {
            asks_min: 5,
            halved: Duration::from_millis(400),
            watched: Duration::from_millis(20),
            rests: Duration::from_millis(100),
        },
    }
}

/// The row of machine `id` in the cluster table.
pub fn row(id: u32) -> Node {
    Node {
        id,
        name: format!("node{id}"),
        control_address: format!("10.0.0.{id}:7100"),
        data_address: format!("10.0.0.{id}:7101"),
        cpus: 2,
        ..Node::default()
    }
}
