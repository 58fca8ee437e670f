//! Three nodes take file locks under delegations, on a network that loses, repeats and reorders, while daemons restart,
//! the leader changes and nodes die.
//!
//! A model executes each request at the moment when a client or the server does, on one table that has all locks. Both
//! must find the same conflict, and leave the node with the same locks.

mod gateway;

use super::{CLIENTS, CallbackId, Packet, seeds, sorted, start_server};
use crate::cache::state::{CacheAttempt, CacheState, RevocationStep};
use crate::host::RequestTime;
use crate::mds::coordinator::Coordinator;
use crate::model::{FileLock, LockOwner};
use crate::namespace::{MemoryStore, MetadataTransaction, Store};
use crate::rpc::{CacheRequest, Callback, ClientId, LockAction, LockRequest, MetadataCall, MetadataResponse};
use base::{NodeId, Prng};
use dlm::Mode;
use std::collections::BTreeMap;
use std::time::Duration;

const STEPS: u64 = 12_000;
const TICK: Duration = Duration::from_millis(2);
const FILES: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum CanaryBug {
    /// A client takes a shared delegation for an exclusive one.
    ExcludesUnderSharedDelegation,
    /// A flush does not bring the locks that were taken under a delegation.
    FlushesNoLocks,
    /// A new leader grants locks before the clients have returned their delegations.
    SkipsRecovery,
    /// A gateway's old locks end during its grace period.
    SkipsGrace,
}

struct Client {
    id: ClientId,
    state: CacheState,
    /// The program's request, how often it has been delegated, and its message to the server.
    call: Option<(LockRequest, u32, Option<CacheRequest>)>,
    flush: Option<(CacheRequest, MetadataCall)>,
    /// A callback or an eviction, and the delegations still to be given up.
    revocations: Vec<(Option<CallbackId>, Vec<u64>)>,
    is_resuming: bool,
    finished: u64,
}

#[derive(Debug, Default)]
struct Coverage {
    exclusive_hits: u64,
    /// Shared locks that a client has granted while another had cached locks on the same file.
    shared_hits: u64,
    conflicts: u64,
}

struct World {
    random: Prng,
    now: RequestTime,
    server: Coordinator<MemoryStore>,
    starts: u64,
    callbacks: BTreeMap<CallbackId, (ClientId, Callback)>,
    last_callback: u64,
    clients: Vec<Client>,
    network: Vec<(ClientId, Packet)>,
    model: MemoryStore,
    gateway: gateway::Gateway,
    coverage: Coverage,
    canary: Option<CanaryBug>,
}

fn new_client(id: ClientId) -> Client {
    let state = CacheState::new(id.node, Box::new(vec![0; 32 << 10]));
    Client { id, state, call: None, flush: None, revocations: Vec::new(), is_resuming: false, finished: 0 }
}

impl World {
    fn change_model<T>(&mut self, work: impl FnOnce(&mut MetadataTransaction<'_, MemoryStore>) -> T) -> T {
        let mut change = MetadataTransaction::new(&self.model, 0, (0, 0), &crate::model::topology::EMPTY);
        let (result, batch) = (work(&mut change), change.into_batch());
        self.model.commit(batch).unwrap();
        result
    }

    fn check(&mut self, request: &LockRequest, response: &MetadataResponse) -> Result<(), String> {
        let expected = self.change_model(|change| change.lock(request).unwrap());
        self.coverage.conflicts += u64::from(expected.conflict.is_some());
        // Of the conflicting locks that start lowest, any may be reported.
        let start = |response: &MetadataResponse| response.conflict.map(|held| held.first);
        let is_right = start(response) == start(&expected)
            && response.held.len() == expected.held.len()
            && response.held.iter().all(|held| expected.held.contains(held));
        if is_right { Ok(()) } else { Err(format!("stale result of {request:?}: {:?}", response.conflict)) }
    }

    /// There are periods of readers only, of one busy node, and of anything.
    fn new_request(&mut self, at: usize) -> Option<LockRequest> {
        let (period, id, random) = (self.now.steady.as_secs() / 2, self.clients[at].id, &mut self.random);
        (period % 3 != 1 || at as u64 == period / 3 % CLIENTS as u64 || random.one_in(40)).then_some(())?;
        let (process, flock, first) = (random.below(2), random.one_in(3), random.below(4));
        let (first, last) = if flock { (0, u64::MAX) } else { (first, first + random.below(3)) };
        let action = match random.below(10) {
            0..4 => LockAction::Try,
            4 => LockAction::Test,
            5 => LockAction::Unlock,
            _ => LockAction::Release,
        };
        let lock = FileLock {
            ino: 2 + random.below(FILES),
            owner: LockOwner { node: id.node.0, incarnation: id.incarnation, id: process },
            exclusive: !period.is_multiple_of(3) && random.one_in(2),
            handle: process,
            flock,
            first,
            last,
            ..FileLock::default()
        };
        Some(LockRequest { action: action.into(), lock })
    }

    fn flush(&mut self, at: usize) {
        let Client { id, state, flush, .. } = &mut self.clients[at];
        let (request, call) = flush.get_or_insert_with(|| {
            let mut changes = state.begin_flush();
            changes.rows.retain(|row| row.value.is_none() || self.canary != Some(CanaryBug::FlushesNoLocks));
            let call = MetadataCall::Flush(changes);
            (state.begin_request(self.now.steady, &call), call)
        });
        self.network.push((*id, Packet::Request(request.clone(), call.clone())));
    }

    /// What `Cache::lock_file` does.
    fn advance_call(&mut self, at: usize) -> Result<(), String> {
        let Client { id, state, call, is_resuming, .. } = &mut self.clients[at];
        *is_resuming &= state.has_changes();
        if *is_resuming {
            self.flush(at);
            return Ok(());
        }
        let Some((request, delegations, sent)) = call else {
            self.clients[at].call = self.new_request(at).map(|request| (request, 0, None));
            return Ok(());
        };
        let (request, call) = (*request, MetadataCall::Lock(*request));
        match if sent.is_some() { CacheAttempt::Miss } else { state.lock_file(self.now, &request) } {
            CacheAttempt::Done(response) => {
                let has_locks =
                    |client: &&Client| client.state.log.contents.file_locks.contains_key(&request.lock.ino);
                if request.action() == LockAction::Try {
                    self.coverage.exclusive_hits += u64::from(request.lock.exclusive);
                    self.coverage.shared_hits += u64::from(self.clients.iter().filter(has_locks).count() > 1);
                }
                self.finish_call(at);
                return self.check(&request, &response.unwrap());
            }
            CacheAttempt::Miss if sent.is_none() || self.random.one_in(3) => {
                let begin = || CacheRequest {
                    execute: *delegations >= 2,
                    ..state.begin_request(self.now.steady, &call)
                };
                let sent = sent.get_or_insert_with(begin).clone();
                self.network.push((*id, Packet::Request(sent, call)));
            }
            _ => {}
        }
        Ok(())
    }

    fn finish_call(&mut self, at: usize) {
        let client = &mut self.clients[at];
        (client.call, client.finished) = (None, client.finished + 1);
    }

    fn advance_revocation(&mut self, at: usize) {
        let Client { id, state, revocations, is_resuming: false, .. } = &mut self.clients[at] else { return };
        while let Some((callback, locks)) = revocations.last_mut() {
            while let Some(&lock) = locks.last() {
                match state.revocation_step(self.now.steady, lock, callback.is_none()) {
                    RevocationStep::Flush => return self.flush(at),
                    RevocationStep::Done => drop(locks.pop()),
                    step => panic!("{step:?} for file locks"),
                }
            }
            self.network.extend(callback.map(|callback| (*id, Packet::Confirmation(callback))));
            revocations.pop();
        }
    }

    /// A request that has to wait is dropped, because its client repeats it.
    fn serve(&mut self, at: usize, cache: CacheRequest, call: MetadataCall) -> Result<(), String> {
        let Client { id, ref state, .. } = self.clients[at];
        self.server.admit(id).unwrap();
        let response = match call {
            MetadataCall::Flush(flush) => Some(MetadataResponse {
                cache: self.server.flush(id, &cache, flush).ok(),
                ..Default::default()
            }),
            // The leader keeps a file's lock requests in order, so no repetition comes after a later request.
            MetadataCall::Lock(request) if state.requests.is_under_way(cache.number) => {
                let may_delegate = !self.random.one_in(10);
                let response = self.server.lock(self.now, id, Some(&cache), &request, may_delegate).unwrap();
                let mut executed = response.iter().filter(|response| response.cache.is_none());
                executed.try_for_each(|response| self.check(&request, response))?;
                response
            }
            _ => None,
        };
        self.network.extend(response.map(|response| (id, Packet::Reply(cache.number, response.into()))));
        Ok(())
    }

    fn receive_reply(&mut self, at: usize, number: u64, mut response: MetadataResponse) {
        let Client { state, call, flush, .. } = &mut self.clients[at];
        let is_delegated = response.cache.is_some();
        if self.canary == Some(CanaryBug::ExcludesUnderSharedDelegation) {
            let grants = response.cache.iter_mut().flat_map(|cache| &mut cache.grants);
            grants.for_each(|grant| grant.mode = Mode::EX as u32);
        }
        state.end_request(self.now.steady, number, response.cache.take());
        if flush.take_if(|(request, _)| request.number == number).is_some() {
            state.end_flush();
        } else if let Some((_, delegations, sent)) = call
            && sent.take_if(|sent| sent.number == number).is_some()
        {
            *delegations += 1;
            if !is_delegated {
                self.finish_call(at);
            }
        }
    }

    fn deliver(&mut self) -> Result<(), String> {
        if self.network.is_empty() {
            return Ok(());
        }
        let (id, packet) = self.network.swap_remove(self.random.below(self.network.len() as u64) as usize);
        let Some(at) = self.clients.iter().position(|client| client.id == id) else { return Ok(()) };
        match self.random.below(30) {
            0 => return Ok(()),
            1 => self.network.push((id, packet.clone())),
            _ => {}
        }
        match packet {
            Packet::Request(request, call) => self.serve(at, request, call)?,
            Packet::Reply(number, response) => self.receive_reply(at, number, *response),
            Packet::Callback(key, callback) => {
                let Client { state, revocations, .. } = &mut self.clients[at];
                let locks = match &callback {
                    Callback::Revoke(revoke) => {
                        revoke.locks.iter().for_each(|lock| state.begin_revocation(*lock));
                        revoke.locks.iter().map(|lock| lock.ino).collect()
                    }
                    _ => state.begin_revoking_all(callback == Callback::RevokeCaching(())),
                };
                revocations.push((Some(key), sorted(locks)));
            }
            Packet::Confirmation(key) => {
                if let Some((client, callback)) = self.callbacks.remove(&key) {
                    self.server.confirmed(client, &callback);
                }
            }
        }
        Ok(())
    }

    fn inject_fault(&mut self, at: usize) {
        let client = &mut self.clients[at];
        match self.random.below(8) {
            0..3 => {
                client.state = CacheState::new(client.id.node, client.state.log.copy_area());
                (client.flush, client.is_resuming) = (None, true);
                client.revocations.clear();
                client.call.iter_mut().for_each(|call| call.2 = None);
            }
            3 | 4 => {
                let (mut store, rows) =
                    (MemoryStore::default(), self.server.namespace.store().scan(&[], &[], usize::MAX));
                store
                    .commit(rows.unwrap().into_iter().map(|(key, value)| (key, Some(value))).collect())
                    .unwrap();
                (self.server, self.starts) = (start_server(store), self.starts + 1);
                self.callbacks.clear();
                if self.canary == Some(CanaryBug::SkipsRecovery) {
                    self.clients
                        .iter()
                        .for_each(|client| self.server.confirmed(client.id, &Callback::RevokeAll(())));
                }
            }
            5 => {
                let dead = client.id;
                *client = new_client(ClientId { incarnation: dead.incarnation + 1, ..dead });
                self.server
                    .namespace
                    .drop_lives(0, |node, incarnation| ClientId { node, incarnation } == dead)
                    .unwrap();
                for ino in 2..2 + FILES {
                    self.change_model(|change| {
                        change.drop_locks(ino, |lock| lock.owner.node == dead.node.0).unwrap()
                    });
                }
            }
            _ => client.revocations.push((None, client.state.begin_eviction(0))),
        }
    }

    fn step(&mut self, with_faults: bool) -> Result<(), String> {
        self.now.steady += TICK;
        let at = self.random.below(CLIENTS as u64) as usize;
        match self.random.below(600) {
            0 if with_faults => self.inject_fault(at),
            0..6 => self.flush(at),
            6..16 => {
                let repeated = self.callbacks.iter();
                self.network
                    .extend(repeated.map(|(key, (id, call))| (*id, Packet::Callback(*key, call.clone()))));
            }
            16..100 => self.advance_revocation(at),
            100..280 => self.advance_call(at)?,
            280..290 => self.advance_gateway(at)?,
            _ => self.deliver()?,
        }
        let live: Vec<ClientId> = self.clients.iter().map(|client| client.id).collect();
        self.server.expire(self.now, |client| (!live.contains(&client)).then_some(self.now.steady)).unwrap();
        for (client, callback) in self.server.take_callbacks() {
            self.last_callback += 1;
            let key = (self.starts, self.last_callback);
            self.network.push((client, Packet::Callback(key, callback.clone())));
            self.callbacks.insert(key, (client, callback));
        }
        self.callbacks.retain(|_, (client, _)| self.server.has_client(*client));
        Ok(())
    }
}

fn simulate(seed: u64, canary: Option<CanaryBug>) -> Result<Coverage, String> {
    let ids = (1..=CLIENTS as u32).map(|node| ClientId { node: NodeId(node), incarnation: 1 });
    let mut world = World {
        random: Prng::new(seed),
        now: RequestTime { wall: 1, steady: Duration::from_secs(1) },
        server: start_server(MemoryStore::default()),
        starts: 0,
        callbacks: BTreeMap::new(),
        last_callback: 0,
        clients: ids.map(new_client).collect(),
        network: Vec::new(),
        model: MemoryStore::default(),
        gateway: Default::default(),
        coverage: Coverage::default(),
        canary,
    };
    (0..STEPS).try_for_each(|_| world.step(true))?;
    world.clients.iter_mut().for_each(|client| client.finished = 0);
    let mut spare_steps = 0..STEPS;
    while world.clients.iter().any(|client| client.finished < 3) {
        spare_steps.next().ok_or("a request never ended")?;
        world.step(false)?;
    }
    Ok(world.coverage)
}

#[test]
fn cached_locks_give_the_results_of_one_table() {
    let run = |seed| simulate(seed, None).unwrap_or_else(|fault| panic!("seed {seed}: {fault}"));
    let runs: Vec<Coverage> = seeds().map(run).collect();
    let is_common = |count: fn(&Coverage) -> u64| runs.iter().map(count).sum::<u64>() > runs.len() as u64;
    assert!(
        is_common(|run| run.exclusive_hits)
            && is_common(|run| run.shared_hits)
            && is_common(|run| run.conflicts),
        "{runs:?}"
    );
}

#[test]
fn the_canaries_are_caught() {
    for canary in [
        CanaryBug::ExcludesUnderSharedDelegation,
        CanaryBug::FlushesNoLocks,
        CanaryBug::SkipsRecovery,
        CanaryBug::SkipsGrace,
    ] {
        let mut faults = (0..40).filter_map(|seed| simulate(seed, Some(canary)).err());
        assert!(faults.any(|fault| fault.contains("stale")), "{canary:?}");
    }
}
