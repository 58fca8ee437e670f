//! Takes the batches to the Raft log, and tells replies when they may go.

use super::Leader;
use super::pipeline::{Pipeline, Verdict};
use crate::host::{steady_now, until};
use crate::mds::log::{LeaderLog, LogEntry};
use crate::mds::overlay::BatchNumber;
use crate::model::Error;
use crate::namespace::Batch;
use crate::rpc::MetadataRow;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// A confirmation that this node leads is trusted for this long, and a new leader waits for longer.
const LEADERSHIP_VALID: Duration = Duration::from_millis(150);
pub const TAKEOVER_DELAY: Duration = Duration::from_millis(200);
/// Batches that nobody waits for, such as those of repairs, gather for this long.
const GATHER: Duration = Duration::from_millis(20);

pub struct Commits {
    log: Box<dyn LeaderLog>,
    /// The log's index at the start of the term.
    base: u64,
    /// The latest batch, and the latest that somebody waits for.
    written: AtomicU64,
    awaited: AtomicU64,
    entry_due: Notify,
    /// The latest committed batch; `None` once stopped.
    committed: watch::Sender<Option<BatchNumber>>,
    has_stopped: Notify,
    leads_until: Mutex<Duration>,
    renewal_due: Notify,
}

impl Commits {
    pub fn new(log: Box<dyn LeaderLog>, base: u64, written: BatchNumber) -> Commits {
        let (awaited, entry_due, has_stopped, leads_until, renewal_due) = Default::default();
        let (written, committed) = (written.into(), watch::Sender::new(Some(0)));
        Commits { log, base, written, awaited, entry_due, committed, has_stopped, leads_until, renewal_due }
    }

    /// To be called before the leader's lock is released.
    pub fn set_written(&self, last: BatchNumber) {
        let before = self.written.load(SeqCst);
        if before < last {
            self.written.store(last, SeqCst);
            // Otherwise the earlier batches are still gathering, and this one joins them.
            if before <= self.awaited.load(SeqCst) {
                self.entry_due.notify_one();
            }
        }
    }

    /// A batch that the database has.
    pub fn applied(&self) -> Result<BatchNumber, Error> {
        self.committed.borrow().ok_or(Error::Stopped)
    }

    pub fn stop(&self) {
        self.committed.send_replace(None);
        self.has_stopped.notify_waiters();
    }

    async fn until_due_after(&self, proposed: BatchNumber) {
        self.awaited.fetch_max(proposed, SeqCst);
        until(&self.entry_due, || self.written.load(SeqCst) > proposed).await;
        let _ = tokio::time::timeout(GATHER, until(&self.entry_due, || self.awaited.load(SeqCst) > proposed))
            .await;
        self.awaited.fetch_max(self.written.load(SeqCst), SeqCst);
    }

    fn time_left(&self) -> Duration {
        self.leads_until.lock().saturating_sub(steady_now())
    }

    async fn confirm(&self) -> Result<(), Error> {
        let until = steady_now() + base::limits::shrinkable(LEADERSHIP_VALID, Duration::ZERO);
        self.log.confirm().await.then_some(()).ok_or(Error::Stopped)?;
        let mut leads_until = self.leads_until.lock();
        *leads_until = until.max(*leads_until);
        Ok(())
    }

    /// Renews the confirmation while requests rely on it, because a renewal waits for the commits under way.
    async fn renew(&self) {
        loop {
            self.renewal_due.notified().await;
            if self.time_left() < LEADERSHIP_VALID / 2 {
                let _ = self.confirm().await;
            }
        }
    }
}

fn entry_of(previous: u64, batches: &[Arc<Batch>]) -> LogEntry {
    // Of equal keys, the last one stays.
    let latest: BTreeMap<_, _> = batches.iter().flat_map(|batch| batch.iter()).collect();
    let rows = latest.into_iter().map(|(key, value)| MetadataRow { key: key.clone(), value: value.clone() });
    LogEntry { previous, rows: rows.collect() }
}

impl Leader {
    /// Proposes the batches until the log refuses one. The next leader on this node may start only after this future
    /// has been dropped.
    pub async fn commit(&self) {
        tokio::select! {
            biased;
            _ = self.propose_all() => {}
            () = self.commits.renew() => {}
        }
    }

    async fn propose_all(&self) -> Result<(), Error> {
        let commits = &self.commits;
        let (mut pipeline, mut flying, mut proposed) =
            (Pipeline::new(commits.base), FuturesOrdered::new(), 0);
        // It returns the batches, so that they are freed here and not under the lock.
        let append = |previous, batches: Vec<Arc<Batch>>| async move {
            (commits.log.append(entry_of(previous, &batches)).await, batches)
        };
        loop {
            tokio::select! {
                biased;
                Some(ended) = flying.next() => {
                    let (outcome, batches): (Option<_>, Vec<_>) = ended;
                    match pipeline.pop(outcome.ok_or(Error::Stopped)?) {
                        Verdict::Applied => self.set_applied(commits.applied()? + batches.len() as u64)?,
                        Verdict::Misplaced => proposed = commits.applied()?,
                        Verdict::Deposed => return Ok(()),
                    }
                }
                () = commits.until_due_after(proposed), if pipeline.has_room() => {
                    let batches = self.namespace(|namespace| Ok(namespace.store().batches_after(proposed)))?;
                    proposed += batches.len() as u64;
                    flying.push_back(append(pipeline.push(), batches));
                }
            }
        }
    }

    fn set_applied(&self, last: BatchNumber) -> Result<(), Error> {
        self.namespace(|namespace| {
            namespace.store_mut().set_applied(last);
            Ok(())
        })?;
        self.commits.committed.send_modify(|committed| *committed = committed.and(Some(last)));
        Ok(())
    }

    /// Returns when all batches so far are committed, and this node is known to lead still.
    pub async fn sync(&self) -> Result<(), Error> {
        self.sync_to(self.namespace(|namespace| Ok(namespace.store().last()))?).await
    }

    pub async fn sync_to(&self, wanted: BatchNumber) -> Result<(), Error> {
        let commits = &self.commits;
        if commits.applied()? < wanted {
            if commits.awaited.fetch_max(wanted, SeqCst) < wanted {
                commits.entry_due.notify_one();
            }
            let mut committed = commits.committed.subscribe();
            let reached =
                committed.wait_for(|committed| committed.is_none_or(|committed| committed >= wanted));
            reached.await.ok().and_then(|committed| *committed).ok_or(Error::Stopped)?;
        }
        match commits.time_left() {
            Duration::ZERO => commits.confirm().await?,
            left if left < LEADERSHIP_VALID / 2 => commits.renewal_due.notify_one(),
            _ => {}
        }
        Ok(())
    }

    /// Asks a majority whether this node still leads, and so trusts no clock.
    pub async fn confirm(&self) -> Result<(), Error> {
        self.commits.confirm().await
    }

    /// Returns when the term has ended.
    pub async fn stopped(&self) {
        let stopped = self.commits.has_stopped.notified();
        if self.commits.applied().is_ok() {
            stopped.await;
        }
    }
}
