//! The roster: the rings and the tree order of one committed view. Built once per view, and shared.
//!
//! Invariant: two nodes with the same view have the same roster, so they agree on the observers, the relays and the positions in
//! the tree.

use super::rings::{Rings, ring_position};
use super::timings::ObserverTimings;
use crate::wire::View;
use base::{Epoch, Incarnation, NodeId};

#[doc(hidden)]
pub use crate::compat::observers_roster::*;

/// The ring number whose hashes sort the nodes for the heartbeat tree. No observer ring uses it.
const LINE: u32 = u32::MAX;
/// The number of nodes that batch alerts for the master.
const RELAYS: u64 = 32;
/// With fewer members than this, alerts go to the master directly.
const RELAYED_MIN: usize = 256;

/// The live nodes of one view, with their rings and tree positions.
#[derive(Clone, Debug)]
pub struct Roster {
    /// The view's epoch.
    pub epoch: Epoch,
    /// The master. It is observed like any node, so that it has observers under the next master too. But it observes no node, and as the
    /// tree's root it belongs to no span.
    pub master: NodeId,
    rings: Rings,
    /// The live nodes, ascending, with their incarnations.
    alive: Vec<(NodeId, Incarnation)>,
    /// All live nodes except the master, each with its `line_position`, sorted by that.
    line: Vec<(u64, NodeId)>,
}

impl Roster {
    /// Builds a roster in observer mode from a view's epoch, master, and UP or STALLED incarnations, in any order. Of two
    /// incarnations of one node, the later counts.
    pub fn new(
        epoch: Epoch,
        master: NodeId,
        alive: impl IntoIterator<Item = (NodeId, Incarnation)>,
        timings: &ObserverTimings,
    ) -> Roster {
        let mut alive: Vec<_> = alive.into_iter().collect();
        alive.sort_unstable();
        alive.reverse();
        alive.dedup_by_key(|(node, _)| *node);
        alive.reverse();
        let members: Vec<_> = alive.iter().map(|(node, _)| *node).collect();
        let others = members.iter().filter(|node| **node != master);
        let mut line: Vec<_> = others.map(|&node| (line_position(node), node)).collect();
        line.sort_unstable();
        Roster { epoch, master, rings: Rings::new(&members, timings.watchers), alive, line }
    }

    /// The roster of `view`. In direct mode no node has observers.
    pub fn of(view: &View, timings: &ObserverTimings) -> Roster {
        let alive = view.lives().map(|(node, incarnation, _)| (node, incarnation));
        let timings =
            ObserverTimings { watchers: if view.is_watched() { timings.watchers } else { 0 }, ..*timings };
        Roster::new(view.epoch(), NodeId(view.master), alive, &timings)
    }

    /// The observers of `node`; none if it is not alive. The master observes no node.
    pub fn watchers(&self, node: NodeId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.rings.watchers(node).filter(|observer| *observer != self.master)
    }

    /// The subjects that `node` observes.
    pub fn subjects(&self, node: NodeId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.rings.subjects(node).filter(move |_| node != self.master)
    }

    /// True if `observer` observes `subject`.
    pub fn watches(&self, observer: NodeId, subject: NodeId) -> bool {
        self.watchers(subject).any(|one| one == observer)
    }

    /// The nodes that the tree reaches, by position: all live ones except the master.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.line.iter().map(|(_, node)| *node)
    }

    /// The incarnation of `node` in this view; `None` if it is not alive.
    pub fn life(&self, node: NodeId) -> Option<Incarnation> {
        self.alive.binary_search_by_key(&node, |(node, _)| *node).ok().map(|at| self.alive[at].1)
    }

    /// The members whose `line_position` is in `low..high` (`None`: no upper bound), in order.
    pub fn between(&self, low: u64, high: Option<u64>) -> &[(u64, NodeId)] {
        let from = self.line.partition_point(|(position, _)| *position < low);
        let to =
            high.map_or(self.line.len(), |high| self.line.partition_point(|(position, _)| *position < high));
        &self.line[from..to.max(from)]
    }

    /// The destinations of an alert's `attempt`-th transmission: two relays, then two others, then the master.
    pub fn relays(&self, observer: NodeId, attempt: u32) -> Vec<NodeId> {
        if self.line.len() < RELAYED_MIN || attempt > 1 {
            return vec![self.master];
        }
        let first = u64::from(observer.0) + u64::from(attempt) * (RELAYS / 4);
        [first, first + RELAYS / 2].map(|number| self.relay(number % RELAYS)).to_vec()
    }

    fn relay(&self, number: u64) -> NodeId {
        let low = number << (u64::BITS - RELAYS.ilog2());
        let high = low.checked_add(1 << (u64::BITS - RELAYS.ilog2()));
        // Take the last node of the interval, because the first ones are already busy as inner nodes of the tree.
        let found = self.between(low, high).last().or(self.line.last());
        found.map_or(self.master, |(_, node)| *node)
    }
}

/// A node's sort key in the heartbeat tree: a hash of its id. Each subtree covers one interval (span) of these keys.
pub fn line_position(node: NodeId) -> u64 {
    ring_position(LINE, node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn roster(size: u32) -> Roster {
        let alive = (1..=size).map(|id| (NodeId(id), Incarnation(u64::from(id))));
        Roster::new(Epoch(4), NodeId(1), alive, &ObserverTimings::default())
    }

    #[test]
    fn the_master_is_watched_but_not_on_the_line_and_the_later_life_holds() {
        let rows = [(3, 1), (1, 9), (2, 5), (3, 7), (2, 4)];
        let alive = rows.map(|(id, incarnation)| (NodeId(id), Incarnation(incarnation)));
        let roster = Roster::new(Epoch(1), NodeId(1), alive, &ObserverTimings::default());
        assert_eq!(roster.members().collect::<BTreeSet<_>>(), [2, 3].map(NodeId).into());
        assert_eq!(roster.life(NodeId(3)), Some(Incarnation(7)));
        assert_eq!(roster.life(NodeId(2)), Some(Incarnation(5)));
        assert_eq!(roster.life(NodeId(1)), Some(Incarnation(9)));
        assert_eq!(roster.life(NodeId(4)), None);
        let observers: BTreeSet<_> = roster.watchers(NodeId(1)).collect();
        assert_eq!(observers, [2, 3].map(NodeId).into());
        assert_eq!(roster.watchers(NodeId(2)).collect::<Vec<_>>(), [NodeId(3)]);
        assert!(roster.subjects(NodeId(1)).next().is_none() && roster.watches(NodeId(2), NodeId(1)));
    }

    #[test]
    fn a_part_of_the_line_has_its_members_in_order() {
        let roster = roster(100);
        assert_eq!(roster.between(0, None).len(), 99);
        let half = 1 << 63;
        let (low, high) = (roster.between(0, Some(half)), roster.between(half, None));
        assert_eq!(low.len() + high.len(), 99);
        assert!(low.iter().all(|(position, node)| *position < half && *position == line_position(*node)));
        assert!(roster.between(half, Some(0)).is_empty());
    }

    #[test]
    fn alarms_go_over_four_different_relays_and_then_to_the_master() {
        let roster = roster(1_000);
        let relays = |id, attempt| roster.relays(NodeId(id), attempt);
        let all: BTreeSet<NodeId> = (2..=1_000).flat_map(|id| relays(id, 0)).collect();
        assert_eq!(all.len(), RELAYS as usize);
        for id in 2..=1_000 {
            let four: BTreeSet<_> = [relays(id, 0), relays(id, 1)].concat().into_iter().collect();
            assert_eq!(four.len(), 4);
            assert_eq!(relays(id, 2), [NodeId(1)]);
        }
        assert_eq!(super::tests::roster(100).relays(NodeId(5), 0), [NodeId(1)]);
    }
}
