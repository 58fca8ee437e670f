//! The disk's thread (`ssi-clms-disk`): the store of the log, and the file `table`.
//!
//! Invariant: orders are carried out in their order, and what is told to be safe is; all that waits is made safe by one sync.
//! After the first failure of the store nothing more is written to it. The log goes first: it is what a transition waits for. The file may be
//! a little older than what was published, so it is written when some transitions have come together.

use crate::core::Event;
use crate::log_disk::LogDisk;
use crate::shell::{Input, Shared};
use crate::table::Table;
use replog::{CHUNK_BYTES, Disk, Done, Error, Member, Order, Store, Ticket};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The file `table` is written so long after a transition.
const SAVE_AFTER: Duration = Duration::from_millis(250);

/// What the thread is told.
pub(crate) enum Work {
    Log(Order),
    Table(Box<Table>),
}

/// What saves the table.
pub type Save = Box<dyn FnMut(&Table) -> Result<(), crate::Error> + Send>;

/// Who has the disk: the thread's own.
pub(crate) struct Keeper<D> {
    pub(crate) store: Store<D>,
    pub(crate) me: Member,
    /// Saves the table.
    pub(crate) save: Save,
    pub(crate) shared: Arc<Shared>,
}

impl Keeper<LogDisk> {
    /// Starts the thread; it ends when the sender is gone.
    pub(crate) fn start(self, on_thread_start: fn()) -> std::io::Result<(Sender<Work>, JoinHandle<()>)> {
        let (orders, ordered) = channel();
        let thread = std::thread::Builder::new().name("ssi-clms-disk".into()).spawn(move || {
            on_thread_start();
            self.run(&ordered);
        })?;
        Ok((orders, thread))
    }

    fn run(mut self, orders: &Receiver<Work>) {
        let mut unsaved: Option<(Box<Table>, Instant)> = None;
        loop {
            let due = unsaved.as_ref().map(|(_, due)| due.saturating_duration_since(Instant::now()));
            let work = match due {
                Some(rest) => orders.recv_timeout(rest),
                None => orders.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match work.map(|first| self.carry_out(first, || orders.try_recv().ok())) {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(table))) => {
                    let due = unsaved.map_or_else(|| Instant::now() + SAVE_AFTER, |(_, due)| due);
                    unsaved = Some((table, due));
                }
                Ok(Err(error)) => {
                    tracing::error!("the log of the cluster table: {error}");
                    self.tell(Event::StoreFailed(error.to_string()));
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

impl<D: Disk> Keeper<D> {
    /// It is only what the next start begins with: if it fails, the next transition is another chance.
    pub(crate) fn save(&mut self, table: &Table) {
        if let Err(error) = (self.save)(table) {
            tracing::warn!("{error}");
        }
    }

    /// If the core is gone, nobody need know.
    fn tell(&self, event: Event) {
        drop(self.shared.inbox.send(Input::Event(event)));
    }

    /// Carries out what is there, then makes all of it safe at once; gives the newest table, if there is one.
    pub(crate) fn carry_out(
        &mut self,
        first: Work,
        mut more: impl FnMut() -> Option<Work>,
    ) -> Result<Option<Box<Table>>, Error> {
        let (mut ticket, mut table) = (None, None);
        let mut next = Some(first);
        while let Some(work) = next {
            match work {
                Work::Log(order) => ticket = self.obey(order)?.or(ticket),
                // Only the newest is of use.
                Work::Table(newest) => table = Some(newest),
            }
            next = more();
        }
        if let Some(ticket) = ticket {
            self.store.commit()?;
            self.tell(Event::Stored(ticket));
        }
        Ok(table)
    }

    fn obey(&mut self, order: Order) -> Result<Option<Ticket>, Error> {
        match self.store.obey(order, self.me, CHUNK_BYTES)? {
            Done::Written(ticket) => return Ok(Some(ticket)),
            Done::Chunk(envelope) => self.shared.send_log(&envelope),
            Done::SnapshotMade(meta) => self.tell(Event::SnapshotMade(meta)),
            Done::SnapshotFailed(error) => {
                tracing::warn!("a snapshot of the cluster table could not be made: {error}");
                self.tell(Event::SnapshotFailed);
            }
            Done::SnapshotRead(bytes) => self.tell(Event::SnapshotRead(bytes)),
            Done::Quietly => {}
        }
        Ok(None)
    }
}
