//! Starts, signals and cleans up this node's batch jobs. Each round compares the queue's active jobs with the spool directory, so a
//! restarted daemon resumes where the previous one stopped.

use super::router::{Router, is_lost};
use super::shares::{MEMORY_OVERHEAD, Shares};
use super::spool::{self, SpoolDirectory};
use crate::accounting::{EndCause, ResourcesUsed};
use crate::job::{Job, JobNumber, JobPayload, NodeAllocation, State, Submission};
use crate::mark::MarkStorage;
use crate::runner::{closing, reusable_logs};
use crate::wire::{JobAssignment, JobExit, JobMarks, Operation, Reply, Request, RunId};
use base::NodeId;
use futures_util::future::join_all;
use launcher::registry::{JobControl, JobInfo, Query};
use parking_lot::Mutex;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::fs::{Mode, OFlags, openat};
use rustix::process::Signal;
use service::task::spawn_blocking;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The interval between the executor's rounds while the node has jobs.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a job's start waits for a node that is alive but does not reply, as during a restart of its daemon.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How often a job that waits for its output files asks whether it has been cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// A file in the spool directory while this node has stopped all of the job's processes.
const STOPPED_FILE: &str = "stopped";
/// The exit code of a launch that has lost its job agent.
const AGENT_LOST: u32 = 255;
const KILLED: u32 = 128 + libc::SIGKILL as u32;

static IS_NODE_STOPPING: AtomicBool = AtomicBool::new(false);

/// Tells this daemon's queue server that the node is about to kill its processes and leave. The jobs that can run again
/// are then not reported as ended, so the leader queues them again.
pub fn announce_node_stop() {
    IS_NODE_STOPPING.store(true, Ordering::SeqCst);
}

/// True if this node kills its processes because it stops or fails. Both show before any of them dies: a stop is
/// announced, and the kernel marks the view's init as exiting before it kills the rest of its pid namespace.
pub fn is_node_ending(procfs: &OwnedFd) -> bool {
    let stat = openat(procfs, "1/stat", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    let flags = stat.ok().and_then(|file| Some(Stat::from_read(File::from(file)).ok()?.flags));
    IS_NODE_STOPPING.load(Ordering::SeqCst) || flags.is_none_or(|flags| flags & libc::PF_EXITING as u32 != 0)
}

/// Starts, signals and cleans up after the batch jobs on this node.
pub struct Executor {
    shares: Arc<Shares>,
    router: Arc<Router>,
    wake: Notify,
    /// The jobs with a step in progress, and whether a round has skipped the job since that step began.
    busy: Mutex<BTreeMap<JobNumber, bool>>,
}

impl Executor {
    pub fn start(shares: Arc<Shares>, router: Arc<Router>) -> Arc<Executor> {
        let executor = Arc::new(Executor { shares, router, wake: Notify::new(), busy: Mutex::default() });
        service::task::spawn(executor.clone().run());
        executor
    }

    pub fn wake(&self) {
        self.wake.notify_one();
    }

    async fn run(self: Arc<Self>) {
        loop {
            if self.busy.lock().is_empty() && spool::numbers(&self.shares.config.run_dir).is_empty() {
                self.wake.notified().await;
            } else {
                let _ = tokio::time::timeout(INTERVAL, self.wake.notified()).await;
            }
            self.round().await;
        }
    }

    async fn round(self: &Arc<Self>) {
        let (context, run_dir) = (self.router.0.context(), &self.shares.config.run_dir);
        let (node, incarnation) = (context.node, context.incarnation.0);
        // List the spool before asking the leader: a directory that appears later may belong to a job that the reply
        // lacks.
        let run_of = |number| self.shares.entry(number).run().map(|run| RunId::of(&run.submission.job));
        let spooled: Vec<_> =
            spool::numbers(run_dir).into_iter().map(|number| (number, run_of(number))).collect();
        let active = self.router.to_leader(Request::new(0, Operation::ActiveOn(node.0))).await;
        if !active.error.is_empty() {
            return;
        }
        let mut jobs: BTreeMap<JobNumber, Job> = active.jobs.into_iter().map(|job| (job.id(), job)).collect();
        for (number, run) in spooled {
            if jobs.get(&number).is_none_or(|job| run.is_some_and(|run| run != RunId::of(job))) {
                // A job that has been started again is looked after once its earlier run is gone.
                let (this, is_rerun) = (self.clone(), jobs.remove(&number).is_some());
                self.step(number, async move {
                    this.shares.clone().remove(number, run).await;
                    if is_rerun {
                        this.wake();
                    }
                });
            }
        }
        for job in jobs.into_values() {
            let entry = self.shares.entry(job.id());
            if job.slots[0].node != node.0 {
                // A job's first node sends no `Prepare` if it has protocol version 0.
                if job.runs == 0
                    && !entry.exists()
                    && let Err(error) = entry.create(&job, &self.shares.host_files(&job))
                {
                    tracing::warn!("cannot write the node file of job {}: {error}", job.full_id());
                }
                let (this, is_suspended) = (self.clone(), job.state() == State::Suspended);
                if is_suspended || entry.file(STOPPED_FILE).exists() {
                    self.step(job.id(), async move { this.set_stopped(&entry, is_suspended).await });
                }
            } else if job.incarnation == incarnation {
                let this = self.clone();
                self.step(job.id(), async move {
                    if let Some(exit) = this.supervise(&job, entry).await
                        && let Some(exit) = this.conclude(&job, exit).await
                    {
                        this.router.to_leader(Request::new(job.number, Operation::Finish(exit))).await;
                        this.wake();
                    }
                });
            }
        }
    }

    /// Runs `work` beside the steps of other jobs, unless this job has one under way.
    fn step(self: &Arc<Self>, number: JobNumber, work: impl Future<Output = ()> + Send + 'static) {
        if *self.busy.lock().entry(number).and_modify(|was_skipped| *was_skipped = true).or_insert(false) {
            return;
        }
        let this = self.clone();
        service::task::spawn(async move {
            work.await;
            if this.busy.lock().remove(&number) == Some(true) {
                this.wake();
            }
        });
    }

    /// Advances a job whose script runs on this node by one step. Returns the job's result once it has ended.
    async fn supervise(self: &Arc<Self>, job: &Job, entry: SpoolDirectory) -> Option<JobExit> {
        let (id, is_running) = (job.full_id(), entry.is_running());
        if job.state() != State::Suspended && entry.file(STOPPED_FILE).exists() {
            self.set_stopped(&entry, false).await;
        }
        match job.state() {
            // The reply that listed this run may be older than the spool directory.
            _ if entry.run().is_some_and(|run| RunId::of(&run.submission.job) != RunId::of(job)) => {}
            State::Running if !entry.has_started() => {
                let launched = self.launch(job, entry).await;
                if job.truncates {
                    self.wake();
                }
                return launched.err();
            }
            State::Suspended if !entry.has_started() => {}
            // Report the truncation before the job's end, or the next subjob would truncate the file again.
            _ if job.truncates && entry.has_truncated() => {
                self.router.to_leader(Request::new(job.number, Operation::Truncated(()))).await;
                self.wake();
            }
            _ if !is_running => {
                return Some(JobExit { is_unstarted: !entry.has_started(), ..entry.outcome(job) });
            }
            State::Cancelling if job.requeues && self.is_saving(job).await => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                self.wake();
            }
            State::Cancelling => {
                self.control(job, id, Some(JobControl::Kill(()))).await;
            }
            _ if !job.rerunnable && self.has_lost_node(job) && entry.is_of_slurm() => {
                self.control(job, id, Some(JobControl::Kill(()))).await;
            }
            State::Suspended => {
                // The launches get one round to stop their ranks, which may be on nodes of an older release.
                let has_asked = entry.is_suspended();
                entry.set_suspended(true);
                if !entry.file(STOPPED_FILE).exists() {
                    self.suspend(job).await;
                }
                if has_asked {
                    self.set_stopped(&entry, true).await;
                }
            }
            _ if entry.is_suspended() => {
                let launches = self.control(job, id, Some(JobControl::Signal(libc::SIGCONT))).await;
                entry.set_suspended(launches.is_empty() || launches.iter().any(|launch| launch.stopped));
            }
            _ if job.truncates => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                self.wake();
            }
            _ => entry.update_time_limit(job),
        }
        None
    }

    fn has_lost_node(&self, job: &Job) -> bool {
        let view = self.router.view();
        job.slots[1..].iter().any(|slot| is_lost(&view, slot.node, slot.incarnation))
    }

    /// The job's script and the queue's settings, if the queue replies and still lists this run as running.
    async fn fetch(&self, job: &Job) -> Option<(Submission, Reply)> {
        let mut reply = self.router.to_leader(Request::new(job.number, Operation::Fetch(()))).await;
        let is_current =
            |own: &Submission| own.job.state() == State::Running && RunId::of(&own.job) == RunId::of(job);
        Some((reply.submission.take().filter(is_current)?, reply))
    }

    /// Prepares the job's nodes and starts its runner process, unless the job has been cancelled meanwhile.
    async fn launch(self: &Arc<Self>, job: &Job, entry: SpoolDirectory) -> Result<(), JobExit> {
        let Some((Submission { job, payload }, fetched)) = self.fetch(job).await else { return Ok(()) };
        let (settings, here) = (fetched.settings.unwrap_or_default(), self.router.0.context().node);
        let has_prologue = settings.prologue_path().is_some();
        // The name is random, so that no other user can create the directory first.
        let new_tmpdir = || {
            let random = getrandom::u32().expect("the kernel has randomness");
            format!("{}/pbs.{}.{random:08x}", settings.tmpdir_root().trim_end_matches('/'), job.number)
        };
        let mut assignment = JobAssignment {
            submission: Submission { job: job.clone(), payload: JobPayload::default() },
            mark: fetched.marks.first().copied(),
            tmpdir: entry.run().map_or_else(new_tmpdir, |run| run.tmpdir),
            has_mark_group: MarkStorage::here() == MarkStorage::Group,
            settings: Some(settings.clone()),
            ..JobAssignment::default()
        };
        let failure = |why: String| JobExit {
            message: format!("node {here} cannot start it: {why}"),
            ..JobExit::default()
        };
        let request = Request::new(job.number, Operation::Prepare(Box::new(assignment.clone())));
        let prepare = async |slot: &NodeAllocation| match slot.node == here.0 {
            true => self.shares.clone().prepare(assignment.clone()).await,
            false => self
                .ask(slot, &request, NODE_TIMEOUT)
                .await
                .unwrap_or_else(|| Reply::refusal("it is down or does not reply")),
        };
        let replies = join_all(job.slots.iter().map(prepare)).await;
        if let Some(reply) = replies.iter().find(|reply| reply.has_prologue_failed) {
            let (message, cause) = (reply.error.clone(), EndCause::Prologue.into());
            return Err(JobExit { message, cause, requeues: true, ..JobExit::default() });
        }
        if let Some((slot, reply)) = job.slots.iter().zip(&replies).find(|(_, reply)| !reply.error.is_empty())
        {
            let place = if slot.node == here.0 { String::new() } else { format!("node {}: ", slot.node) };
            return Err(failure(place + &reply.error));
        }
        if has_prologue && self.fetch(&job).await.is_none() {
            return Ok(());
        }
        assignment.is_memory_limited =
            job.states_all_memory() && replies.iter().all(|reply| reply.limits_memory);
        assignment.memory_limit =
            if assignment.is_memory_limited { 0 } else { self.launch_memory_limit(&job) };
        assignment.gpu_variables = entry.gpu_variables().map_err(|error| failure(error.to_string()))?;
        assignment.submission.payload = payload;
        crate::runner::slurm::describe_run(&mut assignment.submission, &self.router.view());
        // This runner enforces the time limit under any scheduler; see `spool::timed_jobs`.
        assignment.submission.job.external = false;
        let spawned = spawn_blocking(move || entry.spawn_runner(&assignment)).await;
        let spawned = spawned.unwrap_or_else(|error| Err(error.into()));
        let (mut runner, this) = (spawned.map_err(|error| failure(error.to_string()))?, self.clone());
        service::task::spawn(async move { runner.wait().await.map(|_| this.wake()) });
        Ok(())
    }

    /// The memory limit for a job that lacks cgroups of its own on a node, as during an upgrade; 0 without control
    /// groups. A launch has one limit for all its nodes, so this is the largest amount allocated on any node.
    fn launch_memory_limit(&self, job: &Job) -> u64 {
        let can_limit = || {
            let Ok(groups) = self.shares.config.cgroups.users("memory") else { return false };
            let nearest = groups.ancestors().find(|path| path.exists());
            nearest.is_some_and(|path| rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok())
        };
        let largest = job.slots.iter().map(|slot| slot.memory).max();
        largest
            .filter(|_| job.states_all_memory() && can_limit())
            .map_or(0, |bytes| bytes.saturating_add(MEMORY_OVERHEAD))
    }

    /// Sends a request to another of the job's nodes until it is done; `None` if the node is lost, or is silent for
    /// `timeout`.
    async fn ask(&self, slot: &NodeAllocation, request: &Request, timeout: Duration) -> Option<Reply> {
        let mut last_reply = Instant::now();
        while last_reply.elapsed() < timeout && !is_lost(&self.router.view(), slot.node, slot.incarnation) {
            match self.router.to_node(NodeId(slot.node), request).await {
                Some(reply) if reply.is_pending => last_reply = Instant::now(),
                Some(reply) => return Some(reply),
                None => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        None
    }

    /// Releases the job's share of a node. This has no time limit, because the job's processes may use the node's cores
    /// and GPUs until it has replied or is lost. The reply has no usage if that node has an older release.
    async fn release(&self, job: &Job, slot: &NodeAllocation, kill: &Request) -> Option<Reply> {
        while slot.node == self.router.0.context().node.0 {
            match self.shares.clone().release(job.id(), RunId::of(job)).await {
                reply if reply.is_pending => tokio::time::sleep(RETRY_INTERVAL).await,
                reply => return Some(reply),
            }
        }
        if job.runs > 0 {
            let request = Request::new(job.number, Operation::Release(RunId::of(job)));
            let reply = self.ask(slot, &request, Duration::MAX).await?;
            if !reply.used.is_empty() {
                return Some(reply);
            }
        }
        self.router.to_node(NodeId(slot.node), kill).await
    }

    /// Ends a run on all its nodes, before its cores are freed and its dependents start, and completes its result. The
    /// sweepers cover all other nodes. `None` if a node that may be failing must decide the result first.
    async fn conclude(&self, job: &Job, mut exit: JobExit) -> Option<JobExit> {
        // The queue is asked again, because the script may have requeued its job since `job` was read.
        exit.is_settled = job.rerunnable && exit.exit_code.is_some() && self.fetch(job).await.is_some();
        if job.interactive && job.state() == State::Running && self.shares.entry(job.id()).has_hung_up() {
            let cancel = Operation::Cancel(crate::interactive::HANG_UP_MESSAGE.into());
            self.router.to_leader(Request::new(job.number, cancel)).await;
        }
        let mark = self.shares.entry(job.id()).run().and_then(|run| run.mark);
        if mark.is_none() {
            self.control(job, job.full_id(), Some(JobControl::Kill(()))).await;
        }
        let kill = Request::new(job.number, Operation::Kill(JobMarks { marks: Vec::from_iter(mark) }));
        let replies = join_all(job.slots.iter().map(|slot| self.release(job, slot, &kill))).await;
        let (view, is_cancelled) = (self.router.view(), job.state() == State::Cancelling);
        let has_exited = exit.cause() == EndCause::Exit && !is_cancelled;
        let has_failed = has_exited && exit.exit_code != Some(0);
        // A script may ignore the failure of its ranks, so its exit code does not show that it has survived a loss.
        let ends_with_any_node = job.rerunnable || self.shares.entry(job.id()).is_of_slurm();
        let needs_all_nodes = has_failed || has_exited && ends_with_any_node;
        // If this node's end has killed the job, the leader queues it again when it sees that the node has gone.
        let was_killed = matches!(exit.exit_code, None | Some(KILLED | AGENT_LOST)) && !is_cancelled;
        if was_killed && job.checkpoint_ms.is_some() && is_node_ending(&self.shares.config.procfs) {
            return None;
        }
        let used =
            ResourcesUsed::sum(replies.iter().map(|reply| reply.as_ref()?.used.get(&job.number).copied()));
        let lost = job.slots[1..].iter().find(|slot| is_lost(&view, slot.node, slot.incarnation));
        let is_in_doubt = replies.iter().any(|reply| reply.as_ref().is_none_or(|reply| reply.is_node_ending));
        if let Some(slot) = lost.filter(|_| needs_all_nodes) {
            (exit.message, exit.requeues) = (format!("node {} went down", slot.node), job.rerunnable);
            exit.set_cause(EndCause::NodeLost);
            // The code 0 would start the jobs that wait for this one's success.
            exit.exit_code.take_if(|code| *code == 0 && !job.rerunnable);
        } else if has_exited && ends_with_any_node && is_in_doubt {
            return None;
        } else if let Some(slot) = lost.filter(|_| exit.exit_code == Some(0)) {
            exit.message = format!("node {} went down, but the script exited with 0", slot.node);
        } else if used.memory_kills > 0 && has_exited {
            // If the memory is held by files, as in /dev/shm, the kernel may choose the script's agent.
            if exit.exit_code == Some(AGENT_LOST) && !exit.message.is_empty() {
                exit.exit_code = Some(KILLED);
            }
            // OUT_OF_MEMORY is a failure under Slurm, whatever the script has made of it.
            if exit.exit_code == Some(0) && self.shares.entry(job.id()).is_of_slurm() {
                exit.exit_code = Some(KILLED);
            }
            exit.message = closing::memory_message(job, used.memory_kills);
            exit.set_cause(EndCause::MemoryLimit);
        }
        if exit.requeues || job.requeues {
            // The sweepers would take what this run has left on other nodes for a part of the next run.
            self.router.to_live_nodes(&kill).await;
        }
        let exit = JobExit { run: Some(job.runs), used: Some(used), ..exit };
        let closed = tokio::select! {
            closed = self.close_output(job, &exit) => closed,
            () = self.until_given_up(job) => Err(std::io::ErrorKind::TimedOut.into()),
        };
        if let Err(error) = closed {
            tracing::warn!("cannot complete the output files of job {}: {error}", job.full_id());
        }
        Some(exit)
    }

    /// Returns some time after the job has been cancelled, so that a filesystem that hangs cannot keep its nodes busy.
    async fn until_given_up(&self, job: &Job) {
        loop {
            tokio::time::sleep(CANCEL_CHECK_INTERVAL).await;
            let reply = self.router.to_leader(Request::new(job.number, Operation::Fetch(()))).await;
            if reply.submission.is_some_and(|own| own.job.state() == State::Cancelling) {
                return;
            }
        }
    }

    /// Does the work of [`closing`], if there is any. This has no time limit, because whoever sees the job's end may
    /// read its output files.
    async fn close_output(&self, job: &Job, exit: &JobExit) -> std::io::Result<()> {
        let (entry, procfs) = (self.shares.entry(job.id()), self.shares.config.procfs.clone());
        let Some(run) = entry.assignment() else { return Ok(()) };
        let notes = closing::notes(job, &run, exit);
        let has_succeeded = exit.exit_code == Some(0) && job.state() != State::Cancelling;
        let releases = has_succeeded && reusable_logs(&run.submission) != [None, None];
        // An earlier daemon may have started the closer.
        while entry.is_closing() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        if notes.is_empty() && !releases || entry.has_begun_closing() {
            return Ok(());
        }
        let requeues = exit.requeues || job.requeues;
        let mut closer =
            spawn_blocking(move || entry.spawn_closer(&procfs, releases, requeues, &notes)).await??;
        match closer.wait().await?.code() {
            Some(0) => Ok(()),
            code => Err(std::io::Error::from_raw_os_error(code.unwrap_or(libc::EINTR))),
        }
    }

    /// Stops or continues all processes of a job on this node. Its launches do not reach its remote commands.
    async fn set_stopped(&self, entry: &SpoolDirectory, is_stopped: bool) {
        let Some(mark) = entry.run().and_then(|run| run.mark) else { return };
        let (file, procfs) = (entry.file(STOPPED_FILE), self.shares.config.procfs.clone());
        if !is_stopped {
            super::sweeper::signal(procfs, mark, Signal::CONT).await;
            let _ = std::fs::remove_file(file);
        } else if std::fs::write(file, "").is_ok() {
            super::sweeper::signal(procfs, mark, Signal::STOP).await;
        }
    }

    /// The script is stopped last, because its `ssirun` must still be running to stop the ranks.
    async fn suspend(&self, job: &Job) {
        let mut running = self.control(job, job.full_id(), None).await;
        running.retain(|launch| !launch.stopped);
        let has_inner = running.iter().any(|launch| !launch.is_batch_script);
        for launch in running.iter().filter(|launch| launch.is_batch_script != has_inner) {
            self.control(job, launch.id, Some(JobControl::Signal(libc::SIGSTOP))).await;
        }
    }

    /// Has the launches with `--checkpoint` saved, which the next run resumes. False once none is left.
    async fn is_saving(&self, job: &Job) -> bool {
        let launches = self.control(job, job.full_id(), None).await;
        let is_saving = launches.iter().any(|launch| launch.save_status.is_some());
        for launch in launches.iter().filter(|_| is_saving) {
            // An `ssirun` that is stopped with its script would never answer.
            if launch.is_batch_script || launch.stopped {
                self.control(job, launch.id, Some(JobControl::Signal(libc::SIGCONT))).await;
            } else if launch.save_status.is_some() {
                self.control(job, launch.id, Some(JobControl::SAVE_OR_KILL)).await;
            }
        }
        is_saving
    }

    async fn control(&self, job: &Job, id: impl ToString, control: Option<JobControl>) -> Vec<JobInfo> {
        self.shares
            .config
            .registry
            .query(Query { uid: Some(job.uid), id: Some(id.to_string()), control })
            .await
            .jobs
    }
}
