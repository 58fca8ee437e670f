//! Turns an authenticated connection into a link, and applies the limits and addresses in the peer's `OpenReply` message.

use super::calls::CallKind;
use super::links::LinkOwner;
use super::outbound::{LaneState, OutboundPeer, PathAddress, PeerPath};
use super::setups::{ConnectionSetup, HandshakeResult, SetupError, SetupOrigin, SetupPhase};
use super::submit::target;
use super::{Engine, TokenOwner};
use crate::provider::{Link, Provider};
use crate::session::{FlowControlLimits, Lane, LinkId};
use crate::setup::{DialResult, OpenReply, Security};
use crate::shm;
use crate::tcp::{Protection, TcpLink, tune};
use crate::{Error, Refusal};
use base::time::Time;
use rustix::net::AddressFamily;
use slab::Slab;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Maximum of paths to one peer.
const PATHS_MAX: usize = 16;

impl Engine {
    /// Starts the link of an authenticated connection.
    pub(super) fn start_link(
        &mut self,
        mut setup: ConnectionSetup,
        authenticated: HandshakeResult,
        now: Time,
    ) {
        if let Err(error) = self.check_peer(&setup, &authenticated) {
            return self.setup_failed(setup, error, now);
        }
        if self.rdma_setups.has(setup.number) {
            return self.start_rdma_link(setup, authenticated, now);
        }
        let Some(stream) = setup.stream.take() else { return };
        // From here on the link, or the shared memory setup, registers the socket itself.
        if let Err(error) = self.reactor.forget(&stream) {
            return self.setup_failed(setup, error.into(), now);
        }
        let lane = lane_of(&mut self.outbound, &setup, &authenticated);
        if is_local(&stream) {
            let end = match &authenticated {
                HandshakeResult::Dialled(_) => shm::SetupRole::Dialled { ring_bytes: ring_bytes(lane) },
                HandshakeResult::Accepted(..) => shm::SetupRole::Accepted,
            };
            match shm::ShmSetup::start(stream, end, setup.token, &mut self.reactor) {
                Ok(passing) => setup.phase = SetupPhase::ShmSetup(Box::new(passing), Box::new(authenticated)),
                Err(error) => return self.setup_failed(setup, error.into(), now),
            }
            let number = setup.number;
            self.setups.insert(setup);
            return self.step_setup(number, now);
        }
        if let Err(error) = tune(&stream, self.limits.silence) {
            return self.setup_failed(setup, error.into(), now);
        }
        let (keys, encrypted) = match &authenticated {
            HandshakeResult::Dialled(dialled) => (&dialled.keys, dialled.welcome.encrypted),
            HandshakeResult::Accepted(opened, _) => {
                (&opened.keys, opened.open.encrypted || self.security == Security::Encrypted)
            }
        };
        let protection = if encrypted {
            Protection::Sealed { send: keys.send, receive: keys.receive }
        } else {
            Protection::Plain
        };
        let early = std::mem::take(&mut setup.input);
        match TcpLink::new(stream, setup.token, &mut self.reactor, protection, early) {
            Ok(link) => self.add_link(setup, Box::new(link), authenticated, lane, now),
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }

    /// Advances the exchange of shared memory descriptors.
    pub(super) fn step_shm_setup(&mut self, mut setup: ConnectionSetup, now: Time) {
        let phase = std::mem::replace(&mut setup.phase, SetupPhase::Connecting);
        let SetupPhase::ShmSetup(passing, authenticated) = phase else { return };
        match passing.advance(&mut self.reactor) {
            Ok(shm::SetupStep::Waiting(passing)) => {
                setup.phase = SetupPhase::ShmSetup(Box::new(passing), authenticated);
                self.setups.insert(setup);
            }
            Ok(shm::SetupStep::Linked(link)) => {
                let lane = lane_of(&mut self.outbound, &setup, &authenticated);
                self.add_link(setup, link, *authenticated, lane, now);
            }
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }

    /// Rejects the wrong peer, missing encryption, or an `OpenReply` message that refuses the link.
    pub(super) fn check_peer(
        &mut self,
        setup: &ConnectionSetup,
        authenticated: &HandshakeResult,
    ) -> Result<(), SetupError> {
        let (HandshakeResult::Dialled(dialled), SetupOrigin::Outbound { remote }) =
            (authenticated, &setup.origin)
        else {
            return Ok(());
        };
        let Some(remote) = self.outbound.get_mut(*remote) else {
            return Err(io::Error::other("the connection is no longer needed").into());
        };
        if remote.peer.is_some_and(|peer| peer != dialled.peer) {
            return Err(Refusal::WrongPeer.into());
        }
        if self.security == Security::Encrypted && !dialled.welcome.encrypted {
            return Err(Refusal::Garbage.into());
        }
        if !dialled.welcome.refused.is_empty() {
            return Err(SetupError::Unsupported(dialled.welcome.refused.clone()));
        }
        Ok(())
    }

    pub(super) fn add_link(
        &mut self,
        setup: ConnectionSetup,
        link: Box<dyn Link>,
        authenticated: HandshakeResult,
        lane: Lane,
        now: Time,
    ) {
        let side = match (&authenticated, &setup.origin) {
            (HandshakeResult::Accepted(_, inbound), _) => LinkOwner::Inbound(*inbound),
            (HandshakeResult::Dialled(_), SetupOrigin::Outbound { remote }) => LinkOwner::Outbound(*remote),
            (HandshakeResult::Dialled(_), SetupOrigin::Inbound { .. }) => return,
        };
        let id = self.links.insert(link, side, lane, setup.token);
        self.entries[setup.token.0 as usize] = TokenOwner::Link(id);
        match authenticated {
            HandshakeResult::Accepted(_, inbound) => self.add_inbound_link(inbound, id),
            HandshakeResult::Dialled(dialled) => {
                let LinkOwner::Outbound(at) = side else { return };
                let remote = &mut self.outbound[at];
                remote.links.push(id);
                let mut former = None;
                let served = remote.path_of_setup(setup.number);
                if let Some((path, lane)) = served {
                    let way = &mut remote.paths[path];
                    if let LaneState::Up(link) =
                        std::mem::replace(&mut way.lanes[lane as usize], LaneState::Up(id))
                    {
                        former = Some(link);
                    }
                    way.renewals[lane as usize] = None;
                    (way.backoff, way.no_listener) = (self.limits.reconnect_min, false);
                    remote.clear_fallback(path);
                }
                self.apply_welcome(at, id, &dialled, now);
                if let Some(former) = former {
                    self.retire(at, former);
                }
                if let Some((way, lane)) = served {
                    self.prune_paths(at, way, lane, now);
                }
            }
        }
    }

    /// Applies the peer's `OpenReply` message on a new outbound link: session incarnation, slots, credit and further paths.
    fn apply_welcome(&mut self, at: usize, id: LinkId, dialled: &DialResult, now: Time) {
        let OpenReply { resumed, life: incarnation, slots, window_kib, host, shm, rails, .. } =
            &dialled.welcome;
        let remote = &mut self.outbound[at];
        remote.version = dialled.version;
        remote.routes_max = dialled.welcome.routes_max();
        // Detect a peer restart. `OpenReply` messages may arrive out of order, so the incarnation is more reliable than the `resumed` flag.
        let other = if *incarnation == 0 { !resumed } else { *incarnation != remote.incarnation };
        remote.incarnation = *incarnation;
        if remote.caller.is_granted() && other {
            self.peer_restarted(at, id, *resumed, now);
            if *resumed {
                return;
            }
        }
        let remote = &mut self.outbound[at];
        remote.caller.speak(dialled.version);
        remote.caller.grant(&grants(slots, window_kib));
        let mut paths: Vec<PeerPath> = Vec::new();
        if self.providers.contains(&Provider::Shm) && !shm.is_empty() && *host == self.host {
            paths.push(PeerPath::new(Provider::Shm, PathAddress::Unix(shm.into()), &self.limits));
        }
        for rail in rails {
            let Ok(address) = rail.address.parse::<SocketAddr>() else { continue };
            if rail.verbs && self.devices.source_ip_for(address.ip()).is_some() {
                paths.push(PeerPath::new(Provider::Verbs, PathAddress::Inet(address), &self.limits));
            }
            paths.push(PeerPath::new(Provider::Tcp, PathAddress::Inet(address), &self.limits));
        }
        for path in paths {
            if remote.peer.is_some()
                && remote.route.is_none()
                && remote.paths.len() < PATHS_MAX
                && !remote
                    .paths
                    .iter()
                    .any(|known| known.address == path.address && known.provider == path.provider)
            {
                remote.paths.push(path);
            }
        }
        remote.choose_primary_links();
        for primary in remote.primary.into_iter().flatten() {
            self.links.mark_dirty(primary);
        }
        self.mark_active_links(at, Lane::Bulk);
        self.publish_link_event(at);
        // Dial again: the peer may have advertised a better path.
        for lane in [Lane::Urgent, Lane::Bulk] {
            let remote = &self.outbound[at];
            if remote.best_up(lane).is_some() || self.needs_lane(at, lane) {
                self.dial_lane(at, lane, false, now);
            }
        }
    }

    /// Handles a peer restart: calls already sent fail, as their outcome is unknown. If the new incarnation already knows the session id, a new id is
    /// used: the peer may hold calls that this end forgot after a late `OpenReply` message from an older incarnation.
    fn peer_restarted(&mut self, at: usize, id: LinkId, resumed: bool, now: Time) {
        let target = target(&self.outbound[at]);
        let source = Arc::new(io::Error::new(io::ErrorKind::ConnectionReset, "the peer restarted"));
        let error = Error::Unreachable { target, source };
        self.end_routes(at, &error);
        for (ticket, info) in self.calls.to_peer(at) {
            if info.kind == CallKind::Transfer || self.outbound[at].caller.sent(ticket) {
                self.calls.complete(ticket, Err(error.clone()), &mut self.deferred.wakes);
            }
        }
        let remote = &mut self.outbound[at];
        let (unsent, session) = (remote.caller.take_unsent(), remote.session);
        self.new_session(at);
        let remote = &mut self.outbound[at];
        if !resumed {
            remote.session = session;
        }
        for request in unsent.into_iter().rev() {
            remote.overflow.push_front(request);
        }
        remote.refill();
        // Frames on links to the old incarnation refer to the old calls.
        let former: Vec<LinkId> =
            remote.links.iter().copied().filter(|link| resumed || *link != id).collect();
        for link in former {
            self.link_lost(
                link,
                &io::Error::other("the link belongs to an earlier incarnation of the peer").into(),
                now,
            );
        }
    }
}

pub(super) fn lane_of(
    remotes: &mut Slab<OutboundPeer>,
    setup: &ConnectionSetup,
    authenticated: &HandshakeResult,
) -> Lane {
    let number = match (authenticated, &setup.origin) {
        (HandshakeResult::Accepted(opened, _), _) => opened.open.lane,
        (_, SetupOrigin::Outbound { remote }) => {
            let path = remotes.get_mut(*remote).and_then(|remote| remote.path_of_setup(setup.number));
            path.map_or(0, |(_, lane)| lane as u32)
        }
        _ => 0,
    };
    if number == 0 { Lane::Urgent } else { Lane::Bulk }
}

fn ring_bytes(lane: Lane) -> usize {
    match lane {
        Lane::Urgent => shm::URGENT_RING_BYTES,
        Lane::Bulk => shm::BULK_RING_BYTES,
    }
}

fn grants(slots: &[u32], window_kib: &[u32]) -> FlowControlLimits {
    let mut grants = FlowControlLimits { slots: [0; 4], window_kib: [0; 4] };
    for (ours, theirs) in grants.slots.iter_mut().zip(slots) {
        *ours = u16::try_from(*theirs).unwrap_or(u16::MAX);
    }
    for (ours, theirs) in grants.window_kib.iter_mut().zip(window_kib) {
        *ours = *theirs;
    }
    grants
}

fn is_local(stream: &OwnedFd) -> bool {
    rustix::net::sockopt::socket_domain(stream).is_ok_and(|domain| domain == AddressFamily::UNIX)
}
