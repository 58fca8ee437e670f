//! Decides where copies go: those of new objects, of rebuilds and of moves. Pure.
//!
//! For each file the stores are laid around a circle, shuffled by a hash of its inode number, but with the disks of a
//! node and the nodes of a rack side by side. Each store has an arc as long as its weight. A file's stripes, and an
//! object's copies, lie at equal distances on that circle (systematic sampling). So every store gets its weight's
//! share, and the choices are as far apart as the racks and nodes allow. Rendezvous hashing would give large stores too
//! little, because it cannot choose one of them twice for a file.
//!
//! The inode records the result, so a change of the topology moves nothing.

use super::layout::{Layout, STRIPE_BYTES_DEFAULT, StripePattern};
use super::{DiskSpace, ObjectId, ObjectMap, Racks, StoreNumber};
use base::NodeId;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// The most objects of a file. An inode with more would not fit the batches of the metadata server.
const STRIPE_COUNT_MAX: usize = 1_000;
/// The weight of stores whose sizes are not known.
const WEIGHT_DEFAULT: u64 = 1 << 20;
/// A store's free share counts in this many steps, so that clients need a new topology only now and then.
const FREE_STEPS: f64 = 8.0;

pub static EMPTY: Topology = Topology { stores: Vec::new(), racks: Racks { first: BTreeMap::new() } };

/// The stores that take new copies.
#[derive(Clone, PartialEq, Message)]
pub struct Topology {
    #[prost(message, repeated, tag = "1")]
    stores: Vec<WeightedStore>,
    #[prost(message, required, tag = "2")]
    pub racks: Racks,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct WeightedStore {
    #[prost(uint32, tag = "1")]
    number: u32,
    #[prost(uint64, tag = "2")]
    weight: u64,
}

impl WeightedStore {
    fn store(&self) -> StoreNumber {
        StoreNumber(self.number)
    }
}

/// What a hash decides. Each decision has its own, so that they are independent.
#[derive(Clone, Copy)]
enum Draw {
    RackOrder,
    NodeOrder,
    DiskOrder,
    FirstStripe,
    PlaceInArc,
    FurtherCopy,
}

/// A fraction of one, in units of 2^-64.
fn draw(what: Draw, ino: u64, number: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed([ino, number].map(u64::to_le_bytes).as_flattened(), what as u64)
}

fn share_of(whole: u64, fraction: u64) -> u64 {
    ((u128::from(whole) * u128::from(fraction)) >> u64::BITS) as u64
}

/// Stores whose arcs follow each other.
struct Circle(Vec<WeightedStore>);

impl Circle {
    fn length(&self) -> u64 {
        self.0.iter().map(|arc| arc.weight).sum()
    }

    fn at(&self, mut point: u64) -> Option<StoreNumber> {
        let holds = |arc: &&WeightedStore| point.checked_sub(arc.weight).map(|rest| point = rest).is_none();
        self.0.iter().find(holds).map(WeightedStore::store)
    }

    /// The point at this `fraction` of the store's arc.
    fn point_in(&self, store: StoreNumber, fraction: u64) -> Option<u64> {
        let at = self.0.iter().position(|arc| arc.store() == store)?;
        Some(self.0[..at].iter().map(|arc| arc.weight).sum::<u64>() + share_of(self.0[at].weight, fraction))
    }
}

impl Topology {
    /// Weighs each store by its size and its free share, so that one that has fallen behind catches up. A store whose
    /// space is not known counts as an average one.
    pub fn new(spaces: &BTreeMap<StoreNumber, Option<DiskSpace>>, racks: Racks) -> Topology {
        let known = |space: &Option<DiskSpace>| space.filter(|space| space.total > 0);
        let free = |space: DiskSpace| space.available.min(space.total) as f64 / space.total as f64;
        let freest = spaces.values().filter_map(known).map(free).fold(f64::MIN_POSITIVE, f64::max);
        let weight = |space: DiskSpace| {
            (space.total >> 16).max(1) * (FREE_STEPS * free(space) / freest).round().max(1.0) as u64
        };
        let weights: Vec<u64> = spaces.values().filter_map(known).map(weight).collect();
        let average = weights.iter().sum::<u64>().checked_div(weights.len() as u64).unwrap_or(WEIGHT_DEFAULT);
        let weighted = |(store, space): (&StoreNumber, _)| WeightedStore {
            number: store.0,
            weight: known(space).map_or(average, weight),
        };
        Topology { stores: spaces.iter().map(weighted).collect(), racks }
    }

    /// Nodes with one store each, all of the same size.
    pub fn of_nodes(nodes: impl IntoIterator<Item = NodeId>, racks: Racks) -> Topology {
        Topology::new(&nodes.into_iter().map(|node| (StoreNumber::first_of(node), None)).collect(), racks)
    }

    /// Tells topologies apart, so that a client gets one only when it has changed.
    pub fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.encode_to_vec())
    }

    pub fn stores(&self) -> impl Iterator<Item = StoreNumber> {
        self.stores.iter().map(WeightedStore::store)
    }

    pub fn contains(&self, store: StoreNumber) -> bool {
        self.stores.binary_search_by_key(&store, WeightedStore::store).is_ok()
    }

    /// The nodes of the stores, in the order that [`StripePattern::start`] refers to.
    pub fn nodes(&self) -> Vec<NodeId> {
        Vec::from_iter(BTreeSet::from_iter(self.stores().map(StoreNumber::node)))
    }

    /// Drops the stores of other nodes than those to `keep`. True if there were any.
    pub fn retain_nodes(&mut self, keep: impl Fn(NodeId) -> bool) -> bool {
        self.stores.extract_if(.., |arc| !keep(arc.store().node())).count() > 0
    }

    fn circle(&self, ino: u64) -> Circle {
        let mut arcs = self.stores.clone();
        arcs.sort_by_cached_key(|arc| {
            let node = arc.store().node();
            [
                (Draw::RackOrder, self.racks.of_node(node)),
                (Draw::NodeOrder, node.0),
                (Draw::DiskOrder, arc.number),
            ]
            .map(|(what, number)| draw(what, ino, number.into()))
        });
        Circle(arcs)
    }

    /// The layout of a new file; `None` if there is no store.
    pub fn layout(&self, ino: u64, pattern: &StripePattern) -> Option<Layout> {
        let wanted = if pattern.stripe_count == 0 { usize::MAX } else { pattern.stripe_count as usize };
        let count = Some(wanted.min(self.stores.len()).min(STRIPE_COUNT_MAX)).filter(|count| *count > 0)?;
        let stores: Vec<StoreNumber> = match pattern.first_among(|| self.nodes()) {
            Some(start) => self.stripes_from(ino, start, count)?,
            None if pattern.stripe_count == 0 => {
                self.circle(ino).0[..count].iter().map(WeightedStore::store).collect()
            }
            None => {
                let (circle, first) = (self.circle(ino), draw(Draw::FirstStripe, ino, 0));
                let (length, step) = (circle.length(), u64::MAX / count as u64);
                let stripe = |stripe: u64| circle.at(share_of(length, first.wrapping_add(stripe * step)));
                (0..count as u64).map(stripe).collect::<Option<_>>()?
            }
        };
        let stripe_size = if pattern.stripe_size == 0 { STRIPE_BYTES_DEFAULT } else { pattern.stripe_size };
        Some(Layout { stripe_size, osts: stores.iter().map(|store| store.0).collect() })
    }

    /// For a user who has chosen the first node: the stripes go to the nodes in turn, and within each to unused disks.
    fn stripes_from(&self, ino: u64, start: usize, count: usize) -> Option<Vec<StoreNumber>> {
        let (nodes, mut stores) = (self.nodes(), Vec::new());
        for stripe in 0..count {
            let (object, node) =
                (ObjectId { ino, stripe: stripe as u32 }, nodes[(start + stripe) % nodes.len()]);
            let unused = self.place(object, &[], |store| store.node() == node && !stores.contains(&store));
            stores.push(unused.or_else(|| self.place(object, &[], |store| store.node() == node))?);
        }
        Some(stores)
    }

    /// The stores of a new object's copies, the primary first. That is the store in the layout, unless it takes no
    /// more.
    pub fn copies(&self, object: ObjectId, layout: &Layout, count: usize) -> Vec<StoreNumber> {
        let is_unused = |store: StoreNumber| !layout.osts.contains(&store.0);
        let primary = Some(layout.store(object.stripe)).filter(|store| self.contains(*store));
        let primary = primary
            .or_else(|| self.place(object, &[], is_unused))
            .or_else(|| self.place(object, &[], |_| true));
        let (circle, mut stores) = (self.circle(object.ino), Vec::from_iter(primary));
        let first = primary.and_then(|store| circle.point_in(store, draw(Draw::PlaceInArc, object.ino, 0)));
        let (length, count) = (circle.length(), count as u64);
        for point in first
            .iter()
            .flat_map(|first| (1..count).map(move |copy| (first + length * copy / count) % length))
        {
            let best = self.best(&stores, |_| true);
            let opposite = circle.at(point).filter(|store| best.0.iter().any(|arc| arc.store() == *store));
            stores.extend(opposite.or_else(|| Topology::pick(&best, object, stores.len())));
        }
        stores
    }

    /// As [`Topology::copies`], for a file with this `map`. Where the user has chosen the nodes, each further copy goes
    /// to the next node that the racks allow.
    pub fn copies_in(
        &self,
        object: ObjectId,
        layout: &Layout,
        map: &ObjectMap,
        count: usize,
    ) -> Vec<StoreNumber> {
        let mut stores = self.copies(object, layout, if map.has_chosen_nodes { 1 } else { count });
        while let Some(last) =
            stores.last().map(|store| store.node()).filter(|_| map.has_chosen_nodes && stores.len() < count)
        {
            let nodes = self.best(&stores, |_| true).0.into_iter().map(|arc| arc.store().node());
            let next = nodes.min_by_key(|node| (*node < last, *node));
            let Some(store) = self.place(object, &stores, |store| Some(store.node()) == next) else { break };
            stores.push(store);
        }
        stores
    }

    /// The store for one more copy of an object, among those that the caller `admits`. It is on none of the nodes of
    /// the `others`, and shares a rack with as few of them as possible.
    pub fn place(
        &self,
        object: ObjectId,
        others: &[StoreNumber],
        admits: impl Fn(StoreNumber) -> bool,
    ) -> Option<StoreNumber> {
        Topology::pick(&self.best(others, admits), object, others.len())
    }

    /// Whether a new object could get these stores: they all take objects, and are as far apart as the racks allow.
    pub(crate) fn allows(&self, stores: &[StoreNumber]) -> bool {
        stores.iter().enumerate().all(|(copy, store)| {
            self.best(&stores[..copy], |_| true).0.iter().any(|arc| arc.store() == *store)
        })
    }

    fn best(&self, others: &[StoreNumber], admits: impl Fn(StoreNumber) -> bool) -> Circle {
        let is_apart = |store: StoreNumber| others.iter().all(|other| other.node() != store.node());
        let mut arcs = self.stores.clone();
        arcs.retain(|arc| is_apart(arc.store()) && admits(arc.store()));
        let least = arcs.iter().map(|arc| self.shared_racks(arc.store(), others)).min();
        arcs.retain(|arc| Some(self.shared_racks(arc.store(), others)) == least);
        Circle(arcs)
    }

    fn pick(among: &Circle, object: ObjectId, copy: usize) -> Option<StoreNumber> {
        let number = u64::from(object.stripe) << u32::BITS | copy as u64;
        among.at(share_of(among.length(), draw(Draw::FurtherCopy, object.ino, number)))
    }

    /// How many of the `others` are on other nodes in the rack of `store`.
    pub fn shared_racks(&self, store: StoreNumber, others: &[StoreNumber]) -> usize {
        self.racks.shared(store.node(), others.iter().map(|other| other.node()))
    }
}

/// The fill of the fullest of equal stores beside the mean, for so many files of one object with two copies. The nodes
/// are in two racks.
pub fn calculate_imbalance(nodes: u32, disks: u16, objects: u64) -> f64 {
    let stores = (1..=nodes).flat_map(|node| {
        (0..disks).map(move |disk| (StoreNumber::of(NodeId(node), crate::model::DiskNumber(disk)), None))
    });
    let first = (1..=nodes).map(|node| (node, if node <= nodes / 2 { 1 } else { nodes / 2 + 1 })).collect();
    let (topology, mut counts) = (Topology::new(&stores.collect(), Racks { first }), BTreeMap::new());
    for ino in 0..objects {
        for layout in topology.layout(ino, &StripePattern::UNSET).iter() {
            for store in topology.copies(ObjectId { ino, stripe: 0 }, layout, 2) {
                *counts.entry(store).or_insert(0u64) += 1;
            }
        }
    }
    let mean = counts.values().sum::<u64>() as f64 / topology.stores.len() as f64;
    counts.into_values().max().unwrap_or(0) as f64 / mean
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{DiskNumber, distinct_nodes};
    use proptest::prelude::*;

    /// Each node is given by its rack and the sizes of its empty disks.
    fn topology(nodes: &[(u32, Vec<u64>)]) -> Topology {
        let (mut spaces, mut racks) = (BTreeMap::new(), Racks::default());
        for (node, (rack, disks)) in (1..).zip(nodes) {
            racks.first.insert(node, 1_000 + rack);
            for (disk, gib) in (0..).zip(disks) {
                let space = DiskSpace { total: gib << 30, free: gib << 30, available: gib << 30 };
                spaces.insert(StoreNumber::of(NodeId(node), DiskNumber(disk)), Some(space));
            }
        }
        Topology::new(&spaces, racks)
    }

    fn file(topology: &Topology, ino: u64, copies: usize) -> Vec<Vec<StoreNumber>> {
        let layout = topology.layout(ino, &StripePattern::UNSET).unwrap();
        (0..layout.count()).map(|stripe| topology.copies(ObjectId { ino, stripe }, &layout, copies)).collect()
    }

    proptest! {
        #[test]
        fn copies_share_no_node_and_as_few_racks_as_possible(
            nodes in prop::collection::vec((0u32..3, prop::collection::vec(1u64..9, 1..4)), 1..7),
            ino: u64,
            copies in 1usize..4,
        ) {
            let topology = topology(&nodes);
            let racks = BTreeSet::from_iter(nodes.iter().map(|(rack, _)| rack)).len();
            for stores in file(&topology, ino, copies) {
                prop_assert_eq!(stores.len(), copies.min(nodes.len()));
                prop_assert_eq!(distinct_nodes(stores.iter().copied()), stores.len());
                let used = BTreeSet::from_iter(stores.iter().map(|store| topology.racks.of_node(store.node())));
                prop_assert_eq!(used.len(), racks.min(stores.len()));
                prop_assert!(topology.allows(&stores));
            }
        }
    }

    #[test]
    fn unequal_disks_fill_evenly() {
        let nodes = [(0, vec![1, 4]), (0, vec![2]), (0, vec![3]), (1, vec![8]), (1, vec![1, 1])];
        let (topology, mut counts) = (topology(&nodes), BTreeMap::new());
        for store in (0..4_000).flat_map(|ino| file(&topology, ino, 2).concat()) {
            *counts.entry(store).or_insert(0.0) += 1.0;
        }
        let per_weight = counts.values().sum::<f64>() / topology.circle(0).length() as f64;
        for arc in &topology.stores {
            let fill = counts[&arc.store()] / arc.weight as f64 / per_weight;
            assert!((0.95..1.05).contains(&fill), "{}: {fill}", arc.store());
        }
    }

    #[test]
    fn a_file_loads_equal_nodes_equally_and_a_disk_has_partners_all_over_the_other_rack() {
        let three = topology(&[(0, vec![1]), (1, vec![1]), (2, vec![1])]);
        for ino in 0..50 {
            let mut stores = file(&three, ino, 2).concat();
            stores.sort_unstable();
            assert_eq!(stores, [1, 1, 2, 2, 3, 3].map(StoreNumber));
        }
        let site = topology(&Vec::from_iter((0..8).map(|node| (node / 4, vec![1; 4]))));
        let pairs =
            (0..1_000).flat_map(|ino| file(&site, ino, 2)).filter(|stores| stores[0] == StoreNumber(1));
        assert_eq!(BTreeSet::from_iter(pairs.map(|stores| stores[1])).len(), 16);
    }

    #[test]
    fn copies_follow_a_chosen_node() {
        let topology = Topology::of_nodes((1..=5).map(NodeId), Racks::default());
        let map = ObjectMap { has_chosen_nodes: true, ..ObjectMap::default() };
        for ino in 0..20 {
            let layout =
                topology.layout(ino, &StripePattern { stripe_size: 0, stripe_count: 1, start: 4 }).unwrap();
            let copies = topology.copies_in(ObjectId { ino, stripe: 0 }, &layout, &map, 3);
            assert_eq!(copies, [4, 5, 1].map(StoreNumber));
        }
    }

    #[test]
    fn a_fuller_store_gets_less() {
        let space =
            |available: u64| Some(DiskSpace { total: 100 << 30, free: 0, available: available << 30 });
        let spaces =
            [(1, 80), (2, 78), (3, 20), (4, 0)].map(|(store, free)| (StoreNumber(store), space(free)));
        let weights = Topology::new(&spaces.into(), Racks::default()).stores;
        assert_eq!(Vec::from_iter(weights.iter().map(|arc| arc.weight / weights[3].weight)), [8, 8, 2, 1]);
    }
}
