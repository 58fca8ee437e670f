//! The queue's server in `ssid`: checks the caller's permissions, and passes requests to the leader.

mod executor;
mod full_disks;
mod gpu_table;
mod hooks;
mod interactive;
mod leader;
mod maui_status;
mod replica;
mod router;
mod shares;
mod slurm;
mod spool;
mod sweeper;

pub use executor::announce_node_stop;
pub use shares::{DRAIN_REASON_PROPERTY, contains_jobs};
pub use spool::remove_spool;

use crate::accounting::EndCause;
use crate::allocation::{NeverRuns, Room};
use crate::job::{CHUNKS_MAX, DEPENDENCIES_MAX, LABEL_BYTES_MAX, NAME_BYTES_MAX};
use crate::job::{Job, JobNumber, SUBMISSION_BYTES_MAX, Submission};
use crate::wire::{Operation, Reply, Request, VERSION};
use crate::{Gpu, mark};
use executor::Executor;
use futures_util::FutureExt;
use interactive::InteractiveClient;
use launcher::gpus::machine::Selection;
use launcher::registry::Registry;
use pm::rights::{Right, Rights};
use prost::Message;
use router::Router;
use service::local::{Access, Connection, is_administrator};
use service::{Context, Duplicate, Group};
use shares::{Shares, reply_in_time};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use sweeper::LeftoverProcessSweeper;
use tokio::net::UnixStream;

/// The configuration of the batch queue's server on one node.
pub struct Config {
    /// The directory of the admin socket, which the node view sees too.
    pub run_dir: PathBuf,
    /// The registry of running jobs.
    pub registry: Arc<Registry>,
    /// The real procfs of the node view (the node's namespaces).
    pub procfs: Arc<OwnedFd>,
    /// The node's control groups.
    pub cgroups: pm::cgroup::CgroupTree,
    /// The node's `ssi-init` puts a job's tasks into its cgroups. One that an older release has started does not.
    pub has_job_cgroups: bool,
    /// The rules for the tasks that the node's processes start.
    pub job_rules: Arc<pm::batch_job::JobRules>,
    /// The node's GPUs.
    pub gpus: Vec<Gpu>,
    /// The processors that no job gets.
    pub reserved_cpus: Vec<u32>,
    /// The cluster table, in which the node enters its GPUs and may drain itself.
    pub membership: membership::Handle,
}

/// Why a node refuses a request before it reaches the leader.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("only root, or who started the node, may schedule jobs or change the queue's settings")]
    NotPermitted,
    #[error("this process has given up rights (ssi cap) that a batch job would have")]
    Confined,
    #[error("-W group_list: you are not a member of group {0} (`id` lists yours)")]
    NotInGroup(u32),
    #[error("the request exceeds the queue's limits")]
    Malformed,
    #[error(transparent)]
    TooLarge(#[from] NeverRuns),
    #[error("the warning signal needs a time limit (-l walltime) that is longer than its {0} s")]
    EarlyWarning(u64),
    #[error("an interactive job cannot be an array, be rerunnable or have checkpoints")]
    Interactive,
    #[error("{0} cannot be a prologue or an epilogue on this node's host: {1}")]
    Hook(String, hooks::HookError),
    #[error("cannot identify the caller: {0}")]
    Credentials(#[from] std::io::Error),
}

/// One node's part of the queue. It has no threads and no files until the first job is submitted.
pub struct Server {
    router: Arc<Router>,
    executor: Arc<Executor>,
    sweeper: Arc<LeftoverProcessSweeper>,
    shares: Arc<Shares>,
    /// The nodes of which Maui was last told that their disks are full.
    full: tokio::sync::Mutex<full_disks::FullNodes>,
}

impl Server {
    /// Starts the server, which runs as long as the daemon. Needs a tokio runtime.
    pub fn start(context: &Context, config: Config) -> Result<(), Duplicate> {
        let paths = Vec::from_iter(config.gpus.iter().map(|gpu| gpu.path.clone()));
        Server::start_with_gpus(context, config, (!paths.is_empty()).then_some(Selection::Listed(paths)))
    }

    /// As [`Server::start`], with a selection of GPUs that need not exist yet in place of [`Config::gpus`].
    #[doc(hidden)]
    pub fn start_with_gpus(
        context: &Context,
        config: Config,
        gpus: Option<Selection>,
    ) -> Result<(), Duplicate> {
        let group = Group::new(context)?;
        let router = Arc::new(Router(group.clone()));
        let sweeper = LeftoverProcessSweeper::start(config.procfs.clone(), router.clone());
        let shares = Shares::new(config, gpus, router.clone(), sweeper.clone());
        let executor = Executor::start(shares.clone(), router.clone());
        let server =
            Arc::new(Server { router: router.clone(), executor, sweeper, shares, full: Default::default() });
        let for_peers = server.clone();
        #[expect(clippy::result_large_err, reason = "the interceptor gives a request back as it is")]
        group.intercept(move |request: Request| match request.operation {
            Some(operation) if operation.is_for_node() => {
                Ok(for_peers.clone().serve_peer(JobNumber(request.job), operation).boxed())
            }
            _ => Err(request),
        });
        group.serve()?;
        group.while_leading(move |leader| leader::run(leader, router.clone()));
        context
            .local
            .register(crate::SERVICE, Access::Cluster, move |connection| server.clone().serve(connection))
    }

    async fn serve(self: Arc<Self>, mut connection: Connection) {
        let rights = Rights::of(connection.peer.pid().unwrap_or(0).cast_unsigned());
        let may_submit = rights.is_none_or(|rights| rights.include(Right::Migrate));
        let mut client = InteractiveClient::new(&self, connection.peer);
        while let Some(mut request) = connection.receive().await {
            let reply = match self.authorize(&mut request, &connection.stream, may_submit) {
                Ok(()) => self.execute(request, &mut client).await,
                Err(refusal) => Reply::refusal(refusal),
            };
            if connection.send(&Reply { version: VERSION, ..reply }).await.is_err() {
                break;
            }
        }
        client.close().await;
    }

    async fn execute(&self, mut request: Request, client: &mut InteractiveClient<'_>) -> Reply {
        if request.operation == Some(Operation::Enter(())) {
            return client.enter(JobNumber(request.job)).await;
        }
        if let Some(Operation::CheckRoom(tmpdir)) = &request.operation {
            return self.full.lock().await.survey(&self.router, tmpdir).await;
        }
        match request.operation {
            Some(Operation::NextStep(step)) if step.node == self.router.0.context().node.0 => {
                return slurm::next_step(&self.router, &self.shares.entry(JobNumber(request.job)), step);
            }
            Some(Operation::NextStep(step)) => {
                return slurm::ask_first_node(&self.router, &request, step).await;
            }
            Some(Operation::Fetch(())) => return slurm::paths(&self.router, request).await,
            _ => {}
        }
        let submission = request.operation.as_mut().and_then(Operation::submission_mut);
        let (is_interactive, with_details) =
            (submission.is_some_and(|own| own.job.interactive), request.with_details);
        let mut reply = self.router.to_leader(request).await;
        if is_interactive && reply.error.is_empty() {
            client.waits_for(JobNumber(reply.job));
        }
        if with_details {
            self.router.measure(&mut reply.jobs).await;
        }
        reply
    }

    async fn serve_peer(self: Arc<Self>, number: JobNumber, operation: Operation) -> Reply {
        let shares = self.shares.clone();
        match operation {
            Operation::Wake(()) => self.executor.wake(),
            Operation::Sweep(()) => self.sweeper.wake(),
            Operation::Kill(marks) => self.sweeper.kill(marks.marks).await,
            Operation::CheckRoom(tmpdir) => {
                return full_disks::check([shares.config.run_dir.clone(), tmpdir.into()]).await;
            }
            Operation::Prepare(assignment) => {
                // The executor removes the share when the job has ended, so it must learn of the directory.
                return reply_in_time(shares.prepare(*assignment).inspect(move |_| self.executor.wake()))
                    .await;
            }
            Operation::Release(run) => return reply_in_time(shares.release(number, run)).await,
            Operation::Measure(()) => {
                let timed = spool::timed_jobs(&shares.config.run_dir);
                return Reply { timed, ..shares.measure().await };
            }
            Operation::Environment(run) => return interactive::environment(&shares.entry(number), run),
            Operation::NextStep(step) => return slurm::next_step(&self.router, &shares.entry(number), step),
            _ => {}
        }
        Reply::default()
    }

    fn authorize(&self, request: &mut Request, stream: &UnixStream, may_submit: bool) -> Result<(), Refusal> {
        let peer = stream.peer_cred()?;
        request.uid = Some(peer.uid()).filter(|uid| !is_administrator(*uid));
        match &mut request.operation {
            _ if request.maui.is_some() && request.uid.is_some() => Err(Refusal::NotPermitted),
            Some(
                Operation::Submit(_)
                | Operation::SubmitExtended(_)
                | Operation::SubmitVersion2(_)
                | Operation::SubmitVersion3(_)
                | Operation::Enter(()),
            ) if !may_submit => Err(Refusal::Confined),
            Some(
                Operation::Submit(submission)
                | Operation::SubmitExtended(submission)
                | Operation::SubmitVersion2(submission)
                | Operation::SubmitVersion3(submission),
            ) => {
                self.check(&submission.job, Submission::encoded_len(submission))?;
                (submission.job.uid, submission.job.gid) = (peer.uid(), peer.gid());
                submission.payload.groups = pm::sys::socket::peer_groups(stream)?;
                if let Some(gid) = submission.payload.group.filter(|gid| *gid != peer.gid()) {
                    let is_member = submission.payload.groups.contains(&gid) && !mark::is_mark(gid.into());
                    if !is_member && (peer.uid() != 0 || gid == u32::MAX) {
                        return Err(Refusal::NotInGroup(gid));
                    }
                    submission.payload.groups.push(std::mem::replace(&mut submission.job.gid, gid));
                }
                Ok(())
            }
            Some(Operation::Cancel(reason)) if reason.len() > NAME_BYTES_MAX => Err(Refusal::Malformed),
            Some(Operation::Rerun(rerun)) if rerun.reason.len() > NAME_BYTES_MAX => Err(Refusal::Malformed),
            Some(Operation::Rerun(rerun)) => {
                rerun.set_cause(EndCause::Requeued);
                Ok(())
            }
            Some(Operation::Alter(job)) => self.check(job, job.encoded_len()),
            Some(Operation::Records(query) | Operation::Sums(query)) => {
                query.filter.uid = request.uid.or(query.filter.uid);
                Ok(())
            }
            Some(Operation::Configure(setting) | Operation::ConfigureVersion2(setting))
                if !setting.is_valid() =>
            {
                Err(Refusal::Malformed)
            }
            Some(Operation::Configure(setting) | Operation::ConfigureVersion2(setting))
                if request.uid.is_none() =>
            {
                let mut programs =
                    setting.prologue.iter().chain(&setting.epilogue).filter(|path| !path.is_empty());
                programs.try_for_each(|path| {
                    hooks::check_program(path).map_err(|why| Refusal::Hook(path.clone(), why))
                })
            }
            Some(
                Operation::List(_) | Operation::Cancel(_) | Operation::Settings(()) | Operation::Usage(()),
            ) => Ok(()),
            Some(Operation::SetHeld(_) | Operation::Enter(()) | Operation::Fetch(())) => Ok(()),
            Some(Operation::NextStep(step)) => {
                step.uid = peer.uid();
                Ok(())
            }
            Some(
                Operation::Start(_)
                | Operation::SetSuspended(_)
                | Operation::SetExternal(_)
                | Operation::CheckRoom(_),
            ) if request.uid.is_none() => Ok(()),
            _ => Err(Refusal::NotPermitted),
        }
    }

    /// Checks a job whose request has this many bytes.
    fn check(&self, job: &Job, bytes: usize) -> Result<(), Refusal> {
        let lengths =
            [job.chunk_memory.len(), job.chunk_threads.len(), job.chunk_gpus.len(), job.chunk_classes.len()];
        if bytes > SUBMISSION_BYTES_MAX
            || job.name.len() > NAME_BYTES_MAX
            || job.chunks.len() > CHUNKS_MAX
            || lengths.iter().any(|length| *length > job.chunks.len())
            || job.chunk_classes.iter().chain([&job.account]).any(|label| label.len() > LABEL_BYTES_MAX)
            || job.dependencies.len() > DEPENDENCIES_MAX
            || job.array.as_ref().is_some_and(|array| !array.is_valid())
            || !(1..=launcher::RANKS_MAX).contains(&job.ranks())
        {
            return Err(Refusal::Malformed);
        }
        if let Some(warning) = job.warning.filter(|warning| Some(warning.seconds) >= job.walltime) {
            return Err(Refusal::EarlyWarning(warning.seconds));
        }
        if job.interactive && (job.array.is_some() || job.rerunnable || job.checkpoint_ms.is_some()) {
            return Err(Refusal::Interactive);
        }
        Ok(Room::check_size(&self.router.view(), job)?)
    }
}
