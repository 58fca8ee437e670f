//! A batch job. These messages are stored in the queue's log, so their tags never change.

mod slurm_options;

pub use slurm_options::SlurmOptions;

use crate::accounting::{EndCause, ResourcesUsed};
use crate::array::Array;
use prost::{Enumeration, Message};
use std::fmt;

/// The maximum encoded size of a [`Submission`]: script and environment together.
pub const SUBMISSION_BYTES_MAX: usize = 512 << 10;
/// The maximum length of a job's name, which must fit into a file name along with an output file's suffix.
pub const NAME_BYTES_MAX: usize = 230;
pub const CHUNKS_MAX: usize = 64;
pub const DEPENDENCIES_MAX: usize = 1_000;
/// The maximum length of an account, and of a chunk's list of classes.
pub const LABEL_BYTES_MAX: usize = 64;
/// The reason with which an external scheduler cancels a job at its time limit.
pub const TIME_LIMIT_MESSAGE: &str = "the job exceeded its time limit";

/// A job's number in the queue. It is shown as `7.ssi`, and read with or without the suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobNumber(pub u64);

impl fmt::Display for JobNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.ssi", self.0)
    }
}

impl std::str::FromStr for JobNumber {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<JobNumber, Self::Err> {
        text.strip_suffix(".ssi").unwrap_or(text).parse().map(JobNumber)
    }
}

/// Which part of a job an [`Id`] means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subscript {
    /// No subscript: `7.ssi`.
    None,
    /// `7[].ssi`: a whole array.
    All,
    /// `7[3].ssi`: one subjob.
    Index(u32),
}

/// A job, an array or a subjob as users write it, with or without the suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Id {
    /// The job's number; for a subjob, that of its array.
    pub number: JobNumber,
    /// The array subscript that follows the number in brackets.
    pub subscript: Subscript,
}

impl Id {
    /// The subjob's index.
    pub fn index(self) -> Option<u32> {
        if let Subscript::Index(index) = self.subscript { Some(index) } else { None }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subscript {
            Subscript::None => self.number.fmt(f),
            Subscript::All => write!(f, "{}[].ssi", self.number.0),
            Subscript::Index(index) => write!(f, "{}[{index}].ssi", self.number.0),
        }
    }
}

impl std::str::FromStr for Id {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Id, Self::Err> {
        // Toil passes an id on as qsub has printed it, with the newline.
        let text = text.trim_end();
        let text = text.strip_suffix("@ssi").unwrap_or(text);
        let bare = text.strip_suffix(".ssi").unwrap_or(text);
        let (number, subscript) = match bare.strip_suffix(']').and_then(|rest| rest.split_once('[')) {
            None => (bare, Subscript::None),
            Some((number, "")) => (number, Subscript::All),
            Some((number, index)) => (number, Subscript::Index(index.parse()?)),
        };
        Ok(Id { number: JobNumber(number.parse()?), subscript })
    }
}

/// The state that another job must reach for a dependency to be met.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum DependencyCondition {
    /// The awaited job has started.
    Started = 0,
    /// The other job has completed with exit code 0.
    Succeeded = 1,
    /// The other job has ended in any way but with exit code 0.
    NotSucceeded = 2,
    /// The awaited job has ended.
    Ended = 3,
}

impl DependencyCondition {
    pub(crate) const ALL: [DependencyCondition; 4] = [
        DependencyCondition::Started,
        DependencyCondition::Succeeded,
        DependencyCondition::NotSucceeded,
        DependencyCondition::Ended,
    ];

    /// The condition's name in `qsub -W depend`.
    pub fn name(self) -> &'static str {
        ["after", "afterok", "afternotok", "afterany"][self as usize]
    }
}

/// One job that another waits for.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Dependency {
    /// The state that the other job must reach; a [`DependencyCondition`].
    #[prost(enumeration = "DependencyCondition", tag = "1")]
    pub condition: i32,
    /// The number of the job or array that is waited for.
    #[prost(uint64, tag = "2")]
    pub job: u64,
    /// The subjob of that array, if only one is meant.
    #[prost(uint32, optional, tag = "3")]
    pub index: Option<u32>,
}

impl Dependency {
    /// The job that is waited for.
    pub fn target(&self) -> Id {
        Id { number: JobNumber(self.job), subscript: self.index.map_or(Subscript::None, Subscript::Index) }
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.condition().name(), self.target())
    }
}

/// Why a queued job has not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum WaitReason {
    /// The job is first in line, and waits for free cores and memory.
    Resources = 0,
    /// An earlier job is first in line.
    Order = 1,
    /// An external scheduler decides.
    Scheduler = 2,
    /// The job would not fit on the usable nodes even if they were idle.
    Nodes = 3,
    /// The job's owner has put it on hold.
    UserHold = 4,
    /// The operator has put the job on hold.
    OperatorHold = 5,
    /// One of [`Job::dependencies`] is not met yet.
    Dependency = 6,
    /// The job's earliest start time, [`Job::begin`], has not come.
    BeginTime = 7,
    /// The job's owner already runs as many jobs as allowed.
    JobLimit = 8,
    /// The job's owner would have more cores than allowed.
    CoreLimit = 9,
    /// The job's array already runs as many subjobs as allowed.
    ArrayLimit = 10,
    /// The array's first subjob has yet to truncate the output file that all its subjobs share.
    Output = 11,
}

impl WaitReason {
    /// True if no scheduler may start the job now.
    pub fn forbids_start(self) -> bool {
        !matches!(self, WaitReason::Resources | WaitReason::Order | WaitReason::Scheduler | WaitReason::Nodes)
    }
}

/// A subjob's place in its array.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct SubjobPosition {
    /// The array's number.
    #[prost(uint64, tag = "1")]
    pub array: u64,
    /// The subjob's `PBS_ARRAY_INDEX`.
    #[prost(uint32, tag = "2")]
    pub index: u32,
}

/// A job's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum State {
    /// The job waits for cores.
    Queued = 0,
    /// The job has started.
    Running = 1,
    /// The scheduler has stopped the job.
    Suspended = 2,
    /// The job is being killed.
    Cancelling = 3,
    /// The job's script has ended, with any exit code.
    Completed = 4,
    /// The job was removed or killed on request.
    Cancelled = 5,
    /// The job could not be started, or its node was lost.
    Failed = 6,
}

impl State {
    /// True in the states in which a job occupies nodes.
    pub fn is_active(self) -> bool {
        matches!(self, State::Running | State::Suspended | State::Cancelling)
    }

    /// True in the states that a job never leaves.
    pub fn is_final(self) -> bool {
        self != State::Queued && !self.is_active()
    }

    /// The state's name as commands print it.
    pub fn name(self) -> &'static str {
        ["queued", "running", "suspended", "cancelling", "completed", "cancelled", "failed"][self as usize]
    }
}

/// A resource request, as in PBS's `select`: `count` equal sets of cores, each within one node.
#[derive(Clone, PartialEq, Message)]
pub struct ResourceChunk {
    /// The number of sets of cores.
    #[prost(uint32, tag = "1")]
    pub count: u32,
    /// The number of cores in each set.
    #[prost(uint32, tag = "2")]
    pub cores: u32,
    /// The number of MPI ranks, and so of lines in the node file, for each set.
    #[prost(uint32, tag = "3")]
    pub ranks: u32,
    /// The node that all sets must be on, if the job names one.
    #[prost(uint32, optional, tag = "4")]
    pub node: Option<u32>,
}

/// The resources allocated to a job on one node.
#[derive(Clone, PartialEq, Message)]
pub struct NodeAllocation {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The number of cores allocated on the node.
    #[prost(uint32, tag = "2")]
    pub cores: u32,
    /// The number of MPI ranks on the node, and so of its lines in the node file.
    #[prost(uint32, tag = "3")]
    pub ranks: u32,
    /// The bytes of memory allocated on the node; 0 if the job asked for none.
    #[prost(uint64, tag = "4")]
    pub memory: u64,
    /// The OpenMP thread count of each rank on the node; empty unless the job has [`Job::chunk_threads`].
    #[prost(uint32, repeated, tag = "5")]
    pub threads: Vec<u32>,
    /// The number of GPUs allocated on the node.
    #[prost(uint32, tag = "6")]
    pub gpus: u32,
    /// Which of the node's cores the job has, counted from 0. The queue chooses them at the start.
    #[prost(uint32, repeated, tag = "7")]
    pub core_indices: Vec<u32>,
    /// Which of the node's GPUs the job has, counted from 0.
    #[prost(uint32, repeated, tag = "8")]
    pub gpu_indices: Vec<u32>,
    /// The node's incarnation at the start; 0 if unknown.
    #[prost(uint64, tag = "9")]
    pub incarnation: u64,
}

/// A signal that a job gets before its time limit.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct TimeWarning {
    /// The signal's number.
    #[prost(int32, tag = "1")]
    pub signal: i32,
    /// How long before the limit it is sent.
    #[prost(uint64, tag = "2")]
    pub seconds: u64,
    /// It goes to the script even while the job has ranks.
    #[prost(bool, tag = "3")]
    pub to_script: bool,
}

/// What listings and schedulers see of a job. Times are seconds since 1970.
#[derive(Clone, PartialEq, Message)]
pub struct Job {
    /// The job's number in the queue, as [`Job::id`] returns it.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The job's name, from `qsub -N`.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The submitter.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The submitter's group.
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    /// The cores that the job requests.
    #[prost(message, repeated, tag = "5")]
    pub chunks: Vec<ResourceChunk>,
    /// No two chunks may share a node.
    #[prost(bool, tag = "6")]
    pub scatter: bool,
    /// The job's time limit in seconds.
    #[prost(uint64, optional, tag = "7")]
    pub walltime: Option<u64>,
    /// The job's lifecycle state; a [`State`].
    #[prost(enumeration = "State", tag = "8")]
    pub state: i32,
    /// The resources allocated on each node. The script runs on the first node.
    #[prost(message, repeated, tag = "9")]
    pub slots: Vec<NodeAllocation>,
    /// The incarnation of the first node; only that incarnation may start the script.
    #[prost(uint64, tag = "10")]
    pub incarnation: u64,
    /// When the job was submitted.
    #[prost(uint64, tag = "11")]
    pub submitted: u64,
    /// When the job was started.
    #[prost(uint64, optional, tag = "12")]
    pub started: Option<u64>,
    /// When the job's state last changed.
    #[prost(uint64, tag = "13")]
    pub updated: u64,
    /// The script's exit code.
    #[prost(uint32, optional, tag = "14")]
    pub exit_code: Option<u32>,
    /// Why the job ended, unless its script exited by itself.
    #[prost(string, tag = "15")]
    pub message: String,
    /// An external scheduler started the job. In a detailed listing of a running job, it is set only if that scheduler
    /// must also enforce the time limit, because an older release runs the script.
    #[prost(bool, tag = "16")]
    pub external: bool,
    /// Set if the job is an array. It then has no slots, and its subjobs have the numbers that follow its own.
    #[prost(message, optional, tag = "17")]
    pub array: Option<Array>,
    /// Set if the job is a subjob of an array.
    #[prost(message, optional, tag = "18")]
    pub subjob: Option<SubjobPosition>,
    /// The dependencies that are not met yet.
    #[prost(message, repeated, tag = "19")]
    pub dependencies: Vec<Dependency>,
    /// The job's owner has put it on hold.
    #[prost(bool, tag = "20")]
    pub user_hold: bool,
    /// The operator has put the job on hold, which its owner cannot release.
    #[prost(bool, tag = "21")]
    pub operator_hold: bool,
    /// The job does not start before this time.
    #[prost(uint64, optional, tag = "22")]
    pub begin: Option<u64>,
    /// The bytes of memory per set of cores, indexed like `chunks`; empty if the job asks for no memory.
    #[prost(uint64, repeated, tag = "23")]
    pub chunk_memory: Vec<u64>,
    /// The job shares its nodes with no other job.
    #[prost(bool, tag = "24")]
    pub exclusive: bool,
    /// All chunks must be on one node.
    #[prost(bool, tag = "25")]
    pub pack: bool,
    /// Why a queued job has not started: a [`WaitReason`]. Set only in listings.
    #[prost(enumeration = "WaitReason", optional, tag = "26")]
    pub reason: Option<i32>,
    /// The `ompthreads` of each chunk, indexed like `chunks`; empty unless the chunks differ in it.
    #[prost(uint32, repeated, tag = "27")]
    pub chunk_threads: Vec<u32>,
    /// This subjob must truncate its array's shared output file, and has not yet reported doing so.
    #[prost(bool, tag = "28")]
    pub truncates: bool,
    /// The time between two checkpoints, in milliseconds. Such a job is queued again if its node is lost.
    #[prost(uint64, optional, tag = "29")]
    pub checkpoint_ms: Option<u64>,
    /// The GPUs per set of cores, indexed like `chunks`; empty if the job asks for none.
    #[prost(uint32, repeated, tag = "30")]
    pub chunk_gpus: Vec<u32>,
    /// The classes that each chunk's nodes must have, separated by commas; empty if the job names none.
    #[prost(string, repeated, tag = "31")]
    pub chunk_classes: Vec<String>,
    /// The account of `qsub -A`.
    #[prost(string, tag = "32")]
    pub account: String,
    /// `qsub -r y`: the script may be run again from its beginning.
    #[prost(bool, tag = "33")]
    pub rerunnable: bool,
    /// How often the job has been given nodes. It stays 0 until all nodes have been upgraded to protocol version 2.
    #[prost(uint32, tag = "34")]
    pub runs: u32,
    /// How many of the earlier runs may have started the script.
    #[prost(uint32, tag = "35")]
    pub restarts: u32,
    /// The job is being killed in order to be queued again.
    #[prost(bool, tag = "36")]
    pub requeues: bool,
    /// When the job was last queued again.
    #[prost(uint64, optional, tag = "37")]
    pub requeued: Option<u64>,
    /// The signal before the time limit.
    #[prost(message, optional, tag = "38")]
    pub warning: Option<TimeWarning>,
    /// `qsub -I`: the job runs its submitter's shell.
    #[prost(bool, tag = "39")]
    pub interactive: bool,
    /// What the last run has used. For a job that is running, it is set only in detailed listings.
    #[prost(message, optional, tag = "40")]
    pub used: Option<ResourcesUsed>,
    /// Why the job has ended or is being killed; an [`EndCause`].
    #[prost(enumeration = "EndCause", optional, tag = "41")]
    pub cause: Option<i32>,
    /// When a queued job is expected to start. Set only in detailed listings.
    #[prost(uint64, optional, tag = "42")]
    pub estimated_start: Option<u64>,
    /// `qsub -r n` was given, so not even `ssirun --checkpoint` requeues the job.
    #[prost(bool, tag = "43")]
    pub forbids_rerun: bool,
}

impl Job {
    /// The job's number in the queue.
    pub fn id(&self) -> JobNumber {
        JobNumber(self.number)
    }

    /// True if the job returns to the queue once its launches with `--checkpoint` are saved.
    pub fn may_requeue_when_saved(&self) -> bool {
        !self.forbids_rerun && !self.interactive
    }

    /// The job's id as users see it, which differs from [`Job::id`] for arrays and subjobs.
    pub fn full_id(&self) -> Id {
        match (self.subjob, &self.array) {
            (Some(subjob), _) => {
                Id { number: JobNumber(subjob.array), subscript: Subscript::Index(subjob.index) }
            }
            (None, Some(_)) => Id { number: self.id(), subscript: Subscript::All },
            (None, None) => Id { number: self.id(), subscript: Subscript::None },
        }
    }

    /// The job numbers of an array's subjobs.
    pub fn subjobs(&self) -> std::ops::Range<u64> {
        self.number + 1..self.number + 1 + self.array.as_ref().map_or(0, Array::count)
    }

    /// The number of the subjob with this index.
    pub fn subjob_number(&self, index: u32) -> Option<JobNumber> {
        let position = self.array.as_ref()?.indices().position(|own| own == index)?;
        Some(JobNumber(self.number + 1 + position as u64))
    }

    /// True if the job's script has exited by itself with code 0.
    pub fn has_succeeded(&self) -> bool {
        self.state() == State::Completed && self.exit_code == Some(0)
    }

    /// Why the job has not started, as a message for the user.
    pub fn reason_text(&self) -> Option<String> {
        Some(match self.reason.map(|_| self.reason())? {
            WaitReason::Resources if self.gpus() > 0 => "waiting for free cores, memory or GPUs".into(),
            WaitReason::Resources => "waiting for free cores or memory".into(),
            WaitReason::Order => "waiting behind earlier jobs".into(),
            WaitReason::Scheduler => "waiting for Maui".into(),
            WaitReason::Nodes => "nodes that it needs are down, drained or removed".into(),
            WaitReason::UserHold => "held by its owner".into(),
            WaitReason::OperatorHold => "held by the operator".into(),
            WaitReason::Dependency => match self.dependencies.first() {
                Some(first) => format!("waiting for the dependency {first}"),
                None => "waiting for a dependency of its array".into(),
            },
            WaitReason::BeginTime => {
                format!("waiting until {}", crate::clock::format(self.begin.unwrap_or(0)))
            }
            WaitReason::JobLimit => "at the user's limit of running jobs".into(),
            WaitReason::CoreLimit => "it would exceed the user's limit of cores".into(),
            WaitReason::ArrayLimit => "at the array's limit of running subjobs".into(),
            WaitReason::Output => "waiting for the first subjob to open the output file".into(),
        })
    }

    /// The total bytes of memory that the job requests.
    pub fn memory(&self) -> u64 {
        let sizes = self.chunks.iter().zip(&self.chunk_memory);
        sizes.map(|(chunk, bytes)| bytes.saturating_mul(chunk.count.into())).fold(0, u64::saturating_add)
    }

    /// True if the job requests memory for every chunk, so that it can be limited.
    pub(crate) fn states_all_memory(&self) -> bool {
        self.chunk_memory.len() == self.chunks.len() && !self.chunk_memory.contains(&0)
    }

    /// The total number of GPUs that the job requests.
    pub fn gpus(&self) -> u32 {
        let counts = self.chunks.iter().zip(&self.chunk_gpus);
        counts.map(|(chunk, gpus)| gpus.saturating_mul(chunk.count)).fold(0, u32::saturating_add)
    }

    /// Takes over all of `other` that decides where it may run, and from when.
    pub(crate) fn copy_placement(&mut self, other: &Job) {
        self.chunks.clone_from(&other.chunks);
        self.chunk_memory.clone_from(&other.chunk_memory);
        self.chunk_threads.clone_from(&other.chunk_threads);
        self.chunk_gpus.clone_from(&other.chunk_gpus);
        self.chunk_classes.clone_from(&other.chunk_classes);
        (self.scatter, self.pack, self.exclusive) = (other.scatter, other.pack, other.exclusive);
        self.begin = other.begin;
    }

    /// Bytes that are equal for two jobs if the same nodes suit them.
    pub(crate) fn placement_key(&self) -> Vec<u8> {
        let mut request = Job::default();
        request.copy_placement(self);
        Job { begin: None, ..request }.encode_to_vec()
    }

    fn total(&self, each: fn(&ResourceChunk) -> u32) -> u32 {
        self.chunks.iter().map(|chunk| chunk.count.saturating_mul(each(chunk))).fold(0, u32::saturating_add)
    }

    /// The total number of cores that the job requests.
    pub fn cores(&self) -> u32 {
        self.total(|chunk| chunk.cores)
    }

    /// The job's total number of MPI ranks, and so of lines in its node file.
    pub fn ranks(&self) -> u32 {
        self.total(|chunk| chunk.ranks)
    }
}

/// A job's private part, such as its script and environment. Only the nodes that run the job see it.
#[derive(Clone, PartialEq, Message)]
pub struct JobPayload {
    /// The script as it was at submission.
    #[prost(bytes = "vec", tag = "1")]
    pub script: Vec<u8>,
    /// The environment, as `NAME=value` entries; a later entry wins.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub env: Vec<Vec<u8>>,
    /// The absolute path for stdout; a directory if it ends with a slash. Empty: joined with stderr.
    #[prost(bytes = "vec", tag = "3")]
    pub stdout: Vec<u8>,
    /// The path for stderr, in the same form as `stdout`.
    #[prost(bytes = "vec", tag = "4")]
    pub stderr: Vec<u8>,
    /// The submitter's umask.
    #[prost(uint32, tag = "5")]
    pub umask: u32,
    /// The submitter's supplementary groups.
    #[prost(uint32, repeated, tag = "6")]
    pub groups: Vec<u32>,
    /// `-S`: the interpreter of a script that names none.
    #[prost(bytes = "vec", tag = "7")]
    pub shell: Vec<u8>,
    /// `-d`: the absolute path of the directory to start in, if not the home directory.
    #[prost(bytes = "vec", tag = "8")]
    pub directory: Vec<u8>,
    /// `-W group_list`: which of the submitter's groups becomes the job's primary group.
    #[prost(uint32, optional, tag = "9")]
    pub group: Option<u32>,
}

/// A job as submitted: its public part and its script. `ssid` fills in the submitter's credentials.
#[derive(Clone, PartialEq, Message)]
pub struct Submission {
    /// The part of the job that listings and schedulers see.
    #[prost(message, required, tag = "1")]
    pub job: Job,
    /// The script and its environment; empty once the job has ended.
    #[prost(message, required, tag = "2")]
    pub payload: JobPayload,
}

impl Submission {
    /// The lowest version of the protocol that does not misread this submission. An older one only drops the account.
    pub(crate) fn required_version(&self) -> u32 {
        if SlurmOptions::of(&self.payload.env).is_some() {
            return 3;
        }
        let job = &self.job;
        let has_chunk_options = !job.chunk_gpus.is_empty() || !job.chunk_classes.is_empty();
        if has_chunk_options || job.rerunnable || job.warning.is_some() || job.interactive {
            return 2;
        }
        self.is_extended().into()
    }

    /// True if a node with version 0 of the protocol would misread this submission.
    fn is_extended(&self) -> bool {
        let Submission { job, payload } = self;
        job.array.is_some()
            || job.subjob.is_some()
            || !job.dependencies.is_empty()
            || job.user_hold
            || job.begin.is_some()
            || !job.chunk_memory.is_empty()
            || !job.chunk_threads.is_empty()
            || job.exclusive
            || job.pack
            || job.checkpoint_ms.is_some()
            || payload.group.is_some()
            || !payload.shell.is_empty()
            || !payload.directory.is_empty()
    }
}
