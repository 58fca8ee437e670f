//! The public API: a handle to the engine, which is driven either by a tokio task or by the threads that wait on it.

mod broadcast_tree;
mod bulk;
mod call;
mod driver_slot;
mod driver_task;
mod path_probe;
mod relay_forward;
mod shards;
mod shared;
mod simulated;

use crate::setup::Keys;
use crate::{
    Config, Error, LinkEvent, Message, Peer, Priority, RdmaSettings, RdmaStatus, Service, ServiceId, Status,
};
pub use bulk::Region;
use call::CallFuture;
pub use path_probe::PathProbe;
pub use shards::IoThreads;
use shared::{DriverKind, EndpointState};
pub(crate) use simulated::SimEndpoint;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;

/// How a thread waits while it drives an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitMode {
    /// Busy-polls: lowest latency, at the cost of a core.
    Poll,
    /// Spins briefly, as long as that has recently paid off, then sleeps.
    Sleep,
}

/// A daemon's connection to the fabric. Clones share one endpoint; it closes with [`Endpoint::close`], or when the last clone is
/// dropped (a service that holds a clone keeps it open).
#[derive(Clone)]
pub struct Endpoint {
    inner: Arc<EndpointInner>,
}

struct EndpointInner {
    shared: Arc<EndpointState>,
}

impl Drop for EndpointInner {
    fn drop(&mut self) {
        self.shared.shut_down();
    }
}

impl Endpoint {
    /// Listens and is ready to serve and to call, driven by a task of the current tokio runtime (of any flavour, with I/O and time).
    ///
    /// # Errors
    /// [`Error::Listen`].
    pub async fn bind(config: Config) -> Result<Endpoint, Error> {
        Endpoint::bind_with_rdma(config, &RdmaSettings::default()).await
    }

    /// As [`Endpoint::bind`], with RDMA settings.
    ///
    /// # Errors
    /// [`Error::Listen`]. A port that cannot be used is no error: see [`Endpoint::rdma_status`].
    pub async fn bind_with_rdma(config: Config, rdma: &RdmaSettings) -> Result<Endpoint, Error> {
        Endpoint::bind_with_threads(config, rdma, &IoThreads::default())
    }

    /// Listens and is ready to serve and to call, driven by the threads that wait in [`Endpoint::block_on`], so that no task or
    /// thread hand-off lies between the caller and the wire.
    ///
    /// # Errors
    /// [`Error::Listen`].
    pub fn driven(config: Config) -> Result<Endpoint, Error> {
        Endpoint::driven_with_rdma(config, &RdmaSettings::default())
    }

    /// As [`Endpoint::driven`], with RDMA settings.
    ///
    /// # Errors
    /// [`Error::Listen`].
    pub fn driven_with_rdma(config: Config, rdma: &RdmaSettings) -> Result<Endpoint, Error> {
        let shared = EndpointState::new(config, rdma, DriverKind::ByCaller)?;
        Ok(Endpoint { inner: Arc::new(EndpointInner { shared }) })
    }

    /// Runs a future on this thread and drives the endpoint while it waits. If several threads do so at once, one drives for all.
    /// Only for an endpoint made by [`Endpoint::driven`].
    pub fn block_on<F: Future>(&self, wait: WaitMode, future: F) -> F::Output {
        driver_slot::block_on(&self.inner.shared, wait, future)
    }

    /// This endpoint's identity.
    pub fn local(&self) -> Peer {
        self.inner.shared.local
    }

    /// The primary listening address.
    pub fn address(&self) -> SocketAddr {
        self.inner.shared.address
    }

    /// Registers a service, replacing any handler with the same id.
    pub fn serve(&self, service: ServiceId, handler: Arc<dyn Service>) {
        self.inner.shared.services.register(service, handler);
    }

    /// True if a handler is registered for this service id.
    pub fn is_serving(&self, service: ServiceId) -> bool {
        self.inner.shared.services.contains(service)
    }

    /// Sets a peer's address. Links to it at another address are closed.
    pub fn set_address(&self, peer: Peer, address: SocketAddr) {
        self.set_addresses(peer, &[address]);
    }

    /// Sets a peer's address on each of its rails. The peer may advertise further rails itself.
    pub fn set_addresses(&self, peer: Peer, addresses: &[SocketAddr]) {
        self.inner.shared.with(|engine, now| engine.set_addresses(peer, addresses, now));
    }

    /// Marks a peer as down or up. While it is down, all calls to it, including those in flight, fail at once with
    /// [`Error::NodeDown`]. Its own requests are still served.
    pub fn set_down(&self, peer: Peer, down: bool) {
        self.inner.shared.with(|engine, now| engine.set_down(peer, down, now));
    }

    /// Keeps the link to a peer up: dials as soon as its address is known, and redials with backoff whenever the connection is
    /// lost, until [`Endpoint::forget`]. Suspended while the peer is marked down.
    pub fn keep_connected(&self, peer: Peer) {
        self.inner.shared.with(|engine, now| engine.keep_connected(peer, now));
    }

    /// Closes all links to a peer and forgets its address and its keep-connected and down marks.
    pub fn forget(&self, peer: Peer) {
        self.inner.shared.with(|engine, _| engine.forget(peer));
    }

    /// Replaces the cluster keys. Established links stay; new ones authenticate with these keys.
    pub fn set_keys(&self, keys: Keys) {
        self.inner
            .shared
            .engines()
            .for_each(|one| one.with(|engine, now| engine.set_keys(keys.clone(), now)));
    }

    /// Starts to reconnect every outbound link under the current key. An old link closes once its replacement is up, and stays if
    /// that fails. No call is lost.
    pub fn renew_links(&self) {
        self.inner.shared.engines().for_each(|one| one.with(|engine, now| engine.renew_links(now)));
    }

    /// True until [`Endpoint::renew_links`] has finished.
    pub fn is_renewing(&self) -> bool {
        self.inner.shared.engines().any(|one| one.with(|engine, _| engine.is_renewing()))
    }

    /// Calls a peer's service and waits for the reply. The deadline covers connecting, queueing and the reply. The request
    /// executes once, even if links fail meanwhile.
    ///
    /// # Errors
    /// [`Error`]; docs/design/fabric.md explains each.
    pub async fn call(
        &self,
        peer: Peer,
        service: ServiceId,
        priority: Priority,
        request: Message,
        deadline: Duration,
    ) -> Result<Message, Error> {
        call::call(&self.inner.shared, peer, service, priority, request, deadline).await
    }

    /// Calls a service on many peers through a tree with a fan-out of 8, and returns each peer's result. This endpoint may be
    /// among them. A failed inner node is bypassed, so peers of its subtree may get the request twice.
    pub async fn broadcast(
        &self,
        peers: &[Peer],
        service: ServiceId,
        priority: Priority,
        request: Message,
        deadline: Duration,
    ) -> Vec<(Peer, Result<Message, Error>)> {
        let ask = broadcast_tree::BroadcastRequest { from: self.local(), service, priority, request };
        broadcast_tree::broadcast(self.inner.shared.clone(), peers.to_vec(), ask, deadline).await
    }

    /// Sends a one-way request, ordered with calls and likewise executed once. It is cancelled if it has not started within
    /// `deadline`.
    ///
    /// # Errors
    /// Nothing was sent: [`Error::NodeDown`], [`Error::Unreachable`] without an address, [`Error::TooLong`], [`Error::Closed`];
    /// [`Error::Busy`] if `Limits::calls_waiting` requests to this peer are already queued.
    pub fn send(
        &self,
        peer: Peer,
        service: ServiceId,
        priority: Priority,
        request: Message,
        deadline: Duration,
    ) -> Result<(), Error> {
        let request = call::request(service, priority, request, deadline, true)?;
        if peer == self.inner.shared.local {
            call::send_local(&self.inner.shared, request);
            return Ok(());
        }
        self.inner.shared.with(|engine, now| engine.call(peer, request, now)).map(|_| ())
    }

    /// Runs a future in the background until it completes or the endpoint closes: as a task of the endpoint's runtime, or on the
    /// driving thread. It is polled once before this returns.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Without its type, all callers share one instance of the code that runs it.
        let mut work: driver_slot::BackgroundFuture = Box::pin(work);
        // A no-op waker is enough: if the future is pending, the next poll registers a real one.
        if work.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_pending() {
            self.inner.shared.spawn(work);
        }
    }

    /// Calls whichever cluster member listens at an address, over temporary links. For a joining node, which knows no node ids
    /// yet.
    ///
    /// # Errors
    /// As [`Endpoint::call`].
    pub async fn call_address(
        &self,
        address: SocketAddr,
        service: ServiceId,
        priority: Priority,
        request: Message,
        deadline: Duration,
    ) -> Result<Message, Error> {
        let request = call::request(service, priority, request, deadline, false)?;
        let shared = &self.inner.shared;
        let stranger = call::AnonymousPeer::new(shared, address);
        CallFuture::begin(shared, |engine, now| engine.call_remote(stranger.index(), request, now))?.await
    }

    /// Subscribes to link events. A subscriber whose receiver reports lag should resynchronise from [`Endpoint::status`].
    pub fn links(&self) -> broadcast::Receiver<LinkEvent> {
        self.inner.shared.events.subscribe()
    }

    /// The RDMA ports in use, the reasons for any fallback to TCP, and the one-sided byte counters.
    pub fn rdma_status(&self) -> RdmaStatus {
        self.inner.shared.with(|engine, _| engine.rdma_status())
    }

    /// The count of work requests, and the ports with a lossy traffic class.
    #[doc(hidden)]
    pub fn rdma_details(&self) -> crate::rdma::RdmaDetails {
        self.inner.shared.with(|engine, _| engine.rdma_details())
    }

    /// A snapshot of peers, links and counters, for operators.
    pub fn status(&self) -> Status {
        let shards = self.inner.shared.shards.iter();
        let accepted: usize = shards.map(|shard| shard.state.with(|engine, _| engine.report_links())).sum();
        let status = self.inner.shared.with(|engine, _| engine.status());
        Status { accepted: status.accepted + accepted, ..status }
    }

    /// Allocates a region of `length` bytes to which peers can be granted access.
    ///
    /// # Errors
    /// [`Error::NoMemory`].
    pub fn register(&self, length: usize) -> Result<Region, Error> {
        Region::new(self.inner.shared.clone(), length)
    }

    /// Closes the endpoint: calls fail with [`Error::Closed`] and running requests are dropped. On return none of its tasks or
    /// sockets is left.
    pub async fn close(&self) {
        self.inner.shared.shut_down();
        self.inner.shared.closed().await;
        for shard in &self.inner.shared.shards {
            shard.state.closed().await;
        }
        for reaper in self.inner.shared.with(|engine, _| engine.reapers()) {
            reaper.flush().await;
        }
        // Remove the services only after the links have closed, so that no peer gets `NoService` during shutdown.
        self.inner.shared.services.clear();
    }
}

impl Endpoint {
    fn shared(&self) -> &Arc<EndpointState> {
        &self.inner.shared
    }
}
