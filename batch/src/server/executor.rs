//! Makes this node do what the queue says. Each round compares the queue's active jobs with the spool, so a restarted
//! daemon goes on where the last one stopped.

use super::Config;
use super::router::Router;
use super::spool::{self, Entry};
use crate::job::{Job, State};
use crate::wire::{Finish, Operation, Request};
use base::NodeId;
use launcher::registry::{Control, JobInfo, Query};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Between rounds while the node has jobs.
const INTERVAL: Duration = Duration::from_secs(1);

pub struct Executor {
    pub config: Config,
    pub router: Arc<Router>,
    pub wake: Arc<Notify>,
}

impl Executor {
    pub async fn run(self) {
        loop {
            if spool::numbers(&self.config.run_dir).is_empty() {
                self.wake.notified().await;
            } else {
                let _ = tokio::time::timeout(INTERVAL, self.wake.notified()).await;
            }
            self.round().await;
        }
    }

    async fn round(&self) {
        let Config { node, incarnation, ref run_dir, .. } = self.config;
        let active = self.router.to_leader(Request::new(0, Operation::ActiveOn(node.0))).await;
        if !active.error.is_empty() {
            return;
        }
        for number in spool::numbers(run_dir)
            .into_iter()
            .filter(|number| active.jobs.iter().all(|job| job.id() != *number))
        {
            Entry::of(run_dir, number).remove();
        }
        for job in &active.jobs {
            let entry = Entry::of(run_dir, job.id());
            if job.slots[0].node != node.0 {
                if !entry.exists()
                    && let Err(error) = entry.create(job, &self.node_file(job))
                {
                    tracing::warn!("cannot write the node file of job {}: {error}", job.id());
                }
            } else if job.incarnation == incarnation
                && let Some(finish) = self.supervise(job, entry).await
            {
                self.router.to_leader(Request::new(job.number, Operation::Finish(finish))).await;
            }
        }
    }

    fn node_file(&self, job: &Job) -> String {
        let view = self.router.view();
        job.slots
            .iter()
            .filter_map(|slot| {
                Some(format!("{}\n", view.node(NodeId(slot.node))?.name).repeat(slot.ranks as usize))
            })
            .collect()
    }

    /// Takes one step with a job whose script belongs here. Returns how it ended, once it has.
    async fn supervise(&self, job: &Job, entry: Entry) -> Option<Finish> {
        match job.state() {
            State::Running if !entry.exists() => return self.start(job, entry).await,
            State::Suspended if !entry.exists() => {}
            _ if !entry.is_running() => {
                self.control(job, job.id(), Some(Control::Kill(()))).await;
                return Some(entry.outcome());
            }
            State::Cancelling => drop(self.control(job, job.id(), Some(Control::Kill(()))).await),
            State::Suspended => {
                entry.set_suspended(true);
                self.suspend(job).await;
            }
            _ if entry.is_suspended() => {
                let launches = self.control(job, job.id(), Some(Control::Signal(libc::SIGCONT))).await;
                entry.set_suspended(launches.is_empty() || launches.iter().any(|launch| launch.stopped));
            }
            _ => {}
        }
        None
    }

    async fn start(&self, job: &Job, entry: Entry) -> Option<Finish> {
        let submission =
            self.router.to_leader(Request::new(job.number, Operation::Fetch(()))).await.submission;
        let submission = submission.filter(|submission| submission.job.state() == State::Running)?;
        let nodes = self.node_file(job);
        let spawn =
            move || entry.create(&submission.job, &nodes).and_then(|()| entry.spawn_runner(&submission));
        match tokio::task::spawn_blocking(spawn).await.ok()? {
            Ok(mut runner) => {
                let wake = self.wake.clone();
                tokio::spawn(async move { runner.wait().await.map(|_| wake.notify_one()) });
                None
            }
            Err(error) => Some(Finish {
                exit_code: None,
                message: format!("node {} cannot start it: {error}", self.config.node),
            }),
        }
    }

    /// The script is stopped last, because its `ssirun` must still be running to stop the ranks.
    async fn suspend(&self, job: &Job) {
        let mut running = self.control(job, job.id(), None).await;
        running.retain(|launch| !launch.stopped);
        let has_inner = running.iter().any(|launch| !launch.is_batch_script);
        for launch in running.iter().filter(|launch| launch.is_batch_script != has_inner) {
            self.control(job, launch.id, Some(Control::Signal(libc::SIGSTOP))).await;
        }
    }

    async fn control(&self, job: &Job, id: impl ToString, control: Option<Control>) -> Vec<JobInfo> {
        self.config.registry.query(Query { uid: Some(job.uid), id: Some(id.to_string()), control }).await.jobs
    }
}
