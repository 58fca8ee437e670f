//! The event loop: feeds inputs to the core and executes its effects.
//!
//! Invariant: effects are executed in order; only `EventLoop::serve` blocks, on the inbox.

use super::{ExitReason, Input, RuntimeState};
use crate::clock::Clock;
use crate::core::{Config, Core, Effect, Event, RequestId, StoredState};
use crate::fencing::FenceRequest;
use crate::heartbeat_sources::HeartbeatSources;
use crate::lease::LeaseWriter;
use crate::log_writer::DiskJob;
use crate::peers;
use crate::receiver::raise_thread_priority;
use crate::rpc::{DataDaemonState, Request, RpcReply};
use crate::table::TableUpdate;
use crate::wire::{Node, View};
use base::{NodeId, Time};
use bytes::Bytes;
use fabric::{Message, Peer, Priority, Role, service};
use prost::Message as _;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};

/// The shortest timeout of one request to another node's core. The core itself retries.
const REQUEST_DEADLINE: Duration = Duration::from_millis(500);

/// The channels that publish the lease and the end of membership to the daemon.
pub(crate) struct StatePublishers {
    pub(crate) lease_writer: LeaseWriter,
    pub(crate) ended: watch::Sender<Option<ExitReason>>,
    pub(crate) over: watch::Sender<bool>,
}

/// The destinations of the core's effects, other than the fabric.
pub(crate) struct EffectSinks {
    pub(crate) disk_jobs: Sender<DiskJob>,
    pub(crate) fence_requests: UnboundedSender<FenceRequest>,
    pub(crate) publishers: StatePublishers,
    /// `None` in a simulation, which has no UDP socket.
    pub(crate) sources: Option<Arc<HeartbeatSources>>,
    pub(crate) clock: Clock,
}

/// The core and its connections to the runtime.
pub(crate) struct EventLoop {
    core: Core,
    next_tick: Time,
    shared: Arc<RuntimeState>,
    waiting: HashMap<RequestId, oneshot::Sender<RpcReply>>,
    next_id: u64,
    data_up: bool,
    data_daemon: DataDaemonState,
    sinks: EffectSinks,
}

impl EventLoop {
    /// Creates the core from the stored state.
    pub(crate) fn new(
        config: Config,
        disk: StoredState,
        seed: u64,
        shared: &Arc<RuntimeState>,
        sinks: EffectSinks,
    ) -> EventLoop {
        peers::apply(&shared.endpoint, config.row.node_id(), None, disk.table.view());
        let now = sinks.clock.now();
        EventLoop {
            core: Core::new(now, config, disk, seed),
            next_tick: now,
            shared: shared.clone(),
            waiting: HashMap::new(),
            next_id: 0,
            data_up: true,
            data_daemon: DataDaemonState::Working,
            sinks,
        }
    }

    /// Starts the core's thread, inside the current tokio runtime.
    pub(super) fn launch(
        self,
        events: Receiver<Input>,
        disk_thread: JoinHandle<()>,
        on_thread_start: fn(),
    ) -> std::io::Result<()> {
        let runtime = tokio::runtime::Handle::current();
        let thread = std::thread::Builder::new().name("ssi-membership".into());
        let started = thread.spawn(move || {
            on_thread_start();
            let _inside = runtime.enter();
            self.run(events, disk_thread);
        });
        started.map(drop)
    }

    fn run(mut self, events: Receiver<Input>, disk_thread: JoinHandle<()>) {
        raise_thread_priority();
        self.poll_flags();
        self.serve(&events);
        self.sinks.publishers.lease_writer.set(None);
        self.sinks.publishers.over.send_replace(true);
        self.shared.stopping.store(true, Ordering::Relaxed);
        // The disk thread would deadlock with the join below if it blocked on a full inbox.
        drop(events);
        let EffectSinks { disk_jobs, publishers, .. } = self.sinks;
        drop(disk_jobs);
        if disk_thread.join().is_err() {
            tracing::error!("the membership storage thread panicked");
        }
        // Dropped last, so that the store is closed when waiters see the channels close.
        drop(publishers);
    }

    /// Runs until stopped. All queued inputs are handled before a tick, so that after a pause no node is suspected whose messages
    /// have already arrived.
    fn serve(&mut self, events: &Receiver<Input>) {
        while !self.shared.stopping.load(Ordering::Relaxed) {
            match events.recv_timeout(self.due().since(self.sinks.clock.now())) {
                Ok(input) => self.take(input),
                Err(RecvTimeoutError::Timeout) => self.tick(),
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
    }

    pub(super) fn core(&self) -> &Core {
        &self.core
    }

    /// When the next tick is due.
    pub(super) fn due(&self) -> Time {
        self.core.next_deadline().map_or(self.next_tick, |deadline| deadline.min(self.next_tick))
    }

    /// Delivers a tick to the core.
    pub(super) fn tick(&mut self) {
        self.handle(Event::Tick { wall_ms: self.sinks.clock.wall_ms() });
        let tick = self.core.timings().tick;
        self.next_tick = self.sinks.clock.now() + tick;
        if let Some(sources) = &self.sinks.sources {
            *sources.tick.lock().unwrap_or_else(PoisonError::into_inner) = tick;
        }
        self.poll_flags();
    }

    /// Handles one input.
    pub(super) fn take(&mut self, input: Input) {
        match input {
            Input::Event(event) => self.handle(event),
            Input::Wake => {}
            Input::Status(reply) => {
                // The caller may have stopped waiting.
                let _ = reply.send(self.core.status(self.sinks.clock.now()));
            }
            Input::Request { from, request, reply } => {
                self.next_id += 1;
                let id = RequestId(self.next_id);
                self.waiting.insert(id, reply);
                self.handle(Event::Request { id, from, request })
            }
        }
        self.poll_flags();
    }

    /// Applies the flags that handles set outside the inbox.
    fn poll_flags(&mut self) {
        if self.shared.leaving.load(Ordering::Acquire) {
            self.sinks.publishers.lease_writer.set(None);
        }
        let data_up = self.shared.data_up.load(Ordering::Relaxed);
        if data_up != self.data_up {
            self.data_up = data_up;
            self.handle(Event::DataUp(data_up));
        }
        let data_daemon =
            DataDaemonState::try_from(self.shared.data_daemon.load(Ordering::Relaxed)).unwrap_or_default();
        if data_daemon != self.data_daemon {
            self.data_daemon = data_daemon;
            self.handle(Event::DataDaemon(data_daemon));
        }
    }

    fn handle(&mut self, event: Event) {
        for effect in self.core.handle(self.sinks.clock.now(), event) {
            match effect {
                // If the disk thread has exited, its reason is in the inbox.
                Effect::Store(op) => drop(self.sinks.disk_jobs.send(DiskJob::Log(op))),
                Effect::Log(envelope) => self.shared.send_log(&envelope),
                Effect::Publish(update) => self.publish(&update),
                // A node that is leaving holds no lease.
                Effect::Lease(until) => {
                    let until = until.filter(|_| !self.shared.leaving.load(Ordering::Acquire));
                    self.sinks.publishers.lease_writer.set(until);
                }
                Effect::Echo(echo) => self.sinks.sources.iter().for_each(|sources| sources.reply(&echo)),
                Effect::Down { peer, down } => peers::set_down(&self.shared.endpoint, peer, down),
                Effect::Reach(row) => peers::reach(&self.shared.endpoint, &row),
                Effect::Ask { to, request } => self.send_request(to, &request),
                Effect::Tell { to, request } => self.shared.send_one_way(to, &request),
                Effect::Answer { id, answer } => {
                    if let Some(reply) = self.waiting.remove(&id) {
                        // The caller may have stopped waiting.
                        let _ = reply.send(answer);
                    }
                }
                // The fencing task exits only with the runtime.
                Effect::Fence { node, life: incarnation } => {
                    let _ = self.sinks.fence_requests.send(FenceRequest { node, incarnation });
                }
                Effect::Outdated => tracing::error!(
                    "node {}: a later version wrote a change of the cluster table that this ssid does not know: upgrade this node; until then it cannot be master",
                    self.shared.local.id
                ),
                Effect::Evicted(view) => self.end(view),
                Effect::Failed(why) => {
                    tracing::error!("node {}: membership stopped: {why}", self.shared.local.id);
                    self.sinks.publishers.ended.send_replace(Some(ExitReason::Failed(why)));
                }
            }
        }
    }

    fn publish(&mut self, update: &TableUpdate) {
        let before = self.shared.history.view();
        let Some(view) = self.shared.history.take(update) else { return };
        let me = view.node(self.shared.local.node_id()).map(Node::state);
        tracing::info!(
            "node {}: view {} agreed, master {}, own state {me:?}",
            self.shared.local.id,
            view.epoch,
            view.master
        );
        peers::apply(&self.shared.endpoint, self.shared.local.node_id(), Some(&before), &view);
        // If the disk thread has exited, its reason is in the inbox.
        drop(self.sinks.disk_jobs.send(DiskJob::Table(Box::new(self.shared.history.table()))));
    }

    fn end(&mut self, view: View) {
        let left = self.shared.leaving.load(Ordering::Relaxed);
        let (id, epoch) = (self.shared.local.id, view.epoch);
        let ended = if left { ExitReason::Left } else { ExitReason::Evicted(Arc::new(view)) };
        tracing::warn!(
            "node {id}: this incarnation ended in view {epoch} ({})",
            if left { "left" } else { "declared DOWN" }
        );
        self.sinks.publishers.ended.send_replace(Some(ended));
    }

    /// Sends a request, whose reply comes back as an event. Failures are not reported, because the core retries.
    fn send_request(&self, to: NodeId, request: &Request) {
        let endpoint = self.shared.endpoint.clone();
        let inbox = self.shared.inbox.clone();
        let message = Message { head: Bytes::from(request.encode_to_vec()), bulk: Bytes::new() };
        let deadline = REQUEST_DEADLINE.max(self.core.timings().hello * 2);
        self.shared.endpoint.spawn(async move {
            let peer = Peer { node: to, role: Role::Control };
            let call = endpoint.call(peer, service::MEMBERSHIP, Priority::Control, message, deadline);
            let Ok(reply) = call.await else { return };
            if let Ok(answer) = RpcReply::decode(reply.head) {
                // A full inbox drops the reply, like a lossy link.
                let _ = inbox.try_send(Input::Event(Event::Answered { from: to, answer }));
            }
        });
    }
}
