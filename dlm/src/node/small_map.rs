//! A sorted-vector map for the holders of one resource. Most resources have one or two, while a `BTreeMap`'s first leaf has room
//! for eleven.
//!
//! Invariant: entries are sorted by key, and keys are unique.

/// A map stored as a sorted vector.
#[derive(Clone, Debug)]
pub struct SmallMap<K, V>(Vec<(K, V)>);

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        SmallMap(Vec::new())
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    fn position(&self, key: &K) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| other.cmp(key))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.position(key).ok().map(|at| &self.0[at].1)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.position(key).ok().map(|at| &mut self.0[at].1)
    }

    /// The value of `key`, inserting `value` if it is missing.
    pub fn or_insert(&mut self, key: K, value: V) -> &mut V {
        let at = self.position(&key).unwrap_or_else(|at| {
            if self.0.len() < 4 {
                self.0.reserve_exact(1);
            }
            self.0.insert(at, (key, value));
            at
        });
        &mut self.0[at].1
    }

    pub fn insert(&mut self, key: K, value: V) {
        match self.position(&key) {
            Ok(at) => self.0[at].1 = value,
            Err(_) => _ = self.or_insert(key, value),
        }
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.position(key).ok().map(|at| self.0.remove(at).1)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }

    pub fn retain(&mut self, mut stays: impl FnMut(&K, &V) -> bool) {
        self.0.retain(|(key, value)| stays(key, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn it_is_a_map(steps in proptest::collection::vec((0u8..4, 0u8..12, any::<u16>()), 0..100)) {
            let (mut row, mut map) = (SmallMap::default(), BTreeMap::new());
            for (what, key, value) in steps {
                match what {
                    0 => {
                        row.insert(key, value);
                        map.insert(key, value);
                    }
                    1 => prop_assert_eq!(*row.or_insert(key, value), *map.entry(key).or_insert(value)),
                    2 => prop_assert_eq!(row.remove(&key), map.remove(&key)),
                    _ => {
                        row.retain(|key, value| u16::from(*key) != value % 12);
                        map.retain(|key, value| u16::from(*key) != *value % 12);
                    }
                }
                prop_assert!(row.iter().eq(map.iter()));
                prop_assert_eq!((row.get(&key), row.is_empty()), (map.get(&key), map.is_empty()));
            }
        }
    }
}
