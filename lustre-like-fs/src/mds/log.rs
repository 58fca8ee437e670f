//! What the leader needs of the Raft log and the database that it feeds, so that the simulator can stand in for both.

use super::replica::Member;
use super::replica::machine::{ACCEPTED, Entry, MetadataStateMachine};
use super::store::{Batch, Disk, Row, Store};
use crate::error::Error;
use futures_util::future::BoxFuture;
use prost::Message;
use std::path::PathBuf;

/// The log during one term as leader.
pub trait Log: Send + Sync {
    /// Returns the entry's index once it is committed and applied; `None` if the term is over.
    fn append(&self, entry: Entry) -> BoxFuture<'_, Option<u64>>;
    /// Whether a majority still follows this leader.
    fn confirm(&self) -> BoxFuture<'_, bool>;
}

pub struct Term {
    pub log: Box<dyn Log>,
    /// The records that the log has applied.
    pub applied: Box<dyn Store>,
    /// The log's index at the start of the term.
    pub base: u64,
    pub directory: PathBuf,
}

impl Term {
    /// Waits until the member has applied all entries of earlier leaders.
    pub async fn begin(member: &Member, term: replog::Term) -> Result<Term, Error> {
        let base = member.log.read(MetadataStateMachine::index).await.ok().flatten().ok_or(Error::Stopped)?;
        let (log, applied): (_, Disk) = (RaftLog { log: member.log.clone(), term }, member.disk.clone());
        Ok(Term { log: Box::new(log), applied: Box::new(applied), base, directory: member.directory.clone() })
    }
}

struct RaftLog {
    log: replog::Handle<MetadataStateMachine>,
    term: replog::Term,
}

impl Log for RaftLog {
    fn append(&self, entry: Entry) -> BoxFuture<'_, Option<u64>> {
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
