//! What all components of the metadata server share for one term: the namespace under its one lock, and the commit of
//! its batches to the Raft log. It knows none of the components.

mod commits;
mod due;
mod file_lists;
mod file_locks;
mod group_status;
mod meter;
mod pipeline;
mod reading;
mod requests;
mod slices;
mod wait_queue;
mod waiters;
mod workers;

pub use commits::TAKEOVER_DELAY;
pub use due::InodeSet;
pub use file_lists::{ListWalk, build_index};
pub use group_status::GroupStatus;
pub use requests::Requester;
pub use workers::Work;

use super::coordinator::Coordinator;
use super::departures::DepartureTimes;
use super::log::LeaderTerm;
use super::overlay::{BatchNumber, Overlay, ReadCache};
use crate::host::{FileMutex, RequestTime, now, now_ns, steady_now};
use crate::model::{DiskNumber, Error, StoreNumber, record};
use crate::namespace::reads::AppliedReader;
use crate::namespace::{MetadataTransaction, Namespace, Store};
use crate::peers::Peers;
use crate::rpc::{self, Callback, ClientId, DISKS_FORMAT, FORMAT};
use commits::Commits;
use due::DueWork;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use wait_queue::{Ticket, WaitQueue};
use waiters::LockWaiters;

pub const FILES_PER_PAGE: usize = 256;
/// This many inodes of maximum size fit into one Raft log entry.
pub const FILES_PER_BATCH: usize = 32;
const CALLBACK_RETRY: Duration = Duration::from_millis(100);
/// A blocked request tries again after this time, in case it no longer needs the lock that it waits for.
const BLOCKED_RETRY: Duration = Duration::from_millis(250);
pub type LeaderStore = Overlay<Box<dyn Store>>;

pub struct Leader {
    this: Weak<Leader>,
    /// The namespace and its locks; `None` once the server has stopped.
    core: Mutex<Option<LeaderState>>,
    commits: Commits,
    reader: Box<dyn AppliedReader>,
    reads: Arc<ReadCache>,
    departures: Arc<DepartureTimes>,
    directory: PathBuf,
    /// Keeps the lock requests for each file in the order of their arrival.
    lock_requests: FileMutex,
    slices: slices::TimeSlices,
    workers: workers::Workers,
    pub peers: Peers,
    pub group: Mutex<GroupStatus>,
    pub due: DueWork,
    pub meter: meter::LoadMeter,
}

struct LeaderState {
    coordinator: Coordinator<LeaderStore>,
    queue: WaitQueue,
    waiters: LockWaiters,
    /// When a descriptor of a handle (node, number) that may hold locks was closed.
    closing: HashMap<(u32, u64), Instant>,
    /// The latest batch that every reply waits for, whatever it has read.
    barrier: BatchNumber,
}

impl LeaderState {
    /// Records a caching client. It gets no lock before that is committed, or the next leader would not recall the
    /// lock.
    fn admit(&mut self, client: ClientId) -> Result<(), Error> {
        if !self.coordinator.has_client(client) {
            self.coordinator.admit(client)?;
            self.barrier = self.coordinator.namespace.store().last();
        }
        Ok(())
    }
}

/// A request's place in the wait queue, which it leaves on drop.
struct WaitQueueGuard<'a> {
    leader: &'a Leader,
    ticket: Option<Ticket>,
}

impl Drop for WaitQueueGuard<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.leader.core.lock().iter_mut().for_each(|core| core.queue.leave(ticket));
        }
    }
}

impl Leader {
    /// Opens the namespace for one term as leader. Blocks.
    pub fn open(
        term: LeaderTerm,
        peers: Peers,
        departures: Arc<DepartureTimes>,
        locks_max: usize,
    ) -> Result<Arc<Leader>, Error> {
        let LeaderTerm { log, applied, reader, base, directory } = term;
        let reads = Arc::new(ReadCache::default());
        let mut namespace = Namespace::open(Overlay::new(applied, reads.clone()), now_ns())?;
        namespace.forget_unsynced_sizes(now_ns())?;
        namespace.abandon_snapshots()?;
        namespace.keep_replaced_files();
        namespace.moved = Some(Vec::new());
        let core = LeaderState {
            barrier: namespace.store().last(),
            coordinator: Coordinator::new(namespace, locks_max),
            queue: WaitQueue::default(),
            waiters: LockWaiters::default(),
            closing: HashMap::new(),
        };
        Ok(Arc::new_cyclic(|this| Leader {
            this: this.clone(),
            commits: Commits::new(log, base, core.barrier),
            core: Mutex::new(Some(core)),
            reader,
            reads,
            peers,
            departures,
            directory,
            group: Mutex::default(),
            lock_requests: FileMutex::default(),
            due: DueWork::default(),
            workers: Default::default(),
            slices: Default::default(),
            meter: meter::LoadMeter::new(steady_now()),
        }))
    }

    /// Running and later requests are told to try again.
    pub fn stop(&self) {
        let _core = self.core.lock().take();
        self.commits.stop();
    }

    fn with<T>(&self, work: impl FnOnce(&mut LeaderState) -> Result<T, Error>) -> Result<T, Error> {
        let mut core = self.core.lock();
        let core = core.as_mut().ok_or(Error::Stopped)?;
        let began = steady_now();
        let result = work(core);
        let namespace = &core.coordinator.namespace;
        self.commits.set_written(namespace.store().last());
        if core.coordinator.needs_room() {
            self.due.table_crowded.notify_one();
        }
        if namespace.index.purges.len() > 0 {
            self.due.files_removed.notify_one();
        }
        if !namespace.index.closed.is_empty() {
            self.due.files_closed.notify_one();
        }
        if namespace.moved.as_ref().is_some_and(|moved| !moved.is_empty()) {
            self.due.directories_moved.notify_one();
        }
        let busy = steady_now().saturating_sub(began);
        self.meter.add_busy(busy);
        self.slices.add(busy);
        result
    }

    pub fn load_report(&self) -> Result<rpc::LeaderLoad, Error> {
        let [locks, locks_max, recalled_locks] = self.with(|core| Ok(core.coordinator.table_counts()))?;
        Ok(rpc::LeaderLoad {
            node: self.peers.local().0,
            locks,
            locks_max,
            recalled_locks,
            ..self.meter.report(steady_now())
        })
    }

    /// The caching clients whose nodes run.
    pub fn live_clients(&self) -> Result<Vec<ClientId>, Error> {
        let mut clients: Vec<ClientId> = self.with(|core| Ok(core.coordinator.clients().collect()))?;
        clients.retain(|client| !rpc::has_ended(&self.peers.view(), client.node, client.incarnation));
        Ok(clients)
    }

    /// Has all clients fetch the settings, and send what they hold back.
    pub async fn flush_clients(&self) -> Result<(), Error> {
        let flushes =
            self.live_clients()?.into_iter().map(|client| self.peers.callback(client, Callback::Flush(())));
        join_all(flushes).await.into_iter().try_for_each(|flushed| flushed.map(drop))
    }

    /// Has all clients send the pages that mappings have changed, except those whose release cannot do that.
    pub async fn write_back_clients(&self) -> Result<(), Error> {
        let calls = self
            .live_clients()?
            .into_iter()
            .map(|client| self.peers.callback(client, Callback::WriteBack(())));
        join_all(calls).await.into_iter().try_for_each(|written| match written {
            Ok(_) | Err(Error::Down { .. } | Error::Errno(Errno::NOSYS)) => Ok(()),
            Err(error) => Err(error),
        })
    }

    /// Runs work on the namespace that no cache lock concerns.
    pub fn namespace<T>(
        &self,
        work: impl FnOnce(&mut Namespace<LeaderStore>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.with(|core| work(&mut core.coordinator.namespace))
    }

    /// Repeats `work` until no cache lock stands in its way, and sends the revocations that it asks for.
    async fn when_clear<T>(
        &self,
        mut work: impl FnMut(&mut LeaderState, RequestTime) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        let (mut queued, waker) = (WaitQueueGuard { leader: self, ticket: None }, Arc::new(Notify::new()));
        let (mut attempts, mut is_overdue) = (self.begin_attempts(), false);
        loop {
            self.slices.admit().await;
            let attempt = self.with(|core| {
                queued.ticket.filter(|_| is_overdue).into_iter().for_each(|ticket| core.queue.retry(ticket));
                if !core.queue.is_turn_of(queued.ticket) {
                    queued.ticket.get_or_insert_with(|| core.queue.join(waker.clone()));
                    return Ok(Some(None));
                }
                let result = attempts.make(core, |core| work(core, now()));
                let obstacle = core.coordinator.take_obstacle();
                self.send_callbacks(core);
                if matches!(result, Some(Ok(None))) {
                    queued.ticket.get_or_insert_with(|| core.queue.join(waker.clone()));
                    core.queue.block_first(obstacle);
                } else if let Some(ticket) = queued.ticket.take() {
                    // One that has to read leaves too. It would miss its turn, and hold up the others.
                    core.queue.leave(ticket);
                }
                result.transpose()
            });
            match attempt? {
                Some(Some(result)) => return Ok(result),
                Some(None) => {
                    is_overdue = tokio::time::timeout(BLOCKED_RETRY, waker.notified()).await.is_err()
                }
                None => Box::pin(self.warm_up(std::mem::take(&mut attempts.missed))).await?,
            }
        }
    }

    fn send_callbacks(&self, core: &mut LeaderState) {
        for (client, callback) in core.coordinator.take_callbacks() {
            if let Some(this) = self.this.upgrade() {
                tokio::spawn(this.call_back(client, callback));
            }
        }
    }

    /// Runs an idempotent change that the server makes on its own behalf.
    pub async fn run<T>(
        &self,
        work: impl Fn(&mut MetadataTransaction<'_, LeaderStore>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.when_clear(|core, now| core.coordinator.run(now, &work)).await
    }

    /// Records what has been seen of these files' objects. It revokes only the locks whose owners cannot do that.
    pub async fn confirm_files(&self, files: &[rpc::Confirmation]) -> Result<(), Error> {
        let owned = self.with(|core| Ok(core.coordinator.for_owners(files)))?;
        if !owned.is_empty() {
            // An owner may flush to the next leader, which must have the versions and marks that go with the record.
            self.sync().await?;
        }
        let asked =
            owned.into_iter().map(|(client, own)| self.peers.callback(client, Callback::Confirm(own)));
        let kept = join_all(asked).await.into_iter().flatten().flat_map(|response| response.kept);
        let recorded = Vec::from_iter(kept.map(|kept| kept.lock.ino));
        for files in
            Vec::from_iter(files.iter().filter(|file| !recorded.contains(&file.ino))).chunks(FILES_PER_BATCH)
        {
            let recorded = self.run(|change| {
                // A look from before the sync must not replace the one after it.
                let queued = crate::namespace::read_all(
                    files.iter().map(|file| change.read(&record::refresh_key(file.ino))),
                )?;
                let mut due = files.iter().zip(queued).filter(|(file, row)| file.is_synced || row.is_some());
                due.try_for_each(|(file, _)| {
                    change.record_stats(file.ino, file.version, &file.stats, file.is_synced)
                })
            });
            recorded.await?;
        }
        Ok(())
    }

    /// To be called before a stale copy of the file is changed.
    pub async fn revoke_vouchers(&self, ino: u64) -> Result<(), Error> {
        self.when_clear(|core, now| Ok(core.coordinator.revoke_vouchers(now, ino))).await
    }

    /// Returns when no client caches any of these inodes.
    pub async fn revoke_inodes(&self, inos: &[u64]) -> Result<(), Error> {
        self.when_clear(|core, now| {
            Ok((core.coordinator.uncached(now, inos).len() == inos.len()).then_some(()))
        })
        .await
    }

    /// As [`Leader::read`]. The work is told which of these inodes no client caches, and may change those.
    pub async fn change_uncached<T>(
        &self,
        inos: &[u64],
        work: impl Fn(&mut Namespace<LeaderStore>, &[u64]) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let changed = self.when_clear(|core, now| {
            let uncached = core.coordinator.uncached(now, inos);
            work(&mut core.coordinator.namespace, &uncached).map(Some)
        });
        changed.await
    }

    /// A client keeps its locks until it has confirmed, however long that takes, or its node is DOWN.
    async fn call_back(self: Arc<Self>, client: ClientId, callback: Callback) {
        while self.with(|core| Ok(core.coordinator.has_client(client))).unwrap_or(false) {
            let sent = callback.clone();
            #[cfg(test)]
            let sent = if crate::sim::has(crate::sim::CanaryBug::SkipsCallback) {
                Callback::FlushMetadata(())
            } else {
                sent
            };
            if let Ok(response) = self.peers.callback(client, sent).await {
                let _ = self.with(|core| {
                    core.coordinator.adopt(client, &response.kept);
                    core.coordinator.confirmed(client, &callback);
                    self.send_callbacks(core);
                    core.queue.retry_behind(client);
                    Ok(())
                });
                return;
            }
            tokio::time::sleep(CALLBACK_RETRY).await;
        }
    }

    /// Starts the recalls that keep room in the lock table.
    pub fn recall_idle_locks(&self) -> Result<(), Error> {
        self.with(|core| {
            core.coordinator.make_room();
            self.send_callbacks(core);
            Ok(())
        })
    }

    /// Finding a client's locks takes a look at everybody's, so other requests are served in between.
    async fn release_locks(
        &self,
        clients: &[ClientId],
        number: Option<rpc::RequestNumber>,
    ) -> Result<(), Error> {
        let mut part = 0;
        while !clients.is_empty()
            && self.with(|core| Ok(core.coordinator.release_part(part, clients, number)))?
        {
            part += 1;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Removes the caching clients whose nodes have ended. Returns how long it is until the next is due.
    pub async fn expire_clients(&self) -> Result<Option<Duration>, Error> {
        let (now, view) = (now(), self.peers.view());
        let ended_at = |client: ClientId| {
            let has_ended = rpc::has_ended(&view, client.node, client.incarnation);
            has_ended.then(|| self.departures.time_of(client).unwrap_or(now.steady))
        };
        self.release_locks(&self.with(|core| Ok(core.coordinator.expired(now, ended_at)))?, None).await?;
        let next = self.with(|core| {
            self.send_callbacks(core);
            core.queue.retry_all();
            core.coordinator.expire(now, ended_at)
        });
        Ok(next?.map(|at| at.saturating_sub(now.steady)))
    }

    /// Drops the file locks of the nodes that have ended, and has waiting requests and failed work tried again.
    pub fn forget_ended_nodes(&self) -> Result<(), Error> {
        self.with(|LeaderState { coordinator: Coordinator { namespace, .. }, waiters, .. }| {
            let view = self.peers.view();
            namespace.retry_background_work();
            *waiters = LockWaiters::default();
            self.due.view_changed.notify_one();
            namespace.forget_ended(|node, incarnation| rpc::has_ended(&view, node, incarnation))
        })
    }

    /// For when a store has returned: it may have what a damaged object lacks, or complete a format with scrubs.
    pub fn suspect_damaged_objects(&self) -> Result<(), Error> {
        self.index(|index| self.due.suspects.objects.lock().extend(index.damaged.keys()))?;
        self.due.suspects.is_due.notify_one();
        self.due.scrub_schedule_changed.notify_one();
        Ok(())
    }

    /// What the fullest member's store may still grow by.
    pub fn spare_bytes(&self) -> u64 {
        self.group.lock().admissible_bytes(&self.directory)
    }

    pub fn format(&self) -> Result<u32, Error> {
        self.namespace(|namespace| Ok(namespace.index.format.max(2)))
    }

    pub fn require_format(&self, least: u32) -> Result<(), Error> {
        if self.format()? >= least { Ok(()) } else { Err(Errno::NOSYS.into()) }
    }

    /// A node's further disks stay unknown for as long as some node would take their numbers for those of nodes.
    pub fn require_format_for(&self, store: StoreNumber) -> Result<(), Error> {
        let is_known = store.disk() == DiskNumber::FIRST || self.format()? >= DISKS_FORMAT;
        if is_known { Ok(()) } else { Err(Errno::AGAIN.into()) }
    }

    /// The newest format takes effect when every node can read it.
    pub fn adopt_format(&self) -> Result<(), Error> {
        let view = self.peers.view();
        self.namespace(|namespace| {
            let known = view.nodes.iter().map(|row| namespace.node(row.node_id()).format);
            let format = known.min().unwrap_or(0).min(FORMAT);
            if format <= namespace.index.format.max(2) {
                return Ok(());
            }
            tracing::info!("all nodes can read format {format} of the filesystem, so it takes effect");
            namespace.put(record::FORMAT, &format)
        })
    }

    /// A node that this view takes for dead is not told of changes, so it is given no placement.
    pub fn require_alive(&self, ClientId { node, incarnation }: ClientId) -> Result<(), Error> {
        let is_alive =
            self.peers.view().node(node).is_some_and(|row| row.is_alive() && row.incarnation == incarnation);
        if is_alive { Ok(()) } else { Err(Error::Stopped) }
    }
}

/// Whether a call succeeds within `limit`, or its node is DOWN.
pub async fn is_answered<T>(limit: Duration, call: impl Future<Output = Result<T, Error>>) -> bool {
    matches!(tokio::time::timeout(limit, call).await, Ok(Ok(_) | Err(Error::Down { .. })))
}
