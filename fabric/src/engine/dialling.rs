//! Chooses which paths to an outbound peer to dial, and handles failed dials with backoff.

use super::outgoing::target;
use super::remote::{LaneState, Place, Remote, Way};
use super::setups::{Phase, Setup, SetupError, Whose};
use super::{Alarm, Engine, Entry};
use crate::provider::Provider;
use crate::session::Lane;
use crate::{Error, Refusal, Target};
use base::time::Time;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

pub(super) const LANES: [Lane; 2] = [Lane::Urgent, Lane::Bulk];

impl Engine {
    /// Dials the peer's needed lanes that are down, on paths whose backoff has expired.
    pub(super) fn dial_wanted(&mut self, at: usize, now: Time) {
        for lane in LANES {
            if self.wants(at, lane) || self.is_up(at, lane) {
                self.dial_lane(at, lane, false, now);
            }
        }
    }

    /// Handles the timer set by `schedule_redial`.
    pub(super) fn dial_again(&mut self, at: usize, now: Time) {
        if let Some(remote) = self.remotes.get_mut(at) {
            remote.redial = remote.redial.filter(|time| *time > now);
        }
        self.dial_wanted(at, now);
    }

    /// True if this lane has a link and the peer is not down, so that failed paths are worth redialling.
    pub(super) fn is_up(&self, at: usize, lane: Lane) -> bool {
        let remote = self.remotes.get(at).filter(|remote| !remote.down && !self.closed);
        remote.is_some_and(|remote| remote.best_up(lane).is_some())
    }

    /// Sets a timer for the earliest backoff to expire, ignoring paths worse than the one that carries the lane.
    fn redial(&mut self, at: usize, lane: Lane, now: Time) {
        let Some(remote) = self.remotes.get_mut(at) else { return };
        let best = remote.best_up(lane);
        let worth = |way: &&Way| !way.useless && best.is_none_or(|best| way.rank() <= best);
        let next = remote.ways.iter().filter(worth).filter_map(|way| match way.lanes[lane as usize] {
            // A path whose backoff has already expired is dialled once no better path is being set up.
            LaneState::Rest(until) => Some(until).filter(|until| *until > now),
            _ => None,
        });
        let Some(next) = next.min() else { return };
        if remote.redial.is_none_or(|known| known > next) {
            remote.redial = Some(next);
            self.timers.set(next, Alarm::Dial(at));
        }
    }

    /// Dials the best paths that have no link in this lane; with `force` also those in backoff.
    pub(super) fn dial_lane(&mut self, at: usize, lane: Lane, force: bool, now: Time) {
        let rested = |way: &Way| match way.lanes[lane as usize] {
            LaneState::Rest(until) => force || until <= now,
            _ => true,
        };
        let remote = &self.remotes[at];
        let usable = |way: &&Way| !way.useless && rested(way);
        let Some(best) = remote.ways.iter().filter(usable).map(Way::rank).min() else {
            return self.redial(at, lane, now);
        };
        for way in 0..self.remotes[at].ways.len() {
            let candidate = &self.remotes[at].ways[way];
            if candidate.rank() == best && !candidate.is_used(lane) && usable(&candidate) {
                self.dial(at, way, lane, now);
            }
            // The peer may have been removed: the last path's failure may have failed all its calls.
            if self.remotes.get(at).is_none_or(|remote| remote.ways.len() <= way) {
                return;
            }
        }
        self.redial(at, lane, now);
    }

    pub(super) fn dial(&mut self, at: usize, way: usize, lane: Lane, now: Time) {
        let number = self.setups.number();
        self.remotes[at].ways[way].lanes[lane as usize] = LaneState::Setup(number);
        self.connect_setup(at, number, now);
    }

    /// Opens the connection for a setup number that is already recorded in a path.
    pub(super) fn connect_setup(&mut self, at: usize, number: u64, now: Time) {
        let Some(remote) = self.remotes.get_mut(at) else { return };
        let Some((way, _)) = remote.way_of_setup(number) else { return };
        if remote.ways[way].provider == Provider::Sim {
            self.dial_simulated(at, number, now);
            return;
        }
        let (place, provider) = (&remote.ways[way].place, remote.ways[way].provider);
        let connected = self.devices.source(place, provider).and_then(|source| connect(place, source));
        let token = self.token(Entry::Setup(number));
        let watched = connected.and_then(|stream| {
            self.reactor.watch(&stream, token)?;
            Ok(stream)
        });
        match watched {
            Ok(stream) => {
                self.setups.insert(Setup {
                    number,
                    token,
                    stream: Some(stream),
                    late: now + self.limits.connect,
                    phase: Phase::Connecting,
                    whose: Whose::Ours { remote: at },
                    input: Vec::new(),
                    output: Vec::new(),
                    ended: false,
                });
                self.timers.set(now + self.limits.connect, Alarm::Setup(number));
            }
            Err(error) => {
                self.release(token);
                self.dial_failed(at, number, SetupError::Io(error), now);
            }
        }
    }

    pub(super) fn dial_failed(&mut self, at: usize, number: u64, error: SetupError, now: Time) {
        let Some(remote) = self.remotes.get_mut(at) else { return };
        if remote.renewal_failed(number) {
            tracing::warn!(peer = ?remote.peer, ?error, "cannot renew a link; keeping the old one");
            return;
        }
        let Some((at_way, lane)) = remote.way_of_setup(number) else { return };
        let is_fallback = remote.note_fallback(at_way, &error);
        let way = &mut remote.ways[at_way];
        let longest = if is_fallback { super::fallback::RETRY_MAX } else { self.limits.reconnect_max };
        let rest = way.rest.min(longest);
        way.lanes[lane as usize] = LaneState::Rest(now + rest);
        way.rest = (rest * 2).min(longest);
        // An RDMA path may work later: the peer would not offer it if it had no device.
        way.useless |= matches!(error, SetupError::Useless(_)) && way.provider != Provider::Verbs;
        tracing::debug!(peer = ?remote.peer, place = %way.place, ?error, "path is unreachable");
        let (error, deserted) = judged(target(remote), error);
        remote.ways[at_way].deserted = deserted;
        let was_direct = !remote.ways[at_way].is_round();
        // First try the other paths whose backoff has expired.
        if self.wants(at, lane) {
            self.dial_lane(at, lane, false, now);
        }
        self.redial(at, lane, now);
        let lives_apart = |remote: &Remote| remote.is_cut_off(lane) && !remote.is_deserted();
        if was_direct && self.wants(at, lane) && self.remotes.get(at).is_some_and(lives_apart) {
            // A dial that fails at once never reaches the silence timeout, so try a relay now.
            self.go_round(at, lane, now);
        }
        let Some(remote) = self.remotes.get(at) else { return };
        if remote.is_cut_off(lane) {
            // No link is left and no path has the peer listening, so the session's other end is gone.
            let nobody = remote.links.is_empty() && remote.is_deserted();
            self.unreachable(at, lane, &error, nobody);
        }
    }
}

/// Converts a dial failure to the error for calls, and returns whether it shows that the former peer is gone.
fn judged(target: Target, error: SetupError) -> (Error, bool) {
    match error {
        SetupError::Io(error) => {
            let nobody = matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
            (Error::Unreachable { target, source: Arc::new(error) }, nobody)
        }
        SetupError::Refused(why) => {
            // The other refusals can be transient.
            let elsewhere = matches!(
                why,
                Refusal::WrongKey | Refusal::WrongCluster | Refusal::Version | Refusal::WrongPeer
            );
            (Error::Refused { target, why }, elsewhere)
        }
        SetupError::Useless(why) => {
            (Error::Unreachable { target, source: Arc::new(io::Error::other(why)) }, false)
        }
    }
}

/// Starts a non-blocking connect, from `source` if given.
fn connect(place: &Place, source: Option<IpAddr>) -> io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = |family| rustix::net::socket_with(family, SocketType::STREAM, flags, None);
    let (socket, connected) = match place {
        Place::Inet(address) | Place::Round(address) => {
            let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
            let socket = socket(family)?;
            if let Some(source) = source {
                rustix::net::bind(&socket, &SocketAddr::new(source, 0))?;
            }
            let connected = rustix::net::connect(&socket, address);
            (socket, connected)
        }
        Place::Unix(path) => {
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
