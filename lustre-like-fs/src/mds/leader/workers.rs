//! The one way in which the leader's background loops report their state and their errors.

use super::Leader;
use crate::model::Error;
use crate::model::undo::AnchorState;
use crate::rpc::{SnapshotState, WorkerStatus};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Operators see these names, in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    Views,
    Clients,
    Recalls,
    Audit,
    Handles,
    Renames,
    Sizes,
    Confirmations,
    Purges,
    Repairs,
    Suspects,
    Scrub,
    Index,
    Quotas,
    Blocks,
    Trash,
    Undo,
    Schedules,
    Snapshots,
    Chunks,
}

#[derive(Default)]
pub struct Workers(Mutex<BTreeMap<Work, WorkerStatus>>);

/// The handle through which a loop runs its steps.
#[derive(Clone, Copy)]
pub struct Worker<'a> {
    all: &'a Workers,
    work: Work,
}

struct RunningStep<'a>(Worker<'a>);

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        self.0.update(|status| status.running -= 1);
    }
}

impl Worker<'_> {
    fn update(self, change: impl FnOnce(&mut WorkerStatus)) {
        change(self.all.0.lock().entry(self.work).or_default())
    }

    /// Runs one step, during which the worker is busy. A failed one gives the default, and its loop tries again later.
    pub async fn step<T: Default>(self, step: impl Future<Output = Result<T, Error>>) -> T {
        self.update(|status| status.running += 1);
        let _running = RunningStep(self);
        self.note(step.await.inspect(|_| self.update(|status| status.is_failing = false)))
    }

    /// As [`Worker::step`], for a look between the steps, whose success does not end a failure.
    pub fn note<T: Default>(self, result: Result<T, Error>) -> T {
        result.unwrap_or_else(|error| {
            if !matches!(error, Error::Stopped) {
                tracing::error!(work = ?self.work, %error, "background work of the metadata server failed");
                self.update(|status| {
                    (status.errors, status.is_failing) = (status.errors + 1, true);
                    status.last_error = Some(error.to_string());
                });
            }
            T::default()
        })
    }
}

impl Leader {
    /// From the first call on, the worker is listed.
    pub fn worker(&self, work: Work) -> Worker<'_> {
        self.workers.0.lock().entry(work).or_default();
        Worker { all: &self.workers, work }
    }

    /// `degraded` is the number of files that lack a copy.
    pub fn worker_statuses(&self, degraded: u64) -> Result<Vec<WorkerStatus>, Error> {
        let (all, suspects) = (self.workers.0.lock().clone(), self.due.suspects.objects.lock().len());
        self.index(|index| {
            let backlog = |work| match work {
                Work::Handles => Some(index.replaced.len()),
                Work::Sizes => Some(index.closed.len()),
                Work::Confirmations => Some(index.unsynced.total()),
                Work::Purges => Some(index.purges.total()),
                Work::Repairs => Some(degraded as usize),
                Work::Suspects => Some(suspects),
                Work::Quotas => Some(index.quotas.values().filter(|quota| quota.is_changing).count()),
                Work::Undo => {
                    Some(index.anchors.values().filter(|state| **state == AnchorState::Removed).count())
                }
                Work::Snapshots => Some(index.snapshots.in_state(SnapshotState::Removed).len()),
                _ => None,
            };
            let describe = |(work, status)| WorkerStatus {
                name: format!("{work:?}").to_lowercase(),
                backlog: backlog(work).map(|count| count as u64),
                ..status
            };
            all.into_iter().map(describe).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use rustix::io::Errno;

    #[test]
    fn a_worker_fails_until_a_step_succeeds_and_keeps_its_last_error() {
        let all = Workers::default();
        let (worker, status) =
            (Worker { all: &all, work: Work::Trash }, || all.0.lock()[&Work::Trash].clone());
        let mut cancelled = Box::pin(worker.step::<()>(std::future::pending()));
        assert_eq!((cancelled.as_mut().now_or_never(), status().state()), (None, "busy"));
        drop(cancelled);
        assert_eq!((worker.note::<u8>(Err(Error::Stopped)), status().state()), (0, "idle"));
        assert_eq!(worker.step(async { Err(Errno::NOSPC.into()) }).now_or_never(), Some(0));
        assert_eq!((worker.note(Ok(1)), status().state()), (1, "failing"));
        assert_eq!((worker.step(async { Ok(2) }).now_or_never(), status().state()), (Some(2), "idle"));
        assert_eq!((status().errors, status().last_error), (1, Some(Error::from(Errno::NOSPC).to_string())));
    }
}
