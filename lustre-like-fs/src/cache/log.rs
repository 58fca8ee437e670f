//! The cache's recovery log, in memory that survives a daemon restart. It holds unflushed changes, recent replies, the locks under
//! which the kernel has pages, delegated file locks, unsynced writes, pending times, and write errors with the
//! descriptors that they were reported to.
//!
//! ```text
//!  | half and length:8 | valid until:8 | first half: records ... | second half |
//! ```
//!
//! A record is committed once the length in the first word includes it. When one half is full, the state is compacted into the other.

use super::gateway_table::GatewayTable;
use super::job_table::JobTable;
use crate::model::{FileLock, FileLocksRecord, Handle, ObjectId};
use crate::namespace::{Batch, put_or_remove};
use crate::rpc::{MetaReply, MetadataRow};
use base::limits::shrinkable;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

const HEADER_BYTES: usize = 16;
/// The number of stored replies to keep. The oldest is dropped once its request has been answered.
const REPLIES_MAX: usize = 1_024;
/// Beyond this many files with write errors, the table keeps only a [`MergedFailures`] of the others.
const FAILURES_MAX: usize = 32_768;

/// In the place of an inode number, the key of the latest write error of any file. syncfs(2) reports that.
pub const ANY_FILE: u64 = 0;

/// Stands for a range lock among the modes of [`Record::page_locks`].
pub const RANGE_LOCK: u32 = 1 << 8;

pub type LogMemory = Box<dyn AsMut<[u8]> + Send>;

#[derive(Clone, PartialEq, Message)]
pub struct Record {
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<MetadataRow>,
    /// A flush has started that includes all rows logged earlier.
    #[prost(bool, tag = "3")]
    pub flush_started: bool,
    #[prost(bool, tag = "4")]
    pub flush_ended: bool,
    #[prost(message, repeated, tag = "5")]
    pub replies: Vec<StoredReply>,
    /// Cache lock modes by inode number; 0 removes an entry.
    #[prost(btree_map = "uint64, uint32", tag = "6")]
    pub page_locks: BTreeMap<u64, u32>,
    /// Error numbers by inode number; 0 removes one.
    #[prost(btree_map = "uint64, uint32", tag = "7")]
    pub failures: BTreeMap<u64, u32>,
    /// By inode number. An entry is removed when the file's write error changes.
    #[prost(btree_map = "uint64, message", tag = "8")]
    pub reported: BTreeMap<u64, FailureReports>,
    #[prost(message, repeated, tag = "9")]
    pub unsynced: Vec<UnsyncedObject>,
    #[prost(message, optional, tag = "10")]
    pub merged_failures: Option<MergedFailures>,
    #[prost(message, repeated, tag = "11")]
    pub file_locks: Vec<DelegatedLocks>,
    /// By inode number.
    #[prost(btree_map = "uint64, message", tag = "12")]
    pub times: BTreeMap<u64, PendingTime>,
    /// By directory, the nanosecond until which the kernel may have names that no lock covers.
    #[prost(btree_map = "uint64, uint64", tag = "13")]
    pub unlocked_names: BTreeMap<u64, u64>,
    /// By inode number, whether an open file has shown a sign of stores through a mapping.
    #[prost(btree_map = "uint64, bool", tag = "14")]
    pub stored_into: BTreeMap<u64, bool>,
    #[prost(message, optional, boxed, tag = "20")]
    pub jobs: Option<Box<JobTable>>,
    #[prost(message, optional, boxed, tag = "21")]
    pub gateways: Option<Box<GatewayTable>>,
}

/// This node's locks on a file, where the server may have others.
#[derive(Clone, PartialEq, Message)]
pub struct DelegatedLocks {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// `None` removes the file from the table.
    #[prost(message, optional, tag = "2")]
    pub locks: Option<FileLocksRecord>,
}

/// An mtime that was set, while the inode still lacks the times of the file's objects.
#[derive(Clone, PartialEq, Message)]
pub struct PendingTime {
    #[prost(sint64, tag = "1")]
    pub mtime: i64,
    /// Keeps the file open meanwhile; `None` removes the entry.
    #[prost(message, optional, tag = "2")]
    pub handle: Option<Handle>,
}

/// Covers all write errors for which the table had no room, and may cover files and descriptors that had none.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct MergedFailures {
    #[prost(uint64, tag = "1")]
    first_ino: u64,
    #[prost(uint64, tag = "2")]
    last_ino: u64,
    /// No error is due to a descriptor that this FUSE request or a later one has opened.
    #[prost(uint64, tag = "3")]
    opened_before: u64,
}

impl MergedFailures {
    pub fn covers(&self, ino: u64, opened: u64) -> bool {
        (self.first_ino..=self.last_ino).contains(&ino) && opened < self.opened_before
    }
}

/// The descriptors to which fsync has reported a file's write error.
#[derive(Clone, PartialEq, Message)]
pub struct FailureReports {
    /// The number of the FUSE request that first reported the error. Descriptors opened later do not see the error.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// The numbers of the requests that opened those descriptors, and of those that reported the error.
    #[prost(uint64, repeated, tag = "2")]
    pub handles: Vec<u64>,
    /// For [`ANY_FILE`]: who has heard of the error. There, `first` is a time like theirs, and `handles` has the calls' ids.
    #[prost(message, repeated, tag = "3")]
    pub callers: Vec<crate::rpc::local::SyncCaller>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct UnsyncedObject {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint32, tag = "2")]
    pub stripe: u32,
    /// The loss count in the object's verifier; `None` removes the object from the table.
    #[prost(uint64, optional, tag = "3")]
    pub losses: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct StoredReply {
    /// The number of the FUSE request.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(message, required, tag = "2")]
    pub reply: MetaReply,
}

/// The state that results from replaying all records.
#[derive(Default)]
pub struct ReplayedState {
    /// Changes that are in no flush yet. The next field has those of a flush that the server has not confirmed.
    pub dirty: Batch,
    pub flushing: Batch,
    pub replies: VecDeque<StoredReply>,
    pub page_locks: BTreeMap<u64, u32>,
    pub failures: BTreeMap<u64, u32>,
    pub reported: BTreeMap<u64, FailureReports>,
    pub merged_failures: Option<MergedFailures>,
    /// Grows with every write error. Only its changes under one daemon have a meaning.
    pub failure_count: u64,
    pub unsynced: BTreeMap<ObjectId, u64>,
    pub file_locks: BTreeMap<u64, Vec<FileLock>>,
    pub jobs: JobTable,
    pub gateways: GatewayTable,
    pub unlocked_names: BTreeMap<u64, u64>,
    pub times: BTreeMap<u64, PendingTime>,
    pub stored_into: BTreeSet<u64>,
}

impl ReplayedState {
    fn apply(&mut self, record: Record) {
        self.dirty.extend(record.rows.into_iter().map(|row| (row.key, row.value)));
        if record.flush_started {
            self.flushing.append(&mut self.dirty);
        }
        if record.flush_ended {
            self.flushing.clear();
        }
        record.jobs.into_iter().for_each(|change| self.jobs.apply(*change));
        record.gateways.into_iter().for_each(|change| self.gateways.apply(*change));
        self.unlocked_names.extend(record.unlocked_names);
        self.replies.extend(record.replies);
        self.replies.drain(..self.replies.len().saturating_sub(REPLIES_MAX));
        record.failures.keys().for_each(|ino| _ = self.reported.remove(ino));
        self.reported.extend(record.reported);
        self.merged_failures = record.merged_failures.or(self.merged_failures);
        self.failure_count += u64::from(record.failures.contains_key(&ANY_FILE));
        let newest = record.failures.keys().next_back().copied();
        for UnsyncedObject { ino, stripe, losses } in record.unsynced {
            put_or_remove(&mut self.unsynced, ObjectId { ino, stripe }, losses);
        }
        for DelegatedLocks { ino, locks } in record.file_locks {
            put_or_remove(&mut self.file_locks, ino, locks.map(|locks| locks.granted));
        }
        for (ino, pending) in record.times {
            put_or_remove(&mut self.times, ino, pending.handle.is_some().then_some(pending));
        }
        for (ino, is_stored_into) in record.stored_into {
            _ = if is_stored_into { self.stored_into.insert(ino) } else { self.stored_into.remove(&ino) };
        }
        for (table, changes) in
            [(&mut self.page_locks, record.page_locks), (&mut self.failures, record.failures)]
        {
            for (ino, value) in changes {
                put_or_remove(table, ino, (value != 0).then_some(value));
            }
        }
        if let Some(newest) = newest.filter(|_| self.failures.len() > shrinkable(FAILURES_MAX, 2)) {
            self.merge_failure(newest);
        }
    }

    /// Moves the error of one file other than `newest` into `merged_failures`, if possible one that has been reported.
    fn merge_failure(&mut self, newest: u64) {
        let mut inos = self.reported.keys().chain(self.failures.keys()).copied();
        let Some(ino) = inos.find(|ino| ![ANY_FILE, newest].contains(ino)) else { return };
        self.failures.remove(&ino);
        let opened_before = self.reported.remove(&ino).map_or(u64::MAX, |reported| reported.first);
        let old =
            self.merged_failures.unwrap_or(MergedFailures { first_ino: ino, last_ino: ino, opened_before });
        self.merged_failures = Some(MergedFailures {
            first_ino: old.first_ino.min(ino),
            last_ino: old.last_ino.max(ino),
            opened_before: old.opened_before.max(opened_before),
        });
    }

    fn summary(&self) -> [Record; 2] {
        [
            Record { rows: rows_of(&self.flushing), flush_started: true, ..Record::default() },
            Record {
                rows: rows_of(&self.dirty),
                replies: self.replies.iter().cloned().collect(),
                page_locks: self.page_locks.clone(),
                failures: self.failures.clone(),
                reported: self.reported.clone(),
                merged_failures: self.merged_failures,
                unlocked_names: self.unlocked_names.clone(),
                times: self.times.clone(),
                stored_into: self.stored_into.iter().map(|ino| (*ino, true)).collect(),
                jobs: Some(self.jobs.clone().into()),
                gateways: Some(self.gateways.clone().into()),
                unsynced: self
                    .unsynced
                    .iter()
                    .map(|(&ObjectId { ino, stripe }, &losses)| UnsyncedObject {
                        ino,
                        stripe,
                        losses: Some(losses),
                    })
                    .collect(),
                file_locks: self
                    .file_locks
                    .iter()
                    .map(|(&ino, own)| DelegatedLocks {
                        ino,
                        locks: Some(FileLocksRecord { granted: own.clone() }),
                    })
                    .collect(),
                ..Record::default()
            },
        ]
    }
}

pub fn rows_of(batch: &Batch) -> Vec<MetadataRow> {
    batch.iter().map(|(key, value)| MetadataRow { key: key.clone(), value: value.clone() }).collect()
}

pub struct Log {
    area: LogMemory,
    half: usize,
    length: usize,
    pub contents: ReplayedState,
    /// Whether the FUSE request with this number has yet to be answered, so that the next daemon would get it again.
    pub is_unanswered: Box<dyn Fn(u64) -> bool + Send>,
}

impl Log {
    pub fn open(area: LogMemory) -> Log {
        let mut log = Log {
            area,
            half: 0,
            length: 0,
            contents: ReplayedState::default(),
            is_unanswered: Box::new(|_| false),
        };
        let word = log.word(0);
        (log.half, log.length) = ((word >> 63) as usize, (word & u64::from(u32::MAX)) as usize);
        let (length, mut contents) = (log.length, ReplayedState::default());
        let mut bytes = &log.half_mut(log.half)[..length];
        while let Ok(record) = Record::decode_length_delimited(&mut bytes) {
            contents.apply(record);
        }
        Log { contents, ..log }
    }

    /// Whether no daemon has written to the log.
    pub fn is_unused(&mut self) -> bool {
        self.word(0) == 0
    }

    pub fn append(&mut self, mut record: Record) {
        if !record.replies.is_empty() && self.contents.replies.len() >= REPLIES_MAX {
            let oldest = self.contents.replies.iter();
            record.replies.extend(oldest.take_while(|stored| (self.is_unanswered)(stored.sequence)).cloned());
        }
        let start = self.length;
        let mut rest = &mut self.half_mut(self.half)[start..];
        let room = rest.len();
        let written = record.encode_length_delimited(&mut rest).map(|()| room - rest.len());
        self.contents.apply(record);
        match written {
            Ok(written) => self.length += written,
            Err(_) => {
                let summary: Vec<u8> =
                    self.contents.summary().iter().flat_map(Record::encode_length_delimited_to_vec).collect();
                (self.half, self.length) = (1 - self.half, summary.len());
                self.half_mut(self.half)[..summary.len()].copy_from_slice(&summary);
            }
        }
        fence(Ordering::Release);
        self.set_word(0, (self.half as u64) << 63 | self.length as u64);
    }

    /// Logs whether a mapping stores into the file, if that has changed.
    pub fn set_stored_into(&mut self, ino: u64, is_stored_into: bool) {
        if self.contents.stored_into.contains(&ino) != is_stored_into {
            self.append(Record { stored_into: [(ino, is_stored_into)].into(), ..Record::default() });
        }
    }

    /// Logs the change that `edit` fills in, if it does.
    pub fn change_jobs(&mut self, edit: impl FnOnce(&JobTable, &mut JobTable)) {
        let mut change = JobTable::default();
        edit(&self.contents.jobs, &mut change);
        if change != JobTable::default() {
            self.append(Record { jobs: Some(change.into()), ..Record::default() });
        }
    }

    /// Logs the change that `edit` fills in.
    pub fn change_gateways(&mut self, edit: impl FnOnce(&GatewayTable, &mut GatewayTable)) {
        let mut change = GatewayTable::default();
        edit(&self.contents.gateways, &mut change);
        self.append(Record { gateways: Some(change.into()), ..Record::default() });
    }

    /// Until when the kernel may use anything that a daemon has told it.
    pub fn valid_until(&mut self) -> Duration {
        Duration::from_nanos(self.word(8))
    }

    pub fn set_valid_until(&mut self, until: Duration) {
        self.set_word(8, until.as_nanos() as u64);
    }

    fn half_mut(&mut self, half: usize) -> &mut [u8] {
        let halves = &mut (*self.area).as_mut()[HEADER_BYTES..];
        let bytes = halves.len() / 2;
        &mut halves[half * bytes..][..bytes]
    }

    fn word(&mut self, at: usize) -> u64 {
        (*self.area).as_mut()[at..].first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    fn set_word(&mut self, at: usize, word: u64) {
        (*self.area).as_mut()[at..at + 8].copy_from_slice(&word.to_le_bytes());
    }

    /// Copies the log's memory, as a killed daemon would leave it.
    #[cfg(test)]
    pub fn copy_area(&mut self) -> LogMemory {
        Box::new((*self.area).as_mut().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_reply_to_an_unanswered_request_outlasts_any_number_of_others() {
        let mut log = Log::open(Box::new(vec![0; 100_000]));
        log.is_unanswered = Box::new(|sequence| [3, 4, 9].contains(&sequence));
        for sequence in 0..5_000 {
            let replies = vec![StoredReply { sequence, reply: MetaReply::default() }];
            log.append(Record { replies, ..Record::default() });
        }
        let replies = Log::open(log.copy_area()).contents.replies;
        let is_kept =
            [3, 4, 5, 9, 4_999].map(|sequence| replies.iter().any(|stored| stored.sequence == sequence));
        assert_eq!((is_kept, replies.len()), ([true, true, false, true, true], REPLIES_MAX));
    }

    proptest! {
        #[test]
        fn a_successor_finds_what_was_appended(steps in prop::collection::vec((0u8..8, 0u8..6, any::<Option<u8>>()), 0..300)) {
            let mut log = Log::open(Box::new(vec![0; 800]));
            for (kind, key, value) in steps {
                let mut record = Record { flush_started: kind == 0, flush_ended: kind == 1, ..Record::default() };
                record.rows.extend((kind > 3).then(|| MetadataRow { key: vec![key], value: value.map(|byte| vec![byte]) }));
                record.page_locks.extend((kind == 2).then_some((u64::from(key), u32::from(value.unwrap_or(0)))));
                record.stored_into.extend((kind == 4).then_some((u64::from(key), value.is_some())));
                record.failures.extend((kind == 3).then_some((u64::from(key), u32::from(value.unwrap_or(0)))));
                record.unsynced.extend((kind == 2).then_some(UnsyncedObject { ino: key.into(), stripe: 0, losses: value.map(u64::from) }));
                let locks = value.map(|count| FileLocksRecord { granted: vec![FileLock::default(); usize::from(count % 3)] });
                record.file_locks.extend((kind == 3).then_some(DelegatedLocks { ino: key.into(), locks }));
                log.append(record);
                prop_assert_eq!(Log::open(log.copy_area()).contents.summary(), log.contents.summary());
            }
        }
    }
}
