//! An atomic change of several records.

use bytes::Bytes;
use prost::Message;

/// The table's revision at a record's last write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u64);

impl Version {
    /// The version of a record that does not exist.
    pub const ABSENT: Version = Version(0);
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Condition {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Write {
    #[prost(string, tag = "1")]
    pub key: String,
    /// `None` deletes the record.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
}

/// Writes that all happen if every record has the version that the caller saw, and otherwise none.
#[derive(Clone, PartialEq, Message)]
pub struct Transaction {
    #[prost(message, repeated, tag = "1")]
    pub(crate) conditions: Vec<Condition>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) writes: Vec<Write>,
}

impl Transaction {
    /// Requires that a record is unchanged.
    pub fn require(&mut self, key: &str, seen: Version) {
        self.conditions.push(Condition { key: key.into(), version: seen.0 });
    }

    /// Creates or replaces a record.
    pub fn put(&mut self, key: &str, seen: Version, value: &impl Message) {
        self.require(key, seen);
        self.writes.push(Write { key: key.into(), value: Some(value.encode_to_vec().into()) });
    }

    /// Deletes a record.
    pub fn delete(&mut self, key: &str, seen: Version) {
        self.require(key, seen);
        self.writes.push(Write { key: key.into(), value: None });
    }

    /// True if it writes nothing.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

/// Why a transaction changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A record has another version than the caller saw.
    #[error("a record was changed meanwhile")]
    Conflict,
    /// The table would exceed [`crate::TABLE_BYTES_MAX`].
    #[error("the cluster's table of records is full (3 MiB); remove something first")]
    Full,
}
