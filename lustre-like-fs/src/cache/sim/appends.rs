//! Three nodes open one file to append to it or to follow it. A sole appender buffers under the exclusive lock, its
//! buffers are stored in any order, and its daemon restarts.
//!
//! A read or `stat` must see every append that has ended, and a read must find neither a gap nor a record out of place.

use super::one_file::{self, Delivery, Leader, START};
use super::{CLIENTS, seeds};
use crate::cache::attempts::LockAttempts;
use crate::cache::state::{CacheState, LockAdmission, LockDemand, RevocationStep};
use crate::host::RequestTime;
use crate::model::Handle;
use crate::rpc::{
    CACHING_HANDLE, CacheRequest, Callback, ClientId, IoAccessMode, MetadataCall, MetadataResponse,
    NamespaceOp, RequestNumber, idempotent,
};
use base::Prng;
use std::time::Duration;

const STEPS: u64 = 40_000;
const TICK: Duration = Duration::from_micros(100);
const WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum CanaryBug {
    /// A client buffers although the server has refused the exclusive lock.
    BuffersUnderSharedLock,
    /// A revocation does not wait for the buffers.
    KeepsBuffers,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    /// Closes the node's handle, and opens another for appending or for reading.
    Reopen {
        appends: bool,
    },
    Append,
    Read,
    Stat,
}

struct Call {
    operation: Operation,
    need: LockDemand,
    /// How many appends had ended when the call began.
    least: usize,
    sent: Option<RequestNumber>,
    is_admitted: bool,
}

struct Node {
    id: ClientId,
    state: CacheState,
    attempts: LockAttempts,
    /// Whether the node has the file open, and then whether for appending.
    appends: Option<bool>,
    call: Option<Call>,
    /// The offset and record of each append that is answered but not stored.
    buffers: Vec<(usize, usize)>,
    revocations: Vec<Callback>,
}

struct World {
    random: Prng,
    now: RequestTime,
    ino: u64,
    leader: Leader,
    nodes: Vec<Node>,
    /// The stored records; `None` reads as zeros. Each record is its number in the order of all appends.
    objects: Vec<Option<usize>>,
    appended: usize,
    /// The appends that were buffered while another node had the file open.
    followed: u64,
    canary: Option<CanaryBug>,
}

impl World {
    fn new(seed: u64, canary: Option<CanaryBug>) -> World {
        let node = |(id, state)| Node {
            id,
            state,
            attempts: LockAttempts::default(),
            appends: None,
            call: None,
            buffers: Vec::new(),
            revocations: Vec::new(),
        };
        let (random, leader, nodes) =
            (Prng::new(seed), Leader::new(), one_file::clients().map(node).collect());
        World {
            random,
            now: START,
            ino: leader.ino,
            leader,
            nodes,
            objects: Vec::new(),
            appended: 0,
            followed: 0,
            canary,
        }
    }

    fn new_call(&mut self, at: usize) -> Option<Call> {
        let Node { state, attempts, appends, .. } = &mut self.nodes[at];
        // In three of four periods one node appends, and in the fourth all do.
        let period = (self.now.steady.as_millis() / 500 % 4) as usize;
        let is_appender = period == at || period == CLIENTS;
        let operation = match self.random.below(60) {
            _ if *appends != Some(is_appender) => Operation::Reopen { appends: is_appender },
            0 => Operation::Read,
            1 => Operation::Stat,
            _ => is_appender.then_some(Operation::Append)?,
        };
        let mut need = LockDemand::new(self.now.steady, self.ino, IoAccessMode::Read);
        if operation == Operation::Append {
            need.access = IoAccessMode::Write;
            need.prefers_caching = attempts.advance(state.write_permission(&need));
        }
        Some(Call { operation, need, least: self.appended, sent: None, is_admitted: false })
    }

    fn advance_call(&mut self, at: usize) -> Result<(), String> {
        let (now, ino, Node { id, state, call, appends, buffers, .. }) =
            (self.now.steady, self.ino, &mut self.nodes[at]);
        let Some(call) = call else {
            self.nodes[at].call = self.new_call(at);
            return Ok(());
        };
        let handle = Handle { ino, node: id.node.0, incarnation: 1, handle: CACHING_HANDLE };
        let request = match (call.operation, state.admission(now, &call.need)) {
            _ if call.is_admitted => return self.execute(at),
            _ if call.sent.is_some() => return Ok(()),
            // A node stores its own buffers before it closes the file or looks at it.
            (Operation::Reopen { .. } | Operation::Stat | Operation::Read, _) if !buffers.is_empty() => {
                return Ok(());
            }
            (Operation::Reopen { .. }, _) if appends.is_some() => MetadataCall::Close(handle),
            (Operation::Reopen { appends: true }, _) => MetadataCall::OpenForWriting(handle),
            (Operation::Reopen { appends: false }, _) => idempotent(NamespaceOp::Open(handle)),
            (Operation::Stat, _) => idempotent(NamespaceOp::Getattr(ino)),
            (_, LockAdmission::Acquire) => call.need.call(),
            (_, LockAdmission::Wait(_)) => return Ok(()),
            (_, LockAdmission::Now) => {
                state.admit(now, &call.need);
                call.is_admitted = true;
                return Ok(());
            }
        };
        let cache = CacheRequest { execute: true, ..state.begin_request(now, &request) };
        call.sent = Some(cache.number);
        self.leader.send(at, cache, request);
        Ok(())
    }

    fn store(&mut self, offset: usize, record: usize) {
        self.objects.resize(self.objects.len().max(offset + 1), None);
        self.objects[offset] = Some(record);
    }

    /// A read or an append that has its lock.
    fn execute(&mut self, at: usize) -> Result<(), String> {
        let is_followed = self.nodes.iter().filter(|node| node.appends.is_some()).count() > 1;
        let (ino, Node { state, call, buffers, .. }) = (self.ino, &mut self.nodes[at]);
        let Call { operation, need, least, .. } = call.take().unwrap();
        let may_buffer = state.exclusive_lock(ino).is_some()
            || (need.prefers_caching && self.canary == Some(CanaryBug::BuffersUnderSharedLock));
        if operation == Operation::Read {
            state.end_use(ino);
            let is_whole = (0..).zip(&self.objects).all(|(offset, record)| *record == Some(offset));
            return (is_whole && self.objects.len() >= least).then_some(()).ok_or("a read is stale".into());
        }
        if may_buffer {
            let end = buffers.iter().map(|buffer| buffer.0 + 1).fold(self.objects.len(), usize::max);
            buffers.push((end, self.appended));
            self.followed += u64::from(is_followed);
            if self.canary == Some(CanaryBug::KeepsBuffers) {
                state.end_use(ino);
            }
        } else {
            state.end_use(ino);
            self.store(self.objects.len(), self.appended);
        }
        self.appended += 1;
        Ok(())
    }

    /// Stores a buffer, or restarts the daemon as `Cache::resume` does.
    fn advance_buffers(&mut self, at: usize) {
        let (now, ino, Node { id, state, buffers, call, revocations, .. }) =
            (self.now.steady, self.ino, &mut self.nodes[at]);
        if buffers.is_empty() {
            return;
        }
        if self.canary.is_none() && call.is_none() && revocations.is_empty() && self.random.one_in(20) {
            *state = CacheState::new(id.node, state.log.copy_area());
            self.leader.resume(
                now,
                *id,
                state,
                buffers.iter().map(|&(offset, _)| offset as u64..offset as u64 + 1),
            );
            return assert!(state.exclusive_lock(ino).is_some());
        }
        let (offset, record) = buffers.swap_remove(self.random.below(buffers.len() as u64) as usize);
        if self.canary != Some(CanaryBug::KeepsBuffers) {
            state.end_use(ino);
        }
        self.store(offset, record);
    }

    fn advance_revocation(&mut self, at: usize) {
        let Node { state, revocations, .. } = &mut self.nodes[at];
        match state.revocation_step(self.now.steady, self.ino, false) {
            RevocationStep::InvalidatePages { .. } => state.pages_invalidated(self.ino),
            RevocationStep::Done => self.leader.confirm(at, revocations),
            step => assert_eq!(step, RevocationStep::Wait),
        }
    }

    fn receive_reply(
        &mut self,
        at: usize,
        number: RequestNumber,
        response: MetadataResponse,
    ) -> Result<(), String> {
        let (now, Node { state, call, appends, .. }) = (self.now.steady, &mut self.nodes[at]);
        let is_granted = state.end_request(now, number, response.cache).is_empty();
        let mut going = Call { sent: None, ..call.take().unwrap() };
        match going.operation {
            Operation::Reopen { .. } if appends.take().is_some() => {}
            Operation::Reopen { appends: opened } => *appends = Some(opened),
            Operation::Stat if self.objects.len() < going.least => return Err("a size is stale".into()),
            Operation::Stat => {}
            Operation::Append | Operation::Read => {
                going.is_admitted =
                    is_granted && state.admit(now, &going.need) != crate::model::FileState::Unlocked;
                *call = Some(going);
            }
        }
        Ok(())
    }

    fn deliver(&mut self) -> Result<(), String> {
        match self.leader.deliver(self.now, &mut self.random) {
            Some((at, Delivery::Reply(number, response))) => self.receive_reply(at, number, *response)?,
            Some((at, Delivery::Revoke(callback))) => {
                let Node { state, revocations, .. } = &mut self.nodes[at];
                revocations.extend(self.leader.begin_revocation(
                    self.now.steady,
                    &mut self.random,
                    (at, state),
                    callback,
                ));
            }
            None => {}
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.now = RequestTime { wall: self.now.wall + 1, steady: self.now.steady + TICK };
        let at = self.random.below(CLIENTS as u64) as usize;
        match self.random.below(12) {
            0..6 => self.advance_call(at)?,
            6 | 7 => self.advance_buffers(at),
            8 => self.advance_revocation(at),
            _ => self.deliver()?,
        }
        let late = self.nodes[at].call.as_ref().filter(|call| self.now.steady > call.need.since + WAIT_MAX);
        late.map_or(Ok(()), |call| Err(format!("{:?} on node {} makes no progress", call.operation, at + 1)))
    }
}

fn simulate(seed: u64, canary: Option<CanaryBug>) -> Result<World, String> {
    let mut world = World::new(seed, canary);
    (0..STEPS).try_for_each(|_| world.step()).map(|()| world)
}

#[test]
fn a_follower_sees_every_buffered_append() {
    let run = |seed| simulate(seed, None).unwrap_or_else(|fault| panic!("seed {seed}: {fault}")).followed;
    let followed: u64 = seeds().map(run).sum();
    assert!(
        followed > 20 * seeds().count() as u64,
        "only {followed} appends were buffered beside a follower"
    );
}

#[test]
fn the_canaries_are_caught() {
    for canary in [CanaryBug::BuffersUnderSharedLock, CanaryBug::KeepsBuffers] {
        let mut faults = (0..40).filter_map(|seed| simulate(seed, Some(canary)).err());
        assert!(faults.any(|fault| fault.contains("stale")), "{canary:?}");
    }
}
