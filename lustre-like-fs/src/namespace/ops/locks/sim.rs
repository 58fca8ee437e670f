//! Runs the requests with which `pm::migrate::locks` hands locks over, in random order between the two sides, with repeats and aborts.
//! After each one, a rival must find exactly the process's locks.

use crate::model::{FileLock, LockHeir, LockOwner};
use crate::namespace::{MemoryStore, MetadataTransaction};
use crate::rpc::{LockAction, LockRequest};
use base::Prng;
use std::collections::VecDeque;

const INO: u64 = 2;
const PROCESS: u32 = 7;
const RIVAL: u32 = 8;
const BYTES: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Canary {
    NoBridge,
    HeirsStay,
    NoWait,
}

/// A lock owner. The mover's bridge has a handle of its own.
#[derive(Clone, Copy, PartialEq)]
enum Owner {
    OpenFile,
    Process,
    Bridge,
}

/// The process on one node.
#[derive(Clone, Copy)]
struct Side {
    node: u32,
    /// The pid of the mover that brought it there.
    mover: u32,
}

impl Side {
    fn request(self, action: LockAction, owner: Owner, lock: FileLock) -> LockRequest {
        let first_id = 4 * u64::from(self.mover);
        let handle = first_id + u64::from(owner == Owner::Bridge);
        let owner = LockOwner { node: self.node, incarnation: 1, id: first_id + owner as u64 };
        LockRequest { action: action.into(), lock: FileLock { ino: INO, owner, handle, ..lock } }
    }

    fn on_handles(self, action: LockAction, heir: Option<LockHeir>) -> Vec<LockRequest> {
        [Owner::OpenFile, Owner::Bridge]
            .map(|owner| self.request(action, owner, FileLock { heir, ..FileLock::default() }))
            .into()
    }
}

struct World<'a> {
    prng: Prng,
    canary: Option<Canary>,
    server: MetadataTransaction<'a, MemoryStore>,
    held: Vec<(Owner, FileLock)>,
    /// The requests of sides that will not run again, which may arrive during later moves.
    late: VecDeque<LockRequest>,
}

type Checked<T> = Result<T, &'static str>;

impl World<'_> {
    fn is_granted(&mut self, request: LockRequest) -> bool {
        self.server.lock(&request).unwrap().conflict.is_none()
    }

    /// Probes through another open file of `pid`.
    fn check(&mut self, pid: u32) -> Checked<()> {
        let rival = Side { node: 1 + self.prng.below(3) as u32, mover: 0 };
        for (byte, exclusive) in (0..=BYTES).flat_map(|byte| [(byte, false), (byte, true)]) {
            let probe = FileLock { pid, exclusive, ..lock_of(byte) };
            let is_held =
                self.held.iter().any(|(_, lock)| lock.last == probe.last && (lock.exclusive || exclusive));
            if self.is_granted(rival.request(LockAction::Test, Owner::OpenFile, probe)) == is_held {
                return Err(if is_held { "a lock has a gap" } else { "a lock is left over" });
            }
        }
        Ok(())
    }

    /// False at the first that is refused.
    fn send(&mut self, requests: &[LockRequest]) -> Checked<bool> {
        for &request in requests {
            while self.prng.one_in(3)
                && let Some(late) = self.late.pop_front()
            {
                self.is_granted(late);
                self.check(RIVAL)?;
            }
            if !(0..=self.prng.below(2)).all(|_| self.is_granted(request)) {
                return Ok(false);
            }
            self.check(RIVAL)?;
        }
        Ok(true)
    }

    /// The requests by which `pid` takes the locks of the owner `of`, as the owner `by`.
    fn take(&self, side: Side, of: Owner, by: Owner, pid: u32) -> Vec<LockRequest> {
        let locks = self.held.iter().filter(|held| held.0 == of);
        locks.map(|held| side.request(LockAction::Try, by, FileLock { pid, ..held.1 })).collect()
    }

    /// Returns the side on which the process runs afterwards.
    fn migrate(&mut self, source: Side, target: Side) -> Checked<Side> {
        let heir = Some(LockHeir { process: PROCESS, mover: target.mover });
        let mut before = source.on_handles(LockAction::SetHeir, heir);
        before.extend(self.take(target, Owner::OpenFile, Owner::OpenFile, target.mover));
        if self.canary != Some(Canary::NoBridge) {
            before.extend(self.take(target, Owner::Process, Owner::Bridge, target.mover));
        }
        before.extend(target.on_handles(LockAction::SetHeir, heir));
        // At home, the process exists only after the commit.
        let mut after = self.take(target, Owner::Process, Owner::Process, PROCESS);
        if target.node != 1 {
            before.append(&mut after);
            before.extend(target.on_handles(LockAction::SetHeir, heir));
        }
        let (aborts, has_leftovers) = (self.prng.one_in(3), !self.late.is_empty());
        let cut = if aborts { 2 + self.prng.below(before.len() as u64 - 1) as usize } else { before.len() };
        let is_granted = self.send(&before[..cut])?;
        if !is_granted && !has_leftovers {
            return Err("the target cannot take the locks");
        }
        let (runs, ends) = if aborts || !is_granted { (source, target) } else { (target, source) };
        if aborts || !is_granted {
            after.clear();
        }
        self.late.extend(before.drain(cut..).chain(ends.on_handles(LockAction::Release, None)));
        after.push(runs.request(
            LockAction::Unlock,
            Owner::Bridge,
            FileLock { last: u64::MAX, ..FileLock::default() },
        ));
        if self.canary != Some(Canary::HeirsStay) {
            after.extend(runs.on_handles(LockAction::SetHeir, None));
        }
        for request in after {
            loop {
                let may_wait = !self.late.is_empty() && self.canary != Some(Canary::NoWait);
                if self.send(&[request])? {
                    break;
                }
                may_wait.then_some(()).ok_or("a lock is refused after the commit")?;
            }
        }
        self.check(PROCESS).map(|()| runs)
    }
}

/// A lock of one byte or, for `BYTES`, an flock.
fn lock_of(byte: u64) -> FileLock {
    let (first, last) = if byte == BYTES { (0, u64::MAX) } else { (byte, byte) };
    FileLock { flock: byte == BYTES, first, last, ..FileLock::default() }
}

fn run(seed: u64, canary: Option<Canary>) -> Checked<()> {
    let (store, mut side) = (MemoryStore::default(), Side { node: 1, mover: 100 });
    let server = MetadataTransaction::new(&store, 0, (0, 0), &crate::model::topology::EMPTY);
    let mut world = World { prng: Prng::new(seed), canary, server, held: Vec::new(), late: VecDeque::new() };
    for byte in 0..=BYTES {
        let owner = if byte == BYTES || world.prng.one_in(2) { Owner::OpenFile } else { Owner::Process };
        let lock = FileLock { pid: PROCESS, exclusive: world.prng.one_in(2), ..lock_of(byte) };
        if !world.prng.one_in(3) {
            world.held.push((owner, lock));
            world.send(&[side.request(LockAction::Try, owner, lock)])?;
        }
    }
    for mover in 101..110 {
        let node = 1 + (side.node + world.prng.below(2) as u32) % 3;
        side = world.migrate(side, Side { node, mover })?;
    }
    for request in
        std::mem::take(&mut world.late).into_iter().chain(side.on_handles(LockAction::Release, None))
    {
        world.is_granted(request);
    }
    world.held.clear();
    world.check(RIVAL)
}

#[test]
fn locks_move_without_a_gap_and_leave_nothing_behind() {
    simkit::seeds::sweep("FS", 0, 20).for_each(|seed| run(seed, None).unwrap());
}

#[test]
fn each_canary_is_caught() {
    for canary in [Canary::NoBridge, Canary::HeirsStay] {
        assert!((0..100).any(|seed| run(seed, Some(canary)) == Err("a lock has a gap")), "{canary:?}");
    }
    assert_eq!(run(122_800_022, Some(Canary::NoWait)), Err("a lock is refused after the commit"));
}
