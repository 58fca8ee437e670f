//! `ssid` and `ssid`, as heads of fabric requests to `fabric::service::PROCESSES`. Every request is answered.

use super::call::{Call, Called};
use super::group::{Group, Members};
use super::kin::{Kin, Parting, Watch};
use super::origin::{Moved, Roll};
use super::usage::{Finished, UsageWanted};
use super::{Change, Failed, Mark, Piece, Signal, Started, TaskId, TaskSpec, Window, WindowSize};
use admin::wire::{Processes, ProcessesWanted};
use bytes::Bytes;
use prost::Message as _;

/// One task of a batch.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SpawnOne {
    /// Who it is.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// What to start.
    #[prost(message, optional, tag = "2")]
    pub spec: Option<TaskSpec>,
}

/// All tasks of one client's request that belong on the receiving node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SpawnMany {
    /// The tasks.
    #[prost(message, repeated, tag = "1")]
    pub tasks: Vec<SpawnOne>,
}

/// About one task, from its home to where it runs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    /// Which.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// What.
    #[prost(oneof = "Order", tags = "2, 3, 4, 5, 6, 7")]
    pub order: Option<Order>,
}

/// What a home node tells the node that runs a task.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Order {
    /// Input.
    #[prost(message, tag = "2")]
    Input(Piece),
    /// The client has this much.
    #[prost(message, tag = "3")]
    Acknowledge(Mark),
    /// The terminal's size.
    #[prost(message, tag = "4")]
    Resize(WindowSize),
    /// A signal for it.
    #[prost(message, tag = "5")]
    Signal(Signal),
    /// The client is connected again and has this much; send the rest again, and the task's state.
    #[prost(message, tag = "6")]
    Resume(super::client::Resume),
    /// Drop it, and kill it if it still runs.
    #[prost(message, tag = "7")]
    Forget(Parting),
}

/// About one task, from where it runs to its home.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Notice {
    /// Which.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// What.
    #[prost(oneof = "News", tags = "2, 3, 4, 5, 6")]
    pub news: Option<News>,
}

/// What the node that runs a task tells its home.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum News {
    /// It runs.
    #[prost(message, tag = "2")]
    Started(Started),
    /// It could not be started.
    #[prost(message, tag = "3")]
    Failed(Failed),
    /// Output.
    #[prost(message, tag = "4")]
    Output(Piece),
    /// Input accepted.
    #[prost(message, tag = "5")]
    Accepted(Mark),
    /// It stopped, went on or ended.
    #[prost(message, tag = "6")]
    Changed(Change),
}

/// One process as /proc shows it, in a node's table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessRow {
    /// Its pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// Effective owner, as the directory's owner.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// Group of the directory.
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
    /// Start time, clock ticks since boot.
    #[prost(uint64, tag = "8")]
    pub start_time: u64,
    /// The file that [`TableFrom::file`] names.
    #[prost(bytes = "bytes", tag = "9")]
    pub content: Bytes,
    /// Why there is no such content; 0: there is.
    #[prost(uint32, tag = "10")]
    pub errno: u32,
}

/// A part of a node's table: its processes, or the threads of one, ascending by id, with content until the answer is full.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TableFrom {
    /// The first id.
    #[prost(uint32, tag = "1")]
    pub from: u32,
    /// The id behind the last; 0: no end.
    #[prost(uint32, tag = "2")]
    pub until: u32,
    /// Whose threads; 0: processes.
    #[prost(uint32, tag = "3")]
    pub process: u32,
    /// The file wanted of each; empty: `stat`, `statm`, `status` and `cmdline`.
    #[prost(string, tag = "4")]
    pub file: String,
    /// The reader's uid.
    #[prost(uint32, tag = "5")]
    pub uid: u32,
    /// The reader's gid.
    #[prost(uint32, tag = "6")]
    pub gid: u32,
    /// Bytes of content, after which the answer is full; the first row comes whole.
    #[prost(uint32, tag = "7")]
    pub bytes: u32,
    /// What is behind the content is listed too: id and owner.
    #[prost(bool, tag = "8")]
    pub rest: bool,
    /// See [`FileOf::booted_ms`].
    #[prost(uint64, tag = "9")]
    pub booted_ms: u64,
}

impl TableFrom {
    /// True if only the id `from` is asked for.
    pub(crate) fn is_one(&self) -> bool {
        self.until == self.from.saturating_add(1)
    }
}

/// Between two `ssid`s.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// What is asked.
    #[prost(oneof = "Body", tags = "1, 2, 3, 4, 5, 6, 7, 10, 11, 12, 13, 14, 15, 16, 19, 20")]
    pub body: Option<Body>,
    /// Which run of numbered requests this belongs to (`control::lane`); larger than any that this sender used before.
    #[prost(uint64, tag = "8")]
    pub lane: u64,
    /// The request's number in its lane, from 1; 0: it stands for itself (`Kill`, `Table`, `File`,
    /// `Where`, `Call`, `Group`, `TableFrom`, `Usage`, `Watch`).
    #[prost(uint64, tag = "9")]
    pub sequence: u64,
}

impl Request {
    /// What the fabric carries. The bytes of a long piece are its bulk, so that they are not copied: only who has agreed to a wide window is sent one.
    /// Never those of the last: should an earlier version be put back meanwhile, it must not see an end without them.
    pub fn into_message(mut self) -> fabric::Message {
        let long = self.piece().filter(|piece| piece.data.len() > Window::NARROW.piece && !piece.end);
        let bulk = long.map(|piece| std::mem::take(&mut piece.data)).unwrap_or_default();
        fabric::Message { head: self.encode_to_vec().into(), bulk }
    }

    /// The reverse of [`Request::into_message`].
    ///
    /// # Errors
    /// The head is no request.
    pub fn from_message(message: fabric::Message) -> Result<Request, prost::DecodeError> {
        let mut request = Request::decode(message.head)?;
        if let Some(piece) = request.piece().filter(|piece| piece.data.is_empty()) {
            piece.data = message.bulk;
        }
        Ok(request)
    }

    fn piece(&mut self) -> Option<&mut Piece> {
        match self.body.as_mut()? {
            Body::Command(Command { order: Some(Order::Input(piece)), .. })
            | Body::Notice(Notice { news: Some(News::Output(piece)), .. }) => Some(piece),
            _ => None,
        }
    }
}

/// The requests.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
    /// Start these.
    #[prost(message, tag = "1")]
    Spawn(SpawnMany),
    /// To a task.
    #[prost(message, tag = "2")]
    Command(Command),
    /// From a task.
    #[prost(message, tag = "3")]
    Notice(Notice),
    /// kill(2) of a process whose origin the receiver is, or that runs there; or of the receiver's part of a group.
    #[prost(message, tag = "4")]
    Kill(Signal),
    /// As `TableFrom` from the first on: a node of the last version asks so.
    #[prost(message, tag = "5")]
    Table(()),
    /// A file of one process: `environ`, `task/N/stat`, ...
    #[prost(message, tag = "6")]
    File(FileOf),
    /// Where does this process (whose origin the receiver is) run?
    #[prost(uint32, tag = "7")]
    Where(u32),
    /// First in the sender's lane after its start: it has forgotten what it was told; tell it again.
    #[prost(message, tag = "10")]
    Greet(()),
    /// A call on a process whose origin the receiver is, or that runs there; or on the receiver's part of a group.
    #[prost(message, tag = "11")]
    Call(Call),
    /// All processes with numbers of one node that run on the sender's, to whoever knows where that node's numbers are.
    #[prost(message, tag = "13")]
    Roll(Roll),
    /// One more of them, or one less.
    #[prost(message, tag = "14")]
    Moved(Moved),
    /// Processes of the receiver's view that have cluster pids, or threads of one.
    #[prost(message, tag = "15")]
    TableFrom(TableFrom),
    /// Who of a group is there, or is known there to run elsewhere?
    #[prost(message, tag = "12")]
    Group(Group),
    /// What finished commands of the receiver's clients have used.
    #[prost(message, tag = "16")]
    Usage(UsageWanted),
    /// Somebody there has a pidfd of a process here; or the process has ended.
    #[prost(message, tag = "19")]
    Watch(Watch),
    /// The receiver's processes in brief, shadows too.
    #[prost(message, tag = "20")]
    Census(ProcessesWanted),
}

/// A file below /proc/PID of a process of the receiver's view, or of /proc itself.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileOf {
    /// The process; 0: a file of /proc that tells of the machine, as `meminfo`.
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
    /// When the reader's node booted, milliseconds since the epoch: start times count from there. 0: it does not say.
    #[prost(uint64, tag = "5")]
    pub booted_ms: u64,
}

/// The answer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Answer {
    /// 0 or an errno.
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    /// `TableFrom`: the rows.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<ProcessRow>,
    /// `File`: the content.
    #[prost(bytes = "bytes", tag = "3")]
    pub content: Bytes,
    /// `Where`: the node; 0 if there is no such process.
    #[prost(uint32, tag = "4")]
    pub node: u32,
    /// `Call`: what came of it.
    #[prost(message, optional, tag = "5")]
    pub called: Option<Called>,
    /// `Watch`: the process.
    #[prost(message, optional, tag = "6")]
    pub kin: Option<Kin>,
    /// `Group`: its part.
    #[prost(message, optional, tag = "7")]
    pub members: Option<Members>,
    /// `Usage`: the records, oldest first.
    #[prost(message, repeated, tag = "16")]
    pub finished: Vec<Finished>,
    /// `Census`.
    #[prost(message, optional, tag = "20")]
    pub census: Option<Processes>,
}
