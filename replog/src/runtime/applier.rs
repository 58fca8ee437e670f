//! The apply thread. It owns the state machine, and runs committed entries, reads and snapshots in the core's order.
//!
//! Invariant: a request with a `ClientRequestId` is executed once; a snapshot holds the state and the sessions at exactly its
//! index.

use super::handle::ApplyResult;
use super::log_writer::DiskJob;
use super::{Input, StateMachine, clock};
use crate::disk_op::DiskOp;
use crate::entry::{CommittedEntry, Payload, SnapshotMeta};
use crate::error::Error;
use crate::event::Event;
use crate::session::{SessionLookup, Sessions};
use base::Time;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender};
use tokio::sync::oneshot;

/// A callback that receives the state machine, or the error that prevents the read.
pub(super) type ReadCallback = Box<dyn FnOnce(Result<&dyn Any, Error>) + Send>;

/// The reply channel of a proposal.
pub(super) type ReplySender = oneshot::Sender<Result<ApplyResult, Error>>;

/// A unit of work for the apply thread.
pub(super) enum ApplyTask {
    Restore(Receiver<Result<Bytes, Error>>),
    Apply(Vec<(CommittedEntry, Option<ReplySender>)>),
    Snapshot(SnapshotMeta),
    Read(ReadCallback),
}

/// The state of the apply thread.
pub(super) struct Applier<S> {
    pub(super) machine: S,
    pub(super) sessions: Sessions,
    pub(super) log: u64,
    pub(super) disk_jobs: Sender<DiskJob>,
    pub(super) inbox: SyncSender<Input>,
    pub(super) busy: BusyTimer,
}

/// When the state machine started its current step, unless it is idle.
#[derive(Clone, Default)]
pub(super) struct BusyTimer(Arc<AtomicU64>);

impl BusyTimer {
    fn set(&self, since: Option<Time>) {
        self.0.store(since.unwrap_or_default().0, Ordering::Relaxed);
    }

    pub(super) fn since(&self) -> Option<Time> {
        Some(Time(self.0.load(Ordering::Relaxed))).filter(|since| *since > Time(0))
    }
}

impl<S: StateMachine> Applier<S> {
    /// Runs until the task channel closes or a task fails.
    pub(super) fn run(mut self, tasks: &Receiver<ApplyTask>) {
        if let Err(why) = tasks.iter().try_for_each(|task| self.execute(task)) {
            tracing::error!("log {}: {why}", self.log);
            // The core's thread may have exited already.
            let _ = self.inbox.send(Input::Event(Event::StoreFailed(why)));
        }
    }

    fn execute(&mut self, task: ApplyTask) -> Result<(), String> {
        self.busy.set(Some(clock::now()));
        match task {
            ApplyTask::Apply(entries) => {
                entries.into_iter().try_for_each(|(committed, waiter)| self.apply(&committed, waiter))?;
            }
            ApplyTask::Read(query) => query(Ok(&self.machine)),
            ApplyTask::Snapshot(meta) => {
                let bytes = self.snapshot()?;
                // If the disk thread has exited, the core stops too.
                let _ = self.disk_jobs.send(DiskJob::Op(DiskOp::SaveSnapshot { meta, bytes }));
            }
            ApplyTask::Restore(bytes) => {
                let read = bytes.recv().unwrap_or_else(|_| Err(Error::Ended("its disk fails".into())));
                let restored = read.and_then(|bytes| self.restore(bytes));
                restored.map_err(|error| format!("cannot restore the snapshot: {error}"))?;
            }
        }
        self.busy.set(None);
        Ok(())
    }

    fn apply(&mut self, committed: &CommittedEntry, waiter: Option<ReplySender>) -> Result<(), String> {
        self.busy.set(Some(clock::now()));
        let index = committed.entry.stamp.index;
        let bytes = match &committed.entry.payload {
            Payload::Blank => Bytes::new(),
            Payload::Voters(voters) => {
                self.machine.voters(index, voters);
                Bytes::new()
            }
            Payload::Command { origin: None, bytes } => self.machine.try_apply(index, bytes)?,
            Payload::Command { origin: Some(origin), bytes } => match self.sessions.turn(*origin) {
                SessionLookup::New => {
                    let outcome = self.machine.try_apply(index, bytes)?;
                    self.sessions.done(*origin, index, outcome.clone());
                    outcome
                }
                SessionLookup::Repeat(outcome) => outcome,
                SessionLookup::Stale => Bytes::new(),
            },
        };
        if let Some(waiter) = waiter {
            // The caller may have stopped waiting.
            let _ = waiter.send(Ok(ApplyResult { index, bytes }));
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Bytes, String> {
        let (sessions, state) = (self.sessions.encode(), self.machine.try_snapshot()?);
        let mut bytes = BytesMut::with_capacity(8 + sessions.len() + state.len());
        bytes.put_u64_le(sessions.len() as u64);
        bytes.put_slice(&sessions);
        bytes.put_slice(&state);
        Ok(bytes.freeze())
    }

    fn restore(&mut self, mut bytes: Bytes) -> Result<(), Error> {
        let cut_off = || Error::Malformed("truncated snapshot".into());
        if bytes.len() < 8 {
            return Err(cut_off());
        }
        let length = usize::try_from(bytes.get_u64_le()).map_err(|_| cut_off())?;
        if bytes.len() < length {
            return Err(cut_off());
        }
        self.sessions = Sessions::decode(bytes.split_to(length))?;
        self.machine.restore(bytes).map_err(Error::Malformed)
    }
}
