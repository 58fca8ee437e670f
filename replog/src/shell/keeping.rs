//! The disk thread. It makes all queued writes durable with one sync (group commit).
//!
//! Invariant: operations run in order, a write is reported only once it is durable, and nothing runs after the first failure.

use super::Input;
use super::applying::Task;
use super::exchange::Exchange;
use crate::error::Error;
use crate::event::Event;
use crate::ids::{Member, Ticket};
use crate::order::Order;
use crate::store::{CHUNK_BYTES, Disk, Done, Store};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender};

/// A unit of work for the disk thread.
pub(super) enum Work {
    Order(Order),
    /// Read the newest snapshot for the apply thread.
    Restore(Sender<Result<Bytes, Error>>),
}

/// The state of the disk thread.
pub(super) struct Keeper<D> {
    pub(super) store: Store<D>,
    pub(super) me: Member,
    pub(super) log: u64,
    pub(super) exchange: Arc<Exchange>,
    pub(super) inbox: SyncSender<Input>,
}

impl<D: Disk> Keeper<D> {
    /// Runs until the channel closes or the disk fails.
    pub(super) fn run(mut self, orders: &Receiver<Work>) {
        while let Ok(first) = orders.recv() {
            if let Err(error) = self.carry_out(first, orders) {
                tracing::error!("log {}: {error}", self.log);
                self.tell(Event::StoreFailed(error.to_string()));
                return;
            }
        }
    }

    /// Sends an event to the core's thread, unless that has exited.
    fn tell(&self, event: Event) {
        drop(self.inbox.send(Input::Event(event)));
    }

    /// Executes all queued operations, then syncs once.
    fn carry_out(&mut self, first: Work, orders: &Receiver<Work>) -> Result<(), Error> {
        let mut ticket = None;
        let mut next = Some(first);
        while let Some(work) = next {
            match work {
                Work::Order(order) => ticket = self.obey(order)?.or(ticket),
                // The apply thread may have exited.
                Work::Restore(reply) => drop(reply.send(self.store.read_snapshot())),
            }
            next = orders.try_recv().ok();
        }
        self.store.commit()?;
        if let Some(ticket) = ticket {
            self.tell(Event::Persisted(ticket));
        }
        Ok(())
    }

    fn obey(&mut self, order: Order) -> Result<Option<Ticket>, Error> {
        match self.store.obey(order, self.me, CHUNK_BYTES)? {
            Done::Written(ticket) => return Ok(Some(ticket)),
            Done::Chunk(envelope) => self.exchange.send(self.log, &envelope),
            Done::SnapshotMade(meta) => self.tell(Event::SnapshotMade(meta)),
            Done::SnapshotFailed(error) => {
                tracing::warn!("log {}: a snapshot could not be made: {error}", self.log);
                self.tell(Event::SnapshotFailed);
            }
            // Snapshots are read through `DiskJob::Restore` instead.
            Done::Quietly | Done::SnapshotRead(_) => {}
        }
        Ok(None)
    }
}

/// Requests the snapshot from the disk thread, and returns the apply task that waits for it.
pub(super) fn restore(orders: &Sender<Work>) -> Task {
    let (reply, bytes) = std::sync::mpsc::channel();
    // If the disk thread has exited, the dropped sender fails the task.
    let _ = orders.send(Work::Restore(reply));
    Task::Restore(bytes)
}
