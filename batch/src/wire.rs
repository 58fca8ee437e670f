//! Requests to the batch queue. A request that changes the queue is stored unchanged in the Raft log, so the protobuf tags never change.
//!
//! The [`service::Group`] has its own fields in the same messages: 10, 11, 13, 23 and 100 of a request, and 100, 113, 114 and those
//! from 200 of a reply.

use crate::accounting::{DailyUsage, EndCause, ResourcesUsed, RunRecord, UsageQuery};
use crate::job::{Job, NodeAllocation, Submission};
use crate::settings::{Settings, SettingsChange};
use prost::{Message, Oneof};

/// This node's protocol version. Version 0 has the operations up to `Wake`, and drops the fields that it does not know.
/// Version 1 has those with tags below 40, and version 2 those below 50.
pub const VERSION: u32 = 3;
/// The version to which the leader raises a queue by itself. It goes higher only for a request that needs it, so that
/// the voters of a cluster that does not use Slurm's commands can return to release 0.4.
pub const BASIC_VERSION: u32 = 2;

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(
        oneof = "Operation",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 12, 14, 15, 16, 17, 18, 30, 31, 32, 33, 34, 35, 36, 37, 38, 40, 41, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51"
    )]
    pub operation: Option<Operation>,
    /// The number of the job concerned; for a listing, the number to start from.
    #[prost(uint64, tag = "20")]
    pub job: u64,
    /// Restricts the request to this user's jobs. `ssid` sets this field and the following ones.
    #[prost(uint32, optional, tag = "21")]
    pub uid: Option<u32>,
    #[prost(uint64, tag = "22")]
    pub time: u64,
    /// The sender's [`VERSION`].
    #[prost(uint32, tag = "24")]
    pub version: u32,
    /// A listing leaves out the jobs that have ended.
    #[prost(bool, tag = "25")]
    pub without_ended: bool,
    /// A listing leaves out subjobs.
    #[prost(bool, tag = "26")]
    pub without_subjobs: bool,
    /// A listing has start estimates, and what the running jobs have used.
    #[prost(bool, tag = "27")]
    pub with_details: bool,
    /// It comes with a read, so that an older leader ignores it.
    #[prost(message, optional, tag = "28")]
    pub maui: Option<MauiNews>,
}

/// For how many jobs the leader learns why they are withheld from Maui, or why their start was refused.
pub const MAUI_NOTES_MAX: usize = 1_000;

/// Maui has polled, or has tried in vain to start the request's job.
#[derive(Clone, PartialEq, Message)]
pub struct MauiNews {
    /// For a start: why it was refused.
    #[prost(string, optional, tag = "1")]
    pub refusal: Option<String>,
    /// For a poll: the [`crate::WaitReason`] of jobs that were not offered, although no hold or limit stops each alone.
    #[prost(btree_map = "uint64, int32", tag = "2")]
    pub withheld: std::collections::BTreeMap<u64, i32>,
}

impl Request {
    pub fn new(job: u64, operation: Operation) -> Request {
        Request { job, operation: Some(operation), ..Request::default() }
    }
}

/// The log entry for a recovered replica that may lack the latest changes. It holds the waiting jobs, which may have run or been
/// cancelled since, and skips the job numbers that may have been used.
pub fn recovery_command() -> bytes::Bytes {
    Request { time: crate::now(), version: VERSION, ..Request::new(0, Operation::Recovered(())) }
        .encode_to_vec()
        .into()
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Operation {
    #[prost(message, tag = "1")]
    Submit(Box<Submission>),
    #[prost(message, tag = "2")]
    Start(JobStart),
    /// Cancels the job, for the given reason.
    #[prost(string, tag = "3")]
    Cancel(String),
    #[prost(bool, tag = "4")]
    SetSuspended(bool),
    #[prost(message, tag = "5")]
    Finish(JobExit),
    /// Whether an external scheduler starts the jobs.
    #[prost(bool, tag = "6")]
    SetExternal(bool),
    /// Lists at most this many jobs.
    #[prost(uint32, tag = "7")]
    List(u32),
    /// Lists the active jobs on the node with this id.
    #[prost(uint32, tag = "8")]
    ActiveOn(u32),
    #[prost(message, tag = "9")]
    Fetch(()),
    /// To any node: wakes its executor, because the node has jobs to look after.
    #[prost(message, tag = "12")]
    Wake(()),
    /// A `Submit` with newer options. It has its own tag so that a node with protocol version 0 refuses it instead of dropping them.
    #[prost(message, tag = "14")]
    SubmitExtended(Box<Submission>),
    #[prost(bool, tag = "15")]
    SetHeld(bool),
    #[prost(message, tag = "16")]
    Configure(SettingsChange),
    /// Puts a checkpointed job back in the queue, because the incarnation of its first node with this number was lost.
    /// Version 2 has [`JobExit::requeues`] instead.
    #[prost(uint64, tag = "36")]
    Requeue(u64),
    /// See [`recovery_command`].
    #[prost(message, tag = "38")]
    Recovered(()),
    /// Records that all voters support this protocol version.
    #[prost(uint32, tag = "17")]
    Upgrade(u32),
    /// The subjob has truncated its array's shared output file; see [`Job::truncates`].
    #[prost(message, tag = "18")]
    Truncated(()),
    #[prost(message, tag = "30")]
    Settings(()),
    /// Asks which resources the jobs of all users occupy.
    #[prost(message, tag = "31")]
    Usage(()),
    /// Asks which of these job marks belong to jobs that have ended.
    #[prost(message, tag = "32")]
    Ended(JobMarks),
    /// To a job's other nodes, before its script starts: create its files.
    #[prost(message, tag = "33")]
    Prepare(Box<JobAssignment>),
    /// To a job's nodes, once its script has ended: kill the processes with these marks.
    #[prost(message, tag = "34")]
    Kill(JobMarks),
    /// To any node: jobs have ended, so kill their leftover processes.
    #[prost(message, tag = "35")]
    Sweep(()),
    /// To any node: refused if its spool, or this directory for TMPDIRs, has no room for a job. From a client:
    /// asks all usable nodes that.
    #[prost(string, tag = "37")]
    CheckRoom(String),
    /// A `Submit` that a node with protocol version 1 must refuse.
    #[prost(message, tag = "40")]
    SubmitVersion2(Box<Submission>),
    /// A `Configure` that a node with protocol version 1 must refuse.
    #[prost(message, tag = "41")]
    ConfigureVersion2(SettingsChange),
    #[prost(message, tag = "42")]
    Rerun(Rerun),
    /// Gives the job the name, account, limits and resource requests of this one.
    #[prost(message, tag = "43")]
    Alter(Box<Job>),
    /// Asks for accounting records.
    #[prost(message, tag = "44")]
    Records(UsageQuery),
    /// Asks for the daily sums of the accounting records.
    #[prost(message, tag = "45")]
    Sums(UsageQuery),
    /// To a job's nodes, once its script has ended: kill what this run has left, run the epilogue, and report its usage.
    #[prost(message, tag = "46")]
    Release(RunId),
    /// To any node: report what its jobs have used so far.
    #[prost(message, tag = "47")]
    Measure(()),
    /// To the submitter's own node: once the interactive job runs, make the caller's tasks a part of it.
    #[prost(message, tag = "48")]
    Enter(()),
    /// To an interactive job's first node: reply with the environment of this run, if it has started.
    #[prost(message, tag = "49")]
    Environment(RunId),
    /// A `Submit` that a node with protocol version 2 must refuse.
    #[prost(message, tag = "50")]
    SubmitVersion3(Box<Submission>),
    /// To a job's first node: reply with the job, and the number of its next step.
    #[prost(message, tag = "51")]
    NextStep(StepRequest),
}

impl Operation {
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Operation::List(_)
                | Operation::ActiveOn(_)
                | Operation::Fetch(())
                | Operation::Settings(())
                | Operation::Usage(())
                | Operation::Ended(_)
                | Operation::Records(_)
                | Operation::Sums(_)
        )
    }

    /// True if the receiving node handles this operation itself, instead of the leader.
    pub fn is_for_node(&self) -> bool {
        matches!(
            self,
            Operation::Wake(())
                | Operation::Sweep(())
                | Operation::Kill(_)
                | Operation::Prepare(_)
                | Operation::CheckRoom(_)
                | Operation::Release(_)
                | Operation::Measure(())
                | Operation::Environment(_)
                | Operation::NextStep(_)
        )
    }

    /// The submission, in any of its forms.
    pub fn submission_mut(&mut self) -> Option<&mut Submission> {
        match self {
            Operation::Submit(submission)
            | Operation::SubmitExtended(submission)
            | Operation::SubmitVersion2(submission)
            | Operation::SubmitVersion3(submission) => Some(submission),
            _ => None,
        }
    }

    /// The lowest protocol version that supports this operation.
    pub fn required_version(&self) -> u32 {
        match self {
            Operation::Submit(submission) => submission.required_version(),
            Operation::SubmitExtended(submission) => submission.required_version().max(1),
            Operation::Configure(change) => change.required_version(),
            Operation::SubmitVersion3(_) | Operation::NextStep(_) => 3,
            Operation::Alter(job) if job.subjob.is_some() && job.rerunnable && job.state().is_active() => 3,
            Operation::SubmitVersion2(submission) => submission.required_version().max(2),
            Operation::ConfigureVersion2(_)
            | Operation::Rerun(_)
            | Operation::Alter(_)
            | Operation::Records(_)
            | Operation::Sums(_)
            | Operation::Enter(()) => 2,
            Operation::SetHeld(_)
            | Operation::Requeue(_)
            | Operation::Recovered(())
            | Operation::Upgrade(_)
            | Operation::Truncated(())
            | Operation::Settings(())
            | Operation::Usage(())
            | Operation::Ended(_) => 1,
            _ => 0,
        }
    }
}

/// Tells the runs of one job apart. Before protocol version 2, only the incarnation of the first node does.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RunId {
    #[prost(uint32, tag = "1")]
    pub run: u32,
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
}

impl RunId {
    pub fn of(job: &Job) -> RunId {
        RunId { run: job.runs, incarnation: job.incarnation }
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct StepRequest {
    /// The job's first node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The caller, who must own the job. `ssid` sets it.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
}

/// Has a running job killed and queued again.
#[derive(Clone, PartialEq, Message)]
pub struct Rerun {
    #[prost(string, tag = "1")]
    pub reason: String,
    #[prost(enumeration = "EndCause", tag = "2")]
    pub cause: i32,
    /// The request is for this run only.
    #[prost(uint32, optional, tag = "3")]
    pub run: Option<u32>,
    /// The job is then held, as by [`Operation::SetHeld`].
    #[prost(bool, tag = "4")]
    pub holds: bool,
    /// The job's launches have been saved, so it is requeued unless it has [`Job::forbids_rerun`].
    #[prost(bool, tag = "5")]
    pub is_saved: bool,
}

/// A list of job marks, the ids by which a job's processes are found; see [`crate::mark`].
#[derive(Clone, PartialEq, Message)]
pub struct JobMarks {
    #[prost(fixed64, repeated, tag = "1")]
    pub marks: Vec<u64>,
}

/// All that a node needs to run a job.
#[derive(Clone, PartialEq, Message)]
pub struct JobAssignment {
    #[prost(message, required, tag = "1")]
    pub submission: Submission,
    /// The job's [`crate::mark`]; `None` if the leader has protocol version 0.
    #[prost(fixed64, optional, tag = "2")]
    pub mark: Option<u64>,
    #[prost(string, tag = "3")]
    pub tmpdir: String,
    /// The memory limit in bytes of the script's launch on each node, for a job whose own cgroups do not limit it; 0 for none.
    #[prost(uint64, tag = "4")]
    pub memory_limit: u64,
    /// True if the job's mark is one of the runner's supplementary groups.
    #[prost(bool, tag = "5")]
    pub has_mark_group: bool,
    /// The queue's settings when the job started.
    #[prost(message, optional, tag = "6")]
    pub settings: Option<Settings>,
    /// The job's cgroups limit its memory on all its nodes.
    #[prost(bool, tag = "7")]
    pub is_memory_limited: bool,
    /// The `NAME=VALUE` pairs that show the script its GPUs.
    #[prost(string, repeated, tag = "8")]
    pub gpu_variables: Vec<String>,
}

impl JobAssignment {
    /// The job's mark, if the runner must store it in RLIMIT_RTTIME.
    pub fn limit_mark(&self) -> Option<u64> {
        self.mark.filter(|_| !self.has_mark_group)
    }
}

/// What the queue's jobs occupy on one node.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct NodeUsage {
    /// The number of jobs on the node.
    #[prost(uint32, tag = "1")]
    pub jobs: u32,
    /// The number of cores allocated to those jobs.
    #[prost(uint32, tag = "2")]
    pub cores: u32,
    /// The bytes of memory that the node's jobs have requested.
    #[prost(uint64, tag = "3")]
    pub memory: u64,
    /// True if a job has the node exclusively.
    #[prost(bool, tag = "4")]
    pub exclusive: bool,
    /// The number of GPUs allocated to the node's jobs.
    #[prost(uint32, tag = "5")]
    pub gpus: u32,
}

/// The resources with which a scheduler starts a job.
#[derive(Clone, PartialEq, Message)]
pub struct JobStart {
    #[prost(message, repeated, tag = "1")]
    pub slots: Vec<NodeAllocation>,
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    #[prost(bool, tag = "3")]
    pub external: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct JobExit {
    #[prost(uint32, optional, tag = "1")]
    pub exit_code: Option<u32>,
    #[prost(string, tag = "2")]
    pub message: String,
    /// The run that has ended.
    #[prost(uint32, optional, tag = "3")]
    pub run: Option<u32>,
    #[prost(message, optional, tag = "4")]
    pub used: Option<ResourcesUsed>,
    #[prost(enumeration = "EndCause", tag = "5")]
    pub cause: i32,
    /// The job goes back into the queue, unless it is being cancelled.
    #[prost(bool, tag = "6")]
    pub requeues: bool,
    /// The script had ended before any request to run the job again.
    #[prost(bool, tag = "7")]
    pub is_settled: bool,
    /// The run has ended before its script was started.
    #[prost(bool, tag = "8")]
    pub is_unstarted: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(string, tag = "1")]
    pub error: String,
    /// The job that was changed.
    #[prost(uint64, tag = "110")]
    pub job: u64,
    #[prost(message, repeated, tag = "111")]
    pub jobs: Vec<Job>,
    #[prost(message, optional, tag = "112")]
    pub submission: Option<Submission>,
    /// The [`VERSION`] of the node that replies.
    #[prost(uint32, tag = "115")]
    pub version: u32,
    #[prost(message, optional, tag = "116")]
    pub settings: Option<Settings>,
    #[prost(btree_map = "uint32, message", tag = "117")]
    pub usage: std::collections::BTreeMap<u32, NodeUsage>,
    /// For `Fetch`, the job's mark; for `Ended`, the marks of the jobs that have ended.
    #[prost(fixed64, repeated, tag = "118")]
    pub marks: Vec<u64>,
    #[prost(message, repeated, tag = "119")]
    pub records: Vec<RunRecord>,
    #[prost(message, repeated, tag = "120")]
    pub sums: Vec<DailyUsage>,
    /// The query for the next part of the records or sums, if there is one.
    #[prost(message, optional, tag = "121")]
    pub next_query: Option<UsageQuery>,
    /// What jobs have used on the replying node, by job number.
    #[prost(btree_map = "uint64, message", tag = "122")]
    pub used: std::collections::BTreeMap<u64, ResourcesUsed>,
    /// The `Prepare` or `Release` goes on, so the caller must ask again.
    #[prost(bool, tag = "123")]
    pub is_pending: bool,
    /// For `Prepare`: the job's cgroups on that node can limit its memory.
    #[prost(bool, tag = "124")]
    pub limits_memory: bool,
    /// For `Prepare`: the error is that of the prologue.
    #[prost(bool, tag = "125")]
    pub has_prologue_failed: bool,
    /// For `Release`: that node kills its processes because it stops or fails.
    #[prost(bool, tag = "126")]
    pub is_node_ending: bool,
    /// For `Enter` and `Environment`: the running job, with the environment of its shell in the payload.
    #[prost(message, optional, boxed, tag = "127")]
    pub assignment: Option<Box<JobAssignment>>,
    /// For `Measure`: the jobs whose killed processes on that node have not exited.
    #[prost(uint64, repeated, tag = "128")]
    pub lingering: Vec<u64>,
    /// For `Measure`: the jobs whose time limit that node enforces, if it runs their script.
    #[prost(uint64, repeated, tag = "129")]
    pub timed: Vec<u64>,
    /// For a client's `CheckRoom`: the nodes that have no room for a job.
    #[prost(uint32, repeated, tag = "130")]
    pub full_nodes: Vec<u32>,
    /// For `NextStep`: the step's number, from 0 in each run.
    #[prost(uint64, tag = "131")]
    pub step: u64,
}

impl Reply {
    pub fn refusal(why: impl ToString) -> Reply {
        Reply { error: why.to_string(), ..Reply::default() }
    }
}

/// The refusal of an extended operation.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} runs an older release or does not reply; this command or option of the queue works once all nodes are upgraded"
)]
pub struct NotUpgraded(pub String);
