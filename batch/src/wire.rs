//! Requests to the queue. One that changes it is stored in the log as it is, so these tags never change.
//!
//! The [`service::Group`] has its own fields in the same messages: 10, 11, 13, 23 and 100 of a request, and 100, 113, 114 and those
//! from 200 of a reply.

use crate::job::{Job, Slot, Submission};
use crate::settings::{Setting, Settings};
use prost::{Message, Oneof};

/// What this node understands. Version 0 has the operations up to `Wake`, and drops the fields that it does not know.
pub const VERSION: u32 = 1;

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(
        oneof = "Operation",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 12, 14, 15, 16, 17, 18, 30, 31, 32, 33, 34, 35"
    )]
    pub operation: Option<Operation>,
    /// The job that it concerns; for a listing, the first.
    #[prost(uint64, tag = "20")]
    pub job: u64,
    /// It may concern this user's jobs only. Set by `ssid`, as are the following.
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
}

impl Request {
    pub fn new(job: u64, operation: Operation) -> Request {
        Request { job, operation: Some(operation), ..Request::default() }
    }
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Operation {
    #[prost(message, tag = "1")]
    Submit(Box<Submission>),
    #[prost(message, tag = "2")]
    Start(Start),
    /// With the reason.
    #[prost(string, tag = "3")]
    Cancel(String),
    #[prost(bool, tag = "4")]
    SetSuspended(bool),
    #[prost(message, tag = "5")]
    Finish(Finish),
    /// Whether an external scheduler starts the jobs.
    #[prost(bool, tag = "6")]
    SetExternal(bool),
    /// At most so many jobs.
    #[prost(uint32, tag = "7")]
    List(u32),
    /// The active jobs on this node.
    #[prost(uint32, tag = "8")]
    ActiveOn(u32),
    #[prost(message, tag = "9")]
    Fetch(()),
    /// To any node: it has jobs to look after.
    #[prost(message, tag = "12")]
    Wake(()),
    /// A `Submit` that version 0 must refuse rather than misread.
    #[prost(message, tag = "14")]
    SubmitExtended(Box<Submission>),
    #[prost(bool, tag = "15")]
    SetHeld(bool),
    #[prost(message, tag = "16")]
    Configure(Setting),
    /// All voters understand this version.
    #[prost(uint32, tag = "17")]
    Upgrade(u32),
    /// See [`Job::truncates`].
    #[prost(message, tag = "18")]
    Truncated(()),
    #[prost(message, tag = "30")]
    Settings(()),
    /// What all users' jobs occupy.
    #[prost(message, tag = "31")]
    Usage(()),
    /// Which of these marks belong to jobs that have ended.
    #[prost(message, tag = "32")]
    Ended(Marks),
    /// To a job's other nodes, before its script starts: create its files.
    #[prost(message, tag = "33")]
    Prepare(Box<Assignment>),
    /// To a job's nodes, once its script has ended: kill the processes with these marks.
    #[prost(message, tag = "34")]
    Kill(Marks),
    /// To any node: jobs have ended; look for what they have left.
    #[prost(message, tag = "35")]
    Sweep(()),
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
        )
    }

    /// True if the node that gets it handles it, and not the leader.
    pub fn is_for_node(&self) -> bool {
        matches!(
            self,
            Operation::Wake(()) | Operation::Sweep(()) | Operation::Kill(_) | Operation::Prepare(_)
        )
    }

    /// True if version 0 does not understand it.
    pub fn is_extended(&self) -> bool {
        match self {
            Operation::Submit(submission) => submission.is_extended(),
            Operation::SubmitExtended(_)
            | Operation::SetHeld(_)
            | Operation::Configure(_)
            | Operation::Upgrade(_)
            | Operation::Truncated(())
            | Operation::Settings(())
            | Operation::Usage(())
            | Operation::Ended(_) => true,
            _ => false,
        }
    }
}

/// See [`crate::mark`].
#[derive(Clone, PartialEq, Message)]
pub struct Marks {
    #[prost(fixed64, repeated, tag = "1")]
    pub marks: Vec<u64>,
}

/// All that a node needs to run a job.
#[derive(Clone, PartialEq, Message)]
pub struct Assignment {
    #[prost(message, required, tag = "1")]
    pub submission: Submission,
    /// None under a leader of version 0.
    #[prost(fixed64, optional, tag = "2")]
    pub mark: Option<u64>,
    #[prost(string, tag = "3")]
    pub tmpdir: String,
    /// Bytes on each node; 0: no limit.
    #[prost(uint64, tag = "4")]
    pub memory_limit: u64,
    /// The mark is among the runner's groups.
    #[prost(bool, tag = "5")]
    pub has_mark_group: bool,
}

impl Assignment {
    /// The mark, if the runner must put it into its limit.
    pub fn limit_mark(&self) -> Option<u64> {
        self.mark.filter(|_| !self.has_mark_group)
    }
}

/// What the queue's jobs occupy on one node.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct NodeUsage {
    /// How many have a slot there.
    #[prost(uint32, tag = "1")]
    pub jobs: u32,
    /// Their cores.
    #[prost(uint32, tag = "2")]
    pub cores: u32,
    /// The bytes of memory that they asked for.
    #[prost(uint64, tag = "3")]
    pub memory: u64,
    /// One of them shares the node with no other.
    #[prost(bool, tag = "4")]
    pub exclusive: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Start {
    #[prost(message, repeated, tag = "1")]
    pub slots: Vec<Slot>,
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    #[prost(bool, tag = "3")]
    pub external: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Finish {
    #[prost(uint32, optional, tag = "1")]
    pub exit_code: Option<u32>,
    #[prost(string, tag = "2")]
    pub message: String,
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
    /// For `Fetch`, the job's; for `Ended`, the result.
    #[prost(fixed64, repeated, tag = "118")]
    pub marks: Vec<u64>,
}

impl Reply {
    pub fn refusal(why: impl ToString) -> Reply {
        Reply { error: why.to_string(), ..Reply::default() }
    }
}

/// The refusal of an extended operation.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} runs an older release or does not reply; arrays, dependencies, holds, limits and the like work once all nodes are upgraded"
)]
pub struct NotUpgraded(pub String);
