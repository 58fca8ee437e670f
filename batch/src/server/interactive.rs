//! The daemon's side of [`crate::interactive`] jobs.

use super::Server;
use super::spool::SpoolDirectory;
use crate::interactive::HANG_UP_MESSAGE;
use crate::job::{JobNumber, State};
use crate::runner::environment;
use crate::wire::{Operation, Reply, Request, RunId};
use base::NodeId;
use pm::batch_job::JobMark;
use std::os::unix::ffi::OsStrExt;
use tokio::net::unix::UCred;

/// The reply to [`Operation::Environment`].
pub fn environment(entry: &SpoolDirectory, id: RunId) -> Reply {
    let run = entry.assignment().filter(|run| RunId::of(&run.submission.job) == id && entry.is_running());
    let Some(mut run) = run else { return Reply::default() };
    let env = environment::of_script(&run);
    run.submission.payload.env =
        env.iter().map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat()).collect();
    Reply { assignment: Some(Box::new(run)), ..Reply::default() }
}

/// What one connection has to do with an interactive job.
pub struct InteractiveClient<'a> {
    server: &'a Server,
    peer: UCred,
    /// The job whose start the client waits for.
    awaited: Option<JobNumber>,
    /// The job that the client has entered, with its first node and its run.
    entered: Option<(JobNumber, NodeId, RunId)>,
    is_admitted: bool,
}

impl<'a> InteractiveClient<'a> {
    pub fn new(server: &'a Server, peer: UCred) -> InteractiveClient<'a> {
        InteractiveClient { server, peer, awaited: None, entered: None, is_admitted: false }
    }

    pub fn waits_for(&mut self, job: JobNumber) {
        self.awaited = Some(job);
    }

    fn admit(&mut self, mark: Option<JobMark>) {
        let pid = self.peer.pid().unwrap_or(0).cast_unsigned();
        self.server.shares.config.job_rules.admit(pid, self.peer.uid(), mark);
        self.is_admitted = mark.is_some();
    }

    /// The reply to [`Operation::Enter`].
    pub async fn enter(&mut self, number: JobNumber) -> Reply {
        let router = &self.server.router;
        let request = Request { uid: Some(self.peer.uid()), ..Request::new(number.0, Operation::List(1)) };
        let mut reply = router.to_leader(request).await;
        let Some(job) = reply.jobs.first().filter(|job| job.id() == number && job.interactive) else {
            return if reply.error.is_empty() {
                Reply::refusal(format!("you have no interactive job {number}"))
            } else {
                reply
            };
        };
        self.awaited = (!job.state().is_final()).then_some(number);
        if job.state() == State::Running {
            let request = Request::new(number.0, Operation::Environment(RunId::of(job)));
            reply.assignment =
                router.to_node(NodeId(job.slots[0].node), &request).await.and_then(|own| own.assignment);
        }
        if let Some(run) = &reply.assignment {
            (self.awaited, self.entered) = (None, Some((number, NodeId(job.slots[0].node), RunId::of(job))));
            self.admit(
                run.mark.filter(|_| run.has_mark_group).and_then(|mark| mark.try_into().ok()).map(JobMark),
            );
        }
        reply
    }

    /// Cancels the job that the client still waited for or used, because nobody else would use it.
    pub async fn close(mut self) {
        if self.is_admitted {
            self.admit(None);
        }
        if let Some(JobNumber(number)) = self.awaited {
            let cancel = Operation::Cancel("qsub -I has ended before the job started".into());
            self.server.router.to_leader(Request::new(number, cancel)).await;
        }
        // The client may have gone before it started the shell. A job whose script has ended keeps its result.
        if let Some((JobNumber(number), node, run)) = self.entered {
            let (router, request) = (&self.server.router, Request::new(number, Operation::Environment(run)));
            if router.to_node(node, &request).await.is_some_and(|reply| reply.assignment.is_some()) {
                router.to_leader(Request::new(number, Operation::Cancel(HANG_UP_MESSAGE.into()))).await;
            }
        }
    }
}
