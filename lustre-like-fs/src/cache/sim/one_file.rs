//! What the simulations of a single file share: its leader, a network that reorders, and the restart of a daemon.

use super::{CLIENTS, start_server};
use crate::cache::state::CacheState;
use crate::host::RequestTime;
use crate::mds::coordinator::Coordinator;
use crate::model::{EntryName, REGULAR, ROOT};
use crate::namespace::MemoryStore;
use crate::rpc::{
    CacheRequest, Callback, ClientId, Create, MetadataCall, MetadataResponse, NamespaceOp, RequestNumber,
    idempotent,
};
use base::{NodeId, Prng};
use std::ops::Range;
use std::time::Duration;

pub const START: RequestTime = RequestTime { wall: 1, steady: Duration::from_secs(1) };

enum Packet {
    Request(CacheRequest, Box<MetadataCall>),
    Confirm(Callback),
    ToClient(Delivery),
}

pub enum Delivery {
    Reply(RequestNumber, Box<MetadataResponse>),
    Revoke(Callback),
}

pub struct Leader {
    pub server: Coordinator<MemoryStore>,
    pub ino: u64,
    waiting: Vec<(usize, CacheRequest, MetadataCall)>,
    network: Vec<(usize, Packet)>,
}

pub fn client(at: usize) -> ClientId {
    ClientId { node: NodeId(at as u32 + 1), incarnation: 1 }
}

/// Each client, with an empty cache.
pub fn clients() -> impl Iterator<Item = (ClientId, CacheState)> {
    (0..CLIENTS).map(client).map(|id| (id, CacheState::new(id.node, Box::new(vec![0; 256 << 10]))))
}

impl Leader {
    /// A leader that has one empty file.
    pub fn new() -> Leader {
        let (server, waiting, network) = (start_server(MemoryStore::default()), Vec::new(), Vec::new());
        let mut leader = Leader { server, ino: 0, waiting, network };
        let place = Some(EntryName { parent: ROOT, name: b"f".into() });
        let create = idempotent(NamespaceOp::Create(Create { place, mode: REGULAR, ..Create::default() }));
        leader.ino = leader.prepare(client(0), &create).reply.attr.unwrap().ino;
        leader
    }

    /// Executes a call before anything is cached.
    pub fn prepare(&mut self, client: ClientId, call: &MetadataCall) -> MetadataResponse {
        self.server.serve(START, client, None, call).unwrap().unwrap()
    }

    pub fn send(&mut self, at: usize, request: CacheRequest, call: MetadataCall) {
        self.network.push((at, Packet::Request(request, call.into())));
    }

    pub fn confirm(&mut self, at: usize, revocations: &mut Vec<Callback>) {
        self.network.extend(revocations.drain(..).map(|callback| (at, Packet::Confirm(callback))));
    }

    fn serve(&mut self, now: RequestTime, at: usize, request: CacheRequest, call: MetadataCall) {
        match self.server.serve(now, client(at), Some(&request), &call).unwrap() {
            Some(response) => {
                self.network.push((at, Packet::ToClient(Delivery::Reply(request.number, response.into()))))
            }
            None => self.waiting.push((at, request, call)),
        }
        for (client, callback) in self.server.take_callbacks() {
            self.network.push((client.node.0 as usize - 1, Packet::ToClient(Delivery::Revoke(callback))));
        }
    }

    /// Takes any packet off the network, and returns it if it is for a client.
    pub fn deliver(&mut self, now: RequestTime, random: &mut Prng) -> Option<(usize, Delivery)> {
        let index = (!self.network.is_empty()).then(|| random.below(self.network.len() as u64))?;
        match self.network.swap_remove(index as usize) {
            (at, Packet::ToClient(delivery)) => return Some((at, delivery)),
            (at, Packet::Request(request, call)) => self.serve(now, at, request, *call),
            (at, Packet::Confirm(callback)) => {
                self.server.confirmed(client(at), &callback);
                for (at, request, call) in std::mem::take(&mut self.waiting) {
                    self.serve(now, at, request, call);
                }
            }
        }
        None
    }

    /// What `Cache::revoke` does first. Returns the callback if the revocation has begun, and else delivers it again.
    pub fn begin_revocation(
        &mut self,
        now: Duration,
        random: &mut Prng,
        (at, state): (usize, &mut CacheState),
        callback: Callback,
    ) -> Option<Callback> {
        let Callback::Revoke(revoke) = &callback else { panic!("no leader has changed") };
        // A revocation that arrives before its lock's grant usually waits for that grant.
        let is_in_turn = state.rest_of_turn(now, self.ino).is_some();
        if is_in_turn || (state.requests.is_under_way(revoke.locks[0].number) && !random.one_in(20)) {
            self.network.push((at, Packet::ToClient(Delivery::Revoke(callback))));
            return None;
        }
        state.begin_revocation(revoke.locks[0]);
        Some(callback)
    }

    /// What `Cache::resume` does with the locks of a daemon that has inherited these buffers.
    pub fn resume(
        &mut self,
        now: Duration,
        id: ClientId,
        state: &mut CacheState,
        buffers: impl Iterator<Item = Range<u64>>,
    ) {
        let writes = Vec::from_iter(buffers.map(|range| (self.ino, range)));
        let locks = state.inherited_locks(&writes);
        if let Some(resume) = locks.request() {
            let request = state.begin_request(now, &MetadataCall::Resume(resume.clone()));
            state.end_request(now, request.number, self.server.resume(id, &request, &resume).ok());
            state.resume_locks(&locks, &writes);
        }
        writes
            .iter()
            .for_each(|_| assert_ne!(state.begin_use(now, self.ino), crate::model::FileState::Unlocked));
    }
}
