//! Spreads an endpoint's bulk data over its shards. This is plumbing, and no part of the crate's API.

use super::call::{self, CallFuture};
use super::shared::{Clock, DriverKind, EndpointState};
use super::{Endpoint, EndpointInner, driver_slot, driver_task};
use crate::engine::{Engine, ShardCommand, Transfer};
use crate::{Config, Error, Message, Peer, Priority, RdmaSettings, ServiceId, Span};
use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_setaffinity};
use std::sync::Arc;
use std::time::Duration;

/// For fewer bytes, the hand-off to another thread costs as much as the work.
const SPREAD_BYTES_MIN: usize = 64 << 10;

/// The threads that carry an endpoint's bulk data.
#[derive(Clone, Debug, Default)]
pub struct IoThreads {
    /// With fewer than two, the endpoint's own task does that work.
    pub count: usize,
    /// The processors that they run on; `None` for all.
    pub cpus: Option<CpuSet>,
}

/// A further engine, whose thread starts with its first link.
pub struct Shard {
    pub state: Arc<EndpointState>,
    cpus: Option<CpuSet>,
    is_driven: Mutex<bool>,
}

impl Shard {
    pub fn new(state: Arc<EndpointState>, cpus: Option<CpuSet>) -> Shard {
        let is_driven = Mutex::new(!matches!(state.driver_kind, DriverKind::OwnThread(_)));
        Shard { state, cpus, is_driven }
    }

    /// Without a thread, the shard takes no link, and the main engine carries the data.
    pub fn obey(&self, command: ShardCommand) {
        let adds_link = matches!(command, ShardCommand::Open { .. } | ShardCommand::Adopt(..));
        if !adds_link || self.start(command.shard()) {
            self.state.with(|engine, now| engine.obey(command, now));
            // The command may have polled links, whose wake-ups only the driver enables again.
            self.state.wake_driver();
        }
    }

    fn start(&self, index: usize) -> bool {
        let mut is_driven = self.is_driven.lock();
        if !*is_driven {
            let (state, cpus, closing) = (self.state.clone(), self.cpus, self.state.closing());
            let thread = std::thread::Builder::new().name(format!("ssi-io-{index}")).spawn(move || {
                if let Some(Err(error)) = cpus.map(|cpus| sched_setaffinity(None, &cpus)) {
                    tracing::warn!(%error, "an I/O thread cannot be bound to its processors");
                }
                driver_slot::drive_until_closed(&state);
                // `Endpoint::close` waits for the receiver.
                drop((state, closing));
            });
            *is_driven =
                thread.inspect_err(|error| tracing::warn!(%error, "cannot start an I/O thread")).is_ok();
        }
        *is_driven
    }
}

impl Endpoint {
    /// As [`Endpoint::bind_with_rdma`], with threads for bulk data.
    ///
    /// # Errors
    /// [`Error::Listen`].
    #[doc(hidden)]
    pub fn bind_with_threads(
        config: Config,
        rdma: &RdmaSettings,
        threads: &IoThreads,
    ) -> Result<Endpoint, Error> {
        let (runtime, engine) = (tokio::runtime::Handle::current(), Engine::new(config, rdma)?);
        let shared =
            EndpointState::from_engine(engine, DriverKind::ByTask(runtime.clone()), Clock::Real, threads)?;
        runtime.spawn(driver_task::drive(shared.clone()));
        Ok(Endpoint { inner: Arc::new(EndpointInner { shared }) })
    }

    /// How many threads can carry bulk data at once.
    #[doc(hidden)]
    pub fn io_threads(&self) -> usize {
        self.shared().shards.len().max(1)
    }

    /// As [`Endpoint::call`] with [`Priority::Data`], but in no order with any other call, so that any I/O thread can
    /// carry it. After an error it may still start, later than calls that are made afterwards. `bytes` is the expected
    /// size of the request and its reply.
    ///
    /// # Errors
    /// As [`Endpoint::call`].
    #[doc(hidden)]
    pub async fn call_unordered(
        &self,
        peer: Peer,
        service: ServiceId,
        request: Message,
        bytes: usize,
        deadline: Duration,
    ) -> Result<Message, Error> {
        let main = self.shared();
        let spreads = main.spreads(bytes) && peer != main.local;
        let Some(lease) =
            spreads.then(|| main.with(|engine, now| engine.route_call(peer, bytes, now))).flatten()
        else {
            return self.call(peer, service, Priority::Data, request, deadline).await;
        };
        let request = call::request(service, Priority::Data, request, deadline, false)?;
        let shard = &main.shards[lease.route.shard].state;
        CallFuture::begin(shard, |engine, now| engine.call_remote(lease.remote()?, request, now))?.await
    }
}

impl EndpointState {
    fn spreads(&self, bytes: usize) -> bool {
        !self.shards.is_empty() && bytes >= SPREAD_BYTES_MIN
    }

    /// The main engine, and then the shards.
    pub fn engines(self: &Arc<Self>) -> impl Iterator<Item = &Arc<EndpointState>> {
        std::iter::once(self).chain(self.shards.iter().map(|shard| &shard.state))
    }

    /// Carries out a transfer with the outbound peer that `remote` finds in the main engine.
    pub async fn transfer(
        self: &Arc<Self>,
        remote: impl Fn(&mut Engine) -> usize,
        transfer: Transfer,
    ) -> Result<(), Error> {
        let bytes = transfer.pieces.iter().map(Span::length).sum();
        let route = |engine: &mut Engine, now| {
            let at = remote(engine);
            engine.route(at, bytes, now)
        };
        // The tasks that wait for arrivals are known only to the peer's main engine.
        let lease = (self.spreads(bytes) && !transfer.notify).then(|| self.with(route)).flatten();
        let begun = match &lease {
            None => CallFuture::begin(self, |engine, now| {
                let at = remote(engine);
                engine.transfer_remote(at, transfer, now)
            }),
            Some(lease) => CallFuture::begin(&self.shards[lease.route.shard].state, |engine, now| {
                engine.transfer_remote(lease.remote()?, transfer, now)
            }),
        };
        begun?.await.map(drop)
    }
}
