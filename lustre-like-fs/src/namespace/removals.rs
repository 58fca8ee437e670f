//! The names that were lately removed or replaced, so that a client can update what it knows of a directory instead of fetching it
//! again. In memory only.

use super::{Batch, Namespace, Store};
use crate::model::{Inode, record};
use std::collections::VecDeque;

const LOG_BYTES_MAX: usize = 4 << 20;
/// A longer list would not fit into a reply beside the other records.
const LIST_BYTES_MAX: usize = 1 << 20;
const NAME_OVERHEAD: usize = 64;

/// One batch's changes to one directory.
struct LoggedBatch {
    directory: u64,
    /// The directory's count of removals before the batch.
    removed: u64,
    names: Vec<Vec<u8>>,
}

impl LoggedBatch {
    fn bytes(&self) -> usize {
        NAME_OVERHEAD + self.names.iter().map(|name| name.len() + NAME_OVERHEAD).sum::<usize>()
    }
}

/// Invariant: the oldest batches go first, so all removals after a logged one are logged too.
#[derive(Default)]
pub struct RemovalLog {
    batches: VecDeque<LoggedBatch>,
    bytes: usize,
}

impl RemovalLog {
    /// Logs a batch that changes the directory `old` into `new`.
    pub fn follow(&mut self, old: &Inode, new: &Inode, batch: &Batch) {
        let (removed, prefix) = (old.names_version().removed, record::name_key(old.ino, &[]));
        if removed == new.names_version().removed {
            return;
        }
        let names = batch.range(prefix.clone()..).map_while(|(key, _)| key.strip_prefix(&prefix[..]));
        let logged = LoggedBatch { directory: old.ino, removed, names: names.map(<[u8]>::to_vec).collect() };
        self.bytes += logged.bytes();
        self.batches.push_back(logged);
        while self.bytes > LOG_BYTES_MAX
            && let Some(oldest) = self.batches.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
    }

    fn since(&self, directory: &Inode, removed: u64) -> Option<Vec<Vec<u8>>> {
        let mut batches = self.batches.iter().rev().filter(|batch| batch.directory == directory.ino);
        let mut reached = Some(directory.names_version().removed).filter(|current| *current >= removed)?;
        let (mut names, mut bytes) = (Vec::new(), 0);
        while reached > removed {
            let batch = batches.next()?;
            bytes = Some(bytes + batch.bytes()).filter(|bytes| *bytes <= LIST_BYTES_MAX)?;
            names.extend_from_slice(&batch.names);
            reached = batch.removed;
        }
        Some(names)
    }
}

impl<S: Store> Namespace<S> {
    /// All names that were removed or replaced since the directory's count of removals was `removed`, and perhaps others. `None` if
    /// they are too many, or no longer known.
    pub(crate) fn removed_since(&self, directory: &Inode, removed: u64) -> Option<Vec<Vec<u8>>> {
        self.removals.since(directory, removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(ino: u64, removed: u64) -> Inode {
        Inode { ino, next_cookie: removed, ..Inode::default() }
    }

    fn remove(log: &mut RemovalLog, ino: u64, removed: u64, name: &[u8]) {
        let batch =
            Batch::from([(record::name_key(ino, name), None), (record::name_key(ino + 1, b"other"), None)]);
        log.follow(&directory(ino, removed), &directory(ino, removed + 1), &batch);
    }

    #[test]
    fn a_list_is_complete_or_refused() {
        let mut log = RemovalLog::default();
        remove(&mut log, 7, 5, b"a");
        remove(&mut log, 9, 5, b"x");
        remove(&mut log, 7, 6, b"b");
        let since =
            |log: &RemovalLog, removed| log.since(&directory(7, 7), removed).map(|names| names.concat());
        let expected = [None, Some(b"ba".to_vec()), Some(b"b".to_vec()), Some(Vec::new()), None];
        assert_eq!([4, 5, 6, 7, 8].map(|removed| since(&log, removed)), expected);
        (6..20_000).for_each(|removed| remove(&mut log, 9, removed, &[b'n'; 255]));
        assert_eq!((since(&log, 6), log.since(&directory(9, 20_000), 15_000)), (None, None));
    }
}
