//! Messages of the job registry.

use loadlevel::PlacementDemand;
use prost::{Message, Oneof};

/// A running job.
#[derive(Clone, PartialEq, Message)]
pub struct JobInfo {
    /// The job's `SSI_JOB_ID`.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The job's owner. Filled in by `ssid`.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// The node on which the job's launcher runs. Filled in by `ssid`.
    #[prost(uint32, tag = "3")]
    pub home: u32,
    /// The job's number of ranks.
    #[prost(uint32, tag = "4")]
    pub ranks: u32,
    /// The job's ranks and cores on each node.
    #[prost(message, repeated, tag = "5")]
    pub shares: Vec<NodeShare>,
    /// The beginning of the job's command line.
    #[prost(string, tag = "6")]
    pub command: String,
    /// The id of the batch job that this job is a part of.
    #[prost(string, optional, tag = "7")]
    pub batch_job: Option<String>,
    /// When the job started, in seconds since 1970.
    #[prost(uint64, tag = "8")]
    pub started: u64,
    /// The job's ranks have been sent SIGSTOP.
    #[prost(bool, tag = "9")]
    pub stopped: bool,
    /// This job is the script of a batch job in the cluster's own queue.
    #[prost(bool, tag = "10")]
    pub is_batch_script: bool,
    /// Set if the job can be saved.
    #[prost(message, optional, tag = "11")]
    pub save_status: Option<SaveStatus>,
}

/// What a job with `--checkpoint` tells of its saves.
#[derive(Clone, PartialEq, Message)]
pub struct SaveStatus {
    /// The absolute path of its checkpoint directory.
    #[prost(bytes = "vec", tag = "1")]
    pub directory: Vec<u8>,
    /// How often it was saved before this run.
    #[prost(uint64, tag = "2")]
    pub saves: u64,
    /// The number of checks, failed saves and saves with `--continue` in this run.
    #[prost(uint64, tag = "3")]
    pub answers: u64,
    /// Why the last of those has failed.
    #[prost(string, optional, tag = "4")]
    pub obstacle: Option<String>,
}

/// A job's ranks and cores on one node.
#[derive(Clone, PartialEq, Message)]
pub struct NodeShare {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The number of cores that the job occupies on the node.
    #[prost(uint32, tag = "2")]
    pub cores: u32,
    /// The job's ranks on the node: `0-3,8`.
    #[prost(string, tag = "3")]
    pub ranks: String,
}

/// An action on a running job.
#[derive(Clone, Copy, PartialEq, Oneof)]
pub enum JobControl {
    /// Abort the job.
    #[prost(message, tag = "110")]
    Kill(()),
    /// Send this signal to the job's ranks.
    #[prost(int32, tag = "111")]
    Signal(i32),
}

/// The requests for a job with [`JobInfo::save_status`]. They are numbers that no signal has, so daemons of all
/// releases pass them on, and an older `ssirun` ignores them.
impl JobControl {
    /// Save the job, and end it.
    pub const SAVE: JobControl = JobControl::Signal(-1);
    /// The same; then requeue its batch job, if that is in the cluster's own queue.
    pub const SAVE_AND_REQUEUE: JobControl = JobControl::Signal(-2);
    /// Find out whether the job can be saved.
    pub const CHECK_SAVE: JobControl = JobControl::Signal(-3);
    /// Its batch job is being requeued: save the job, or else cancel it.
    pub const SAVE_OR_KILL: JobControl = JobControl::Signal(-4);
    /// Save a job with `--every`, and let it run on.
    #[doc(hidden)]
    pub const SAVE_AND_CONTINUE: JobControl = JobControl::Signal(-5);
}

/// Selects jobs, and optionally acts on them.
#[derive(Clone, PartialEq, Message)]
pub struct Query {
    /// Only the jobs of this user. `ssid` sets it for all but administrators.
    #[prost(uint32, optional, tag = "1")]
    pub uid: Option<u32>,
    /// Only the job with this id, or the jobs of the batch job with this id.
    #[prost(string, optional, tag = "2")]
    pub id: Option<String>,
    /// The action to apply to the selected jobs.
    #[prost(oneof = "JobControl", tags = "110, 111")]
    pub control: Option<JobControl>,
}

/// The result of a [`Query`].
#[derive(Clone, PartialEq, Message)]
pub struct JobListing {
    /// The jobs, oldest first.
    #[prost(message, repeated, tag = "1")]
    pub jobs: Vec<JobInfo>,
    /// Nodes whose jobs may be missing: they did not reply, or have too many for one message.
    #[prost(uint32, repeated, tag = "2")]
    pub incomplete: Vec<u32>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Operation {
    /// Place ranks, and reserve their cores for this connection.
    #[prost(message, tag = "1")]
    Place(PlacementDemand),
    /// Registers a running job. There is no direct reply; from now on the daemon sends a [`Reply`] for each
    /// [`JobControl`].
    #[prost(message, tag = "2")]
    Register(JobInfo),
    #[prost(message, tag = "3")]
    Query(Query),
    /// The caller's pid on the host, outside the node view (the node's pid namespace).
    #[prost(message, tag = "4")]
    HostPid(()),
    /// Reports a node's occupied cores to the coordinator. Sent only between daemons.
    #[prost(message, tag = "5")]
    Reserve(CoreReservation),
    /// Asks which cores a batch job's launches occupy. Its next launch on this node waits until this one is registered.
    #[prost(message, tag = "20")]
    TakeTurn(LaunchLockRequest),
    /// Takes or returns a batch job's turn among its nodes. Sent only between daemons, to the job's lowest node.
    #[prost(message, tag = "21")]
    Claim(TurnClaim),
    /// Moves the caller into the cgroups of the Slurm step that has the process with this pid on the host.
    #[prost(uint32, tag = "22")]
    JoinStep(u32),
}

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5, 20, 21, 22")]
    pub operation: Option<Operation>,
}

/// Asks for the lock that serializes the launches of one batch job.
#[derive(Clone, PartialEq, Message)]
pub struct LaunchLockRequest {
    #[prost(string, tag = "1")]
    pub batch_job: String,
    /// The nodes of the batch job's allocation.
    #[prost(uint32, repeated, tag = "2")]
    pub nodes: Vec<u32>,
    /// The launch that asks, if it runs already. Its own cores are left out.
    #[prost(uint64, optional, tag = "3")]
    pub launch: Option<u64>,
}

/// One attempt of a node to take a batch job's turn, or to return it.
#[derive(Clone, PartialEq, Message)]
pub struct TurnClaim {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(string, tag = "2")]
    pub batch_job: String,
    /// Tells the sender's claims apart.
    #[prost(uint64, tag = "3")]
    pub serial: u64,
    #[prost(bool, tag = "4")]
    pub returns: bool,
}

/// To the coordinator: all that the sender's jobs occupy, and perhaps more ranks to place.
#[derive(Clone, PartialEq, Message)]
pub struct CoreReservation {
    #[prost(btree_map = "uint32, uint64", tag = "1")]
    pub cores: std::collections::BTreeMap<u32, u64>,
    #[prost(message, optional, tag = "2")]
    pub demand: Option<PlacementDemand>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(oneof = "JobControl", tags = "110, 111")]
    pub control: Option<JobControl>,
    #[prost(uint32, repeated, tag = "112")]
    pub nodes: Vec<u32>,
    #[prost(message, optional, tag = "113")]
    pub listing: Option<JobListing>,
    #[prost(uint32, tag = "114")]
    pub pid: u32,
    /// The cores that the batch job's other launches occupy, by node.
    #[prost(btree_map = "uint32, uint64", tag = "130")]
    pub cores: std::collections::BTreeMap<u32, u64>,
    /// Another launch has the turn.
    #[prost(bool, tag = "131")]
    pub is_taken: bool,
}
