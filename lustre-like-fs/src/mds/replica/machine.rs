//! The Raft state machine: it writes the leader's batches to this member's database.
//!
//! The database records the index of its last entry and is not synced for each: the log replays the rest. A Raft
//! snapshot is only such an index. A member whose database is behind it catches up from the others.

use super::catch_up::MemberCopy;
use super::sources::GroupSources;
use crate::error::Error;
use crate::mds::change::decode;
use crate::mds::record::APPLIED;
use crate::mds::store::{Batch, Store};
use crate::rpc::{ArchivedEntry, MetadataRow};
use bytes::Bytes;
use prost::Message;
use replog::{Index, StateMachine};

/// The outcome of an entry that was applied.
pub const ACCEPTED: &[u8] = b"y";
pub const DIVERGED: &str = "this node has synced changes that the other members of the metadata lack, because one of them has returned with older contents. \
    To keep these changes and drop the later ones, stop all nodes and run `ssi cluster recover --metadata` on this one; \
    to drop these, stop this node, move its metadata and object stores away, start it and run `ssi fs replace NODE`";

/// A log entry.
#[derive(Clone, PartialEq, Message)]
pub struct LogEntry {
    /// The index of the entry that the rows were computed on. If another came between, they are dropped.
    #[prost(uint64, tag = "1")]
    pub previous: u64,
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<MetadataRow>,
}

/// The last log entry that a complete database has applied.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct AppliedPosition {
    /// The generation of the Raft group. Forced recovery starts a new one, with a new log.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The checksum of the entry at `index`.
    #[prost(fixed32, optional, tag = "3")]
    pub checksum: Option<u32>,
}

impl AppliedPosition {
    pub fn of(store: &impl Store) -> Result<Option<AppliedPosition>, Error> {
        store.read(APPLIED)?.map(|value| decode(APPLIED, &value)).transpose()
    }

    /// Commits this position together with `rows`.
    pub fn commit(self, store: &mut impl Store, mut rows: Batch) -> Result<(), Error> {
        rows.insert(APPLIED.to_vec(), Some(self.encode_to_vec()));
        store.commit(rows)
    }

    /// Applies the entry at `index`, unless the store has it. True if its rows were written.
    pub fn advance(&mut self, store: &mut impl Store, index: Index, entry: &[u8]) -> Result<bool, Error> {
        if index.0 <= self.index {
            return Ok(false);
        }
        let rows = self.step(index, entry)?;
        let fits = rows.is_some();
        self.commit(store, rows.unwrap_or_default()).map(|()| fits)
    }

    /// Moves on to the entry at `index`. Returns its rows, unless they were computed on another entry.
    pub fn step(&mut self, index: Index, entry: &[u8]) -> Result<Option<Batch>, Error> {
        self.checksum = Some(crc_fast::crc32_iscsi(entry));
        let entry: LogEntry = decode(APPLIED, entry)?;
        let fits = entry.previous == std::mem::replace(&mut self.index, index.0);
        Ok(fits.then(|| entry.rows.into_iter().map(|row| (row.key, row.value)).collect()))
    }

    /// Whether `next` comes right after this position, in the same history.
    pub fn is_followed_by(&self, next: &ArchivedEntry) -> bool {
        next.prior_index == self.index
            && self.checksum.zip(next.prior_checksum).is_none_or(|(own, other)| own == other)
    }
}

/// Checks that the log still has the last entry that a database has applied. It loses committed entries only if a voter was
/// rolled back.
#[derive(Default)]
pub struct LogReplay {
    /// The log has been followed up to this index.
    pub reached: u64,
}

impl LogReplay {
    /// False if the entry at `index` shows another history than the one that was `applied`.
    pub fn follow(&mut self, applied: AppliedPosition, index: u64, entry: &[u8]) -> bool {
        let is_passing = self.reached < applied.index && applied.index <= index;
        self.reached = self.reached.max(index);
        let is_same = |checksum| index == applied.index && checksum == crc_fast::crc32_iscsi(entry);
        !is_passing || applied.checksum.is_none_or(is_same)
    }
}

pub struct MetadataStateMachine {
    copy: MemberCopy,
    replay: LogReplay,
    sources: GroupSources,
}

impl MetadataStateMachine {
    pub fn new(copy: MemberCopy, sources: GroupSources) -> MetadataStateMachine {
        MetadataStateMachine { copy, replay: LogReplay::default(), sources }
    }

    pub fn index(&self) -> Option<u64> {
        self.copy.applied.map(|applied| applied.index)
    }

    fn catch_up(&mut self, least: u64) -> Result<(), String> {
        self.replay.reached = least;
        let result = self.copy.catch_up(&self.sources, least).map_err(|error| error.to_string());
        self.sources.link.left.lock().iter_mut().for_each(|left| *left = result.clone());
        result
    }
}

impl StateMachine for MetadataStateMachine {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.try_apply(index, command).unwrap_or_default()
    }

    fn snapshot(&mut self) -> Bytes {
        self.index().unwrap_or(0).encode_to_vec().into()
    }

    fn try_apply(&mut self, index: Index, command: &[u8]) -> Result<Bytes, String> {
        let Some(applied) = self.copy.applied else { return self.catch_up(index.0).map(|()| Bytes::new()) };
        if !self.replay.follow(applied, index.0, command) {
            return Err(DIVERGED.into());
        }
        let fits =
            self.copy.apply(index, Bytes::copy_from_slice(command)).map_err(|error| error.to_string())?;
        Ok(if fits { ACCEPTED.into() } else { Bytes::new() })
    }

    fn try_snapshot(&mut self) -> Result<Bytes, String> {
        self.copy.disk.persist().all().map(|()| self.snapshot()).map_err(|error| error.to_string())
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), String> {
        self.catch_up(u64::decode(snapshot).map_err(|error| error.to_string())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::store::MemoryStore;

    #[test]
    fn a_log_that_has_lost_an_applied_entry_is_noticed() {
        let entry = |previous| LogEntry { previous, rows: Vec::new() }.encode_to_vec();
        let mut applied = AppliedPosition::default();
        applied.advance(&mut MemoryStore::default(), Index(5), &entry(3)).unwrap();
        let fits = |reached, log: &[(u64, u64)]| {
            let mut replay = LogReplay { reached };
            log.iter().all(|&(index, previous)| replay.follow(applied, index, &entry(previous)))
        };
        assert!(fits(0, &[(3, 2), (5, 3), (6, 5)]) && fits(5, &[(6, 5)]));
        assert!(!fits(0, &[(3, 2), (5, 4)]) && !fits(3, &[(6, 3)]));
    }

    #[test]
    fn replayed_entries_and_those_of_a_deposed_leader_change_nothing() {
        let entry = |previous, value: u8| {
            LogEntry { previous, rows: vec![MetadataRow { key: b"k".into(), value: Some(vec![value]) }] }
                .encode_to_vec()
        };
        let (mut store, mut applied) = (MemoryStore::default(), AppliedPosition::default());
        for (index, previous, fits, value) in
            [(2, 0, true, 2), (3, 2, true, 3), (2, 0, false, 3), (5, 2, false, 3)]
        {
            assert_eq!(
                applied.advance(&mut store, Index(index), &entry(previous, index as u8)).unwrap(),
                fits
            );
            assert_eq!(store.read(b"k").unwrap(), Some(vec![value]));
        }
        assert_eq!(AppliedPosition::of(&store).unwrap().unwrap().index, 5);
    }
}
