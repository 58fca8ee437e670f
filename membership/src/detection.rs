//! The failure detector: this node's own observations of the others. They are only proposals until a view commits.
//!
//! Links, conditions and hellos are tracked in every cluster. UDP heartbeats are tracked here by the master candidates in direct
//! mode; in observer mode the `observers` module handles that column and the leases.
//!
//! | UDP heartbeats from `ssi-init` | `ssid` | `ssid --data` | verdict |
//! |---|---|---|---|
//! | arriving | linked, replies | present | UP |
//! | arriving | link lost, or no reply for `stall_after` | any | STALLED |
//! | arriving | no reply to a path probe for `stall_after` | any | STALLED; unfit after `stuck_after` |
//! | arriving | replies | failed | unfit |
//! | arriving | linked | absent | STALLED |
//! | none for `down_after` | replies | any | STALLED |
//! | none for `down_after` | no reply for `witness` | any | DOWN |
//! | none for `hung_after` | any | any | DOWN |
//! | from a later incarnation | any | any | DOWN (the incarnation in the table has ended) |
//! | none | was granted a lease less than `down_after` ago | any | not DOWN |
//! | none since this node became a candidate, so perhaps not sent here yet | no reply | any | STALLED; DOWN after `hung_after` |
//!
//! Every timeout that leads to DOWN is extended by the grace that the cluster's failure timeout adds. An unfit node is granted no
//! lease, and is DOWN once its last one has ended.
//!
//! If only this node misses a node's heartbeats, because their link is cut, others relay them: [`FailureDetector::told`].
//!
//! Invariant: silence counts only up to the time the socket was last drained, and local pauses do not count, so an overloaded or
//! paused node never declares another DOWN. A node has two signs of life, UDP heartbeats and `ssid`'s replies, and is not
//! declared DOWN for slowness while either arrives.

use crate::heartbeat::{Heartbeat, ReplayGuard};
use crate::path_probe::PathProbe;
use crate::rpc::{DataDaemonState, NodeCondition, RelayedHeartbeat};
use crate::timings::Timings;
use crate::wire::{Node, NodeState};
use base::{Incarnation, NodeId, Time};
use std::collections::BTreeMap;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::detection::*;

/// After this many missed heartbeats the master requests relayed ones from other nodes.
const MISSED_HEARTBEATS: u32 = 3;
/// How long a link may take to work again after an outage as long as the failure timeout.
const RECONNECT_TIME: Duration = Duration::from_secs(3);

/// The observations of one other node.
#[derive(Clone, Debug)]
struct PeerState {
    replay: ReplayGuard,
    last_heartbeat: Time,
    linked: bool,
    condition: Option<NodeCondition>,
    /// Since when a reply has been awaited.
    awaiting_since: Time,
    /// When the node's `ssid` last replied.
    last_reply: Option<Time>,
    /// When the peer's last message that renewed its lease arrived.
    granted: Option<Time>,
    /// No heartbeat has arrived since this node became a master candidate, so the peer may not be sending its heartbeats here yet.
    not_yet_targeted: bool,
    hello: Option<Node>,
    /// The node's incarnation in the view, to which `probe` applies.
    incarnation: u64,
    probe: PathProbe,
    /// The node's data daemon has failed, and has not worked since in any incarnation.
    data_has_failed: bool,
}

/// This node's observations of all other nodes.
#[derive(Clone, Debug)]
pub struct FailureDetector {
    timings: Timings,
    grace: Duration,
    /// Every heartbeat that arrived before this time has been read or lost.
    drained_at: Time,
    peers: BTreeMap<NodeId, PeerState>,
}

impl FailureDetector {
    /// Creates a detector that tracks no nodes yet.
    pub fn new(timings: Timings, now: Time) -> FailureDetector {
        FailureDetector { timings, grace: Duration::ZERO, drained_at: now, peers: BTreeMap::new() }
    }

    /// Sets the extra time that a silent node stays STALLED before it is DOWN.
    pub(crate) fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    pub(crate) fn set_timings(&mut self, timings: Timings) {
        self.timings = timings;
    }

    /// Tracks exactly the nodes in `rows`. A new node's silence counts from now.
    pub fn track<'a>(&mut self, rows: impl Iterator<Item = &'a Node> + Clone) {
        let listened = self.drained_at;
        for row in rows.clone() {
            let peer = self.peers.entry(row.node_id()).or_insert_with(|| PeerState {
                replay: ReplayGuard::default(),
                last_heartbeat: listened,
                linked: false,
                condition: None,
                awaiting_since: listened,
                last_reply: None,
                granted: None,
                not_yet_targeted: false,
                hello: None,
                incarnation: row.incarnation,
                probe: PathProbe::default(),
                data_has_failed: false,
            });
            if std::mem::replace(&mut peer.incarnation, row.incarnation) != row.incarnation {
                peer.probe = PathProbe::default();
            }
        }
        if self.peers.len() > rows.clone().count() {
            self.peers.retain(|id, _| rows.clone().any(|row| row.id == id.0));
        }
    }

    /// Records that this node became a master candidate. Each `ssi-init` starts sending here once its daemon tells it to.
    pub fn attend(&mut self) {
        for peer in self.peers.values_mut() {
            (peer.last_heartbeat, peer.not_yet_targeted) = (peer.last_heartbeat.max(self.drained_at), true);
            // In observer mode the master asks a node too rarely for the age of its last reply to mean anything.
            (peer.awaiting_since, peer.condition) = (peer.awaiting_since.max(self.drained_at), None);
        }
    }

    /// True if no heartbeat of `node` has arrived since this node became a candidate, and `hung_after` has not passed yet.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.not_yet_targeted && self.silence(peer) < self.timings.hung_after)
    }

    /// Records the heartbeats from draining the socket at `at`. Returns those that are not replays.
    pub fn heard(&mut self, heartbeats: &[Heartbeat], at: Time) -> Vec<Heartbeat> {
        let away = at.since(self.drained_at);
        if away > self.timings.late_after {
            for peer in self.peers.values_mut() {
                peer.last_heartbeat = peer.last_heartbeat + away;
            }
        }
        self.drained_at = self.drained_at.max(at);
        let mut fresh = Vec::new();
        for heartbeat in heartbeats {
            let Some(peer) = self.peers.get_mut(&heartbeat.node) else { continue };
            if peer.replay.admit(heartbeat) {
                (peer.last_heartbeat, peer.not_yet_targeted) = (peer.last_heartbeat.max(at), false);
                fresh.push(*heartbeat);
            }
        }
        fresh
    }

    /// True if the heartbeats of `node` are currently arriving.
    pub fn hears(&self, node: NodeId) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| self.silence(peer) <= self.timings.interval * MISSED_HEARTBEATS)
    }

    /// The newest heartbeats received from these nodes, for relaying to the master.
    pub fn hearsay(&self, of: &[u32]) -> Vec<RelayedHeartbeat> {
        let newest = of.iter().filter_map(|&node| {
            let peer = self.peers.get(&NodeId(node))?;
            let (incarnation, sequence) = peer.replay.newest()?;
            let ago_us = u64::try_from(self.silence(peer).as_micros()).unwrap_or(u64::MAX);
            Some(RelayedHeartbeat { node, incarnation: incarnation.0, sequence, ago_us })
        });
        newest.collect()
    }

    /// Records heartbeats that another node relayed.
    pub fn told(&mut self, relayed: &[RelayedHeartbeat]) {
        for heard in relayed {
            let Some(peer) = self.peers.get_mut(&NodeId(heard.node)) else { continue };
            let (node, incarnation) = (NodeId(heard.node), Incarnation(heard.incarnation));
            if peer.replay.admit(&Heartbeat { node, incarnation, sequence: heard.sequence }) {
                let at = Time(self.drained_at.0.saturating_sub(heard.ago_us.saturating_mul(1_000)));
                (peer.last_heartbeat, peer.not_yet_targeted) = (peer.last_heartbeat.max(at), false);
            }
        }
    }

    /// Credits all peers with a local pause of `length`, during which no replies were read.
    pub fn was_away(&mut self, length: Duration) {
        for peer in self.peers.values_mut() {
            peer.awaiting_since = peer.awaiting_since + length;
            peer.last_reply = peer.last_reply.map(|at| at + length);
            peer.granted = peer.granted.map(|at| at + length);
        }
    }

    /// The link to a node's `ssid` came up or was lost.
    pub fn link(&mut self, node: NodeId, linked: bool, now: Time) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.linked = linked;
        peer.awaiting_since = now;
        if !linked {
            (peer.condition, peer.last_reply) = (None, None);
        }
    }

    /// Records the condition that a node's `ssid` reported.
    pub fn answered(&mut self, node: NodeId, condition: NodeCondition, now: Time) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        (peer.awaiting_since, peer.last_reply) = (now, Some(now));
        peer.condition = Some(condition);
        if condition.data_daemon() != DataDaemonState::Starting {
            peer.data_has_failed = condition.data_daemon() == DataDaemonState::Failed;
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
        condition.is_some_and(|condition| condition.data_daemon() == DataDaemonState::Failed)
    }

    /// True if `node` must be evicted although its heartbeats may arrive: its path probe has failed for too long, or its data daemon has
    /// failed.
    pub(crate) fn is_unfit(&self, node: NodeId) -> bool {
        let limit = self.timings.stuck_after.max(self.timings.down_after + self.grace + RECONNECT_TIME);
        self.probe(node).failing_for() >= limit || self.lacks_data_daemon(node)
    }

    /// When this node last granted a lease to `node`.
    pub(crate) fn granted(&self, node: NodeId) -> Option<Time> {
        self.peers.get(&node)?.granted
    }

    /// The condition that the node last reported, if its link is still up.
    pub fn condition(&self, row: &Node) -> Option<NodeCondition> {
        self.peers.get(&row.node_id())?.condition
    }

    /// Records a hello from an incarnation that wants to be in the view.
    pub fn hello(&mut self, node: NodeId, row: Node) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.hello.as_ref().is_none_or(|known| row.incarnation >= known.incarnation) {
            peer.hello = Some(row);
        }
    }

    /// Resets the reported conditions when this node becomes master, because it has not seen the reports to the previous one.
    pub fn ask_again(&mut self, now: Time) {
        for peer in self.peers.values_mut() {
            peer.condition = None;
            peer.awaiting_since = now;
            peer.probe = PathProbe::default();
        }
    }

    /// The row that a later incarnation of this node sent in its hello.
    pub fn returning(&self, row: &Node) -> Option<&Node> {
        self.peers.get(&row.node_id())?.hello.as_ref().filter(|hello| hello.incarnation > row.incarnation)
    }

    /// True if the incarnation in `hello` has all it needs to be UP: heartbeats, a link, a path for large packets, and a data
    /// daemon if that failed before.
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

    /// This detector's verdict on the live incarnation in `row`.
    pub fn opinion(&self, row: &Node, now: Time) -> NodeState {
        let Some(peer) = self.peers.get(&row.node_id()) else { return row.state() };
        if self.has_failed(peer, row.incarnation(), now) {
            return NodeState::Down;
        }
        let hangs = now.since(peer.awaiting_since) >= self.timings.stall_after
            || self.silence(peer) >= self.timings.stall_silence()
            || self.is_unreachable(row.node_id());
        self.standing(row, hangs)
    }

    /// UP or STALLED, judged by the node's link and its own report. `hangs` is true if its `ssid` does not reply.
    pub fn standing(&self, row: &Node, hangs: bool) -> NodeState {
        let Some(peer) = self.peers.get(&row.node_id()) else { return row.state() };
        match peer.condition {
            _ if !peer.linked || hangs => NodeState::Stalled,
            Some(condition) if condition.data_up => NodeState::Up,
            Some(_) => NodeState::Stalled,
            None => row.state(),
        }
    }

    /// True if the incarnation in `row` will time out within `settle`, unless it shows a sign of life.
    pub fn is_fading(&self, row: &Node, now: Time) -> bool {
        self.peers.get(&row.node_id()).is_some_and(|peer| {
            let soon =
                |length: Duration| length + self.timings.settle >= self.timings.down_after + self.grace;
            !self.replied_recently(peer, now)
                && soon(self.silence(peer))
                && peer.granted.is_none_or(|at| soon(now.since(at)))
        })
    }

    /// True if a node may be granted a lease: false if it will be declared DOWN although it replies.
    pub fn may_be_granted(&self, node: NodeId) -> bool {
        let Timings { down_after, hung_after, .. } = self.timings;
        self.peers.get(&node).is_some_and(|peer| self.silence(peer) + down_after < hung_after)
            && !self.is_unfit(node)
    }

    /// Records that a node was granted a lease for the message received at `at`.
    pub fn grant(&mut self, node: NodeId, at: Time) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.granted = peer.granted.max(Some(at));
        }
    }

    /// True if a later incarnation has sent a heartbeat, so the one in `row` has ended.
    pub fn is_outlived(&self, row: &Node) -> bool {
        let newest = self.peers.get(&row.node_id()).and_then(|peer| peer.replay.incarnation());
        newest.is_some_and(|newest| newest > row.incarnation())
    }

    /// True if this node has ever received a heartbeat of the incarnation in `row`, or a later one.
    pub fn has_heard(&self, row: &Node) -> bool {
        let newest = self.peers.get(&row.node_id()).and_then(|peer| peer.replay.incarnation());
        newest.is_some_and(|newest| newest >= row.incarnation())
    }

    /// True while the link to the `ssid` of `node` is up.
    pub fn is_linked(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.linked)
    }

    /// The time since the last heartbeat of `node`, or since tracking began.
    pub fn heard_before(&self, node: NodeId, now: Time) -> Option<Duration> {
        self.peers.get(&node).map(|peer| now.since(peer.last_heartbeat))
    }

    fn silence(&self, peer: &PeerState) -> Duration {
        self.drained_at.since(peer.last_heartbeat)
    }

    fn replied_recently(&self, peer: &PeerState, now: Time) -> bool {
        peer.last_reply.is_some_and(|at| now.since(at) < self.timings.witness)
    }

    fn has_failed(&self, peer: &PeerState, incarnation: Incarnation, now: Time) -> bool {
        let outlived = peer.replay.incarnation().is_some_and(|newest| newest > incarnation);
        let timeout = match self.replied_recently(peer, now) || peer.not_yet_targeted {
            true => self.timings.hung_after,
            false => self.timings.down_after,
        };
        // The node may serve until its lease expires, whatever else is observed.
        let leased = peer.granted.is_some_and(|at| now.since(at) < self.timings.down_after + self.grace);
        outlived || (self.silence(peer) >= timeout + self.grace && !leased)
    }
}

#[cfg(test)]
#[path = "detection_tests.rs"]
mod tests;
