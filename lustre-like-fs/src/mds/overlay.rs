//! The leader's store: the applied records, under the batches that the Raft log has not committed yet.
//!
//! So requests need not wait for each other's commits. Their replies wait for the batches that they have seen.

mod changes;
mod read_cache;
#[cfg(test)]
mod tests;

pub use read_cache::{Read, ReadCache};

use crate::model::Error;
use crate::namespace::{Batch, Row, Store, put_or_remove};
use changes::{RecentChanges, RecordSet};
use read_cache::ReadResult;
use rustix::io::Errno;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

/// Batches are merged into one log entry up to this size.
const GROUP_BYTES: usize = 512 << 10;
/// A log entry has to fit into one message.
pub const BATCH_BYTES_MAX: usize = 3 << 20;
const ROW_OVERHEAD: usize = 16;

/// Counts the batches of one term as leader.
pub type BatchNumber = u64;

pub struct Overlay<S> {
    store: S,
    cache: Arc<ReadCache>,
    /// The last batch that `store` is known to have.
    applied: BatchNumber,
    /// The batches after that, oldest first.
    pending: VecDeque<PendingBatch>,
    changes: RecentChanges,
    /// By the first byte of the keys, the last batch that has changed a record of that kind.
    kinds: Box<[BatchNumber; 256]>,
    /// The reads that were refused because they may need the disk; `None` while all are allowed.
    missed: RefCell<Option<Vec<Read>>>,
    /// The latest batch that reads have depended on since [`Overlay::take_seen`].
    seen: Cell<BatchNumber>,
}

struct PendingBatch {
    rows: Arc<Batch>,
    bytes: usize,
    /// For each of its ranges that an earlier pending batch has changed too, the latest such batch.
    earlier: Vec<(RecordSet, BatchNumber)>,
}

impl<S> Overlay<S> {
    pub fn new(store: S, cache: Arc<ReadCache>) -> Overlay<S> {
        let (pending, changes, missed, seen) = Default::default();
        Overlay { store, cache, applied: 0, pending, changes, kinds: Box::new([0; 256]), missed, seen }
    }

    pub fn last(&self) -> BatchNumber {
        self.applied + self.pending.len() as u64
    }

    pub fn take_seen(&self) -> BatchNumber {
        self.seen.take()
    }

    /// For a result that comes from what the namespace keeps in memory of these kinds of record.
    pub fn depend_on(&self, kinds: &[&[u8]]) {
        kinds.iter().for_each(|kind| self.see(self.last_of_kind(kind)));
    }

    fn see(&self, batch: BatchNumber) {
        self.seen.set(self.seen.get().max(batch));
    }

    /// A read depends on all records of its inode, because the server also answers from what it keeps in memory of its
    /// handles, removed names and stale copies. A read of any other record depends on the batch that has `changed` it.
    fn note_read(&self, key: &[u8], changed: BatchNumber) {
        if !self.pending.is_empty() {
            self.see(RecordSet::of_inode(key).map_or(changed, |inode| self.changes.unchanged_after(inode)));
        }
    }

    fn last_of_kind(&self, prefix: &[u8]) -> BatchNumber {
        prefix.first().map_or(self.last(), |kind| self.kinds[usize::from(*kind)])
    }

    pub fn may_have_changed(&self, key: &[u8], after: BatchNumber) -> bool {
        self.changes.unchanged_after(RecordSet::of_key(key)) > after
    }

    fn batch(&self, number: BatchNumber) -> Option<&PendingBatch> {
        self.pending.get(number.checked_sub(self.applied + 1)? as usize)
    }

    /// The batches for the log entry that follows the batch `proposed`.
    pub fn batches_after(&self, proposed: BatchNumber) -> Vec<Arc<Batch>> {
        let mut bytes = 0;
        let fitting = (proposed + 1..).map_while(|number| self.batch(number)).take_while(|batch| {
            bytes += batch.bytes;
            bytes == batch.bytes || bytes <= GROUP_BYTES
        });
        fitting.map(|batch| batch.rows.clone()).collect()
    }

    /// Drops the batches up to `last`, which the log has applied.
    pub fn set_applied(&mut self, last: BatchNumber) {
        self.pending.drain(..(last - self.applied) as usize);
        self.applied = last;
        if self.changes.is_full() {
            self.age();
        }
    }

    /// Forgets the older changes, which may have left the database's memory.
    pub fn age(&mut self) {
        self.changes.age(self.applied, self.last());
    }

    /// From now on the reads that may need the disk are refused.
    pub fn restrict(&self) {
        self.missed.replace(Some(Vec::new()));
    }

    /// Allows all reads again, and returns those that were refused.
    pub fn release(&self) -> Vec<Read> {
        self.missed.take().unwrap_or_default()
    }

    fn admit_cold(&self, read: Read<&[u8]>) -> Result<(), Error> {
        let Some(missed) = &mut *self.missed.borrow_mut() else { return Ok(()) };
        missed.push(read.map(|key| key.to_vec()));
        Err(Error::Uncached)
    }

    /// The pending batches that may have rows in a range, from the one that has last `changed` it back.
    fn batches_of(&self, range: Option<RecordSet>, mut changed: BatchNumber) -> Vec<&Batch> {
        let mut batches = Vec::new();
        while let Some(batch) = self.batch(changed) {
            batches.push(&*batch.rows);
            changed = range.map_or(changed - 1, |range| {
                batch.earlier.iter().find(|(other, _)| *other == range).map_or(0, |(_, number)| *number)
            });
        }
        batches
    }
}

impl<S: Store> Store for Overlay<S> {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let (record, read) = (RecordSet::of_key(key), Read::Key(key));
        let changed = self.changes.unchanged_after(record);
        self.note_read(key, changed);
        let mut pending = (0..=changed).rev().map_while(|number| self.batch(number));
        if let Some(value) = pending.find_map(|batch| batch.rows.get(key)) {
            return Ok(value.clone());
        }
        match self.cache.get(read, changed) {
            Some(ReadResult::Value(value)) => return Ok(value),
            // The database keeps its latest writes in memory.
            None if self.changes.get(record).is_none() => self.admit_cold(read)?,
            _ => {}
        }
        let value = self.store.read(key)?;
        self.cache.insert(Read::Key(key.to_vec()), ReadResult::of_value(&value), self.last());
        Ok(value)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        if limit == 0 {
            return Ok(Vec::new());
        }
        let (range, read) = (RecordSet::of_range(prefix), Read::Scan { prefix, from, limit });
        let changed = range.map_or(self.last_of_kind(prefix), |range| self.changes.unchanged_after(range));
        self.note_read(prefix, changed);
        match self.cache.get(read, changed) {
            Some(ReadResult::Rows(rows)) => return Ok(rows),
            Some(_) => {}
            None => self.admit_cold(read)?,
        }
        let changes = self.batches_of(range, changed).into_iter().rev().flat_map(|batch| {
            let rows = batch.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
            rows.take_while(|(key, _)| key.starts_with(prefix))
        });
        let changes: Vec<_> = changes.collect();
        let removals = changes.iter().filter(|(_, value)| value.is_none()).count();
        let mut rows = self.store.scan(prefix, from, limit.saturating_add(removals))?;
        if !changes.is_empty() {
            let mut merged: BTreeMap<_, _> = rows.into_iter().collect();
            for (key, value) in changes {
                put_or_remove(&mut merged, key.clone(), value.clone());
            }
            rows = merged.into_iter().take(limit).collect();
        }
        self.cache.insert(read.map(|key| key.to_vec()), ReadResult::of_rows(&rows), self.last());
        Ok(rows)
    }

    fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        let size =
            |(key, value): (&Vec<u8>, &Option<Vec<u8>>)| key.len() + value.as_ref().map_or(0, Vec::len);
        let bytes = batch.iter().map(size).sum::<usize>() + batch.len() * ROW_OVERHEAD;
        if bytes > BATCH_BYTES_MAX {
            return Err(Errno::TOOBIG.into());
        }
        // Work cannot start again after its first commit, so it may then read anything.
        self.missed.get_mut().take_if(|missed| missed.is_empty());
        if self.missed.get_mut().is_some() {
            return Err(Error::Uncached);
        }
        let (number, mut earlier, mut last_range) = (self.last() + 1, Vec::new(), None);
        for key in batch.keys() {
            let record = RecordSet::of_key(key);
            if let Some(range) = RecordSet::of_range(key).filter(|range| last_range != Some(*range)) {
                let pending =
                    self.changes.get(range).filter(|batch| (self.applied + 1..number).contains(batch));
                earlier.extend(pending.map(|batch| (range, batch)));
                self.changes.insert(range, number);
                RecordSet::of_inode(key).into_iter().for_each(|inode| self.changes.insert(inode, number));
                last_range = Some(range);
            }
            self.changes.insert(record, number);
            key.first().into_iter().for_each(|kind| self.kinds[usize::from(*kind)] = number);
        }
        self.pending.push_back(PendingBatch { rows: Arc::new(batch), bytes, earlier });
        self.see(number);
        Ok(())
    }
}
