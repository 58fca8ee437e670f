//! The disk thread (`ssi-clms-disk`), which writes the Raft store and the file `table`.
//!
//! Invariant: operations run in order, a write is reported only once it is durable, and one sync covers all queued writes. After
//! the store's first failure nothing more is written to it. The log has priority, because transitions wait for it. The file may
//! lag the published table, so several transitions share one write.

use crate::core::Event;
use crate::runtime::{Input, RuntimeState};
use crate::table::Table;
use replog::{CHUNK_BYTES, Disk, DiskOp, DiskOutcome, Error, Member, Store, WaitingDirectory, WriteId};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The delay between a transition and writing the file `table`.
const SAVE_AFTER: Duration = Duration::from_millis(250);

/// A unit of work for the disk thread.
pub(crate) enum DiskJob {
    Log(DiskOp),
    Table(Box<Table>),
}

/// A callback that saves the table.
pub type SaveTable = Box<dyn FnMut(&Table) -> Result<(), crate::Error> + Send>;

/// The state of the disk thread.
pub(crate) struct LogWriter<D> {
    pub(crate) store: Store<D>,
    pub(crate) me: Member,
    pub(crate) save: SaveTable,
    pub(crate) shared: Arc<RuntimeState>,
}

impl LogWriter<WaitingDirectory> {
    /// Starts the thread, which exits when the returned sender is dropped.
    pub(crate) fn start(self, on_thread_start: fn()) -> std::io::Result<(Sender<DiskJob>, JoinHandle<()>)> {
        let (orders, ordered) = channel();
        let thread = std::thread::Builder::new().name("ssi-clms-disk".into()).spawn(move || {
            on_thread_start();
            self.run(&ordered);
        })?;
        Ok((orders, thread))
    }

    fn run(mut self, orders: &Receiver<DiskJob>) {
        let mut unsaved: Option<(Box<Table>, Instant)> = None;
        loop {
            let due = unsaved.as_ref().map(|(_, due)| due.saturating_duration_since(Instant::now()));
            let work = match due {
                Some(rest) => orders.recv_timeout(rest),
                None => orders.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match work.map(|first| self.execute_batch(first, || orders.try_recv().ok())) {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(table))) => {
                    let due = unsaved.map_or_else(|| Instant::now() + SAVE_AFTER, |(_, due)| due);
                    unsaved = Some((table, due));
                }
                Ok(Err(error)) => {
                    tracing::error!("the log of the cluster table: {error}");
                    self.notify(Event::StoreFailed(error.to_string()));
                    return;
                }
                Err(end) => {
                    unsaved.take().iter().for_each(|(table, _)| self.save(table));
                    if end == RecvTimeoutError::Disconnected {
                        return;
                    }
                }
            }
        }
    }
}

impl<D: Disk> LogWriter<D> {
    /// Saves the table file. It is only a cache for the next start, so a failure is logged and the next transition
    /// retries.
    pub(crate) fn save(&mut self, table: &Table) {
        if let Err(error) = (self.save)(table) {
            tracing::warn!("{error}");
        }
    }

    /// Sends an event to the core's thread, unless that has exited.
    fn notify(&self, event: Event) {
        drop(self.shared.inbox.send(Input::Event(event)));
    }

    /// Executes all queued jobs, then syncs once. Returns the newest table among them, if any.
    pub(crate) fn execute_batch(
        &mut self,
        first: DiskJob,
        mut more: impl FnMut() -> Option<DiskJob>,
    ) -> Result<Option<Box<Table>>, Error> {
        let (mut ticket, mut table) = (None, None);
        let mut next = Some(first);
        while let Some(work) = next {
            match work {
                DiskJob::Log(op) => ticket = self.execute(op)?.or(ticket),
                // Only the newest table needs saving.
                DiskJob::Table(newest) => table = Some(newest),
            }
            next = more();
        }
        if let Some(ticket) = ticket {
            self.store.commit()?;
            self.notify(Event::Stored(ticket));
        }
        Ok(table)
    }

    fn execute(&mut self, op: DiskOp) -> Result<Option<WriteId>, Error> {
        match self.store.obey(op, self.me, CHUNK_BYTES)? {
            DiskOutcome::Written(ticket) => return Ok(Some(ticket)),
            DiskOutcome::Chunk(envelope) => self.shared.send_log(&envelope),
            DiskOutcome::SnapshotMade(meta) => self.notify(Event::SnapshotMade(meta)),
            DiskOutcome::SnapshotFailed(error) => {
                tracing::warn!("a snapshot of the cluster table could not be made: {error}");
                self.notify(Event::SnapshotFailed);
            }
            DiskOutcome::SnapshotRead(bytes) => self.notify(Event::SnapshotRead(bytes)),
            DiskOutcome::Quietly => {}
        }
        Ok(None)
    }
}
