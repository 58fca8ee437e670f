//! Keeps the database out of the leader's lock.
//!
//! The database cannot tell whether a read would wait. So work under the lock may only repeat reads that were made a
//! moment ago. Any other read fails with [`Error::Uncached`]; it is then made on a thread of its own, which leaves the
//! result here, and the work starts again. A result names the batch that it is as new as, and is used only if its
//! records have not changed after that. Otherwise the read is repeated under the lock, from cached blocks.

use super::BatchNumber;
use crate::model::{DentryRecord, Error, Inode, record};
use crate::namespace::{Row, Store};
use foldhash::fast::FixedState;
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;
use std::hash::BuildHasher;

const SHARDS: usize = 32;
/// A shard forgets its older results when the newer ones have this size.
const SHARD_BYTES: usize = 384 << 10;
const ENTRY_OVERHEAD: usize = 160;
const ROW_OVERHEAD: usize = 64;
/// A larger result is kept only if a request has waited for it alone, so that one request cannot empty the cache.
const RESULT_BYTES: [usize; 2] = [1 << 10, 256 << 10];

#[derive(Clone, Copy, PartialEq, Hash)]
pub enum Read<Key = Vec<u8>> {
    Key(Key),
    Scan { prefix: Key, from: Key, limit: usize },
}

impl<Key> Read<Key> {
    pub fn map<'a, Other>(&'a self, convert: impl Fn(&'a Key) -> Other) -> Read<Other> {
        match self {
            Read::Key(key) => Read::Key(convert(key)),
            Read::Scan { prefix, from, limit } => {
                Read::Scan { prefix: convert(prefix), from: convert(from), limit: *limit }
            }
        }
    }
}

#[derive(Clone)]
pub enum ReadResult {
    Value(Option<Vec<u8>>),
    Rows(Vec<Row>),
    /// The read has to be repeated, and will not wait for the disk.
    Warm,
}

impl ReadResult {
    pub fn of_value(value: &Option<Vec<u8>>) -> ReadResult {
        let is_small = value.as_ref().is_none_or(|value| value.len() <= RESULT_BYTES[0]);
        if is_small { ReadResult::Value(value.clone()) } else { ReadResult::Warm }
    }

    pub fn of_rows(rows: &[Row]) -> ReadResult {
        if bytes_of(rows) <= RESULT_BYTES[0] { ReadResult::Rows(rows.to_vec()) } else { ReadResult::Warm }
    }

    fn bytes(&self) -> usize {
        match self {
            ReadResult::Value(value) => value.as_ref().map_or(0, Vec::len),
            ReadResult::Rows(rows) => bytes_of(rows),
            ReadResult::Warm => 0,
        }
    }
}

fn bytes_of(rows: &[Row]) -> usize {
    rows.iter().map(|(key, value)| key.len() + value.len() + ROW_OVERHEAD).sum()
}

struct Entry {
    read: Read,
    result: ReadResult,
    as_of: BatchNumber,
}

type Entries = HashMap<u64, Box<Entry>, FixedState>;

#[derive(Default)]
struct Shard {
    newer: Entries,
    older: Entries,
    bytes: usize,
}

impl Shard {
    fn insert(&mut self, id: u64, entry: Box<Entry>) {
        self.bytes += ENTRY_OVERHEAD + entry.result.bytes();
        self.bytes -= self.newer.insert(id, entry).map_or(0, |old| ENTRY_OVERHEAD + old.result.bytes());
    }

    /// Returns the forgotten entries, to be freed without the shard's lock.
    fn age(&mut self) -> Entries {
        self.bytes = 0;
        std::mem::replace(&mut self.older, std::mem::take(&mut self.newer))
    }
}

#[derive(Default)]
pub struct ReadCache([Mutex<Shard>; SHARDS]);

impl ReadCache {
    fn shard_of(&self, read: Read<&[u8]>) -> (u64, &Mutex<Shard>) {
        let id = FixedState::default().hash_one(read);
        (id, &self.0[(id >> 32) as usize % SHARDS])
    }

    /// The result of a read whose records have not changed after the batch `changed`; `None` if it may need the disk.
    pub fn get(&self, read: Read<&[u8]>, changed: BatchNumber) -> Option<ReadResult> {
        let (id, shard) = self.shard_of(read);
        let mut shard = shard.lock();
        let result_of = |entry: &Entry| match entry.as_of >= changed && entry.read.map(Vec::as_slice) == read
        {
            true => entry.result.clone(),
            false => ReadResult::Warm,
        };
        if let Some(entry) = shard.newer.get(&id) {
            return Some(result_of(entry));
        }
        let entry = shard.older.remove(&id)?;
        let result = result_of(&entry);
        shard.insert(id, entry);
        Some(result)
    }

    pub fn insert(&self, read: Read, result: ReadResult, as_of: BatchNumber) {
        let (id, shard) = self.shard_of(read.map(Vec::as_slice));
        let entry = Box::new(Entry { read, result, as_of });
        let _forgotten = {
            let mut shard = shard.lock();
            shard.insert(id, entry);
            (shard.bytes >= SHARD_BYTES).then(|| shard.age())
        };
    }

    /// Forgets the reads that have not been repeated since the last call, whose blocks may have left the memory.
    pub fn age(&self) {
        for shard in &self.0 {
            let _forgotten = shard.lock().age();
        }
    }

    /// Makes the reads, and those that a lookup needs next, in a store that has applied the batch `as_of` or a later
    /// one. The work that has asked for them meets any error again. Blocks.
    pub fn fill(&self, store: &dyn Store, as_of: BatchNumber, reads: Vec<Read>) {
        let is_alone = reads.len() == 1;
        let keep = |read, result: Result<ReadResult, Error>| {
            let kept = result.ok().filter(|result| result.bytes() <= RESULT_BYTES[usize::from(is_alone)]);
            self.insert(read, kept.unwrap_or(ReadResult::Warm), as_of);
        };
        let mut due = reads;
        due.reverse();
        while let Some(read) = due.pop() {
            let result = match &read {
                Read::Scan { prefix, from, limit } => store.scan(prefix, from, *limit).map(ReadResult::Rows),
                Read::Key(key) => store.read(key).map(|value| {
                    let next = value.iter().flat_map(|value| keys_after(key, value, is_alone));
                    due.extend(next.map(Read::Key));
                    ReadResult::Value(value)
                }),
            };
            keep(read, result);
        }
    }
}

/// The records that are usually read after this one. Those of a file's data are only for the file that was asked for.
fn keys_after(key: &[u8], value: &[u8], with_data: bool) -> Vec<Vec<u8>> {
    match &key[..1] {
        record::NAMES => Vec::from_iter(DentryRecord::decode(value).map(|link| record::inode_key(link.ino))),
        record::INODES if with_data => {
            let inode = Inode::decode(value).unwrap_or_default();
            let history = inode.object_ids().next().map(|first| record::object_key(record::HISTORIES, first));
            let inline = (inode.inline().length > 0).then(|| record::inline_key(inode.ino));
            history.into_iter().chain(inline).collect()
        }
        _ => Vec::new(),
    }
}
