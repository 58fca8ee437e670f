//! Programs that map, read and write one sparse file, under faults, a quota, snapshots and full stores.
//!
//! Each cell of the file has one writer, but most pages have two. A quota may refuse a write or a page fault, and loses
//! nothing. A full store may lose a write, which the next fsync then reports.

pub mod stories;

use super::kernel::{Descriptor, word};
use super::oracle::{Item, Oracle};
use super::programs::{PROGRAMS, Program};
use super::{FAULTS, MOUNTS, MountRun, procfs};
use crate::client::paths::User;
use crate::host::page_bytes;
use crate::model::{Limits, ROOT, SnapshotId, Subject, SubjectKind};
use crate::sim::disk::DiskCondition;
use crate::sim::faults::{await_health, within};
use crate::sim::workload::Model;
use crate::sim::world::{STORAGE_NODES, World};
use base::NodeId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::Instrument;

const NAME: &str = "Table";
/// A round uses one region. It has a whole page for each program, and then half a page for each.
const REGIONS: u64 = 3;
const REGION_PAGES: u64 = PROGRAMS * 3 / 2;
const CELLS: u64 = 2 * PROGRAMS;
const FILE_PAGES: u64 = REGIONS * REGION_PAGES + 1;
/// After this time no client relies on what it knew of the stores' space.
const SPACE_KNOWN: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shortage {
    None,
    Quota,
    /// Some stores fill up while the programs run.
    Filling,
    /// All stores are full before the programs start. Those only use mappings, whose page faults are refused in time.
    Full,
}

fn bytes_of(cell: u64) -> Range<u64> {
    let (region, index, half) = (cell / CELLS * REGION_PAGES * page_bytes(), cell % CELLS, page_bytes() / 2);
    let (start, length) = if index < PROGRAMS { (2 * index, 2) } else { (PROGRAMS + index, 1) };
    region + start * half..region + (start + length) * half
}

/// Checks the cells within the `data` that was read from `offset`.
fn check(now: &Oracle, before: &Oracle, offset: u64, data: &[u8]) {
    for (cell, bytes) in (0..REGIONS * CELLS).map(|cell| (cell, bytes_of(cell))) {
        if (offset..offset + data.len() as u64).contains(&bytes.start) {
            let data = &data[(bytes.start - offset) as usize..(bytes.end - offset) as usize];
            assert!(data == data[..8].repeat(data.len() / 8), "wrong data: cell {cell} is of no write");
            now.check(before, Item::Block(cell), word(data, 0));
        }
    }
}

/// Returns the hash of the trace.
pub async fn run(seed: u64) -> u64 {
    let (mut run, ino) = within("setting up", MountRun::with_sparse_file(seed)).await;
    let world = run.world.clone();
    let (nodes, mut snapshots) = (1 + world.below(MOUNTS.into()) as u32, Vec::new());
    for round in 0..3 {
        let shortage = [Shortage::None, Shortage::Quota, Shortage::Filling, Shortage::Full]
            [world.below(if round < 2 { 2 } else { 4 }) as usize];
        tracing::info!(?shortage, "round {round}");
        let is_due = matches!(shortage, Shortage::None | Shortage::Quota) && world.below(2) == 0;
        let snapshot =
            is_due.then(|| tokio::spawn(take_snapshot(world.clone(), run.oracle.clone(), ino, round)));
        within("a round", run.mapped_round(nodes, shortage)).await;
        if let Some(snapshot) = snapshot {
            snapshots.extend(within("a snapshot", snapshot).await.unwrap());
        }
    }
    let (data, oracle) = (within("the last read", read_stored(&world, ino)).await, run.oracle.lock().clone());
    check(&oracle, &oracle, 0, &data);
    for (ino, data) in snapshots {
        assert!(within("the last read", read_stored(&world, ino)).await == data, "a snapshot changes");
    }
    world.group.assert_counts_are_right();
    world.network.trace()
}

fn thread_of(ino: u64, program: u64) -> u32 {
    (100 * ino + program) as u32
}

/// The thread is always in a page fault, and has the file mapped.
fn add_thread(ino: u64, program: u64) {
    let maps = format!("1000-2000 rw-s 00000000 00:01 {ino} /f\n");
    for (name, text) in [("status", "State:\tS\n"), ("syscall", "-1 0x0 0x0\n"), ("maps", &maps)] {
        procfs::with(&[(&format!("{}/{name}", thread_of(ino, program)), text)]);
    }
}

async fn read_stored(world: &World, ino: u64) -> Vec<u8> {
    let size = FILE_PAGES * page_bytes();
    let data = world.observer().read(ino, 0, size as u32).await.unwrap().concat();
    assert_eq!(data.len() as u64, size);
    data
}

/// Returns the file's number in a new snapshot. `None` if a fault has prevented that.
async fn snapshot_of(world: &World, ino: u64, round: u32) -> Option<u64> {
    let response =
        world.observer().create_snapshot(User { uid: 0, gid: 0 }, b"", format!("s{round}")).await.ok()?;
    assert_eq!(response.snapshots.is_empty(), !response.failure.is_empty());
    Some(SnapshotId(response.snapshots.first()?.id).number_of(ino).unwrap())
}

/// Also returns the file's data in the snapshot, which it has checked.
async fn take_snapshot(
    world: Arc<World>,
    oracle: Arc<Mutex<Oracle>>,
    ino: u64,
    round: u32,
) -> Option<(u64, Vec<u8>)> {
    sleep(Duration::from_millis(world.below(600))).await;
    let before = oracle.lock().clone();
    tracing::info!("a snapshot begins");
    let (ino, after) = (snapshot_of(&world, ino, round).await?, oracle.lock().clone());
    let data = read_stored(&world, ino).await;
    tracing::info!("the snapshot is checked");
    check(&after, &before, 0, &data);
    Some((ino, data))
}

impl MountRun {
    async fn with_sparse_file(seed: u64) -> (MountRun, u64) {
        let mut run =
            MountRun::new(World::with_single_disks(seed, Model::new(true)), Some(procfs::with(&[])));
        run.set_up().await;
        let kernel = &run.kernels[&NodeId(1)];
        let file = kernel.open(NAME, libc::O_WRONLY).await;
        kernel.truncate(file, FILE_PAGES * page_bytes()).await;
        kernel.fsync(file).await.and(kernel.close(file).await).unwrap();
        (0..PROGRAMS).for_each(|program| add_thread(file.ino, program));
        (run, file.ino)
    }

    async fn mapped_round(&mut self, nodes: u32, shortage: Shortage) {
        let (world, region) = (self.world.clone(), self.world.below(REGIONS));
        let bytes = Some(if shortage == Shortage::Quota {
            1 + world.below(FILE_PAGES / 2 * page_bytes())
        } else {
            0
        });
        world
            .observer()
            .set_quota(Subject::new(SubjectKind::Directory, ROOT), Some(Limits { bytes, inodes: None }))
            .await
            .unwrap();
        let set = |store, condition| world.disk(store).0.lock().condition = condition;
        if shortage == Shortage::Full {
            world.stores().into_iter().for_each(|store| set(store, DiskCondition::Full));
            sleep(SPACE_KNOWN).await;
        }
        for number in 0..PROGRAMS {
            let node = NodeId(1 + number as u32 % nodes);
            let mapper =
                Mapper { program: self.program(node, number), region, shortage, unsynced: Vec::new() };
            let span = tracing::error_span!("program", number, n = node.0);
            self.running.push((node, tokio::spawn(mapper.run().instrument(span))));
        }
        sleep(Duration::from_millis(world.below(300))).await;
        match (shortage, FAULTS.get(world.below(2 * FAULTS.len() as u64) as usize)) {
            (Shortage::Filling, _) => world
                .stores()
                .into_iter()
                .filter(|_| world.below(2) == 0)
                .for_each(|store| set(store, DiskCondition::Full)),
            (Shortage::Full, _) | (_, None) => {}
            (_, Some(fault)) => {
                self.strike(*fault, NodeId(1 + world.below(STORAGE_NODES.into()) as u32)).await
            }
        }
        futures_util::future::join_all(self.running.drain(..).map(|(_, program)| program)).await;
        world.stores().into_iter().for_each(|store| set(store, DiskCondition::Good));
        await_health(&world.observer(), |_| false).await;
    }
}

struct Mapper {
    program: Program,
    region: u64,
    shortage: Shortage,
    /// The cells whose latest write the next fsync confirms.
    unsynced: Vec<Item>,
}

impl Mapper {
    async fn run(mut self) {
        let (world, kernel) = (self.program.world.clone(), self.program.kernel.clone());
        let only_maps = self.shortage == Shortage::Full;
        for _ in 0..2 {
            let flags = *[libc::O_RDONLY, libc::O_WRONLY]
                .get(world.below(7) as usize)
                .filter(|_| !only_maps)
                .unwrap_or(&libc::O_RDWR);
            let mut file = kernel.open(NAME, flags).await;
            file.thread = thread_of(file.ino, self.program.number);
            if flags == libc::O_RDWR {
                kernel.map(file).await;
            }
            for _ in 0..=world.below(16) {
                if world.below(6) == 0 {
                    kernel.stall(Duration::from_millis(world.below(60)));
                }
                let is_mapped = flags == libc::O_RDWR && (only_maps || world.below(3) > 0);
                match (flags, world.below(12)) {
                    (libc::O_RDONLY, _) | (libc::O_RDWR, 0..4) => self.read(file, is_mapped).await,
                    (_, 4) => kernel.start_write_backs(file.ino, 0..u64::MAX).await,
                    (_, 5) => self.note_report(kernel.fsync(file).await, true),
                    _ => self.write(file, is_mapped).await,
                }
                self.program.pause().await;
            }
            self.note_report(kernel.close(file).await, false);
        }
    }

    fn note_report(&mut self, result: Result<(), Errno>, is_sync: bool) {
        // A disk without a free block can fail a sync that has lost nothing. The reads tell whether it has.
        let may_fail = matches!(self.shortage, Shortage::Filling | Shortage::Full);
        assert!(result.is_ok() || may_fail, "a store is lost: {result:?}");
        let mut oracle = self.program.oracle.lock();
        for item in self.unsynced.drain(..).filter(|_| is_sync && result.is_ok()) {
            oracle.end_write(item);
            oracle.note_synced(item);
        }
    }

    fn assert_may_refuse(&self, errno: Errno) {
        let is_due = match self.shortage {
            Shortage::None => false,
            Shortage::Quota => errno == Errno::DQUOT,
            Shortage::Filling | Shortage::Full => errno == Errno::NOSPC,
        };
        assert!(is_due, "a call fails: {errno}");
    }

    async fn read(&self, file: Descriptor, is_mapped: bool) {
        let Program { world, kernel, oracle, .. } = &self.program;
        let (at, before) =
            ((self.region * REGION_PAGES + world.below(REGION_PAGES)) * page_bytes(), oracle.lock().clone());
        tracing::debug!(at, is_mapped, "reading");
        match if is_mapped {
            kernel.load(file, at).await
        } else {
            kernel.read(file, at..at + page_bytes()).await
        } {
            Ok(data) if data.len() as u64 == page_bytes() => check(&oracle.lock(), &before, at, &data),
            Err(errno) if is_mapped || self.shortage == Shortage::Filling => self.assert_may_refuse(errno),
            other => panic!("a read gives {:?}", other.map(|data| data.len())),
        }
    }

    async fn write(&mut self, file: Descriptor, is_mapped: bool) {
        let Program { world, kernel, oracle, node, number } = &self.program;
        let cell = self.region * CELLS + world.below(2) * PROGRAMS + number;
        let (item, Range { start, end }) = (Item::Block(cell), bytes_of(cell));
        let value = oracle.lock().begin_write(*node, item);
        let data = value.to_le_bytes().repeat((end - start) as usize / 8);
        // A page that holds a mapping's stores is written back with the bytes of a refused write.
        let may_stay = end - start < page_bytes() || kernel.is_dirty(file.ino, start);
        tracing::debug!(cell, start, value, is_mapped, "writing");
        let result = if is_mapped {
            kernel.store(file, start, &data).await
        } else {
            kernel.write(file, start, &data).await
        };
        self.unsynced.retain(|other| *other != item);
        self.unsynced.extend(result.map(|()| item));
        match result.inspect_err(|errno| self.assert_may_refuse(*errno)) {
            Ok(()) if self.shortage != Shortage::Filling => oracle.lock().end_write(item),
            Err(Errno::DQUOT) if !may_stay => oracle.lock().refused.push((item, value)),
            _ => {}
        }
    }
}
