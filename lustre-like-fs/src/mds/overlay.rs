//! The leader's store: the applied records, under the batches that the Raft log has not committed yet.
//!
//! So requests need not wait for each other's commits. Their replies do.

use super::store::{Batch, Row, Store};
use crate::error::Error;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap, VecDeque};

/// Batches are merged into one log entry up to this size.
const GROUP_BYTES: usize = 512 << 10;
/// A log entry has to fit into one message.
pub const BATCH_BYTES_MAX: usize = 3 << 20;
const ROW_OVERHEAD: usize = 16;
/// Bounds on the number of recently read records that are kept, and on the size of each.
const RECENT_MAX: usize = 4_096;
const RECENT_VALUE_BYTES_MAX: usize = 512;

/// Counts the batches of one term as leader.
pub type BatchNumber = u64;

pub struct Overlay<S> {
    applied: S,
    /// Applied records that were read lately and have not changed since. A request repeats its reads after each revocation.
    recent: Mutex<HashMap<Vec<u8>, Vec<u8>>>,
    /// The uncommitted batches, merged into log entries, oldest first.
    groups: VecDeque<UnappliedLogEntry>,
    last: BatchNumber,
}

#[derive(Default)]
struct UnappliedLogEntry {
    rows: Batch,
    bytes: usize,
    last: BatchNumber,
    is_proposed: bool,
}

impl<S> Overlay<S> {
    pub fn new(applied: S) -> Overlay<S> {
        Overlay { applied, recent: Mutex::default(), groups: VecDeque::new(), last: 0 }
    }

    pub fn last(&self) -> BatchNumber {
        self.last
    }

    pub fn has_unproposed(&self) -> bool {
        self.groups.front().is_some_and(|group| !group.is_proposed)
    }

    /// The rows of the next log entry, and the last batch in it.
    pub fn propose(&mut self) -> Option<(&Batch, BatchNumber)> {
        let group = self.groups.front_mut()?;
        group.is_proposed = true;
        Some((&group.rows, group.last))
    }

    /// Drops the proposed entry, which the log has applied.
    pub fn applied(&mut self) {
        self.groups.pop_front();
    }
}

impl<S: Store> Store for Overlay<S> {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if let Some(value) = self.groups.iter().rev().find_map(|group| group.rows.get(key)) {
            return Ok(value.clone());
        }
        let mut recent = self.recent.lock();
        if let Some(value) = recent.get(key) {
            return Ok(Some(value.clone()));
        }
        let value = self.applied.read(key)?;
        if let Some(value) = value.as_ref().filter(|value| value.len() <= RECENT_VALUE_BYTES_MAX) {
            if recent.len() >= RECENT_MAX {
                recent.clear();
            }
            recent.insert(key.to_vec(), value.clone());
        }
        Ok(value)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let changes = self.groups.iter().flat_map(|group| {
            group.rows.range(from.to_vec()..).take_while(|(key, _)| key.starts_with(prefix))
        });
        let changes: Vec<_> = changes.collect();
        let removals = changes.iter().filter(|(_, value)| value.is_none()).count();
        let applied = self.applied.scan(prefix, from, limit.saturating_add(removals))?;
        if changes.is_empty() {
            return Ok(applied);
        }
        let mut rows: BTreeMap<_, _> = applied.into_iter().collect();
        for (key, value) in changes {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }

    fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        let size =
            |(key, value): (&Vec<u8>, &Option<Vec<u8>>)| key.len() + value.as_ref().map_or(0, Vec::len);
        let bytes = batch.iter().map(size).sum::<usize>() + batch.len() * ROW_OVERHEAD;
        if bytes > BATCH_BYTES_MAX {
            return Err(Errno::TOOBIG.into());
        }
        let has_room =
            self.groups.back().is_some_and(|group| !group.is_proposed && group.bytes + bytes <= GROUP_BYTES);
        let mut group = has_room.then(|| self.groups.pop_back()).flatten().unwrap_or_default();
        self.last += 1;
        batch.keys().for_each(|key| _ = self.recent.get_mut().remove(key));
        group.rows.extend(batch);
        (group.bytes, group.last) = (group.bytes + bytes, self.last);
        self.groups.push_back(group);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::store::MemoryStore;
    use proptest::prelude::*;

    fn batches() -> impl Strategy<Value = Batch> {
        let (key, value) = (prop::collection::vec(0u8..3, 2), prop::collection::vec(any::<u8>(), 1));
        prop::collection::btree_map(key, prop::option::of(value), 1..4)
    }

    proptest! {
        #[test]
        fn it_reads_like_a_store_that_has_every_batch(steps in prop::collection::vec((batches(), 0..4, 0u8..3, 1usize..4), 1..20)) {
            let (mut overlay, mut model) = (Overlay::new(MemoryStore::default()), MemoryStore::default());
            for (batch, progress, prefix, limit) in steps {
                model.commit(batch.clone()).unwrap();
                overlay.commit(batch).unwrap();
                if progress > 0 {
                    let rows = overlay.propose().unwrap().0.clone();
                    if progress > 1 {
                        overlay.applied.commit(rows).unwrap();
                    }
                    if progress > 2 {
                        overlay.applied();
                    }
                }
                let (prefix, key) = ([prefix], [prefix, 0]);
                prop_assert_eq!(overlay.read(&key).unwrap(), model.read(&key).unwrap());
                prop_assert_eq!(overlay.scan(&prefix, &key, limit).unwrap(), model.scan(&prefix, &key, limit).unwrap());
            }
        }
    }
}
