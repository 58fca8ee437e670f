//! The rings that assign observers to subjects, as a function of the member set alone.
//!
//! Each ring orders all members pseudo-randomly, by a hash of the ring and the node id, so a position does not depend on the
//! other members. On each ring a node is observed by the next node that does not already observe it. Many such rings form an
//! expander: whichever part of a cluster is cut off, most of its observers are outside it (Rapid, USENIX ATC 2018).
//!
//! Invariant: the same members give the same rings; a join or departure changes only the observers of its neighbours; no node
//! observes itself, or another node twice.

use base::{NodeId, Prng};

#[doc(hidden)]
pub use crate::compat::observers_rings::*;

/// A node's position on a ring. Distinct for any two nodes. All machines must compute the same value, so it can never change.
pub fn ring_position(ring: u32, node: NodeId) -> u64 {
    Prng::new((u64::from(ring) << 32) | u64::from(node.0)).next_u64()
}

/// The rings of one set of members.
#[derive(Clone, Debug)]
pub struct Rings {
    members: Vec<NodeId>,
    /// The observers of all members as indices into `members`: a flat table with `each` entries per member.
    watchers: Vec<u32>,
    each: usize,
    /// For each member, the offset of its subjects in `subjects`.
    starts: Vec<u32>,
    subjects: Vec<u32>,
}

impl Rings {
    /// Builds the rings of `members` (ascending, distinct). Each gets the given number of observers, or all others if there are
    /// fewer.
    pub fn new(members: &[NodeId], observers: usize) -> Rings {
        base::dev_assert!(members.windows(2).all(|pair| pair[0] < pair[1]));
        let each = observers.min(members.len().saturating_sub(1));
        let mut table = vec![u32::MAX; members.len() * each];
        for ring in 0..each {
            let op = ordered(members, ring as u32);
            for (at, &subject) in op.iter().enumerate() {
                let row = &mut table[subject as usize * each..][..each];
                let behind = op[at + 1..].iter().chain(&op[..at]);
                let next = behind.copied().find(|observer| !row[..ring].contains(observer));
                row[ring] = next.expect("there are more others than rings");
            }
        }
        let (starts, subjects) = inverted(&table, each, members.len());
        Rings { members: members.to_vec(), watchers: table, each, starts, subjects }
    }

    /// All members, ascending.
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// The observers of `node`; none if it is not a member.
    pub fn watchers(&self, node: NodeId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let row = self.row(node).map_or(0..0, |at| at * self.each..(at + 1) * self.each);
        self.watchers[row].iter().map(|&at| self.members[at as usize])
    }

    /// The subjects that `node` observes.
    pub fn subjects(&self, node: NodeId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let row = self.row(node).map_or(0..0, |at| self.starts[at] as usize..self.starts[at + 1] as usize);
        self.subjects[row].iter().map(|&at| self.members[at as usize])
    }

    /// True if `observer` observes `subject`.
    pub fn watches(&self, observer: NodeId, subject: NodeId) -> bool {
        self.watchers(subject).any(|one| one == observer)
    }

    fn row(&self, node: NodeId) -> Option<usize> {
        self.members.binary_search(&node).ok()
    }
}

/// The members' indices in the order of a ring.
fn ordered(members: &[NodeId], ring: u32) -> Vec<u32> {
    let mut places: Vec<(u64, u32)> =
        members.iter().zip(0..).map(|(&node, at)| (ring_position(ring, node), at)).collect();
    places.sort_unstable();
    places.into_iter().map(|(_, at)| at).collect()
}

/// Inverts the observer table into each member's list of subjects.
fn inverted(observers: &[u32], each: usize, members: usize) -> (Vec<u32>, Vec<u32>) {
    let mut starts = vec![0u32; members + 1];
    for &observer in observers {
        starts[observer as usize + 1] += 1;
    }
    for at in 0..members {
        starts[at + 1] += starts[at];
    }
    let mut free = starts.clone();
    let mut subjects = vec![0; observers.len()];
    for (at, &observer) in observers.iter().enumerate() {
        let slot = &mut free[observer as usize];
        subjects[*slot as usize] = (at / each.max(1)) as u32;
        *slot += 1;
    }
    (starts, subjects)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn nodes(ids: impl IntoIterator<Item = u32>) -> Vec<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    #[test]
    fn a_place_is_the_same_on_every_machine_for_ever() {
        assert_eq!(ring_position(0, NodeId(1)), 0x910a_2dec_8902_5cc1);
        assert_ne!(ring_position(0, NodeId(1)), ring_position(1, NodeId(1)));
    }

    #[test]
    fn a_coming_or_going_node_moves_only_its_neighbours() {
        let before = Rings::new(&nodes(1..=1_000), 10);
        let after = Rings::new(&nodes((1..=1_000).filter(|id| *id != 500)), 10);
        let watch = |rings: &Rings| -> BTreeSet<(u32, u32)> {
            rings.members().iter().flat_map(|&s| rings.watchers(s).map(move |w| (w.0, s.0))).collect()
        };
        let (before, after) = (watch(&before), watch(&after));
        let untouched =
            before.iter().filter(|(w, s)| *w != 500 && *s != 500 && !after.contains(&(*w, *s))).count();
        assert!(untouched <= 2, "{untouched} pairs changed that had nothing to do with it");
        let new = after.difference(&before).count();
        assert!((10..=12).contains(&new), "{new} new pairs take the place of its ten subjects' lost ones");
    }

    #[test]
    fn nobody_watches_far_more_than_others() {
        let rings = Rings::new(&nodes(1..=10_000), 10);
        let most = rings.members().iter().map(|&node| rings.subjects(node).count()).max();
        assert!(most <= Some(14), "{most:?}");
    }

    proptest! {
        #[test]
        fn watchers_are_different_others_and_the_inverse_is_one(ids in prop::collection::btree_set(1u32..5_000, 0..60), k in 0usize..12) {
            let members = nodes(ids);
            let rings = Rings::new(&members, k);
            for &node in &members {
                let observers: BTreeSet<NodeId> = rings.watchers(node).collect();
                prop_assert_eq!(observers.len(), k.min(members.len() - 1));
                prop_assert!(!observers.contains(&node));
                for observer in observers {
                    prop_assert!(rings.subjects(observer).any(|subject| subject == node));
                    prop_assert!(rings.watches(observer, node));
                }
            }
            let pairs: usize = members.iter().map(|&node| rings.subjects(node).count()).sum();
            prop_assert_eq!(pairs, members.len() * k.min(members.len().saturating_sub(1)));
            prop_assert_eq!(rings.watchers(NodeId(9_999)).count(), 0);
        }
    }
}
