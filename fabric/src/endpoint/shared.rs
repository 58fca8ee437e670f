//! State shared by all clones of an endpoint: the engine behind its lock, and the services. Runs the engine's deferred work.
//!
//! Invariant: no service is called and no task is woken while the engine's lock is held.

use super::broadcast_tree::BroadcastService;
use super::driver_slot::DriverSlot;
use super::relay_forward::RelayForwarder;
use super::shards::{IoThreads, Shard};
use crate::engine::{DeferredWork, Engine, IncomingRequest};
use crate::services::{RequestOutcome, Services, StartedRequest};
use crate::session::{CallId, RequestHandle};
use crate::sim::SimWire;
use crate::{Config, Error, LinkEvent, Message, Peer, RdmaSettings};
use base::time::Time;
use parking_lot::{Mutex, MutexGuard};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use tokio::sync::{Notify, broadcast, watch};

/// Link events buffered for a slow subscriber.
const EVENTS_MAX: usize = 4_096;

/// What runs an endpoint's event loop.
pub enum DriverKind {
    /// A task of this runtime.
    ByTask(tokio::runtime::Handle),
    /// One of the threads that wait in `block_on`.
    ByCaller,
    /// A shard's own thread. Requests run as tasks of this runtime.
    OwnThread(tokio::runtime::Handle),
}

/// State shared by all clones of an endpoint. Each of its shards has another.
pub struct EndpointState {
    engine: Arc<Mutex<Engine>>,
    pub shards: Vec<Shard>,
    pub services: Arc<Services>,
    pub events: broadcast::Sender<LinkEvent>,
    /// This endpoint's identity.
    pub local: Peer,
    /// The primary listening address.
    pub address: SocketAddr,
    pub driver_kind: DriverKind,
    /// Wakes the driving task for an earlier deadline or for shutdown.
    pub wake_driver: Notify,
    /// Held by the thread that drives the engine.
    pub driver_slot: DriverSlot,
    forwarder: RelayForwarder,
    clock: Clock,
    closing: watch::Sender<bool>,
    open: AtomicBool,
}

/// An endpoint's time source.
#[derive(Clone)]
pub enum Clock {
    /// The system's monotonic clock.
    Real,
    /// The virtual time of a simulated network.
    Virtual(Arc<Mutex<SimWire>>),
}

/// Reads the monotonic clock.
pub fn now() -> Time {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Time(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
}

impl EndpointState {
    /// Creates a listening engine and the state around it.
    pub fn new(config: Config, rdma: &RdmaSettings, driven: DriverKind) -> Result<Arc<EndpointState>, Error> {
        EndpointState::from_engine(Engine::new(config, rdma)?, driven, Clock::Real, &IoThreads::default())
    }

    /// Wraps an existing engine.
    pub fn from_engine(
        mut engine: Engine,
        driver_kind: DriverKind,
        clock: Clock,
        threads: &IoThreads,
    ) -> Result<Arc<EndpointState>, Error> {
        engine.set_interrupt_cpus(threads.cpus);
        let mut main = EndpointState::around(engine, driver_kind, clock, Arc::default())?;
        while threads.count > 1 && main.shards.len() < threads.count {
            let kind = match &main.driver_kind {
                DriverKind::ByTask(runtime) => DriverKind::OwnThread(runtime.clone()),
                _ => DriverKind::ByCaller,
            };
            let engine = Engine::new_shard(&main.engine)?;
            let shard = EndpointState::around(engine, kind, main.clock.clone(), main.services.clone())?;
            main.shards.push(Shard::new(Arc::new(shard), threads.cpus));
        }
        let shared = Arc::new(main);
        shared.services.register(crate::service::TREE, Arc::new(BroadcastService(Arc::downgrade(&shared))));
        Ok(shared)
    }

    fn around(
        engine: Engine,
        driver_kind: DriverKind,
        clock: Clock,
        services: Arc<Services>,
    ) -> Result<EndpointState, Error> {
        let local = engine.local();
        let address = engine.address();
        let driver_slot = DriverSlot::new(engine.reactor())
            .map_err(|source| Error::Listen { address, source: Arc::new(source) })?;
        // A shard publishes no events, and the buffer is allocated at once.
        let events = if matches!(driver_kind, DriverKind::OwnThread(_)) { 1 } else { EVENTS_MAX };
        Ok(EndpointState {
            engine: Arc::new(Mutex::new(engine)),
            shards: Vec::new(),
            services,
            events: broadcast::Sender::new(events),
            local,
            address,
            driver_kind,
            wake_driver: Notify::new(),
            driver_slot,
            forwarder: RelayForwarder::default(),
            clock,
            closing: watch::Sender::new(false),
            open: AtomicBool::new(true),
        })
    }

    /// The current time on this endpoint's clock.
    pub fn now(&self) -> Time {
        match &self.clock {
            Clock::Real => now(),
            Clock::Virtual(wire) => wire.lock().now(),
        }
    }

    /// Runs `work` under the engine's lock, sends the resulting frames, and runs the deferred work after unlocking.
    pub fn with<R>(self: &Arc<EndpointState>, work: impl FnOnce(&mut Engine, Time) -> R) -> R {
        // On the driver's thread, leave sending to the driver. A driving task runs after the other ready tasks of this thread,
        // so their frames go out in one batch. A shard has its thread in order to spare the callers that work.
        let collects = self.driver_slot.is_ours() || matches!(self.driver_kind, DriverKind::OwnThread(_));
        let drives = collects && matches!(self.driver_kind, DriverKind::ByCaller);
        let mut engine = self.engine.lock();
        let now = self.now();
        let before = if drives { None } else { engine.next_deadline() };
        let result = work(&mut engine, now);
        // A device works on a cancelled transfer until its link is closed, and the caller may reuse the memory.
        if !collects || engine.has_links_to_close() {
            engine.pump(now);
        }
        // Remaining work and an earlier deadline need the driver to wake up.
        let sooner = !drives
            && (engine.is_busy()
                || engine
                    .next_deadline()
                    .is_some_and(|earliest| before.is_none_or(|before| earliest < before)));
        let deferred = (!engine.deferred.is_empty()).then(|| std::mem::take(&mut engine.deferred));
        drop(engine);
        if let Some(mut deferred) = deferred {
            self.run_deferred(&mut deferred);
        }
        if sooner {
            self.wake_driver();
        }
        result
    }

    /// Polls for the result of a call.
    pub fn poll_call(&self, ticket: CallId, context: &mut Context<'_>) -> Poll<Result<Message, Error>> {
        self.engine.lock().poll_call(ticket, context)
    }

    /// Wakes the driver.
    pub fn wake_driver(&self) {
        match self.driver_kind {
            DriverKind::ByTask(_) => self.wake_driver.notify_one(),
            DriverKind::ByCaller | DriverKind::OwnThread(_) => self.driver_slot.wake(),
        }
    }

    /// Runs one event loop iteration, or a fast poll if allowed, and then its deferred work. True if more work is ready.
    pub fn turn(self: &Arc<EndpointState>, deferred: &mut DeferredWork, fast_poll: bool) -> bool {
        let mut engine = self.engine.lock();
        let more = if fast_poll && !engine.needs_full_turn() {
            engine.fast_poll()
        } else {
            let now = self.now();
            engine.pump(now);
            engine.turn(now)
        };
        if engine.deferred.is_empty() {
            // Unlock fairly, so that a thread that waits for the lock gets it before the next event loop iteration.
            MutexGuard::unlock_fair(engine);
            return more;
        }
        std::mem::swap(&mut engine.deferred, deferred);
        drop(engine);
        self.run_deferred(deferred);
        true
    }

    /// The engine's next deadline.
    pub fn next_deadline(&self) -> Option<Time> {
        self.engine.lock().next_deadline()
    }

    /// How long the driver may sleep; `None`: until a descriptor is ready.
    pub fn prepare_sleep(self: &Arc<EndpointState>) -> Option<std::time::Duration> {
        self.engine.lock().prepare_sleep(self.now())
    }

    /// Wakes callers, publishes events and starts requests. Immediate replies are sent in one batch.
    fn run_deferred(self: &Arc<EndpointState>, deferred: &mut DeferredWork) {
        for command in deferred.for_shards.drain(..) {
            self.shards[command.shard()].obey(command);
        }
        for waker in deferred.wakes.drain(..) {
            waker.wake();
        }
        for event in deferred.events.drain(..) {
            // Sending fails only if there is no subscriber, which is harmless.
            let _ = self.events.send(event);
        }
        for relayed in deferred.relayed.drain(..) {
            // Only an endpoint that runs on a tokio runtime can relay connections.
            if let (DriverKind::ByTask(_), Some(work)) = (&self.driver_kind, self.forwarder.forward(relayed))
            {
                self.spawn(work);
            }
        }
        if matches!(self.driver_kind, DriverKind::OwnThread(_)) {
            deferred.inbox.drain(..).for_each(|arrived| self.start_on_runtime(arrived));
        }
        if deferred.inbox.is_empty() {
            return;
        }
        let mut answers = std::mem::take(&mut deferred.replies);
        let mut inbox = deferred.inbox.drain(..).peekable();
        while let Some(service) = inbox.peek().map(|first| first.service) {
            let found = self.services.find(service);
            while let Some(arrived) = inbox.next_if(|next| next.service == service) {
                let IncomingRequest { inbound, incarnation, handle, from, message, .. } = arrived;
                match found.start(from, message) {
                    StartedRequest::Done(outcome) => answers.push(((inbound, incarnation, handle), outcome)),
                    StartedRequest::Running(running) => {
                        self.run_later((inbound, incarnation, handle), running)
                    }
                }
            }
            found.all_started();
        }
        if !answers.is_empty() {
            let mut engine = self.engine.lock();
            for (handle, (verdict, message)) in answers.drain(..) {
                engine.reply(handle, verdict, message);
            }
            engine.pump_now();
        }
        deferred.replies = answers;
    }

    /// Services expect their runtime, and a shard's requests have no order to keep.
    fn start_on_runtime(self: &Arc<EndpointState>, arrived: IncomingRequest) {
        let IncomingRequest { inbound, incarnation, handle, from, service, message } = arrived;
        let found = self.services.find(service);
        let run = async move {
            match found.start_alone(from, message) {
                StartedRequest::Done(outcome) => outcome,
                StartedRequest::Running(running) => running.await,
            }
        };
        self.run_later((inbound, incarnation, handle), Box::pin(run));
    }

    fn run_later(
        self: &Arc<EndpointState>,
        turn: (usize, u64, RequestHandle),
        running: Pin<Box<dyn Future<Output = RequestOutcome> + Send>>,
    ) {
        let shared = self.clone();
        self.spawn(async move {
            let (verdict, message) = running.await;
            shared.with(|engine, _| engine.reply(turn, verdict, message));
        });
    }

    /// Runs a future until it completes or the endpoint closes.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        match &self.driver_kind {
            DriverKind::ByTask(runtime) | DriverKind::OwnThread(runtime) => {
                let mut closing = self.closing.subscribe();
                runtime.spawn(async move {
                    tokio::select! {
                        () = work => {}
                        _ = closing.wait_for(|closing| *closing) => {}
                    }
                });
            }
            DriverKind::ByCaller => self.driver_slot.spawn(Box::pin(work)),
        }
    }

    /// Closes the engine and cancels all background work.
    pub fn shut_down(self: &Arc<EndpointState>) {
        if self.open.swap(false, Relaxed) {
            self.with(|engine, _| engine.close());
            self.shards.iter().for_each(|shard| shard.state.shut_down());
            self.closing.send_replace(true);
            self.driver_slot.clear();
            self.wake_driver();
        }
    }

    /// A receiver that turns true when the endpoint closes.
    pub fn closing(&self) -> watch::Receiver<bool> {
        self.closing.subscribe()
    }

    /// True once the endpoint has been shut down.
    pub fn is_closed(&self) -> bool {
        !self.open.load(Relaxed)
    }

    /// Waits until all of the endpoint's tasks have ended.
    pub async fn closed(&self) {
        self.closing.closed().await;
    }

    /// A descriptor that is readable when the engine has I/O to process.
    pub fn descriptor(&self) -> std::io::Result<std::os::fd::OwnedFd> {
        use std::os::fd::AsFd;
        self.engine.lock().reactor().as_fd().try_clone_to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterKey, Endpoint, Priority, Reply, Role, Service, ServiceId};
    use base::NodeId;

    const LISTENER: ServiceId = ServiceId(100);
    const LONGEST: std::time::Duration = std::time::Duration::from_secs(60);

    #[derive(Default)]
    struct BatchRecorder(Mutex<String>);

    impl Service for BatchRecorder {
        fn handle(self: Arc<Self>, _: Peer, _: Message) -> Reply {
            self.0.lock().push('1');
            Reply::Now(Message::default())
        }

        fn all_started(&self) {
            self.0.lock().push('.');
        }
    }

    fn endpoint(node: u32) -> Endpoint {
        let local = Peer { node: NodeId(node), role: Role::Control };
        let key = ClusterKey::from_bytes([7; 32]);
        Endpoint::driven(Config::new(local, "127.0.0.1:0".parse().unwrap(), key, "together")).unwrap()
    }

    #[test]
    fn a_service_hears_when_it_has_all_that_came_together() {
        let (asking, asked, listener) = (endpoint(1), endpoint(2), Arc::new(BatchRecorder::default()));
        asked.serve(LISTENER, listener.clone());
        asking.set_address(asked.local(), asked.address());
        let heard = |requests: usize| {
            for _ in 0..requests {
                let message = Message::default();
                asking.send(asked.local(), LISTENER, Priority::Control, message, LONGEST).unwrap();
            }
            let mut deferred = DeferredWork::default();
            for _ in 0..1 << 20 {
                asking.inner.shared.turn(&mut deferred, false);
                asked.inner.shared.turn(&mut deferred, false);
                if listener.0.lock().matches('1').count() == requests {
                    break;
                }
            }
            std::mem::take(&mut *listener.0.lock())
        };
        assert_eq!(heard(1), "1.", "the link comes up");
        assert_eq!(heard(3), "111.");
    }
}
