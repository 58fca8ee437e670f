//! Membership of one node without threads, for simulations in virtual time. The caller drives it.
//!
//! ```text
//!  fabric, simulator --> inbox --waker--> turn() --> fabric, history, lease, disk jobs --> write()
//! ```
//!
//! Invariant: it runs the same code as the daemon's threads.

use super::event_loop::{EffectSinks, EventLoop};
use super::{ExitReason, Input, RuntimeState};
use crate::clock::Clock;
use crate::command::{FenceReport, NodeIncarnation};
use crate::core::{Config, Core, Event, StoredState};
use crate::fencing::FenceRequest;
use crate::log_writer::{DiskJob, LogWriter, SaveTable};
use crate::table::Table;
use crate::{Error, Heartbeat, links};
use fabric::{Endpoint, service};
use replog::{Disk, DiskOp, Store};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::task::Waker;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// The settings and devices of a driven membership.
pub struct DrivenConfig<D> {
    /// The core's settings.
    pub config: Config,
    /// The last saved table.
    pub table: Table,
    /// The disk that holds the Raft store.
    pub disk: D,
    /// The callback that saves the table.
    pub save: SaveTable,
    /// The node's clock.
    pub clock: Clock,
    /// Woken when `DrivenMembership::turn` has work before the time that it returned.
    pub bell: Waker,
    /// The seed of the randomized timeouts.
    pub seed: u64,
}

/// Membership of one node, driven by its caller.
pub struct DrivenMembership<D> {
    event_loop: EventLoop,
    events: Receiver<Input>,
    writer: LogWriter<D>,
    disk_job_receiver: Receiver<DiskJob>,
    disk_jobs: VecDeque<DiskJob>,
    fence_requests: UnboundedReceiver<FenceRequest>,
    clock: Clock,
    shared: Arc<RuntimeState>,
}

impl<D: Disk> DrivenMembership<D> {
    /// Starts membership and serves its requests on `endpoint`, which must be driven too.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn start(
        setup: DrivenConfig<D>,
        endpoint: &Endpoint,
    ) -> Result<(DrivenMembership<D>, crate::Handle), Error> {
        let DrivenConfig { config, table, disk, save, clock, bell: waker, seed } = setup;
        let (store, log) = Store::open(disk)?;
        let mut local = config.row.clone();
        local.daemon = config.daemon;
        let by_hand = Some((clock.clone(), waker));
        let (shared, publishers, events) =
            RuntimeState::new(local, endpoint.clone(), &table, [0; 32], Arc::default(), by_hand);
        let writer = LogWriter { store, me: config.member, save, shared: shared.clone() };
        let (disk_jobs, disk_job_receiver) = channel();
        let (fence_requests, wanted) = unbounded_channel();
        let sinks =
            EffectSinks { disk_jobs, fence_requests, publishers, sources: None, clock: clock.clone() };
        let event_loop = EventLoop::new(config, StoredState { log, table }, seed, &shared, sinks);
        endpoint.serve(service::MEMBERSHIP, Arc::new(crate::service::RequestHandler::new(shared.clone())));
        endpoint.spawn(links::watch(endpoint.clone(), shared.inbox.clone()));
        let handle = crate::Handle::new(shared.clone());
        let disk_jobs = VecDeque::new();
        Ok((
            DrivenMembership {
                event_loop,
                events,
                writer,
                disk_job_receiver,
                disk_jobs,
                fence_requests: wanted,
                clock,
                shared,
            },
            handle,
        ))
    }

    /// Handles all queued inputs, then any due tick. Returns the local time by which it must be called again.
    pub fn turn(&mut self) -> base::Time {
        while let Ok(input) = self.events.try_recv() {
            self.event_loop.take(input);
        }
        if self.event_loop.due() <= self.clock.now() {
            self.event_loop.tick();
        }
        self.event_loop.due()
    }

    /// The core, for inspection.
    pub fn core(&self) -> &Core {
        self.event_loop.core()
    }

    /// Why membership ended, if it has.
    pub fn ended(&self) -> Option<ExitReason> {
        self.shared.ended.borrow().clone()
    }

    /// Delivers the heartbeats that arrived since the last call.
    pub fn hear(&self, heartbeats: Vec<Heartbeat>) {
        self.send_event(Event::Heard { beats: heartbeats, at: self.clock.now() });
    }

    /// True if disk jobs are queued.
    pub fn has_orders(&mut self) -> bool {
        self.disk_jobs.extend(self.disk_job_receiver.try_iter());
        !self.disk_jobs.is_empty()
    }

    /// Executes all queued disk jobs.
    ///
    /// # Errors
    /// The disk has failed.
    pub fn write(&mut self) -> Result<(), Error> {
        self.disk_jobs.extend(self.disk_job_receiver.try_iter());
        let Some(first) = self.disk_jobs.pop_front() else { return Ok(()) };
        let orders = &mut self.disk_jobs;
        if let Some(table) = self.writer.execute_batch(first, || orders.pop_front())? {
            self.writer.save(&table);
        }
        Ok(())
    }

    /// The next incarnation to fence, if any.
    pub fn to_fence(&mut self) -> Option<NodeIncarnation> {
        self.fence_requests
            .try_recv()
            .ok()
            .map(|FenceRequest { node, incarnation }| NodeIncarnation { node: node.0, life: incarnation })
    }

    /// Delivers a fencing result.
    pub fn fenced(&self, fenced: FenceReport) {
        self.send_event(Event::Fenced(fenced));
    }

    fn send_event(&self, event: Event) {
        // A full inbox drops the event; the core retries, or receives later heartbeats.
        drop(self.shared.inbox.try_send(Input::Event(event)));
    }

    /// Simulates SIGKILL and returns the disk. Up to `begun` queued writes reach it, unsynced and unacknowledged.
    pub fn kill(mut self, begun: usize) -> D {
        self.disk_jobs.extend(self.disk_job_receiver.try_iter());
        for work in self.disk_jobs.drain(..).take(begun) {
            match work {
                DiskJob::Log(DiskOp::Write(write)) => self.writer.store.write(&write),
                DiskJob::Log(_) | DiskJob::Table(_) => break,
            }
        }
        // None of these writes was reported durable, so a failure is harmless.
        drop(self.writer.store.flush());
        self.writer.store.into_disk()
    }
}
