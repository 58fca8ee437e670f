//! Relaying: when the direct paths to a peer are unresponsive, its connections go through another node.
//!
//! ```text
//!  A ==x== C          a call of A is pending, and C's kernel has acknowledged nothing for 250 ms
//!  A ---- B ---- C    A dials B with a relay header that names C; B then copies bytes, protected end to end by A and C
//! ```
//!
//! Pending calls move to the new link, as after any link loss. The direct paths are redialled continuously, and the relayed link
//! closes once one is up. A node that is merely slow still acknowledges at the transport level, so it is not relayed.
//!
//! Invariant: a relay dials the destination directly, so a connection never crosses two relays or loops.

use super::dial::LANES;
use super::outbound::{LaneState, PathAddress, PeerPath};
use super::setups::{ConnectionSetup, SetupError};
use super::{Engine, TimerEvent};
use crate::session::{Lane, LinkId};
use crate::{Limits, Peer, Refusal, Role};
use base::time::Time;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// How long a call is pending before its link is checked for acknowledgements.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(250);
/// The check interval while recent calls are pending or no link responds. Older calls, such as long polls, are checked every
/// `SILENCE_TIMEOUT`.
const INTERVAL: Duration = Duration::from_millis(50);

/// A connection that this endpoint is to relay.
pub struct RelayedConnection {
    /// The accepted connection.
    pub stream: OwnedFd,
    /// Bytes already read, to be forwarded first.
    pub early: Vec<u8>,
    /// The destination's listening address.
    pub to: SocketAddr,
    /// Timeout for connecting to the destination.
    pub connect: Duration,
    /// Timeout after which the connection is closed if either end is unresponsive.
    pub silence: Duration,
}

/// State of the check for unresponsive links, and of the choice of relay nodes.
#[derive(Default)]
pub struct RelayState {
    /// When the next check is due.
    due: Option<Time>,
    /// Round-robin counter over the candidate relays.
    next_relay: usize,
}

impl Engine {
    /// Schedules a check for unresponsive links after a call was submitted.
    pub(super) fn start_silence_timer(&mut self, now: Time) {
        self.check_silence_by(now + SILENCE_TIMEOUT);
    }

    fn check_silence_by(&mut self, at: Time) {
        if self.relay.due.is_none_or(|due| at < due) {
            self.relay.due = Some(at);
            self.timers.set(at, TimerEvent::SilenceCheck);
        }
    }

    /// Cancels the check, unless a call to another node is pending. True if it did.
    pub(super) fn stop_silence_timer(&mut self) -> bool {
        let is_needless = self.relay.due.is_some() && self.calls.remotes().all(|at| self.is_on_this_node(at));
        if is_needless {
            self.relay.due = None;
            self.timers.cancel(TimerEvent::SilenceCheck);
        }
        is_needless
    }

    fn is_on_this_node(&self, at: usize) -> bool {
        let peer = self.outbound.get(at).and_then(|remote| remote.peer);
        peer.is_some_and(|peer| peer.node == self.identity.local.node)
    }

    /// For each lane with old pending calls, drops unresponsive links or, if no link responds, dials a relay.
    pub(super) fn check_silence(&mut self, now: Time) {
        // A stale timer, which an earlier one has replaced.
        if self.relay.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        // Skip peers on this node: no network lies between its daemons, and their permanent long poll would keep this timer
        // running.
        let older = |age| self.calls.waiting_since(now, age).filter(|(at, _)| !self.is_on_this_node(*at));
        let open = older(Duration::ZERO).count();
        if self.closed || open == 0 {
            return;
        }
        let has_recent = older(SILENCE_TIMEOUT).count() < open;
        let waiting: BTreeSet<(usize, Lane)> = older(SILENCE_TIMEOUT).collect();
        self.check_silence_by(now + if has_recent { INTERVAL } else { SILENCE_TIMEOUT });
        for (at, lane) in waiting {
            let Some(remote) = self.outbound.get(at).filter(|remote| !remote.down) else { continue };
            let carrying: Vec<LinkId> = remote.active_links(lane).collect();
            let advances = |path: &PeerPath| matches!(path.lanes[lane as usize], LaneState::Setup(number) if self.is_dial_advancing(number));
            if carrying.is_empty() && remote.paths.iter().any(advances) {
                continue;
            }
            let (unresponsive, heard): (Vec<_>, Vec<_>) =
                carrying.into_iter().partition(|link| self.is_unresponsive(*link));
            if heard.is_empty() {
                self.check_silence_by(now + INTERVAL);
                self.dial_relay(at, lane, now);
            } else {
                // Another rail still works, so close the unresponsive links instead of relaying.
                unresponsive.into_iter().for_each(|link| self.time_out_link(link, now));
            }
        }
    }

    fn is_unresponsive(&self, link: LinkId) -> bool {
        self.links
            .at(link)
            .and_then(|linked| linked.link())
            .is_some_and(|link| link.is_unheard(SILENCE_TIMEOUT))
    }

    fn time_out_link(&mut self, link: LinkId, now: Time) {
        self.link_lost(link, &io::Error::from(io::ErrorKind::TimedOut).into(), now);
    }

    /// Dials a lane through a relay, unless that is already up or in progress.
    pub(super) fn dial_relay(&mut self, at: usize, lane: Lane, now: Time) {
        let remote = &self.outbound[at];
        let known = remote.paths.iter().position(PeerPath::is_relayed);
        if known.is_some_and(|path| remote.paths[path].is_used(lane)) {
            return;
        }
        if let (Some(main), Some(route)) = (&self.main, &remote.route)
            && !main.lock().routes.admit_to_relay(route)
        {
            return;
        }
        let elsewhere = remote.peer.filter(|peer| peer.node != self.identity.local.node);
        let Some(by) = elsewhere.and_then(|peer| self.choose_relay(peer)) else { return };
        let provider = self.inet_provider();
        let paths = &mut self.outbound[at].paths;
        let path = known.unwrap_or_else(|| {
            paths.push(PeerPath::new(provider, PathAddress::Relay(by), &self.limits));
            paths.len() - 1
        });
        if !LANES.iter().any(|lane| paths[path].is_used(*lane)) {
            (paths[path].address, paths[path].unusable) = (PathAddress::Relay(by), false);
        }
        self.dial(at, path, lane, now);
    }

    /// The address of a relay for `peer`, chosen round-robin and preferring directly connected nodes.
    fn choose_relay(&mut self, peer: Peer) -> Option<SocketAddr> {
        if let Some(main) = &self.main {
            return main.lock().choose_relay(peer);
        }
        let local = self.identity.local.node;
        let others = self.outbound.iter().filter_map(|(_, remote)| {
            let other = remote.peer.filter(|other| ![local, peer.node].contains(&other.node))?;
            (!remote.down && other.node.0 != 0).then_some((other, remote))
        });
        let others: Vec<_> = others.collect();
        let direct =
            |path: &PeerPath| !path.is_relayed() && LANES.iter().any(|lane| path.link(*lane).is_some());
        let reached: BTreeSet<_> = others
            .iter()
            .filter(|(_, remote)| remote.paths.iter().any(direct))
            .map(|(other, _)| other.node)
            .collect();
        let addresses = others.iter().filter(|(other, _)| other.role == Role::Control);
        let addresses = addresses.filter(|(other, _)| reached.is_empty() || reached.contains(&other.node));
        let addresses: Vec<SocketAddr> =
            addresses.filter_map(|(_, remote)| remote.addresses.first().copied()).collect();
        self.relay.next_relay = self.relay.next_relay.wrapping_add(1);
        addresses.get(self.relay.next_relay % addresses.len().max(1)).copied()
    }

    /// Called when a path comes up in this lane. A direct path closes the relayed link; a relayed path closes the direct links
    /// that are still unresponsive.
    pub(super) fn prune_paths(&mut self, at: usize, path: usize, lane: Lane, now: Time) {
        let paths = &self.outbound[at].paths;
        let direct: Vec<LinkId> =
            paths.iter().filter(|path| !path.is_relayed()).filter_map(|path| path.link(lane)).collect();
        if paths[path].is_relayed() {
            let (unresponsive, heard): (Vec<_>, Vec<_>) =
                direct.into_iter().partition(|link| self.is_unresponsive(*link));
            unresponsive.into_iter().for_each(|link| self.time_out_link(link, now));
            if heard.is_empty() {
                return;
            }
        }
        let Some(round) = self.outbound[at].paths.iter_mut().find(|path| path.is_relayed()) else { return };
        let Some(link) = round.link(lane) else { return };
        round.lanes[lane as usize] = LaneState::Idle;
        // The relayed path is not redialled until a relay is needed again.
        round.unusable = true;
        self.retire(at, link);
    }

    /// Hands a connection with a relay header to the endpoint for forwarding.
    pub(super) fn relay_connection(&mut self, mut setup: ConnectionSetup, to: Peer, now: Time) {
        // Relay also to a peer that is marked down here: it may be rejoining.
        let remote = self.by_peer.get(&to).and_then(|at| self.outbound.get(*at));
        let gate = remote.and_then(|remote| remote.addresses.first().copied());
        let (Some(to), Some(stream)) = (gate, setup.stream.take()) else {
            return self.setup_failed(setup, SetupError::Refused(Refusal::Crowded), now);
        };
        // Deregistering cannot fail: the acceptor registered the socket.
        let _ = self.reactor.forget(&stream);
        self.release(setup.token);
        let Limits { connect, silence, .. } = self.limits;
        self.deferred.relayed.push(RelayedConnection { stream, early: setup.input, to, connect, silence });
    }
}
