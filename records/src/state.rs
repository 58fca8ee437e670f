//! The table as a pure state machine, and the changes that bring a copy of it up to date.

use crate::transaction::{Refusal, Transaction, Version};
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

/// The size of all records together. With the deletions that are kept, the whole table fits into one message.
pub const TABLE_BYTES_MAX: usize = 3 << 20;
/// What a record counts beyond its key and value.
const RECORD_OVERHEAD: usize = 40;
/// The deletions that are kept. A copy that has missed more gets the whole table.
const DELETIONS_MAX: usize = 1_024;

/// One record.
#[derive(Clone, PartialEq, Message)]
pub struct Record {
    /// The key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The revision of its last write.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The revision of its first write, which no other record has.
    #[prost(uint64, tag = "4")]
    pub created: u64,
}

/// What a copy lacks.
#[derive(Clone, PartialEq, Message)]
pub struct Changes {
    #[prost(uint64, tag = "1")]
    pub(crate) revision: u64,
    /// `written` is the whole table.
    #[prost(bool, tag = "2")]
    is_whole: bool,
    #[prost(message, repeated, tag = "3")]
    written: Vec<Record>,
    #[prost(string, repeated, tag = "4")]
    deleted: Vec<String>,
}

/// The records at one revision.
#[derive(Clone, Debug, Default)]
pub struct Records {
    revision: u64,
    records: BTreeMap<String, Record>,
    /// Revision and key of each deletion after the revision `horizon`.
    deletions: VecDeque<(u64, String)>,
    horizon: u64,
}

fn size(key: &str, value: &[u8]) -> usize {
    key.len() + value.len() + RECORD_OVERHEAD
}

impl Records {
    /// The number of writes so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The records whose keys start with `prefix`, in the order of their keys.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Record> {
        let rest = self.records.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        rest.map(|(_, record)| record).take_while(move |record| record.key.starts_with(prefix))
    }

    /// A record's version.
    pub fn version(&self, key: &str) -> Version {
        self.records.get(key).map_or(Version::ABSENT, |record| Version(record.version))
    }

    /// Applies a transaction.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn commit(&mut self, transaction: &Transaction) -> Result<(), Refusal> {
        if transaction.conditions.iter().any(|seen| self.version(&seen.key).0 != seen.version) {
            return Err(Refusal::Conflict);
        }
        if !self.has_room_for(transaction) {
            return Err(Refusal::Full);
        }
        for write in &transaction.writes {
            self.revision += 1;
            let (key, version) = (write.key.clone(), self.revision);
            let previous = self.records.remove(&key);
            let Some(value) = &write.value else {
                self.deletions.push_back((version, key));
                continue;
            };
            let created = previous.map_or(version, |previous| previous.created);
            // A copy, so that the record does not keep the buffer of a whole message alive.
            let value = Bytes::copy_from_slice(value);
            self.records.insert(key.clone(), Record { key, value, version, created });
        }
        let excess = self.deletions.len().saturating_sub(DELETIONS_MAX);
        if let Some((revision, _)) = self.deletions.drain(..excess).next_back() {
            self.horizon = revision;
        }
        Ok(())
    }

    fn has_room_for(&self, transaction: &Transaction) -> bool {
        let last: BTreeMap<&str, Option<&Bytes>> =
            transaction.writes.iter().map(|write| (write.key.as_str(), write.value.as_ref())).collect();
        let kept = self.records.values().filter(|record| !last.contains_key(record.key.as_str()));
        let kept: usize = kept.map(|record| size(&record.key, &record.value)).sum();
        let written: usize = last.iter().filter_map(|(key, value)| Some(size(key, (*value)?))).sum();
        kept + written <= TABLE_BYTES_MAX
    }

    /// What a copy at revision `since` lacks.
    pub fn changes(&self, since: u64) -> Changes {
        let is_whole = since == 0 || since < self.horizon;
        let written = self.records.values().filter(|record| is_whole || record.version > since);
        let deleted = self.deletions.iter().filter(|(revision, _)| !is_whole && *revision > since);
        Changes {
            revision: self.revision,
            is_whole,
            written: written.cloned().collect(),
            deleted: deleted.map(|(_, key)| key.clone()).collect(),
        }
    }

    /// Brings a copy up to date.
    pub fn catch_up(&mut self, changes: Changes) {
        if changes.is_whole {
            self.records.clear();
        }
        for key in &changes.deleted {
            self.records.remove(key);
        }
        self.records.extend(changes.written.into_iter().map(|record| (record.key.clone(), record)));
        self.deletions.clear();
        (self.revision, self.horizon) = (changes.revision, changes.revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    fn put(records: &mut Records, key: &str, seen: Version, length: usize) -> Result<(), Refusal> {
        let mut transaction = Transaction::default();
        transaction.put(key, seen, &"x".repeat(length));
        records.commit(&transaction)
    }

    #[test]
    fn a_stale_version_changes_nothing_even_after_the_record_is_created_again() {
        let mut records = Records::default();
        put(&mut records, "a", Version::ABSENT, 1).unwrap();
        let first = records.version("a");
        assert_eq!(put(&mut records, "a", Version::ABSENT, 1), Err(Refusal::Conflict));
        let mut deletion = Transaction::default();
        deletion.put("b", Version::ABSENT, &1_u32);
        deletion.delete("a", first);
        records.commit(&deletion).unwrap();
        put(&mut records, "a", Version::ABSENT, 1).unwrap();
        let mut stale = Transaction::default();
        stale.delete("b", records.version("b"));
        stale.require("a", first);
        assert_eq!(records.commit(&stale), Err(Refusal::Conflict));
        assert_eq!(records.with_prefix("").map(|record| record.created).collect::<Vec<_>>(), [4, 2]);
    }

    #[test]
    fn a_full_table_refuses_growth_but_not_replacement() {
        let mut records = Records::default();
        put(&mut records, "a", Version::ABSENT, TABLE_BYTES_MAX - 100).unwrap();
        assert_eq!(put(&mut records, "b", Version::ABSENT, 100), Err(Refusal::Full));
        put(&mut records, "a", Version(1), TABLE_BYTES_MAX - 100).unwrap();
    }

    #[test]
    fn a_copy_catches_up_however_far_it_is_behind() {
        let (mut random, mut records) = (Prng::new(1), Records::default());
        let mut copies = [2, 50, 3_000].map(|period| (period, Records::default()));
        for step in 1..=9_000 {
            let (key, mut transaction) = (random.below(20).to_string(), Transaction::default());
            match random.one_in(2) {
                true => transaction.delete(&key, records.version(&key)),
                false => transaction.put(&key, records.version(&key), &random.next_u64()),
            }
            records.commit(&transaction).unwrap();
            for (period, copy) in copies.iter_mut().filter(|(period, _)| step % *period == 0) {
                let changes = records.changes(copy.revision());
                assert_eq!(changes.is_whole, *period == 3_000 || step == *period);
                copy.catch_up(changes);
                assert_eq!(copy.records, records.records);
            }
        }
    }
}
