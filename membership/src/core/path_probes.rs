//! The master's path probes (see `crate::path_probe`), and the removal of unfit nodes: those that send heartbeats, but fail their probes or
//! have a failed data daemon.
//!
//! Invariants: an unfit node is DOWN only after its lease has ended; a master whose probes reach no majority of the voters
//! removes no node, since the fault may be its own.

use super::Core;
use super::event::Effect;
use crate::path_probe::PADDING;
use crate::rpc::{DataDaemonState, HeartbeatReply, MasterHeartbeat, RequestBody};
use crate::wire::{Node, NodeState};
use base::{NodeId, Time};
use bytes::Bytes;
use std::collections::BTreeSet;

impl Core {
    /// The padding of the next message to `node`. Once a probe starts, all messages are padded until one is answered,
    /// because small ones would get through after each reconnection.
    pub(super) fn padding_for(&mut self, now: Time, node: NodeId) -> Bytes {
        let interval = self.timeouts.probe_interval();
        let probe =
            self.detector.probe_mut(node).filter(|probe| probe.is_pending() || probe.is_due(now, interval));
        probe.map(|probe| probe.send(now)).map_or(Bytes::new(), |()| PADDING)
    }

    /// In observer mode most nodes get no message from the master. They are probed in turn, twenty a second, and every
    /// second while they are STALLED or have not replied.
    pub(super) fn probe_others(&mut self, now: Time, audience: &[Node]) {
        if !self.view().is_watched() {
            return;
        }
        let rows = self.view().nodes.iter().filter(|row| row.is_alive() && row.node_id() != self.me());
        let rows = rows.filter(|row| audience.iter().all(|other| other.id != row.id));
        let (mut chosen, mut due) = (Vec::new(), Vec::new());
        for row in rows {
            let probe = self.detector.probe(row.node_id());
            let is_due = !probe.is_pending() && probe.is_due(now, self.timeouts.probe_interval());
            if probe.wants_retry(now) || is_due && row.state() == NodeState::Stalled {
                chosen.push(row.node_id());
            } else if is_due {
                due.push((probe.passed(), row.node_id()));
            }
        }
        due.sort_unstable();
        let oldest = due.into_iter().take(self.view().slowdown() as usize);
        for to in chosen.into_iter().chain(oldest.map(|(_, node)| node)) {
            let lead = MasterHeartbeat {
                term: self.log.term().0,
                padding: self.padding_for(now, to),
                ..MasterHeartbeat::default()
            };
            let request = self.request(RequestBody::Lead(lead));
            self.out.push(Effect::Ask { to, request });
        }
    }

    /// Resets the probe of a rejoining node, which must pass a new one first.
    pub(super) fn probe_again(&mut self, now: Time, node: NodeId) {
        self.detector.probe_mut(node).into_iter().for_each(|probe| *probe = Default::default());
        self.master_state.iter_mut().for_each(|master_state| master_state.hasten_heartbeat(now));
    }

    /// Records the reply to a path probe. An `ssid` of an older version never pads its replies, so any reply from it passes the probe.
    pub(super) fn note_probe_reply(&mut self, now: Time, from: NodeId, reply: &HeartbeatReply) {
        let counts = reply.padding.as_ref().is_none_or(|padding| !padding.is_empty());
        if let Some(probe) = self.detector.probe_mut(from).filter(|probe| counts && probe.is_pending()) {
            probe.pass(now);
        }
    }

    fn probes_reach_quorum(&self) -> bool {
        self.log.voters().is_quorum(|member| !self.detector.is_unreachable(member.node))
    }

    /// Transfers mastership if this node is unfit, because only another master can declare it DOWN.
    pub(super) fn transfer_if_unfit(&mut self, now: Time) {
        if !self.probes_reach_quorum() {
            return self.drive(now, replog::Event::Transfer(None));
        }
        if self.condition.data_daemon() != DataDaemonState::Failed {
            return;
        }
        let works = |row: &Node| {
            row.state() == NodeState::Up
                && self.detector.condition(row).is_some_and(|condition| condition.data_up)
        };
        let mut voters = self.log.voters().voters.iter().copied();
        let successor = voters.find(|voter| self.view().node(voter.node).is_some_and(works));
        if successor.is_some() {
            self.drive(now, replog::Event::Transfer(successor));
        }
    }

    /// The nodes whose leases the tree must not renew.
    pub(super) fn unfit_nodes(&self) -> BTreeSet<NodeId> {
        let nodes = self.view().nodes.iter().filter(|row| row.is_alive()).map(Node::node_id);
        nodes.filter(|node| self.detector.is_unfit(*node)).collect()
    }

    /// True if `node` is unfit, and holds no lease of this master or an earlier one.
    pub(super) fn must_leave(&self, node: NodeId, now: Time) -> bool {
        let Some(master_state) = self.master_state.as_ref().filter(|_| self.detector.is_unfit(node)) else {
            return false;
        };
        let granted = self.detector.granted(node).unwrap_or_default() + self.config.timings.down_after;
        let by_tree = match self.view().is_watched() {
            true => {
                self.observer_node.cut().map_or(now + self.observer_timings.lease, |cut| cut.lease_end(node))
            }
            false => self.tree_leases,
        };
        let end = granted.max(by_tree).max(master_state.down_not_before) + self.timeouts.longest_extension();
        now >= end.max(self.extended_leases_end()) && self.probes_reach_quorum()
    }
}
