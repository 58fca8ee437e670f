//! A member's log and database, as the leader uses them for one term.

use super::RunningMember;
use super::machine::{ACCEPTED, MetadataStateMachine};
use crate::mds::log::{AppendOutcome, LeaderLog, LeaderTerm, LogEntry};
use crate::mds::store::DiskStore;
use crate::model::Error;
use crate::namespace::reads::{AppliedReader, ReadWork};
use futures_util::future::BoxFuture;
use prost::Message;
use std::sync::{Arc, Weak};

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

    fn run_here(&self, work: ReadWork) {
        self.upgrade().inspect(|member| work(&member.disk));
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
    fn append(&self, entry: LogEntry) -> BoxFuture<'_, Option<AppendOutcome>> {
        Box::pin(async move {
            let outcome = self.log.propose(None, entry.encode_to_vec().into()).await.ok()?;
            let is_applied = outcome.bytes == ACCEPTED;
            // In a later term, another leader's entries may be the reason why it was dropped.
            (is_applied || self.log.leadership().borrow().term == self.term)
                .then_some(AppendOutcome { index: outcome.index.0, is_applied })
        })
    }

    fn confirm(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            self.log.read(|_| ()).await.is_ok() && self.log.leadership().borrow().term == self.term
        })
    }
}
