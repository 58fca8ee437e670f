//! The master's state as the root of the tree.
//!
//! Invariant: a round is closed once; a node that is proposed DOWN, or whose lease is withheld, counts as not having acknowledged
//! it.

use crate::observers::roster::Roster;
use base::{Incarnation, NodeId, Time};
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub(super) struct RootState {
    /// When the next round begins.
    pub(super) due: Time,
    /// The number of the last closed round. `unheard` lists the nodes that did not acknowledge it.
    pub(super) heard: u64,
    pub(super) unheard: Vec<u32>,
    /// When the last acknowledgement of the open round arrived.
    pub(super) collected: Time,
    /// The epoch of the open round's heartbeats.
    pub(super) sent_epoch: u64,
    /// Incarnations that are proposed DOWN, whose leases are no longer renewed.
    pub(super) proposed_down: BTreeSet<(NodeId, Incarnation)>,
    /// Nodes whose leases are not renewed now.
    pub(super) withheld: BTreeSet<NodeId>,
    /// The number of coming rounds that are not slowed down, because a node may be waiting for a lease.
    pub(super) prompt_rounds: u32,
}

impl RootState {
    pub(super) fn new(now: Time, sent_epoch: u64) -> RootState {
        RootState {
            due: now,
            heard: 0,
            unheard: Vec::new(),
            collected: now,
            sent_epoch,
            proposed_down: BTreeSet::new(),
            withheld: BTreeSet::new(),
            prompt_rounds: 0,
        }
    }

    /// Closes a round that `missing` did not acknowledge. Returns the nodes whose leases it does not renew.
    pub(super) fn close(&mut self, round: u64, missing: Vec<NodeId>, roster: &Roster) -> Vec<NodeId> {
        self.proposed_down.retain(|(node, incarnation)| roster.life(*node) == Some(*incarnation));
        let held_back = self.proposed_down.iter().map(|(node, _)| *node).chain(self.withheld.iter().copied());
        let unheard: BTreeSet<NodeId> = missing.into_iter().chain(held_back).collect();
        self.heard = round;
        self.unheard = unheard.iter().map(|node| node.0).collect();
        unheard.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observers::ObserverTimings;
    use base::Epoch;

    #[test]
    fn who_is_given_up_is_not_heard_until_another_life_of_it_is_there() {
        let roster = |incarnation| {
            let alive = [
                (NodeId(1), Incarnation(1)),
                (NodeId(2), Incarnation(incarnation)),
                (NodeId(3), Incarnation(1)),
            ];
            Roster::new(Epoch(1), NodeId(1), alive, &ObserverTimings::default())
        };
        let mut master_state = RootState::new(Time(1), 1);
        master_state.proposed_down.insert((NodeId(2), Incarnation(1)));
        master_state.withheld.insert(NodeId(3));
        assert_eq!(master_state.close(1, vec![NodeId(3)], &roster(1)), [NodeId(2), NodeId(3)]);
        assert_eq!((master_state.heard, master_state.unheard.as_slice()), (1, [2, 3].as_slice()));
        master_state.withheld.clear();
        assert_eq!(master_state.close(2, Vec::new(), &roster(4)), []);
    }
}
