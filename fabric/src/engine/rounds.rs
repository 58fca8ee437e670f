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

use super::dialling::LANES;
use super::remote::{LaneState, Place, Way};
use super::setups::{Setup, SetupError};
use super::{Alarm, Engine};
use crate::session::{Lane, LinkId};
use crate::{Limits, Peer, Refusal, Role};
use base::time::Time;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// How long a call is pending before its link is checked for acknowledgements.
const PATIENCE: Duration = Duration::from_millis(250);
/// The check interval while recent calls are pending or no link responds. Older calls, such as long polls, are checked every
/// `SILENCE_TIMEOUT`.
const INTERVAL: Duration = Duration::from_millis(50);

/// A connection that this endpoint is to relay.
pub struct Passed {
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

/// State of the silence check and of the choice of relays.
#[derive(Default)]
pub struct Rounds {
    /// When the next check is due.
    due: Option<Time>,
    /// Round-robin counter over the candidate relays.
    turn: usize,
}

impl Engine {
    /// Schedules a silence check for a call that was just submitted.
    pub(super) fn mind_silence(&mut self, now: Time) {
        self.check_silence_by(now + PATIENCE);
    }

    fn check_silence_by(&mut self, at: Time) {
        if self.rounds.due.is_none_or(|due| at < due) {
            self.rounds.due = Some(at);
            self.timers.set(at, Alarm::Unheard);
        }
    }

    /// For each lane with old pending calls, drops unresponsive links or, if no link responds, dials a relay.
    pub(super) fn look_for_unheard(&mut self, now: Time) {
        // A stale timer, which an earlier one has replaced.
        if self.rounds.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        // No network lies between the daemons of one node, and one of them always has a long poll open at the other.
        let is_local = |at: usize| {
            let peer = self.remotes.get(at).and_then(|remote| remote.peer);
            peer.is_some_and(|peer| peer.node == self.identity.local.node)
        };
        let older = |age| self.calls.waiting_since(now, age).filter(|(at, _)| !is_local(*at));
        let open = older(Duration::ZERO).count();
        if self.closed || open == 0 {
            return;
        }
        let has_recent = older(PATIENCE).count() < open;
        let waiting: BTreeSet<(usize, Lane)> = older(PATIENCE).collect();
        self.check_silence_by(now + if has_recent { INTERVAL } else { PATIENCE });
        for (at, lane) in waiting {
            let Some(remote) = self.remotes.get(at).filter(|remote| !remote.down) else { continue };
            let carrying: Vec<LinkId> = remote.carrying(lane).collect();
            let (unheard, heard): (Vec<_>, Vec<_>) =
                carrying.into_iter().partition(|link| self.is_unheard(*link));
            if heard.is_empty() {
                self.check_silence_by(now + INTERVAL);
                self.go_round(at, lane, now);
            } else {
                // Another rail still works.
                unheard.into_iter().for_each(|link| self.give_up_on(link, now));
            }
        }
    }

    fn is_unheard(&self, link: LinkId) -> bool {
        self.links.at(link).and_then(|linked| linked.link()).is_some_and(|link| link.is_unheard(PATIENCE))
    }

    fn give_up_on(&mut self, link: LinkId, now: Time) {
        self.link_lost(link, &io::Error::from(io::ErrorKind::TimedOut).into(), now);
    }

    /// Dials a lane through a relay, unless that is already up or in progress.
    pub(super) fn go_round(&mut self, at: usize, lane: Lane, now: Time) {
        let remote = &self.remotes[at];
        let known = remote.ways.iter().position(Way::is_round);
        if known.is_some_and(|way| remote.ways[way].is_used(lane)) {
            return;
        }
        let elsewhere = remote.peer.filter(|peer| peer.node != self.identity.local.node);
        let Some(by) = elsewhere.and_then(|peer| self.passer(peer)) else { return };
        let provider = self.inet_provider();
        let ways = &mut self.remotes[at].ways;
        let way = known.unwrap_or_else(|| {
            ways.push(Way::new(provider, Place::Round(by), &self.limits));
            ways.len() - 1
        });
        if !LANES.iter().any(|lane| ways[way].is_used(*lane)) {
            (ways[way].place, ways[way].useless) = (Place::Round(by), false);
        }
        self.dial(at, way, lane, now);
    }

    /// The address of a relay for `peer`, chosen round-robin and preferring directly connected nodes.
    fn passer(&mut self, peer: Peer) -> Option<SocketAddr> {
        let local = self.identity.local.node;
        let others = self.remotes.iter().filter_map(|(_, remote)| {
            let other = remote.peer.filter(|other| ![local, peer.node].contains(&other.node))?;
            (!remote.down && other.node.0 != 0).then_some((other, remote))
        });
        let others: Vec<_> = others.collect();
        let direct = |way: &Way| !way.is_round() && LANES.iter().any(|lane| way.link(*lane).is_some());
        let reached: BTreeSet<_> = others
            .iter()
            .filter(|(_, remote)| remote.ways.iter().any(direct))
            .map(|(other, _)| other.node)
            .collect();
        let gates = others.iter().filter(|(other, _)| other.role == Role::Control);
        let gates = gates.filter(|(other, _)| reached.is_empty() || reached.contains(&other.node));
        let gates: Vec<SocketAddr> = gates.filter_map(|(_, remote)| remote.given.first().copied()).collect();
        self.rounds.turn = self.rounds.turn.wrapping_add(1);
        gates.get(self.rounds.turn % gates.len().max(1)).copied()
    }

    /// Called when a path comes up in this lane. A direct path closes the relayed link; a relayed path closes the direct links
    /// that are still unresponsive.
    pub(super) fn settle_ways(&mut self, at: usize, way: usize, lane: Lane, now: Time) {
        let ways = &self.remotes[at].ways;
        let direct: Vec<LinkId> =
            ways.iter().filter(|way| !way.is_round()).filter_map(|way| way.link(lane)).collect();
        if ways[way].is_round() {
            let (unheard, heard): (Vec<_>, Vec<_>) =
                direct.into_iter().partition(|link| self.is_unheard(*link));
            unheard.into_iter().for_each(|link| self.give_up_on(link, now));
            if heard.is_empty() {
                return;
            }
        }
        let Some(round) = self.remotes[at].ways.iter_mut().find(|way| way.is_round()) else { return };
        let Some(link) = round.link(lane) else { return };
        round.lanes[lane as usize] = LaneState::Idle;
        // Not redialled until a relay is needed again.
        round.useless = true;
        self.retire(at, link);
    }

    /// Hands a connection with a relay header to the endpoint for forwarding.
    pub(super) fn pass_on(&mut self, mut setup: Setup, to: Peer, now: Time) {
        // Relay also to a peer that is marked down here: it may be rejoining.
        let remote = self.by_peer.get(&to).and_then(|at| self.remotes.get(*at));
        let gate = remote.and_then(|remote| remote.given.first().copied());
        let (Some(to), Some(stream)) = (gate, setup.stream.take()) else {
            return self.setup_failed(setup, SetupError::Refused(Refusal::Crowded), now);
        };
        // Cannot fail: the acceptor registered it.
        let _ = self.reactor.forget(&stream);
        self.release(setup.token);
        let Limits { connect, silence, .. } = self.limits;
        self.errands.passed.push(Passed { stream, early: setup.input, to, connect, silence });
    }
}
