//! An endpoint's RDMA adapters, one for each rail that has one, and the queue pairs being set up on them.
//!
//! `hotplug.rs` opens the adapters. `fallback.rs` handles peers that RDMA does not reach.
//!
//! Invariant: a pending queue pair belongs to a connection setup, and is destroyed with it.

use super::links::{LinkEntry, Links};
use super::outbound::PathAddress;
use super::setups::{ConnectionSetup, HandshakeResult, SetupError, SetupPhase};
use super::{Engine, ShardCommand, TimerEvent};
use crate::RdmaStatus;
use crate::provider::Provider;
use crate::reactor::{Reactor, Token};
use crate::region::{Memory, RailMemoryKey, RemoteKey, Rights};
use crate::session::{Lane, LinkId};
use crate::setup::{AcceptResult, OpenRequest, QueuePairParams, Security};
use crate::verbs::{Adapter, PendingConnection, VerbsLink};
use base::time::Time;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// How long a device may go without completing any outstanding operation. Its last retransmission comes earlier than this.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);

/// The devices of an endpoint.
#[derive(Default)]
pub struct Devices {
    pub rails: Vec<RdmaRail>,
    /// The counters of the rails that were removed.
    removed: RdmaStatus,
    /// Queue pairs being connected, by setup number.
    pending: BTreeMap<u64, PendingConnection>,
    /// True while the timer that detects stuck RDMA operations is set.
    watched: bool,
    /// The reasons why some listening addresses have no RDMA port.
    pub problems: Vec<String>,
}

/// An adapter that is in use.
#[derive(Clone)]
pub struct RdmaRail {
    /// The rail number used in device keys.
    pub number: u8,
    pub token: Token,
    pub adapter: Arc<Adapter>,
}

impl Devices {
    /// The RDMA status of the local adapters, without the per-peer fallbacks.
    pub fn status(&self) -> RdmaStatus {
        let mut status = RdmaStatus { problems: self.problems.clone(), ..self.removed.clone() };
        self.rails.iter().for_each(|rail| rail.adapter.report(&mut status));
        status
    }

    /// The rail with this address.
    pub fn at(&self, ip: IpAddr) -> Option<&RdmaRail> {
        self.rails.iter().find(|rail| rail.adapter.ip() == ip.to_canonical())
    }

    /// Removes a rail, and keeps its byte counters.
    pub fn remove(&mut self, number: u8) -> Option<RdmaRail> {
        let rail = self.rails.remove(self.rails.iter().position(|rail| rail.number == number)?);
        rail.adapter.report(&mut self.removed);
        self.removed.ports.clear();
        self.removed.problems.clear();
        Some(rail)
    }

    /// True if this IP address has an RDMA port that is up.
    pub fn is_active(&self, ip: IpAddr) -> bool {
        self.at(ip).is_some_and(|rail| rail.adapter.is_active())
    }

    /// True if `adapter` should be taken into use: its IP address has no adapter yet, or the current one is down and `adapter` is
    /// up.
    pub fn is_improved_by(&self, adapter: &Adapter) -> bool {
        !self.has(adapter.ip()) || adapter.is_active() && !self.is_active(adapter.ip())
    }

    /// True if a device has this address.
    pub fn has(&self, ip: IpAddr) -> bool {
        self.at(ip).is_some()
    }

    /// The local address to connect to `ip` from: that of the rail with the longest common prefix, and so in the same network.
    pub fn source_ip_for(&self, ip: IpAddr) -> Option<IpAddr> {
        let ip = ip.to_canonical();
        let same =
            self.rails.iter().map(|rail| rail.adapter.ip()).filter(|ours| ours.is_ipv4() == ip.is_ipv4());
        same.max_by_key(|ours| common_bits(*ours, ip))
    }

    /// The source address for an RDMA connection; `None` for other providers, where the kernel chooses.
    ///
    /// # Errors
    /// There is no device any more.
    pub fn source(&self, place: &PathAddress, provider: Provider) -> io::Result<Option<IpAddr>> {
        match place {
            PathAddress::Inet(to) if provider == Provider::Verbs => self
                .source_ip_for(to.ip())
                .map(Some)
                .ok_or_else(|| io::Error::other("there is no RDMA device")),
            _ => Ok(None),
        }
    }

    /// Registers a region for remote access on each adapter, and adds the device keys to `key`.
    pub fn expose(&self, key: &mut RemoteKey, memory: &Arc<Memory>) {
        for RdmaRail { number, adapter, .. } in &self.rails {
            match adapter.expose(memory, key.length, key.rights) {
                // A key holds a limited number of rkeys. On further rails, transfers use frames instead of RDMA operations.
                Ok(at) => drop(key.add_device(RailMemoryKey { rail: *number, at })),
                Err(error) => tracing::debug!(%error, "a region falls back from RDMA to message transfers"),
            }
        }
    }

    /// Registers memory with every adapter, for peers with these rights or else for local use. False if there is no
    /// adapter, or one has failed.
    pub fn register(&self, memory: &Arc<Memory>, length: usize, remote: Option<Rights>) -> bool {
        let register = |RdmaRail { adapter, .. }: &RdmaRail| match remote {
            Some(rights) => adapter.expose(memory, length as u64, rights).is_ok(),
            None => adapter.local_registration(memory).is_ok(),
        };
        !self.rails.is_empty() && self.rails.iter().all(register)
    }

    /// The error of a connection setup whose RDMA test packet was not acknowledged in time.
    pub fn path_timed_out(&self, setup: u64) -> io::Error {
        match self.pending.get(&setup) {
            Some(pending) => io::Error::new(io::ErrorKind::TimedOut, pending.unreachable("timed out")),
            None => io::ErrorKind::TimedOut.into(),
        }
    }

    /// Destroys a setup's pending queue pair.
    pub fn end(&mut self, setup: u64, reactor: &mut Reactor) {
        if let Some(pending) = self.pending.remove(&setup) {
            // Ignore the error: the pending connection may never have been registered with the reactor.
            let _ = reactor.forget(&pending);
        }
    }
}

/// The length in bits of two addresses' common prefix.
fn common_bits(ours: IpAddr, theirs: IpAddr) -> u32 {
    match (ours, theirs) {
        (IpAddr::V4(ours), IpAddr::V4(theirs)) => (ours.to_bits() ^ theirs.to_bits()).leading_zeros(),
        (IpAddr::V6(ours), IpAddr::V6(theirs)) => (ours.to_bits() ^ theirs.to_bits()).leading_zeros(),
        _ => 0,
    }
}

impl Engine {
    /// Handles the asynchronous events of this rail's device.
    pub(super) fn handle_device_events(&mut self, number: usize, now: Time) {
        let Some(rail) = self.devices.rails.iter().find(|rail| usize::from(rail.number) == number) else {
            return;
        };
        let (number, adapter) = (rail.number, rail.adapter.clone());
        match adapter.news() {
            Ok(events) if !adapter.device().is_gone() => {
                if events.up {
                    self.retry_rdma(now);
                }
                if events.failed {
                    self.check_verbs_links(now);
                }
                if events.failed && !adapter.is_active() {
                    self.restart_search(now);
                }
            }
            _ => {
                let problem = format!("RDMA port {} has failed or is gone", adapter.port());
                tracing::error!("{problem}; using TCP until it is back");
                self.devices.problems.push(problem);
                self.remove_rail(number, now);
                self.restart_search(now);
            }
        }
    }

    /// Polls every RDMA link, so that it notices a failed queue pair.
    pub(super) fn check_verbs_links(&mut self, now: Time) {
        self.deferred.for_shards.extend((0..self.routes.shards).map(ShardCommand::CheckDevices));
        for id in self.links.carried_by(Provider::Verbs) {
            self.receive(id, now);
        }
    }

    /// Starts the timer that detects stuck RDMA operations, so that they end even if the device never completes them.
    pub(super) fn start_stall_timer(&mut self, now: Time) {
        if !std::mem::replace(&mut self.devices.watched, true) {
            self.timers.set(now + STALL_TIMEOUT, TimerEvent::StallCheck);
        }
    }

    /// Closes links whose operations make no progress (Soft-RoCE occasionally hangs after a key was invalidated).
    pub(super) fn close_stalled_links(&mut self, now: Time) {
        let links = self.links.carried_by(Provider::Verbs);
        self.devices.watched = false;
        for id in &links {
            match self.links.is_stalled(*id) {
                None => {}
                Some(false) => self.start_stall_timer(now),
                Some(true) => {
                    let silent = io::Error::new(io::ErrorKind::TimedOut, "the RDMA device does not answer");
                    self.link_lost(*id, &silent.into(), now);
                }
            }
        }
    }

    /// Dialling end: the parameters of the local queue pair, created on first use. `None` if the setup is not for RDMA.
    pub(super) fn offer_queue_pair(
        &mut self,
        setup: &ConnectionSetup,
        open: &OpenRequest,
    ) -> Result<Option<QueuePairParams>, SetupError> {
        if open.provider != super::handshake::provider_number(Provider::Verbs) {
            return Ok(None);
        }
        if !self.devices.pending.contains_key(&setup.number) {
            let pending = self.create_queue_pair(setup, open)?;
            self.devices.pending.insert(setup.number, pending);
        }
        Ok(self.devices.pending.get(&setup.number).map(PendingConnection::terms))
    }

    /// Accepting end: creates a queue pair, connects it to the peer's, and returns its parameters.
    pub(super) fn accept_queue_pair(
        &mut self,
        setup: &ConnectionSetup,
        opened: &AcceptResult,
    ) -> Result<QueuePairParams, io::Error> {
        let open = &opened.open;
        let theirs =
            open.queue_pair.as_ref().ok_or(io::Error::other("there is no queue pair to connect to"))?;
        let mut pending = self.create_queue_pair(setup, open)?;
        if open.encrypted || self.security == Security::Encrypted {
            pending.encrypt(theirs, &opened.keys).map_err(io::Error::other)?;
        }
        pending.connect(theirs).map_err(io::Error::other)?;
        let terms = pending.terms();
        self.devices.pending.insert(setup.number, pending);
        Ok(terms)
    }

    fn create_queue_pair(
        &self,
        setup: &ConnectionSetup,
        open: &OpenRequest,
    ) -> io::Result<PendingConnection> {
        let stream = setup.stream.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let local = SocketAddr::try_from(rustix::net::getsockname(stream)?)?;
        let rail = self
            .devices
            .at(local.ip())
            .ok_or_else(|| io::Error::other(format!("no RDMA device has the address {}", local.ip())))?;
        let lane = if open.lane == 0 { Lane::Urgent } else { Lane::Bulk };
        PendingConnection::create(&rail.adapter, rail.number, lane, open.route().is_some())
            .map_err(io::Error::other)
    }

    /// True if this setup is for an RDMA link.
    pub(super) fn is_rdma_setup(&self, setup: &ConnectionSetup) -> bool {
        self.devices.pending.contains_key(&setup.number)
    }

    /// After authentication, the accepting end starts its link; the dialling end tests the RDMA path first.
    pub(super) fn start_rdma_link(
        &mut self,
        mut setup: ConnectionSetup,
        authenticated: HandshakeResult,
        now: Time,
    ) {
        let Some(pending) = self.devices.pending.get_mut(&setup.number) else { return };
        let HandshakeResult::Dialled(dialled) = &authenticated else {
            return self.finish_rdma_link(setup, authenticated, now);
        };
        let Some(theirs) = &dialled.welcome.queue_pair else {
            let why = "the other end has no queue pair for it".to_owned();
            return self.setup_failed(setup, SetupError::Unsupported(why), now);
        };
        let protected =
            if dialled.welcome.encrypted { pending.encrypt(theirs, &dialled.keys) } else { Ok(()) };
        let connected = protected.and_then(|()| pending.connect(theirs));
        let trying = connected.and_then(|()| pending.try_path()).map_err(io::Error::other);
        let trying = trying.and_then(|()| self.reactor.watch_level(&*pending, setup.token));
        match trying {
            Ok(()) => {
                setup.phase = SetupPhase::PathTest(Box::new(authenticated));
                self.poll_path_test(setup, now);
            }
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }

    /// Checks whether the path test has completed, and starts the link if so.
    pub(super) fn poll_path_test(&mut self, mut setup: ConnectionSetup, now: Time) {
        let Some(pending) = self.devices.pending.get_mut(&setup.number) else { return };
        let through = setup.receive().and_then(|()| pending.is_through().map_err(io::Error::other));
        match through {
            Ok(_) if setup.ended => {
                self.setup_failed(setup, io::Error::from(io::ErrorKind::ConnectionReset).into(), now);
            }
            Ok(false) => self.setups.insert(setup),
            Ok(true) => {
                // `start_rdma_link` registered the connection's descriptor with the reactor. The new link registers it again.
                let _ = self.reactor.forget(&*pending);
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
        let (Some(stream), Some(pending)) = (setup.stream.take(), self.devices.pending.remove(&setup.number))
        else {
            return;
        };
        let lane = super::link_start::lane_of(&mut self.outbound, &setup, &authenticated);
        let link = self
            .reactor
            .forget(&stream)
            .and_then(|()| crate::tcp::tune(&stream, self.limits.silence))
            .and_then(|()| VerbsLink::new(pending, stream, setup.token, &mut self.reactor));
        match link {
            Ok(link) => self.add_link(setup, Box::new(link), authenticated, lane, now),
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }
}

impl Links {
    /// The links of this provider.
    pub fn carried_by(&self, provider: Provider) -> Vec<LinkId> {
        let predicate = |linked: &LinkEntry| linked.link().is_some_and(|link| link.provider() == provider);
        self.links.iter().filter(|(_, linked)| predicate(linked)).map(|(at, _)| LinkId(at as u32)).collect()
    }

    /// Whether an RDMA link's operations are stuck; `None` if it has none outstanding.
    pub fn is_stalled(&mut self, id: LinkId) -> Option<bool> {
        let device = self.links.get_mut(id.0 as usize)?.link.as_mut()?.one_sided()?;
        device.is_busy().then(|| device.is_stuck())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rail_in_the_same_network_has_most_bits_in_common() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(common_bits(ip("10.77.0.1"), ip("10.77.0.2")), 30);
        assert!(common_bits(ip("10.78.0.1"), ip("10.77.0.2")) < 16);
        assert_eq!(common_bits(ip("fe80::1"), ip("fe80::1")), 128);
        assert_eq!(common_bits(ip("fe80::1"), ip("10.0.0.1")), 0);
    }
}
