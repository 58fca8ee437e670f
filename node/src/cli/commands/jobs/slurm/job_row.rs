//! A job of the queue in Slurm's terms.

use crate::client::jobs::{printable, user};
use admin::wire::View;
use batch::accounting::EndCause;
use batch::slurm::{SlurmOptions, Writer, values};
use batch::{Job, JobPayload, State, WaitReason, clock};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Slurm's states and their codes. The queue has those up to `OUT_OF_MEMORY`; tools also ask for the others.
pub const STATES: [(&str, &str); 20] = [
    ("PENDING", "PD"),
    ("RUNNING", "R"),
    ("SUSPENDED", "S"),
    ("COMPLETING", "CG"),
    ("COMPLETED", "CD"),
    ("CANCELLED", "CA"),
    ("FAILED", "F"),
    ("TIMEOUT", "TO"),
    ("NODE_FAIL", "NF"),
    ("OUT_OF_MEMORY", "OOM"),
    ("REQUEUED", "RQ"),
    ("CONFIGURING", "CF"),
    ("PREEMPTED", "PR"),
    ("BOOT_FAIL", "BF"),
    ("DEADLINE", "DL"),
    ("RESIZING", "RS"),
    ("REVOKED", "RV"),
    ("SPECIAL_EXIT", "SE"),
    ("STOPPED", "ST"),
    ("STAGE_OUT", "SO"),
];

/// The name of the job's state.
pub fn state(job: &Job) -> &'static str {
    match (job.state(), job.cause()) {
        (State::Queued, _) => "PENDING",
        (State::Running, _) => "RUNNING",
        (State::Suspended, _) => "SUSPENDED",
        (State::Cancelling, _) => "COMPLETING",
        (_, EndCause::TimeLimit) => "TIMEOUT",
        (State::Cancelled, _) => "CANCELLED",
        (_, EndCause::NodeLost) => "NODE_FAIL",
        (_, EndCause::MemoryLimit) => "OUT_OF_MEMORY",
        _ if job.has_succeeded() => "COMPLETED",
        _ => "FAILED",
    }
}

pub fn or_null(text: &str) -> String {
    if text.is_empty() { "(null)".into() } else { printable(text) }
}

pub fn time_or(time: Option<u64>, otherwise: &str) -> String {
    time.map_or_else(|| otherwise.into(), clock::format_iso)
}

/// What the rows of one listing share.
pub struct Context {
    pub table: View,
    pub now: u64,
    users: BTreeMap<u32, String>,
    /// The arrays, which hold the limits and the dependencies of their subjobs.
    arrays: BTreeMap<u64, Job>,
}

/// A job, a subjob, or several subjobs of one array that have never started.
pub struct JobRow {
    pub job: Box<Job>,
    /// The indices of those several subjobs.
    indices: Vec<u32>,
    /// The job's paths, if they were asked for.
    pub payload: Option<Box<JobPayload>>,
    pub context: Rc<Context>,
}

impl JobRow {
    /// The rows of those jobs that are wanted. `jobs` are in the order of their numbers.
    pub fn all(
        jobs: Vec<Job>,
        table: View,
        collapses: bool,
        is_wanted: impl Fn(&Job) -> bool,
    ) -> Vec<JobRow> {
        let users = BTreeSet::from_iter(jobs.iter().map(|job| job.uid))
            .into_iter()
            .map(|uid| (uid, user(uid)))
            .collect();
        let arrays =
            jobs.iter().filter(|job| job.array.is_some()).map(|job| (job.number, job.clone())).collect();
        let context = Rc::new(Context { table, now: clock::now(), users, arrays });
        let (mut rows, mut collapsed) = (Vec::<JobRow>::new(), BTreeMap::new());
        for job in jobs.into_iter().filter(is_wanted) {
            let waiting = job.subjob.filter(|_| collapses && job.state() == State::Queued && job.runs == 0);
            let key = waiting.map(|subjob| (subjob.array, job.user_hold, job.operator_hold));
            let position = key.map_or(rows.len(), |key| *collapsed.entry(key).or_insert(rows.len()));
            if position == rows.len() {
                rows.push(JobRow {
                    job: job.into(),
                    indices: Vec::new(),
                    payload: None,
                    context: context.clone(),
                });
            }
            rows[position].indices.extend(waiting.map(|subjob| subjob.index));
        }
        rows
    }

    /// The job itself, or the array of a subjob.
    fn whole(&self) -> &Job {
        self.job.subjob.and_then(|subjob| self.context.arrays.get(&subjob.array)).unwrap_or(&self.job)
    }

    /// `7`, `7_3` or `7_[4-9%2]`.
    pub fn id(&self) -> String {
        let id = self.job.full_id();
        if self.indices.is_empty() {
            values::id_text(id)
        } else {
            format!("{}_[{}]", id.number.0, self.index())
        }
    }

    /// The job's own number. Accounting records lack that of a subjob.
    pub fn number(&self) -> String {
        match self.job.number {
            0 => self.id(),
            number if self.indices.is_empty() => number.to_string(),
            _ => self.job.full_id().number.0.to_string(),
        }
    }

    pub fn index(&self) -> String {
        if self.indices.is_empty() {
            return self.job.subjob.map_or("N/A".into(), |subjob| subjob.index.to_string());
        }
        let ranges =
            self.indices.chunk_by(|one, next| one.checked_add(1) == Some(*next)).map(|run| match run {
                [first, .., last] => format!("{first}-{last}"),
                _ => run[0].to_string(),
            });
        let limit = self.whole().array.as_ref().and_then(|array| array.limit);
        Vec::from_iter(ranges).join(",") + &limit.map_or(String::new(), |limit| format!("%{limit}"))
    }

    pub fn user(&self) -> String {
        self.context.users[&self.job.uid].clone()
    }

    pub fn group(&self) -> String {
        crate::sys::group_name(self.job.gid).unwrap_or_else(|| self.job.gid.to_string())
    }

    pub fn state_code(&self) -> String {
        let own = state(&self.job);
        STATES.iter().find(|(name, _)| *name == own).map_or("", |(_, code)| code).into()
    }

    /// Why the job waits or has failed, in one word.
    pub fn reason(&self) -> &'static str {
        match (state(&self.job), self.job.reason()) {
            ("PENDING", WaitReason::Resources) => "Resources",
            ("PENDING", WaitReason::Order | WaitReason::Scheduler | WaitReason::Output) => "Priority",
            ("PENDING", WaitReason::Nodes) => "ReqNodeNotAvail",
            ("PENDING", WaitReason::UserHold) => "JobHeldUser",
            ("PENDING", WaitReason::OperatorHold) => "JobHeldAdmin",
            ("PENDING", WaitReason::Dependency) => "Dependency",
            ("PENDING", WaitReason::BeginTime) => "BeginTime",
            ("PENDING", WaitReason::JobLimit) => "AssocMaxJobsLimit",
            ("PENDING", WaitReason::CoreLimit) => "AssocGrpCpuLimit",
            ("PENDING", WaitReason::ArrayLimit) => "JobArrayTaskLimit",
            ("FAILED", _) if self.job.exit_code.is_none() => "JobLaunchFailure",
            ("FAILED", _) => "NonZeroExitCode",
            ("TIMEOUT", _) => "TimeLimit",
            ("NODE_FAIL", _) => "NodeDown",
            ("OUT_OF_MEMORY", _) => "OutOfMemory",
            _ => "None",
        }
    }

    pub fn dependencies(&self) -> String {
        let text = |own: &batch::Dependency| {
            format!("{}:{}(unfulfilled)", own.condition().name(), values::id_text(own.target()))
        };
        or_null(&Vec::from_iter(self.whole().dependencies.iter().map(text)).join(","))
    }

    pub fn node_list(&self) -> String {
        launcher::hostlist::compress(&Vec::from_iter(
            self.job.slots.iter().map(|slot| self.context.table.name_of(slot.node)),
        ))
    }

    pub fn first_node(&self) -> String {
        self.job.slots.first().map_or("n/a".into(), |slot| self.context.table.name_of(slot.node))
    }

    /// The job's nodes; while it waits, the fewest that it could get.
    pub fn node_count(&self) -> u32 {
        let largest = || self.context.table.nodes.iter().map(|node| node.cpus).fold(1, u32::max);
        match self.job.slots.len() {
            0 if self.job.scatter => self.job.chunks.iter().map(|chunk| chunk.count).sum(),
            0 if self.job.cores() == 1 => 1,
            0 => self.job.cores().div_ceil(largest()),
            count => count as u32,
        }
    }

    pub fn ended(&self) -> Option<u64> {
        self.job.state().is_final().then_some(self.job.updated)
    }

    /// When the job has ended, or must end.
    pub fn latest_end(&self) -> Option<u64> {
        self.ended().or_else(|| self.job.started?.checked_add(self.job.walltime?))
    }

    pub fn elapsed(&self) -> u64 {
        self.job.started.map_or(0, |start| self.ended().unwrap_or(self.context.now).saturating_sub(start))
    }

    pub fn time_limit(&self, text: impl Fn(u64) -> String) -> String {
        self.job.walltime.map_or("UNLIMITED".into(), text)
    }

    /// The script's exit code, and the signal with which the queue has ended it.
    pub fn exit_code(&self) -> String {
        match state(&self.job) {
            "CANCELLED" | "TIMEOUT" if self.job.started.is_some() => format!("0:{}", libc::SIGTERM),
            "OUT_OF_MEMORY" => "0:125".into(),
            "FAILED" | "NODE_FAIL" => format!("{}:0", self.job.exit_code.unwrap_or(1)),
            _ => format!("{}:0", self.job.exit_code.unwrap_or(0)),
        }
    }

    /// The request as "trackable resources".
    pub fn resources(&self) -> String {
        let mut text = format!("cpu={}", self.job.cores());
        text.extend(
            (self.job.memory() > 0).then(|| format!(",mem={}", values::size_text(self.job.memory()))),
        );
        text += &format!(",node={}", self.node_count());
        text.extend((self.job.gpus() > 0).then(|| format!(",gres/gpu={}", self.job.gpus())));
        text
    }

    pub fn options(&self) -> Option<SlurmOptions> {
        SlurmOptions::of(&self.payload.as_ref()?.env)
    }

    pub fn directory(&self) -> String {
        or_null(&String::from_utf8_lossy(self.payload.as_ref().map_or(&[], |own| &own.directory)))
    }

    /// The file of the script's standard error or output.
    pub fn output(&self, is_stderr: bool) -> String {
        let Some((options, payload)) = self.options().zip(self.payload.as_ref()) else { return or_null("") };
        let node = if self.job.slots.is_empty() { "%N".into() } else { self.first_node() };
        let writer =
            Writer { job: &self.job, user: &options.user, node: &node, node_index: 0, step: None, task: 0 };
        let pattern = if is_stderr && !payload.stderr.is_empty() { &payload.stderr } else { &payload.stdout };
        or_null(&writer.expand(pattern).to_string_lossy())
    }
}
