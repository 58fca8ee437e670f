//! Messages between `ssirun` and its job agents.
//!
//! [`AgentCommand`]s and [`AgentReport`]s use the agent's channel. [`OutputChunk`]s use its stdout, so that a flood of output
//! never delays them. A frame is a 32-bit little-endian length and a protobuf message;
//! a fence can exceed the 4 MiB of `base`'s frames.

pub mod relay;
mod requests;
pub mod saving;

pub use requests::{
    KeyValue, Lookup, Operation, Publish, PublishedValue, Reply, Request, ResultCode, Spawn, SpawnApp,
    Unpublish,
};

use crate::binding::Binding;
use bytes::{Buf, Bytes, BytesMut};
use prost::{Enumeration, Message, Oneof};

/// Bytes that all nodes together may contribute to one fence.
pub const FENCE_BYTES_MAX: usize = 1 << 30;

/// Which process management interfaces the ranks are offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum PmiMode {
    /// Both PMI-1 and PMIx; the PMIx server starts when a rank connects to it.
    Auto = 0,
    /// PMI-1 only.
    Pmi1 = 1,
    /// PMIx only.
    Pmix = 2,
    /// Neither PMI-1 nor PMIx.
    None = 3,
}

/// The launch plan of one world of a job: the ranks that `ssirun` starts, or those of one spawn. All its agents get the
/// same plan.
#[derive(Clone, PartialEq, Message)]
pub struct LaunchPlan {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(message, repeated, tag = "2")]
    pub nodes: Vec<PlanNode>,
    /// For each rank, its index into `nodes`.
    #[prost(uint32, repeated, tag = "3")]
    pub placement: Vec<u32>,
    #[prost(message, repeated, tag = "4")]
    pub apps: Vec<PlanApp>,
    #[prost(enumeration = "PmiMode", tag = "5")]
    pub mpi: i32,
    #[prost(message, optional, tag = "6")]
    pub binding: Option<Binding>,
    #[prost(bool, tag = "7")]
    pub report_bindings: bool,
    #[prost(bool, tag = "8")]
    pub dry_run: bool,
    #[prost(uint32, optional, tag = "9")]
    pub stdin_rank: Option<u32>,
    #[prost(bool, tag = "10")]
    pub stdin_to_all: bool,
    /// A rank's stdout and stderr are one pipe.
    #[prost(bool, tag = "11")]
    pub merged: bool,
    #[prost(fixed64, tag = "12")]
    pub ignored_signals: u64,
    #[prost(fixed64, tag = "13")]
    pub blocked_signals: u64,
    /// Seconds between SIGTERM and SIGKILL, if the batch job sets them.
    #[prost(uint64, optional, tag = "40")]
    pub kill_delay: Option<u64>,
    /// A command that adds the agent to the batch job, given the agent's host pid as its last argument.
    #[prost(string, repeated, tag = "14")]
    pub attach: Vec<String>,
    #[prost(bool, tag = "15")]
    pub report_host_pid: bool,
    /// Every rank's stdout is a terminal.
    #[prost(bool, tag = "16")]
    pub unbuffered: bool,
    /// The world's number within the job; 0 for the ranks that `ssirun` starts.
    #[prost(uint32, tag = "17")]
    pub world: u32,
    /// The job's other worlds.
    #[prost(message, repeated, tag = "18")]
    pub others: Vec<WorldSize>,
    /// `MPI_UNIVERSE_SIZE`. 0 from an older `ssirun`, which does not serve [`Request`]s.
    #[prost(uint32, tag = "19")]
    pub universe: u32,
    /// The first contents of a spawned world's PMI-1 key-value space, from [`Spawn::pairs`].
    #[prost(message, repeated, tag = "20")]
    pub pairs: Vec<KeyValue>,
    /// In a job of the cluster's own queue: the file on each node with the job's GPUs there; see [`crate::gpus::FILE`].
    #[prost(string, tag = "21")]
    pub gpu_file: String,
    /// The number of GPUs for each rank; 0 if each gets all.
    #[prost(uint32, tag = "22")]
    pub gpus_per_rank: u32,
    /// The ranks get the variables that torch.distributed reads.
    #[prost(bool, tag = "23")]
    pub for_torch: bool,
    /// Not sent: the agent fills it in from [`AgentCommand::MasterPort`].
    #[prost(uint32, optional, tag = "24")]
    pub master_port: Option<u32>,
    /// An agent that cannot join the cgroups of [`PlanNode::step_task`] fails, instead of warning.
    #[prost(bool, tag = "25")]
    pub requires_step: bool,
    /// Set for a job that can be saved.
    #[prost(message, optional, tag = "26")]
    pub container: Option<saving::ContainerPlan>,
    /// The job runs under PBS or Slurm, which may not have created its `TMPDIR` on the agent's node.
    #[prost(bool, tag = "27")]
    pub needs_tmpdir: bool,
    /// The ranks are the tasks of a [`crate::srun::Step`].
    #[prost(bool, tag = "28")]
    pub is_step: bool,
    /// An agent that cannot bind its ranks leaves them unbound.
    #[prost(bool, tag = "29")]
    pub is_binding_optional: bool,
    /// The launch is in a job of the queue that has Slurm's variables, so those must describe each rank.
    #[prost(bool, tag = "30")]
    pub is_of_sbatch: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct WorldSize {
    #[prost(uint32, tag = "1")]
    pub world: u32,
    #[prost(uint32, tag = "2")]
    pub ranks: u32,
}

/// A rank of one of the job's worlds.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct WorldRank {
    #[prost(uint32, tag = "1")]
    pub world: u32,
    #[prost(uint32, tag = "2")]
    pub rank: u32,
}

impl WorldRank {
    /// In place of a rank: the whole world.
    pub const ALL: u32 = u32::MAX;

    /// Packs the world and the rank into one number. For world 0 that is the rank, which is what older agents send.
    pub fn pack(self) -> u64 {
        u64::from(self.world) << 32 | u64::from(self.rank)
    }

    pub fn unpack(packed: u64) -> WorldRank {
        WorldRank { world: (packed >> 32) as u32, rank: packed as u32 }
    }
}

impl LaunchPlan {
    /// True if an agent of release 0.2 would start the ranks without what they were promised.
    pub fn needs_new_agent(&self) -> bool {
        self.gpus_per_rank > 0 || self.for_torch || self.requires_step
    }

    pub fn kill_grace(&self) -> std::time::Duration {
        self.kill_delay.map_or(crate::KILL_GRACE, std::time::Duration::from_secs)
    }

    /// The ranks of a node, ascending.
    pub fn ranks_of(&self, node: u32) -> Vec<u32> {
        (0..).zip(&self.placement).filter(|(_, at)| **at == node).map(|(rank, _)| rank).collect()
    }

    pub fn universe_size(&self) -> u32 {
        self.universe.max(self.placement.len() as u32)
    }

    /// The index of the program that `rank` runs.
    pub fn app_of(&self, rank: u32) -> usize {
        self.apps.partition_point(|app| app.first_rank <= rank) - 1
    }
}

/// One node of a [`LaunchPlan`].
#[derive(Clone, PartialEq, Message)]
pub struct PlanNode {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Logical indices of the hardware threads that the batch system allocated; empty: all.
    #[prost(uint32, repeated, tag = "2")]
    pub cpus: Vec<u32>,
    /// `NAME=VALUE` pairs that replace the programs' own on this node.
    #[prost(string, repeated, tag = "3")]
    pub env: Vec<String>,
    /// `OMP_NUM_THREADS` of the local ranks, repeated as needed; empty: the programs' own.
    #[prost(uint32, repeated, tag = "4")]
    pub threads: Vec<u32>,
    /// The host's pid of a task of a Slurm step, whose cgroups the agent joins.
    #[prost(uint32, optional, tag = "5")]
    pub step_task: Option<u32>,
    /// The pairs that replace those of the same names in `env` once the agent has joined.
    #[prost(string, repeated, tag = "6")]
    pub step_env: Vec<String>,
    /// How many of the job's GPUs the local ranks share, unless each has its own; 0: all.
    #[prost(uint32, tag = "7")]
    pub shared_gpus: u32,
}

/// One program of a [`LaunchPlan`], and the ranks that run it.
#[derive(Clone, PartialEq, Message)]
pub struct PlanApp {
    #[prost(uint32, tag = "1")]
    pub first_rank: u32,
    #[prost(uint32, tag = "2")]
    pub ranks: u32,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub argv: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub env: Vec<Bytes>,
    /// The program's working directory; if empty, the agent's.
    #[prost(bytes = "vec", tag = "5")]
    pub cwd: Vec<u8>,
}

/// A command from `ssirun` to an agent, sent after the [`LaunchPlan`].
#[derive(Clone, PartialEq, Oneof)]
pub enum AgentCommand {
    /// Forward this signal to the ranks.
    #[prost(int32, tag = "1")]
    Signal(i32),
    /// Send this signal to every descendant, and SIGKILL after the grace period.
    #[prost(int32, tag = "2")]
    Abort(i32),
    /// All ranks of the job, or of this spawned world, have ended: deliver the remaining output and exit.
    #[prost(message, tag = "3")]
    Finish(()),
    /// A fence is complete, with the data of all its nodes.
    #[prost(message, tag = "4")]
    Fence(Fence),
    #[prost(message, tag = "5")]
    ModexRequest(Modex),
    #[prost(message, tag = "6")]
    ModexReply(Modex),
    /// The reply to [`AgentReport::NameRequest`].
    #[prost(message, tag = "7")]
    NameReply(RankEvent),
    #[prost(message, tag = "8")]
    Reply(Reply),
    #[prost(message, tag = "9")]
    WorldStarted(WorldSize),
    #[prost(uint32, tag = "10")]
    WorldEnded(u32),
    /// The port of [`AgentReport::MasterPort`]. With [`LaunchPlan::for_torch`], no rank starts before it is known.
    #[prost(uint32, tag = "11")]
    MasterPort(u32),
    /// For the keeper, which passes `Pause` and `Continue` on.
    #[prost(message, tag = "12")]
    Step(saving::StepOrder),
}

#[derive(Clone, PartialEq, Message)]
pub struct AgentCommandFrame {
    #[prost(oneof = "AgentCommand", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub order: Option<AgentCommand>,
}

/// A message from an agent to `ssirun`.
#[derive(Clone, PartialEq, Oneof)]
pub enum AgentReport {
    /// A rank has exited; `code` is its wait status.
    #[prost(message, tag = "1")]
    Exited(RankEvent),
    /// The rank could not be started; `code` is the job's exit code.
    #[prost(message, tag = "2")]
    NotStarted(RankEvent),
    /// The first rank of this node has initialised PMI.
    #[prost(uint32, tag = "3")]
    Joined(u32),
    /// The rank called MPI_Abort.
    #[prost(message, tag = "4")]
    Aborted(RankEvent),
    /// The rank violated PMI-1.
    #[prost(message, tag = "5")]
    Broken(RankEvent),
    /// All local participants have entered a fence.
    #[prost(message, tag = "6")]
    Fence(Fence),
    #[prost(message, tag = "7")]
    ModexRequest(Modex),
    #[prost(message, tag = "8")]
    ModexReply(Modex),
    /// A PMI-1 line for the job's name service.
    #[prost(message, tag = "9")]
    NameRequest(RankEvent),
    /// `text` describes the rank's binding.
    #[prost(message, tag = "10")]
    Bound(RankEvent),
    #[prost(string, tag = "11")]
    Warning(String),
    /// The job cannot go on; `code` is its exit code.
    #[prost(message, tag = "12")]
    Failed(RankEvent),
    #[prost(uint32, tag = "13")]
    HostPid(u32),
    #[prost(message, tag = "14")]
    Request(Request),
    /// The free port that the agent of rank 0 has chosen for torch.
    #[prost(uint32, tag = "15")]
    MasterPort(u32),
    /// The agent has joined the cgroups of [`PlanNode::step_task`], or has warned. One of release 0.2 does neither.
    #[prost(message, tag = "16")]
    StepHandled(()),
    #[prost(message, tag = "17")]
    Step(saving::StepReply),
}

#[derive(Clone, PartialEq, Message)]
pub struct ReportFrame {
    #[prost(oneof = "AgentReport", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17")]
    pub report: Option<AgentReport>,
}

/// The details of an event that concerns one rank. Each message says what `code` and `text` mean.
#[derive(Clone, PartialEq, Message)]
pub struct RankEvent {
    #[prost(uint32, tag = "1")]
    pub rank: u32,
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    #[prost(uint32, tag = "3")]
    pub code: u32,
    #[prost(string, tag = "4")]
    pub text: String,
    #[prost(enumeration = "crate::pmi::RankPhase", tag = "5")]
    pub phase: i32,
}

/// The PMIx operation that a [`Fence`] stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum CollectiveKind {
    Fence = 0,
    Connect = 1,
    Disconnect = 2,
    GroupConstruct = 3,
    GroupDestruct = 4,
}

/// A barrier that also exchanges data: one agent's contribution, or the combined result.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Fence {
    #[prost(bool, tag = "1")]
    pub pmix: bool,
    /// The participants as packed [`WorldRank`]s, ascending; empty: all ranks of the agent's world.
    #[prost(uint64, repeated, tag = "2")]
    pub members: Vec<u64>,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    #[prost(enumeration = "CollectiveKind", tag = "4")]
    pub kind: i32,
    #[prost(string, tag = "5")]
    pub group: String,
    /// The id that `ssirun` has given a new group.
    #[prost(uint64, tag = "6")]
    pub context: u64,
}

impl Fence {
    /// The fence without its data, which is the same for all contributions to one fence.
    pub fn identity(&self) -> Fence {
        Fence { data: Bytes::new(), context: 0, ..self.clone() }
    }
}

/// PMIx's direct modex: one node fetches what a rank of another has put.
#[derive(Clone, PartialEq, Message)]
pub struct Modex {
    #[prost(uint32, tag = "1")]
    pub rank: u32,
    /// The agent that asks.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    #[prost(sint32, tag = "3")]
    pub status: i32,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
    /// The world of `rank`.
    #[prost(uint32, tag = "5")]
    pub world: u32,
}

impl Modex {
    /// PMIx's status for data that does not exist.
    pub const NOT_FOUND: i32 = -46;

    pub fn member(&self) -> WorldRank {
        WorldRank { world: self.world, rank: self.rank }
    }
}

/// A piece of a rank's output. One with neither data nor `end` means that the rank has paused within a line.
#[derive(Clone, PartialEq, Message)]
pub struct OutputChunk {
    #[prost(uint32, tag = "1")]
    pub rank: u32,
    #[prost(bool, tag = "2")]
    pub stderr: bool,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    #[prost(bool, tag = "4")]
    pub end: bool,
    /// Instead of all the above: the agent has paused for this attempt at a save.
    #[prost(uint64, optional, tag = "5")]
    pub pause: Option<u64>,
    /// A last warning, in place of data. The agent's exit waits for its output, but can overtake a report.
    #[prost(string, optional, tag = "6")]
    pub warning: Option<String>,
}

/// The frame of a message.
pub fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(4 + length);
    bytes.extend((length as u32).to_le_bytes());
    message.encode(&mut bytes).expect("a vector grows");
    bytes.into()
}

/// Splits a byte stream into frames.
#[derive(Debug, Default)]
pub struct Decoder(BytesMut);

impl Decoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The next message, once it has arrived whole.
    pub fn pop<M: Message + Default>(&mut self) -> Result<Option<M>, prost::DecodeError> {
        match self.0.first_chunk().map(|length| u32::from_le_bytes(*length) as usize) {
            Some(length) if self.0.len() - 4 >= length => {
                self.0.advance(4);
                M::decode(self.0.split_to(length).freeze()).map(Some)
            }
            _ => Ok(None),
        }
    }
}
