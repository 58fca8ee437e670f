//! `ssi job requeue`, and the requeueing of a drained node's jobs.

use super::BatchJobIds;
use crate::cli::commands::{CommandResult, find_node};
use crate::client::view;
use crate::note;
use admin::SocketPaths;
use batch::{Client, Job, ListingFilter, State};
use clap::Args;
use launcher::rpc::Error;
use std::path::Path;

const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);

/// Arguments of `ssi job requeue`.
#[derive(Debug, Args)]
pub struct Requeue {
    #[command(flatten)]
    ids: BatchJobIds,
    /// Then hold the jobs until they are released.
    #[arg(long)]
    hold: bool,
}

impl Requeue {
    pub(super) fn run(self, dir: Option<&Path>) -> CommandResult {
        self.ids.apply(dir, |queue, job| on_request(queue, job, self.hold))
    }
}

/// Requeues one of several listed jobs. False if it has changed since the listing, and so was refused.
fn requeue_listed(queue: &mut Client, job: &Job, reason: &str, holds: bool) -> Result<bool, Error> {
    match queue.requeue(job.id(), reason, holds) {
        Ok(()) => Ok(true),
        Err(error) if queue.job(job.id())?.is_some_and(|now| now == *job) => Err(error),
        Err(_) => Ok(false),
    }
}

/// Requeues a job, or the running subjobs of an array.
pub(super) fn on_request(queue: &mut Client, job: &Job, holds: bool) -> Result<(), Error> {
    const REASON: &str = "requeued on request";
    let mut running = queue.subjobs(job)?;
    running.retain(|subjob| subjob.state().is_active());
    if running.is_empty() {
        return queue.requeue(job.id(), REASON, holds);
    }
    running.iter().try_for_each(|subjob| requeue_listed(queue, subjob, REASON, holds).map(drop))
}

/// Requeues the rerunnable jobs of a drained node, and waits until they have left it. A job that the queue has started
/// there before it learnt of the drain is requeued too.
pub(crate) fn off_node(sockets: &SocketPaths, name: &str) -> CommandResult {
    let (table, _) = view(sockets)?;
    let (node, mut queue) = (find_node(&table, name)?, crate::client::jobs::connect(sockets)?);
    let reason = format!("requeued because {} was drained", node.name);
    loop {
        let mut jobs = queue.list(ListingFilter { ended: false, subjobs: true })?;
        jobs.retain(|job| job.slots.iter().any(|slot| slot.node == node.id));
        if jobs.iter().all(|job| !job.rerunnable) {
            for job in jobs {
                note!("job {} is not rerunnable, and goes on", job.full_id());
            }
            return Ok(0);
        }
        for job in jobs.iter().filter(|job| job.rerunnable && job.state() != State::Cancelling) {
            if requeue_listed(&mut queue, job, &reason, false)? {
                note!("requeueing job {}", job.full_id());
            }
        }
        #[expect(clippy::disallowed_methods, reason = "the command has no runtime")]
        std::thread::sleep(POLL_INTERVAL);
    }
}
