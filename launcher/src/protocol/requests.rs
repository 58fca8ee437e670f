//! What ranks ask of `ssirun` while they run: published names, and new ranks.

use super::WorldRank;
use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};

/// A rank's request to `ssirun`, which gets one [`Reply`].
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The request id, chosen by the agent.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint32, tag = "2")]
    pub rank: u32,
    #[prost(oneof = "Operation", tags = "3, 4, 5, 6")]
    pub operation: Option<Operation>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Operation {
    #[prost(message, tag = "3")]
    Publish(Publish),
    #[prost(message, tag = "4")]
    Lookup(Lookup),
    #[prost(message, tag = "5")]
    Unpublish(Unpublish),
    #[prost(message, tag = "6")]
    Spawn(Spawn),
}

/// A key and value that a rank has published through PMIx.
#[derive(Clone, PartialEq, Message)]
pub struct PublishedValue {
    #[prost(string, tag = "1")]
    pub key: String,
    /// The value's PMIx data type.
    #[prost(uint32, tag = "2")]
    pub kind: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    /// The rank that published the value. Set by `ssirun`.
    #[prost(message, optional, tag = "4")]
    pub publisher: Option<WorldRank>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Publish {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<PublishedValue>,
    /// The first lookup that finds these values removes them.
    #[prost(bool, tag = "2")]
    pub read_once: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Lookup {
    #[prost(string, repeated, tag = "1")]
    pub keys: Vec<String>,
    /// Reply only when all the keys are published.
    #[prost(bool, tag = "2")]
    pub wait: bool,
    /// How long the lookup may wait; 0 for no limit.
    #[prost(uint32, tag = "3")]
    pub timeout_seconds: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Unpublish {
    /// The keys to remove; if empty, all that the rank has published.
    #[prost(string, repeated, tag = "1")]
    pub keys: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Spawn {
    #[prost(message, repeated, tag = "1")]
    pub apps: Vec<SpawnApp>,
    /// The first contents of the new world's PMI-1 key-value space.
    #[prost(message, repeated, tag = "2")]
    pub pairs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct SpawnApp {
    #[prost(uint32, tag = "1")]
    pub ranks: u32,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub argv: Vec<Bytes>,
    /// `NAME=VALUE` pairs, added to the environment that the parent was started with.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub env: Vec<Bytes>,
    /// The MPI_Info, with MPI's names for the keys. Of several with one key, the last counts.
    #[prost(message, repeated, tag = "4")]
    pub hints: Vec<KeyValue>,
}

impl SpawnApp {
    pub fn hint(&self, key: &str) -> Option<&str> {
        self.hints.iter().rfind(|hint| hint.key == key).map(|hint| hint.value.as_str())
    }
}

/// A key and its value.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyValue {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(string, tag = "2")]
    pub value: String,
}

/// The result code of a [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum ResultCode {
    Done = 0,
    NotFound = 1,
    Duplicate = 2,
    TimedOut = 3,
    /// The request was refused, and `ssirun` has printed the reason.
    Refused = 4,
}

#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(enumeration = "ResultCode", tag = "2")]
    pub outcome: i32,
    /// The values that a lookup has found.
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<PublishedValue>,
    /// The world that a spawn has started.
    #[prost(uint32, tag = "4")]
    pub world: u32,
}

impl From<ResultCode> for Reply {
    fn from(outcome: ResultCode) -> Reply {
        Reply { outcome: outcome.into(), ..Reply::default() }
    }
}
