//! The protocols of process management. Types that they share are here and in `call`.
//!
//! - `init`: between `ssid` (or `ssid --data`) and the node's `ssi-init`, over a Unix stream socket.
//! - `client`: between a command (`onnode`, `ssirun`, ...) and its node's `ssid`, over the admin socket.
//! - `peer`: between two `ssid`s, over the fabric.
//!
//! Signals sent to a shadow travel as `record`s in a stream of its task.
//!
//! A task is a process that a client started on some node. Its streams (stdin, stdout, stderr, a pty, a wire-up channel) are
//! numbered byte sequences with end-to-end offsets. `ssi-init` retains output until the client acknowledges it, and the client
//! retains input until `ssi-init` accepts it, so the daemons between them can restart without losing or duplicating a byte.

pub mod call;
pub mod client;
pub mod group;
pub mod image;
pub mod init;
pub(crate) mod loans;
pub mod location;
pub(crate) mod migration;
pub mod modes;
pub mod peer;
pub mod placeholder;
pub(crate) mod process_image;
pub(crate) mod ranges;
pub mod record;
mod spec;
pub(crate) mod stream;
pub mod usage;
mod window;

use rustix::io::Errno;
pub use spec::{
    CgroupLimits, Credentials, InheritedAttributes, JobAgent, ProcessClocks, ResourceLimit, SPEC_BYTES_MAX,
    SchedulingAttributes, StdioMode, TaskSpec,
};
pub use stream::{
    CHANNEL, Chunk, OUTPUTS, REFUSED, SIGNALS, STDERR, STDIN, STDOUT, StreamOffset, TERMINAL, TO_THE_END,
};
pub use window::{FlowWindow, WIDE_FROM};

#[doc(hidden)]
pub use crate::compat::wire::*;

/// Cluster-wide task id: the client that requested the task, and its index among that client's tasks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct TaskId {
    /// The node of the client.
    #[prost(uint32, tag = "1")]
    pub home: u32,
    /// The client's session id: random, chosen by the client, and kept across reconnects.
    #[prost(fixed64, tag = "2")]
    pub session: u64,
    /// The task's index in the session, chosen by the client.
    #[prost(uint32, tag = "3")]
    pub index: u32,
    /// The owner, set by `ssid` from the peer credentials of the client's socket. As part of the id, it makes a session id
    /// useless to another user, on any node and after any daemon restart.
    #[prost(uint32, tag = "4")]
    pub uid: u32,
}

/// A task's change of state, as wait4(2) reports it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusChange {
    /// The status word: exit code, death by signal with the core-dump bit, stop with its signal, 0xffff for continue.
    #[prost(uint32, tag = "1")]
    pub wait_status: u32,
    /// User CPU time in microseconds; set on exit.
    #[prost(uint64, tag = "2")]
    pub user_us: u64,
    /// System CPU time in microseconds; set on exit.
    #[prost(uint64, tag = "3")]
    pub system_us: u64,
    /// Peak resident set in KiB; set on exit.
    #[prost(uint64, tag = "4")]
    pub rss_peak_kib: u64,
    /// True if the task has ended.
    #[prost(bool, tag = "5")]
    pub ended: bool,
    /// Run time in milliseconds; set on exit.
    #[prost(uint64, tag = "6")]
    pub elapsed_ms: u64,
    /// The stdout and stderr offsets at exit. Later bytes come from other writers. `TO_THE_END`: the stream has no other writer.
    #[prost(message, repeated, tag = "7")]
    pub written: Vec<StreamOffset>,
    /// Bytes read from stdin; set on exit, if stdin was a pipe and the count is known.
    #[prost(uint64, optional, tag = "8")]
    pub taken: Option<u64>,
    /// The stop signal came from a process, not from a terminal.
    #[prost(bool, tag = "9")]
    pub asked: bool,
    /// Set on exit: the last signal that a key on the task's terminal generated; 0: none.
    #[prost(uint32, tag = "10")]
    pub key: u32,
    /// Sequence number from 1; 0 from an older node. A restarted daemon receives only the latest change, so this distinguishes a
    /// second stop from the first.
    #[prost(uint64, tag = "11")]
    pub sequence: u64,
    /// Set at the end if the task returns home to replace its shadow (stand-in process): the input that it has not read.
    #[prost(bytes = "bytes", optional, tag = "120")]
    pub returned: Option<bytes::Bytes>,
}

impl StatusChange {
    /// The signal that has stopped the task; `None` if it was not stopped.
    pub fn stopped_by(&self) -> Option<i32> {
        (self.wait_status & 0xff == 0x7f).then_some((self.wait_status >> 8 & 0xff) as i32)
    }

    /// True if the task was stopped for reading the terminal, or setting its modes, from the background.
    pub fn wants_terminal(&self) -> bool {
        !self.asked && self.stopped_by().is_some_and(placeholder::wants_terminal)
    }
}

/// A terminal's size.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WindowSize {
    /// Rows of characters.
    #[prost(uint32, tag = "1")]
    pub rows: u32,
    /// Columns of characters.
    #[prost(uint32, tag = "2")]
    pub columns: u32,
    /// The task is in the foreground on its home node, and so must be on its runner. If it has not asked for the terminal
    /// yet, this says that typed input waits at home.
    #[prost(bool, tag = "3")]
    pub foreground: bool,
}

/// A signal in transit, with the values for the receiver's siginfo_t.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Signal {
    /// The target as for kill(2): > 0 a process, < -1 a process group, -1 all processes. The last two cover only the receiving
    /// node.
    #[prost(sint32, tag = "1")]
    pub target: i32,
    /// The target's start time (clock ticks since boot, /proc/PID/stat field 22); 0: any process with that pid.
    #[prost(uint64, tag = "2")]
    pub start_time: u64,
    /// Signal number; 0 only checks.
    #[prost(uint32, tag = "3")]
    pub number: u32,
    /// Pid of the sender.
    #[prost(uint32, tag = "4")]
    pub sender: u32,
    /// Real user id of the sender, for the permission check.
    #[prost(uint32, tag = "5")]
    pub sender_uid: u32,
    /// Effective user id of the sender.
    #[prost(uint32, tag = "6")]
    pub sender_euid: u32,
    /// True: the sender is the cluster itself or holds CAP_KILL; no check.
    #[prost(bool, tag = "7")]
    pub privileged: bool,
    /// The sigqueue(3) payload.
    #[prost(fixed64, tag = "8")]
    pub value: u64,
    /// The originating system call. With an id, the signal is delivered once however often the request is retried.
    #[prost(message, optional, tag = "9")]
    pub call: Option<call::CallId>,
    /// The target thread, as for tgkill(2); equal to `target` for tkill(2); 0: any thread.
    #[prost(uint32, tag = "10")]
    pub thread: u32,
    /// The sender's session, whose members it may always send SIGCONT; 0: a node-local session.
    #[prost(uint32, tag = "11")]
    pub session: u32,
    /// The target must be a process id, not the id of another of its threads.
    #[prost(bool, tag = "12")]
    pub leads: bool,
    /// For a task: signal its whole process group, including its children, as a terminal key does.
    #[prost(bool, tag = "14")]
    pub kindred: bool,
    /// For a task: it is in the foreground at home, so move it to the foreground on its runner before delivery.
    #[prost(bool, tag = "15")]
    pub foreground: bool,
    /// `si_code` where the sender chose one (sigqueue(3)); 0: SI_QUEUE, the only one that may name another sender.
    #[prost(sint32, tag = "13")]
    pub code: i32,
}

/// Identity and negotiated features of a started task.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StartedTask {
    /// The task's pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The task's start time; see `Signal::start_time`.
    #[prost(uint64, tag = "2")]
    pub start_time: u64,
    /// The node on which the task runs.
    #[prost(uint32, tag = "3")]
    pub node: u32,
    /// The runner has honoured `TaskSpec::on_terminal`.
    #[prost(bool, tag = "4")]
    pub on_terminal: bool,
    /// The runner supports `TaskSpec::sips`.
    #[prost(bool, tag = "5")]
    pub sips: bool,
    /// The task got its own process group, although at home it is a member of another.
    #[prost(bool, tag = "6")]
    pub alone: bool,
    /// The streams of `TaskSpec::on_null` that the runner connected to /dev/null.
    #[prost(uint32, tag = "7")]
    pub on_null: u32,
    /// The task's bulk streams use the wide window. False at first; this message is sent again when it becomes true.
    #[prost(bool, tag = "8")]
    pub wide: bool,
    /// Set if the task is a job agent.
    #[prost(message, optional, tag = "110")]
    pub agent: Option<JobAgent>,
    /// The node from which the task has migrated, or 0.
    #[prost(uint32, tag = "120")]
    pub from: u32,
    /// The threads that it brought along, besides its leader. Their ids belong to other nodes.
    #[prost(uint32, repeated, tag = "121")]
    pub threads: Vec<u32>,
    /// Other processes on the home node hold the stdin pipe too; see [`TaskSpec::shares_input`].
    #[prost(bool, tag = "122")]
    pub shares_input: bool,
}

/// What [`TaskFailure::what`] describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum FailureKind {
    /// A step before the program is executed, such as `chdir /nowhere`.
    Setup = 0,
    /// The execution of the program.
    Exec = 1,
    /// The state of a node. The text is a whole sentence, which needs no errno.
    Node = 2,
}

/// A process that could not be started, or was lost.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskFailure {
    /// errno of the failed step. ENOENT and EACCES from exec correspond to a shell's exit codes 127 and 126.
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    /// What failed, for the user: `exec /ssi/a.out`, `chdir /nowhere`, `node3 is DOWN`.
    #[prost(string, tag = "2")]
    pub what: String,
    /// The node on which the task failed.
    #[prost(uint32, tag = "3")]
    pub node: u32,
    /// Read it by [`TaskFailure::failure_kind`], because releases before 0.3 neither send nor relay it.
    #[prost(enumeration = "FailureKind", optional, tag = "4")]
    pub kind: Option<i32>,
}

impl TaskFailure {
    pub(crate) fn new(kind: FailureKind, errno: i32, what: impl Into<String>, node: u32) -> TaskFailure {
        TaskFailure { errno: errno.cast_unsigned(), what: what.into(), node, kind: Some(kind.into()) }
    }

    /// What has failed.
    pub fn failure_kind(&self) -> FailureKind {
        self.kind.map_or_else(|| crate::compat::older_peers::failure_kind(&self.what), |_| self.kind())
    }

    /// The errno; EIO if the number is out of range.
    pub fn reason(&self) -> Errno {
        let errno = i32::try_from(self.errno).ok().filter(|errno| (1..4096).contains(errno));
        errno.map_or(Errno::IO, Errno::from_raw_os_error)
    }
}
