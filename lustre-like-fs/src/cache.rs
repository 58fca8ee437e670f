//! A mount's coherent cache. It holds metadata records under the server's locks, runs the server's operations on them, and
//! sends the changed records back in batches.
//!
//! `state` is the protocol's pure core, over `records`, `names` and `log`. This file runs it against the server. `io` holds
//! locks for reads and writes, `writeback` buffers writes, `file_locks` executes flock and fcntl, `revoke` gives locks
//! up, `kernel` drops the kernel's copies, and `background` does the rest.

mod attempts;
mod backend;
mod background;
mod file_locks;
mod freeze;
pub mod gateway_table;
mod inodes;
mod io;
pub mod job_table;
mod kernel;
mod listings;
mod lock_ahead;
mod log;
mod names;
mod predecessor;
mod read_ahead;
mod records;
mod revoke;
mod sightings;
#[cfg(test)]
mod sim;
mod state;
mod times;
mod turn;
mod unmoved;
mod writeback;

pub use crate::host::now;
pub use backend::Backend;
pub use io::IoGuard;
pub use kernel::growth::PagedFile;
pub use kernel::imposed_sizes::HeldSize;
pub use kernel::last_page::{Extension, SuspectBytes};
pub use kernel::link_counts::NameRemoval;
pub use kernel::overshoots::{AppendPause, Appends};
pub use kernel::queued_pages::{BACKGROUND_MAX, BackgroundRequest};
pub use kernel::unmappings;
pub use read_ahead::{ReadAhead, StreamRead};
pub use records::UntrackedChanges;
pub use state::{LockDemand, OpenPurpose};
pub use writeback::Write;

use crate::host::{FileMutex, RequestTime};
use crate::model::{Attr, Error};
use crate::peers::{Options, Peers, checked};
use crate::rpc::{
    self, CacheRequest, LockRef, MetadataCall, MetadataResponse, MovedDirectory, NamespaceOp, RequestNumber,
};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use state::{CacheAttempt, CacheState};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use writeback::WriteBack;

/// A flush starts at once when the unflushed changes reach this size.
const FLUSH_BYTES: usize = 128 << 10;
/// After this many delegations were revoked before their use, the server executes the change.
const DELEGATIONS_MAX: u32 = 2;

tokio::task_local! {
    /// The user whose program a task works for, so that the leader can tell who causes its load.
    pub static USER: u32;
}

/// What a node's cache has done since its daemon started, and what it holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheStats {
    /// Metadata operations that needed no server. Those that the kernel answered by itself are not counted.
    pub hits: u64,
    /// Metadata operations that needed the server.
    pub misses: u64,
    /// Locks that the server has called back.
    pub revocations: u64,
    /// Batches of changes sent.
    pub flushes: u64,
    /// Inodes locked now.
    pub locks: u64,
    /// Memory used by the locked inodes' records.
    pub bytes: u64,
    /// Metadata and file data that the servers do not have yet.
    pub dirty_bytes: u64,
}

#[derive(Default)]
struct Counters {
    hits: AtomicU64,
    misses: AtomicU64,
    revocations: AtomicU64,
    flushes: AtomicU64,
}

/// Wakes the background tasks.
#[derive(Default)]
struct DueWork {
    flush_soon: Notify,
    flush_now: Notify,
    eviction: Notify,
    spares: Notify,
    /// Directories that have been renamed, on any node.
    moved: Mutex<Vec<MovedDirectory>>,
    has_moved: Notify,
}

/// The work with the server that must not overlap.
#[derive(Default)]
struct Exclusions {
    acquiring: FileMutex,
    flushing: tokio::sync::Mutex<()>,
    /// Held for reading while the kernel's names are checked, which a program waits for at the start of its turn.
    name_checks: tokio::sync::RwLock<()>,
}

pub struct Cache {
    state: Arc<Mutex<CacheState>>,
    /// Notified when a request, a use of a lock that is being revoked, or a step of a revocation has ended.
    changed: Notify,
    peers: Peers,
    pub kernel: Arc<kernel::KernelCache>,
    pub predecessor: predecessor::Predecessor,
    pub gate: freeze::ChangeGate,
    writeback: WriteBack,
    /// By handle.
    patterns: Mutex<HashMap<u64, lock_ahead::WritePattern>>,
    due: DueWork,
    exclusions: Exclusions,
    bytes_max: usize,
    /// The node is stopping, so no lock is requested any more.
    is_leaving: AtomicBool,
    counters: Counters,
}

/// A request to the server whose reply has not been processed.
struct InFlightRequest<'a> {
    cache: &'a Cache,
    number: RequestNumber,
}

impl Drop for InFlightRequest<'_> {
    fn drop(&mut self) {
        self.cache.state().end_request(Duration::ZERO, self.number, None);
        self.cache.changed.notify_waiters();
    }
}

/// A reply whose grants have been installed.
struct InstalledReply {
    response: MetadataResponse,
    delegated: bool,
    ignored: Vec<LockRef>,
}

impl Cache {
    pub fn new(
        peers: Peers,
        options: &Options,
        notifier: fuse::Notifier,
        area: impl AsMut<[u8]> + Send + 'static,
        unanswered: &[u64],
    ) -> Cache {
        let state = Arc::new(Mutex::new(CacheState::new(peers.local(), Box::new(area))));
        let predecessor = predecessor::Predecessor::new(state.lock().log.valid_until(), unanswered);
        Cache {
            kernel: kernel::KernelCache::new(state.clone(), notifier),
            state,
            changed: Notify::new(),
            peers,
            predecessor,
            gate: Default::default(),
            writeback: WriteBack::new(options.writeback_buffers()),
            patterns: Mutex::default(),
            due: DueWork::default(),
            exclusions: Exclusions::default(),
            bytes_max: options.cache_mib << 20,
            is_leaving: AtomicBool::new(false),
            counters: Counters::default(),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock()
    }

    /// The state, if the kernel may be told to cache from it: a node without its lease may be about to lose its locks.
    pub fn state_for_kernel(&self) -> Option<MutexGuard<'_, CacheState>> {
        self.due.flush_soon.notify_one();
        self.is_serving().then(|| self.state())
    }

    /// Whether what is cached is complete and may be used.
    pub fn is_serving(&self) -> bool {
        self.predecessor.resumed.initialized() && !self.peers.lacks_lease()
    }

    pub fn notifier(&self) -> &fuse::Notifier {
        &self.kernel.notifier
    }

    /// Whether an earlier daemon may have given the kernel this inode.
    pub fn may_have_inherited(&self, ino: u64) -> bool {
        self.predecessor.has_cached() && self.notifier().invalidate_attributes(ino).is_ok()
    }

    /// Waits for directories that have been renamed.
    pub async fn take_moved(&self) -> Vec<MovedDirectory> {
        self.due.has_moved.notified().await;
        std::mem::take(&mut self.due.moved.lock())
    }

    pub fn stats(&self) -> CacheStats {
        let (Counters { hits, misses, revocations, flushes }, buffered) =
            (&self.counters, self.writeback.bytes());
        let state = self.state();
        CacheStats {
            hits: hits.load(Relaxed),
            misses: misses.load(Relaxed),
            revocations: revocations.load(Relaxed),
            flushes: flushes.load(Relaxed),
            locks: state.records.entries.len() as u64,
            bytes: state.bytes() as u64,
            dirty_bytes: (state.held.dirty_bytes + state.held.flushing_bytes) as u64 + buffered,
        }
    }

    /// Whether the last daemon executed this request and died before it answered.
    pub fn was_executed(&self, sequence: u64) -> bool {
        self.predecessor.has_read(sequence) && self.state().stored_reply(sequence).is_some()
    }

    /// Executes a cacheable call, in the cache if possible. `plus`: see [`CacheRequest::plus`].
    pub async fn call(&self, call: &MetadataCall, plus: bool) -> Result<MetadataResponse, Error> {
        self.predecessor.resumed.wait().await;
        let repeated =
            call.request().and_then(|request| request.operation).map(|operation| operation.sequence);
        let repeated = repeated.filter(|sequence| self.predecessor.has_read(*sequence));
        if let Some(reply) = repeated.and_then(|sequence| self.state().stored_reply(sequence)) {
            return Ok(reply.into());
        }
        // Only the server knows whether it has executed a repeated request.
        let mut delegations = if repeated.is_some() { DELEGATIONS_MAX } else { 0 };
        loop {
            if repeated.is_none()
                && let Some(response) = self.execute_here(call, plus).await?
            {
                self.counters.hits.fetch_add((delegations == 0).into(), Relaxed);
                return Ok(response);
            }
            self.counters.misses.fetch_add((delegations == 0).into(), Relaxed);
            let for_locks = (delegations == 0 && !plus).then(|| {
                let state = self.state();
                state.call_for_locks(call).or_else(|| state.call_for_names(call))
            });
            if let Some(for_locks) = for_locks.flatten() {
                let wishes = CacheRequest { removes: !call.is_read_only(), ..CacheRequest::default() };
                Box::pin(self.exchange_with(&for_locks, wishes, |_, _| ())).await?;
                delegations += 1;
                continue;
            }
            let execute = delegations >= DELEGATIONS_MAX;
            let finish = |state: &mut CacheState, exchanged| state.conclude(now(), call, exchanged);
            let removes = plus && self.state().removes_tree(now().steady);
            let wishes = CacheRequest { execute, plus, removes, ..CacheRequest::default() };
            match Box::pin(self.exchange_with(call, wishes, finish)).await? {
                Some(result) => return result,
                None => delegations += 1,
            }
        }
    }

    async fn execute_here(&self, call: &MetadataCall, plus: bool) -> Result<Option<MetadataResponse>, Error> {
        let mut has_flushed = false;
        loop {
            self.peers.lease().await;
            let changed = self.changed.notified();
            let attempt = {
                let mut state = self.state();
                if matches!(call, MetadataCall::Make(_) | MetadataCall::Assign(_)) {
                    state.settings.follow_view(&self.peers.view());
                }
                let attempt = state.execute_for(rpc::undo::actor(), now(), call);
                self.check_bounds(&state);
                match attempt {
                    CacheAttempt::Done(Ok(listing)) if plus && !state.has_inodes_of(&listing) => {
                        CacheAttempt::Miss
                    }
                    attempt => attempt,
                }
            };
            match attempt {
                CacheAttempt::Done(result) => {
                    if !call.is_read_only() {
                        self.due.flush_soon.notify_one();
                    }
                    let response = result?;
                    if call.is_durable() && !self.state().is_synced(call) {
                        Box::pin(self.flush()).await?;
                    }
                    return Ok(Some(MetadataResponse { is_local: true, ..*response }));
                }
                CacheAttempt::Miss => return Ok(None),
                CacheAttempt::Blocked => changed.await,
                CacheAttempt::NoCredit if has_flushed && call.grows() && self.state().held.credit == 0 => {
                    return Err(Errno::NOSPC.into());
                }
                CacheAttempt::NoCredit => {
                    Box::pin(self.send_changes(true)).await?;
                    has_flushed = true;
                }
            }
        }
    }

    /// Sends one request to the server. `finish` runs before a revocation can take the reply's grants away.
    async fn exchange<T>(
        &self,
        call: &MetadataCall,
        finish: impl FnOnce(&mut CacheState, InstalledReply) -> T,
    ) -> Result<T, Error> {
        self.exchange_with(call, CacheRequest::default(), finish).await
    }

    /// Like `exchange`, with the client's wishes in the request.
    async fn exchange_with<T>(
        &self,
        call: &MetadataCall,
        CacheRequest { execute, plus, removes, .. }: CacheRequest,
        finish: impl FnOnce(&mut CacheState, InstalledReply) -> T,
    ) -> Result<T, Error> {
        if call.is_cacheable() && self.is_leaving.load(Relaxed) {
            return Err(Error::Stopped);
        }
        if call.is_cacheable() && self.state().must_flush_before(call) {
            Box::pin(self.flush()).await?;
        }
        let request = CacheRequest {
            execute,
            plus,
            removes,
            user: USER.try_with(|user| *user).ok(),
            actor: rpc::undo::actor(),
            ..self.state().begin_request(now().steady, call)
        };
        let under_way = InFlightRequest { cache: self, number: request.number };
        let is_resent =
            call.operation().is_some_and(|operation| self.predecessor.has_read(operation.sequence));
        let mut response = self.peers.send_metadata(call.clone(), Some(request), is_resent).await?;
        let delegated = response.cache.as_ref().is_some_and(|cache| cache.delegated);
        let mut state = self.state();
        let ignored = state.end_request(now().steady, under_way.number, response.cache.take());
        let result = finish(&mut state, InstalledReply { response, delegated, ignored });
        self.check_bounds(&state);
        drop(state);
        Ok(result)
    }

    fn check_bounds(&self, state: &CacheState) {
        if state.held.dirty_bytes > FLUSH_BYTES {
            self.due.flush_now.notify_one();
        }
        if state.bytes() > self.bytes_max {
            self.due.eviction.notify_one();
        }
    }

    /// Truncates a new file to nothing, if that needs no store. `lock` is from [`Cache::io_alone`].
    pub fn truncate_blank(&self, lock: &IoGuard, set: &rpc::Setattr) -> Option<Attr> {
        let attr = (lock.is_exclusive() && self.is_serving() && rpc::undo::actor().is_none())
            .then(|| self.state().truncate_blank(now(), set))??;
        self.due.flush_soon.notify_one();
        Some(attr)
    }

    /// Returns when the server knows that the file is open for writing, as it must before an object changes.
    pub async fn commit_writers(&self, ino: u64) -> Result<(), Error> {
        let is_due = self.state().has_uncommitted_writer(ino);
        if is_due { Box::pin(self.flush()).await } else { Ok(()) }
    }

    /// Returns when all changes made so far are durable.
    pub async fn flush(&self) -> Result<(), Error> {
        self.send_changes(false).await
    }

    async fn send_changes(&self, even_if_none: bool) -> Result<(), Error> {
        let _turn = self.exclusions.flushing.lock().await;
        let mut flush = self.state().begin_flush();
        if flush.rows.is_empty() && !even_if_none {
            return Ok(());
        }
        self.counters.flushes.fetch_add(1, Relaxed);
        flush.closing.extend(self.state().closing.at(now().steady));
        let finish = |state: &mut CacheState, InstalledReply { response, .. }| {
            checked(response).map(|_| state.end_flush())
        };
        self.exchange(&MetadataCall::Flush(flush), finish).await?
    }
}

impl CacheState {
    /// The result of a call after the server's reply; `None` if it has to be tried again.
    fn conclude(
        &mut self,
        now: RequestTime,
        call: &MetadataCall,
        reply: InstalledReply,
    ) -> Option<Result<MetadataResponse, Error>> {
        if reply.delegated {
            return None;
        }
        let found = reply
            .response
            .reply
            .attr
            .as_ref()
            .filter(|_| matches!(call.verb(), Some(NamespaceOp::Lookup(_))));
        // The server's attributes may lack this node's unflushed changes, so prefer the cached ones.
        if let Some(ino) = found.map(|attr| attr.ino) {
            match self.execute(now, &crate::rpc::idempotent(NamespaceOp::Getattr(ino))) {
                CacheAttempt::Done(result) => return Some(result.map(|response| *response)),
                _ if reply.ignored.iter().any(|lock| lock.ino == ino) => return None,
                _ => {}
            }
        }
        Some(checked(reply.response))
    }

    /// Whether nearly all inodes of a listing are cached already. A few may be missing, because contended inodes are never granted.
    fn has_inodes_of(&self, listing: &MetadataResponse) -> bool {
        let entries = &listing.reply.entries;
        entries.iter().filter(|entry| self.records.cached(entry.ino).is_none()).count()
            <= 1 + entries.len() / 8
    }
}
