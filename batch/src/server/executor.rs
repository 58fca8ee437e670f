//! Starts, signals and cleans up this node's batch jobs. Each round compares the queue's active jobs with the spool directory, so a
//! restarted daemon resumes where the previous one stopped.

use super::Config;
use super::router::Router;
use super::spool::{self, HostFiles, SpoolDirectory};
use super::sweeper::LeftoverProcessSweeper;
use crate::job::{Job, JobNumber, State};
use crate::mark::MarkStorage;
use crate::wire::{JobAssignment, JobExit, JobMarks, Operation, Request};
use base::NodeId;
use futures_util::future::join_all;
use launcher::registry::{JobControl, JobInfo, Query};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

/// The interval between the executor's rounds while the node has jobs.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a job waits for a node that is alive but does not reply, as during a restart of its daemon.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Added to a memory limit for the job agent and the shell.
const MEMORY_OVERHEAD: u64 = 16 << 20;

static IS_NODE_STOPPING: AtomicBool = AtomicBool::new(false);

/// Tells this daemon's queue server that the node is about to kill its processes and leave. The jobs with checkpoints among them
/// are then not reported as ended, so the leader queues them again.
pub fn announce_node_stop() {
    IS_NODE_STOPPING.store(true, Ordering::SeqCst);
}

/// True if this node kills its processes because it stops or fails. Both show before any of them dies: a stop is
/// announced, and the kernel marks the view's init as exiting before it kills the rest of its pid namespace.
fn is_node_ending(procfs: &OwnedFd) -> bool {
    let stat = openat(procfs, "1/stat", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    let stat = stat.ok().and_then(|file| io::read_to_string(File::from(file)).ok());
    // The flags are the seventh field behind the name, see proc_pid_stat(5).
    let flags = stat.and_then(|stat| stat.rsplit(')').next()?.split_whitespace().nth(6)?.parse::<u32>().ok());
    IS_NODE_STOPPING.load(Ordering::SeqCst) || flags.is_none_or(|flags| flags & libc::PF_EXITING as u32 != 0)
}

/// Starts, signals and cleans up after the batch jobs on this node.
pub struct Executor {
    config: Config,
    router: Arc<Router>,
    sweeper: Arc<LeftoverProcessSweeper>,
    wake: Notify,
    /// The jobs with a step in progress, and whether a round has skipped the job since that step began.
    busy: Mutex<BTreeMap<JobNumber, bool>>,
}

impl Executor {
    pub fn start(config: Config, router: Arc<Router>, sweeper: Arc<LeftoverProcessSweeper>) -> Arc<Executor> {
        let executor =
            Arc::new(Executor { config, router, sweeper, wake: Notify::new(), busy: Mutex::default() });
        tokio::spawn(executor.clone().run());
        executor
    }

    pub fn wake(&self) {
        self.wake.notify_one();
    }

    async fn run(self: Arc<Self>) {
        loop {
            if self.busy.lock().is_empty() && spool::numbers(&self.config.run_dir).is_empty() {
                self.wake.notified().await;
            } else {
                let _ = tokio::time::timeout(INTERVAL, self.wake.notified()).await;
            }
            self.round().await;
        }
    }

    async fn round(self: &Arc<Self>) {
        let (context, run_dir) = (self.router.0.context(), &self.config.run_dir);
        let (node, incarnation) = (context.node, context.incarnation.0);
        // List the spool before asking the leader: a directory that appears later may belong to a job that the reply
        // lacks.
        let spooled = spool::numbers(run_dir);
        let active = self.router.to_leader(Request::new(0, Operation::ActiveOn(node.0))).await;
        if !active.error.is_empty() {
            return;
        }
        for number in spooled.into_iter().filter(|number| active.jobs.iter().all(|job| job.id() != *number)) {
            let entry = SpoolDirectory::of(run_dir, number);
            self.step(number, async move { drop(spawn_blocking(move || entry.remove()).await) });
        }
        for job in active.jobs {
            let entry = SpoolDirectory::of(run_dir, job.id());
            if job.slots[0].node != node.0 {
                // A job's first node sends no `Prepare` if it has protocol version 0.
                if !entry.exists()
                    && let Err(error) =
                        entry.create(&job, &self.host_files(&job)).or_else(spool::allow_existing)
                {
                    tracing::warn!("cannot write the node file of job {}: {error}", job.full_id());
                }
            } else if job.incarnation == incarnation {
                let this = self.clone();
                self.step(job.id(), async move {
                    if let Some(finish) = this.supervise(&job, entry).await {
                        this.router.to_leader(Request::new(job.number, Operation::Finish(finish))).await;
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
        tokio::spawn(async move {
            work.await;
            if this.busy.lock().remove(&number) == Some(true) {
                this.wake();
            }
        });
    }

    fn host_files(&self, job: &Job) -> HostFiles {
        let view = self.router.view();
        let mut files = HostFiles::default();
        for slot in &job.slots {
            let Some(node) = view.node(NodeId(slot.node)) else { continue };
            files.nodes += &format!("{}\n", node.name).repeat(slot.ranks as usize);
            let cores = if job.exclusive { node.cpus.max(slot.cores) } else { slot.cores };
            files.cores += &format!("{}:{cores}\n", node.name);
            files.threads.extend(slot.threads.iter().map(|threads| format!("{} {threads}\n", node.name)));
        }
        files
    }

    /// Advances a job whose script runs on this node by one step. Returns the job's result once it has ended.
    async fn supervise(self: &Arc<Self>, job: &Job, entry: SpoolDirectory) -> Option<JobExit> {
        let (id, is_running) = (job.full_id(), entry.is_running());
        match job.state() {
            _ if entry.is_of_earlier_run(job) => drop(spawn_blocking(move || entry.remove()).await),
            State::Running if !entry.exists() => {
                let launched = self.launch(job, entry).await;
                if job.truncates {
                    self.wake();
                }
                let error = launched.err()?;
                return Some(JobExit {
                    exit_code: None,
                    message: format!("node {} cannot start it: {error}", self.router.0.context().node),
                });
            }
            State::Suspended if !entry.exists() => {}
            // Report the truncation before the job's end, or the next subjob would truncate the file again.
            _ if job.truncates && entry.has_truncated() => {
                self.router.to_leader(Request::new(job.number, Operation::Truncated(()))).await;
                self.wake();
            }
            _ if !is_running => {
                self.kill_leftovers(job, entry.mark()).await;
                let outcome = entry.outcome();
                // If the node's end has killed it, the leader queues it again when it sees that the node has gone.
                let was_killed = matches!(outcome.exit_code, None | Some(137 | 255));
                let can_continue = job.checkpoint_ms.is_some() && job.state() != State::Cancelling;
                if was_killed && can_continue && is_node_ending(&self.config.procfs) {
                    return None;
                }
                return Some(outcome);
            }
            State::Cancelling => {
                entry.set_reason(job);
                self.control(job, id, Some(JobControl::Kill(()))).await;
            }
            State::Suspended => {
                entry.set_suspended(true);
                self.suspend(job).await;
            }
            _ if entry.is_suspended() => {
                let launches = self.control(job, id, Some(JobControl::Signal(libc::SIGCONT))).await;
                entry.set_suspended(launches.is_empty() || launches.iter().any(|launch| launch.stopped));
            }
            _ if job.truncates => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                self.wake();
            }
            _ => {}
        }
        None
    }

    /// Starts the job's runner process, unless the queue no longer lists the job as running or does not reply.
    async fn launch(self: &Arc<Self>, job: &Job, entry: SpoolDirectory) -> io::Result<()> {
        let fetched = self.router.to_leader(Request::new(job.number, Operation::Fetch(()))).await;
        let Some(submission) =
            fetched.submission.filter(|submission| submission.job.state() == State::Running)
        else {
            return Ok(());
        };
        let settings = fetched.settings.unwrap_or_default();
        let assignment = JobAssignment {
            submission,
            mark: fetched.marks.first().copied(),
            // The name is random, so that no other user can create the directory first.
            tmpdir: format!(
                "{}/pbs.{}.{:08x}",
                settings.tmpdir_root().trim_end_matches('/'),
                job.number,
                getrandom::u32().expect("the kernel has randomness")
            ),
            has_mark_group: MarkStorage::here() == MarkStorage::Group,
            memory_limit: self.memory_limit(job),
        };
        let hosts = self.host_files(job);
        let prepared = join_all(
            job.slots[1..].iter().map(|slot| self.prepare_on(NodeId(slot.node), job, &assignment.tmpdir)),
        )
        .await;
        let spawn = move || {
            let job = &assignment.submission.job;
            entry.create(job, &hosts)?;
            prepared.into_iter().collect::<io::Result<()>>()?;
            entry.create_tmpdir(job, &assignment.tmpdir)?;
            entry.spawn_runner(&assignment, settings.kill_delay_seconds())
        };
        let (mut runner, this) = (spawn_blocking(spawn).await??, self.clone());
        tokio::spawn(async move { runner.wait().await.map(|_| this.wake()) });
        Ok(())
    }

    /// The job's memory limit per node; 0 without control groups. A launch has one limit for all its nodes, so this is
    /// the largest amount allocated on any node.
    fn memory_limit(&self, job: &Job) -> u64 {
        let can_limit = || {
            let Ok(groups) = self.config.cgroups.users("memory") else { return false };
            let nearest = groups.ancestors().find(|path| path.exists());
            nearest.is_some_and(|path| rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok())
        };
        let is_stated = job.chunk_memory.len() == job.chunks.len() && !job.chunk_memory.contains(&0);
        let largest = job.slots.iter().map(|slot| slot.memory).max();
        largest.filter(|_| is_stated && can_limit()).map_or(0, |bytes| bytes.saturating_add(MEMORY_OVERHEAD))
    }

    async fn prepare_on(&self, node: NodeId, job: &Job, tmpdir: &str) -> io::Result<()> {
        let mut assignment = JobAssignment { tmpdir: tmpdir.into(), ..JobAssignment::default() };
        assignment.submission.job = job.clone();
        let (request, start) =
            (Request::new(job.number, Operation::Prepare(Box::new(assignment))), Instant::now());
        loop {
            let problem = match self.router.to_node(node, &request).await {
                Some(reply) if reply.error.is_empty() => return Ok(()),
                Some(reply) => reply.error,
                None if start.elapsed() > PREPARE_TIMEOUT => "no reply".into(),
                None if self.router.view().node(node).is_none_or(|node| !node.is_alive()) => {
                    "it is down".into()
                }
                None => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            return Err(io::Error::other(format!("node {node}: {problem}")));
        }
    }

    /// Creates the files of a job whose script runs on another node.
    pub async fn prepare(&self, JobAssignment { submission, tmpdir, .. }: JobAssignment) -> io::Result<()> {
        let job = submission.job;
        let (entry, hosts) = (SpoolDirectory::of(&self.config.run_dir, job.id()), self.host_files(&job));
        let create = move || {
            entry.create(&job, &hosts).or_else(spool::allow_existing)?;
            entry.create_tmpdir(&job, &tmpdir)
        };
        let created = spawn_blocking(create).await?;
        self.wake();
        created
    }

    /// Kills leftover processes on the job's nodes, before its cores are freed and its dependents start. The sweepers
    /// cover all other nodes.
    async fn kill_leftovers(&self, job: &Job, mark: Option<u64>) {
        let Some(mark) = mark else {
            self.control(job, job.full_id(), Some(JobControl::Kill(()))).await;
            return;
        };
        self.sweeper.kill(vec![mark]).await;
        let request = Request::new(job.number, Operation::Kill(JobMarks { marks: vec![mark] }));
        join_all(job.slots[1..].iter().map(|slot| self.router.to_node(NodeId(slot.node), &request))).await;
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

    async fn control(&self, job: &Job, id: impl ToString, control: Option<JobControl>) -> Vec<JobInfo> {
        self.config.registry.query(Query { uid: Some(job.uid), id: Some(id.to_string()), control }).await.jobs
    }
}
