//! The engine: one endpoint's links, sessions and connection setups. A turn is one iteration of its event loop.
//!
//! ```text
//!   ready descriptor --> setup: a step of the handshake --> link
//!                    \-> link.receive --> dispatch --> Caller / Initiator --> completed calls, wakers
//!                                                  \--> Callee / Target    --> requests to start (the inbox)
//!   call, reply, received credit --> dirty link --> pump: next() of the state machines --> link.push, flush
//! ```
//!
//! The engine never blocks, calls a service or wakes a task. It records these as `DeferredWork`, which the endpoint runs after
//! releasing the engine's lock. The current time is passed in. Invariant: a link that has room and frames to send is either
//! marked dirty or waits for a readiness event that will mark it.

mod acceptor;
mod calls;
mod devices;
mod dial;
mod dial_queue;
mod dispatch;
mod fallback;
mod handshake;
mod hotplug;
mod idle;
mod idle_rdma;
mod inbound;
mod link_start;
mod links;
mod memory;
mod outbound;
mod peers;
mod poll_set;
mod rdma_setup;
mod receive;
mod reconnect;
mod relay_dial;
mod report;
mod routes;
mod send;
mod setups;
mod shard;
mod simulated;
mod submit;
mod timers;
#[cfg(test)]
mod verbs_tests;

use crate::provider::Provider;
use crate::reactor::{Reactor, ReadinessEvent, Token};
use crate::region::{Regions, RegistrationCache};
use crate::services::RequestOutcome;
use crate::session::{CompletedCall, FlowControlLimits, ReadyRequest, RequestHandle};
use crate::setup::{Identity, Security};
use crate::{Config, Error, Limits, LinkEvent, Message, Peer, RdmaSettings, ServiceId};
use acceptor::Acceptor;
use base::time::Time;
use calls::PendingCalls;
use devices::Devices;
use hotplug::RdmaPortSearch;
use inbound::InboundPeers;
use links::Links;
use memory::ArrivalWaiter;
use outbound::OutboundPeer;
use parking_lot::Mutex;
use relay_dial::RelayState;
use setups::ConnectionSetups;
use simulated::SimAttachment;
use slab::Slab;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use timers::{TimerEvent, Timers};

pub use relay_dial::RelayedConnection;
pub use shard::ShardCommand;
pub use submit::{Request, Transfer, verdict_to_result};

/// A received request that is ready to be started.
pub struct IncomingRequest {
    /// Index of the inbound peer.
    pub inbound: usize,
    /// The session's incarnation, to detect that it expired while the request ran.
    pub incarnation: u64,
    /// Identifies the request within the session.
    pub handle: RequestHandle,
    pub from: Peer,
    pub service: ServiceId,
    pub message: Message,
}

/// Work that the endpoint does for the engine after releasing its lock.
#[derive(Default)]
pub struct DeferredWork {
    /// Requests to start, in order.
    pub inbox: Vec<IncomingRequest>,
    /// Callers to wake.
    pub wakes: Vec<Waker>,
    /// Events to publish.
    pub events: Vec<LinkEvent>,
    /// Connections to relay.
    pub relayed: Vec<RelayedConnection>,
    /// Commands for the endpoint's shards.
    pub for_shards: Vec<ShardCommand>,
    /// Immediate replies of services; kept here only to reuse the allocation.
    pub replies: Vec<((usize, u64, RequestHandle), RequestOutcome)>,
}

impl DeferredWork {
    /// True if there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.inbox.is_empty()
            && self.wakes.is_empty()
            && self.events.is_empty()
            && self.relayed.is_empty()
            && self.for_shards.is_empty()
    }
}

/// The object that a reactor token refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenOwner {
    Listener(usize),
    Device(usize),
    Setup(u64),
    Link(crate::session::LinkId),
}

/// The protocol state of one endpoint.
pub struct Engine {
    simulated: Option<SimAttachment>,
    identity: Identity,
    limits: Limits,
    security: Security,
    providers: Vec<Provider>,
    grants: FlowControlLimits,
    host: Vec<u8>,
    reactor: Reactor,
    entries: Slab<TokenOwner>,
    acceptor: Acceptor,
    devices: Devices,
    hotplug: RdmaPortSearch,
    setups: ConnectionSetups,
    rdma_setups: rdma_setup::RdmaSetups,
    dials: dial_queue::DialQueue,
    links: Links,
    outbound: Slab<OutboundPeer>,
    by_peer: HashMap<Peer, usize>,
    last_found: Option<(Peer, usize)>,
    inbound: InboundPeers,
    calls: PendingCalls,
    timers: Timers,
    sleeps: idle::Sleeps,
    relay: RelayState,
    routes: routes::Routes,
    /// The endpoint's main engine, if this one is a shard.
    main: Option<Arc<Mutex<Engine>>>,
    /// Shared by all engines of the endpoint. It is locked to check an access, and not while a link moves the bytes.
    regions: Arc<Mutex<Regions>>,
    registrations: RegistrationCache,
    arrival_waiters: Vec<ArrivalWaiter>,
    ready: Vec<ReadinessEvent>,
    completed: Vec<CompletedCall>,
    starts: Vec<ReadyRequest>,
    /// Work for the endpoint to do after unlocking.
    pub deferred: DeferredWork,
    closed: bool,
    /// The time of the last full event loop iteration.
    now: Time,
}

impl Engine {
    /// Creates an engine and opens its listeners and RDMA ports.
    ///
    /// # Errors
    /// [`Error::Listen`], or a file descriptor cannot be created.
    pub fn new(config: Config, rdma: &RdmaSettings) -> Result<Engine, Error> {
        let (listen, rails, shm) = (config.listen, config.rails.clone(), config.shm.clone());
        let mut engine = Engine::without_listeners(config)?;
        engine.listen(listen)?;
        for rail in rails {
            engine.listen(rail)?;
        }
        engine.listen_locally(shm)?;
        engine.open_devices(rdma);
        Ok(engine)
    }

    /// An engine that does not listen yet.
    fn without_listeners(config: Config) -> Result<Engine, Error> {
        let (listen, registered_bytes) = (config.listen, config.limits.registered_bytes);
        let cannot = |source: std::io::Error| Error::Listen { address: listen, source: Arc::new(source) };
        Ok(Engine {
            simulated: None,
            identity: Identity {
                local: config.local,
                keys: crate::setup::Keys::one(config.key),
                cluster: config.cluster,
            },
            grants: config.limits.grants(),
            limits: config.limits,
            security: config.security,
            providers: config.providers,
            host: host_identity(),
            reactor: Reactor::new().map_err(cannot)?,
            entries: Slab::new(),
            acceptor: Acceptor::default(),
            devices: Devices::default(),
            hotplug: RdmaPortSearch::default(),
            setups: ConnectionSetups::default(),
            rdma_setups: rdma_setup::RdmaSetups::default(),
            dials: dial_queue::DialQueue::default(),
            links: Links::default(),
            outbound: Slab::new(),
            by_peer: HashMap::new(),
            last_found: None,
            inbound: InboundPeers::default(),
            calls: PendingCalls::new(),
            timers: Timers::default(),
            sleeps: idle::Sleeps::default(),
            relay: RelayState::default(),
            routes: routes::Routes::default(),
            main: None,
            regions: Arc::new(Mutex::new(Regions::new(config.local))),
            registrations: RegistrationCache::new(registered_bytes),
            arrival_waiters: Vec::new(),
            ready: Vec::new(),
            completed: Vec::new(),
            starts: Vec::new(),
            deferred: DeferredWork::default(),
            closed: false,
            now: Time(0),
        })
    }

    /// The reactor (epoll set), whose descriptor is readable when the event loop has work to do.
    pub fn reactor(&self) -> &Reactor {
        &self.reactor
    }

    /// This endpoint's identity.
    pub fn local(&self) -> crate::Peer {
        self.identity.local
    }

    /// The primary listening address.
    pub fn address(&self) -> SocketAddr {
        self.simulated.as_ref().map_or_else(|| self.acceptor.address(), |simulated| simulated.address)
    }

    /// One full event loop iteration: handles ready descriptors and due timers, then sends. True if more work is ready.
    pub fn turn(&mut self, now: Time) -> bool {
        self.now = now;
        self.links.begin_turn();
        let mut ready = std::mem::take(&mut self.ready);
        ready.clear();
        if let Err(error) = self.reactor.wait(Some(std::time::Duration::ZERO), &mut ready) {
            tracing::error!(%error, "polling for I/O failed");
        }
        for ready in &ready {
            self.ready(*ready, now);
        }
        let full = ready.len() >= ready.capacity();
        self.ready = ready;
        self.queue_unarmed();
        let again = self.receive_ready(now);
        self.arm_quiet(now);
        self.run_timers(now);
        self.start_queued_dials(now);
        self.pump(now);
        again || full && !self.ready.is_empty() || self.links.are_busy()
    }

    /// A fast poll: checks only the recently active links, without calling epoll or reading the clock. For a spinning driver,
    /// which must also run a full turn periodically.
    pub fn fast_poll(&mut self) -> bool {
        let now = self.now;
        self.pump(now);
        let seen = self.receive_recent(now);
        if seen {
            self.pump(now);
        }
        seen || self.links.are_busy()
    }

    /// True if a fast poll is not enough: bulk links have used up their byte budget, or links outside the poll set may have input.
    pub fn needs_full_turn(&self) -> bool {
        self.links.poll_set.may_miss_some()
            || self.links.may_receive() == 0
            || self.links.may_send() == 0
            || self.links.have_more()
    }

    /// True if the next event loop iteration has work to do.
    pub fn is_busy(&self) -> bool {
        self.links.are_busy()
    }

    /// Sends pending frames without reading the clock: uses the time of the last event loop iteration.
    pub fn pump_now(&mut self) {
        self.pump(self.now);
    }

    /// The earliest call deadline or timer, if any.
    pub fn next_deadline(&self) -> Option<Time> {
        [self.calls.earliest(), self.timers.next()].into_iter().flatten().min()
    }

    /// Enables the links' wake-ups and returns how long the driver may sleep (`None`: indefinitely). Zero if work arrived
    /// meanwhile.
    pub fn prepare_sleep(&mut self, now: Time) -> Option<std::time::Duration> {
        if self.closed && self.deferred.is_empty() {
            return None;
        }
        if !self.deferred.is_empty() || self.arm(now) {
            return Some(std::time::Duration::ZERO);
        }
        self.cancel_timers_if_idle(now);
        self.next_deadline().map(|at| at.since(now))
    }

    /// Handles a readiness event. Links are only queued here, and served once all events are known.
    fn ready(&mut self, ready: ReadinessEvent, now: Time) {
        let Some(entry) = self.entries.get(ready.token.0 as usize).copied() else { return };
        match entry {
            TokenOwner::Listener(at) => self.accept(at, now),
            TokenOwner::Device(at) => self.handle_device_events(at, now),
            TokenOwner::Setup(number) => self.step_setup(number, now),
            TokenOwner::Link(link) => {
                if ready.writable {
                    self.links.mark_dirty(link);
                }
                if ready.readable {
                    self.links.queue_receive(link);
                }
            }
        }
    }

    fn run_timers(&mut self, now: Time) {
        for (ticket, info) in self.calls.due(now) {
            self.expire(ticket, info);
        }
        while let Some(timer) = self.timers.due(now) {
            match timer {
                TimerEvent::Dial(remote) => self.on_redial_timer(remote, now),
                TimerEvent::Setup(number) => self.setup_timed_out(number, now),
                TimerEvent::SessionExpiry(session) => self.expire_session(session, now),
                // Every turn serves the queue after its timers.
                TimerEvent::DialQueue => {}
                TimerEvent::Accept => self.resume_accepting(now),
                TimerEvent::StallCheck => self.close_stalled_links(now),
                TimerEvent::RouteSweep => self.sweep_routes(now),
                TimerEvent::RdmaSweep => self.sweep_rdma_links(now),
                TimerEvent::Hotplug => self.search_ports(now),
                TimerEvent::SilenceCheck => self.check_silence(now),
            }
        }
    }

    /// Queues a service's reply to a request.
    pub fn reply(
        &mut self,
        arrived: (usize, u64, RequestHandle),
        verdict: crate::frame::ReplyStatus,
        message: Message,
    ) {
        let (place, incarnation, turn) = arrived;
        let Some(inbound) = self.inbound.with_incarnation(place, incarnation) else { return };
        let lane = crate::session::Lane::of(turn.channel());
        inbound.callee.answered(turn, verdict, message);
        // The reply goes back over the request's link, which may be on any rail.
        for link in &inbound.links {
            self.links.mark_lane(*link, lane);
        }
    }

    /// Fails all calls and closes all links and listeners.
    pub fn close(&mut self) {
        if std::mem::replace(&mut self.closed, true) {
            return;
        }
        for remote in self.outbound.iter().map(|(at, _)| at).collect::<Vec<_>>() {
            self.fail_all(remote, &Error::Closed);
            self.outbound[remote].keep_connected = false;
        }
        for link in self.links.ids() {
            self.drop_link(link, true);
        }
        for number in self.setups.numbers() {
            self.drop_setup(number);
        }
        self.close_listeners();
        if let Some(SimAttachment { wire, address }) = &self.simulated {
            wire.lock().leave(*address);
        }
    }

    /// An unguessable number, for a session id or a key's token.
    fn random(&mut self) -> u64 {
        if let Some(simulated) = &self.simulated {
            return simulated.wire.lock().random();
        }
        let mut bytes = [0; 8];
        getrandom::fill(&mut bytes).expect("the kernel has randomness once it has booted");
        u64::from_le_bytes(bytes)
    }

    fn token(&mut self, entry: TokenOwner) -> Token {
        Token(self.entries.insert(entry) as u64)
    }

    fn release(&mut self, token: Token) {
        let _ = self.entries.try_remove(token.0 as usize);
    }

    fn providers_allow(&self, provider: Provider) -> bool {
        self.providers.contains(&provider)
    }
}

/// The boot id, which distinguishes this host from others while it runs.
fn host_identity() -> Vec<u8> {
    std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}
