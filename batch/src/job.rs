//! A batch job. These messages are stored in the queue's log, so their tags never change.

use prost::{Enumeration, Message};
use std::fmt;

/// Encoded bytes of a [`Submission`]: script and environment together.
pub const SUBMISSION_BYTES_MAX: usize = 512 << 10;

/// A job's number in the queue. It is shown as `7.ssi`, and read with or without the suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Number(pub u64);

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.ssi", self.0)
    }
}

impl std::str::FromStr for Number {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Number, Self::Err> {
        text.strip_suffix(".ssi").unwrap_or(text).parse().map(Number)
    }
}

/// Where a job is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum State {
    /// Waiting for cores.
    Queued = 0,
    /// Started.
    Running = 1,
    /// Stopped by the scheduler.
    Suspended = 2,
    /// Being killed.
    Cancelling = 3,
    /// Its script has ended, with any exit code.
    Completed = 4,
    /// Removed or killed on request.
    Cancelled = 5,
    /// It could not be started, or its node was lost.
    Failed = 6,
}

impl State {
    /// True while it has nodes.
    pub fn is_active(self) -> bool {
        matches!(self, State::Running | State::Suspended | State::Cancelling)
    }

    /// True once it will not change again.
    pub fn is_final(self) -> bool {
        self != State::Queued && !self.is_active()
    }

    /// As commands print it.
    pub fn name(self) -> &'static str {
        ["queued", "running", "suspended", "cancelling", "completed", "cancelled", "failed"][self as usize]
    }
}

/// Equal sets of cores, each within one node.
#[derive(Clone, PartialEq, Message)]
pub struct Chunk {
    /// How many sets.
    #[prost(uint32, tag = "1")]
    pub count: u32,
    /// Cores in each.
    #[prost(uint32, tag = "2")]
    pub cores: u32,
    /// Lines of the node file for each.
    #[prost(uint32, tag = "3")]
    pub ranks: u32,
    /// The node that they must be on.
    #[prost(uint32, optional, tag = "4")]
    pub node: Option<u32>,
}

/// What a job was given on one node.
#[derive(Clone, PartialEq, Message)]
pub struct Slot {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its cores.
    #[prost(uint32, tag = "2")]
    pub cores: u32,
    /// Its lines of the node file.
    #[prost(uint32, tag = "3")]
    pub ranks: u32,
}

/// What listings and schedulers see of a job. Times are seconds since 1970.
#[derive(Clone, PartialEq, Message)]
pub struct Job {
    /// See [`Job::id`].
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// `-N`.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The submitter.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The submitter's group.
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    /// What it asks for.
    #[prost(message, repeated, tag = "5")]
    pub chunks: Vec<Chunk>,
    /// No two chunks may share a node.
    #[prost(bool, tag = "6")]
    pub scatter: bool,
    /// Its time limit in seconds.
    #[prost(uint64, optional, tag = "7")]
    pub walltime: Option<u64>,
    /// See [`State`].
    #[prost(enumeration = "State", tag = "8")]
    pub state: i32,
    /// What it was given. The script runs on the first node.
    #[prost(message, repeated, tag = "9")]
    pub slots: Vec<Slot>,
    /// The incarnation of that node that may start it.
    #[prost(uint64, tag = "10")]
    pub incarnation: u64,
    /// When it was submitted.
    #[prost(uint64, tag = "11")]
    pub submitted: u64,
    /// When it was started.
    #[prost(uint64, optional, tag = "12")]
    pub started: Option<u64>,
    /// When its state last changed.
    #[prost(uint64, tag = "13")]
    pub updated: u64,
    /// The script's exit code.
    #[prost(uint32, optional, tag = "14")]
    pub exit_code: Option<u32>,
    /// Why it ended, if not by itself.
    #[prost(string, tag = "15")]
    pub message: String,
    /// An external scheduler started it, and enforces its time limit.
    #[prost(bool, tag = "16")]
    pub external: bool,
}

impl Job {
    /// Its id.
    pub fn id(&self) -> Number {
        Number(self.number)
    }

    fn total(&self, each: fn(&Chunk) -> u32) -> u32 {
        self.chunks.iter().map(|chunk| chunk.count.saturating_mul(each(chunk))).fold(0, u32::saturating_add)
    }

    /// The cores that it asks for.
    pub fn cores(&self) -> u32 {
        self.total(|chunk| chunk.cores)
    }

    /// The lines that its node file will have.
    pub fn ranks(&self) -> u32 {
        self.total(|chunk| chunk.ranks)
    }
}

/// What only the node that runs a job gets to see.
#[derive(Clone, PartialEq, Message)]
pub struct Payload {
    /// The script as it was at submission.
    #[prost(bytes = "vec", tag = "1")]
    pub script: Vec<u8>,
    /// `NAME=value`; a later entry wins.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub env: Vec<Vec<u8>>,
    /// The absolute path for stdout; a directory if it ends with a slash. Empty: joined with stderr.
    #[prost(bytes = "vec", tag = "3")]
    pub stdout: Vec<u8>,
    /// The same for stderr.
    #[prost(bytes = "vec", tag = "4")]
    pub stderr: Vec<u8>,
    /// The submitter's umask.
    #[prost(uint32, tag = "5")]
    pub umask: u32,
    /// The submitter's supplementary groups.
    #[prost(uint32, repeated, tag = "6")]
    pub groups: Vec<u32>,
}

/// A whole job. `ssid` fills in the credentials.
#[derive(Clone, PartialEq, Message)]
pub struct Submission {
    /// The public part.
    #[prost(message, required, tag = "1")]
    pub job: Job,
    /// The private part; empty once the job has ended.
    #[prost(message, required, tag = "2")]
    pub payload: Payload,
}
