//! Hash maps that iterate in key order.
//!
//! A resource key is 100 bytes, which a search tree of 100,000 entries would compare and move at every step. Here entries are
//! boxed and the table holds only a hash and a pointer, so growth moves little. Iteration, needed at a new era or when a tree
//! moves, sorts on demand.
//!
//! One event looks up the same resource a dozen times, so each map caches the bucket of its last hit.
//!
//! Invariant: iteration is in key order, so hash order is never observable.

use crate::key::{Key, PathDigest};
use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::hash::{BuildHasher, Hash};
use std::ops::Index;

/// An entry, and the hash of its key.
type HashedEntry<K, V> = (u64, Box<(K, V)>);

/// A hash map with boxed entries and sorted iteration.
#[derive(Clone)]
pub struct SortedHashMap<K, V> {
    table: HashTable<HashedEntry<K, V>>,
    hasher: FixedState,
    /// The bucket of the last hit. It may hold another entry by now.
    last: Cell<usize>,
}

impl<K: Copy + Ord + Hash, V> SortedHashMap<K, V> {
    /// An empty map. Keep `seed` secret from clients that choose keys; no behaviour depends on it.
    pub fn new(seed: u64) -> Self {
        SortedHashMap { table: HashTable::new(), hasher: FixedState::with_seed(seed), last: Cell::new(0) }
    }

    /// The bucket index of `key`.
    fn find(&self, key: &K) -> Option<usize> {
        if self.table.get_bucket(self.last.get()).is_some_and(|(_, entry)| entry.0 == *key) {
            return Some(self.last.get());
        }
        let hash = self.hasher.hash_one(key);
        let found = self.table.find_bucket_index(hash, |(other, entry)| *other == hash && entry.0 == *key)?;
        self.last.set(found);
        Some(found)
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.table.get_bucket(self.find(key)?).map(|(_, entry)| &entry.1)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let found = self.find(key)?;
        self.table.get_bucket_mut(found).map(|(_, entry)| &mut entry.1)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.find(key).is_some()
    }

    pub fn len(&self) -> usize {
        self.table.len()
    }

    pub fn clear(&mut self) {
        self.table.clear();
    }

    fn entry(&mut self, key: &K) -> (u64, Entry<'_, HashedEntry<K, V>>) {
        let hash = self.hasher.hash_one(key);
        let is_it = |(other, entry): &HashedEntry<K, V>| *other == hash && entry.0 == *key;
        (hash, self.table.entry(hash, is_it, |(hash, _)| *hash))
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.entry(&key) {
            (_, Entry::Occupied(mut there)) => Some(std::mem::replace(&mut there.get_mut().1.1, value)),
            (hash, Entry::Vacant(place)) => {
                place.insert((hash, Box::new((key, value))));
                None
            }
        }
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        match self.entry(key) {
            (_, Entry::Occupied(there)) => Some(there.remove().0.1.1),
            (_, Entry::Vacant(_)) => None,
        }
    }

    /// The value of `key`, inserting the default if it is missing.
    pub fn or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        match self.entry(&key) {
            (_, Entry::Occupied(there)) => &mut there.into_mut().1.1,
            (hash, Entry::Vacant(place)) => {
                &mut place.insert((hash, Box::new((key, V::default())))).into_mut().1.1
            }
        }
    }

    /// All entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.entries_where(|_, _| true).into_iter()
    }

    /// The entries that satisfy `is_one`, in key order.
    pub fn entries_where(&self, is_one: impl Fn(&K, &V) -> bool) -> Vec<(&K, &V)> {
        let all = self.table.iter().map(|(_, entry)| (&entry.0, &entry.1));
        Self::sorted(all.filter(|(key, value)| is_one(key, value)).collect())
    }

    /// This is a function of its own so that the sort is not compiled again for each predicate.
    fn sorted<'a>(mut all: Vec<(&'a K, &'a V)>) -> Vec<(&'a K, &'a V)> {
        all.sort_unstable_by_key(|(key, _)| *key);
        all
    }

    /// The keys of the entries that satisfy `is_one`, in order.
    pub fn keys_where(&self, is_one: impl Fn(&K, &V) -> bool) -> Vec<K> {
        self.entries_where(is_one).into_iter().map(|(key, _)| *key).collect()
    }

    /// Mutates every value in hash order, so `change` must have no order-dependent effect.
    pub fn for_each(&mut self, mut change: impl FnMut(&mut V)) {
        self.table.iter_mut().for_each(|(_, entry)| change(&mut entry.1));
    }

    /// Keeps the entries that satisfy `stays`, which is called in hash order.
    pub fn retain(&mut self, mut stays: impl FnMut(&K, &mut V) -> bool) {
        self.table.retain(|(_, entry)| stays(&entry.0, &mut entry.1));
    }
}

impl<K: Copy + Ord + Hash + fmt::Debug, V: fmt::Debug> fmt::Debug for SortedHashMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Copy + Ord + Hash, V> Index<&K> for SortedHashMap<K, V> {
    type Output = V;
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("whoever indexes knows that it is there")
    }
}

/// A map by resource key that can also list the resources of one tree.
///
/// Invariant: `children` holds exactly the non-root keys of `all`.
#[derive(Clone, Debug)]
pub struct ResourceMap<V> {
    all: SortedHashMap<Key, V>,
    children: BTreeSet<Key>,
}

impl<V> ResourceMap<V> {
    /// An empty map with the given hash seed.
    pub fn new(seed: u64) -> ResourceMap<V> {
        ResourceMap { all: SortedHashMap::new(seed), children: BTreeSet::new() }
    }

    /// The entries that satisfy `is_one`, in key order.
    pub fn entries_where(&self, is_one: impl Fn(&Key, &V) -> bool) -> impl Iterator<Item = (&Key, &V)> {
        self.all.entries_where(|key, value| is_one(key, value)).into_iter()
    }

    /// The keys of the entries that satisfy `is_one`, in order.
    pub fn keys_where(&self, is_one: impl Fn(&Key, &V) -> bool) -> Vec<Key> {
        self.all.keys_where(|key, value| is_one(key, value))
    }

    pub fn get(&self, key: &Key) -> Option<&V> {
        self.all.get(key)
    }

    pub fn get_mut(&mut self, key: &Key) -> Option<&mut V> {
        self.all.get_mut(key)
    }

    pub fn contains_key(&self, key: &Key) -> bool {
        self.all.contains_key(key)
    }

    pub fn insert(&mut self, key: Key, value: V) {
        if key.branch != PathDigest::ROOT {
            self.children.insert(key);
        }
        self.all.insert(key, value);
    }

    pub fn remove(&mut self, key: &Key) -> Option<V> {
        if key.branch != PathDigest::ROOT {
            self.children.remove(key);
        }
        self.all.remove(key)
    }

    /// The keys in the resource tree of `root`, in order.
    pub fn of_tree(&self, root: Key) -> Vec<Key> {
        let top = self.contains_key(&root).then_some(root);
        let below = self.children.range(root..).copied().take_while(|key| key.root() == root);
        top.into_iter().chain(below).collect()
    }

    /// Mutates every value in hash order.
    pub fn for_each(&mut self, mut change: impl FnMut(&mut V)) {
        self.all.for_each(|value| change(value));
    }
}

impl<V> Index<&Key> for ResourceMap<V> {
    type Output = V;
    fn index(&self, key: &Key) -> &V {
        &self.all[key]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Lockspace;
    use crate::name::Name;

    fn root(name: &str) -> Key {
        Key::new(Lockspace(1), Name::new(name.as_bytes()).unwrap())
    }

    #[test]
    fn what_is_seen_is_sorted_whatever_the_seed() {
        let seen = |seed| {
            let mut map = SortedHashMap::new(seed);
            for k in 0..1_000u32 {
                map.insert(k.wrapping_mul(7_919) % 1_000, k);
            }
            map.retain(|key, _| key % 2 == 0);
            (map.keys_where(|key, _| key % 3 == 0), format!("{map:?}"))
        };
        assert_eq!(seen(1), seen(2));
        assert!(seen(1).0.is_sorted() && seen(1).0.len() == 167);
    }

    #[test]
    fn a_tree_is_found_whether_its_root_is_there_or_not() {
        let mut forest = ResourceMap::new(1);
        let below = |root: Key| root.child(Name::new(b"leaf").unwrap());
        for key in [root("a"), below(root("a")), below(root("b")), root("c")] {
            forest.insert(key, ());
        }
        let of_tree = |name| forest.of_tree(root(name));
        assert_eq!(of_tree("a"), [root("a"), below(root("a"))]);
        assert_eq!(of_tree("b"), [below(root("b"))]);
        assert_eq!(of_tree("c"), [root("c")]);
        forest.remove(&below(root("b")));
        assert!(forest.of_tree(root("b")).is_empty() && forest.of_tree(root("d")).is_empty());
    }
}
