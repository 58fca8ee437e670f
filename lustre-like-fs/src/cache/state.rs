//! The client's side of the cache protocol: executing operations under locks, taking grants, flushing. Pure.
//!
//! Invariants: a change is in the log before it is answered; a lock is given up only when its changes are flushed, nothing
//! uses it and the kernel has nothing that depends on it; a grant that a revocation has overtaken is ignored.

mod block_counts;
mod confirmations;
mod failures;
mod file_locks;
mod generations;
mod held;
mod kernel;
mod pages;
mod recalls;
mod requests;
mod resume;
mod revocation;
mod settings;
mod spares;
mod syncs;
mod times;
mod usage;

pub use pages::OpenPurpose;
pub use revocation::RevocationStep;
pub use usage::{LockAdmission, LockDemand};

use super::inodes::KernelInodes;
use super::listings::RetainedListings;
use super::log::{Log, LogMemory, RANGE_LOCK, Record, StoredReply, rows_of};
use super::names::KernelDentries;
use super::records::{CachedInode, InodeCache};
use super::sightings::RecentLookups;
use super::unmoved::UnmovedDirectories;
use crate::host::RequestTime;
use crate::model::undo::Actor;
use crate::model::{DentryRecord, Error, InodeCounters, record};
use crate::namespace::{Batch, MetadataTransaction};
use crate::rpc::{
    self, CacheRequest, CacheResponse, Flush, LockGrant, LockRef, MetaReply, MetadataCall, MetadataResponse,
    MetadataRow, NamespaceOp, RequestNumber, idempotent,
};
use base::NodeId;
use prost::Message;
use rustix::io::Errno;
use std::collections::HashMap;
use std::time::Duration;

/// With fewer inode numbers left, more are requested.
const INOS_LOW: u64 = 2_048;
/// See [`CacheRequest::only_stats`].
const BARE_LOOKUPS_MIN: u8 = 8;
const RMDIR_GAP_MAX: Duration = Duration::from_millis(50);

/// The result of trying an operation on the cache.
pub enum CacheAttempt {
    Done(Result<Box<MetadataResponse>, Error>),
    /// The server is needed.
    Miss,
    /// A lock that the operation needs is being given up.
    Blocked,
    /// The credit for held-back changes is used up: flush first.
    NoCredit,
}

pub struct CacheState {
    node: NodeId,
    /// No earlier daemon has let the kernel cache anything.
    is_first_daemon: bool,
    pub records: InodeCache,
    listings: RetainedListings,
    retained_pages: pages::RetainedPages,
    pub regained_pages: pages::RegainedPages,
    /// For a file that has lost a write, the first descriptor that was opened after so many losses.
    opened_after_failure: HashMap<u64, (failures::FailureCount, u64)>,
    /// By inode, for the files that this node reads while they are open for writing.
    pub read_turns: HashMap<u64, super::attempts::LockAttempts>,
    pub log: Log,
    pub names: KernelDentries,
    pub inodes: KernelInodes,
    pub unmoved: UnmovedDirectories,
    pub sightings: RecentLookups,
    pub closing: file_locks::ClosingHandles,
    pub held: held::HeldChanges,
    pub settings: settings::LeaderSettings,
    pub requests: requests::Requests,
    spares: spares::SpareFiles,
    /// Until this time a listing is taken for a part of a recursive removal.
    removes_tree_until: Duration,
    /// See [`CacheRequest::walks`].
    walks: bool,
    /// The lookups that were sent since the last open or create.
    bare_lookups: u8,
}

impl CacheState {
    pub fn new(node: NodeId, area: LogMemory) -> CacheState {
        let mut log = Log::open(area);
        let mut state = CacheState {
            node,
            is_first_daemon: log.is_unused() && log.valid_until().is_zero(),
            records: InodeCache::default(),
            listings: RetainedListings::default(),
            retained_pages: Default::default(),
            regained_pages: Default::default(),
            opened_after_failure: HashMap::new(),
            read_turns: HashMap::new(),
            settings: Default::default(),
            log,
            names: KernelDentries::default(),
            inodes: KernelInodes::default(),
            unmoved: UnmovedDirectories::default(),
            sightings: RecentLookups::default(),
            closing: Default::default(),
            held: Default::default(),
            requests: Default::default(),
            spares: Default::default(),
            removes_tree_until: Duration::ZERO,
            walks: false,
            bare_lookups: 0,
        };
        for (directory, until) in &state.log.contents.unlocked_names {
            state.names.inherit(*directory, Duration::from_nanos(*until));
        }
        // A daemon takes over no delegation, so its first flush has the file locks that its predecessor had cached.
        let inherited = Vec::from_iter(state.log.contents.file_locks.keys().copied());
        inherited.into_iter().for_each(|ino| state.return_file_locks(ino));
        state
    }

    /// The estimated memory of all cached records.
    pub fn bytes(&self) -> usize {
        self.records.bytes + self.listings.bytes()
    }

    pub fn execute(&mut self, now: RequestTime, call: &MetadataCall) -> CacheAttempt {
        self.execute_for(None, now, call)
    }

    pub fn execute_for(
        &mut self,
        actor: Option<Actor>,
        now: RequestTime,
        call: &MetadataCall,
    ) -> CacheAttempt {
        match (call, call.verb()) {
            (_, Some(NamespaceOp::Readdir(_))) => self.walks = true,
            (MetadataCall::OpenForWriting(_), _) | (_, Some(NamespaceOp::Open(_))) => {
                (self.walks, self.bare_lookups) = (false, 0)
            }
            _ if call.creates() => (self.walks, self.bare_lookups) = (false, 0),
            _ => {}
        }
        self.execute_with_credit(actor, now, call, self.held.credit)
    }

    fn execute_with_credit(
        &mut self,
        actor: Option<Actor>,
        now: RequestTime,
        call: &MetadataCall,
        credit: u64,
    ) -> CacheAttempt {
        if self.records.inos.is_empty()
            && let Some(spare) = self.records.spare_inos.take()
        {
            self.records.inos = spare.offset..spare.offset + spare.length;
        }
        if self.records.inos.is_empty() && call.creates() {
            return CacheAttempt::Miss;
        }
        let spare = self.next_spare(call);
        let has_spare = spare.is_some();
        let mut change = MetadataTransaction::new(&self.records, now.wall, (0, 0), &self.settings.topology);
        (change.keeps_replaced, change.copies) = (true, self.settings.copies);
        (change.spare, change.has_trash, change.actor) = (spare, self.settings.has_trash, actor);
        let result = change.execute(call);
        let (takes_spare, mut writes) = (has_spare && change.spare.is_none(), change.into_batch());
        let response = match result {
            Ok(response) => response,
            // The server may know other object servers by now.
            Err(Error::Errno(Errno::NOTCONN)) if matches!(call, MetadataCall::Make(_)) => {
                return CacheAttempt::Miss;
            }
            Err(Error::Uncached) => return CacheAttempt::Miss,
            Err(error) => return CacheAttempt::Done(Err(error)),
        };
        self.records.entries.entry(call.subject()).and_modify(|entry| entry.last_used = now.steady);
        if writes.is_empty() {
            return CacheAttempt::Done(Ok(response.into()));
        }
        let counters = writes
            .remove(record::COUNTERS)
            .flatten()
            .and_then(|value| InodeCounters::decode(&value[..]).ok());
        let created = self.records.inos.start..counters.map_or(0, |counters| counters.next_ino);
        for (key, ino) in writes.keys().filter_map(|key| Some((key, record::lock_of(key)?))) {
            match self.records.entries.get(&ino).filter(|entry| entry.covers(key[..1] != *record::OPENS)) {
                None if created.contains(&ino) => {}
                None => return CacheAttempt::Miss,
                // Running I/O and the write-back of pages may still change an inode whose lock is being revoked.
                Some(entry) if entry.is_being_revoked && entry.users == 0 && entry.invalidations.0 == 0 => {
                    return CacheAttempt::Blocked;
                }
                Some(_) => {}
            }
        }
        if self.held.exceeds(credit) || (credit == 0 && call.grows()) {
            return CacheAttempt::NoCredit;
        }
        for ino in created {
            self.records.inos.start += 1;
            self.records.insert(self.requests.lock(ino), now.steady, CachedInode::complete);
        }
        self.note_changes(call, &writes);
        if writes.keys().any(|key| key.starts_with(record::INODES)) {
            self.held.last_change = now.steady;
        }
        if matches!(call.verb(), Some(NamespaceOp::Rmdir(_))) {
            self.removes_tree_until = now.steady + RMDIR_GAP_MAX;
        }
        let stored = |operation: &crate::model::OperationId| StoredReply {
            sequence: operation.sequence,
            reply: response.reply.clone(),
        };
        self.commit(writes, call.operation().map(stored));
        if takes_spare {
            self.spare_taken(now);
        }
        CacheAttempt::Done(Ok(response.into()))
    }

    fn commit(&mut self, writes: Batch, reply: Option<StoredReply>) {
        let (mut rows, mut destroyed, mut cancelled) = (Vec::new(), Vec::new(), Vec::new());
        for (key, value) in writes {
            let size = |value: &Option<Vec<u8>>| key.len() + value.as_ref().map_or(0, Vec::len);
            let dirty = self.log.contents.dirty.get(&key).map(size);
            self.held.dirty_bytes = (self.held.dirty_bytes + size(&value)).saturating_sub(dirty.unwrap_or(0));
            let ino = record::lock_of(&key).unwrap_or(0);
            if let Some(entry) = self.records.entries.get_mut(&ino) {
                if value.is_none() && self.held.unborn.remove(&key) {
                    self.held.dirty_bytes = self.held.dirty_bytes.saturating_sub(key.len());
                    cancelled.push(key.clone());
                } else if dirty.is_none() && key[..1] == *record::OPENS && entry.get(&key) == Some(None) {
                    self.held.unborn.insert(key.clone());
                }
                self.held.recent.extend(entry.is_exclusive().then_some(ino));
                destroyed.extend((value.is_none() && key[..1] == *record::INODES).then_some(ino));
                self.records.bytes -= entry.bytes();
                entry.set(key.clone(), value.clone());
                self.records.bytes += entry.bytes();
            }
            rows.push(MetadataRow { key, value });
        }
        self.log.append(Record { rows, replies: Vec::from_iter(reply), ..Record::default() });
        cancelled.iter().for_each(|key| _ = self.log.contents.dirty.remove(key));
        destroyed.into_iter().for_each(|ino| _ = self.remove(ino));
    }

    /// The reply that an earlier daemon logged for this request.
    pub fn stored_reply(&self, sequence: u64) -> Option<MetaReply> {
        self.log
            .contents
            .replies
            .iter()
            .find(|stored| stored.sequence == sequence)
            .map(|stored| stored.reply.clone())
    }

    /// Logs that a request has been executed.
    pub fn note_done(&mut self, sequence: u64) {
        self.log.append(Record {
            replies: vec![StoredReply { sequence, reply: MetaReply::default() }],
            ..Record::default()
        });
    }

    pub fn has_changes(&self) -> bool {
        !(self.log.contents.dirty.is_empty() && self.log.contents.flushing.is_empty())
    }

    /// Whether the server lacks changes of this inode. Every change writes the inode or a handle, or under a
    /// delegation the file's locks.
    fn is_dirty(&self, ino: u64) -> bool {
        let key = rpc::delegated_file(ino).map_or_else(|| record::inode_key(ino), record::locks_key);
        let opens = record::opens_prefix(ino);
        [&self.log.contents.dirty, &self.log.contents.flushing].into_iter().any(|changes| {
            changes.contains_key(&key)
                || changes.range(opens.clone()..).next().is_some_and(|(key, _)| key.starts_with(&opens))
        })
    }

    /// Whether the server needs the held-back changes to answer `call`.
    pub fn must_flush_before(&self, call: &MetadataCall) -> bool {
        let involves_others = matches!(
            call.verb(),
            Some(
                NamespaceOp::Unlink(_)
                    | NamespaceOp::Rmdir(_)
                    | NamespaceOp::Rename(_)
                    | NamespaceOp::Link(_)
            )
        );
        if involves_others { self.has_changes() } else { self.is_dirty(call.subject()) }
    }

    /// For a removal, or the lookup of a directory, that has missed and would have to wait for a flush: a read-only
    /// call that gets its locks without one. For a removal it is sent with [`CacheRequest::removes`].
    pub fn call_for_locks(&self, call: &MetadataCall) -> Option<MetadataCall> {
        use NamespaceOp::{Getattr, Lookup, Rmdir, Unlink};
        let (Lookup(place) | Unlink(place) | Rmdir(place)) = call.verb()? else { return None };
        // A directory that is not cached is probably contended, and so no lock would be granted.
        let directory = self.records.cached(place.parent).filter(|_| self.must_flush_before(call))?;
        if !self.is_dirty(place.parent) {
            return Some(idempotent(Lookup(place.clone())));
        }
        // The lookup of a file also brings its inline data.
        let link: DentryRecord = directory.decoded(&record::name_key(place.parent, &place.name))?;
        let is_enough = !call.is_read_only() || link.kind == record::DIRECTORY;
        (is_enough && !self.is_dirty(link.ino)).then(|| idempotent(Getattr(link.ino)))
    }

    /// For a listing that has come to the end of the cached names: a call whose grant brings the next ones. The reply
    /// to the listing itself would have them twice.
    pub fn call_for_names(&self, call: &MetadataCall) -> Option<MetadataCall> {
        let NamespaceOp::Readdir(readdir) = call.verb()? else { return None };
        let is_next = readdir.after <= self.records.cached(readdir.ino)?.listed;
        is_next.then(|| idempotent(NamespaceOp::Readdir(rpc::Readdir { limit: 1, ..*readdir })))
    }

    /// Whether a program is probably removing a tree, and so will change what it lists.
    pub fn removes_tree(&self, now: Duration) -> bool {
        now < self.removes_tree_until
    }

    /// Starts a request, which must be ended by [`CacheState::end_request`].
    pub fn begin_request(&mut self, now: Duration, call: &MetadataCall) -> CacheRequest {
        let inos = &self.records.inos;
        let creates = call.creates() || (matches!(call, MetadataCall::Flush(_)) && inos.end > 0);
        let listed = self.records.cached(call.subject()).map_or(0, |entry| entry.listed);
        let is_lookup = matches!(call.verb(), Some(NamespaceOp::Lookup(_)));
        self.bare_lookups = self.bare_lookups.saturating_add(is_lookup.into());
        CacheRequest {
            topology: Some(self.settings.topology_digest),
            listed,
            walks: self.walks,
            only_stats: self.bare_lookups >= BARE_LOOKUPS_MIN,
            retained: self.listings.version(call.subject()).filter(|retained| retained.listed > listed),
            wants_inos: creates && inos.end - inos.start < INOS_LOW && self.records.spare_inos.is_none(),
            ..self.requests.begin(now)
        }
    }

    /// Takes the grants of a reply. Returns those that were ignored.
    pub fn end_request(
        &mut self,
        now: Duration,
        number: RequestNumber,
        response: Option<CacheResponse>,
    ) -> Vec<LockRef> {
        let (Some(voided), Some(mut response)) = (self.requests.end(number), response) else {
            return Vec::new();
        };
        self.settings.may_have_snapshots |= response.has_snapshots;
        if !voided.all && response.copies != 0 {
            self.settings.update(&mut response);
        }
        self.held.credit = response.credit;
        self.records.spare_inos = response.inos.or(self.records.spare_inos);
        let mut ignored = Vec::new();
        for grant in response.grants {
            let ino = grant.ino;
            if voided.contains(ino) || !self.install(now, number, grant) {
                ignored.push(LockRef { ino, number });
            }
        }
        ignored
    }

    fn install(&mut self, now: Duration, number: RequestNumber, mut grant: LockGrant) -> bool {
        let ino = grant.ino;
        if !self.records.entries.contains_key(&ino) {
            // The inode was destroyed by a cached change that is not flushed yet.
            if self.is_dirty(ino) {
                return false;
            }
            self.records.insert(LockRef { ino, number }, now, |entry| entry);
        }
        let Some(entry) = self.records.entries.get_mut(&ino).filter(|entry| !entry.is_being_revoked) else {
            return false;
        };
        self.records.bytes -= entry.bytes();
        if let Some(update) = grant.update.take() {
            self.listings.restore(ino, entry, update);
        }
        entry.merge(grant, self.node.0);
        self.retained_pages.restore(ino, entry);
        entry.last_used = now;
        self.records.bytes += entry.bytes();
        // A range lock that is being resumed has no ranges yet.
        if !entry.ranges.is_empty()
            || self.log.contents.page_locks.get(&ino).is_some_and(|mode| *mode != RANGE_LOCK)
        {
            self.log_page_lock(ino);
        }
        true
    }

    /// The changes to be sent. One flush runs at a time; one that is not ended is included in the next.
    pub fn begin_flush(&mut self) -> Flush {
        if !self.log.contents.dirty.is_empty() {
            self.log.append(Record { flush_started: true, ..Record::default() });
        }
        self.held.begin_flush();
        Flush { rows: rows_of(&self.log.contents.flushing), ..Flush::default() }
    }

    /// Ends a flush that the server has confirmed.
    pub fn end_flush(&mut self) {
        self.log.append(Record { flush_ended: true, ..Record::default() });
        self.held.end_flush();
    }
}
