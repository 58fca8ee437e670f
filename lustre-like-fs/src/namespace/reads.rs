//! Keeps the disk out of the leader's lock.
//!
//! The database cannot tell whether a read would wait. So work under the lock may only repeat reads that were made a
//! moment ago, whose blocks are cached. Any other read fails with [`Error::Uncached`]; it is then made on a thread of
//! its own, and the work starts again. Only that fact is remembered, not the records, so a write in between cannot make
//! a result wrong.

use super::Store;
use crate::model::{DentryRecord, Error, Inode, record};
use futures_util::future::BoxFuture;
use prost::Message;
use std::collections::HashSet;
use std::hash::{Hash, Hasher};

/// How many reads are remembered before the older half is forgotten.
const WARM_MAX: usize = 1 << 16;

pub type ReadWork = Box<dyn FnOnce(&dyn Store) + Send>;

/// Access to the records that the log has applied, for work that may wait for the disk.
pub trait AppliedReader: Send + Sync {
    /// Runs `work` where it holds up nothing else. It is dropped if the database has been closed.
    fn run(&self, work: ReadWork) -> BoxFuture<'_, ()>;
    /// Whether the database has no record that is only on disk.
    fn is_in_memory(&self) -> bool;
}

pub enum Read {
    Key(Vec<u8>),
    Scan { prefix: Vec<u8>, from: Vec<u8>, limit: usize },
}

/// Stands for a [`Read`]. If two have the same, one of them may wait under the lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ReadId(u64);

impl ReadId {
    pub fn of_key(key: &[u8]) -> ReadId {
        ReadId(xxhash_rust::xxh3::xxh3_64(key))
    }

    pub fn of_scan(prefix: &[u8], from: &[u8], limit: usize) -> ReadId {
        let mut hasher = std::hash::DefaultHasher::new();
        (prefix, from, limit).hash(&mut hasher);
        ReadId(hasher.finish())
    }
}

/// Makes the reads, and those that a lookup needs next. Returns all that it has made. The work that has asked for them
/// meets any error again. Blocks.
pub fn warm_up(store: &dyn Store, reads: Vec<Read>) -> Vec<ReadId> {
    let (mut made, is_lookup) = (Vec::new(), reads.len() == 1);
    let mut read_key = |key: &[u8]| {
        made.push(ReadId::of_key(key));
        store.read(key).ok().flatten()
    };
    let mut scans = Vec::new();
    for read in reads {
        match read {
            Read::Scan { prefix, from, limit } => {
                let _ = store.scan(&prefix, &from, limit);
                scans.push(ReadId::of_scan(&prefix, &from, limit));
            }
            Read::Key(key) => {
                let value = read_key(&key).filter(|_| key.starts_with(record::NAMES));
                let Some(link) = value.and_then(|value| DentryRecord::decode(&value[..]).ok()) else {
                    continue;
                };
                let inode =
                    read_key(&record::inode_key(link.ino)).and_then(|value| Inode::decode(&value[..]).ok());
                if is_lookup && inode.is_some_and(|inode| inode.inline().length > 0) {
                    read_key(&record::inline_key(link.ino));
                }
            }
        }
    }
    made.extend(scans);
    made
}

/// The reads that were made lately, and those that the present work lacks.
#[derive(Default)]
pub struct WarmReads {
    newer: HashSet<ReadId>,
    older: HashSet<ReadId>,
    /// `Some` while other reads are refused.
    missed: Option<Vec<Read>>,
}

impl WarmReads {
    pub fn insert(&mut self, read: ReadId) {
        if self.newer.len() >= WARM_MAX / 2 {
            self.age();
        }
        self.newer.insert(read);
    }

    /// Forgets the reads that have not been repeated since the last call, whose blocks may have left the cache.
    pub fn age(&mut self) {
        std::mem::swap(&mut self.newer, &mut self.older);
        self.newer.clear();
    }

    /// From now on only warm reads are allowed.
    pub fn restrict(&mut self) {
        self.missed = Some(Vec::new());
    }

    /// Allows all reads again, and returns those that were refused.
    pub fn release(&mut self) -> Vec<Read> {
        self.missed.take().unwrap_or_default()
    }

    /// To be called before a commit. Work cannot start again after that, so it may then read anything.
    pub fn pass_commit(&mut self) -> Result<(), Error> {
        self.missed.take_if(|missed| missed.is_empty());
        if self.missed.is_some() { Err(Error::Uncached) } else { Ok(()) }
    }

    pub fn admit(&mut self, id: impl FnOnce() -> ReadId, read: impl FnOnce() -> Read) -> Result<(), Error> {
        let Some(missed) = &mut self.missed else { return Ok(()) };
        let id = id();
        if !self.newer.contains(&id) && !self.older.contains(&id) {
            missed.push(read());
            return Err(Error::Uncached);
        }
        self.insert(id);
        Ok(())
    }
}

/// Like `collect`, but it goes on after an error. So one attempt finds all the reads that the items lack.
pub fn read_all<T>(results: impl IntoIterator<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
    Vec::from_iter(results).into_iter().collect()
}
