//! This node's share of each job that runs on it: its files, its cgroups, and the operator's hooks.
//!
//! A share is prepared before the script starts, released when the script has ended, and removed when the queue no longer
//! lists that run. Each step may be asked for again, and keeps its result in the spool directory.

mod remote_variables;

use super::Config;
use super::gpu_table::{self, GpuTable};
use super::hooks::Hook;
use super::router::Router;
use super::spool::{self, HostFiles, SpoolDirectory};
use super::sweeper::LeftoverProcessSweeper;
use crate::accounting::ResourcesUsed;
use crate::job::{Job, JobNumber, NodeAllocation, State};
use crate::mark::MarkStorage;
use crate::wire::{JobAssignment, Operation, Reply, Request, RunId};
use base::NodeId;
use launcher::gpus::machine::{IndexedGpus, Selection};
use parking_lot::Mutex;
use pm::batch_job::JobMark;
use pm::cgroup::{DeviceNumber, JobCgroup, JobCounters, JobLimits};
use service::task::spawn_blocking;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// Added to a memory limit for the job agent and the shell.
pub const MEMORY_OVERHEAD: u64 = 16 << 20;
/// After this time a step replies that it goes on, so that the call does not time out.
const REPLY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Kills repeat because a process may fork meanwhile. After this many, the caller is told to ask again.
const KILL_PASSES_MAX: usize = 100;
const KILL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a node asks, during a prologue, whether its job is still wanted.
const CANCELLATION_CHECK: Duration = Duration::from_secs(1);
/// How often a node that offers GPUs looks for new ones.
const GPU_CHECK: Duration = Duration::from_secs(2);

/// The node property that says why the queue has drained the node.
pub const DRAIN_REASON_PROPERTY: &str = "drain-reason";
/// A property has at most this many bytes.
const REASON_BYTES_MAX: usize = 256;
/// A file beside the admin socket, which exists if the running node puts jobs into cgroups.
const CONTAINMENT_FILE: &str = "job-cgroups";

/// True if the node whose admin socket is in `run_dir` puts jobs into cgroups. After an upgrade, that takes a restart.
pub fn contains_jobs(run_dir: &Path) -> bool {
    run_dir.join(CONTAINMENT_FILE).exists()
}

pub struct Shares {
    pub config: Config,
    router: Arc<Router>,
    sweeper: Arc<LeftoverProcessSweeper>,
    /// The processors that jobs may use, with the threads of one core next to each other.
    cpus: Vec<u32>,
    /// It stays locked from the choice of a share's GPUs until they are recorded.
    gpus: Mutex<GpuTable>,
    locks: Mutex<BTreeMap<JobNumber, Weak<tokio::sync::Mutex<()>>>>,
    /// The jobs whose killed processes have not exited, for example because they hang in a driver.
    lingering: Mutex<BTreeSet<JobNumber>>,
}

fn own_cpus(reserved: &[u32]) -> Vec<u32> {
    let Ok(allowed) = rustix::thread::sched_getaffinity(None) else { return Vec::new() };
    let mut cpus: Vec<u32> = (0..rustix::thread::CpuSet::MAX_CPU)
        .filter(|cpu| allowed.is_set(*cpu))
        .map(|cpu| cpu as u32)
        .filter(|cpu| !reserved.contains(cpu))
        .collect();
    cpus.sort_by_cached_key(|cpu| {
        let read =
            |name| std::fs::read_to_string(format!("/sys/devices/system/cpu/cpu{cpu}/topology/{name}"));
        ["physical_package_id", "core_id"].map(|name| read(name).ok()?.trim().parse::<i64>().ok())
    });
    cpus
}

fn mark_of(run: &JobAssignment) -> Option<JobMark> {
    run.mark?.try_into().ok().map(JobMark)
}

/// Waits briefly for a step, which goes on if it takes longer.
pub async fn reply_in_time(step: impl Future<Output = Reply> + Send + 'static) -> Reply {
    match tokio::time::timeout(REPLY_DELAY_MAX, service::task::spawn(step)).await {
        Ok(reply) => reply.unwrap_or_else(Reply::refusal),
        Err(_) => Reply { is_pending: true, ..Reply::default() },
    }
}

impl Shares {
    /// Takes over the shares of an earlier daemon. After a restart of the node their cgroups are gone.
    pub fn new(
        config: Config,
        gpus: Option<Selection>,
        router: Arc<Router>,
        sweeper: Arc<LeftoverProcessSweeper>,
    ) -> Arc<Shares> {
        let file = config.run_dir.join(CONTAINMENT_FILE);
        let noted = match (config.has_job_cgroups, file.exists()) {
            (true, false) => std::fs::write(&file, ""),
            (false, true) => std::fs::remove_file(&file),
            _ => Ok(()),
        };
        if let Err(error) = noted {
            tracing::warn!("cannot update {}: {error}", file.display());
        }
        let (locks, lingering) = Default::default();
        let (has_gpus, gpus) = (gpus.is_some(), Mutex::new(GpuTable::new(gpus)));
        let cpus = own_cpus(&config.reserved_cpus);
        let shares = Arc::new(Shares { cpus, config, router, sweeper, gpus, locks, lingering });
        if !shares.refresh_gpus() {
            shares.gpus.lock().publish(&shares.config.run_dir);
        }
        service::task::spawn(gpu_table::announce(
            shares.config.membership.clone(),
            shares.gpus.lock().count.subscribe(),
        ));
        for (number, run) in shares.stored() {
            Hook::kill_orphans(&shares.entry(number));
            if let Err(error) = shares.contain(&run) {
                tracing::warn!("cannot contain job {number}: {error}");
            }
        }
        shares.config.job_rules.set_default_variables(remote_variables::without_share);
        if has_gpus {
            service::task::spawn(shares.clone().follow_gpus());
        }
        shares
    }

    /// True if the node's GPUs have changed.
    fn refresh_gpus(&self) -> bool {
        let mut gpus = self.gpus.lock();
        let has_changed = gpus.refresh(|| self.held_gpus());
        if has_changed {
            gpus.publish(&self.config.run_dir);
        }
        has_changed
    }

    fn held_gpus(&self) -> IndexedGpus {
        let of_job = |number| gpu_table::named_in(&self.entry(number).gpu_variables().unwrap_or_default());
        spool::numbers(&self.config.run_dir).into_iter().flat_map(of_job).collect()
    }

    /// Offers GPUs that appear later, and denies them to the jobs that run already.
    async fn follow_gpus(self: Arc<Self>) {
        loop {
            tokio::time::sleep(GPU_CHECK).await;
            let this = self.clone();
            if !spawn_blocking(move || this.refresh_gpus()).await.unwrap_or(false) {
                continue;
            }
            for number in spool::numbers(&self.config.run_dir) {
                service::task::spawn(self.clone().contain_again(number));
            }
        }
    }

    async fn contain_again(self: Arc<Self>, number: JobNumber) {
        let _lock = self.lock(number).await;
        let contain = move || self.entry(number).run().map(|run| self.contain(&run));
        if let Ok(Some(Err(error))) = spawn_blocking(contain).await {
            tracing::warn!("cannot contain job {number}: {error}");
        }
    }

    pub fn entry(&self, number: JobNumber) -> SpoolDirectory {
        SpoolDirectory::of(&self.config.run_dir, number)
    }

    fn stored(&self) -> impl Iterator<Item = (JobNumber, JobAssignment)> {
        let numbers = spool::numbers(&self.config.run_dir).into_iter();
        numbers.filter_map(|number| Some((number, self.entry(number).run()?)))
    }

    fn node(&self) -> NodeId {
        self.router.0.context().node
    }

    async fn lock(&self, number: JobNumber) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&number).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(number, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    pub fn host_files(&self, job: &Job) -> HostFiles {
        let view = self.router.view();
        let mut files = HostFiles::default();
        for slot in &job.slots {
            let Some(node) = view.node(NodeId(slot.node)) else { continue };
            files.nodes += &format!("{}\n", node.name).repeat(slot.ranks as usize);
            files.slots.extend((slot.ranks > 0).then(|| format!("{} slots={}\n", node.name, slot.ranks)));
            let cores = if job.exclusive { node.cpus.max(slot.cores) } else { slot.cores };
            files.cores += &format!("{}:{cores}\n", node.name);
            files.threads.extend(slot.threads.iter().map(|threads| format!("{} {threads}\n", node.name)));
            files.gpus.extend(slot.gpu_indices.iter().map(|index| format!("{}-gpu{index}\n", node.name)));
        }
        files
    }

    /// The run's cgroups, if its tasks can be put into them here. A run of protocol version 1 has no cores of its own.
    fn cgroup(&self, run: &JobAssignment) -> Option<JobCgroup> {
        let job = &run.submission.job;
        let is_possible =
            self.config.has_job_cgroups && MarkStorage::here() == MarkStorage::Group && job.runs > 0;
        mark_of(run).filter(|_| is_possible).map(|mark| JobCgroup::new(&self.config.cgroups, job.uid, mark))
    }

    fn limits(&self, job: &Job, slot: &NodeAllocation, denied: Vec<DeviceNumber>) -> JobLimits {
        // The nodes of a local cluster share one machine, so each starts at another of its processors.
        let offered = self.router.view().node(self.node()).map_or(0, |node| node.cpus as usize);
        let first = (self.node().0 as usize - 1) * offered;
        let cpu = |index: &u32| Some(self.cpus[(first + *index as usize).checked_rem(self.cpus.len())?]);
        JobLimits {
            cpus: match job.exclusive {
                true if self.config.reserved_cpus.is_empty() => Vec::new(),
                true => self.cpus.clone(),
                false => slot.core_indices.iter().filter_map(cpu).collect(),
            },
            memory: if job.states_all_memory() { slot.memory.saturating_add(MEMORY_OVERHEAD) } else { 0 },
            denied,
        }
    }

    /// Holds the run to its resources, as far as this node can. True if that includes its memory.
    fn contain(&self, run: &JobAssignment) -> io::Result<bool> {
        let job = &run.submission.job;
        let Some(slot) = job.slots.iter().find(|slot| slot.node == self.node().0) else { return Ok(false) };
        let (gpus, mut variables) = (self.gpus.lock(), self.entry(job.id()).gpu_variables()?);
        let own =
            if variables.is_empty() { gpus.at(&slot.gpu_indices)? } else { gpu_table::named_in(&variables) };
        if let Some(mark) = mark_of(run).filter(|_| run.settings.as_ref().is_some_and(|all| all.confines())) {
            self.config
                .job_rules
                .confine(mark, Some(job.slots.iter().map(|slot| NodeId(slot.node)).collect()));
        }
        let made =
            self.cgroup(run).map(|cgroup| cgroup.create(&self.limits(job, slot, gpus.machine.denied(&own))));
        if variables.is_empty() {
            variables = gpus.machine.variables(&own, made.as_ref().is_some_and(|made| made.devices.is_ok()));
        }
        self.entry(job.id()).set_gpu_variables(&variables)?;
        if let Some(mark) = mark_of(run) {
            self.config.job_rules.set_variables(mark, Some(variables), remote_variables::with_share);
        }
        Ok(made.is_some_and(|made| made.memory.is_ok()))
    }

    /// Ends when the queue says that this run of the job will not start.
    async fn cancellation(&self, job: &Job) {
        loop {
            tokio::time::sleep(CANCELLATION_CHECK).await;
            let reply = self.router.to_leader(Request::new(job.number, Operation::Fetch(()))).await;
            let is_over = |own: &Job| {
                RunId::of(own) != RunId::of(job) || !matches!(own.state(), State::Running | State::Suspended)
            };
            if reply.submission.is_some_and(|submission| is_over(&submission.job)) {
                return;
            }
        }
    }

    async fn drain(&self, reason: &str) {
        let mut line = String::new();
        for letter in reason.chars().map(|letter| if letter.is_control() { ' ' } else { letter }) {
            if line.len() + letter.len_utf8() > REASON_BYTES_MAX {
                break;
            }
            line.push(letter);
        }
        let membership = &self.config.membership;
        if let Err(error) = membership.set_info(self.node(), DRAIN_REASON_PROPERTY, &line).await {
            tracing::warn!("cannot record why this node is drained: {error}");
        }
        if let Err(error) = membership.drain(self.node(), true).await {
            tracing::warn!("cannot drain this node: {error}");
        }
    }

    /// Runs a hook unless it has run for this share, and drains the node if it fails. Returns why it has failed.
    async fn run_hook(&self, hook: Hook, run: &JobAssignment) -> Option<String> {
        let (program, entry) = (hook.program(run)?, self.entry(run.submission.job.id()));
        if entry.file(hook.name()).exists() {
            return Some(entry.read_message(hook.name())).filter(|failure| !failure.is_empty());
        }
        let name = self.router.view().node(self.node()).map_or_else(String::new, |node| node.name.clone());
        let needless = async {
            match hook {
                Hook::Prologue => self.cancellation(&run.submission.job).await,
                Hook::Epilogue => std::future::pending().await,
            }
        };
        let failure = hook.run(program, run, &entry, &name, needless).await.err();
        let failure = failure.map(|error| format!("the {} {program} failed on {name}: {error}", hook.name()));
        if let Some(failure) = &failure {
            tracing::warn!("job {}: {failure}; draining this node", run.submission.job.full_id());
            self.drain(failure).await;
        }
        if let Err(error) = entry.replace(hook.name(), failure.as_deref().unwrap_or("").as_bytes(), 0o600) {
            tracing::warn!("cannot record that the {} has run: {error}", hook.name());
        }
        failure
    }

    /// Creates the run's files and cgroups, and runs the prologue.
    pub async fn prepare(self: Arc<Self>, run: JobAssignment) -> Reply {
        let (job, number) = (&run.submission.job, run.submission.job.id());
        let _lock = self.lock(number).await;
        match self.entry(number).run().map(|stored| stored.submission.job) {
            Some(stored) if stored.runs > job.runs => return Reply::refusal("it has a later run of the job"),
            Some(stored) if RunId::of(&stored) != RunId::of(job) && !self.remove_locked(number).await => {
                return Reply::refusal("processes of the job's earlier run have not exited");
            }
            _ => {}
        }
        let (this, own) = (self.clone(), run.clone());
        let create = move || {
            let (job, entry) = (&own.submission.job, this.entry(number));
            entry.create(job, &this.host_files(job))?;
            entry.set_run(&own)?;
            entry.create_tmpdir(job, &own.tmpdir)?;
            this.contain(&own)
        };
        let limits_memory = match spawn_blocking(create).await.unwrap_or_else(|error| Err(error.into())) {
            Ok(limits_memory) => limits_memory,
            Err(error) => return Reply::refusal(error),
        };
        match self.run_hook(Hook::Prologue, &run).await {
            Some(failure) => Reply { has_prologue_failed: true, ..Reply::refusal(failure) },
            None => Reply { limits_memory, ..Reply::default() },
        }
    }

    fn used(cgroup: Option<JobCgroup>) -> ResourcesUsed {
        let JobCounters { cpu_us, peak_memory, memory_kills } =
            cgroup.map(|own| own.counters()).unwrap_or_default();
        ResourcesUsed { cpu_us, peak_memory, memory_kills, is_partial: false }
    }

    /// The reply to [`Operation::Measure`]: what each job has used on this node so far.
    pub async fn measure(self: Arc<Self>) -> Reply {
        let lingering = self.lingering.lock().iter().map(|number| number.0).collect();
        let read =
            move || self.stored().map(|(number, run)| (number.0, Shares::used(self.cgroup(&run)))).collect();
        Reply { used: spawn_blocking(read).await.unwrap_or_default(), lingering, ..Reply::default() }
    }

    /// Kills the run's processes, by their mark and by their cgroups. False if some have not exited yet.
    async fn kill(&self, run: &JobAssignment) -> bool {
        let (job, cgroup) = (&run.submission.job, self.cgroup(run));
        let passes = if self.lingering.lock().contains(&job.id()) { 1 } else { KILL_PASSES_MAX };
        for _ in 0..passes {
            let cgroup = cgroup.clone();
            let has_marked = self.sweeper.kill_once(Vec::from_iter(run.mark)).await;
            let has_members =
                spawn_blocking(move || cgroup.is_some_and(|own| own.kill())).await.unwrap_or(true);
            if !has_marked && !has_members {
                self.lingering.lock().remove(&job.id());
                return true;
            }
            tokio::time::sleep(KILL_INTERVAL).await;
        }
        if self.lingering.lock().insert(job.id()) {
            tracing::warn!("job {} keeps its cores and GPUs until its killed processes exit", job.full_id());
        }
        false
    }

    /// Kills what the run has left, runs the epilogue, and replies with what the run has used. The reply is pending for
    /// as long as a process remains.
    pub async fn release(self: Arc<Self>, number: JobNumber, id: RunId) -> Reply {
        let _lock = self.lock(number).await;
        let mut reply = Reply::default();
        let mut used = ResourcesUsed::default();
        if let Some(run) = self.entry(number).run().filter(|run| RunId::of(&run.submission.job) == id) {
            if !self.kill(&run).await {
                return Reply { is_pending: true, ..reply };
            }
            used = Shares::used(self.cgroup(&run));
            self.run_hook(Hook::Epilogue, &run).await;
        }
        reply.used.insert(number.0, used);
        Reply { is_node_ending: super::executor::is_node_ending(&self.config.procfs), ..reply }
    }

    /// Removes the share of an ended run, unless a later run has taken its place.
    pub async fn remove(self: Arc<Self>, number: JobNumber, id: Option<RunId>) {
        let _lock = self.lock(number).await;
        if self.entry(number).run().map(|run| RunId::of(&run.submission.job)) == id {
            self.remove_locked(number).await;
        }
    }

    /// Removes the run's cgroups, and kills what is in them. False if a process remains there.
    async fn remove_cgroup(&self, run: &JobAssignment) -> bool {
        let Some(cgroup) = self.cgroup(run) else { return true };
        let mut has_members = false;
        for _ in 0..KILL_PASSES_MAX {
            let cgroup = cgroup.clone();
            let pass = move || (cgroup.kill(), cgroup.remove() || !cgroup.exists());
            match spawn_blocking(pass).await.unwrap_or((true, false)) {
                (_, true) => return true,
                (has_found, false) => has_members = has_found,
            }
            tokio::time::sleep(KILL_INTERVAL).await;
        }
        !has_members
    }

    /// False if the share stays because it still has processes. The executor's next round tries again.
    async fn remove_locked(&self, number: JobNumber) -> bool {
        let entry = self.entry(number);
        if let Some(run) = entry.run() {
            if !self.remove_cgroup(&run).await {
                return false;
            }
            self.run_hook(Hook::Epilogue, &run).await;
            if let Some(mark) = mark_of(&run) {
                self.config.job_rules.confine(mark, None);
                self.config.job_rules.set_variables(mark, None, remote_variables::with_share);
            }
        }
        self.lingering.lock().remove(&number);
        let _ = spawn_blocking(move || entry.remove()).await;
        true
    }
}
