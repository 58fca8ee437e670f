//! Syncs this node's writes to some files, which need not be open, without waiting for any other file.

use crate::client::Client;
use crate::model::{Error, ROOT};
use std::collections::BTreeSet;

impl Client {
    /// True if this node has writes to the file that are not known to be durable.
    pub(crate) fn is_unsynced(&self, ino: u64) -> bool {
        // A write enters the table before it leaves its buffer, so this order misses none.
        self.cache().is_some_and(|cache| cache.has_buffers(ino))
            || self.unsynced.lock().of(ino).next().is_some()
    }

    /// All files with such writes, or with an mtime that is yet to be stored.
    pub(crate) async fn unsynced_files(&self) -> BTreeSet<u64> {
        // This waits until a new daemon has taken over the writes of the last.
        self.drain(ROOT).await;
        let mut files =
            BTreeSet::from_iter(self.cache().into_iter().flat_map(|cache| cache.undrained_files()));
        files.extend(self.unsynced.lock().objects.keys().map(|object| object.ino));
        files
    }

    /// Makes this node's writes to `files` durable, and all its changes of metadata. Fails if it finds a write lost.
    pub(crate) async fn sync_files(&self, files: &BTreeSet<u64>) -> Result<(), Error> {
        let failure = |ino: &u64| self.cache()?.state().failure(*ino, u64::MAX);
        let intact: Vec<u64> = files.iter().copied().filter(|ino| failure(ino).is_none()).collect();
        for ino in files {
            self.drain(*ino).await;
        }
        // The metadata server is asked about the objects next, so it must know the new files.
        self.sync_metadata().await?;
        self.settle_where(|ino| files.contains(&ino)).await?;
        Ok(intact.iter().find_map(failure).map_or(Ok(()), Err)?)
    }
}
