//! Which batch has last changed a record, a range of records, or anything of an inode. Pure.

use super::BatchNumber;
use crate::model::record;
use crate::namespace::saved::owner_of;
use foldhash::fast::FixedState;
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_64;

/// The older changes are forgotten when there are this many newer ones.
const CHANGES_MAX: usize = 50_000;
/// A kind of record, and the number of the inode that owns it.
const RANGE_BYTES: usize = 9;
/// The kinds of record that describe an inode's objects, and that no cache lock covers.
const OBJECT_KINDS: [&[u8]; 4] = [record::STALE, record::HISTORIES, record::DAMAGE, record::REFRESHES];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum RecordSet {
    /// The hash of a key. If two keys have the same, each only seems to change more often.
    Key(u64),
    Range {
        kind: u8,
        owner: u64,
    },
    Inode(u64),
}

impl RecordSet {
    pub fn of_key(key: &[u8]) -> RecordSet {
        RecordSet::of_range(key)
            .filter(|_| key.len() == RANGE_BYTES)
            .unwrap_or_else(|| RecordSet::Key(xxh3_64(key)))
    }

    /// The records of one kind and one owner; `None` if the prefix names no owner.
    pub fn of_range(prefix: &[u8]) -> Option<RecordSet> {
        (prefix.len() >= RANGE_BYTES).then(|| RecordSet::Range { kind: prefix[0], owner: owner_of(prefix) })
    }

    /// All records of the inode that owns this key, if one does.
    pub fn of_inode(key: &[u8]) -> Option<RecordSet> {
        let is_of_object = || key.len() >= RANGE_BYTES && OBJECT_KINDS.contains(&&key[..1]);
        record::lock_of(key).or_else(|| is_of_object().then(|| owner_of(key))).map(RecordSet::Inode)
    }
}

/// Invariant: it has all changes after the `horizon`, and all batches up to that are applied.
#[derive(Default)]
pub struct RecentChanges {
    newer: HashMap<RecordSet, BatchNumber, FixedState>,
    older: HashMap<RecordSet, BatchNumber, FixedState>,
    /// The last batch in `older`.
    boundary: BatchNumber,
    horizon: BatchNumber,
}

impl RecentChanges {
    pub fn insert(&mut self, records: RecordSet, batch: BatchNumber) {
        self.newer.insert(records, batch);
    }

    pub fn get(&self, records: RecordSet) -> Option<BatchNumber> {
        self.newer.get(&records).or_else(|| self.older.get(&records)).copied()
    }

    /// A batch after which the records have not changed.
    pub fn unchanged_after(&self, records: RecordSet) -> BatchNumber {
        self.get(records).unwrap_or(self.horizon)
    }

    pub fn is_full(&self) -> bool {
        self.newer.len() >= base::limits::shrinkable(CHANGES_MAX, 1)
    }

    /// Forgets the older changes, if they are `applied`. `last` is the latest batch.
    pub fn age(&mut self, applied: BatchNumber, last: BatchNumber) {
        if self.boundary <= applied {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
            self.newer.shrink_to(2 * CHANGES_MAX);
            (self.horizon, self.boundary) = (self.boundary, last);
        }
    }
}
