//! The protocol between two `ssid`s: heads of fabric requests to `fabric::service::PROCESSES`. Every request gets a reply.

use super::call::{Call, CallResult};
use super::group::{GroupMembers, GroupQuery};
use super::location::{LocationReport, LocationUpdate};
use super::placeholder::{ExitWatch, OrphanReason, RemoteProcess};
use super::usage::{UsageRecord, UsageRequest};
use super::{
    Chunk, FlowWindow, Signal, StartedTask, StatusChange, StreamOffset, TaskFailure, TaskId, TaskSpec,
    WindowSize,
};
use admin::wire::{ProcessList, ProcessesRequest};
use bytes::Bytes;
use prost::Message as _;

#[doc(hidden)]
pub use crate::compat::wire_peer::*;

/// One task of a batch.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SpawnBatchEntry {
    /// The task's id.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// The task's specification.
    #[prost(message, optional, tag = "2")]
    pub spec: Option<TaskSpec>,
}

/// All tasks of one client's request that belong on the receiving node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SpawnBatch {
    /// The tasks.
    #[prost(message, repeated, tag = "1")]
    pub tasks: Vec<SpawnBatchEntry>,
}

/// A message about one task, from its home to its runner.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskCommand {
    /// The task's id.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// The operation.
    #[prost(oneof = "TaskOp", tags = "2, 3, 4, 5, 6, 7")]
    pub order: Option<TaskOp>,
}

/// What a home node requests of a task's runner.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TaskOp {
    /// Data for an input stream.
    #[prost(message, tag = "2")]
    Input(Chunk),
    /// The client has received output up to this offset.
    #[prost(message, tag = "3")]
    Acknowledge(StreamOffset),
    /// The terminal's size.
    #[prost(message, tag = "4")]
    Resize(WindowSize),
    /// A signal for the task.
    #[prost(message, tag = "5")]
    Signal(Signal),
    /// The client has reconnected with these offsets; resend the remaining output and the task's state.
    #[prost(message, tag = "6")]
    Resume(super::client::ResumeTask),
    /// Drop the task, and kill it if it still runs.
    #[prost(message, tag = "7")]
    Forget(OrphanReason),
}

/// A message about one task, from its runner to its home.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskNotice {
    /// The task's id.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// The event.
    #[prost(oneof = "RunnerEvent", tags = "2, 3, 4, 5, 6")]
    pub news: Option<RunnerEvent>,
}

/// What a task's runner reports to its home.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum RunnerEvent {
    /// The task is running.
    #[prost(message, tag = "2")]
    Started(StartedTask),
    /// The task could not be started.
    #[prost(message, tag = "3")]
    Failed(TaskFailure),
    /// Data from an output stream.
    #[prost(message, tag = "4")]
    Output(Chunk),
    /// The task's input was accepted up to this offset.
    #[prost(message, tag = "5")]
    Accepted(StreamOffset),
    /// The task stopped, continued or exited.
    #[prost(message, tag = "6")]
    Changed(StatusChange),
}

/// One process as /proc shows it, in a node's table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessRow {
    /// The process's pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The owner of `/proc/PID`, which is the process's effective uid.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// The group of `/proc/PID`.
    #[prost(uint32, tag = "3")]
    pub gid: u32,
    /// /proc/PID/stat, whole.
    #[prost(bytes = "bytes", tag = "4")]
    pub stat: Bytes,
    /// /proc/PID/statm.
    #[prost(bytes = "bytes", tag = "5")]
    pub statm: Bytes,
    /// /proc/PID/status.
    #[prost(bytes = "bytes", tag = "6")]
    pub status: Bytes,
    /// /proc/PID/cmdline.
    #[prost(bytes = "bytes", tag = "7")]
    pub cmdline: Bytes,
    /// Start time, clock ticks since boot. In a reply, a thread's row has that of its process.
    #[prost(uint64, tag = "8")]
    pub start_time: u64,
    /// The contents of the file that `TableRequest::file` names.
    #[prost(bytes = "bytes", tag = "9")]
    pub content: Bytes,
    /// The error from reading that file, or 0.
    #[prost(uint32, tag = "10")]
    pub errno: u32,
}

/// Requests part of a node's process table, or of a process's threads, in ascending id order, with file contents until the reply
/// is full.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TableRequest {
    /// The first id.
    #[prost(uint32, tag = "1")]
    pub from: u32,
    /// One past the last id; 0: unbounded.
    #[prost(uint32, tag = "2")]
    pub until: u32,
    /// The process whose threads to list; 0: list processes.
    #[prost(uint32, tag = "3")]
    pub process: u32,
    /// The file to read for each; empty: `stat`, `statm`, `status` and `cmdline`.
    #[prost(string, tag = "4")]
    pub file: String,
    /// The reader's uid.
    #[prost(uint32, tag = "5")]
    pub uid: u32,
    /// The reader's gid.
    #[prost(uint32, tag = "6")]
    pub gid: u32,
    /// The reply is full after this many bytes of contents; the first row is always complete.
    #[prost(uint32, tag = "7")]
    pub bytes: u32,
    /// Also list the id and owner of the rows that exceed the `bytes` limit.
    #[prost(bool, tag = "8")]
    pub rest: bool,
    /// Boot time of the reader's node in milliseconds since the epoch, the base for start times; 0: not given.
    #[prost(uint64, tag = "9")]
    pub booted_ms: u64,
}

impl TableRequest {
    /// True if the request covers only the id `from`.
    pub(crate) fn is_one(&self) -> bool {
        self.until == self.from.saturating_add(1)
    }
}

/// A request from one `ssid` to another.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// The operation.
    #[prost(oneof = "RequestBody", tags = "1, 2, 3, 4, 5, 6, 7, 10, 11, 12, 13, 14, 15, 16, 19, 20")]
    pub body: Option<RequestBody>,
    /// The id of the ordered channel (`core::ordered_channel`); larger than any that this sender used before.
    #[prost(uint64, tag = "8")]
    pub lane: u64,
    /// The sequence number in the channel, from 1; 0: an unordered request (`Kill`, `Table`, `File`, `Where`, `Call`, `Group`,
    /// `TableFrom`, `Usage`, `Watch`).
    #[prost(uint64, tag = "9")]
    pub sequence: u64,
}

impl Request {
    /// Converts to a fabric message. A long chunk's data travels as bulk to avoid a copy; only peers that agreed to a wide window
    /// get one. A final chunk never does: after a downgrade, an older peer must not see the end of the stream without its data.
    pub fn into_message(mut self) -> fabric::Message {
        let long = self.piece().filter(|chunk| chunk.data.len() > FlowWindow::NARROW.piece && !chunk.end);
        let bulk = long.map(|chunk| std::mem::take(&mut chunk.data)).unwrap_or_default();
        fabric::Message { head: self.encode_to_vec().into(), bulk }
    }

    /// The reverse of [`Request::into_message`].
    ///
    /// # Errors
    /// The message's head does not decode as a request.
    pub fn from_message(message: fabric::Message) -> Result<Request, prost::DecodeError> {
        let mut request = Request::decode(message.head)?;
        if let Some(chunk) = request.piece().filter(|chunk| chunk.data.is_empty()) {
            chunk.data = message.bulk;
        }
        Ok(request)
    }

    fn piece(&mut self) -> Option<&mut Chunk> {
        match self.body.as_mut()? {
            RequestBody::Command(TaskCommand { order: Some(TaskOp::Input(chunk)), .. })
            | RequestBody::Notice(TaskNotice { news: Some(RunnerEvent::Output(chunk)), .. }) => Some(chunk),
            _ => None,
        }
    }
}

/// The operations that one `ssid` can request of another.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum RequestBody {
    /// Start these tasks.
    #[prost(message, tag = "1")]
    Spawn(SpawnBatch),
    /// From a task's home to its runner.
    #[prost(message, tag = "2")]
    Command(TaskCommand),
    /// From a task's runner to its home.
    #[prost(message, tag = "3")]
    Notice(TaskNotice),
    /// kill(2) of a process that runs on the receiver or whose pid the receiver allocated, or of a process group's members on the receiver.
    #[prost(message, tag = "4")]
    Kill(Signal),
    /// As `TableFrom` from the first pid; sent by nodes of the previous version.
    #[prost(message, tag = "5")]
    Table(()),
    /// A file of one process: `environ`, `task/N/stat`, ...
    #[prost(message, tag = "6")]
    File(FileRequest),
    /// Asks on which node the process with this pid runs; the receiver allocated the pid.
    #[prost(uint32, tag = "7")]
    Where(u32),
    /// The first message in the sender's channel after a restart: it has lost its state, so resend it.
    #[prost(message, tag = "10")]
    Greet(()),
    /// A system call on a process that runs on the receiver or whose pid the receiver allocated, or on a process group's members on the receiver.
    #[prost(message, tag = "11")]
    Call(Call),
    /// All processes on the sender with one origin's pids; sent to the owner of that origin's directory.
    #[prost(message, tag = "13")]
    Roll(LocationReport),
    /// One process with a remote pid has arrived on the sender's node, or exited there.
    #[prost(message, tag = "14")]
    Moved(LocationUpdate),
    /// Processes of the receiver's view (the node's namespaces) that have cluster pids, or threads of one.
    #[prost(message, tag = "15")]
    TableFrom(TableRequest),
    /// Lists a process group's members on the receiver, and those that it knows to run elsewhere.
    #[prost(message, tag = "12")]
    Group(GroupQuery),
    /// What finished commands of the receiver's clients have used.
    #[prost(message, tag = "16")]
    Usage(UsageRequest),
    /// The sender has a pidfd of one of the receiver's processes, or a watched process has exited.
    #[prost(message, tag = "19")]
    Watch(ExitWatch),
    /// A summary of the receiver's processes, including shadows (home-node stand-ins for remote tasks).
    #[prost(message, tag = "20")]
    Census(ProcessesRequest),
}

/// A file below /proc/PID of a process of the receiver's view (the node's namespaces), or of /proc itself.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileRequest {
    /// The process; 0: a machine-wide file of /proc, such as `meminfo`.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The file's name below /proc/PID.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The reader's uid and gid: the receiver applies the permission check of the real file.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The reader's gid.
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    /// Boot time of the reader's node in milliseconds since the epoch, the base for start times; 0: not given.
    #[prost(uint64, tag = "5")]
    pub booted_ms: u64,
}

/// The reply to a peer's request.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerReply {
    /// 0 or an errno.
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    /// `TableFrom`: the rows. `File`: one with the process's start time, which release 0.3 omits.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<ProcessRow>,
    /// `File`: the content.
    #[prost(bytes = "bytes", tag = "3")]
    pub content: Bytes,
    /// `Where`: the node; 0 if there is no such process.
    #[prost(uint32, tag = "4")]
    pub node: u32,
    /// `Call`: the result.
    #[prost(message, optional, tag = "5")]
    pub called: Option<CallResult>,
    /// `Watch`: the process.
    #[prost(message, optional, tag = "6")]
    pub kin: Option<RemoteProcess>,
    /// `Group`: the receiver's members.
    #[prost(message, optional, tag = "7")]
    pub members: Option<GroupMembers>,
    /// `Usage`: the records, oldest first.
    #[prost(message, repeated, tag = "16")]
    pub finished: Vec<UsageRecord>,
    /// `Census`: a page of processes.
    #[prost(message, optional, tag = "20")]
    pub census: Option<ProcessList>,
}
