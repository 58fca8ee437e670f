//! What the leader needs of the Raft log and the database that it feeds, so that the simulator can stand in for both.

use super::reads::{AppliedReader, ReadWork};
use super::replica::RunningMember;
use super::replica::machine::{ACCEPTED, LogEntry, MetadataStateMachine};
use super::store::{Batch, DiskStore, Row, Store};
use crate::error::Error;
use futures_util::future::BoxFuture;
use prost::Message;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

/// The log during one term as leader.
pub trait LeaderLog: Send + Sync {
    /// Returns the entry's index once it is committed and applied; `None` if the term is over.
    fn append(&self, entry: LogEntry) -> BoxFuture<'_, Option<u64>>;
    /// Whether a majority still follows this leader.
    fn confirm(&self) -> BoxFuture<'_, bool>;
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

impl LeaderTerm {
    /// Waits until the member has applied all entries of earlier leaders.
    pub async fn begin(member: &Arc<RunningMember>, term: replog::Term) -> Result<LeaderTerm, Error> {
        let base = member.log.read(MetadataStateMachine::index).await.ok().flatten().ok_or(Error::Stopped)?;
        let (log, applied): (_, DiskStore) = (RaftLog { log: member.log.clone(), term }, member.disk.clone());
        Ok(LeaderTerm {
            log: Box::new(log),
            applied: Box::new(applied),
            reader: Box::new(Arc::downgrade(member)),
            base,
            directory: member.directory.clone(),
        })
    }
}

/// A member is closed only when nothing else refers to it, so the server must not keep it.
impl AppliedReader for Weak<RunningMember> {
    fn run(&self, work: ReadWork) -> BoxFuture<'_, ()> {
        let member = self.upgrade();
        Box::pin(async { _ = tokio::task::spawn_blocking(|| member.map(|member| work(&member.disk))).await })
    }

    fn is_in_memory(&self) -> bool {
        self.upgrade().is_none_or(|member| member.disk.is_in_memory())
    }
}

struct RaftLog {
    log: replog::Handle<MetadataStateMachine>,
    term: replog::Term,
}

impl LeaderLog for RaftLog {
    fn append(&self, entry: LogEntry) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move {
            let outcome = self.log.propose(None, entry.encode_to_vec().into()).await.ok()?;
            (outcome.bytes == ACCEPTED).then_some(outcome.index.0)
        })
    }

    fn confirm(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            self.log.read(|_| ()).await.is_ok() && self.log.leadership().borrow().term == self.term
        })
    }
}

impl Store for Box<dyn Store> {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        (**self).read(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        (**self).scan(prefix, from, limit)
    }

    fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        (**self).commit(batch)
    }
}
