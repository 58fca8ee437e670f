//! The disk thread. It makes all queued writes durable with one sync (group commit).
//!
//! Invariant: operations run in order, a write is reported only once it is durable, and nothing runs after the first failure.

use super::Input;
use super::applier::ApplyTask;
use super::transport::Transport;
use crate::disk_op::DiskOp;
use crate::error::Error;
use crate::event::Event;
use crate::ids::{Member, WriteId};
use crate::store::{CHUNK_BYTES, Disk, DiskOutcome, Store};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender};

/// A unit of work for the disk thread.
pub(super) enum DiskJob {
    Op(DiskOp),
    /// Read the newest snapshot for the apply thread.
    Restore(Sender<Result<Bytes, Error>>),
}

/// The state of the disk thread.
pub(super) struct LogWriter<D> {
    pub(super) store: Store<D>,
    pub(super) me: Member,
    pub(super) log: u64,
    pub(super) transport: Arc<Transport>,
    pub(super) inbox: SyncSender<Input>,
}

impl<D: Disk> LogWriter<D> {
    /// Runs until the channel closes or the disk fails.
    pub(super) fn run(mut self, orders: &Receiver<DiskJob>) {
        while let Ok(first) = orders.recv() {
            if let Err(error) = self.execute_batch(first, orders) {
                tracing::error!("log {}: {error}", self.log);
                self.notify(Event::StoreFailed(error.to_string()));
                return;
            }
        }
    }

    /// Sends an event to the core's thread, unless that has exited.
    fn notify(&self, event: Event) {
        drop(self.inbox.send(Input::Event(event)));
    }

    /// Executes all queued operations, then syncs once.
    fn execute_batch(&mut self, first: DiskJob, orders: &Receiver<DiskJob>) -> Result<(), Error> {
        let mut ticket = None;
        let mut next = Some(first);
        while let Some(work) = next {
            match work {
                DiskJob::Op(op) => ticket = self.execute(op)?.or(ticket),
                // The apply thread may have exited.
                DiskJob::Restore(reply) => drop(reply.send(self.store.read_snapshot())),
            }
            next = orders.try_recv().ok();
        }
        self.store.commit()?;
        if let Some(ticket) = ticket {
            self.notify(Event::Persisted(ticket));
        }
        Ok(())
    }

    fn execute(&mut self, op: DiskOp) -> Result<Option<WriteId>, Error> {
        match self.store.obey(op, self.me, CHUNK_BYTES)? {
            DiskOutcome::Written(ticket) => return Ok(Some(ticket)),
            DiskOutcome::Chunk(envelope) => self.transport.send(self.log, &envelope),
            DiskOutcome::SnapshotMade(meta) => self.notify(Event::SnapshotMade(meta)),
            DiskOutcome::SnapshotFailed(error) => {
                tracing::warn!("log {}: a snapshot could not be made: {error}", self.log);
                self.notify(Event::SnapshotFailed);
            }
            // Snapshots are read through `DiskJob::Restore` instead.
            DiskOutcome::Quietly | DiskOutcome::SnapshotRead(_) => {}
        }
        Ok(None)
    }
}

/// Requests the snapshot from the disk thread, and returns the apply task that waits for it.
pub(super) fn restore(orders: &Sender<DiskJob>) -> ApplyTask {
    let (reply, bytes) = std::sync::mpsc::channel();
    // If the disk thread has exited, the dropped sender fails the task.
    let _ = orders.send(DiskJob::Restore(reply));
    ApplyTask::Restore(bytes)
}
