//! Reads that may wait for the disk. Under the leader's lock they fail with [`Error::Uncached`], and are made
//! elsewhere.

use super::Store;
use crate::model::Error;
use futures_util::future::BoxFuture;

pub type ReadWork = Box<dyn FnOnce(&dyn Store) + Send>;

/// Access to the records that the log has applied, for work that may wait for the disk.
pub trait AppliedReader: Send + Sync {
    /// Runs `work` where it holds up nothing else. It is dropped if the database has been closed.
    fn run(&self, work: ReadWork) -> BoxFuture<'_, ()>;
    /// As `run`, on this thread, for short work on a database that is in memory.
    fn run_here(&self, work: ReadWork);
    /// Whether the database has no record that is only on disk.
    fn is_in_memory(&self) -> bool;
}

/// Like `collect`, but it goes on after an error. So one attempt finds all the reads that the items lack.
pub fn read_all<T>(results: impl IntoIterator<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
    Vec::from_iter(results).into_iter().collect()
}
