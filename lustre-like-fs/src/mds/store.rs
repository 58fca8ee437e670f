//! The metadata's database, a [`Store`] on fjall. A batch is in the operating system's hands when `commit` returns (it
//! survives SIGKILL of the daemon) and on disk after `persist`.

pub(super) mod archive;
mod journal;
pub(super) mod reserve;
pub(crate) mod upkeep;

use crate::model::Error;
use crate::peers::CACHE_BYTES_DEFAULT;
use fjall::Readable;
use fjall::config::PartitioningPolicy;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use upkeep::WriteActivity;

#[doc(hidden)]
pub use crate::compat::mds_store::*;
pub use crate::namespace::{Batch, MemoryStore, Row, Store};

/// fjall's first worker only flushes, and spins while a compaction waits for one of the others. With its default of one
/// for each core, that costs a small machine a whole core during each compaction.
const WORKER_THREADS: usize = 4;
/// The write buffer takes nearly twice this much memory, and a second one fills while it is flushed.
const WRITE_BUFFER_BYTES: u64 = 32 << 20;

/// A fjall database in a directory of its own.
#[derive(Clone)]
pub struct DiskStore {
    database: fjall::Database,
    rows: fjall::Keyspace,
    activity: Arc<WriteActivity>,
}

/// A handle that makes a [`DiskStore`]'s commits durable from another thread.
#[derive(Clone)]
pub struct SyncHandle {
    database: fjall::Database,
}

/// Filters and indexes are read in blocks of 4 KiB. Whole ones have megabytes, so that a lookup would read all of one
/// again once they outgrow the cache. A database keeps the options that it was created with.
fn keyspace_options() -> fjall::KeyspaceCreateOptions {
    fjall::KeyspaceCreateOptions::default()
        .max_memtable_size(WRITE_BUFFER_BYTES)
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
}

impl DiskStore {
    /// Opens (or makes) the database in `directory`. Batches that a power cut has torn are dropped, with all later ones.
    ///
    /// # Errors
    /// It cannot be opened, or somebody else has it open.
    pub fn open(directory: &Path) -> Result<DiskStore, Error> {
        DiskStore::open_with_cache(directory, CACHE_BYTES_DEFAULT)
    }

    /// As [`DiskStore::open`], with a cache of this size for the blocks of its tables.
    pub(crate) fn open_with_cache(directory: &Path, cache_bytes: u64) -> Result<DiskStore, Error> {
        journal::prepare(directory)?;
        let database = fjall::Database::builder(directory)
            .cache_size(cache_bytes)
            .worker_threads(WORKER_THREADS)
            .open()?;
        let rows = database.keyspace("metadata", keyspace_options)?;
        Ok(DiskStore { database, rows, activity: Arc::default() })
    }

    /// Makes durable what was committed, from any thread.
    pub fn persist(&self) -> SyncHandle {
        SyncHandle { database: self.database.clone() }
    }

    /// Whether all records are still in the write buffer.
    pub(crate) fn is_in_memory(&self) -> bool {
        base::limits::shrinkable(self.rows.table_count() == 0, false)
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot { view: self.database.snapshot(), rows: self.rows.clone() }
    }
}

/// A [`DiskStore`] as it was at one moment.
pub(crate) struct Snapshot {
    view: fjall::Snapshot,
    rows: fjall::Keyspace,
}

impl Snapshot {
    pub fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.view.get(&self.rows, key)?.map(|value| value.to_vec()))
    }

    fn range(&self, from: &[u8], end: Option<&[u8]>) -> fjall::Iter {
        let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.to_vec()));
        self.view.range::<Vec<u8>, _>(&self.rows, (Bound::Included(from.to_vec()), end))
    }

    pub fn last_key(&self, from: &[u8], end: Option<&[u8]>) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.range(from, end).next_back().map(|row| row.key()).transpose()?.map(|key| key.to_vec()))
    }

    /// The first rows of a range, until their total size reaches `bytes`.
    pub fn page(&self, from: &[u8], end: Option<&[u8]>, mut bytes: usize) -> Result<Vec<Row>, Error> {
        let (mut rows, mut page) = (self.range(from, end), Vec::new());
        while bytes > 0
            && let Some(guard) = rows.next()
        {
            let (key, value) = guard.into_inner()?;
            bytes = bytes.saturating_sub(key.len() + value.len());
            page.push((key.to_vec(), value.to_vec()));
        }
        Ok(page)
    }
}

/// Where the keys with this prefix end.
fn end_of(prefix: &[u8]) -> Bound<Vec<u8>> {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return Bound::Unbounded };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Bound::Excluded(end)
}

impl SyncHandle {
    /// Returns when every commit that ended before this call is on disk. Blocks.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn all(&self) -> Result<(), Error> {
        Ok(self.database.persist(fjall::PersistMode::SyncAll)?)
    }
}

impl Store for DiskStore {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let value = self.rows.get(key).map_err(|error| self.activity.note_error(error))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        // Without an upper bound, the scan would go on past the last matching row through all tombstones that follow it.
        let bounds = (Bound::Included(from.to_vec()), end_of(prefix));
        let mut found = Vec::new();
        for guard in self.rows.range::<Vec<u8>, _>(bounds).take(limit) {
            let (key, value) = guard.into_inner().map_err(|error| self.activity.note_error(error))?;
            found.push((key.to_vec(), value.to_vec()));
        }
        Ok(found)
    }

    fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        self.activity.note_batch(&batch);
        let mut write = self.database.batch();
        for (key, value) in batch {
            match value {
                Some(value) => write.insert(&self.rows, key, value),
                None => write.remove(&self.rows, key),
            }
        }
        Ok(write.commit()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_ends_where_its_prefix_ends() {
        let directory = tempfile::tempdir().unwrap();
        let mut disk = DiskStore::open(directory.path()).unwrap();
        let keys: [&[u8]; 5] = [b"a", b"a\xff", b"a\xff\xff", b"b", b"\xff\x01"];
        disk.commit(keys.iter().map(|key| (key.to_vec(), Some(Vec::new()))).collect()).unwrap();
        let found = |prefix: &[u8], from: &[u8]| disk.scan(prefix, from, 10).unwrap().len();
        assert_eq!(found(b"a", b"a"), 3);
        assert_eq!(found(b"a\xff", b"a\xff\x01"), 1);
        assert_eq!(found(b"\xff", b"\xff"), 1);
        assert_eq!(found(b"", b""), 5);
        assert_eq!(found(b"c", b"c"), 0);
    }
}
