//! The in-memory log: all entries after the last compaction.
//!
//! ```text
//!   | in the snapshot ... | base | entries ...                          last |
//!                                 ^ commit somewhere here ^ persisted, too
//! ```
//!
//! Invariant: the entries have no gaps, and their terms never decrease.

use crate::entry::{Entry, Payload, SnapshotMeta};
use crate::ids::{Index, LogId, Term};
use crate::voters::Voters;
use std::collections::VecDeque;

/// The uncompacted suffix of the log.
#[derive(Clone, Debug)]
pub struct Log {
    base: LogId,
    entries: VecDeque<Entry>,
    weight: usize,
    /// Every configuration in memory, by index. The first is the one in effect at `base`.
    configurations: Vec<(Index, Voters)>,
}

impl Log {
    /// Creates the log that follows a snapshot, skipping entries that the snapshot includes.
    pub fn new(snapshot: &SnapshotMeta, entries: Vec<Entry>) -> Log {
        let mut log = Log {
            base: snapshot.stamp,
            entries: VecDeque::new(),
            weight: 0,
            configurations: vec![(snapshot.stamp.index, snapshot.voters.clone())],
        };
        let behind = entries.into_iter().filter(|entry| entry.stamp.index > snapshot.stamp.index);
        behind.for_each(|entry| log.append(entry));
        log
    }

    /// The id of the entry before the first one in memory.
    pub fn base(&self) -> LogId {
        self.base
    }

    /// The id of the last entry.
    pub fn last(&self) -> LogId {
        self.entries.back().map_or(self.base, |entry| entry.stamp)
    }

    /// The id of the entry at `index`; `None` before the base or past the end.
    pub fn stamp(&self, index: Index) -> Option<LogId> {
        if index == self.base.index {
            return Some(self.base);
        }
        self.entry(index).map(|entry| entry.stamp)
    }

    /// The term of the entry at `index`; `None` before the base or past the end.
    pub fn term(&self, index: Index) -> Option<Term> {
        self.stamp(index).map(|stamp| stamp.term)
    }

    fn entry(&self, index: Index) -> Option<&Entry> {
        let position = index.0.checked_sub(self.base.index.0 + 1)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    /// The latest configuration.
    pub fn voters(&self) -> &Voters {
        &self.configurations[self.configurations.len() - 1].1
    }

    /// The index of the latest configuration.
    pub fn voters_index(&self) -> Index {
        self.configurations[self.configurations.len() - 1].0
    }

    /// The configuration in effect at `index`.
    pub fn voters_at(&self, index: Index) -> &Voters {
        let until = self.configurations.partition_point(|(position, _)| *position <= index).max(1);
        &self.configurations[until - 1].1
    }

    /// The entries `from..=to`, limited to `weight_max` bytes, but at least one.
    pub fn slice(&self, from: Index, to: Index, weight_max: usize) -> Vec<Entry> {
        let mut weight = 0;
        let mut found = Vec::new();
        let mut index = from;
        while let Some(entry) = self.entry(index).filter(|_| index <= to) {
            weight += entry.weight();
            if weight > weight_max && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
            index = index.next();
        }
        found
    }

    /// Appends an entry, which must have the next index.
    pub fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert!(
            entry.stamp.index == last.index.next() && entry.stamp.term >= last.term,
            "the log has no gap"
        );
        if let Payload::Voters(voters) = &entry.payload {
            self.configurations.push((entry.stamp.index, voters.clone()));
        }
        self.weight += entry.weight();
        self.entries.push_back(entry);
    }

    /// Removes the entries from `from` on.
    pub fn truncate(&mut self, from: Index) {
        assert!(from > self.base.index, "what a snapshot holds is not taken back");
        while self.last().index >= from {
            let Some(entry) = self.entries.pop_back() else { break };
            self.weight -= entry.weight();
        }
        while self.voters_index() >= from {
            self.configurations.pop();
        }
    }

    /// Drops the entries up to `to`, which must be in memory.
    pub fn compact(&mut self, to: Index) {
        while self.base.index < to {
            let Some(entry) = self.entries.pop_front() else { break };
            self.weight -= entry.weight();
            self.base = entry.stamp;
        }
        let until = self.configurations.partition_point(|(position, _)| *position <= self.base.index);
        self.configurations.drain(..until.saturating_sub(1));
    }

    /// The approximate size of the entries in memory, in bytes.
    pub fn weight(&self) -> usize {
        self.weight
    }

    /// The index to compact to, so that about `keep` bytes before `upto` remain.
    pub fn compaction_point(&self, upto: Index, keep: usize) -> Index {
        let mut kept = 0;
        let mut index = upto;
        while let Some(entry) = self.entry(index) {
            kept += entry.weight();
            if kept > keep {
                break;
            }
            index = index.before();
        }
        index
    }

    /// The last entry up to `index` whose term is at most `term`: the latest point at which two logs may match.
    pub fn last_possible_match(&self, index: Index, term: Term) -> LogId {
        let mut at = index.min(self.last().index);
        while let Some(stamp) = self.stamp(at) {
            if stamp.term <= term {
                return stamp;
            }
            at = at.before();
        }
        self.base
    }
}
