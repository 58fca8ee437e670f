//! The requests that only Slurm's commands make.

use super::router::{Router, is_lost};
use super::spool::SpoolDirectory;
use crate::job::SlurmOptions;
use crate::runner::slurm::with_usable_cpus;
use crate::wire::{Reply, Request, StepRequest};
use base::NodeId;
use parking_lot::Mutex;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

/// A file in the spool directory whose length is the number of steps. It has no blocks, so it grows on a full disk too.
const STEPS_FILE: &str = "steps";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const ATTEMPTS_MAX: u32 = 150;

static COUNTING: Mutex<()> = Mutex::new(());

fn count_step(entry: &SpoolDirectory) -> std::io::Result<u64> {
    let _guard = COUNTING.lock();
    let file = std::fs::File::options().append(true).create(true).mode(0o600).open(entry.file(STEPS_FILE))?;
    let step = file.metadata()?.len();
    file.set_len(step + 1).map(|()| step)
}

/// The reply to `NextStep`, on the job's first node.
pub fn next_step(router: &Router, entry: &SpoolDirectory, request: StepRequest) -> Reply {
    let job =
        entry.run().map(|run| run.submission.job).filter(|job| job.uid == request.uid && entry.has_started());
    let Some(job) = job else { return Reply::refusal("the job has ended, or is not yours") };
    match count_step(entry) {
        Ok(step) => Reply { step, jobs: vec![with_usable_cpus(job, &router.view())], ..Reply::default() },
        Err(error) => Reply::refusal(format!("cannot count the job's steps: {error}")),
    }
}

/// Passes `NextStep` on, and waits for a daemon that restarts. A repeated request only skips a number.
pub async fn ask_first_node(router: &Router, request: &Request, step: StepRequest) -> Reply {
    for _ in 0..ATTEMPTS_MAX {
        match router.to_node(NodeId(step.node), request).await {
            Some(reply) => return reply,
            None if is_lost(&router.view(), step.node, 0) => break,
            None => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
    Reply::refusal("the job's first node does not reply")
}

/// The reply to a client's `Fetch`: its own job, without the script and the variables.
pub async fn paths(router: &Router, request: Request) -> Reply {
    let uid = request.uid;
    let Reply { error, submission, .. } = router.to_leader(request).await;
    let mut submission = submission.filter(|own| uid.is_none_or(|uid| uid == own.job.uid));
    if let Some(own) = &mut submission {
        own.payload.script.clear();
        own.payload.env.retain(|entry| SlurmOptions::is_entry(entry));
    }
    Reply { error, submission, ..Reply::default() }
}
