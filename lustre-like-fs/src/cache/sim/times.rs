//! Three nodes write one file through buffers and set its mtime, while daemons restart and the leader records the
//! object's time. Every `stat` must find the time of the latest write or the latest that was set, whichever came last.

use super::CLIENTS;
use super::one_file::{self, Leader, START};
use crate::cache::InstalledReply;
use crate::cache::state::{CacheAttempt, CacheState, LockAdmission, LockDemand, RevocationStep};
use crate::host::RequestTime;
use crate::model::{Attr, Handle, ObjectRef, ObjectStat, ObjectState};
use crate::rpc::{
    CACHING_HANDLE, Callback, ClientId, IoAccessMode, MetadataCall, MetadataResponse, NamespaceOp, SetTime,
    Setattr, idempotent,
};
use base::Prng;
use std::time::Duration;

const STEPS: u64 = 10_000;
const TICK: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq)]
enum CanaryBug {
    /// A pending time takes the object's time before the buffers are stored.
    OvertakesBuffers,
    /// A restarted daemon ends a pending time without the object's.
    DropsPendingTime,
}

struct Node {
    id: ClientId,
    state: CacheState,
    is_open: bool,
    /// The time of each write that is answered but not stored.
    buffers: Vec<i64>,
    /// The object server's reply for the pending time.
    stats: Option<Vec<ObjectStat>>,
    revocations: Vec<Callback>,
}

struct World {
    random: Prng,
    now: RequestTime,
    ino: u64,
    leader: Leader,
    nodes: Vec<Node>,
    object: ObjectStat,
    mtime: i64,
    /// Times that were set while the node had buffers, and pending times that a daemon has inherited.
    deferred: u64,
    inherited: u64,
    canary: Option<CanaryBug>,
}

impl World {
    fn new(seed: u64, canary: Option<CanaryBug>) -> World {
        let node = |(id, state)| Node {
            id,
            state,
            is_open: false,
            buffers: Vec::new(),
            stats: None,
            revocations: Vec::new(),
        };
        let (mut leader, now, nodes) = (Leader::new(), START, one_file::clients().map(node).collect());
        let ino = leader.ino;
        leader.prepare(one_file::client(0), &MetadataCall::Assign(ObjectRef { ino, ..ObjectRef::default() }));
        let object =
            ObjectStat { state: ObjectState::Present.into(), mtime: now.wall, ..ObjectStat::default() };
        let random = Prng::new(seed);
        World { random, now, ino, leader, nodes, object, mtime: now.wall, deferred: 0, inherited: 0, canary }
    }

    fn handle(&self, at: usize, number: u64) -> Handle {
        Handle {
            ino: self.ino,
            node: self.nodes[at].id.node.0,
            incarnation: 1,
            handle: CACHING_HANDLE | number,
        }
    }

    fn flush(&mut self, at: usize) {
        let Node { id, state, .. } = &mut self.nodes[at];
        let flush = state.begin_flush();
        let request = state.begin_request(self.now.steady, &MetadataCall::Flush(flush.clone()));
        let response = self.leader.server.flush(*id, &request, flush).unwrap();
        state.end_request(self.now.steady, request.number, Some(response));
        state.end_flush();
    }

    /// One attempt at a call, in the cache or at the server. `None` if it had no effect but on locks.
    fn call(&mut self, at: usize, call: &MetadataCall) -> Option<MetadataResponse> {
        if !matches!(call, MetadataCall::Acquire(_)) {
            match self.nodes[at].state.execute(self.now, call) {
                CacheAttempt::Done(result) => return Some(*result.unwrap()),
                CacheAttempt::Blocked => return None,
                CacheAttempt::Miss | CacheAttempt::NoCredit => {}
            }
        }
        self.flush(at);
        let Node { id, state, .. } = &mut self.nodes[at];
        let request = state.begin_request(self.now.steady, call);
        self.leader.server.admit(*id).unwrap();
        let mut response = self.leader.server.serve(self.now, *id, Some(&request), call).unwrap();
        let cache = response.as_mut().and_then(|response| response.cache.take());
        let delegated = cache.as_ref().is_some_and(|cache| cache.delegated);
        let ignored = state.end_request(self.now.steady, request.number, cache);
        state
            .conclude(self.now, call, InstalledReply { response: response?, delegated, ignored })
            .map(Result::unwrap)
    }

    /// What `Cache::drain` waits for.
    fn is_drained(&self, at: usize) -> bool {
        self.nodes[at].buffers.is_empty() && !self.nodes[at].state.has_pending_time(self.ino)
    }

    fn open_or_close(&mut self, at: usize) {
        let call = match self.nodes[at].is_open {
            false => MetadataCall::OpenForWriting(self.handle(at, 1)),
            true if self.is_drained(at) => MetadataCall::Close(self.handle(at, 1)),
            true => return,
        };
        let is_done = self.call(at, &call).is_some();
        self.nodes[at].is_open ^= is_done;
    }

    fn write(&mut self, at: usize) {
        let need = LockDemand::new(self.now.steady, self.ino, IoAccessMode::Exclusive);
        let Node { state, buffers, .. } = &mut self.nodes[at];
        match state.admission(self.now.steady, &need) {
            LockAdmission::Now => {
                state.admit(self.now.steady, &need);
                state.note_write(self.ino, &(0..1), self.now.wall);
                buffers.push(self.now.wall);
                self.mtime = self.now.wall;
            }
            LockAdmission::Acquire => drop(self.call(at, &need.call())),
            LockAdmission::Wait(_) => {}
        }
    }

    fn store_buffer(&mut self, at: usize) {
        let Node { state, buffers, .. } = &mut self.nodes[at];
        if !buffers.is_empty() {
            let time = buffers.swap_remove(self.random.below(buffers.len() as u64) as usize);
            self.object.mtime = self.object.mtime.max(time);
            state.end_use(self.ino);
        }
    }

    /// Sets a time in the past or in the future, if the cache can do that by itself.
    fn set_time(&mut self, at: usize) {
        let (time, handle) = (self.random.below(2 * STEPS) as i64, self.handle(at, self.now.wall as u64));
        let set =
            Setattr { ino: self.ino, mtime: Some(SetTime { now: false, at: time }), ..Setattr::default() };
        let Node { state, buffers, .. } = &mut self.nodes[at];
        if let Some(attr) = state.defer_time(self.now, &set, handle, !buffers.is_empty()) {
            assert_eq!((attr.mtime, attr.ctime), (time, self.now.wall));
            self.mtime = time;
            self.deferred += u64::from(!buffers.is_empty());
        }
    }

    /// What `Cache::start_recording_time` does.
    fn advance_pending_time(&mut self, at: usize) {
        let Node { state, buffers, stats, .. } = &mut self.nodes[at];
        let may_ask = buffers.is_empty() || self.canary == Some(CanaryBug::OvertakesBuffers);
        match stats.take() {
            Some(stats) => state.record_time(self.now, self.ino, stats),
            None => *stats = (may_ask && state.has_pending_time(self.ino)).then(|| vec![self.object]),
        }
    }

    /// What `Client::getattr` does.
    fn stat(&mut self, at: usize) -> Option<Attr> {
        let response = self.call(at, &idempotent(NamespaceOp::Getattr(self.ino)))?;
        let known = self.nodes[at].state.attributes(self.ino);
        if known.is_some() || !self.is_drained(at) {
            return known;
        }
        let (mut attr, mut map, state) = (response.reply.attr?, response.objects?, &mut self.nodes[at].state);
        if map.stale {
            attr.mtime = map.update(&[self.object]).unwrap_or(attr.mtime);
        }
        state.remember_extent(&attr, state.extent_version(self.ino));
        Some(attr)
    }

    /// What the leader does for a file that has been closed.
    fn record_stats(&mut self) {
        let (ino, stats) = (self.ino, [self.object]);
        let version = self.leader.server.namespace.inode(ino).unwrap().unwrap().objects.unwrap().version;
        let seen = crate::rpc::Confirmation { ino, version, stats: stats.into(), ..Default::default() };
        for (owner, own) in self.leader.server.for_owners(&[seen]) {
            if self.nodes[owner.node.0 as usize - 1].state.confirm(&own.files[0]).is_some() {
                return;
            }
        }
        let record =
            self.leader.server.run(self.now, |change| change.record_stats(ino, version, &stats, false));
        record.unwrap();
    }

    fn advance_revocation(&mut self, at: usize) {
        let Node { id, state, revocations, .. } = &mut self.nodes[at];
        if revocations.is_empty() {
            return;
        }
        match state.revocation_step(self.now.steady, self.ino, false) {
            RevocationStep::Done => {
                revocations.drain(..).for_each(|callback| self.leader.server.confirmed(*id, &callback))
            }
            RevocationStep::Flush => self.flush(at),
            RevocationStep::InvalidatePages { .. } => state.pages_invalidated(self.ino),
            RevocationStep::Wait => {}
            step => panic!("{step:?} without a kernel"),
        }
    }

    /// What `Cache::resume` does. The leader repeats its callbacks.
    fn restart(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        (node.state, node.stats) = (CacheState::new(node.id.node, node.state.log.copy_area()), None);
        self.flush(at);
        let (now, Node { id, state, buffers, revocations, .. }) = (self.now, &mut self.nodes[at]);
        self.leader.resume(now.steady, *id, state, buffers.iter().map(|_| 0..1));
        self.inherited += state.resume_times(now).len() as u64;
        if self.canary == Some(CanaryBug::DropsPendingTime) {
            state.record_time(now, self.ino, Vec::new());
        }
        revocations.iter().for_each(|callback| begin_revocation(state, callback));
    }

    fn step(&mut self) -> Result<(), String> {
        self.now = RequestTime { wall: self.now.wall + 1, steady: self.now.steady + TICK };
        let at = self.random.below(CLIENTS as u64) as usize;
        match self.random.below(40) {
            0 => self.restart(at),
            1 => self.flush(at),
            2 => self.record_stats(),
            3..6 => self.open_or_close(at),
            6..12 if self.nodes[at].is_open => self.write(at),
            12..18 => self.set_time(at),
            18..22 => self.store_buffer(at),
            22..30 => self.advance_pending_time(at),
            30..33 => {
                if let Some(attr) = self.stat(at).filter(|attr| attr.mtime != self.mtime) {
                    return Err(format!("stale mtime {} on node {}, not {}", attr.mtime, at + 1, self.mtime));
                }
            }
            _ => self.advance_revocation(at),
        }
        for (client, callback) in self.leader.server.take_callbacks() {
            let node = &mut self.nodes[client.node.0 as usize - 1];
            begin_revocation(&mut node.state, &callback);
            node.revocations.push(callback);
        }
        Ok(())
    }
}

fn begin_revocation(state: &mut CacheState, callback: &Callback) {
    let Callback::Revoke(revoke) = callback else { panic!("no leader has changed") };
    revoke.locks.iter().for_each(|lock| state.begin_revocation(*lock));
}

fn simulate(seed: u64, canary: Option<CanaryBug>) -> Result<World, String> {
    let mut world = World::new(seed, canary);
    (0..STEPS).try_for_each(|_| world.step()).map(|()| world)
}

#[test]
fn a_time_that_was_set_holds_until_the_next_write() {
    let run = |seed| simulate(seed, None).unwrap_or_else(|fault| panic!("seed {seed}: {fault}"));
    let counts = Vec::from_iter(super::seeds().map(run).map(|world| [world.deferred, world.inherited]));
    assert!(counts.iter().any(|counts| !counts.contains(&0)), "{counts:?}");
}

#[test]
fn the_canaries_are_caught() {
    for canary in [CanaryBug::OvertakesBuffers, CanaryBug::DropsPendingTime] {
        assert!(
            (0..20)
                .filter_map(|seed| simulate(seed, Some(canary)).err())
                .any(|fault| fault.contains("stale"))
        );
    }
}
