//! Lets a simulated network drive an endpoint.

use super::shared::{Clock, DriverKind, EndpointState};
use super::{Endpoint, EndpointInner, IoThreads};
use crate::engine::{DeferredWork, Engine};
use crate::sim::{SimEvent, SimWire};
use crate::{Config, Error};
use base::time::Time;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

/// The simulated network's handle to one engine of an endpoint.
pub struct SimEndpoint {
    shared: Weak<EndpointState>,
    address: SocketAddr,
    deferred: DeferredWork,
    /// The last event loop iteration left work undone.
    has_more: bool,
    paused_until: Option<Time>,
}

impl Endpoint {
    /// Creates an endpoint on a simulated network, and the network's handles to its engines, the main one first.
    pub(crate) fn simulated(
        config: Config,
        wire: Arc<Mutex<SimWire>>,
        count: usize,
    ) -> Result<(Endpoint, Vec<SimEndpoint>), Error> {
        let engine = Engine::simulated(config, wire.clone())?;
        let shared = EndpointState::from_engine(
            engine,
            DriverKind::ByCaller,
            Clock::Virtual(wire),
            &IoThreads { count, cpus: None },
        )?;
        let handle = |engine| SimEndpoint {
            shared: Arc::downgrade(engine),
            address: shared.address,
            deferred: DeferredWork::default(),
            has_more: true,
            paused_until: None,
        };
        let simulated = shared.engines().map(handle).collect();
        Ok((Endpoint { inner: Arc::new(EndpointInner { shared }) }, simulated))
    }
}

impl SimEndpoint {
    fn shared(&self) -> Option<Arc<EndpointState>> {
        self.shared.upgrade().filter(|shared| !shared.is_closed())
    }

    /// True if the endpoint is open and listens at `address`.
    pub fn is_at(&self, address: SocketAddr) -> bool {
        self.address == address && self.shared().is_some()
    }

    /// False once the endpoint has closed.
    pub fn is_open(&self) -> bool {
        self.shared().is_some()
    }

    /// Suspends the endpoint until this time.
    pub fn pause(&mut self, until: Time) {
        self.paused_until = Some(until);
    }

    /// The end of the pause, which may already have passed.
    pub fn paused_until(&self) -> Option<Time> {
        self.paused_until
    }

    /// When the endpoint next needs to run.
    pub fn next_deadline(&self) -> Option<Time> {
        let shared = self.shared()?;
        let earliest = shared.next_deadline();
        // Work that arose during a pause is due when the pause ends.
        let is_pressed = self.has_more || shared.driver_slot.is_woken();
        earliest.max(self.paused_until.filter(|_| earliest.is_some() || is_pressed))
    }

    /// Delivers a network event to the engine.
    pub fn arrive(&self, arrival: SimEvent) {
        let Some(main) = self.shared() else { return };
        let deliver = |to: &Arc<EndpointState>, arrival| {
            to.with(|engine, now| engine.arrive(arrival, now));
            to.driver_slot.wake();
        };
        if let SimEvent::Frames { end } = arrival {
            return main.engines().for_each(|to| deliver(to, SimEvent::Frames { end }));
        }
        let find = || main.with(|engine, _| engine.shard_for_event(&arrival));
        let shard = (!main.shards.is_empty()).then(find).flatten();
        deliver(shard.map_or(&main, |shard| &main.shards[shard].state), arrival);
    }

    /// Runs one event loop iteration if any work is due. True if more work remains.
    pub fn turn(&mut self, now: Time) -> bool {
        if self.paused_until.is_some_and(|until| until > now) {
            return false;
        }
        self.paused_until = None;
        let Some(shared) = self.shared() else { return false };
        let is_due = || shared.next_deadline().is_some_and(|due| due <= now);
        if !shared.driver_slot.take_wakeup() && !self.has_more && !is_due() {
            return false;
        }
        self.has_more = shared.turn(&mut self.deferred, false);
        shared.driver_slot.poll_background();
        self.has_more || shared.driver_slot.is_woken()
    }
}
