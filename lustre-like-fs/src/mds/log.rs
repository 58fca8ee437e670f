//! What the leader needs of the Raft log and the database that it feeds, so that the simulator can stand in for both.

use crate::namespace::Store;
use crate::namespace::reads::AppliedReader;
use crate::rpc::MetadataRow;
use futures_util::future::BoxFuture;
use prost::Message;
use std::path::PathBuf;

/// The log during one term as leader.
pub trait LeaderLog: Send + Sync {
    /// Returns once the entry is committed; `None` if the term is over. Entries enter the log in the order in which
    /// their futures are first polled.
    fn append(&self, entry: LogEntry) -> BoxFuture<'_, Option<AppendOutcome>>;
    /// Whether a majority still follows this leader.
    fn confirm(&self) -> BoxFuture<'_, bool>;
}

#[derive(Clone, Copy)]
pub struct AppendOutcome {
    pub index: u64,
    /// False if its rows were dropped; see [`LogEntry::previous`].
    pub is_applied: bool,
}

pub struct LeaderTerm {
    pub log: Box<dyn LeaderLog>,
    /// The records that the log has applied.
    pub applied: Box<dyn Store>,
    pub reader: Box<dyn AppliedReader>,
    /// The log's index at the start of the term.
    pub base: u64,
    pub directory: PathBuf,
}

/// A log entry.
#[derive(Clone, PartialEq, Message)]
pub struct LogEntry {
    /// The index of the entry that the rows were computed on. If another came between, they are dropped.
    #[prost(uint64, tag = "1")]
    pub previous: u64,
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<MetadataRow>,
}
