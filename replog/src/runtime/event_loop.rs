//! The event loop on the core's thread: feeds inputs to the core and executes its effects.
//!
//! Invariant: every request gets exactly one reply, also at shutdown.

use super::applier::{ApplyTask, BusyTimer, ReadCallback, ReplySender};
use super::handle::Leadership;
use super::log_writer::{self, DiskJob};
use super::transport::Transport;
use super::{Input, Request, clock};
use crate::core::Core;
use crate::disk_op::DiskOp;
use crate::error::Error;
use crate::event::{Effect, Event, Proposal, Refusal};
use crate::ids::RequestId;
use crate::voters::Voters;
use base::Time;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::watch;

/// The maximum number of inputs taken before the proposals among them go to the core.
const BATCH_MAX: usize = 1_024;
/// How long the thread blocks when the core has no deadline.
const IDLE_WAIT: Duration = Duration::from_secs(1);

/// The threads to join at shutdown.
#[derive(Default)]
pub(super) struct Threads(Vec<JoinHandle<()>>);

impl Threads {
    pub(super) fn spawn(
        &mut self,
        name: &str,
        on_start: fn(),
        work: impl FnOnce() + Send + 'static,
    ) -> Result<(), Error> {
        self.0.push(spawn(name, on_start, work)?);
        Ok(())
    }
}

fn spawn(name: &str, on_start: fn(), work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, Error> {
    let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
        on_start();
        work();
    });
    thread.map_err(|source| Error::Disk { action: "start a thread for", file: name.into(), source })
}

/// Starts the core's thread.
pub(super) fn launch(event_loop: EventLoop, on_start: fn(), inputs: Receiver<Input>) -> Result<(), Error> {
    spawn("replog", on_start, move || event_loop.run(inputs)).map(|_| ())
}

/// The state of the core's thread.
pub(super) struct EventLoop {
    pub(super) core: Core,
    pub(super) log: u64,
    pub(super) transport: Arc<Transport>,
    pub(super) disk_jobs: Option<Sender<DiskJob>>,
    pub(super) tasks: Option<Sender<ApplyTask>>,
    pub(super) threads: Threads,
    pub(super) busy: BusyTimer,
    pub(super) leads_since: Option<Time>,
    pub(super) waiters: BTreeMap<RequestId, ReplySender>,
    pub(super) queries: BTreeMap<RequestId, ReadCallback>,
    pub(super) proposals: Vec<Proposal>,
    pub(super) next: u64,
    pub(super) stopping: Arc<AtomicBool>,
    pub(super) effects: Vec<Effect>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) voters: watch::Sender<Voters>,
    pub(super) ended: watch::Sender<Option<String>>,
}

impl EventLoop {
    fn run(mut self, inputs: Receiver<Input>) {
        let why = self.serve(&inputs);
        self.transport.detach(self.log);
        // A thread that blocked on the full inbox would deadlock with the joins below.
        drop(inputs);
        let over = || Error::Ended(why.clone());
        // The caller may have stopped waiting.
        std::mem::take(&mut self.waiters).into_values().for_each(|waiter| drop(waiter.send(Err(over()))));
        std::mem::take(&mut self.queries).into_values().for_each(|query| query(Err(over())));
        // The other threads exit when their channels close. The apply thread holds a sender to the disk thread.
        self.tasks = None;
        self.disk_jobs = None;
        for thread in std::mem::take(&mut self.threads.0) {
            if thread.join().is_err() {
                tracing::error!("log {}: a thread panicked", self.log);
            }
        }
        self.ended.send_replace(Some(why));
    }

    /// Runs until the member stops, and returns the reason.
    fn serve(&mut self, inputs: &Receiver<Input>) -> String {
        self.handle(Event::Tick);
        while !self.stopping.load(Ordering::Relaxed) {
            let rest = self.core.next_deadline().map_or(IDLE_WAIT, |deadline| deadline.since(clock::now()));
            let mut taken = 0;
            let mut next = match inputs.recv_timeout(rest) {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return "all handles were dropped".into(),
            };
            while let Some(input) = next {
                self.take(input);
                taken += 1;
                next = if taken < BATCH_MAX { inputs.try_recv().ok() } else { None };
            }
            self.propose();
            if self.core.next_deadline().is_some_and(|deadline| deadline <= clock::now()) {
                self.handle(Event::Tick);
            }
            self.transfer_if_stuck();
            if let Some(why) = self.core.halted() {
                return why;
            }
        }
        "it was stopped".into()
    }

    /// Transfers leadership if the state machine hangs on its own disk: the log still works, but no request is served.
    fn transfer_if_stuck(&mut self) {
        let Some((busy, leads)) = self.busy.since().zip(self.leads_since) else { return };
        let now = clock::now();
        if now.since(busy.max(leads)) >= self.core.config().disk_timeout {
            tracing::warn!("log {}: the state machine has been busy for {:.0?}", self.log, now.since(busy));
            self.leads_since = Some(now);
            self.handle(Event::Transfer(None));
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Event(event) => {
                // Submit earlier proposals first, to keep the order.
                self.propose();
                self.handle(event);
            }
            Input::Request(Request::Propose { origin, bytes, waiter }) => {
                let request = self.request();
                self.waiters.insert(request, waiter);
                self.proposals.push(Proposal { request, origin, bytes });
            }
            Input::Request(Request::ChangeVoters { voters, learners, waiter }) => {
                let request = self.request();
                self.waiters.insert(request, waiter);
                self.handle(Event::ChangeVoters { request, voters, learners });
            }
            Input::Request(Request::Read(query)) => {
                let request = self.request();
                self.queries.insert(request, query);
                self.handle(Event::Read(request));
            }
            Input::Request(Request::LocalRead(query)) => self.task(ApplyTask::Read(query)),
            Input::Request(Request::Status(reply)) => {
                // The caller may have stopped waiting.
                let _ = reply.send(self.core.status());
            }
            Input::Wake => {}
        }
    }

    fn request(&mut self) -> RequestId {
        self.next += 1;
        RequestId(self.next)
    }

    /// Submits the buffered proposals as one batch.
    fn propose(&mut self) {
        if !self.proposals.is_empty() {
            let proposals = std::mem::take(&mut self.proposals);
            self.handle(Event::Propose(proposals));
        }
    }

    fn handle(&mut self, event: Event) {
        let mut effects = std::mem::take(&mut self.effects);
        self.core.handle(clock::now(), event, &mut effects);
        effects.drain(..).for_each(|effect| self.execute(effect));
        self.effects = effects;
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Disk(op) => self.queue_disk_op(op),
            Effect::Send(envelope) => self.transport.send(self.log, &envelope),
            Effect::Restore(_) => {
                if let Some(task) = self.disk_jobs.as_ref().map(log_writer::restore) {
                    self.task(task);
                }
            }
            Effect::Commit(entries) => {
                let entries = entries.into_iter().map(|committed| {
                    let waiter = committed.request.and_then(|request| self.waiters.remove(&request));
                    (committed, waiter)
                });
                let entries = entries.collect();
                self.task(ApplyTask::Apply(entries));
            }
            Effect::MakeSnapshot(meta) => self.task(ApplyTask::Snapshot(meta)),
            Effect::Accepted { .. } => {}
            Effect::Rejected { request, refusal } => self.reject(request, refusal),
            Effect::ReadReady { request, .. } => {
                if let Some(query) = self.queries.remove(&request) {
                    self.task(ApplyTask::Read(query));
                }
            }
            Effect::Leadership { leader, term } => {
                tracing::info!("log {}: term {term}, leader {leader:?}", self.log);
                self.leads_since = (leader == Some(self.core.config().me)).then(clock::now);
                self.leadership.send_replace(Leadership { leader, term });
            }
            Effect::Voters(voters) => {
                self.voters.send_replace(voters);
            }
            Effect::Halted(why) => tracing::error!("log {}: this member stops: {why}", self.log),
        }
    }

    fn reject(&mut self, request: RequestId, refusal: Refusal) {
        if let Some(waiter) = self.waiters.remove(&request) {
            // The caller may have stopped waiting.
            let _ = waiter.send(Err(Error::Refused(refusal)));
        } else if let Some(query) = self.queries.remove(&request) {
            query(Err(Error::Refused(refusal)));
        }
    }

    fn queue_disk_op(&self, op: DiskOp) {
        if let Some(orders) = &self.disk_jobs {
            // If the disk thread has exited, its reason is in the inbox.
            drop(orders.send(DiskJob::Op(op)));
        }
    }

    fn task(&self, task: ApplyTask) {
        if let Some(tasks) = &self.tasks {
            // If the apply thread has exited, its reason is in the inbox.
            drop(tasks.send(task));
        }
    }
}
