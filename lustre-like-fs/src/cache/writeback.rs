//! Write-back under an exclusive lock or a range lock. A write is answered once it is retained in the FUSE journal; small consecutive
//! writes are gathered there. The buffers of a file never overlap, so they can be sent in any order.

mod runs;

use super::{Backend, Cache, IoGuard, now};
use crate::model::Error;
use crate::rpc::ObjectRequest;
use fuse::RetainedWrite;
use parking_lot::{Mutex, MutexGuard};
use runs::{Buffer, LARGE_BYTES, Run, STREAM_START, expected_buffers};
use rustix::io::Errno;
use slab::Slab;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// A run that has been on its way for so long may be waiting for a store, so other files do not wait for its buffers.
const STALL: Duration = Duration::from_secs(1);
/// Runs of one file that wait for more data.
const GATHERING_MAX: usize = 8;
/// Files are spread over so many tables, because gathering copies a write under its table's lock.
const TABLES: usize = 31;

/// A FUSE write under a lock that allows buffering.
pub struct Write<'a> {
    pub unique: u64,
    pub slot: &'a fuse::Slot,
    pub offset: u64,
    pub data: &'a [u8],
    /// An append must not be repeated after a restart.
    pub is_append: bool,
    /// Write-through: reply only once the servers have the data.
    pub through: bool,
    /// With `through`, in granted space: the servers sync the write before they reply.
    pub syncs: bool,
}

#[derive(Default)]
struct FileBuffers {
    gathering: Vec<Run>,
    /// The ranges being sent, each with its sequence number.
    sending: Vec<(u64, Range<u64>)>,
}

impl FileBuffers {
    fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.gathering.iter().map(Run::range).chain(self.sending.iter().map(|(_, range)| range.clone()))
    }
}

#[derive(Default)]
struct BuffersByFile {
    by_ino: HashMap<u64, FileBuffers>,
    sent: u64,
}

pub struct WriteBack {
    tables: [Mutex<BuffersByFile>; TABLES],
    permits: Arc<Semaphore>,
    buffers: usize,
    /// When each run that is on its way was sent, and its permits.
    in_flight: Mutex<Slab<(Instant, usize)>>,
    finished: Notify,
}

#[derive(Clone, Copy, PartialEq)]
enum SendMode {
    /// The caller waits for the result.
    Through,
    ThroughAndSync,
    /// The write has been answered, so an error is kept for fsync and close.
    Back,
    /// As `Back`, and the servers sync the write before they reply.
    BackAndSync,
}

/// What became of a write.
enum WriteOutcome {
    Buffered,
    Sending(JoinHandle<Result<u64, Error>>),
    Overlaps,
    NeedsPermit,
}

impl WriteBack {
    pub fn new(buffers: usize) -> WriteBack {
        WriteBack {
            tables: Default::default(),
            permits: Arc::new(Semaphore::new(buffers)),
            buffers,
            in_flight: Mutex::default(),
            finished: Notify::new(),
        }
    }

    fn table(&self, ino: u64) -> MutexGuard<'_, BuffersByFile> {
        self.tables[(ino % TABLES as u64) as usize].lock()
    }

    /// The permits that are likely to be free soon.
    fn returning(&self) -> usize {
        let (in_flight, now) = (self.in_flight.lock(), Instant::now());
        in_flight.iter().filter(|(_, (sent, _))| now < *sent + STALL).map(|(_, (_, permits))| permits).sum()
    }

    pub fn bytes(&self) -> u64 {
        let bytes = |table: &Mutex<BuffersByFile>| -> u64 {
            table
                .lock()
                .by_ino
                .values()
                .flat_map(FileBuffers::ranges)
                .map(|range| range.end - range.start)
                .sum()
        };
        self.tables.iter().map(bytes).sum()
    }
}

impl Cache {
    pub fn has_buffers(&self, ino: u64) -> bool {
        self.writeback.table(ino).by_ino.contains_key(&ino)
    }

    /// Whether a run has room for the next write of its stream, or for the rest of a cut one.
    pub fn has_open_run(&self, ino: u64) -> bool {
        self.writeback
            .table(ino)
            .by_ino
            .get(&ino)
            .is_some_and(|file| file.gathering.iter().any(|run| run.is_cut() || run.has_spare_permit()))
    }

    /// Returns how many bytes were taken.
    pub async fn write(
        self: &Arc<Self>,
        client: &impl Backend,
        lock: &IoGuard,
        mut write: Write<'_>,
    ) -> Result<u64, Error> {
        let expected =
            if write.through { 1 } else { expected_buffers(write.offset, write.data.len() as u64) };
        let wanted = expected.min(self.writeback.buffers.div_ceil(3)) as u32;
        let mut permit = self.writeback.permits.clone().try_acquire_many_owned(wanted).ok();
        let (mut queued, is_large) = (None, write.data.len() as u64 >= LARGE_BYTES);
        loop {
            let finished = self.writeback.finished.notified();
            // Write through instead of waiting for a buffer: other files may hold all buffers for long while their
            // store is unavailable. A large write waits while buffers return, or its stream would go in small pieces.
            if permit.is_none() && !write.through && !self.has_buffers(lock.ino()) {
                write.through = !is_large || self.free_buffers(client) == 0;
            }
            match self.add(client, lock, &write, &mut permit) {
                WriteOutcome::Buffered => return Ok(write.data.len() as u64),
                WriteOutcome::Sending(task) => {
                    drop(queued);
                    return task.await.map_err(|_| Error::Stopped)?;
                }
                WriteOutcome::Overlaps => {
                    queued = None;
                    self.drain(client, lock.ino()).await
                }
                WriteOutcome::NeedsPermit => {
                    self.free_buffers(client);
                    let turn = queued.get_or_insert_with(|| {
                        Box::pin(self.writeback.permits.clone().acquire_many_owned(wanted))
                    });
                    permit = tokio::select! {
                        biased;
                        permit = turn => permit.ok(),
                        () = finished => None,
                        () = sleep(STALL) => None,
                    };
                }
            }
        }
    }

    /// In a shortage, keeps a third of the buffers on their way. The longest runs go first, and cut writes last.
    /// Returns how many permits are returning.
    fn free_buffers(self: &Arc<Self>, client: &impl Backend) -> usize {
        let is_short = || self.writeback.returning() < self.writeback.buffers.div_ceil(3);
        if is_short() {
            self.start_runs(client, |run| !run.is_growing());
        }
        for count in (0..4).rev().take_while(|_| is_short()) {
            self.start_runs(client, |run| {
                (count == 0 || !run.is_cut()) && run.count() >= count && is_short()
            });
        }
        self.writeback.returning()
    }

    fn add(
        self: &Arc<Self>,
        client: &impl Backend,
        lock: &IoGuard,
        write: &Write<'_>,
        permit: &mut Option<OwnedSemaphorePermit>,
    ) -> WriteOutcome {
        let (ino, range, time) =
            (lock.ino(), write.offset..write.offset + write.data.len() as u64, now().wall);
        let files = &mut *self.writeback.table(ino);
        let file = files.by_ino.get(&ino);
        if file
            .is_some_and(|file| file.ranges().any(|other| other.start < range.end && range.start < other.end))
        {
            return WriteOutcome::Overlaps;
        }
        let fits =
            |run: &Run| range.end - range.start < LARGE_BYTES && run.last.write.room() >= write.data.len();
        let continues =
            |run: &Run| run.range().end == range.start && (fits(run) || run.range().start >= STREAM_START);
        let gathering = file.filter(|_| !write.through).map_or(&[][..], |file| &file.gathering);
        let continued = gathering.iter().position(continues);
        if !continued.is_some_and(|at| fits(&gathering[at]) || gathering[at].has_spare_permit())
            && permit.is_none()
            && (file.is_some() || !write.through)
        {
            return WriteOutcome::NeedsPermit;
        }
        let file = files.by_ino.entry(ino).or_default();
        let buffer = || {
            let write = RetainedWrite::new(write.slot, write.unique, ino, range.start, write.data.len());
            Buffer { write, _lock: lock.clone() }
        };
        let mut run = match continued.map(|at| file.gathering.remove(at)) {
            Some(mut run) => {
                match fits(&run) {
                    true => run.last.write.extend(write.unique, write.data),
                    false => run.push(buffer(), permit.take_if(|_| !run.has_spare_permit())),
                }
                run
            }
            None => Run::new(buffer(), permit.take()),
        };
        run.last.write.set_time(time);
        run.latest_bytes = write.data.len();
        let is_awaited = {
            let mut state = self.state();
            if write.is_append {
                state.note_done(write.unique);
            }
            state.note_write(ino, &range, time);
            state.awaits_writes(ino)
        };
        if write.through {
            let mode = if write.syncs { SendMode::ThroughAndSync } else { SendMode::Through };
            return WriteOutcome::Sending(self.send(client, files, run, mode));
        }
        if is_awaited || run.is_complete() {
            self.send(client, files, run, SendMode::Back);
            return WriteOutcome::Buffered;
        }
        file.gathering.push(run);
        if file.gathering.len() > GATHERING_MAX {
            // Writes that leave together share their system calls and wake-ups.
            let older: Vec<Run> = file.gathering.drain(..GATHERING_MAX).collect();
            older.into_iter().for_each(|run| _ = self.send(client, files, run, SendMode::Back));
        }
        self.due.flush_soon.notify_one();
        WriteOutcome::Buffered
    }

    /// Sends a write that the last daemon had retained.
    pub(super) fn resend(self: &Arc<Self>, client: &impl Backend, lock: IoGuard, write: RetainedWrite) {
        self.state().note_write(write.ino(), &write.range(), write.time());
        self.send(
            client,
            &mut self.writeback.table(write.ino()),
            Run::new(Buffer { write, _lock: lock }, None),
            SendMode::Back,
        );
    }

    fn send(
        self: &Arc<Self>,
        client: &impl Backend,
        files: &mut BuffersByFile,
        mut run: Run,
        mode: SendMode,
    ) -> JoinHandle<Result<u64, Error>> {
        let (ino, range) = (run.last.write.ino(), run.range());
        let waits = matches!(mode, SendMode::Through | SendMode::ThroughAndSync);
        let syncs = matches!(mode, SendMode::ThroughAndSync | SendMode::BackAndSync);
        files.sent += 1;
        let (number, cache, client) = (files.sent, self.clone(), client.clone());
        files.by_ino.entry(ino).or_default().sending.push((number, range.clone()));
        let flight = self.writeback.in_flight.lock().insert((Instant::now(), run.close()));
        service::task::spawn(async move {
            let payload = run.payload(cache.peers.transport.fabric());
            let request = ObjectRequest {
                time: run.last.write.time(),
                grant: Some(client.grant_request(!waits)),
                syncs,
                ..ObjectRequest::default()
            };
            let result = client.store(ino, range.start, &payload, request).await;
            let errno = match &result {
                // This daemon is stopping. The write stays in the journal for the next one.
                Err(Error::Stopped) => return result,
                Err(error) => Some(error.errno()),
                Ok(written) => (range.start + written < range.end).then_some(Errno::NOSPC),
            };
            if let Some(errno) = errno {
                cache.state().set_extent(ino, None);
                let _ = cache.notifier().invalidate_attributes(ino);
                if !waits {
                    tracing::error!(ino, ?range, %errno, "a buffered write failed; the next fsync of the file reports it");
                    cache.state().set_failure(ino, Some(errno));
                }
            }
            drop(payload);
            run.finish();
            cache.writeback.in_flight.lock().remove(flight);
            let mut files = cache.writeback.table(ino);
            if let Some(file) = files.by_ino.get_mut(&ino) {
                file.sending.retain(|(other, _)| *other != number);
                if file.ranges().next().is_none() {
                    files.by_ino.remove(&ino);
                }
            }
            drop(files);
            cache.writeback.finished.notify_waiters();
            result
        })
    }

    pub(super) fn start_writes(self: &Arc<Self>, client: &impl Backend, ino: u64) {
        let files = &mut *self.writeback.table(ino);
        let gathered = files.by_ino.get_mut(&ino).map(|file| std::mem::take(&mut file.gathering));
        gathered.into_iter().flatten().for_each(|run| _ = self.send(client, files, run, SendMode::Back));
    }

    /// For an fsync: if the file has one buffer, not yet sent, sends it together with the sync. That saves a round trip.
    pub fn start_synced_write(self: &Arc<Self>, client: &impl Backend, ino: u64) {
        self.state().note_fsync(ino);
        let files = &mut *self.writeback.table(ino);
        let file = files.by_ino.get_mut(&ino).filter(|file| file.ranges().count() == 1);
        if let Some(run) = file.and_then(|file| file.gathering.pop()) {
            self.send(client, files, run, SendMode::BackAndSync);
        }
    }

    fn start_runs(self: &Arc<Self>, client: &impl Backend, is_due: impl Fn(&Run) -> bool) {
        for table in &self.writeback.tables {
            let files = &mut *table.lock();
            let take = |file: &mut FileBuffers| {
                Some(file.gathering.remove(file.gathering.iter().position(&is_due)?))
            };
            while let Some(run) = files.by_ino.values_mut().find_map(take) {
                self.send(client, files, run, SendMode::Back);
            }
        }
    }

    /// Sends what has been gathered, except the growing runs that are younger than `age`.
    pub(super) fn start_gathered_writes(self: &Arc<Self>, client: &impl Backend, age: Duration) {
        self.start_runs(client, |run| !run.is_growing() || run.begun.elapsed() >= age);
    }

    /// Returns the files that have buffers.
    fn start_all_writes(self: &Arc<Self>, client: &impl Backend) -> Vec<u64> {
        let mut inos: Vec<u64> = Vec::new();
        self.writeback.tables.iter().for_each(|table| inos.extend(table.lock().by_ino.keys()));
        inos.iter().for_each(|&ino| self.start_writes(client, ino));
        inos
    }

    /// Returns when the writes that the file has now have ended, and its inode has an mtime that was set after them.
    pub async fn drain(self: &Arc<Self>, client: &impl Backend, ino: u64) {
        self.drain_buffers(client, ino).await;
        if self.state().has_pending_time(ino) {
            Box::pin(crate::host::until(&self.changed, || !self.state().has_pending_time(ino))).await;
        }
    }

    /// Returns when the writes that the file has now have ended.
    pub async fn drain_buffers(self: &Arc<Self>, client: &impl Backend, ino: u64) {
        self.predecessor.resumed.wait().await;
        if !self.has_buffers(ino) {
            return;
        }
        self.start_writes(client, ino);
        let last = self.writeback.table(ino).sent;
        let is_later = |file: &FileBuffers| file.sending.iter().all(|(number, _)| *number > last);
        let have_ended = || self.writeback.table(ino).by_ino.get(&ino).is_none_or(is_later);
        crate::host::until(&self.writeback.finished, have_ended).await
    }

    /// The files for which [`Cache::drain`] would wait.
    pub fn undrained_files(&self) -> Vec<u64> {
        let mut inos = self.state().files_with_pending_times();
        self.writeback.tables.iter().for_each(|table| inos.extend(table.lock().by_ino.keys()));
        inos
    }

    pub(super) async fn drain_all(self: &Arc<Self>, client: &impl Backend) {
        let times = self.state().files_with_pending_times();
        for ino in self.start_all_writes(client).into_iter().chain(times) {
            self.drain(client, ino).await;
        }
    }
}
