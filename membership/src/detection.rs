//! Detection: what this node itself hears of the others. It has opinions; only an agreed view is a fact.
//!
//! Links, conditions and hellos are heard in every cluster. Supervisors are heard here by the [court](crate::court) of a small one; in a
//! watched one ([`crate::watch`]) that column and those about leases are the station's.
//!
//! | supervisor | `ssid` | `ssid --data` | opinion |
//! |---|---|---|---|
//! | beats | linked, answers | there | UP |
//! | beats | link lost, or no answer for `stall_after` | any | STALLED |
//! | beats | no answer to a path probe for `stall_after` | any | STALLED; unfit after `stuck_after` |
//! | beats | answers | failed | unfit |
//! | beats | linked | away | STALLED |
//! | silent for `down_after` | answers | any | STALLED |
//! | silent for `down_after` | no answer for `witness` | any | DOWN |
//! | silent for `hung_after` | any | any | DOWN |
//! | beats with a later life | any | any | DOWN (the life in the table has ended) |
//! | silent | was granted a lease less than `down_after` ago | any | not DOWN |
//! | never heard here since this node came into the court, so perhaps not aimed at it | no answer | any | STALLED; DOWN after `hung_after` |
//!
//! Every time that leads to DOWN is longer by the grace that the cluster's failure timeout adds. An unfit node is granted no
//! lease, and is DOWN once its last one has ended.
//!
//! Where only this node does not hear a supervisor (their link is cut), others tell it what they hear: [`Detector::told`].
//!
//! Invariant: silence is measured only up to the last moment from before which all heartbeats were read, and time in
//! which nobody looked at it does not count. So a busy or paused machine of ours never makes another one dead. And a
//! node has two witnesses, its supervisor by datagrams and its `ssid` by answers: while one of them speaks it is not
//! declared DOWN for being slow.

use crate::heartbeat::{Heartbeat, Replay};
use crate::path_probe::PathProbe;
use crate::talk::{Condition, DataDaemon, Hearsay};
use crate::timings::Timings;
use crate::wire::{Node, NodeState};
use base::{Incarnation, NodeId, Time};
use std::collections::BTreeMap;
use std::time::Duration;

/// After so many heartbeats that did not come others are asked who has heard them.
const MISSED: u32 = 3;
/// How long a link may take to work again after an outage as long as the failure timeout.
const RECONNECT_TIME: Duration = Duration::from_secs(3);

/// What is known about one other node.
#[derive(Clone, Debug)]
struct Peer {
    replay: Replay,
    heard: Time,
    linked: bool,
    condition: Option<Condition>,
    /// Since when an answer is waited for.
    answered: Time,
    /// When its `ssid` last answered.
    witness: Option<Time>,
    /// When it last said something on which it was granted a lease.
    granted: Option<Time>,
    /// Its supervisor may not know yet that this node hears it: it was not heard since this node came into the court.
    unaimed: bool,
    hello: Option<Node>,
    /// The incarnation in the view, which `probe` is about.
    incarnation: u64,
    probe: PathProbe,
    /// Its data daemon has failed, and has not worked since in any incarnation.
    data_has_failed: bool,
}

/// What this node hears.
#[derive(Clone, Debug)]
pub struct Detector {
    timings: Timings,
    grace: Duration,
    /// Everything that came before then has been heard or is lost.
    listened: Time,
    peers: BTreeMap<NodeId, Peer>,
}

impl Detector {
    /// Starts to listen.
    pub fn new(timings: Timings, now: Time) -> Detector {
        Detector { timings, grace: Duration::ZERO, listened: now, peers: BTreeMap::new() }
    }

    /// Keeps a silent node STALLED for so much longer before it is DOWN.
    pub(crate) fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    pub(crate) fn set_timings(&mut self, timings: Timings) {
        self.timings = timings;
    }

    /// Keeps track of exactly the nodes in `rows`; the silence of a new one counts from now.
    pub fn track<'a>(&mut self, rows: impl Iterator<Item = &'a Node> + Clone) {
        let listened = self.listened;
        for row in rows.clone() {
            let peer = self.peers.entry(row.node_id()).or_insert_with(|| Peer {
                replay: Replay::default(),
                heard: listened,
                linked: false,
                condition: None,
                answered: listened,
                witness: None,
                granted: None,
                unaimed: false,
                hello: None,
                incarnation: row.incarnation,
                probe: PathProbe::default(),
                data_has_failed: false,
            });
            if std::mem::replace(&mut peer.incarnation, row.incarnation) != row.incarnation {
                peer.probe = PathProbe::default();
            }
        }
        self.peers.retain(|id, _| rows.clone().any(|row| row.id == id.0));
    }

    /// This node comes into the court: supervisors begin to serve it as soon as their daemons have told them.
    pub fn attend(&mut self) {
        for peer in self.peers.values_mut() {
            (peer.heard, peer.unaimed) = (peer.heard.max(self.listened), true);
        }
    }

    /// True while the supervisor of `node` was not heard since this node came into the court, and silence does not say yet that it hangs.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.unaimed && self.silence(peer) < self.timings.hung_after)
    }

    /// Everything that the socket had at `at` was read, and gave `beats`. Gives those that say something new.
    pub fn heard(&mut self, beats: &[Heartbeat], at: Time) -> Vec<Heartbeat> {
        let away = at.since(self.listened);
        if away > self.timings.late_after {
            for peer in self.peers.values_mut() {
                peer.heard = peer.heard + away;
            }
        }
        self.listened = self.listened.max(at);
        let mut fresh = Vec::new();
        for beat in beats {
            let Some(peer) = self.peers.get_mut(&beat.node) else { continue };
            if peer.replay.admit(beat) {
                (peer.heard, peer.unaimed) = (peer.heard.max(at), false);
                fresh.push(*beat);
            }
        }
        fresh
    }

    /// True if the supervisor of `node` is heard at the moment.
    pub fn hears(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| self.silence(peer) <= self.timings.interval * MISSED)
    }

    /// The newest heartbeats that came here of these nodes.
    pub fn hearsay(&self, of: &[u32]) -> Vec<Hearsay> {
        let newest = of.iter().filter_map(|&node| {
            let peer = self.peers.get(&NodeId(node))?;
            let (incarnation, sequence) = peer.replay.newest()?;
            let ago_us = u64::try_from(self.silence(peer).as_micros()).unwrap_or(u64::MAX);
            Some(Hearsay { node, incarnation: incarnation.0, sequence, ago_us })
        });
        newest.collect()
    }

    /// Another node hears these supervisors.
    pub fn told(&mut self, hearsay: &[Hearsay]) {
        for heard in hearsay {
            let Some(peer) = self.peers.get_mut(&NodeId(heard.node)) else { continue };
            let (node, incarnation) = (NodeId(heard.node), Incarnation(heard.incarnation));
            if peer.replay.admit(&Heartbeat { node, incarnation, sequence: heard.sequence }) {
                let at = Time(self.listened.0.saturating_sub(heard.ago_us.saturating_mul(1_000)));
                (peer.heard, peer.unaimed) = (peer.heard.max(at), false);
            }
        }
    }

    /// Nobody took answers here for `length`: nobody is blamed for that time.
    pub fn was_away(&mut self, length: Duration) {
        for peer in self.peers.values_mut() {
            peer.answered = peer.answered + length;
            peer.witness = peer.witness.map(|at| at + length);
            peer.granted = peer.granted.map(|at| at + length);
        }
    }

    /// The link to a node's `ssid` came up or was lost.
    pub fn link(&mut self, node: NodeId, linked: bool, now: Time) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.linked = linked;
        peer.answered = now;
        if !linked {
            (peer.condition, peer.witness) = (None, None);
        }
    }

    /// A node's `ssid` has said how it is.
    pub fn answered(&mut self, node: NodeId, condition: Condition, now: Time) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        (peer.answered, peer.witness) = (now, Some(now));
        peer.condition = Some(condition);
        if condition.data_daemon() != DataDaemon::Starting {
            peer.data_has_failed = condition.data_daemon() == DataDaemon::Failed;
        }
    }

    pub(crate) fn probe(&self, node: NodeId) -> PathProbe {
        self.peers.get(&node).map(|peer| peer.probe).unwrap_or_default()
    }

    pub(crate) fn probe_mut(&mut self, node: NodeId) -> Option<&mut PathProbe> {
        self.peers.get_mut(&node).map(|peer| &mut peer.probe)
    }

    /// True if a path probe to `node` has waited for `stall_after`.
    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        self.probe(node).failing_for() >= self.timings.stall_after
    }

    /// True if `node` reports that its data daemon has failed.
    pub(crate) fn lacks_data_daemon(&self, node: NodeId) -> bool {
        let condition = self.peers.get(&node).and_then(|peer| peer.condition);
        condition.is_some_and(|condition| condition.data_daemon() == DataDaemon::Failed)
    }

    /// True if `node` must leave the cluster although it may be heard.
    pub(crate) fn is_unfit(&self, node: NodeId) -> bool {
        let limit = self.timings.stuck_after.max(self.timings.down_after + self.grace + RECONNECT_TIME);
        self.probe(node).failing_for() >= limit || self.lacks_data_daemon(node)
    }

    /// When this node last granted a lease to `node`.
    pub(crate) fn granted(&self, node: NodeId) -> Option<Time> {
        self.peers.get(&node)?.granted
    }

    /// How the node in `row` last said it is, if its link still stands.
    pub fn condition(&self, row: &Node) -> Option<Condition> {
        self.peers.get(&row.node_id())?.condition
    }

    /// A life of a node wants to be in the view.
    pub fn hello(&mut self, node: NodeId, row: Node) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.hello.as_ref().is_none_or(|known| row.incarnation >= known.incarnation) {
            peer.hello = Some(row);
        }
    }

    /// This node has become master: what others reported to the last one is not known here.
    pub fn ask_again(&mut self, now: Time) {
        for peer in self.peers.values_mut() {
            peer.condition = None;
            peer.answered = now;
            peer.probe = PathProbe::default();
        }
    }

    /// The row that a later life of the node in `row` has asked for.
    pub fn returning(&self, row: &Node) -> Option<&Node> {
        self.peers.get(&row.node_id())?.hello.as_ref().filter(|hello| hello.incarnation > row.incarnation)
    }

    /// True if everything is there for the life described in `hello` to be UP: beats, a link, a path for large
    /// packets, and a data daemon if that failed before.
    pub fn is_present(&self, hello: &Node) -> bool {
        self.peers.get(&hello.node_id()).is_some_and(|peer| {
            peer.linked
                && peer.probe.passed().is_some()
                && peer.probe.failing_for() < self.timings.stall_after
                && !peer.data_has_failed
                && peer.replay.incarnation() == Some(hello.incarnation())
                && self.silence(peer) < self.timings.down_after
        })
    }

    /// What this node thinks of the life in `row`, which is UP or STALLED in the view.
    pub fn opinion(&self, row: &Node, now: Time) -> NodeState {
        let Some(peer) = self.peers.get(&row.node_id()) else { return row.state() };
        if self.is_over(peer, row.incarnation(), now) {
            return NodeState::Down;
        }
        let hangs = now.since(peer.answered) >= self.timings.stall_after
            || self.silence(peer) >= self.timings.stall_silence()
            || self.is_unreachable(row.node_id());
        self.standing(row, hangs)
    }

    /// How the life in `row` stands by its links and its own account, if it is not over; `hangs`: its `ssid` does not answer.
    pub fn standing(&self, row: &Node, hangs: bool) -> NodeState {
        let Some(peer) = self.peers.get(&row.node_id()) else { return row.state() };
        match peer.condition {
            _ if !peer.linked || hangs => NodeState::Stalled,
            Some(condition) if condition.data_up => NodeState::Up,
            Some(_) => NodeState::Stalled,
            None => row.state(),
        }
    }

    /// True if the life in `row` will be over within `settle`, unless it is heard.
    pub fn is_fading(&self, row: &Node, now: Time) -> bool {
        self.peers.get(&row.node_id()).is_some_and(|peer| {
            let soon =
                |length: Duration| length + self.timings.settle >= self.timings.down_after + self.grace;
            !self.is_witnessed(peer, now)
                && soon(self.silence(peer))
                && peer.granted.is_none_or(|at| soon(now.since(at)))
        })
    }

    /// True if a node may be granted a lease: not if it will be declared DOWN although it answers.
    pub fn may_be_granted(&self, node: NodeId) -> bool {
        let Timings { down_after, hung_after, .. } = self.timings;
        self.peers.get(&node).is_some_and(|peer| self.silence(peer) + down_after < hung_after)
            && !self.is_unfit(node)
    }

    /// A node is granted a lease on what it said at `at`.
    pub fn grant(&mut self, node: NodeId, at: Time) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.granted = peer.granted.max(Some(at));
        }
    }

    /// True if a later life than the one in `row` was heard: that one has ended.
    pub fn is_outlived(&self, row: &Node) -> bool {
        let newest = self.peers.get(&row.node_id()).and_then(|peer| peer.replay.incarnation());
        newest.is_some_and(|newest| newest > row.incarnation())
    }

    /// True if the supervisor of the life in `row` was ever heard here.
    pub fn has_heard(&self, row: &Node) -> bool {
        let newest = self.peers.get(&row.node_id()).and_then(|peer| peer.replay.incarnation());
        newest.is_some_and(|newest| newest >= row.incarnation())
    }

    /// True while the link to the `ssid` of `node` is up.
    pub fn is_linked(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.linked)
    }

    /// How long ago the supervisor of `node` was heard (or waiting for it began).
    pub fn heard_before(&self, node: NodeId, now: Time) -> Option<Duration> {
        self.peers.get(&node).map(|peer| now.since(peer.heard))
    }

    fn silence(&self, peer: &Peer) -> Duration {
        self.listened.since(peer.heard)
    }

    fn is_witnessed(&self, peer: &Peer, now: Time) -> bool {
        peer.witness.is_some_and(|at| now.since(at) < self.timings.witness)
    }

    fn is_over(&self, peer: &Peer, life: Incarnation, now: Time) -> bool {
        let outlived = peer.replay.incarnation().is_some_and(|newest| newest > life);
        let patience = match self.is_witnessed(peer, now) || peer.unaimed {
            true => self.timings.hung_after,
            false => self.timings.down_after,
        };
        // It may serve until its lease is over, whatever else is heard or not.
        let leased = peer.granted.is_some_and(|at| now.since(at) < self.timings.down_after + self.grace);
        outlived || (self.silence(peer) >= patience + self.grace && !leased)
    }
}

#[cfg(test)]
#[path = "detection_tests.rs"]
mod tests;
