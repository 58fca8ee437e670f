//! Decides which copies should move for the sake of space or racks. The topology chooses where to. Pure.

use crate::mds::stores::headroom;
use crate::model::{DiskSpace, ObjectId, StoreNumber, Topology};
use std::collections::{BTreeMap, BTreeSet};

/// Stores whose used fractions differ by less than this count as balanced.
const EVEN: f64 = 0.05;

pub struct StoreCapacities {
    /// The space of the stores in service. `available` is what objects may take.
    pub rooms: BTreeMap<StoreNumber, DiskSpace>,
    /// The stores that take new copies.
    pub targets: BTreeSet<StoreNumber>,
    pub topology: Topology,
}

/// An object whose copies may move.
pub struct MovingObject {
    pub object: ObjectId,
    pub stores: Vec<StoreNumber>,
    pub bytes: u64,
}

impl MovingObject {
    fn others(&self, from: StoreNumber) -> Vec<StoreNumber> {
        self.stores.iter().copied().filter(|other| *other != from).collect()
    }
}

impl StoreCapacities {
    /// The share of a store that would be in use with so many more bytes.
    fn usage(&self, store: StoreNumber, added: i64) -> f64 {
        self.rooms
            .get(&store)
            .map_or(0.0, |room| 1.0 - (room.available as f64 - added as f64) / room.total.max(1) as f64)
    }

    /// Whether copies of so many bytes fit without a look at each: twice over, also if their other copies are on the
    /// nodes with the most room.
    pub fn has_ample_room(&self, bytes: u64) -> bool {
        let mut by_node = BTreeMap::<_, u64>::new();
        for (store, room) in self.rooms.iter().filter(|(store, _)| self.targets.contains(store)) {
            let sum = by_node.entry(store.node()).or_default();
            *sum = sum.saturating_add(room.available.saturating_sub(headroom(room.total)));
        }
        let mut rooms: Vec<u64> = by_node.into_values().collect();
        rooms.sort_unstable();
        let usable = rooms.iter().rev().skip(crate::rpc::admin::COPIES_MAX as usize - 1);
        usable.fold(0, |sum: u64, room| sum.saturating_add(*room)) / 2 >= bytes
    }

    /// A store with room for the copy on `from`.
    pub fn place(&self, moving: &MovingObject, from: StoreNumber) -> Option<StoreNumber> {
        self.place_if(moving, from, |_| true)
    }

    fn place_if(
        &self,
        moving: &MovingObject,
        from: StoreNumber,
        admits: impl Fn(StoreNumber) -> bool,
    ) -> Option<StoreNumber> {
        let fits = |room: &DiskSpace| room.available >= moving.bytes.saturating_add(headroom(room.total));
        let is_target =
            |to| to != from && self.targets.contains(&to) && self.rooms.get(&to).is_some_and(fits);
        self.topology.place(moving.object, &moving.others(from), |to| is_target(to) && admits(to))
    }

    /// A move of one copy that spreads the object over more racks, or over as many and emptier stores.
    pub fn improve(&self, moving: &MovingObject) -> Option<(StoreNumber, StoreNumber)> {
        let mut sources: Vec<_> =
            moving.stores.iter().copied().filter(|store| self.rooms.contains_key(store)).collect();
        sources.sort_by(|a, b| self.usage(*b, 0).total_cmp(&self.usage(*a, 0)));
        sources.into_iter().find_map(|from| {
            let (others, bytes) = (moving.others(from), moving.bytes.cast_signed());
            let before = self.topology.shared_racks(from, &others);
            let is_better = |to| {
                let evens_out = bytes > 0
                    && self.usage(from, 0) - self.usage(to, 0) > EVEN
                    && self.usage(to, bytes) <= self.usage(from, -bytes);
                let after = self.topology.shared_racks(to, &others);
                after < before || (after == before && evens_out)
            };
            Some((from, self.place_if(moving, from, is_better)?))
        })
    }

    pub fn record_move(&mut self, moving: &mut MovingObject, from: StoreNumber, to: StoreNumber) {
        moving.stores.iter_mut().filter(|store| **store == from).for_each(|store| *store = to);
        self.rooms
            .entry(from)
            .and_modify(|room| room.available = room.available.saturating_add(moving.bytes));
        self.rooms.entry(to).and_modify(|room| room.available = room.available.saturating_sub(moving.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Racks;

    const GIB: u64 = 1 << 30;

    fn spaces(available_gib: &[u64], racks: &[(u32, u32)]) -> StoreCapacities {
        let room = |gib: &u64| DiskSpace { total: 100 * GIB, free: gib * GIB, available: gib * GIB };
        let rooms: BTreeMap<_, _> = (1..).map(StoreNumber).zip(available_gib.iter().map(room)).collect();
        let known = rooms.iter().map(|(store, room)| (*store, Some(*room))).collect();
        let topology = Topology::new(&known, Racks { first: racks.iter().copied().collect() });
        StoreCapacities { targets: rooms.keys().copied().collect(), rooms, topology }
    }

    fn object(ino: u64, stores: [u32; 2]) -> MovingObject {
        MovingObject {
            object: ObjectId { ino, stripe: 0 },
            stores: stores.map(StoreNumber).into(),
            bytes: GIB,
        }
    }

    #[test]
    fn moves_end_with_even_stores() {
        let mut spaces = spaces(&[10, 10, 100, 100], &[]);
        for mut moving in (0..90).map(|ino| object(ino, [1, 2])) {
            while let Some((from, to)) = spaces.improve(&moving) {
                spaces.record_move(&mut moving, from, to);
            }
        }
        let free: BTreeSet<u64> = spaces.rooms.values().map(|room| room.available / GIB).collect();
        assert!(free.last().unwrap() - free.first().unwrap() <= 5, "{free:?}");
    }

    #[test]
    fn racks_count_more_than_room_but_a_copy_has_to_fit() {
        let improve = |free: &[u64], stores| {
            let moved = spaces(free, &[(1, 1), (2, 1), (3, 1), (4, 4)]).improve(&object(1, stores));
            moved.map(|(from, to)| (from.0, to.0))
        };
        assert_eq!(improve(&[40, 50, 90, 20], [1, 2]), Some((1, 4)));
        assert_eq!(improve(&[40, 50, 90, 1], [1, 2]), Some((1, 3)));
        assert_eq!(improve(&[90, 50, 90, 5], [1, 4]), None);
    }
}
