//! The steps of a move. The driver in the source's `ssid` sends each to a mover, through the `ssi-init` of the mover's node.

use super::loans::Loan;
use super::process_image::{FileId, Image, MachineFeatures, Mapping};
use super::ranges::Range;
use crate::wire::modes::TerminalModes;
use crate::wire::{Chunk, ProcessClocks, Signal, TaskId, TaskSpec, WindowSize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MoveStep {
    /// Either side: undo everything. The reply says whether the copy had been activated.
    Abort = 0,
    /// Source: start a mover and inspect the running process.
    Begin = 1,
    /// Source: list the process's requirements again, with digests of its node-local files.
    Digest = 2,
    /// Source: start tracking writes.
    Track = 3,
    /// Source: list the pages written since the last scan.
    Scan = 4,
    /// Source: stop the process and capture its image.
    Freeze = 5,
    /// Source: the next part of a long page list, or of the task's buffered output.
    More = 6,
    /// Source: the commit point.
    Commit = 7,
    /// Source: replace the process by a shadow (a remote task's stand-in on its home node), or end it.
    Finish = 8,
    /// Target: start a mover and check that the process can run on this node.
    Offer = 9,
    /// Target: start the stub, and map the memory that pre-copy fills.
    Stage = 10,
    /// Target: map the final address space.
    Layout = 11,
    /// Target: take more buffered output.
    Output = 12,
    /// Target: restore everything else, leaving the copy stopped.
    Restore = 13,
    /// Target: make the copy a task.
    Activate = 14,
    /// Target: let the copy run.
    Resume = 15,
    /// Target: the move is still wanted. The reply shows that the mover lives.
    KeepAlive = 16,
}

/// The kind of move, by how its source and target relate to the process's home node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MoveKind {
    /// The process leaves its home node, where the original becomes its shadow (a stand-in that keeps its pid).
    First = 0,
    /// The process is already a remote task, and moves to another node that is not its home.
    Onward = 1,
    /// The process is a remote task that returns home, and replaces its shadow (home-node stand-in).
    Home = 2,
}

/// The process, nodes and kind of a move.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct MovePlan {
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    #[prost(uint32, tag = "2")]
    pub source: u32,
    #[prost(uint32, tag = "3")]
    pub target: u32,
    #[prost(enumeration = "MoveKind", tag = "4")]
    pub hop: i32,
    #[prost(message, optional, tag = "5")]
    pub task: Option<TaskId>,
    /// The task's home node is gone.
    #[prost(bool, tag = "6")]
    pub orphan: bool,
    /// The target's incarnation when the move began.
    #[prost(uint64, tag = "7")]
    pub incarnation: u64,
}

/// What the target node needs to know to decide whether it can run the process.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessRequirements {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, optional, tag = "2")]
    pub machine: Option<MachineFeatures>,
    #[prost(uint64, tag = "3")]
    pub memory_bytes: u64,
    /// Files that must exist on the target.
    #[prost(message, repeated, tag = "4")]
    pub required: Vec<FileId>,
    /// Privately mapped files, which are sent as copies if the target lacks them.
    #[prost(message, repeated, tag = "5")]
    pub mapped: Vec<FileId>,
    /// The mappings that the kernel provides, such as the vDSO.
    #[prost(message, repeated, tag = "6")]
    pub special: Vec<Mapping>,
    /// A free address for the restorer's scratch memory.
    #[prost(uint64, tag = "7")]
    pub scratch: u64,
    #[prost(uint32, repeated, tag = "8")]
    pub threads: Vec<u32>,
    #[prost(uint32, tag = "9")]
    pub timers: u32,
    #[prost(uint32, tag = "10")]
    pub descriptor_max: u32,
    // Release 0.2 uses tag 11.
    #[prost(message, repeated, tag = "30")]
    pub directories: Vec<LentDirectory>,
    #[prost(uint32, repeated, tag = "31")]
    pub children: Vec<u32>,
    /// As the process sees them on the source.
    #[prost(message, required, tag = "32")]
    pub devices: DeviceMap,
}

/// The offsets of one endpoint's streams.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct StreamState {
    #[prost(uint32, optional, tag = "1")]
    pub input: Option<u32>,
    #[prost(uint64, tag = "2")]
    pub accepted: u64,
    #[prost(uint64, tag = "3")]
    pub written: u64,
    #[prost(bool, tag = "4")]
    pub closed: bool,
    #[prost(bool, tag = "5")]
    pub broken: bool,
    /// If input is acknowledged on read: the offset reported to the client.
    #[prost(uint64, optional, tag = "6")]
    pub drained: Option<u64>,
    #[prost(uint32, optional, tag = "7")]
    pub output: Option<u32>,
    #[prost(uint64, tag = "8")]
    pub acknowledged: u64,
    #[prost(bool, tag = "9")]
    pub ended: bool,
}

/// The part of a task's record in `ssi-init` that moves with it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskState {
    #[prost(message, repeated, tag = "1")]
    pub streams: Vec<StreamState>,
    #[prost(uint64, tag = "2")]
    pub signals: u64,
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    #[prost(bool, tag = "4")]
    pub wide: bool,
    #[prost(message, optional, tag = "5")]
    pub modes: Option<TerminalModes>,
    #[prost(message, optional, tag = "6")]
    pub size: Option<WindowSize>,
}

/// A pipe that carries a task's standard stream.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct StreamPipe {
    #[prost(uint32, tag = "1")]
    pub stream: u32,
    #[prost(uint64, tag = "2")]
    pub inode: u64,
}

/// A step and its arguments; each step uses a few of the fields.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StepRequest {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(enumeration = "MoveStep", tag = "2")]
    pub step: i32,
    #[prost(message, optional, tag = "3")]
    pub plan: Option<MovePlan>,
    /// The requesting user; absent for root.
    #[prost(uint32, optional, tag = "4")]
    pub requester: Option<u32>,
    /// The connection descriptor of a process that requests its own move.
    #[prost(uint32, optional, tag = "5")]
    pub caller: Option<u32>,
    #[prost(message, repeated, tag = "6")]
    pub pipes: Vec<StreamPipe>,
    #[prost(message, optional, tag = "7")]
    pub offer: Option<ProcessRequirements>,
    #[prost(message, optional, tag = "8")]
    pub spec: Option<TaskSpec>,
    /// `Finish`: the target went down at the commit point.
    #[prost(bool, tag = "9")]
    pub lost: bool,
    #[prost(message, repeated, tag = "10")]
    pub mappings: Vec<Mapping>,
    /// Mapped files that the target lacks.
    #[prost(bytes = "vec", repeated, tag = "11")]
    pub missing: Vec<Vec<u8>>,
    /// Pages that could not be read (`Scan`, `Freeze`), or that the target must discard (`Layout`).
    #[prost(message, repeated, tag = "12")]
    pub ranges: Vec<Range>,
    #[prost(message, optional, tag = "13")]
    pub image: Option<Image>,
    #[prost(message, optional, tag = "14")]
    pub task: Option<TaskState>,
    #[prost(message, repeated, tag = "15")]
    pub output: Vec<Chunk>,
    #[prost(message, optional, tag = "16")]
    pub clocks: Option<ProcessClocks>,
    #[prost(uint32, tag = "17")]
    pub stub: u32,
    /// `Freeze`: the [`StepReply::mover`] of the target.
    #[prost(uint32, tag = "30")]
    pub mover: u32,
    /// `Freeze`: the [`StepReply::takes_trimmed_registers`] of the target.
    #[prost(bool, tag = "31")]
    pub trims_registers: bool,
    /// `Freeze`: the [`StepReply::takes_aliases`] of the target.
    #[prost(bool, tag = "32")]
    pub adds_aliases: bool,
    /// `Freeze`: the [`StepReply::takes_rings`] of the target.
    #[prost(bool, tag = "33")]
    pub may_have_rings: bool,
}

/// The kind of reason for which a move was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Obstacle {
    /// None of the following, or none at all.
    Other = 0,
    /// The requester does not own the process, or it is pinned or lacks the right to migrate.
    Forbidden = 1,
    /// The process has a `/proc/PID/goto` open, as one that asks for its own move does for a moment.
    OpenGoto = 2,
    /// All reasons lie with the target, so another node may take the process.
    Target = 3,
}

/// What a program needs to know about a move's reasons and warnings, which are text for the user.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MoveFindings {
    /// An [`Obstacle`].
    #[prost(enumeration = "Obstacle", tag = "1")]
    pub obstacle: i32,
    /// The warnings that say only what the process needs of other nodes.
    #[prost(string, repeated, tag = "2")]
    pub dependencies: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct StepReply {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Why the step failed; empty if it succeeded.
    #[prost(string, repeated, tag = "2")]
    pub reasons: Vec<String>,
    #[prost(message, optional, tag = "3")]
    pub plan: Option<MovePlan>,
    #[prost(message, optional, tag = "4")]
    pub offer: Option<ProcessRequirements>,
    #[prost(message, optional, tag = "5")]
    pub spec: Option<TaskSpec>,
    #[prost(bool, tag = "6")]
    pub wants_digests: bool,
    #[prost(bytes = "vec", repeated, tag = "7")]
    pub missing: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "8")]
    pub mappings: Vec<Mapping>,
    /// Pages to send.
    #[prost(message, repeated, tag = "9")]
    pub pages: Vec<Range>,
    #[prost(message, repeated, tag = "10")]
    pub discard: Vec<Range>,
    #[prost(message, optional, tag = "11")]
    pub image: Option<Image>,
    #[prost(message, optional, tag = "12")]
    pub task: Option<TaskState>,
    #[prost(message, repeated, tag = "13")]
    pub output: Vec<Chunk>,
    /// `pages` or `output` continues in the reply to `More`.
    #[prost(bool, tag = "14")]
    pub more: bool,
    #[prost(message, optional, tag = "15")]
    pub clocks: Option<ProcessClocks>,
    #[prost(uint32, tag = "16")]
    pub stub: u32,
    /// In the reply to `Resume`: how long the process has run by now.
    #[prost(uint64, tag = "200")]
    pub running_us: u64,
    #[prost(bool, tag = "17")]
    pub activated: bool,
    #[prost(uint64, tag = "18")]
    pub incarnation: u64,
    /// Signals that reached the original after its image was taken.
    #[prost(message, repeated, tag = "19")]
    pub late: Vec<Signal>,
    /// To a new daemon: the move in `plan` was interrupted after its commit point.
    #[prost(bool, tag = "20")]
    pub committed: bool,
    /// In the reply to `Begin` or `Offer`: how the process may behave differently after the move.
    #[prost(string, repeated, tag = "21")]
    pub warnings: Vec<String>,
    /// In the reply to `Offer`: the target understands [`TaskSpec::shares_input`].
    #[prost(bool, tag = "22")]
    pub can_share_input: bool,
    /// In the reply to `Offer`: the pid of the target's mover; 0 from release 0.2, which has no loans.
    #[prost(uint32, tag = "30")]
    pub mover: u32,
    /// In the reply to `Begin`, and in a refusal. Releases before 0.3 send none.
    #[prost(message, optional, tag = "31")]
    pub findings: Option<MoveFindings>,
    /// In the reply to `Offer`: the target understands a thread's `omitted_zeros`.
    #[prost(bool, tag = "32")]
    pub takes_trimmed_registers: bool,
    /// In the reply to `Offer`: the target understands a mapping's `alias`.
    #[prost(bool, tag = "33")]
    pub takes_aliases: bool,
    /// In the reply to `Offer`: the target understands an image's `rings`.
    #[prost(bool, tag = "34")]
    pub takes_rings: bool,
}

impl StepRequest {
    pub fn new(id: u64, step: MoveStep) -> StepRequest {
        StepRequest { id, step: step.into(), ..StepRequest::default() }
    }
}

impl StepReply {
    pub fn refusal(reason: impl Into<String>) -> StepReply {
        StepReply::refusal_for(Obstacle::Other, vec![reason.into()])
    }

    pub fn refusal_for(obstacle: Obstacle, reasons: Vec<String>) -> StepReply {
        let findings = Some(MoveFindings { obstacle: obstacle.into(), dependencies: Vec::new() });
        StepReply { reasons, findings, ..StepReply::default() }
    }

    pub fn take_findings(&mut self) -> MoveFindings {
        let by_text = || crate::compat::older_peers::move_findings(&self.reasons, &self.warnings);
        self.findings.take().unwrap_or_else(by_text)
    }
}

/// The device numbers that a process sees, by those of its node's kernel.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeviceMap {
    #[prost(btree_map = "uint64, uint64", tag = "1")]
    pub seen: std::collections::BTreeMap<u64, u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct LentDirectory {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    #[prost(message, required, tag = "2")]
    pub loan: Loan,
    /// Its device number on the source.
    #[prost(uint64, tag = "3")]
    pub device: u64,
    /// [`LentDirectory::digest_mounts`] on the source; empty if that has borrowed it.
    #[prost(bytes = "vec", tag = "4")]
    pub mounts: Vec<u8>,
    /// The process is not known to use it, so a target that has no place for it only warns.
    #[prost(bool, tag = "5")]
    pub is_optional: bool,
}
