//! Three nodes map, read, write and truncate one file, with a model of each kernel's pages and their locks.
//!
//! As in Linux, a page stays locked while it is read or written back, an invalidation waits for every locked page and writes the
//! dirty ones back, and nothing is written back during a truncation. Every load must see the latest store, and every operation
//! must end soon. Some writes are buffered under range locks, which outlast a restart of their daemon. Direct reads are
//! served from the daemon's read-ahead where it has them.

use super::CLIENTS;
use super::one_file::{self, Delivery, Leader, START};
use crate::cache::read_ahead::{ReadAhead, StreamRead};
use crate::cache::records::DataVersion;
use crate::cache::state::{CacheAttempt, CacheState, LockAdmission, LockDemand, RevocationStep};
use crate::cache::turn::Turn;
use crate::host::RequestTime;
use crate::model::{EntryName, FileState, Handle, ObjectRef, ObjectStat, ObjectState};
use crate::namespace::ops::acl::CAPABILITIES;
use crate::rpc::{
    CACHING_HANDLE, Callback, ClientId, FORMAT, IoAccessMode, MetadataCall, NamespaceOp, RequestNumber,
    Setxattr, StridedRange, idempotent,
};
use base::Prng;
use std::ops::Range;
use std::time::Duration;

const PAGES: usize = 4;
/// A direct read takes the next of this many parts of its page, so that each page has a sequential reader.
const PARTS: u64 = 32;
const STEPS: u64 = 150_000;
const TICK: Duration = Duration::from_micros(10);
/// The longest that an operation may wait. Page faults on the lock holder can repeat an invalidation by chance; most waits are far shorter.
const WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
enum CanaryBug {
    /// The injected bug: a request that waits for the server does not check the cached lock again.
    WaitsForTheServer,
    TruncatesUnderSharedLock,
    /// A client takes its range lock for one on the whole file.
    BuffersOutsideItsRange,
    /// What was read ahead outlasts writes and revocations.
    KeepsReadAhead,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Page {
    Absent,
    Locked,
    Clean(u64),
    Dirty(u64),
}

/// What a thread does. The first two use the mapping.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    Load(usize),
    Store(usize),
    Read(usize),
    Write(usize),
    Truncate,
}

/// A request of the kernel.
#[derive(Clone, Copy, PartialEq)]
enum KernelRequestKind {
    Fill(usize),
    WriteBack(usize, u64),
    /// Direct I/O or a truncation; for a truncation, with the next page to drop.
    Direct(Operation, usize),
}

struct Request {
    /// A fill whose page invalidations pass until it is admitted.
    is_passed: bool,
    kind: KernelRequestKind,
    need: LockDemand,
    acquiring: Option<RequestNumber>,
    /// Since when the request uses the lock, and whether it fetched the lock to fill pages.
    using: Option<(Duration, bool)>,
}

struct Node {
    id: ClientId,
    state: CacheState,
    pages: [Page; PAGES],
    /// Each thread's operation, its start time, and whether its request has been sent.
    threads: Vec<(Operation, Duration, bool)>,
    requests: Vec<Request>,
    /// The page and value of each write that is answered but not stored.
    buffers: Vec<(usize, u64)>,
    /// The pages that the invalidation under way has yet to drop.
    invalidation: Option<Range<u64>>,
    revocations: Vec<Callback>,
    /// Each chunk has the value of its page, and the number of the operation that fetched it.
    read_ahead: ReadAhead<(u64, u64)>,
    reads: [u64; PAGES],
}

struct World {
    random: Prng,
    now: RequestTime,
    ino: u64,
    leader: Leader,
    nodes: Vec<Node>,
    objects: [u64; PAGES],
    latest: [u64; PAGES],
    finished: u64,
    /// How often two nodes had buffers at once.
    shared_buffers: u64,
    /// How many reads got what an earlier one had fetched.
    reads_ahead: u64,
    canary: Option<CanaryBug>,
}

impl Operation {
    fn overlaps(self, other: Operation) -> bool {
        let page = |operation| match operation {
            Operation::Load(page)
            | Operation::Store(page)
            | Operation::Read(page)
            | Operation::Write(page) => Some(page),
            Operation::Truncate => None,
        };
        page(self).zip(page(other)).is_none_or(|(one, other)| one == other)
    }
}

impl World {
    fn new(seed: u64, canary: Option<CanaryBug>) -> World {
        let mut leader = Leader::new();
        leader.server.namespace.index.format = FORMAT;
        let ino = leader.ino;
        let node = |(id, state): (ClientId, CacheState)| {
            let handle = Handle { ino, node: id.node.0, incarnation: 1, handle: CACHING_HANDLE | 1 };
            leader.prepare(id, &MetadataCall::OpenForWriting(handle));
            Node {
                id,
                state,
                pages: [Page::Absent; PAGES],
                threads: vec![],
                requests: vec![],
                buffers: vec![],
                invalidation: None,
                revocations: vec![],
                read_ahead: ReadAhead::new(4, 6),
                reads: [0; PAGES],
            }
        };
        let nodes = one_file::clients().map(node).collect();
        World {
            random: Prng::new(seed),
            now: START,
            ino,
            leader,
            nodes,
            objects: [0; PAGES],
            latest: [0; PAGES],
            finished: 0,
            shared_buffers: 0,
            reads_ahead: 0,
            canary,
        }
    }

    fn send(&mut self, at: usize, kind: KernelRequestKind) {
        let access = match kind {
            KernelRequestKind::Fill(_) => IoAccessMode::Pages,
            KernelRequestKind::Direct(Operation::Read(_), _) => IoAccessMode::Read,
            KernelRequestKind::Direct(Operation::Truncate, _)
                if self.canary != Some(CanaryBug::TruncatesUnderSharedLock) =>
            {
                IoAccessMode::Exclusive
            }
            _ => IoAccessMode::Write,
        };
        if let KernelRequestKind::Fill(page) | KernelRequestKind::WriteBack(page, _) = kind {
            self.nodes[at].pages[page] = Page::Locked;
        }
        let mut need = LockDemand::new(self.now.steady, self.ino, access);
        need.is_urgent = matches!(kind, KernelRequestKind::WriteBack(..));
        need.may_take_turn =
            matches!(access, IoAccessMode::Pages | IoAccessMode::Read) && self.random.one_in(4);
        if let KernelRequestKind::Direct(Operation::Write(page), _) = kind {
            let (start, stride) = (page as u64, [0, 2, 3, 3][self.random.below(4) as usize]);
            let end = start + 1 + self.random.below(PAGES as u64);
            need.bytes = Some(start..start + 1);
            need.ahead = (!self.random.one_in(8)).then_some(StridedRange { start, end, length: 1, stride });
        }
        let is_passed =
            access == IoAccessMode::Pages && self.nodes[at].state.records.cached(self.ino).is_some();
        if is_passed && !matches!(kind, KernelRequestKind::Fill(page) if page + 1 == PAGES) {
            need.since += LockDemand::FILL_PATIENCE;
        }
        self.nodes[at].requests.push(Request { is_passed, kind, need, acquiring: None, using: None });
    }

    fn check(&self, page: usize, value: u64) -> Result<(), String> {
        if value == self.latest[page] {
            Ok(())
        } else {
            Err(format!("stale page {page}: {value}, not {}", self.latest[page]))
        }
    }

    fn end(&mut self, at: usize, operation: Operation) {
        self.nodes[at].threads.retain(|(other, ..)| *other != operation);
        self.finished += 1;
    }

    fn advance_thread(&mut self, at: usize) -> Result<(), String> {
        let (index, page) = (self.random.below(2) as usize, self.random.below(PAGES as u64) as usize);
        let Some(&(operation, _, is_sent)) = self.nodes[at].threads.get(index) else {
            let operation = match self.random.below(20) {
                // Every fourth period is mostly one of writes, each node to its own page.
                3.. if self.finished / 64 % 4 == 3 => {
                    Operation::Write(if self.random.one_in(4) { page } else { at })
                }
                // In another, one node mostly reads.
                _ if self.finished / 64 % 4 == 1 && at > 0 && !self.random.one_in(200) => return Ok(()),
                9.. if self.finished / 64 % 4 == 1 => Operation::Read(page / 3),
                0 | 1 => Operation::Truncate,
                2 | 3 => Operation::Read(page),
                4 | 5 => Operation::Write(page),
                6..12 => Operation::Load(page),
                _ => Operation::Store(page),
            };
            let threads = &mut self.nodes[at].threads;
            if !threads.iter().any(|(other, ..)| other.overlaps(operation)) {
                threads.push((operation, self.now.steady, false));
            }
            return Ok(());
        };
        let pages = self.nodes[at].pages;
        match operation {
            _ if is_sent => {}
            Operation::Load(page) | Operation::Store(page) => match pages[page] {
                Page::Locked => {}
                // The next page is read ahead, by a request of its own.
                Page::Absent => (page..PAGES)
                    .take(2)
                    .filter(|page| pages[*page] == Page::Absent)
                    .for_each(|page| self.send(at, KernelRequestKind::Fill(page))),
                Page::Clean(value) | Page::Dirty(value) => {
                    self.check(page, value)?;
                    if operation == Operation::Store(page) {
                        self.latest[page] = self.finished + 1;
                        self.nodes[at].pages[page] = Page::Dirty(self.latest[page]);
                    }
                    self.end(at, operation);
                }
            },
            Operation::Read(page) | Operation::Write(page) if let Page::Dirty(value) = pages[page] => {
                self.send(at, KernelRequestKind::WriteBack(page, value))
            }
            _ if self.nodes[at]
                .requests
                .iter()
                .any(|request| matches!(request.kind, KernelRequestKind::WriteBack(..))) => {}
            _ => {
                self.nodes[at].threads[index].2 = true;
                self.send(at, KernelRequestKind::Direct(operation, 0));
            }
        }
        Ok(())
    }

    /// What `Cache::io` does.
    fn advance_request(&mut self, at: usize) -> Result<(), String> {
        let (now, Node { state, requests, .. }) = (self.now.steady, &mut self.nodes[at]);
        let index = self.random.below(requests.len().max(1) as u64) as usize;
        let Some(request) = requests.get_mut(index) else { return Ok(()) };
        if request.using.is_some() {
            return self.execute(at, index);
        }
        match state.admission(now, &request.need) {
            _ if request.acquiring.is_some() && self.canary == Some(CanaryBug::WaitsForTheServer) => {}
            LockAdmission::Now => {
                request.acquiring.take().inspect(|number| _ = state.end_request(now, *number, None));
                state.admit(now, &request.need);
                request.using = Some((now, false));
            }
            LockAdmission::Acquire if request.acquiring.is_none() => {
                let call = request.need.call();
                let sent = state.begin_request(now, &call);
                request.acquiring = Some(sent.number);
                self.leader.send(at, sent, call);
            }
            _ => {}
        }
        Ok(())
    }

    fn execute(&mut self, at: usize, index: usize) -> Result<(), String> {
        let (now, ino, Node { state, requests, pages, buffers, .. }) =
            (self.now.steady, self.ino, &mut self.nodes[at]);
        let Request { kind, using, need: LockDemand { access, .. }, .. } = requests[index];
        match kind {
            KernelRequestKind::Fill(page) => {
                state.add_pages(ino, page as u64..page as u64 + 1);
                pages[page] = Page::Clean(self.objects[page]);
            }
            KernelRequestKind::WriteBack(page, value) => {
                if state.regained_pages.is_late(ino, &(page as u64..page as u64 + 1)) {
                    return Err(format!("the write-back of page {page} is refused although it is in time"));
                }
                (self.objects[page], pages[page]) = (value, Page::Clean(value))
            }
            KernelRequestKind::Direct(Operation::Write(page), _)
                if state.file_state(ino) == FileState::Ranges =>
            {
                if buffers.iter().any(|buffer| buffer.0 == page) {
                    return Ok(());
                }
                self.latest[page] = self.finished + 1;
                buffers.push((page, self.latest[page]));
                state.begin_use(now, ino);
            }
            KernelRequestKind::Direct(Operation::Write(page), _) => {
                (self.objects[page], self.latest[page]) = (self.finished + 1, self.finished + 1);
                pages[page] = if pages[page] == Page::Locked { Page::Locked } else { Page::Absent };
            }
            KernelRequestKind::Direct(Operation::Truncate, next) => {
                state.set_reserved(ino, access == IoAccessMode::Exclusive);
                if next == 0 && state.users(ino) > 1 {
                    return Ok(());
                }
                (self.objects[next], self.latest) = (0, if next == 0 { [0; PAGES] } else { self.latest });
                if next + 1 < PAGES {
                    requests[index].kind = KernelRequestKind::Direct(Operation::Truncate, next + 1);
                    return Ok(());
                }
                pages.iter_mut().filter(|page| **page != Page::Locked).for_each(|page| *page = Page::Absent);
                state.set_reserved(ino, false);
            }
            KernelRequestKind::Direct(..) => {}
        }
        if !matches!(kind, KernelRequestKind::Fill(_) | KernelRequestKind::Direct(Operation::Read(_), _)) {
            state.set_extent(ino, None);
        }
        state.change_turn(ino, |turn| turn.io_ended = Some(now));
        if let Some((began, true)) = using {
            state.change_turn(ino, |turn| turn.end_fill(now, began));
        }
        state.end_use(ino);
        requests.remove(index);
        if let KernelRequestKind::Direct(operation, _) = kind {
            self.end(at, operation);
        }
        if let KernelRequestKind::Direct(Operation::Read(page), _) = kind {
            let value = self.read(at, page);
            self.check(page, value)
        } else {
            Ok(())
        }
    }

    /// What the mount does for a direct read under its lock.
    fn read(&mut self, at: usize, page: usize) -> u64 {
        let (stored, Node { state, read_ahead, reads, .. }) = (self.objects[page], &mut self.nodes[at]);
        let Some(version) = state.extent_version(self.ino) else { return stored };
        let version = DataVersion(if self.canary == Some(CanaryBug::KeepsReadAhead) { 0 } else { version });
        let (handle, part) = (page as u64, reads[page] % PARTS);
        reads[page] += 1;
        let read = StreamRead {
            stripe_bytes: PARTS,
            handle,
            is_paged: false,
            version,
            range: part..part + 1,
            file_bytes: PARTS,
            window_bytes: 8,
        };
        let chunks = read_ahead.read(self.now.steady, &read, |_| (stored, self.finished));
        let Some(&((value, fetched), _)) = chunks.first() else { return stored };
        self.reads_ahead += u64::from(fetched < self.finished);
        value
    }

    /// Stores a buffer, of which a `stat` must have been told. Or restarts the daemon, as `Cache::resume` does.
    fn advance_buffers(&mut self, at: usize) -> Result<(), String> {
        let others_buffer = self.nodes.iter().filter(|node| !node.buffers.is_empty()).count() > 1;
        let (now, ino, Node { id, state, buffers, requests, revocations, read_ahead, .. }) =
            (self.now, self.ino, &mut self.nodes[at]);
        let Some(&(page, value)) = buffers.first() else { return Ok(()) };
        if requests.is_empty() && revocations.is_empty() && self.random.one_in(2) {
            (*state, *read_ahead) = (CacheState::new(id.node, state.log.copy_area()), ReadAhead::new(4, 6));
            self.leader.resume(
                now.steady,
                *id,
                state,
                buffers.iter().map(|&(page, _)| page as u64..page as u64 + 1),
            );
            return Ok(());
        }
        self.shared_buffers += u64::from(others_buffer);
        self.objects[page] = value;
        buffers.remove(0);
        state.end_use(ino);
        let stat = self.leader.server.serve(now, *id, None, &idempotent(NamespaceOp::Getattr(ino))).unwrap();
        let is_named = stat.is_some_and(|response| response.buffering.contains(&id.node.0));
        if is_named { Ok(()) } else { Err("a stat would have found a stale size".into()) }
    }

    /// What `Cache::give_up` and the kernel do.
    fn advance_revocation(&mut self, at: usize) {
        let Node { state, pages, requests, invalidation, revocations, .. } = &mut self.nodes[at];
        if let Some(range) = invalidation {
            let is_truncating = requests
                .iter()
                .any(|request| matches!(request.kind, KernelRequestKind::Direct(Operation::Truncate, _)));
            let is_passed = requests.iter().filter(|request| request.is_passed && request.using.is_none()).any(
                |request| matches!(request.kind, KernelRequestKind::Fill(page) if page as u64 == range.start));
            match pages.get(range.start as usize).filter(|_| !range.is_empty()) {
                None => {
                    *invalidation = None;
                    state.pages_invalidated(self.ino);
                }
                Some(Page::Locked) => range.start += u64::from(is_passed),
                Some(Page::Dirty(_)) if is_truncating => {}
                Some(&Page::Dirty(value)) => {
                    let page = range.start as usize;
                    self.send(at, KernelRequestKind::WriteBack(page, value))
                }
                Some(_) => {
                    pages[range.start as usize] = Page::Absent;
                    range.start += 1;
                }
            }
        } else if !revocations.is_empty() {
            match state.revocation_step(self.now.steady, self.ino, false) {
                RevocationStep::Wait | RevocationStep::Hold(_) => {}
                RevocationStep::InvalidatePages { range, .. } => *invalidation = Some(range),
                RevocationStep::Done => self.leader.confirm(at, revocations),
                step => panic!("{step:?} without attributes or changes"),
            }
        }
    }

    fn deliver(&mut self) {
        let Some((at, delivery)) = self.leader.deliver(self.now, &mut self.random) else { return };
        let (now, Node { state, requests, revocations, .. }) = (self.now.steady, &mut self.nodes[at]);
        match delivery {
            Delivery::Reply(number, response) => {
                let mut response = response.cache;
                if self.canary == Some(CanaryBug::BuffersOutsideItsRange) {
                    let grants = response.iter_mut().flat_map(|response| &mut response.grants);
                    grants.flat_map(|grant| &mut grant.range).for_each(|range| *range = (0..u64::MAX).into());
                }
                let is_granted =
                    state.end_request(now, number, response).is_empty() && !state.is_reserved(self.ino);
                let Some(request) = requests.iter_mut().find(|request| request.acquiring == Some(number))
                else {
                    return;
                };
                request.acquiring = None;
                if is_granted {
                    state.admit(now, &request.need);
                    request.using = Some((now, request.need.access == IoAccessMode::Pages));
                    if request.need.access == IoAccessMode::Pages {
                        state.change_turn(self.ino, Turn::begin_fill);
                    }
                }
            }
            Delivery::Revoke(callback) => {
                revocations.extend(self.leader.begin_revocation(now, &mut self.random, (at, state), callback))
            }
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now = RequestTime { wall: self.now.wall + 1, steady: self.now.steady + TICK };
        let at = self.random.below(CLIENTS as u64) as usize;
        match self.random.below(4) {
            0 => self.advance_thread(at)?,
            1 => self.advance_request(at)?,
            2 if !self.nodes[at].buffers.is_empty() && self.random.one_in(8) => self.advance_buffers(at)?,
            2 => self.advance_revocation(at),
            _ => self.deliver(),
        }
        match self.nodes[at].threads.iter().find(|(_, began, _)| self.now.steady > *began + WAIT_MAX) {
            Some((operation, ..)) => {
                let describe = |node: &Node| {
                    let lock = node
                        .state
                        .records
                        .entries
                        .get(&self.ino)
                        .map(|entry| (entry.state(), entry.users, entry.invalidations));
                    format!("{lock:?} {:?} {:?}", node.pages, node.threads)
                };
                let nodes: Vec<String> = self.nodes.iter().map(describe).collect();
                Err(format!("{operation:?} on node {} makes no progress: {nodes:#?}", at + 1))
            }
            None => Ok(()),
        }
    }
}

fn simulate(seed: u64, canary: Option<CanaryBug>) -> Result<World, String> {
    let mut world = World::new(seed, canary);
    (0..STEPS).try_for_each(|_| world.step()).map(|()| world)
}

#[test]
fn no_page_is_stale_and_every_node_gets_its_turn() {
    for seed in super::seeds() {
        let mut world = simulate(seed, None).unwrap_or_else(|fault| panic!("seed {seed}: {fault}"));
        assert!(world.finished > 400, "seed {seed}: only {} operations", world.finished);
        // Turns take up much of a run, so some seeds need longer to reach the cases below.
        for _ in 0..8 * STEPS {
            if world.shared_buffers > 0 && world.reads_ahead > 0 {
                break;
            }
            world.step().unwrap_or_else(|fault| panic!("seed {seed}: {fault}"));
        }
        let World { shared_buffers, reads_ahead, .. } = world;
        assert!(shared_buffers > 0, "seed {seed}: no two nodes buffered at once");
        assert!(reads_ahead > 0, "seed {seed}: nothing was read ahead");
    }
}

#[test]
fn a_new_daemon_reaches_a_version_that_its_predecessor_has_read_ahead() {
    assert_eq!(simulate(7_001_480, None).err(), None);
}

#[test]
fn the_canaries_are_caught() {
    for (canary, sign) in [
        (CanaryBug::WaitsForTheServer, "no progress"),
        (CanaryBug::TruncatesUnderSharedLock, "stale"),
        (CanaryBug::BuffersOutsideItsRange, "stale"),
        (CanaryBug::KeepsReadAhead, "stale"),
    ] {
        let mut faults = (0..40).filter_map(|seed| simulate(seed, Some(canary)).err());
        assert!(faults.any(|fault| fault.contains(sign)), "{sign}");
    }
}

/// The server would wait for the revocation of the write's lock.
#[test]
fn a_write_needs_no_server_to_remove_the_capabilities_of_a_file_with_large_attributes() {
    for names in [&[&b"user.large"[..]][..], &[b"user.large", CAPABILITIES]] {
        let (mut leader, (id, mut state)) = (Leader::new(), one_file::clients().next().unwrap());
        let ino = leader.ino;
        let place = |name: &[u8]| EntryName { parent: ino, name: name.into() };
        for name in names {
            let set = Setxattr { place: Some(place(name)), value: vec![1; 5_000], flags: 0 };
            leader.prepare(id, &idempotent(NamespaceOp::Setxattr(set)));
        }
        let call = LockDemand::new(START.steady, ino, IoAccessMode::Exclusive).call();
        let request = state.begin_request(START.steady, &call);
        let response = leader.server.serve(START, id, Some(&request), &call).unwrap().unwrap();
        state.end_request(START.steady, request.number, response.cache);
        let attempt = state.execute(START, &idempotent(NamespaceOp::Removexattr(place(CAPABILITIES))));
        assert!(matches!(attempt, CacheAttempt::Done(result) if result.is_ok() == (names.len() == 2)));
    }
}

#[test]
fn confirming_objects_with_versions_leaves_a_reader_its_lock_until_it_wants_to_write() {
    for (version, added_blocks, keeps_lock) in [(0, 0, false), (7, 0, true), (7, 8, false)] {
        let (mut leader, (id, mut state)) = (Leader::new(), one_file::clients().next().unwrap());
        let ino = leader.ino;
        let object = ObjectRef { ino, ..ObjectRef::default() };
        let stats = [ObjectStat { state: ObjectState::Present.into(), length: 1, ..ObjectStat::default() }];
        leader.prepare(id, &MetadataCall::Assign(object));
        let record = |leader: &mut Leader, is_synced| {
            let recorded = leader.server.run(START, |change| {
                let version = change.inode(ino)?.objects.map_or(0, |map| map.version);
                let blocks = if is_synced { added_blocks } else { 0 };
                change.record_stats(ino, version, &stats.map(|stat| ObjectStat { blocks, ..stat }), is_synced)
            });
            recorded.unwrap().is_some()
        };
        let mut acquire = |leader: &mut Leader, access| {
            let call = LockDemand::new(START.steady, ino, access).call();
            let request = state.begin_request(START.steady, &call);
            leader.server.serve(START, id, Some(&request), &call).unwrap().is_some()
        };
        assert!(record(&mut leader, false) && acquire(&mut leader, IoAccessMode::Pages));
        leader.server.namespace.update_history(object.into(), |history| history.version = version).unwrap();
        assert_eq!(record(&mut leader, true), keeps_lock);
        assert_eq!(leader.server.take_callbacks().is_empty(), keeps_lock);
        assert!(!acquire(&mut leader, IoAccessMode::Exclusive));
    }
}
