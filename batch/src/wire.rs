//! Requests to the queue. One that changes it is stored in the log as it is, so these tags never change.

use crate::job::{Job, Slot, Submission};
use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub operation: Option<Operation>,
    /// The job that it concerns; for a listing, the first; for `Join` and `Found`, the id of the Raft group.
    #[prost(uint64, tag = "20")]
    pub job: u64,
    /// It may concern this user's jobs only. Set by `ssid`, as are the following.
    #[prost(uint32, optional, tag = "21")]
    pub uid: Option<u32>,
    #[prost(uint64, tag = "22")]
    pub time: u64,
    /// Random, and the same when the request is sent again.
    #[prost(fixed64, tag = "23")]
    pub session: u64,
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
    /// To any node: does it know of a queue?
    #[prost(message, tag = "10")]
    Probe(()),
    /// To any node: start a replica, and name its disk.
    #[prost(message, tag = "11")]
    Join(()),
    /// To any node: it has jobs to look after.
    #[prost(message, tag = "12")]
    Wake(()),
    /// To the membership master: create the queue if there is none.
    #[prost(message, tag = "13")]
    Found(()),
}

impl Operation {
    pub fn is_read(&self) -> bool {
        matches!(self, Operation::List(_) | Operation::ActiveOn(_) | Operation::Fetch(()))
    }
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
    /// Set by a node that does not lead: whether it knows of a queue.
    #[prost(bool, optional, tag = "113")]
    pub knows_queue: Option<bool>,
    #[prost(bytes = "vec", tag = "114")]
    pub disk: Vec<u8>,
}

impl Reply {
    pub fn refusal(why: impl ToString) -> Reply {
        Reply { error: why.to_string(), ..Reply::default() }
    }
}
