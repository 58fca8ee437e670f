//! Programs that write, sync and read files, and the model that knows what each read may return.

use super::Link;
use super::world::World;
use crate::Client;
use crate::Error;
use crate::rpc::{AllocateMode, MetadataCall, ObjectRequest, Setattr};
use base::NodeId;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Half a block, so that writes share blocks.
const UNIT: u64 = 2_048;
/// A file has this many units at its start, and as many at a distant offset, so that its objects have several pieces and holes.
const NEAR: u64 = 40;
const FAR_OFFSET: u64 = 10 << 20 | 40 << 10;
pub const UNITS: u64 = 2 * NEAR;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AccessPattern {
    Overwrites,
    /// The writer never overwrites data, so a crash leaves no checksum of existing data in doubt.
    Grows,
    /// The file is overwritten now and then, and closed most of the time.
    Rests,
}

/// The serial number of the write that a unit has; 0 for a hole.
type Value = u32;

/// What each unit of each file may have in a snapshot.
pub type PossibleValues = Vec<Vec<BTreeSet<Value>>>;

#[derive(Clone)]
struct ExpectedValues {
    /// What a read may return unless writes were lost.
    latest: BTreeSet<Value>,
    /// What a read may return even after lost writes: every value since the last successful fsync.
    since_sync: BTreeSet<Value>,
}

pub struct File {
    pub ino: u64,
    pub habit: AccessPattern,
    /// The node on which the file's only writer runs.
    node: NodeId,
    units: Vec<ExpectedValues>,
    grown: u64,
    /// A read has shown that a write was lost, and no fsync has failed since.
    has_lost: bool,
    is_running: bool,
    /// The fsyncs and synchronous writes that have not succeeded at once, as when a fault has struck one of their stores.
    pub interrupted_syncs: u32,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Phase {
    Setup,
    Running,
    Stopping,
    /// A daemon that starts now runs no program.
    Stopped,
}

pub struct Model {
    pub files: Mutex<Vec<File>>,
    pub phase: watch::Sender<Phase>,
    /// One fault at a time, and enough copies: nothing may be lost, and nothing may fail but for space.
    pub is_strict: bool,
    serial: Mutex<Value>,
    /// For the snapshot that is being taken; empty without one.
    in_snapshot: Mutex<PossibleValues>,
    /// The longest wait of any call since this was last reset.
    pub longest_wait: Mutex<Duration>,
}

impl File {
    pub fn new(ino: u64, habit: AccessPattern, node: NodeId) -> File {
        let units = vec![ExpectedValues { latest: [0].into(), since_sync: [0].into() }; UNITS as usize];
        File { ino, habit, node, units, grown: 0, has_lost: false, is_running: true, interrupted_syncs: 0 }
    }

    /// Lets reads return any value since the last fsync, because the writer has been told of a lost write, or has died.
    fn forgive(&mut self) {
        self.units.iter_mut().for_each(|unit| unit.latest = unit.since_sync.clone());
        self.has_lost = false;
    }
}

impl Model {
    pub fn new(is_strict: bool) -> Model {
        let (files, serial, in_snapshot, longest_wait) = Default::default();
        Model { files, phase: watch::Sender::new(Phase::Setup), is_strict, serial, in_snapshot, longest_wait }
    }

    /// A snapshot has what a read may return now, or a write that begins before [`Model::end_snapshot`].
    pub fn begin_snapshot(&self) {
        let possible =
            |unit: &ExpectedValues| if self.is_strict { &unit.latest } else { &unit.since_sync }.clone();
        *self.in_snapshot.lock() =
            self.files.lock().iter().map(|file| file.units.iter().map(possible).collect()).collect();
    }

    pub fn end_snapshot(&self) -> PossibleValues {
        std::mem::take(&mut self.in_snapshot.lock())
    }

    pub fn is_idle(&self) -> bool {
        self.files.lock().iter().all(|file| !file.is_running)
    }
}

fn offset_of(unit: u64) -> u64 {
    unit % NEAR * UNIT + unit / NEAR * FAR_OFFSET
}

fn bytes_of(value: Value, unit: u64) -> Vec<u8> {
    [value, if value == 0 { 0 } else { unit as u32 }].map(u32::to_le_bytes).concat().repeat(UNIT as usize / 8)
}

/// The number and the value of each unit in one half of a file.
pub async fn read_units(client: &Client, ino: u64, half: u64) -> Result<Vec<(usize, Value)>, Error> {
    let mut bytes = client.read(ino, offset_of(half * NEAR), (NEAR * UNIT) as u32).await?.concat();
    bytes.resize((NEAR * UNIT) as usize, 0);
    let parse = |(unit, bytes): (u64, &[u8])| {
        let value = u32::from_le_bytes(*bytes.first_chunk().unwrap());
        assert!(*bytes == bytes_of(value, unit), "wrong data: unit {unit} of inode {ino} is of no write");
        (unit as usize, value)
    };
    Ok((half * NEAR..).zip(bytes.chunks(UNIT as usize)).map(parse).collect())
}

/// Starts the writers that belong on a new daemon.
pub fn start(world: &Arc<World>, link: &Link, client: &Client) {
    let (world, client, link) = (world.clone(), client.clone(), link.clone());
    link.clone().spawn(async move {
        let is_due = |phase: &Phase| matches!(phase, Phase::Running | Phase::Stopping);
        world.model.phase.subscribe().wait_for(is_due).await.unwrap();
        for (index, file) in
            world.model.files.lock().iter_mut().enumerate().filter(|(_, file)| file.node == link.node())
        {
            if !world.model.is_strict {
                file.forgive();
            }
            file.is_running = true;
            link.spawn(Program { world: world.clone(), client: client.clone(), index, ino: file.ino }.run());
        }
    });
}

pub struct Program {
    pub world: Arc<World>,
    pub client: Client,
    pub index: usize,
    pub ino: u64,
}

impl Program {
    fn file<T>(&self, work: impl FnOnce(&mut File) -> T) -> T {
        work(&mut self.world.model.files.lock()[self.index])
    }

    async fn run(self) {
        let (world, handle) = (&self.world, self.client.handle(self.ino, 1));
        let is_running = || *world.model.phase.borrow() == Phase::Running;
        loop {
            self.client.call(MetadataCall::OpenForWriting(handle.clone())).await.unwrap();
            let rests = self.file(|file| file.habit == AccessPattern::Rests);
            if rests && is_running() {
                self.write(0..1 + world.below(NEAR)).await;
            }
            for _ in 0..if rests { 0 } else { 1 + world.below(40) } {
                if is_running() {
                    self.step().await;
                    sleep(Duration::from_millis(world.below(1_500))).await;
                }
            }
            if world.below(2) == 0 || !is_running() {
                self.sync().await;
            }
            self.client.call(MetadataCall::Close(handle.clone())).await.unwrap();
            if !is_running() {
                return self.file(|file| file.is_running = false);
            }
            for _ in 0..world.below(4) + if rests { 3 } else { 0 } {
                sleep(Duration::from_millis(world.below(8_000))).await;
                let _ = self.read(world.below(2), false).await;
            }
        }
    }

    async fn step(&self) {
        let (world, (habit, grown)) = (&self.world, self.file(|file| (file.habit, file.grown)));
        let first = if habit == AccessPattern::Grows { grown } else { world.below(UNITS) };
        let units = first
            ..(first + 1 + world.below(if habit == AccessPattern::Grows { 2 } else { 6 }))
                .min((first / NEAR + 1) * NEAR)
                .min(UNITS);
        match (world.below(20), habit) {
            (0..5, _) => self.sync().await,
            (5..8, _) => drop(self.read(world.below(2), false).await),
            (8, AccessPattern::Overwrites) => {
                let (set, caller) =
                    (Setattr { ino: self.ino, ..Setattr::default() }, self.client.caller(0, 0));
                let size = Some(offset_of(first));
                self.change(first..UNITS, 0, async { self.client.setattr(caller, set, size).await.map(drop) })
                    .await
            }
            (9, AccessPattern::Overwrites) => {
                let (offset, length) = (offset_of(first), (units.end - first) * UNIT);
                self.change(
                    units,
                    0,
                    self.client.allocate_open(self.ino, AllocateMode::PunchHole as u32, offset, length),
                )
                .await
            }
            // A database's commits, for which the servers keep the write intent.
            (10..13, AccessPattern::Overwrites) => {
                for round in 0..4 {
                    self.write_as(units.clone(), ObjectRequest { syncs: round >= 2, ..Default::default() })
                        .await;
                    self.sync().await;
                }
            }
            _ => self.write(units).await,
        }
    }

    pub async fn write(&self, units: Range<u64>) {
        self.write_as(units, ObjectRequest::default()).await
    }

    async fn write_as(&self, units: Range<u64>, request: ObjectRequest) {
        let value = {
            let mut serial = self.world.model.serial.lock();
            *serial += 1;
            *serial
        };
        let (offset, bytes) = (
            offset_of(units.start),
            units.clone().map(|unit| bytes_of(value, unit)).collect::<Vec<_>>().concat(),
        );
        let (length, payload) = (bytes.len() as u64, Bytes::from(bytes).into());
        self.file(|file| file.grown = file.grown.max(units.end));
        let write = async {
            let written = self
                .client
                .making_room(self.ino, || {
                    self.client.write_pieces(self.ino, offset, &payload, request.clone(), usize::MAX)
                })
                .await?;
            if written == length { Ok(()) } else { Err(Errno::NOSPC.into()) }
        };
        let counted =
            async { if request.syncs { self.count_if_interrupted(write).await } else { write.await } };
        self.change(units, value, counted).await;
    }

    async fn count_if_interrupted(&self, sync: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        // It counts from the start, because this program may die first.
        self.file(|file| file.interrupted_syncs += 1);
        let (started, result) = (Instant::now(), sync.await);
        let is_prompt = result.is_ok() && started.elapsed() < Duration::from_secs(1);
        self.file(|file| file.interrupted_syncs -= u32::from(is_prompt));
        result
    }

    async fn change(&self, units: Range<u64>, value: Value, change: impl Future<Output = Result<(), Error>>) {
        let indices = units.start as usize..units.end as usize;
        self.file(|file| {
            file.units[indices.clone()]
                .iter_mut()
                .for_each(|unit| _ = (unit.latest.insert(value), unit.since_sync.insert(value)))
        });
        if let Some(file) = self.world.model.in_snapshot.lock().get_mut(self.index) {
            file[indices.clone()].iter_mut().for_each(|unit| _ = unit.insert(value));
        }
        if self.timed(&format!("change of {units:?} to {value}"), change).await.is_ok() {
            self.file(|file| {
                file.units[indices].iter_mut().for_each(|unit| unit.latest = [value].into());
                file.has_lost &= units != (0..UNITS);
            });
        }
    }

    pub async fn sync(&self) {
        let result = self.count_if_interrupted(self.timed("fsync", self.client.sync(self.ino))).await;
        self.file(|file| match result {
            Ok(()) => {
                assert!(!file.has_lost, "fsync of inode {} succeeds, but a write was lost", self.ino);
                file.units.iter_mut().for_each(|unit| unit.since_sync = unit.latest.clone());
            }
            Err(_) => file.forgive(),
        });
    }

    /// Reads one half of the file. `is_final`: its writer has synced and gone.
    pub async fn read(&self, half: u64, is_final: bool) -> Result<(), Error> {
        let units = self.timed("read", read_units(&self.client, self.ino, half)).await?;
        self.file(|file| {
            for (index, value) in units {
                let unit = &file.units[index];
                let allowed =
                    if self.world.model.is_strict || is_final { &unit.latest } else { &unit.since_sync };
                assert!(
                    allowed.contains(&value),
                    "wrong data: unit {index} of inode {} has {value}, not one of {allowed:?}",
                    self.ino
                );
                file.has_lost |= !unit.latest.contains(&value);
            }
        });
        Ok(())
    }

    async fn timed<T>(&self, what: &str, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let (model, started) = (&self.world.model, Instant::now());
        let result = call.await;
        let (mut longest, error) = (model.longest_wait.lock(), result.as_ref().err());
        *longest = started.elapsed().max(*longest);
        tracing::debug!(self.ino, took = ?started.elapsed(), ?error, "{what}");
        assert!(
            !model.is_strict || error.is_none_or(|error| error.errno() == Errno::NOSPC),
            "{what} of inode {} fails: {error:?}",
            self.ino
        );
        result
    }
}
