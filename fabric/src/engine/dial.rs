//! Chooses which paths to an outbound peer to dial, and handles failed dials with backoff.

use super::outbound::{LaneState, OutboundPeer, PathAddress, PeerPath};
use super::setups::{ConnectionSetup, SetupError, SetupOrigin, SetupPhase};
use super::submit::target;
use super::{Engine, TimerEvent, TokenOwner};
use crate::provider::Provider;
use crate::session::Lane;
use crate::{CallTarget, Error, Refusal};
use base::time::Time;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

pub(super) const LANES: [Lane; 2] = [Lane::Urgent, Lane::Bulk];

impl Engine {
    /// Dials each lane (urgent or bulk) to the peer that is needed but has no link, on paths whose backoff has expired.
    pub(super) fn dial_wanted(&mut self, at: usize, now: Time) {
        for lane in LANES {
            if self.needs_lane(at, lane) || self.is_up(at, lane) {
                self.dial_lane(at, lane, false, now);
            }
        }
    }

    /// Handles the timer set by `schedule_redial`.
    pub(super) fn on_redial_timer(&mut self, at: usize, now: Time) {
        if let Some(remote) = self.outbound.get_mut(at) {
            remote.redial = remote.redial.filter(|time| *time > now);
        }
        self.dial_wanted(at, now);
    }

    /// True if this lane has a link and the peer is not down, so that failed paths are worth redialling.
    pub(super) fn is_up(&self, at: usize, lane: Lane) -> bool {
        let remote = self.outbound.get(at).filter(|remote| !remote.down && !self.closed);
        remote.is_some_and(|remote| remote.best_up(lane).is_some())
    }

    /// Sets the redial timer to the end of the earliest backoff. Ignores paths that rank below the one currently in use for this lane.
    fn schedule_redial(&mut self, at: usize, lane: Lane, now: Time) {
        let Some(remote) = self.outbound.get_mut(at) else { return };
        let best = remote.best_up(lane);
        let worth = |path: &&PeerPath| !path.unusable && best.is_none_or(|best| path.rank() <= best);
        let next = remote.paths.iter().filter(worth).filter_map(|path| match path.lanes[lane as usize] {
            // A path whose backoff has already expired is dialled once no better path is being set up.
            LaneState::Backoff(until) => Some(until).filter(|until| *until > now),
            _ => None,
        });
        let Some(next) = next.min() else { return };
        if remote.redial.is_none_or(|known| known > next) {
            remote.redial = Some(next);
            self.timers.set(next, TimerEvent::Dial(at));
        }
    }

    /// Dials the best paths that have no link in this lane; with `force` also those in backoff.
    pub(super) fn dial_lane(&mut self, at: usize, lane: Lane, force: bool, now: Time) {
        let backoff_expired = |path: &PeerPath| match path.lanes[lane as usize] {
            LaneState::Backoff(until) => force || until <= now,
            _ => true,
        };
        let remote = &self.outbound[at];
        let usable = |path: &&PeerPath| !path.unusable && backoff_expired(path);
        let Some(best) = remote.paths.iter().filter(usable).map(PeerPath::rank).min() else {
            return self.schedule_redial(at, lane, now);
        };
        for path in 0..self.outbound[at].paths.len() {
            let candidate = &self.outbound[at].paths[path];
            if candidate.rank() == best && !candidate.is_used(lane) && usable(&candidate) {
                self.dial(at, path, lane, now);
            }
            // The peer may have been removed: the last path's failure may have failed all its calls.
            if self.outbound.get(at).is_none_or(|remote| remote.paths.len() <= path) {
                return;
            }
        }
        self.schedule_redial(at, lane, now);
    }

    pub(super) fn dial(&mut self, at: usize, path: usize, lane: Lane, now: Time) {
        let number = self.setups.number();
        self.outbound[at].paths[path].lanes[lane as usize] = LaneState::Setup(number);
        self.queue_dial(at, number, now);
    }

    /// Opens the connection for the connection setup with this number, which must already be recorded in one of the peer's paths.
    pub(super) fn connect_setup(&mut self, at: usize, number: u64, now: Time) {
        let Some(remote) = self.outbound.get_mut(at) else { return };
        let Some((path, _)) = remote.path_of_setup(number) else { return };
        if remote.paths[path].provider == Provider::Sim {
            self.dial_simulated(at, number, now);
            return;
        }
        let (place, provider) = (&remote.paths[path].address, remote.paths[path].provider);
        let connected = self.devices.source(place, provider).and_then(|source| connect(place, source));
        let token = self.token(TokenOwner::Setup(number));
        let watched = connected.and_then(|stream| {
            self.reactor.watch(&stream, token)?;
            Ok(stream)
        });
        match watched {
            Ok(stream) => {
                self.setups.insert(ConnectionSetup {
                    number,
                    token,
                    stream: Some(stream),
                    deadline: now + self.limits.connect,
                    phase: SetupPhase::Connecting,
                    origin: SetupOrigin::Outbound { remote: at },
                    input: Vec::new(),
                    output: Vec::new(),
                    ended: false,
                });
                self.timers.set(now + self.limits.connect, TimerEvent::Setup(number));
            }
            Err(error) => {
                self.release(token);
                self.dial_failed(at, number, SetupError::Io(error), now);
            }
        }
    }

    pub(super) fn dial_failed(&mut self, at: usize, number: u64, error: SetupError, now: Time) {
        self.warn_of_route(&error);
        let Some(remote) = self.outbound.get_mut(at) else { return };
        if remote.renewal_failed(number) {
            tracing::warn!(peer = ?remote.peer, ?error, "cannot renew a link; keeping the old one");
            return;
        }
        let Some((path_index, lane)) = remote.path_of_setup(number) else { return };
        let is_fallback = remote.note_fallback(path_index, &error);
        let path = &mut remote.paths[path_index];
        let longest = if is_fallback { super::fallback::RETRY_MAX } else { self.limits.reconnect_max };
        let rest = path.backoff.min(longest);
        path.lanes[lane as usize] = LaneState::Backoff(now + rest);
        path.backoff = (rest * 2).min(longest);
        // An RDMA path may work later: the peer would not offer it if it had no device.
        path.unusable |= matches!(error, SetupError::Unsupported(_)) && path.provider != Provider::Verbs;
        tracing::debug!(peer = ?remote.peer, address = %path.address, ?error, "path is unreachable");
        let (error, no_listener) = classify_failure(target(remote), error);
        remote.paths[path_index].no_listener = no_listener;
        let was_direct = !remote.paths[path_index].is_relayed();
        // First try the other paths whose backoff has expired.
        if self.needs_lane(at, lane) {
            self.dial_lane(at, lane, false, now);
        }
        self.schedule_redial(at, lane, now);
        let is_partitioned = |remote: &OutboundPeer| remote.is_cut_off(lane) && !remote.has_no_listener();
        if was_direct && self.needs_lane(at, lane) && self.outbound.get(at).is_some_and(is_partitioned) {
            // Try a relay node now: a dial that fails at once never triggers the timeout for unresponsive links, which would start relaying.
            self.dial_relay(at, lane, now);
        }
        let Some(remote) = self.outbound.get(at) else { return };
        if remote.is_cut_off(lane) {
            // The peer is gone, and its session with it, if no link is left and it listens on none of its addresses.
            let peer_gone = remote.links.is_empty() && remote.has_no_listener();
            self.unreachable(at, lane, &error, peer_gone);
        }
    }
}

/// Converts a dial failure to the error for calls, and returns whether it shows that the former peer is gone.
fn classify_failure(target: CallTarget, error: SetupError) -> (Error, bool) {
    match error {
        SetupError::Io(error) => {
            let peer_gone =
                matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
            (Error::Unreachable { target, source: Arc::new(error) }, peer_gone)
        }
        SetupError::Refused(why) => {
            // These refusals show that a different endpoint now has the address. Other refusals can be transient.
            let elsewhere = matches!(
                why,
                Refusal::WrongKey | Refusal::WrongCluster | Refusal::Version | Refusal::WrongPeer
            );
            (Error::Refused { target, why }, elsewhere)
        }
        SetupError::Unsupported(why) => {
            (Error::Unreachable { target, source: Arc::new(io::Error::other(why)) }, false)
        }
    }
}

/// Starts a non-blocking connect, from `source` if given.
fn connect(place: &PathAddress, source: Option<IpAddr>) -> io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = |family| rustix::net::socket_with(family, SocketType::STREAM, flags, None);
    let (socket, connected) = match place {
        PathAddress::Inet(address) | PathAddress::Relay(address) => {
            let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
            let socket = socket(family)?;
            if let Some(source) = source {
                rustix::net::bind(&socket, &SocketAddr::new(source, 0))?;
            }
            let connected = rustix::net::connect(&socket, address);
            (socket, connected)
        }
        PathAddress::Unix(path) => {
            let socket = socket(AddressFamily::UNIX)?;
            let connected = rustix::net::connect(&socket, &SocketAddrUnix::new(path)?);
            (socket, connected)
        }
    };
    match connected {
        Ok(()) | Err(rustix::io::Errno::INPROGRESS) => Ok(socket),
        Err(error) => Err(error.into()),
    }
}
