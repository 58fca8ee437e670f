//! The simulated network's endpoints, clock and executor.

use super::wire::{FaultSettings, SimWire};
use crate::endpoint::{Endpoint, SimEndpoint};
use crate::{Config, Error};
use base::time::Time;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

type BackgroundFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A waker that sets a flag.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

/// A simulated network.
pub struct Network {
    wire: Arc<Mutex<SimWire>>,
    endpoints: Mutex<Vec<SimEndpoint>>,
    arriving: Mutex<Vec<BackgroundFuture>>,
    sleeping: Arc<Mutex<Vec<(Time, Waker)>>>,
}

impl Network {
    /// An empty network; the same seed and the same calls give the same run.
    pub fn new(seed: u64, faults: FaultSettings) -> Network {
        Network {
            wire: Arc::new(Mutex::new(SimWire::new(seed, faults))),
            endpoints: Mutex::default(),
            arriving: Mutex::default(),
            sleeping: Arc::default(),
        }
    }

    /// Creates an endpoint at its configured listening address. It runs only while the network does ([`Network::run`]).
    ///
    /// # Errors
    /// A file descriptor cannot be created.
    pub fn endpoint(&self, config: Config) -> Result<Endpoint, Error> {
        self.endpoint_with_threads(config, 1)
    }

    /// As [`Network::endpoint`], with a shard for each of several I/O threads.
    pub(crate) fn endpoint_with_threads(&self, config: Config, threads: usize) -> Result<Endpoint, Error> {
        let (endpoint, simulated) = Endpoint::simulated(config, self.wire.clone(), threads)?;
        let mut endpoints = self.endpoints.lock();
        endpoints.retain(SimEndpoint::is_open);
        endpoints.extend(simulated);
        Ok(endpoint)
    }

    /// The virtual time.
    pub fn now(&self) -> Time {
        self.wire.lock().now()
    }

    /// A function that returns the virtual time, and does not borrow the network.
    pub fn clock(&self) -> impl Fn() -> Time + Clone + Send + Sync + 'static {
        let wire = self.wire.clone();
        move || wire.lock().now()
    }

    /// Waits in virtual time.
    pub fn sleep(&self, length: Duration) -> impl Future<Output = ()> + Send + 'static {
        let (wire, sleeping) = (self.wire.clone(), self.sleeping.clone());
        let until = self.now() + length;
        std::future::poll_fn(move |context| {
            if wire.lock().now() >= until {
                return Poll::Ready(());
            }
            sleeping.lock().push((until, context.waker().clone()));
            Poll::Pending
        })
    }

    /// Adds a background future for [`Network::run`] to poll.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.arriving.lock().push(Box::pin(work));
    }

    /// Changes the fault parameters from now on.
    pub fn set_faults(&self, faults: FaultSettings) {
        self.wire.lock().set_faults(faults);
    }

    /// Partitions two endpoints: cuts all links between them until [`Network::join`].
    pub fn part(&self, one: SocketAddr, other: SocketAddr) {
        self.wire.lock().part(one, other);
    }

    /// Heals the partition between two endpoints.
    pub fn join(&self, one: SocketAddr, other: SocketAddr) {
        self.wire.lock().join(one, other);
    }

    /// Opens or blocks one direction between two endpoints. Blocked data waits at the sender, as with TCP, until the direction
    /// opens or the link times out ([`FaultSettings::silence`]).
    pub fn set_way(&self, from: SocketAddr, to: SocketAddr, is_open: bool) {
        self.wire.lock().set_way(from, to, is_open);
    }

    /// Switches an endpoint's machine on or off. While it is off, peers are not notified that its links have closed; when it is
    /// on again, they are.
    pub fn set_power(&self, address: SocketAddr, is_on: bool) {
        self.wire.lock().set_power(address, is_on);
    }

    /// Suspends an endpoint until this time, as SIGSTOP would: its input waits, and its futures are not polled.
    pub fn pause(&self, address: SocketAddr, until: Time) {
        let mut endpoints = self.endpoints.lock();
        endpoints.iter_mut().filter(|simulated| simulated.is_at(address)).for_each(|one| one.pause(until));
    }

    /// Runs the endpoints until this time, or until `is_done`, which is checked after every step. For a simulation with its own
    /// event loop. Futures spawned on endpoints run; those from [`Network::spawn`] do not.
    pub fn run_until(&self, until: Time, is_done: impl Fn() -> bool) {
        while !is_done() {
            if !self.turn() && !self.step(Some(until)) {
                return self.wire.lock().advance(until);
            }
        }
    }

    /// Runs one event loop iteration of every endpoint. True if any has more work.
    fn turn(&self) -> bool {
        let now = self.now();
        let mut endpoints = self.endpoints.lock();
        endpoints.iter_mut().fold(false, |more, simulated| simulated.turn(now) | more)
    }

    /// Runs the network until the future completes; `None` if no events are left before that.
    pub fn run<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let woken = Arc::new(WakeFlag::default());
        let waker = Waker::from(woken.clone());
        let mut context = Context::from_waker(&waker);
        let mut running: FuturesUnordered<BackgroundFuture> = FuturesUnordered::new();
        loop {
            woken.0.store(false, SeqCst);
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                return Some(output);
            }
            running.extend(self.arriving.lock().drain(..));
            while let Poll::Ready(Some(())) = running.poll_next_unpin(&mut context) {}
            let mut more = woken.0.load(SeqCst) || !self.arriving.lock().is_empty();
            more |= self.turn();
            if !more && !woken.0.load(SeqCst) && !self.step(None) {
                return None;
            }
        }
    }

    /// Advances the clock to the next event, and delivers it. False if there is none before `end`.
    fn step(&self, end: Option<Time>) -> bool {
        let alarms = self.endpoints.lock().iter().filter_map(|simulated| simulated.next_deadline()).min();
        let sleeper = self.sleeping.lock().iter().map(|(until, _)| *until).min();
        let arrival = self.wire.lock().next();
        let Some(next) = [alarms, sleeper, arrival].into_iter().flatten().min() else { return false };
        if end.is_some_and(|end| next > end) {
            return false;
        }
        self.wire.lock().advance(next);
        let now = self.now();
        self.sleeping.lock().extract_if(.., |(until, _)| *until <= now).for_each(|(_, waker)| waker.wake());
        loop {
            let Some((to, arrival)) = self.wire.lock().due() else { break };
            let endpoints = self.endpoints.lock();
            match endpoints.iter().find(|simulated| simulated.is_at(to)) {
                Some(simulated) => match simulated.paused_until().filter(|until| *until > now) {
                    Some(until) => self.wire.lock().postpone(until, to, arrival),
                    None => simulated.arrive(arrival),
                },
                None => super::SimEvent::nobody(arrival, &mut self.wire.lock()),
            }
        }
        true
    }
}

impl super::SimEvent {
    /// Handles an event for an address at which no endpoint listens.
    fn nobody(self, wire: &mut SimWire) {
        match self {
            super::SimEvent::Dialled { path, setup, .. } => wire.refuse(path.from, setup),
            super::SimEvent::Welcomed { end, .. } | super::SimEvent::Frames { end } => wire.close(end),
            super::SimEvent::Refused { .. } => {}
        }
    }
}
