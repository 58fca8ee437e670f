//! Chooses stores by their room and their racks. Pure.

use crate::mds::reports::headroom;
use crate::racks::Racks;
use crate::wire::DiskSpace;
use base::NodeId;
use std::collections::BTreeMap;

/// Stores whose used fractions differ by less than this count as balanced.
const EVEN: f64 = 0.05;

pub struct StoreCapacities {
    /// The space of the stores in service. `available` is what objects may take.
    pub rooms: BTreeMap<NodeId, DiskSpace>,
    /// The stores that take new copies.
    pub targets: Vec<NodeId>,
    pub racks: Racks,
}

impl StoreCapacities {
    /// The share of a store that would be in use with so many more bytes.
    fn usage(&self, node: NodeId, added: i64) -> f64 {
        self.rooms
            .get(&node)
            .map_or(0.0, |room| 1.0 - (room.available as f64 - added as f64) / room.total.max(1) as f64)
    }

    fn shared(&self, node: NodeId, nodes: &[NodeId], from: NodeId) -> usize {
        self.racks.shared(node, nodes.iter().copied().filter(|other| *other != from))
    }

    /// The best store for the copy on `from`, of an object whose copies are on `nodes`.
    pub fn place(&self, nodes: &[NodeId], from: NodeId, bytes: u64) -> Option<NodeId> {
        let fits = |node: &NodeId| {
            self.rooms
                .get(node)
                .is_some_and(|room| room.available >= bytes.saturating_add(headroom(room.total)))
        };
        let candidates = self.targets.iter().copied().filter(|node| !nodes.contains(node)).filter(fits);
        let rank = |node: NodeId| (self.shared(node, nodes, from), self.usage(node, bytes.cast_signed()));
        candidates.min_by(|a, b| rank(*a).partial_cmp(&rank(*b)).unwrap_or(std::cmp::Ordering::Equal))
    }

    /// A move of one copy that spreads the object over more racks, or over as many and emptier stores.
    pub fn improve(&self, nodes: &[NodeId], bytes: u64) -> Option<(NodeId, NodeId)> {
        let mut sources: Vec<NodeId> =
            nodes.iter().copied().filter(|node| self.rooms.contains_key(node)).collect();
        sources.sort_by(|a, b| self.usage(*b, 0).total_cmp(&self.usage(*a, 0)));
        sources.into_iter().find_map(|from| {
            let (to, bytes) = (self.place(nodes, from, bytes)?, bytes.cast_signed());
            let evens_out = bytes > 0
                && self.usage(from, 0) - self.usage(to, 0) > EVEN
                && self.usage(to, bytes) <= self.usage(from, -bytes);
            let (before, after) = (self.shared(from, nodes, from), self.shared(to, nodes, from));
            (after < before || (after == before && evens_out)).then_some((from, to))
        })
    }

    pub fn record_move(&mut self, nodes: &mut [NodeId], from: NodeId, to: NodeId, bytes: u64) {
        nodes.iter_mut().filter(|node| **node == from).for_each(|node| *node = to);
        self.rooms.entry(from).and_modify(|room| room.available = room.available.saturating_add(bytes));
        self.rooms.entry(to).and_modify(|room| room.available = room.available.saturating_sub(bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn spaces(available_gib: &[u64], racks: &[(u32, u32)]) -> StoreCapacities {
        let room = |gib: &u64| DiskSpace { total: 100 * GIB, free: gib * GIB, available: gib * GIB };
        let rooms: BTreeMap<_, _> = (1..).map(NodeId).zip(available_gib.iter().map(room)).collect();
        StoreCapacities {
            targets: rooms.keys().copied().collect(),
            rooms,
            racks: Racks { first: racks.iter().copied().collect() },
        }
    }

    #[test]
    fn moves_end_with_even_stores() {
        let (mut spaces, mut objects) = (spaces(&[10, 10, 100, 100], &[]), vec![[NodeId(1), NodeId(2)]; 90]);
        for nodes in &mut objects {
            while let Some((from, to)) = spaces.improve(nodes, GIB) {
                spaces.record_move(nodes, from, to, GIB);
            }
        }
        assert_eq!(
            spaces.rooms.values().map(|room| room.available / GIB).collect::<Vec<_>>(),
            [53, 53, 57, 57]
        );
    }

    #[test]
    fn racks_count_more_than_room_but_a_copy_has_to_fit() {
        let (nodes, racks) = ([NodeId(1), NodeId(2)], [(1, 1), (2, 1), (3, 1), (4, 4)]);
        assert_eq!(spaces(&[40, 50, 90, 20], &racks).improve(&nodes, GIB), Some((NodeId(1), NodeId(4))));
        assert_eq!(spaces(&[40, 50, 90, 1], &racks).improve(&nodes, GIB), Some((NodeId(1), NodeId(3))));
        assert_eq!(spaces(&[90, 50, 90, 5], &racks).improve(&[NodeId(1), NodeId(4)], GIB), None);
    }
}
