//! A simulated machine: its clock, its `ssi-init`, its daemon with the core, and its disk.

use super::disk::SimDisk;
use super::ground::{Drift, row};
use crate::core::{Config, OnDisk};
use crate::talk::{Answer, DataDaemon};
use crate::watch::{Aim, Beats, Pace};
use crate::{Core, Heartbeat, Node, RequestId, Table, Timings};
use base::{Incarnation, NodeId, Prng, Time};
use replog::{DiskId, DiskOp, Member, RecoveredState, Store, Voters};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Small, so that snapshots occur.
const SNAPSHOT_AFTER_BYTES: usize = 3_000;

/// The state of a running daemon.
pub struct Daemon {
    pub core: Core,
    pub store: Store<SimDisk>,
    pub orders: VecDeque<DiskOp>,
    /// The pending content of the file `table`.
    pub saving: Option<Table>,
    pub table: Table,
    pub wake: Time,
}

pub struct Machine {
    pub clock: Drift,
    pub daemon: Option<Daemon>,
    pub disk: Option<SimDisk>,
    pub disk_id: DiskId,
    pub saved: Table,
    pub life: u64,
    /// `ssi-init` is running.
    pub alive: bool,
    pub run: u64,
    pub paused_until: Time,
    pub sequence: u64,
    /// The local send time of each heartbeat of this incarnation. The next field is the expiry from their lease replies.
    pub sent: BTreeMap<u64, Time>,
    pub upheld: Time,
    /// The heartbeat targets that the daemon last gave `ssi-init`.
    pub aim: Option<Aim>,
    pub beats: Beats,
    /// `ssi-init` hangs and sends no heartbeats.
    pub hangs: bool,
    /// What each `ssid` of this machine sees of the data daemon at its start.
    pub data_daemon: DataDaemon,
    pub inbox: Vec<Heartbeat>,
    pub waiting: BTreeMap<RequestId, (u32, u64)>,
    pub downs: BTreeSet<NodeId>,
    /// How often the node has learnt of its eviction, and started a new incarnation.
    pub evictions: u32,
    /// The node left at its own request.
    pub left: bool,
    /// The replies to the test's own requests.
    pub answers: Vec<Answer>,
}

impl Machine {
    /// Creates a powered-off machine with `table` on its disk. With `founds`, it is its log's only voter.
    pub fn new(id: u32, table: &Table, founds: bool, prng: &mut Prng) -> Machine {
        let mut machine = Machine {
            clock: Drift::new(prng),
            daemon: None,
            disk: None,
            disk_id: DiskId(0),
            saved: table.clone(),
            life: 0,
            alive: false,
            run: 0,
            paused_until: Time(0),
            sequence: 0,
            sent: BTreeMap::new(),
            upheld: Time(0),
            aim: None,
            beats: Beats::new(Time(0)),
            hangs: false,
            data_daemon: DataDaemon::Working,
            inbox: Vec::new(),
            waiting: BTreeMap::new(),
            downs: BTreeSet::new(),
            evictions: 0,
            left: false,
            answers: Vec::new(),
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
    pub fn aim(&mut self, id: u32) {
        let (view, life) = (self.table().view(), Incarnation(self.life));
        let aim = Aim::of(view, NodeId(id), life, &Timings::default(), &Pace::default());
        self.beats.serve(aim.listeners.len(), aim.interval, aim.by_turns);
        self.aim = Some(aim);
    }

    /// Starts `ssid`.
    pub fn start(&mut self, id: u32, now: Time, fencing: bool, prng: &mut Prng) {
        let Some(disk) = self.disk.take() else { return };
        let (store, log): (_, RecoveredState) = Store::open(disk).unwrap();
        let config = Config {
            row: Node { incarnation: self.life, ..row(id) },
            daemon: prng.next_u64(),
            timings: Timings::default(),
            member: Member { node: NodeId(id), disk: self.disk_id },
            fencing,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
        };
        let on_disk = OnDisk { log, table: self.saved.clone() };
        let core = Core::new(self.clock.show(now), config, on_disk, prng.next_u64());
        let table = self.saved.clone();
        self.daemon =
            Some(Daemon { core, store, orders: VecDeque::new(), saving: None, table, wake: Time(0) });
        self.aim(id);
    }

    /// Kills `ssid`. With `power`, unsynced data is lost or torn.
    pub fn stop(&mut self, power: bool, prng: &mut Prng) {
        let Some(Daemon { mut store, mut orders, .. }) = self.daemon.take() else { return };
        // A prefix of the queued writes may be written but not synced.
        let begun = if orders.is_empty() { 0 } else { prng.below(orders.len() as u64 + 1) as usize };
        for order in orders.drain(..begun) {
            if let DiskOp::Write(write) = order {
                store.write(&write);
            } else {
                break;
            }
        }
        store.flush().unwrap();
        let mut disk = store.into_disk();
        if power {
            disk.crash(prng);
        }
        self.disk = Some(disk);
    }
}
