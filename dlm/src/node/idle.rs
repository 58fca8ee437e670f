//! An LRU list of idle keys, with lazy deletion.
//!
//! Reusing a key leaves its entry stale in place, so that entering and leaving move nothing. Stale entries are compacted once
//! they outnumber the idle keys.
//!
//! Invariant: each idle key has one valid entry, with the stamp that it got on entering. Entries are in stamp order.

use crate::key::Key;
use std::collections::VecDeque;

/// Extra stale entries tolerated before compaction.
const STALE_SLACK: usize = 64;

/// Keys in the order in which they became idle.
#[derive(Clone, Debug, Default)]
pub struct IdleList {
    entries: VecDeque<(u64, Key)>,
    count: usize,
}

impl IdleList {
    /// The number of idle keys.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Adds an idle key with the stamp `number`, the largest so far. `is_idle` tells whether an entry is still valid.
    pub fn enter(&mut self, number: u64, key: Key, is_idle: impl Fn(u64, &Key) -> bool) {
        if self.entries.len() > 2 * self.count + STALE_SLACK {
            self.entries.retain(|(number, key)| is_idle(*number, key));
        }
        self.entries.push_back((number, key));
        self.count += 1;
    }

    /// Counts one key as no longer idle. The caller makes its entry stale.
    pub fn leave(&mut self) {
        self.count -= 1;
    }

    /// The longest-idle key that satisfies `may_go`. It stays in the list.
    pub fn oldest(
        &mut self,
        is_idle: impl Fn(u64, &Key) -> bool,
        may_go: impl Fn(&Key) -> bool,
    ) -> Option<Key> {
        while self.entries.front().is_some_and(|(number, key)| !is_idle(*number, key)) {
            self.entries.pop_front();
        }
        let mut all = self.entries.iter().filter(|(number, key)| is_idle(*number, key) && may_go(key));
        all.next().map(|(_, key)| *key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Lockspace;
    use crate::name::Name;
    use std::collections::BTreeMap;

    #[test]
    fn the_one_that_is_idle_for_longest_goes_first_and_notes_are_few() {
        let key_of = |k: u32| Key::new(Lockspace(1), Name::new(&k.to_le_bytes()).unwrap());
        let (mut idle, mut since) = (IdleList::default(), BTreeMap::new());
        for number in 0..10_000u64 {
            let key = key_of((number * 7 % 100) as u32);
            if since.remove(&key).is_some() {
                idle.leave();
            }
            since.insert(key, number);
            idle.enter(number, key, |number, key| since.get(key) == Some(&number));
        }
        assert_eq!(idle.len(), since.len());
        assert!(idle.entries.len() <= 2 * since.len() + STALE_SLACK + 1);
        let is_idle = |number: u64, key: &Key| since.get(key) == Some(&number);
        let first = since.iter().min_by_key(|(_, number)| **number).map(|(key, _)| *key);
        assert_eq!(idle.oldest(is_idle, |_| true), first);
        let second = idle.oldest(is_idle, |key| Some(*key) != first);
        assert_eq!(second.and_then(|key| since.get(&key)), Some(&9_901));
    }
}
