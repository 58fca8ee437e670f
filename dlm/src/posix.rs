//! Advisory byte-range locks with the rules of fcntl(2), for one resource. Pure.
//!
//! They differ from the locks of [`crate::Table`]: an owner's locks replace each other, ranges split and merge in one
//! step, and only granted locks conflict. flock(2) is the same on a separate resource, over the whole range.

use std::collections::HashSet;
use std::hash::Hash;

#[doc(hidden)]
pub use crate::compat::posix::*;

/// The kind of a byte-range lock: shared or exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeLockKind {
    /// `F_RDLCK`: conflicts with other owners' exclusive locks.
    Shared,
    /// `F_WRLCK`: conflicts with all locks of other owners.
    Exclusive,
}

/// A lock of an owner `O`. `D` is the caller's data, such as a pid; it has no effect on conflicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeLock<O, D> {
    /// A process or an open file.
    pub owner: O,
    /// Shared or exclusive.
    pub access: RangeLockKind,
    /// The first byte.
    pub first: u64,
    /// The last byte, not before `first`.
    pub last: u64,
    /// A merged lock keeps the data of its newest part.
    pub data: D,
}

impl<O: Eq, D> RangeLock<O, D> {
    /// True if the two locks cannot be held at the same time.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.owner != other.owner
            && self.first <= other.last
            && other.first <= self.last
            && (self.access == RangeLockKind::Exclusive || other.access == RangeLockKind::Exclusive)
    }
}

/// The granted locks of one resource. No two conflict, and those of one owner do not overlap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeLocks<O, D>(Vec<RangeLock<O, D>>);

impl<O: Copy + Eq, D: Copy> RangeLocks<O, D> {
    /// A table with locks that [`RangeLocks::granted`] returned earlier.
    pub fn restore(granted: Vec<RangeLock<O, D>>) -> Self {
        RangeLocks(granted)
    }

    /// All locks.
    pub fn granted(&self) -> &[RangeLock<O, D>] {
        &self.0
    }

    /// The conflicting lock that starts lowest, if any: the result of `F_GETLK`.
    pub fn conflict(&self, wanted: &RangeLock<O, D>) -> Option<RangeLock<O, D>> {
        self.0.iter().filter(|held| held.conflicts_with(wanted)).min_by_key(|held| held.first).copied()
    }

    /// Grants `wanted` in place of what its owner holds in that range.
    ///
    /// # Errors
    /// A conflicting lock. Nothing has changed.
    pub fn lock(&mut self, mut wanted: RangeLock<O, D>) -> Result<(), RangeLock<O, D>> {
        if let Some(held) = self.conflict(&wanted) {
            return Err(held);
        }
        self.unlock(wanted.owner, wanted.first, wanted.last);
        self.0.retain(|held| {
            let adjoins = held.last.checked_add(1) == Some(wanted.first)
                || wanted.last.checked_add(1) == Some(held.first);
            let merges = adjoins && held.owner == wanted.owner && held.access == wanted.access;
            if merges {
                (wanted.first, wanted.last) = (wanted.first.min(held.first), wanted.last.max(held.last));
            }
            !merges
        });
        self.0.push(wanted);
        Ok(())
    }

    /// Releases what `owner` holds from `first` to `last`.
    pub fn unlock(&mut self, owner: O, first: u64, last: u64) {
        let overlaps =
            |held: &mut RangeLock<O, D>| held.owner == owner && held.first <= last && first <= held.last;
        for held in self.0.extract_if(.., overlaps).collect::<Vec<_>>() {
            if held.first < first {
                self.0.push(RangeLock { last: first - 1, ..held });
            }
            if held.last > last {
                self.0.push(RangeLock { first: last + 1, ..held });
            }
        }
    }
}

/// Whether `waiter` would wait for itself. `waits_for` gives the owners that an owner is blocked by.
pub fn is_deadlock<O: Copy + Eq + Hash>(
    waiter: O,
    blocker: O,
    mut waits_for: impl FnMut(O) -> Vec<O>,
) -> bool {
    let (mut seen, mut next) = (HashSet::new(), vec![blocker]);
    while let Some(owner) = next.pop() {
        if owner == waiter {
            return true;
        }
        if seen.insert(owner) {
            next.extend(waits_for(owner));
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BYTES: usize = 12;
    const ACCESSES: [Option<RangeLockKind>; 3] =
        [None, Some(RangeLockKind::Shared), Some(RangeLockKind::Exclusive)];

    proptest! {
        #[test]
        fn ranges_behave_like_a_lock_for_each_byte(
            steps in prop::collection::vec((0usize..3, 0usize..3, 0..BYTES, 0..BYTES), 1..40),
            base in prop::sample::select(vec![0, u64::MAX - (BYTES as u64 - 1)]),
        ) {
            let (mut table, mut model) = (RangeLocks::restore(Vec::new()), [[None; BYTES]; 3]);
            for (owner, access, a, b) in steps {
                let (access, bytes) = (ACCESSES[access], a.min(b)..=a.max(b));
                let (first, last) = (base + a.min(b) as u64, base + a.max(b) as u64);
                let excludes = |held: &Option<RangeLockKind>| held.and(access).is_some() && [*held, access].contains(&ACCESSES[2]);
                let free = (0..3).all(|other| other == owner || !model[other][bytes.clone()].iter().any(excludes));
                match access {
                    None => table.unlock(owner, first, last),
                    Some(access) => prop_assert_eq!(table.lock(RangeLock { owner, access, first, last, data: () }).is_ok(), free),
                }
                if free {
                    model[owner][bytes].fill(access);
                }
                let mut seen = [[None; BYTES]; 3];
                for held in table.granted() {
                    seen[held.owner][(held.first - base) as usize..=(held.last - base) as usize].fill(Some(held.access));
                }
                prop_assert_eq!(seen, model);
                let runs = model.iter().flat_map(|bytes| bytes.chunk_by(|a, b| a == b)).filter(|run| run[0].is_some());
                prop_assert_eq!(table.granted().len(), runs.count(), "neighbours are merged");
            }
        }
    }

    #[test]
    fn only_a_cycle_through_the_waiter_is_a_deadlock() {
        assert!(is_deadlock(0, 1, |owner| vec![(owner + 1) % 3]));
        assert!(!is_deadlock(7, 1, |owner| vec![(owner + 1) % 3]));
        assert!(!is_deadlock(0, 1, |_| vec![]));
    }
}
