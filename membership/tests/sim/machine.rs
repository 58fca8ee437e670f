//! A simulated machine: its clock, its `ssi-init`, its daemon with the core, and its disk.

use super::fixtures::row;
use crate::core::{Config, StoredState};
use crate::observers::{HeartbeatSchedule, HeartbeatTargets, ObserverTimings};
use crate::rpc::{DataDaemonState, RpcReply};
use crate::{Core, Heartbeat, Node, RequestId, Table, Timings};
use base::{Incarnation, NodeId, Prng, Time};
use replog::{DiskId, DiskOp, Member, RecoveredState, Store, Voters};
use simkit::clock::DriftingClock;
use simkit::disk::SimDisk;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The Raft log size that triggers a snapshot; small, so that snapshots occur.
const SNAPSHOT_AFTER_BYTES: usize = 3_000;

/// The state of a running daemon.
pub struct Daemon {
    pub core: Core,
    pub store: Store<SimDisk>,
    pub disk_ops: VecDeque<DiskOp>,
    /// The cluster table that is waiting to be written to the file `table`.
    pub saving: Option<Table>,
    pub table: Table,
    pub wake: Time,
}

pub struct Machine {
    pub clock: DriftingClock,
    pub daemon: Option<Daemon>,
    pub disk: Option<SimDisk>,
    pub disk_id: DiskId,
    pub saved: Table,
    pub incarnation: u64,
    /// `ssi-init` is running.
    pub alive: bool,
    pub run: u64,
    pub paused_until: Time,
    pub sequence: u64,
    /// The local send time of each heartbeat of this incarnation.
    pub sent: BTreeMap<u64, Time>,
    /// When the lease that `ssi-init` got from lease replies expires.
    pub init_lease: Time,
    /// The heartbeat targets that the daemon last gave `ssi-init`.
    pub targets: Option<HeartbeatTargets>,
    pub schedule: HeartbeatSchedule,
    /// `ssi-init` hangs and sends no heartbeats.
    pub hangs: bool,
    /// The next `ssid` announces itself as one of a release that cannot slow down.
    pub is_older: bool,
    /// The data daemon's state, as reported to each `ssid` that starts on this machine.
    pub data_daemon: DataDaemonState,
    pub inbox: Vec<Heartbeat>,
    pub waiting: BTreeMap<RequestId, (u32, u64)>,
    pub downs: BTreeSet<NodeId>,
    /// How often the node has learnt of its eviction, and started a new incarnation.
    pub evictions: u32,
    /// The node left at its own request.
    pub left: bool,
    /// The replies to the test's own requests.
    pub replies: Vec<RpcReply>,
}

impl Machine {
    /// Creates a powered-off machine with `table` on its disk. With `founds`, it founds the cluster as the only Raft voter.
    pub fn new(id: u32, table: &Table, founds: bool, prng: &mut Prng) -> Machine {
        let mut machine = Machine {
            clock: DriftingClock::new(prng),
            daemon: None,
            disk: None,
            disk_id: DiskId(0),
            saved: table.clone(),
            incarnation: 0,
            alive: false,
            run: 0,
            paused_until: Time(0),
            sequence: 0,
            sent: BTreeMap::new(),
            init_lease: Time(0),
            targets: None,
            schedule: HeartbeatSchedule::new(Time(0)),
            hangs: false,
            is_older: false,
            data_daemon: DataDaemonState::Working,
            inbox: Vec::new(),
            waiting: BTreeMap::new(),
            downs: BTreeSet::new(),
            evictions: 0,
            left: false,
            replies: Vec::new(),
        };
        machine.make_disk(id, founds, prng);
        machine
    }

    /// Replaces the disk by a new one.
    pub fn make_disk(&mut self, id: u32, founds: bool, prng: &mut Prng) {
        let (mut disk, disk_id) = (SimDisk::default(), DiskId(u128::from(prng.next_u64()) | 1));
        let me = Member { node: NodeId(id), disk: disk_id };
        Store::create(&mut disk, disk_id, founds.then(|| Voters::of([me]))).unwrap();
        self.disk = Some(disk);
        self.disk_id = disk_id;
    }

    /// This machine's published table.
    pub fn table(&self) -> &Table {
        self.daemon.as_ref().map_or(&self.saved, |daemon| &daemon.table)
    }

    /// Updates the heartbeat targets from the newest view.
    pub fn targets(&mut self, id: u32) {
        let (view, incarnation) = (self.table().view(), Incarnation(self.incarnation));
        let targets = HeartbeatTargets::of(
            view,
            NodeId(id),
            incarnation,
            &Timings::default(),
            &ObserverTimings::default(),
        );
        self.schedule.serve(targets.listeners.len(), targets.interval, targets.by_turns);
        self.targets = Some(targets);
    }

    /// Starts `ssid`.
    pub fn start(&mut self, id: u32, now: Time, fencing: bool, prng: &mut Prng) {
        let Some(disk) = self.disk.take() else { return };
        let (store, log): (_, RecoveredState) = Store::open(disk).unwrap();
        let config = Config {
            row: Node { incarnation: self.incarnation, ..row(id) },
            daemon: if self.is_older { prng.next_u64() } else { crate::pace::marked_run(prng.next_u64()) },
            timings: Timings::default(),
            member: Member { node: NodeId(id), disk: self.disk_id },
            fencing,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
        };
        let on_disk = StoredState { log, table: self.saved.clone() };
        let core = Core::new(self.clock.local_time(now), config, on_disk, prng.next_u64());
        let table = self.saved.clone();
        self.daemon =
            Some(Daemon { core, store, disk_ops: VecDeque::new(), saving: None, table, wake: Time(0) });
        self.targets(id);
    }

    /// Kills `ssid`. With `power`, unsynced data is lost or torn.
    pub fn stop(&mut self, power: bool, prng: &mut Prng) {
        let Some(Daemon { mut store, mut disk_ops, .. }) = self.daemon.take() else { return };
        // A prefix of the queued writes may be written but not synced.
        let begun = if disk_ops.is_empty() { 0 } else { prng.below(disk_ops.len() as u64 + 1) as usize };
        for op in disk_ops.drain(..begun) {
            if let DiskOp::Write(write) = op {
                store.write(&write);
            } else {
                break;
            }
        }
        store.flush().unwrap();
        let mut disk = store.into_disk();
        if power {
            disk.crash(prng);
            self.inbox.clear();
        }
        self.disk = Some(disk);
    }
}
