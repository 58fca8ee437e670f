//! Decides the next step that brings an object to its number of copies. Pure.

use crate::racks::Racks;
use base::NodeId;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreHealth {
    Good,
    /// The store serves, but its copies have to move.
    Draining,
    /// Out of service, and expected back.
    Away,
    Lost,
}

/// The object servers.
#[derive(Clone, Default, PartialEq)]
pub struct StoreStates {
    /// A node that is not here has been removed.
    pub health: BTreeMap<NodeId, StoreHealth>,
    /// The stores that take new copies, or will when they are back.
    pub eligible: Vec<NodeId>,
    /// The eligible stores that have no room.
    pub full: Vec<NodeId>,
    pub racks: Racks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebuildAction {
    CopyTo(NodeId),
    Remove(NodeId),
}

impl StoreStates {
    pub fn health(&self, node: NodeId) -> StoreHealth {
        self.health.get(&node).copied().unwrap_or(StoreHealth::Lost)
    }

    pub fn serves(&self, node: NodeId) -> bool {
        matches!(self.health(node), StoreHealth::Good | StoreHealth::Draining)
    }

    /// The copies that an object can have in this cluster.
    pub fn possible(&self, wanted: usize) -> usize {
        wanted.min(self.eligible.len()).max(1)
    }

    /// `failed`: the nodes to which copying has just failed. `spread` varies the choice of a new node.
    pub fn next_step(
        &self,
        listed: &[NodeId],
        current: &[NodeId],
        wanted: usize,
        failed: &[NodeId],
        spread: usize,
    ) -> Option<RebuildAction> {
        let is_good = |node: &NodeId| self.health(*node) == StoreHealth::Good;
        let good = current.iter().copied().filter(is_good).count();
        let has_source = current
            .iter()
            .find(|node| self.health(**node) != StoreHealth::Lost)
            .is_some_and(|node| self.serves(*node));
        if good < wanted && has_source {
            let away = listed.iter().filter(|node| self.health(**node) == StoreHealth::Away).count();
            let is_target =
                |node: &NodeId| is_good(node) && !current.contains(node) && !failed.contains(node);
            let mut new: Vec<NodeId> = self
                .eligible
                .iter()
                .copied()
                .filter(|node| is_target(node) && !self.full.contains(node))
                .collect();
            let shared = |node: &NodeId| self.racks.shared(*node, current.iter().copied().filter(is_good));
            let least = new.iter().map(shared).min();
            new.retain(|node| Some(shared(node)) == least);
            let new = new.get(spread % new.len().max(1)).copied().filter(|_| good + away < wanted);
            if let Some(target) = listed.iter().copied().find(is_target).or(new) {
                return Some(RebuildAction::CopyTo(target));
            }
        }
        let useless = listed.iter().rev().find(|node| !is_good(node) || !current.contains(node));
        let surplus = useless.or(listed.last().filter(|_| good > wanted));
        surplus.filter(|_| good >= self.possible(wanted)).copied().map(RebuildAction::Remove)
    }
}

#[cfg(test)]
mod tests {
    use super::StoreHealth::*;
    use super::*;
    use proptest::prelude::*;

    fn stores(health: &[StoreHealth]) -> StoreStates {
        let health: BTreeMap<_, _> = (1..).map(NodeId).zip(health.iter().copied()).collect();
        let eligible =
            health.iter().filter(|(_, health)| **health != Draining).map(|(node, _)| *node).collect();
        StoreStates { health, eligible, ..StoreStates::default() }
    }

    #[test]
    fn a_node_is_waited_for_then_replaced_and_its_copy_goes_last() {
        let step = |health: &[StoreHealth], listed: &[u32], current: &[u32]| {
            let [listed, current] =
                [listed, current].map(|nodes| nodes.iter().copied().map(NodeId).collect::<Vec<_>>());
            stores(health).next_step(&listed, &current, 2, &[], 0)
        };
        assert_eq!(step(&[Good, Away, Good], &[1, 2], &[1]), None);
        assert_eq!(step(&[Good, Good, Good], &[1, 2], &[1]), Some(RebuildAction::CopyTo(NodeId(2))));
        assert_eq!(step(&[Good, Lost, Good], &[2, 1], &[2, 1]), Some(RebuildAction::CopyTo(NodeId(3))));
        assert_eq!(step(&[Good, Lost, Good], &[2, 1, 3], &[1, 3]), Some(RebuildAction::Remove(NodeId(2))));
        assert_eq!(step(&[Good, Lost], &[1, 2], &[1, 2]), None);
        assert_eq!(step(&[Good, Lost, Good], &[1, 2], &[2]), None);
        assert_eq!(step(&[Good, Draining], &[1, 2], &[1, 2]), Some(RebuildAction::Remove(NodeId(2))));
        assert_eq!(step(&[Away, Draining], &[1, 2], &[1, 2]), None);
    }

    proptest! {
        #[test]
        fn the_steps_end_and_never_leave_too_few_good_copies(
            health in prop::collection::vec(prop::sample::select(vec![Good, Good, Draining, Away, Lost]), 1..6),
            copies in prop::collection::btree_map(1u32..7, any::<bool>(), 1..4),
            wanted in 1usize..4,
        ) {
            let stores = stores(&health);
            let mut listed: Vec<NodeId> = copies.keys().copied().map(NodeId).collect();
            let mut current: Vec<NodeId> = listed.iter().copied().filter(|node| copies[&node.0]).collect();
            for steps in 0.. {
                prop_assert!(steps < 8);
                let (RebuildAction::CopyTo(node) | RebuildAction::Remove(node), step) = match stores.next_step(&listed, &current, wanted, &[], steps) {
                    Some(step) => (step, step),
                    None => break,
                };
                [&mut listed, &mut current].into_iter().for_each(|nodes| nodes.retain(|other| *other != node));
                if step == RebuildAction::CopyTo(node) {
                    prop_assert!(current.iter().any(|source| stores.serves(*source)));
                    [&mut listed, &mut current].into_iter().for_each(|nodes| nodes.push(node));
                } else {
                    prop_assert!(current.iter().filter(|node| stores.health(**node) == Good).count() >= stores.possible(wanted));
                }
            }
        }
    }
}
