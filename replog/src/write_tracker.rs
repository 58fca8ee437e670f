//! Tracks pending disk writes and the durable prefix of the log.
//!
//! Invariant: the log up to `WriteTracker::durable` is on disk *exactly as it is in memory now*, so a truncation lowers that
//! index.

use crate::ids::{Index, WriteId};
use std::collections::VecDeque;

/// The writes issued to the disk.
#[derive(Clone, Debug)]
pub struct WriteTracker {
    pending: VecDeque<(WriteId, Index)>,
    last: WriteId,
    done: WriteId,
    durable: Index,
}

impl WriteTracker {
    /// Starts with no pending write, and the log durable up to `durable`.
    pub fn new(durable: Index) -> WriteTracker {
        WriteTracker { pending: VecDeque::new(), last: WriteId(0), done: WriteId(0), durable }
    }

    /// The last durable index.
    pub fn durable(&self) -> Index {
        self.durable
    }

    /// The id of the last write issued.
    pub fn last(&self) -> WriteId {
        self.last
    }

    /// The id of the last write completed.
    pub fn done(&self) -> WriteId {
        self.done
    }

    /// Records that the log was truncated at `from`.
    pub fn truncated(&mut self, from: Index) {
        let left = from.before();
        self.durable = self.durable.min(left);
        self.pending.iter_mut().for_each(|(_, upto)| *upto = (*upto).min(left));
    }

    /// Registers a write that will make the log durable up to `upto`.
    pub fn issue(&mut self, upto: Index) -> WriteId {
        self.last = WriteId(self.last.0 + 1);
        self.pending.push_back((self.last, upto));
        self.last
    }

    /// Records that this write and all earlier ones are durable.
    pub fn finished(&mut self, ticket: WriteId) {
        while let Some(&(first, upto)) = self.pending.front().filter(|(first, _)| *first <= ticket) {
            self.done = first;
            self.durable = self.durable.max(upto);
            self.pending.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_cut_is_not_safe_when_its_write_ends() {
        let mut writes = WriteTracker::new(Index(3));
        let first = writes.issue(Index(9));
        writes.truncated(Index(6));
        let second = writes.issue(Index(7));
        writes.finished(first);
        assert_eq!((writes.durable(), writes.done()), (Index(5), first));
        writes.finished(second);
        assert_eq!(writes.durable(), Index(7));
        writes.truncated(Index(2));
        assert_eq!(writes.durable(), Index(1));
    }
}
