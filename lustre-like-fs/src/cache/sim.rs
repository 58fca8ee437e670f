//! The cores of the cache protocol in a seeded simulation: three clients and the server, on a network that loses, repeats,
//! reorders and partitions, while daemons restart and nodes die.
//!
//! A model applies every change at the moment when a client or the server executes it. Every result, also one that a kernel
//! has cached, must be what the model had at some moment of its operation. `data` does the same for a file's contents,
//! `appends` for a log that other nodes follow, `times` for its mtime, and `file_locks` for locks.

mod appends;
mod data;
mod file_locks;
mod one_file;
mod times;

use super::InstalledReply;
use super::state::{CacheAttempt, CacheState, RevocationStep};
use crate::host::RequestTime;
use crate::mds::coordinator::Coordinator;
use crate::model::{DentryRecord, EntryName, Inode, OperationId, REGULAR, ROOT, record};
use crate::namespace::{Batch, MemoryStore, Namespace, Store};
use crate::rpc::{
    self, CacheRequest, Callback, ClientId, Create, KERNEL_VALID, MetaRequest, MetadataCall,
    MetadataResponse, MountCreate, NamespaceOp, Readdir, Rename, Setattr, idempotent,
};
use base::{NodeId, Prng};
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

const CLIENTS: usize = 3;
const NAMES: u64 = 4;
/// Spare files fill this table.
const LOCKS_MAX: usize = 16;
const STEPS: u64 = 4_000;
const TICK: Duration = Duration::from_millis(5);
/// The length of a step in a burst, in which the directory stays contended and the clients take turns.
const BURST_TICK: Duration = Duration::from_micros(100);

/// What a name stands for: its inode, and that inode's owner, which every change makes unique.
type Files = BTreeMap<u8, (u64, u32)>;

/// Identifies a callback: the server's restart count, and the callback's number.
type CallbackId = (u64, u64);

#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "few are under way at a time")]
enum Packet {
    Request(CacheRequest, MetadataCall),
    Reply(u64, Box<MetadataResponse>),
    Callback(CallbackId, Callback),
    Confirmation(CallbackId),
}

/// A program's call.
struct Call {
    call: MetadataCall,
    /// The index of the model's latest state when the call began.
    since: usize,
    began: Duration,
    request: Option<CacheRequest>,
    /// The call that the request carries instead, to get the locks without a flush.
    lookup: Option<MetadataCall>,
    delegations: u32,
    is_repeated: bool,
}

struct Client {
    id: ClientId,
    state: CacheState,
    calls: Vec<Call>,
    flush: Option<(CacheRequest, MetadataCall)>,
    /// The spare files in that flush.
    spares: Vec<Inode>,
    /// A callback or an eviction, whether it is for all locks, and the inodes still to be given up.
    revocations: Vec<(Option<CallbackId>, bool, Vec<u64>)>,
    /// The kernel's attribute cache: each inode's owner and the entry's expiry time.
    kernel: HashMap<u64, (u32, Duration)>,
    inherited_until: Duration,
    /// A restarted daemon flushes its predecessor's changes before it serves anything.
    is_resuming: bool,
    is_cut_off: bool,
}

/// How often a run has reached the parts of the protocol that only save time.
#[derive(Clone, Copy, Debug, Default)]
struct Coverage {
    /// Operations that needed no server.
    hits: u64,
    turns: u64,
    recalls: u64,
    /// Updates of a retained listing that had lost names.
    updates: u64,
    spares_taken: u64,
    /// Requests that got the locks for a removal without a flush.
    removal_lookups: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum CanaryBug {
    /// One revocation counts as confirmed although it was never sent.
    SkipsRevocation,
    /// The update of a retained listing lacks the removed names.
    KeepsRemovedNames,
    UsesUncommittedSpares,
}

struct World {
    random: Prng,
    now: RequestTime,
    server: Coordinator<MemoryStore>,
    starts: u64,
    callbacks: BTreeMap<u64, (ClientId, Callback)>,
    /// Requests that wait for a revocation.
    waiting: Vec<(ClientId, CacheRequest, MetadataCall)>,
    clients: Vec<Client>,
    network: Vec<(ClientId, Packet)>,
    history: Vec<Files>,
    serial: u32,
    coverage: Coverage,
    canary: Option<CanaryBug>,
}

fn place(name: u64) -> EntryName {
    EntryName { parent: ROOT, name: vec![b'0' + name as u8] }
}

fn new_client(node: u32, incarnation: u64) -> Client {
    Client {
        id: ClientId { node: NodeId(node), incarnation },
        state: CacheState::new(NodeId(node), Box::new(vec![0; 256 << 10])),
        calls: Vec::new(),
        flush: None,
        spares: Vec::new(),
        revocations: Vec::new(),
        kernel: HashMap::new(),
        inherited_until: Duration::ZERO,
        is_resuming: false,
        is_cut_off: false,
    }
}

fn start_server(store: MemoryStore) -> Coordinator<MemoryStore> {
    let mut namespace = Namespace::open(store, 0).unwrap();
    namespace.set_servers(vec![NodeId(1)]);
    Coordinator::new(namespace, LOCKS_MAX)
}

impl World {
    fn stored(&self) -> Batch {
        let rows = self.server.namespace.store().scan(&[], &[], usize::MAX).unwrap();
        rows.into_iter().map(|(key, value)| (key, Some(value))).collect()
    }

    /// The server's records with the changes that live clients hold back.
    fn files(&self) -> Files {
        let read = |key: &[u8]| {
            let logs = self.clients.iter().map(|client| &client.state.log.contents);
            let held_back =
                logs.flat_map(|log| [&log.dirty, &log.flushing]).find_map(|changes| changes.get(key));
            held_back.cloned().unwrap_or_else(|| self.server.namespace.store().read(key).unwrap())
        };
        let file = |name: Vec<u8>| {
            let ino = DentryRecord::decode(&read(&record::name_key(ROOT, &name))?[..]).unwrap().ino;
            let inode = read(&record::inode_key(ino)).expect("a name has an inode");
            Some((name[0], (ino, Inode::decode(&inode[..]).unwrap().uid)))
        };
        (0..NAMES).filter_map(|name| file(place(name).name)).collect()
    }

    /// Applies a change that has just succeeded.
    fn apply(&mut self, call: &MetadataCall, response: &MetadataResponse) -> Result<(), String> {
        let mut files = self.history.last().unwrap().clone();
        let name = |place: &Option<EntryName>| place.as_ref().unwrap().name[0];
        let is_possible = match call.verb().unwrap() {
            NamespaceOp::Create(create) => {
                let attr = response.reply.attr.as_ref().unwrap();
                if response.objects.as_ref().is_some_and(|map| !map.objects.is_empty()) {
                    self.coverage.spares_taken += 1;
                    let stored = self.server.namespace.store().read(&record::inode_key(attr.ino)).unwrap();
                    let stored = stored.map(|value| Inode::decode(&value[..]).unwrap());
                    if !stored.is_some_and(|inode| inode.writers == 1 && inode.placed_object(0).is_some()) {
                        return Err(format!("the server's record of spare file {} is stale", attr.ino));
                    }
                }
                files.insert(name(&create.place), (attr.ino, attr.uid)).is_none()
            }
            NamespaceOp::Unlink(place) => files.remove(&place.name[0]).is_some(),
            NamespaceOp::Rename(rename) => {
                files.remove(&name(&rename.from)).map(|file| files.insert(name(&rename.to), file)).is_some()
            }
            NamespaceOp::Setattr(set) => {
                files
                    .values_mut()
                    .filter(|file| file.0 == set.ino)
                    .for_each(|file| file.1 = set.uid.unwrap());
                true
            }
            _ => return Ok(()),
        };
        self.history.push(files);
        if is_possible { Ok(()) } else { Err(format!("{call:?} succeeded on stale records")) }
    }

    fn check(&self, call: &Call, result: Result<&MetadataResponse, u32>) -> Result<(), String> {
        let found =
            result.ok().and_then(|response| response.reply.attr.as_ref()).map(|attr| (attr.ino, attr.uid));
        let was = |holds: &dyn Fn(&Files) -> bool| self.history[call.since..].iter().any(holds);
        let has = |place: &EntryName| was(&|files| files.contains_key(&place.name[0]));
        let lacks = |place: &EntryName| was(&|files| !files.contains_key(&place.name[0]));
        let is_right = match (call.call.verb().unwrap(), found) {
            (NamespaceOp::Lookup(place), None) => lacks(place),
            // The name and the attributes are two reads. The file may have lost its name in between.
            (NamespaceOp::Lookup(place), Some((ino, owner))) => {
                was(&|files| files.get(&place.name[0]).is_some_and(|file| file.0 == ino))
                    && was(&|files| files.values().all(|file| file.0 != ino || file.1 == owner))
            }
            _ if result.is_ok() => true,
            (NamespaceOp::Create(create), _) => has(create.place.as_ref().unwrap()),
            (NamespaceOp::Unlink(place), _) => lacks(place),
            (NamespaceOp::Rename(rename), _) => lacks(rename.from.as_ref().unwrap()),
            _ => true,
        };
        if is_right { Ok(()) } else { Err(format!("stale result {result:?} of {:?}", call.call)) }
    }

    fn new_call(&mut self, at: usize) -> Call {
        self.serial += 1;
        let (name, other) = (self.random.below(NAMES), self.random.below(NAMES));
        let id = self.clients[at].id;
        let operation =
            Some(OperationId { node: id.node.0, source: id.incarnation, sequence: self.serial.into() });
        let request = |verb| MetaRequest { operation, uid: self.serial, gid: 0, verb: Some(verb) };
        let file = self.history.last().unwrap().get(&place(name).name[0]);
        let call = match (self.random.below(10), file) {
            (0 | 1, _) => {
                let create = Create { place: Some(place(name)), mode: REGULAR, ..Create::default() };
                MetadataCall::Make(MountCreate {
                    request: request(NamespaceOp::Create(create)),
                    ..MountCreate::default()
                })
            }
            (2, _) => MetadataCall::Namespace(request(NamespaceOp::Unlink(place(name)))),
            (3, _) if name != other => {
                let rename = Rename { from: Some(place(name)), to: Some(place(other)), flags: 0 };
                MetadataCall::Namespace(request(NamespaceOp::Rename(rename)))
            }
            (4, Some(&(ino, _))) => {
                let set = Setattr { ino, uid: Some(self.serial), ..Setattr::default() };
                MetadataCall::Namespace(request(NamespaceOp::Setattr(set)))
            }
            (5, None) => {
                idempotent(NamespaceOp::Readdir(Readdir { ino: ROOT, after: 0, limit: NAMES as u32 }))
            }
            _ => idempotent(NamespaceOp::Lookup(place(name))),
        };
        Call {
            call,
            began: self.now.steady,
            since: self.history.len() - 1,
            request: None,
            lookup: None,
            delegations: 0,
            is_repeated: false,
        }
    }

    /// Starts a flush, or sends it again.
    fn flush(&mut self, at: usize) {
        let Client { id, state, flush, spares, .. } = &mut self.clients[at];
        let (request, call) = flush.get_or_insert_with(|| {
            *spares = state.create_spares(self.now);
            let call = MetadataCall::Flush(state.begin_flush());
            (state.begin_request(self.now.steady, &call), call)
        });
        self.network.push((*id, Packet::Request(request.clone(), call.clone())));
    }

    fn advance_call(&mut self, at: usize) -> Result<(), String> {
        let Client { state, is_resuming, .. } = &mut self.clients[at];
        *is_resuming &= state.has_changes();
        if *is_resuming {
            self.flush(at);
            return Ok(());
        }
        let index = self.random.below(2) as usize;
        if index >= self.clients[at].calls.len() {
            let call = self.new_call(at);
            self.clients[at].calls.push(call);
            return Ok(());
        }
        let mut call = self.clients[at].calls.remove(index);
        let Client { id, state, .. } = &mut self.clients[at];
        if call.is_repeated
            && call.call.operation().is_some_and(|op| state.stored_reply(op.sequence).is_some())
        {
            return Ok(());
        }
        if self.canary == Some(CanaryBug::UsesUncommittedSpares) {
            let spares = state.create_spares(self.now);
            state.add_spares(&spares);
        }
        let runs_here = call.request.is_none() && !call.is_repeated;
        if call.request.is_none() {
            call.lookup = state.call_for_locks(&call.call).filter(|_| runs_here && call.delegations == 0);
        }
        let sent = call.lookup.as_ref().unwrap_or(&call.call);
        match if runs_here { state.execute(self.now, &call.call) } else { CacheAttempt::Miss } {
            CacheAttempt::Done(result) => {
                self.coverage.hits += 1;
                result.iter().try_for_each(|response| self.apply(&call.call, response))?;
                return self.answer(at, &call, result.as_deref().map_err(rpc::code));
            }
            CacheAttempt::Blocked => {}
            CacheAttempt::Miss if call.request.is_some() && !self.random.one_in(4) => {}
            CacheAttempt::Miss if call.request.is_some() || !state.must_flush_before(sent) => {
                let execute = call.delegations >= 2 || call.is_repeated;
                let plus = matches!(sent.verb(), Some(NamespaceOp::Readdir(_)));
                let removes =
                    (call.lookup.is_some() && !call.call.is_read_only()) || (plus && self.random.one_in(2));
                let begin =
                    || CacheRequest { execute, plus, removes, ..state.begin_request(self.now.steady, sent) };
                self.network.push((
                    *id,
                    Packet::Request(call.request.get_or_insert_with(begin).clone(), sent.clone()),
                ));
            }
            CacheAttempt::Miss | CacheAttempt::NoCredit => self.flush(at),
        }
        self.clients[at].calls.push(call);
        Ok(())
    }

    fn answer(
        &mut self,
        at: usize,
        call: &Call,
        result: Result<&MetadataResponse, u32>,
    ) -> Result<(), String> {
        let Client { state, kernel, .. } = &mut self.clients[at];
        let ino = result.ok().and_then(|response| response.reply.attr.as_ref()).map(|attr| attr.ino);
        if let Some(attr) = ino.and_then(|ino| state.give_attributes(self.now.steady, ino)) {
            kernel.insert(attr.ino, (attr.uid, self.now.steady + KERNEL_VALID));
        } else if let (Some(NamespaceOp::Setattr(_)), Some(ino)) = (call.call.verb(), ino) {
            // The reply to a change replaces the kernel's attributes, also if it may not keep the new ones.
            kernel.remove(&ino);
        }
        self.check(call, result)
    }

    fn advance_revocation(&mut self, at: usize) {
        let Client { id, state, kernel, revocations, inherited_until, .. } = &mut self.clients[at];
        if revocations.is_empty() || self.now.steady < *inherited_until {
            return;
        }
        let index = self.random.below(revocations.len() as u64) as usize;
        let (callback, is_reset, inos) = &mut revocations[index];
        while let Some(&ino) = inos.last() {
            match state.revocation_step(self.now.steady, ino, callback.is_none()) {
                RevocationStep::InvalidateAttributes { listing, .. } => {
                    kernel.remove(&ino);
                    state.attributes_invalidated(ino, listing);
                }
                RevocationStep::Flush => return self.flush(at),
                RevocationStep::Done => drop(inos.pop()),
                step => panic!("{step:?} without I/O"),
            }
        }
        if *is_reset && state.has_changes() {
            return self.flush(at);
        }
        self.network.extend(callback.map(|callback| (*id, Packet::Confirmation(callback))));
        revocations.remove(index);
    }

    fn serve(&mut self, id: ClientId, request: CacheRequest, call: MetadataCall) -> Result<(), String> {
        self.server.admit(id).unwrap();
        let before = call
            .operation()
            .map(|operation| self.server.namespace.store().read(&record::reply_key(operation)));
        let response = match call.clone() {
            MetadataCall::Flush(flush) => Some(MetadataResponse {
                cache: self.server.flush(id, &request, flush).ok(),
                ..Default::default()
            }),
            call => self.server.serve(self.now, id, Some(&request), &call).unwrap(),
        };
        if let Some(mut response) = response {
            let cache = response.cache.get_or_insert_default();
            cache.credit = 1_000;
            for update in cache.grants.iter_mut().flat_map(|grant| &mut grant.update) {
                self.coverage.updates += u64::from(!update.names.is_empty());
                update
                    .names
                    .retain(|row| row.value.is_some() || self.canary != Some(CanaryBug::KeepsRemovedNames));
            }
            if !cache.delegated && response.errno == 0 && matches!(before, Some(Ok(None))) {
                self.apply(&call, &response)?;
            }
            self.network.push((id, Packet::Reply(request.number, response.into())));
        } else if self
            .waiting
            .iter()
            .all(|(other, waiting, _)| (*other, waiting.number) != (id, request.number))
        {
            self.waiting.push((id, request, call));
        }
        let first = u64::from(self.serial) + 1;
        for callback in self.server.take_callbacks() {
            self.coverage.turns +=
                u64::from(matches!(callback.1, Callback::Revoke(rpc::Revoke { turn: Some(_), .. })));
            if self.coverage.hits > 10
                && matches!(callback.1, Callback::Revoke(_))
                && self.canary.take_if(|bug| *bug == CanaryBug::SkipsRevocation).is_some()
            {
                self.server.confirmed(callback.0, &callback.1);
                continue;
            }
            self.serial += 1;
            self.callbacks.insert(self.serial.into(), callback);
        }
        self.send_callbacks(first);
        Ok(())
    }

    /// Sends the unconfirmed callbacks from this number on.
    fn send_callbacks(&mut self, first: u64) {
        for (number, (client, callback)) in self.callbacks.range(first..) {
            self.network.push((*client, Packet::Callback((self.starts, *number), callback.clone())));
        }
    }

    fn receive_reply(
        &mut self,
        at: usize,
        number: u64,
        mut response: MetadataResponse,
    ) -> Result<(), String> {
        let Client { state, calls, flush, spares, .. } = &mut self.clients[at];
        let delegated = response.cache.as_ref().is_some_and(|cache| cache.delegated);
        let ignored = state.end_request(self.now.steady, number, response.cache.take());
        if flush.take_if(|(request, _)| request.number == number).is_some() {
            state.end_flush();
            state.add_spares(spares);
        }
        let is_answered = |call: &Call| call.request.as_ref().is_some_and(|request| request.number == number);
        let Some(mut call) = calls.iter().position(is_answered).map(|index| calls.remove(index)) else {
            return Ok(());
        };
        let delegated = delegated || call.lookup.is_some();
        self.coverage.removal_lookups += u64::from(call.lookup.is_some());
        match state.conclude(self.now, &call.call, InstalledReply { response, delegated, ignored }) {
            Some(result) => return self.answer(at, &call, result.as_ref().map_err(rpc::code)),
            None => (call.request, call.delegations) = (None, call.delegations + 1),
        }
        calls.push(call);
        Ok(())
    }

    fn deliver(&mut self) -> Result<(), String> {
        if self.network.is_empty() {
            return Ok(());
        }
        let (id, packet) = self.network.swap_remove(self.random.below(self.network.len() as u64) as usize);
        let Some(at) = self.clients.iter().position(|client| client.id == id && !client.is_cut_off) else {
            return Ok(());
        };
        match self.random.below(30) {
            0 => return Ok(()),
            1 => self.network.push((id, packet.clone())),
            _ => {}
        }
        match packet {
            Packet::Request(request, call) => self.serve(id, request, call)?,
            Packet::Reply(number, response) => self.receive_reply(at, number, *response)?,
            Packet::Callback(key, callback) => {
                let Client { state, revocations, inherited_until, .. } = &mut self.clients[at];
                // Node 1 ignores a recall, as an older release does.
                if let Callback::Revoke(rpc::Revoke { idle: Some(count @ 1..), .. }) = callback
                    && at > 0
                {
                    self.coverage.recalls += 1;
                    revocations.push((None, false, state.begin_recall(count as usize)));
                } else if !matches!(callback, Callback::Revoke(_)) && self.now.steady >= *inherited_until {
                    drop(state.drop_unused_locks(self.now.steady));
                }
                let inos = match &callback {
                    Callback::Revoke(revoke) => revoke
                        .locks
                        .iter()
                        .inspect(|lock| state.begin_revocation(**lock))
                        .map(|lock| lock.ino)
                        .collect(),
                    _ => state.begin_revoking_all(callback == Callback::RevokeCaching(())),
                };
                revocations.push((Some(key), !matches!(callback, Callback::Revoke(_)), sorted(inos)));
            }
            Packet::Confirmation((start, number)) => {
                if let Some((client, callback)) =
                    self.callbacks.remove(&number).filter(|_| start == self.starts)
                {
                    self.server.confirmed(client, &callback);
                    self.waiting.retain(|(id, ..)| self.clients.iter().any(|client| client.id == *id));
                    for (id, request, call) in std::mem::take(&mut self.waiting) {
                        self.serve(id, request, call)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn inject_fault(&mut self, at: usize) {
        let client = &mut self.clients[at];
        match self.random.below(8) {
            0 | 1 => client.is_cut_off = true,
            2 | 3 => {
                client.state = CacheState::new(client.id.node, client.state.log.copy_area());
                (client.inherited_until, client.flush) = (client.state.log.valid_until(), None);
                client.is_resuming = true;
                client.revocations.clear();
                client.calls.iter_mut().for_each(|call| (call.request, call.is_repeated) = (None, true));
            }
            4 => {
                let mut store = MemoryStore::default();
                store.commit(self.stored()).unwrap();
                (self.server, self.starts) = (start_server(store), self.starts + 1);
                self.callbacks.clear();
                self.waiting.clear();
            }
            // The changes that the client held back are lost. No other node has seen them, so the model may forget them.
            5 => {
                *client = new_client(client.id.node.0, client.id.incarnation + 1);
                self.history.push(self.files());
            }
            _ => client.revocations.push((None, false, client.state.begin_eviction(0))),
        }
    }

    fn step(&mut self, tick: Duration, with_faults: bool) -> Result<(), String> {
        self.now = RequestTime { wall: self.now.wall + 1, steady: self.now.steady + tick };
        let at = self.random.below(CLIENTS as u64) as usize;
        match self.random.below(400) {
            0 | 1 if with_faults => self.inject_fault(at),
            0..12 => self.clients[at].is_cut_off = false,
            12..18 => self.flush(at),
            18..20 => _ = self.clients[at].state.lower_idle_locks(Duration::MAX),
            20..26 => self.send_callbacks(0),
            26..110 => self.advance_revocation(at),
            // One client is much busier than the others for a while, and so gets delegations.
            110..190 if self.random.one_in(4) => self.advance_call(at)?,
            110..190 => self.advance_call((self.now.steady.as_secs() / 3) as usize % CLIENTS)?,
            _ => self.deliver()?,
        }
        self.clients[at].state.note_written(
            self.now.steady,
            0,
            (!self.random.one_in(20)).then_some(u64::MAX),
        );
        if self.random.one_in(200) {
            self.expire_spares();
            self.server.make_room();
        }
        let live: Vec<ClientId> = self.clients.iter().map(|client| client.id).collect();
        self.server.expire(self.now, |client| (!live.contains(&client)).then_some(self.now.steady)).unwrap();
        self.callbacks.retain(|_, (client, _)| self.server.has_client(*client));
        self.check_listing(at)?;
        self.check_kernels()
    }

    fn expire_spares(&mut self) {
        let handles = self.server.namespace.index.handles.iter().filter(|(_, writes)| **writes);
        for handle in Vec::from_iter(handles.filter_map(|(key, _)| record::open_of_key(key))) {
            self.server.run(self.now, |change| change.close(&handle)).unwrap();
        }
    }

    /// Checks that a client that has the whole directory would list the model's names.
    fn check_listing(&self, at: usize) -> Result<(), String> {
        let records = &self.clients[at].state.records;
        if records.cached(ROOT).is_none_or(|root| root.listed != rpc::END_OF_LISTING) {
            return Ok(());
        }
        let names = records.names_after(ROOT, 0, usize::MAX).unwrap().into_iter();
        let mut listed: Vec<_> = names.map(|(_, name)| (name.name[0], name.ino)).collect();
        listed.sort_unstable();
        let model = self.history.last().unwrap().iter().map(|(name, file)| (*name, file.0));
        if model.eq(listed.iter().copied()) { Ok(()) } else { Err(format!("stale listing {listed:?}")) }
    }

    /// Checks that no kernel has stale attributes, except for an inode that its own node is changing.
    fn check_kernels(&mut self) -> Result<(), String> {
        for client in &mut self.clients {
            for &(ino, owner) in self.history.last().unwrap().values() {
                let is_own = |call: &Call| call.call.subject() == ino;
                let changed_here = client.calls.iter().any(is_own)
                    || client.state.attributes(ino).is_some_and(|attr| attr.uid == owner);
                match client.kernel.get(&ino) {
                    Some(&(cached, until)) if cached != owner && self.now.steady < until && !changed_here => {
                        return Err(format!(
                            "the kernel of node {} has stale attributes of inode {ino}",
                            client.id.node
                        ));
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

fn sorted(mut inos: Vec<u64>) -> Vec<u64> {
    inos.sort_unstable();
    inos
}

fn simulate(seed: u64, canary: Option<CanaryBug>) -> Result<Coverage, String> {
    let mut world = World {
        random: Prng::new(seed),
        now: RequestTime { wall: 1, steady: Duration::from_secs(1) },
        server: start_server(MemoryStore::default()),
        starts: 0,
        callbacks: BTreeMap::new(),
        waiting: Vec::new(),
        clients: (1..=CLIENTS as u32).map(|node| new_client(node, 1)).collect(),
        network: Vec::new(),
        history: vec![Files::new()],
        serial: 0,
        coverage: Coverage::default(),
        canary,
    };
    (0..STEPS).try_for_each(|_| world.step(TICK, true))?;
    (0..STEPS).try_for_each(|step| world.step(BURST_TICK, step > STEPS / 2))?;
    let faults_ended = world.now.steady;
    (0..STEPS).try_for_each(|_| world.step(TICK, false))?;
    // Repeated callbacks may have piled up at a client, which takes one at a time.
    let mut spare_steps = 0..10 * STEPS;
    while let Some(call) =
        world.clients.iter().flat_map(|client| &client.calls).find(|call| call.began <= faults_ended)
    {
        spare_steps.next().ok_or_else(|| format!("{:?} never ended", call.call))?;
        world.step(TICK, false)?;
    }
    if world.files() != *world.history.last().unwrap() {
        return Err("a change was lost".into());
    }
    Ok(world.coverage)
}

/// The seeds of the long run are fresh. `SSI_TEST_FIRST_SEED` replays one.
fn seeds() -> std::ops::Range<u64> {
    let first = std::env::var("SSI_TEST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let count = if std::env::var_os("SSI_TEST_LONG").is_some() { 2_000 } else { 10 };
    // The checks of coverage need some seeds.
    first..first + simkit::seeds::number("FS_SEEDS").unwrap_or(count).max(10)
}

#[test]
fn no_result_is_stale_and_no_change_is_lost() {
    let run = |seed| simulate(seed, None).unwrap_or_else(|fault| panic!("seed {seed}: {fault}"));
    let runs: Vec<Coverage> = seeds().map(run).collect();
    assert!(runs.iter().any(|run| run.turns > 0) && runs.iter().any(|run| run.updates > 0), "{runs:?}");
    assert!(runs.iter().any(|run| run.spares_taken > 0), "{runs:?}");
    assert!(runs.iter().any(|run| run.removal_lookups > 0), "{runs:?}");
    assert!(runs.iter().any(|run| run.recalls > 0), "{runs:?}");
    let hits: u64 = runs.iter().map(|run| run.hits).sum();
    assert!(hits > 20 * seeds().count() as u64, "only {hits} operations ran on a cache");
}

#[test]
fn one_skipped_revocation_is_caught() {
    assert_caught(CanaryBug::SkipsRevocation);
}

#[test]
fn a_retained_listing_that_keeps_removed_names_is_caught() {
    assert_caught(CanaryBug::KeepsRemovedNames);
}

#[test]
fn a_spare_file_that_is_used_before_its_commit_is_caught() {
    assert_caught(CanaryBug::UsesUncommittedSpares);
}

fn assert_caught(bug: CanaryBug) {
    let caught = (0..20).find_map(|seed| simulate(seed, Some(bug)).err());
    assert!(caught.as_ref().is_some_and(|fault| fault.contains("stale")), "{caught:?}");
}
