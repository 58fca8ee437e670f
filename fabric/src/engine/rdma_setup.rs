//! The queue pairs of connection setups, from their creation until they are links.
//!
//! An adapter's worker creates and connects them. Meanwhile the setup waits, as it does for its socket.
//!
//! Invariant: a pending queue pair belongs to a connection setup, and is destroyed after it.

use super::Engine;
use super::setups::{ConnectionSetup, HandshakeResult, SetupError, SetupPhase};
use crate::reactor::Reactor;
use crate::session::Lane;
use crate::setup::{AcceptResult, DialResult, OpenRequest, QueuePairParams, Security};
use crate::verbs::{self, Adapter, DropLater, Job, PendingConnection, VerbsLink};
use base::time::Time;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

pub(super) const SLOW_DEVICE: &str = "the RDMA device has not prepared a queue pair in time";

type Built = Result<DropLater<PendingConnection>, verbs::Error>;

/// The queue pairs of an engine's setups, by setup number. Each is in one of the two maps.
#[derive(Default)]
pub struct RdmaSetups {
    with_worker: BTreeMap<u64, Job<Built>>,
    ready: BTreeMap<u64, DropLater<PendingConnection>>,
}

impl RdmaSetups {
    /// True if this setup is for an RDMA link.
    pub fn has(&self, setup: u64) -> bool {
        self.with_worker.contains_key(&setup) || self.ready.contains_key(&setup)
    }

    /// A setup's queue pair; `None` while the worker has it.
    fn poll(
        &mut self,
        setup: &ConnectionSetup,
        reactor: &mut Reactor,
    ) -> io::Result<Option<&mut PendingConnection>> {
        if let Some(built) = self.with_worker.get(&setup.number).and_then(Job::take) {
            self.remove(setup.number, reactor);
            let pending = built.map_err(io::Error::other)?;
            reactor.watch_level(&*pending, setup.token)?;
            self.ready.insert(setup.number, pending);
        }
        Ok(self.ready.get_mut(&setup.number).map(|pending| &mut **pending))
    }

    /// Abandons the work for a setup, and returns its queue pair if that is ready.
    pub fn remove(&mut self, setup: u64, reactor: &mut Reactor) -> Option<DropLater<PendingConnection>> {
        // Deregistering cannot fail: everything in the maps is registered.
        let _ = self.with_worker.remove(&setup).map(|job| reactor.forget(&job));
        self.ready.remove(&setup).inspect(|pending| drop(reactor.forget(&**pending)))
    }

    /// The error of a connection setup whose RDMA test packet was not acknowledged in time.
    pub fn path_timed_out(&self, setup: u64) -> io::Error {
        match self.ready.get(&setup) {
            Some(pending) => io::Error::new(io::ErrorKind::TimedOut, pending.unreachable("timed out")),
            None => io::Error::new(io::ErrorKind::TimedOut, SLOW_DEVICE),
        }
    }
}

impl Engine {
    /// Dialling end: the parameters of a new queue pair; `None` while it is being created.
    pub(super) fn offer_queue_pair(
        &mut self,
        setup: &ConnectionSetup,
        open: &OpenRequest,
    ) -> io::Result<Option<QueuePairParams>> {
        Ok(self.queue_pair(setup, open)?.map(|pending| pending.terms()))
    }

    /// Accepting end: the parameters of a queue pair that is connected to the peer's; `None` while it is being created.
    pub(super) fn accept_queue_pair(
        &mut self,
        setup: &ConnectionSetup,
        opened: &AcceptResult,
    ) -> io::Result<Option<QueuePairParams>> {
        let open = &opened.open;
        let theirs =
            open.queue_pair.as_ref().ok_or(io::Error::other("there is no queue pair to connect to"))?;
        let is_encrypted = open.encrypted || self.security == Security::Encrypted;
        let Some(pending) = self.queue_pair(setup, open)? else { return Ok(None) };
        if is_encrypted {
            pending.encrypt(theirs, &opened.keys).map_err(io::Error::other)?;
        }
        Ok(Some(pending.terms()))
    }

    /// The setup's queue pair. The first call has it created, and connected to the one that `open` names, if any.
    fn queue_pair(
        &mut self,
        setup: &ConnectionSetup,
        open: &OpenRequest,
    ) -> io::Result<Option<&mut PendingConnection>> {
        if !self.rdma_setups.has(setup.number) {
            let stream = setup.stream.as_ref().ok_or(io::ErrorKind::NotConnected)?;
            let local = SocketAddr::try_from(rustix::net::getsockname(stream)?)?.ip();
            let missing = || io::Error::other(format!("no RDMA device has the address {local}"));
            let rail = self.devices.at(local).ok_or_else(missing)?.clone();
            let lane = if open.lane == 0 { Lane::Urgent } else { Lane::Bulk };
            let (thread, silence) = (self.devices.thread, self.limits.silence);
            let (adapter, theirs) = (rail.adapter.clone(), open.queue_pair.clone());
            self.hand_to_worker(setup, &rail.adapter, move || {
                let mut pending = PendingConnection::create(&adapter, rail.number, lane, thread, silence)?;
                theirs.iter().try_for_each(|theirs| pending.connect(theirs))?;
                Ok(adapter.reaper.drop_later(pending))
            })?;
        }
        self.rdma_setups.poll(setup, &mut self.reactor)
    }

    fn hand_to_worker(
        &mut self,
        setup: &ConnectionSetup,
        adapter: &Adapter,
        work: impl FnOnce() -> Built + Send + 'static,
    ) -> io::Result<()> {
        let job = adapter.builder(self.main.is_some()).start(work)?;
        self.reactor.watch_level(&job, setup.token)?;
        self.rdma_setups.with_worker.insert(setup.number, job);
        Ok(())
    }

    /// After authentication, the accepting end starts its link; the dialling end tests the RDMA path first.
    pub(super) fn start_rdma_link(
        &mut self,
        mut setup: ConnectionSetup,
        authenticated: HandshakeResult,
        now: Time,
    ) {
        let HandshakeResult::Dialled(dialled) = &authenticated else {
            return self.finish_rdma_link(setup, authenticated, now);
        };
        match self.begin_path_test(&setup, dialled) {
            Ok(()) => {
                setup.phase = SetupPhase::PathTest(Box::new(authenticated));
                self.poll_path_test(setup, now);
            }
            Err(error) => self.setup_failed(setup, error, now),
        }
    }

    fn begin_path_test(&mut self, setup: &ConnectionSetup, dialled: &DialResult) -> Result<(), SetupError> {
        let ours = self.rdma_setups.remove(setup.number, &mut self.reactor);
        let (Some(mut pending), Some(theirs)) = (ours, dialled.welcome.queue_pair.clone()) else {
            return Err(SetupError::Unsupported("the other end has no queue pair for it".to_owned()));
        };
        if dialled.welcome.encrypted {
            pending.encrypt(&theirs, &dialled.keys).map_err(io::Error::other)?;
        }
        let adapter = pending.adapter.clone();
        Ok(self.hand_to_worker(setup, &adapter, move || {
            pending.connect(&theirs)?;
            pending.try_path()?;
            Ok(pending)
        })?)
    }

    /// Checks whether the path test has completed, and starts the link if so.
    pub(super) fn poll_path_test(&mut self, mut setup: ConnectionSetup, now: Time) {
        let through = setup.receive().and_then(|()| {
            let pending = self.rdma_setups.poll(&setup, &mut self.reactor)?;
            pending.map_or(Ok(false), PendingConnection::is_through).map_err(io::Error::other)
        });
        match through {
            Ok(_) if setup.ended => {
                self.setup_failed(setup, io::Error::from(io::ErrorKind::ConnectionReset).into(), now);
            }
            Ok(false) => self.setups.insert(setup),
            Ok(true) => {
                if let SetupPhase::PathTest(authenticated) =
                    std::mem::replace(&mut setup.phase, SetupPhase::Connecting)
                {
                    self.finish_rdma_link(setup, *authenticated, now);
                }
            }
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }

    fn finish_rdma_link(&mut self, mut setup: ConnectionSetup, authenticated: HandshakeResult, now: Time) {
        let (Some(stream), Some(pending)) =
            (setup.stream.take(), self.rdma_setups.remove(setup.number, &mut self.reactor))
        else {
            return;
        };
        let lane = super::link_start::lane_of(&mut self.outbound, &setup, &authenticated);
        let link = self
            .reactor
            .forget(&stream)
            .and_then(|()| crate::tcp::tune(&stream, self.limits.silence))
            .and_then(|()| VerbsLink::new(pending.into_inner(), stream, setup.token, &mut self.reactor));
        match link {
            Ok(link) => self.add_link(setup, Box::new(link), authenticated, lane, now),
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
        self.schedule_rdma_sweep(now);
    }
}
