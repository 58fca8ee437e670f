//! State shared by all clones of an endpoint: the engine behind its lock, and the services. Runs the engine's deferred work.
//!
//! Invariant: no service is called and no task is woken while the engine's lock is held.

use super::passing::Passing;
use super::tree::Tree;
use super::waiting::Seat;
use crate::engine::{Arrived, Engine, Errands};
use crate::serving::{Outcome, Services, Started};
use crate::session::{Ticket, Turn};
use crate::sim::Wire;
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
pub enum Driven {
    /// A task of this runtime.
    ByTask(tokio::runtime::Handle),
    /// One of the threads that wait in `block_on`.
    ByCaller,
}

/// State shared by all clones of an endpoint.
pub struct Shared {
    engine: Mutex<Engine>,
    pub services: Services,
    pub events: broadcast::Sender<LinkEvent>,
    /// This endpoint's identity.
    pub local: Peer,
    /// The primary listening address.
    pub address: SocketAddr,
    pub driven: Driven,
    /// Wakes the driving task for an earlier deadline or for shutdown.
    pub nudge: Notify,
    /// Held by the thread that drives the engine.
    pub seat: Seat,
    passing: Passing,
    clock: Clock,
    closing: watch::Sender<bool>,
    open: AtomicBool,
}

/// An endpoint's time source.
pub enum Clock {
    /// The system's monotonic clock.
    Real,
    /// The virtual time of a simulated network.
    Virtual(Arc<Mutex<Wire>>),
}

/// Reads the monotonic clock.
pub fn now() -> Time {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Time(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
}

impl Shared {
    /// Creates a listening engine and the state around it.
    pub fn new(config: Config, rdma: &RdmaSettings, driven: Driven) -> Result<Arc<Shared>, Error> {
        Shared::around(Engine::new(config, rdma)?, driven, Clock::Real)
    }

    /// Wraps an existing engine.
    pub fn around(engine: Engine, driven: Driven, clock: Clock) -> Result<Arc<Shared>, Error> {
        let local = engine.local();
        let address = engine.address();
        let seat = Seat::new(engine.reactor())
            .map_err(|source| Error::Listen { address, source: Arc::new(source) })?;
        let shared = Arc::new(Shared {
            engine: Mutex::new(engine),
            services: Services::default(),
            events: broadcast::Sender::new(EVENTS_MAX),
            local,
            address,
            driven,
            nudge: Notify::new(),
            seat,
            passing: Passing::default(),
            clock,
            closing: watch::Sender::new(false),
            open: AtomicBool::new(true),
        });
        shared.services.offer(crate::service::TREE, Arc::new(Tree(Arc::downgrade(&shared))));
        Ok(shared)
    }

    /// The current time on this endpoint's clock.
    pub fn now(&self) -> Time {
        match &self.clock {
            Clock::Real => now(),
            Clock::Virtual(wire) => wire.lock().now(),
        }
    }

    /// Runs `work` under the engine's lock, sends the resulting frames, and runs the deferred work after unlocking.
    pub fn with<R>(self: &Arc<Shared>, work: impl FnOnce(&mut Engine, Time) -> R) -> R {
        // On the driver's thread, leave sending to the driver. A driving task runs after the other ready tasks of this thread,
        // so their frames go out in one batch.
        let collects = self.seat.is_ours();
        let drives = collects && matches!(self.driven, Driven::ByCaller);
        let mut engine = self.engine.lock();
        let now = self.now();
        let before = if drives { None } else { engine.earliest() };
        let result = work(&mut engine, now);
        if !collects {
            engine.pump(now);
        }
        // Remaining work and an earlier deadline need the driver to wake up.
        let sooner = !drives
            && (engine.is_busy()
                || engine.earliest().is_some_and(|earliest| before.is_none_or(|before| earliest < before)));
        let errands = (!engine.errands.is_empty()).then(|| std::mem::take(&mut engine.errands));
        drop(engine);
        if let Some(mut errands) = errands {
            self.run(&mut errands);
        }
        if sooner {
            self.nudge();
        }
        result
    }

    /// Polls for the result of a call.
    pub fn poll_call(&self, ticket: Ticket, context: &mut Context<'_>) -> Poll<Result<Message, Error>> {
        self.engine.lock().poll_call(ticket, context)
    }

    /// Wakes the driver.
    pub fn nudge(&self) {
        match self.driven {
            Driven::ByTask(_) => self.nudge.notify_one(),
            Driven::ByCaller => self.seat.ring(),
        }
    }

    /// Runs one engine turn, or a fast poll if allowed, and then its deferred work. True if more work is ready.
    pub fn turn(self: &Arc<Shared>, errands: &mut Errands, glance: bool) -> bool {
        let mut engine = self.engine.lock();
        let more = if glance && !engine.owes_turn() {
            engine.glance()
        } else {
            let now = self.now();
            engine.pump(now);
            engine.turn(now)
        };
        if engine.errands.is_empty() {
            // A thread that waits for the lock gets it before the next turn.
            MutexGuard::unlock_fair(engine);
            return more;
        }
        std::mem::swap(&mut engine.errands, errands);
        drop(engine);
        self.run(errands);
        true
    }

    /// The engine's next deadline.
    pub fn earliest(&self) -> Option<Time> {
        self.engine.lock().earliest()
    }

    /// How long the driver may sleep; `None`: until a descriptor is ready.
    pub fn rest(self: &Arc<Shared>) -> Option<std::time::Duration> {
        self.engine.lock().rest(self.now())
    }

    /// Wakes callers, publishes events and starts requests. Immediate replies are sent in one batch.
    fn run(self: &Arc<Shared>, errands: &mut Errands) {
        for waker in errands.wakes.drain(..) {
            waker.wake();
        }
        for event in errands.events.drain(..) {
            // There may be no subscriber.
            let _ = self.events.send(event);
        }
        for passed in errands.passed.drain(..) {
            // Only an endpoint with a runtime relays.
            if let (Driven::ByTask(_), Some(work)) = (&self.driven, self.passing.pass(passed)) {
                self.spawn(work);
            }
        }
        if errands.inbox.is_empty() {
            return;
        }
        let mut answers = std::mem::take(&mut errands.answers);
        let mut inbox = errands.inbox.drain(..).peekable();
        while let Some(service) = inbox.peek().map(|first| first.service) {
            let found = self.services.find(service);
            while let Some(arrived) = inbox.next_if(|next| next.service == service) {
                let Arrived { guest, life, turn, from, message, .. } = arrived;
                match found.start(from, message) {
                    Started::Done(outcome) => answers.push(((guest, life, turn), outcome)),
                    Started::Running(running) => self.run_later((guest, life, turn), running),
                }
            }
            found.all_started();
        }
        if !answers.is_empty() {
            let mut engine = self.engine.lock();
            for (turn, (verdict, message)) in answers.drain(..) {
                engine.answer(turn, verdict, message);
            }
            engine.pump_now();
        }
        errands.answers = answers;
    }

    fn run_later(
        self: &Arc<Shared>,
        turn: (usize, u64, Turn),
        running: Pin<Box<dyn Future<Output = Outcome> + Send>>,
    ) {
        let shared = self.clone();
        self.spawn(async move {
            let (verdict, message) = running.await;
            shared.with(|engine, _| engine.answer(turn, verdict, message));
        });
    }

    /// Runs a future until it completes or the endpoint closes.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        match &self.driven {
            Driven::ByTask(runtime) => {
                let mut closing = self.closing.subscribe();
                runtime.spawn(async move {
                    tokio::select! {
                        () = work => {}
                        _ = closing.wait_for(|closing| *closing) => {}
                    }
                });
            }
            Driven::ByCaller => self.seat.spawn(Box::pin(work)),
        }
    }

    /// Closes the engine and cancels all background work.
    pub fn shut(self: &Arc<Shared>) {
        if self.open.swap(false, Relaxed) {
            self.with(|engine, _| engine.close());
            self.closing.send_replace(true);
            self.seat.clear();
            self.nudge();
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
    struct Listener(Mutex<String>);

    impl Service for Listener {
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
        let (asking, asked, listener) = (endpoint(1), endpoint(2), Arc::new(Listener::default()));
        asked.serve(LISTENER, listener.clone());
        asking.set_address(asked.local(), asked.address());
        let heard = |requests: usize| {
            for _ in 0..requests {
                let message = Message::default();
                asking.send(asked.local(), LISTENER, Priority::Control, message, LONGEST).unwrap();
            }
            let mut errands = Errands::default();
            for _ in 0..1 << 20 {
                asking.parts.shared.turn(&mut errands, false);
                asked.parts.shared.turn(&mut errands, false);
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
