//! A seeded group whose members write, lag, drop calls and lose their archives while one catches up and is interrupted.

use super::*;
use crate::mds::log::LogEntry;
use crate::mds::replica::sources::{Answer, serve_archive, serve_range};
use crate::mds::replica::transfer::SnapshotExports;
use crate::namespace::{Batch, MemoryStore, Row, Store};
use crate::rpc::MetadataRow;
use base::Prng;
use parking_lot::Mutex;
use prost::Message;
use tempfile::TempDir;

const KEYS: u64 = 2_000;

fn member(top: &TempDir, name: &str, archive_bytes: u64, is_founded: bool) -> MemberCopy {
    let directory = top.path().join(name);
    let mut disk = DiskStore::open(&directory).unwrap();
    if is_founded {
        AppliedPosition { generation: 1, ..Default::default() }.commit(&mut disk, Batch::new()).unwrap();
    }
    MemberCopy::open(1, disk, Arc::new(Archive::with_limit(&directory, 1, archive_bytes))).unwrap()
}

#[derive(Default)]
struct Traffic {
    rows: usize,
    entries: usize,
    widest: usize,
    has_left: bool,
}

struct World {
    prng: Prng,
    log: Vec<Bytes>,
    members: [(MemberCopy, SnapshotExports); 2],
    /// The member is closed at the call that finds this at zero.
    calls_left: u64,
    is_old: bool,
    /// It serves the first page.
    deposed: Option<MemberCopy>,
    traffic: Traffic,
}

impl World {
    fn new(top: &TempDir, seed: u64, archive_bytes: u64) -> World {
        let members =
            ["a", "b"].map(|name| (member(top, name, archive_bytes, true), SnapshotExports::default()));
        let traffic = Traffic::default();
        World {
            prng: Prng::new(seed),
            log: Vec::new(),
            members,
            calls_left: u64::MAX,
            is_old: false,
            deposed: None,
            traffic,
        }
    }

    /// Entries have the even indices. Some come from a deposed leader. The second member lags.
    fn write(&mut self, entries: u64) {
        for _ in 0..entries {
            let prng = &mut self.prng;
            let previous = 2 * self.log.len() as u64 + u64::from(prng.below(10) == 0);
            let mut row = |_| {
                let number = prng.below(KEYS);
                let key = [&[b"dix"[number as usize % 3]][..], &number.to_be_bytes()].concat();
                MetadataRow {
                    key,
                    value: (prng.below(4) > 0).then(|| prng.below(u64::MAX).to_be_bytes().into()),
                }
            };
            self.log.push(LogEntry { previous, rows: (0..8).map(&mut row).collect() }.encode_to_vec().into());
        }
        let lag = self.prng.below(4) as usize;
        follow(&mut self.members[0].0, &self.log);
        follow(&mut self.members[1].0, &self.log[..self.log.len().saturating_sub(lag)]);
    }

    fn answer(&mut self, node: NodeId, call: GroupCall) -> Answer {
        let entries = self.prng.below(3);
        self.write(entries);
        let (copy, exports) = &self.members[node.0 as usize];
        let reply = match call {
            GroupCall::ReadSnapshot(cursor) => exports.page(&copy.disk, NodeId(9), &cursor),
            _ if self.is_old => Err(Errno::NOSYS.into()),
            _ if self.prng.below(20) == 0 => Err(Errno::TIMEDOUT.into()),
            GroupCall::ReadArchive(cursor) => serve_archive(&copy.disk, &copy.archive, cursor),
            GroupCall::ReadRange(cursor) => {
                serve_range(&self.deposed.take().as_ref().unwrap_or(copy).disk, &cursor, 200)
            }
            _ => unreachable!(),
        }?;
        self.traffic.rows += reply.rows.len();
        self.traffic.entries += reply.entries.len();
        Ok(reply)
    }

    /// The records after the entry at `index`.
    fn truth(&self, index: u64) -> Vec<Row> {
        let (mut store, mut applied) =
            (MemoryStore::default(), AppliedPosition { generation: 1, ..Default::default() });
        for (entry, at) in self.log.iter().zip(1..=index / 2) {
            applied.advance(&mut store, Index(2 * at), entry).unwrap();
        }
        store.scan(b"", b"b", usize::MAX).unwrap()
    }
}

fn follow(copy: &mut MemberCopy, log: &[Bytes]) {
    for (at, entry) in log.iter().enumerate().skip(copy.applied.unwrap().index as usize / 2) {
        copy.apply(Index(2 * at as u64 + 2), entry.clone()).unwrap();
    }
}

impl Sources for Mutex<World> {
    fn members(&self) -> Vec<NodeId> {
        vec![NodeId(0), NodeId(1)]
    }

    fn ask(&self, calls: Vec<(NodeId, GroupCall)>) -> Result<Vec<Answer>, Error> {
        let mut world = self.lock();
        world.calls_left = world.calls_left.checked_sub(1).ok_or(Error::Stopped)?;
        world.traffic.widest = world.traffic.widest.max(calls.len());
        Ok(calls.into_iter().map(|(node, call)| world.answer(node, call)).collect())
    }

    fn pause(&self) -> Result<(), Error> {
        Ok(())
    }

    fn leave_group(&self) {
        self.lock().traffic.has_left = true;
    }
}

/// Catches up with the present index, with an interruption every few calls if `is_interrupted`, and checks the result.
fn catch_up(world: World, mut copy: MemberCopy, is_interrupted: bool) -> (Traffic, usize) {
    let (least, world) = (2 * world.log.len() as u64, Mutex::new(world));
    loop {
        let calls = 3 + world.lock().prng.below(12);
        world.lock().calls_left = if is_interrupted { calls } else { 100_000 };
        match copy.catch_up(&world, least) {
            Ok(()) => break,
            Err(error) => assert!(is_interrupted, "{error}"),
        }
        copy = MemberCopy::open(1, copy.disk, copy.archive).unwrap();
    }
    let (world, index) = (world.into_inner(), copy.applied.unwrap().index);
    let rows = copy.disk.scan(b"", b"", usize::MAX).unwrap();
    assert!(index >= least && rows[0].0 == b"a" && rows[1..] == world.truth(index));
    (world.traffic, rows.len())
}

#[test]
fn a_member_fetches_only_the_entries_that_it_missed() {
    for seed in 0..4 {
        let top = tempfile::tempdir().unwrap();
        let (mut world, mut copy) = (World::new(&top, seed, 1 << 20), member(&top, "c", 1 << 20, true));
        world.write(500);
        follow(&mut copy, &world.log);
        world.write(200);
        let (traffic, _) = catch_up(world, copy, seed % 2 == 0);
        assert!(traffic.rows == 0 && traffic.entries < 300 && !traffic.has_left, "seed {seed}");
    }
}

#[test]
fn a_full_copy_beside_writers_is_exact_and_repeats_little_when_it_is_interrupted() {
    for seed in 0..if std::env::var_os("SSI_TEST_LONG").is_some() { 12 } else { 2 } {
        let top = tempfile::tempdir().unwrap();
        let (mut world, mut copy) =
            (World::new(&top, seed, 40_000), member(&top, "c", 40_000, seed % 2 == 0));
        world.write(300);
        if seed % 2 == 0 {
            follow(&mut copy, &world.log);
        }
        world.write(600);
        let (traffic, rows) = catch_up(world, copy, true);
        assert!(traffic.has_left && traffic.widest == 8, "seed {seed}");
        assert!(traffic.rows < rows * 11 / 10, "seed {seed}: {} of {rows}", traffic.rows);
    }
}

#[test]
fn members_without_archives_and_a_history_that_the_group_has_lost_still_give_an_exact_copy() {
    for seed in 0..6 {
        let top = tempfile::tempdir().unwrap();
        let (mut world, mut copy) = (World::new(&top, seed, 1 << 20), member(&top, "c", 1 << 20, true));
        world.write(100);
        follow(&mut copy, &world.log);
        match seed % 3 {
            0 => world.is_old = true,
            1 => world.members.iter().for_each(|(member, _)| member.archive.set_paused(true)),
            _ => {
                let rows = vec![MetadataRow { key: b"lost".into(), value: Some(Vec::new()) }];
                copy.apply(Index(202), LogEntry { previous: 200, rows }.encode_to_vec().into()).unwrap();
            }
        }
        world.write(100);
        assert!(catch_up(world, copy, false).0.rows > 0, "seed {seed}");
    }
}

#[test]
fn pages_from_a_history_that_the_group_has_lost_do_not_end_up_in_a_copy() {
    for seed in 0..4 {
        let top = tempfile::tempdir().unwrap();
        let (mut world, copy) = (World::new(&top, seed, 1 << 20), member(&top, "c", 1 << 20, false));
        world.write(100);
        let mut deposed = member(&top, "deposed", 1 << 20, true);
        follow(&mut deposed, &world.log);
        let rows = vec![MetadataRow { key: b"b lost".into(), value: Some(Vec::new()) }];
        deposed.apply(Index(220), LogEntry { previous: 200, rows }.encode_to_vec().into()).unwrap();
        world.deposed = Some(deposed);
        catch_up(world, copy, false);
    }
}
