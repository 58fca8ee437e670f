//! Decides the next step that brings an object to its number of copies. Pure.

use crate::model::{StoreNumber, Topology, distinct_nodes};
use crate::namespace::ObjectCopies;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreHealth {
    Good,
    /// The store serves, but its copies have to move.
    Draining,
    /// Out of service, and expected back.
    Away,
    /// Out of service, and its copies are rebuilt elsewhere. That alone gives none of them up.
    Lost,
}

/// The object stores.
#[derive(Default)]
pub struct StoreStates {
    /// A store that is not here has been removed.
    pub health: BTreeMap<StoreNumber, StoreHealth>,
    /// The stores that take new copies, or will when they are back.
    pub eligible: Topology,
    /// How many nodes have an eligible store.
    pub nodes: usize,
    /// The stores that have no room.
    pub full: BTreeSet<StoreNumber>,
    pub runs: std::sync::Arc<crate::model::retention::StoreRuns>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebuildAction {
    CopyTo(StoreNumber),
    Remove(StoreNumber),
}

impl StoreStates {
    pub fn health(&self, store: StoreNumber) -> StoreHealth {
        self.health.get(&store).copied().unwrap_or(StoreHealth::Lost)
    }

    pub fn serves(&self, store: StoreNumber) -> bool {
        matches!(self.health(store), StoreHealth::Good | StoreHealth::Draining)
    }

    /// How many copies of an object are in service.
    pub fn serving(&self, copies: &ObjectCopies) -> usize {
        distinct_nodes(copies.current.iter().copied().filter(|store| self.serves(*store)))
    }

    /// The copies that an object can have in this cluster.
    pub fn possible(&self, wanted: usize) -> usize {
        wanted.min(self.nodes).max(1)
    }

    /// Whether the same objects need the same steps under both. The weights only change where a copy goes.
    pub fn is_like(&self, other: &StoreStates) -> bool {
        (&self.health, &self.full) == (&other.health, &other.full)
            && self.eligible.stores().eq(other.eligible.stores())
    }

    /// `failed`: the stores to which copying has just failed.
    pub fn next_step(
        &self,
        copies: &ObjectCopies,
        wanted: usize,
        failed: &[StoreNumber],
    ) -> Option<RebuildAction> {
        let ObjectCopies { object, listed, current, emptied } = copies;
        let is_good = |store: &StoreNumber| self.health(*store) == StoreHealth::Good;
        let good: Vec<StoreNumber> = current.iter().copied().filter(is_good).collect();
        let count = distinct_nodes(good.iter().copied());
        let source = current.iter().find(|store| self.health(**store) != StoreHealth::Lost);
        if count < wanted && source.is_some_and(|store| self.serves(*store)) {
            let is_target = |store: &StoreNumber| {
                is_good(store)
                    && !failed.contains(store)
                    && good.iter().all(|other| other.node() != store.node())
            };
            let away = listed.iter().filter(|store| self.health(**store) == StoreHealth::Away);
            let kept: Vec<StoreNumber> = good.iter().chain(away).copied().collect();
            let new = || {
                let admits = |store| is_target(&store) && !self.full.contains(&store);
                let is_due = distinct_nodes(kept.iter().copied()) < wanted;
                is_due.then(|| self.eligible.place((*object).into(), &kept, admits)).flatten()
            };
            // A stale copy needs only the blocks that differ. One that has lost everything is as good as any other
            // store, and many stores take the copies of a new disk faster than that disk alone.
            let stale = |is_empty| {
                listed.iter().copied().find(|store| is_target(store) && emptied.contains(store) == is_empty)
            };
            if let Some(target) = stale(false).or_else(new).or_else(|| stale(true)) {
                return Some(RebuildAction::CopyTo(target));
            }
        }
        let useless = listed.iter().rev().find(|store| !good.contains(store));
        let shares_node =
            |store: &&StoreNumber| good.iter().any(|other| other != *store && other.node() == store.node());
        let surplus =
            useless.or(listed.iter().find(shares_node)).or(listed.last().filter(|_| count > wanted));
        surplus.filter(|_| count >= self.possible(wanted)).copied().map(RebuildAction::Remove)
    }

    /// The copies that stay once `target` is current. It comes last, so it does not become the primary beside them.
    pub fn listed_after_copy(
        &self,
        copies: &ObjectCopies,
        target: StoreNumber,
        wanted: usize,
    ) -> Vec<StoreNumber> {
        let mut copies = copies.clone();
        let remove = |ObjectCopies { listed, current, .. }: &mut ObjectCopies, store| {
            [listed, current].into_iter().for_each(|list| list.retain(|other| *other != store))
        };
        remove(&mut copies, target);
        [&mut copies.listed, &mut copies.current].into_iter().for_each(|list| list.push(target));
        while let Some(RebuildAction::Remove(store)) = self.next_step(&copies, wanted, &[])
            && store != target
        {
            remove(&mut copies, store);
        }
        copies.listed
    }
}

#[cfg(test)]
mod tests {
    use super::RebuildAction::*;
    use super::StoreHealth::*;
    use super::*;
    use proptest::prelude::*;

    /// The second disk of node 2.
    const SIBLING: u32 = 2 + (1 << 16);

    fn stores(health: impl IntoIterator<Item = (u32, StoreHealth)>) -> StoreStates {
        let health: BTreeMap<_, _> =
            health.into_iter().map(|(store, health)| (StoreNumber(store), health)).collect();
        let eligible =
            health.iter().filter(|(_, health)| **health != Draining).map(|(store, _)| (*store, None));
        let eligible = Topology::new(&eligible.collect(), Default::default());
        StoreStates { health, nodes: eligible.nodes().len(), eligible, ..StoreStates::default() }
    }

    fn copies(listed: &[u32], current: &[u32]) -> ObjectCopies {
        let [listed, current] =
            [listed, current].map(|stores| stores.iter().copied().map(StoreNumber).collect());
        ObjectCopies { object: Default::default(), listed, current, emptied: Vec::new() }
    }

    #[test]
    fn a_node_is_waited_for_then_replaced_and_its_copy_goes_last() {
        let step = |health: &[StoreHealth], listed: &[u32], current: &[u32]| {
            stores((1..).zip(health.iter().copied())).next_step(&copies(listed, current), 2, &[])
        };
        assert_eq!(step(&[Good, Away, Good], &[1, 2], &[1]), None);
        assert_eq!(step(&[Good, Good, Good], &[1, 2], &[1]), Some(CopyTo(StoreNumber(2))));
        assert_eq!(step(&[Good, Lost, Good], &[2, 1], &[2, 1]), Some(CopyTo(StoreNumber(3))));
        assert_eq!(step(&[Good, Lost, Good], &[2, 1, 3], &[1, 3]), Some(Remove(StoreNumber(2))));
        assert_eq!(step(&[Good, Lost], &[1, 2], &[1, 2]), None);
        assert_eq!(step(&[Good, Lost, Good], &[1, 2], &[2]), None);
        assert_eq!(step(&[Good, Draining], &[1, 2], &[1, 2]), Some(Remove(StoreNumber(2))));
        assert_eq!(step(&[Away, Draining], &[1, 2], &[1, 2]), None);
    }

    #[test]
    fn a_copy_moves_to_another_disk_of_its_node_and_two_there_count_as_one() {
        let step = |health, listed: &[u32], wanted| {
            stores([(1, Good), (2, health), (SIBLING, Good)]).next_step(&copies(listed, listed), wanted, &[])
        };
        assert_eq!(step(Draining, &[1, 2], 2), Some(CopyTo(StoreNumber(SIBLING))));
        assert_eq!(step(Away, &[1, 2], 3), None);
        assert_eq!(step(Good, &[1, 2], 3), None);
        assert_eq!(step(Good, &[2, SIBLING], 2), Some(CopyTo(StoreNumber(1))));
        assert_eq!(step(Good, &[2, SIBLING, 1], 2), Some(Remove(StoreNumber(2))));
    }

    #[test]
    fn a_new_copy_replaces_others_only_if_enough_good_ones_are_left() {
        let listed = |health: &[StoreHealth], listed: &[u32], current: &[u32], wanted| {
            let stores = stores((1..).zip(health.iter().copied()));
            let after = stores.listed_after_copy(&copies(listed, current), StoreNumber(3), wanted);
            Vec::from_iter(after.iter().map(|store| store.0))
        };
        assert_eq!(listed(&[Good, Lost, Good], &[2, 1], &[1], 2), [1, 3]);
        assert_eq!(listed(&[Draining, Good, Good], &[1], &[1], 1), [3]);
        assert_eq!(listed(&[Good, Good, Good], &[3, 1], &[1], 2), [1, 3]);
        assert_eq!(listed(&[Draining, Good, Away], &[1], &[1], 1), [1, 3]);
        assert_eq!(listed(&[Draining, Lost, Good, Good], &[1, 2], &[1, 2], 2), [1, 2, 3]);
        assert_eq!(listed(&[Good, Good, Good], &[1, 2], &[1, 2], 2), [1, 2, 3]);
    }

    proptest! {
        #[test]
        fn the_steps_end_and_never_leave_too_few_good_copies(
            health in prop::collection::vec(prop::sample::select(vec![Good, Good, Draining, Away, Lost]), 1..7),
            held in prop::collection::btree_map(0usize..7, any::<bool>(), 1..4),
            wanted in 1usize..4,
        ) {
            let numbers = [1, 2, SIBLING, 3, 1 + (1 << 16), 4, 5];
            let stores = stores(numbers.into_iter().zip(health));
            let current: Vec<u32> = held.iter().filter(|(_, is_current)| **is_current).map(|(at, _)| numbers[*at]).collect();
            let mut copies = copies(&Vec::from_iter(held.keys().map(|at| numbers[*at])), &current);
            for steps in 0.. {
                prop_assert!(steps < 8);
                let Some(step @ (CopyTo(store) | Remove(store))) = stores.next_step(&copies, wanted, &[]) else { break };
                let ObjectCopies { listed, current, .. } = &mut copies;
                [&mut *listed, &mut *current].into_iter().for_each(|list| list.retain(|other| *other != store));
                if step == CopyTo(store) {
                    prop_assert!(current.iter().any(|source| stores.serves(*source)));
                    [listed, current].into_iter().for_each(|list| list.push(store));
                } else {
                    let good = current.iter().copied().filter(|store| stores.health(*store) == Good);
                    prop_assert!(distinct_nodes(good) >= stores.possible(wanted));
                }
            }
        }
    }
}
