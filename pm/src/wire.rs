//! What travels between the parts of process management. Three conversations, one file each, and what occurs in more
//! than one of them here and in [`call`]:
//!
//! - [`init`]: `ssid` (or `ssid --data`) and the `ssi-init` of the same node, over a Unix stream socket.
//! - [`client`]: a command (`onnode`, `ssirun`, ...) and the `ssid` of its node, over the admin socket.
//! - [`peer`]: `ssid` and `ssid`, over the fabric.
//!
//! What a shadow is sent travels as [`record`]s in a stream of its task.
//!
//! A task is one process that a client had started somewhere. Its streams (stdin, stdout, stderr, a pty, a
//! wire-up channel) are numbered byte sequences with offsets from end to end: `ssi-init` holds what the client
//! has not acknowledged, the client holds what `ssi-init` has not accepted, and the daemons between them may die
//! and come back without a byte lost or doubled.

pub mod call;
pub mod client;
pub mod group;
pub mod image;
pub mod init;
pub mod kin;
pub mod modes;
pub mod origin;
pub mod peer;
pub mod record;
mod spec;
pub(crate) mod stream;
pub mod usage;
mod window;

use rustix::io::Errno;
pub use spec::{
    Allowance, Clocks, Credentials, JobAgent, Limit, SPEC_BYTES_MAX, Schedule, Standing, Stdio, TaskSpec,
};
pub use stream::{
    CHANNEL, Mark, OUTPUTS, Piece, REFUSED, SIGNALS, STDERR, STDIN, STDOUT, TERMINAL, TO_THE_END,
};
pub use window::{WIDE_FROM, Window};

/// Who a task is, everywhere: the client that asked for it and its place among that client's tasks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct TaskId {
    /// The node of the client.
    #[prost(uint32, tag = "1")]
    pub home: u32,
    /// The client's session: random, chosen by the client, the same after it connects again.
    #[prost(fixed64, tag = "2")]
    pub session: u64,
    /// The task's place among the session's tasks, chosen by the client.
    #[prost(uint32, tag = "3")]
    pub index: u32,
    /// The user whose task it is, filled in by `ssid` from the peer credentials of the client's socket. It is a part of
    /// the name: a session number that another user has learnt names nothing of theirs, on no node and in no later life
    /// of a daemon.
    #[prost(uint32, tag = "4")]
    pub uid: u32,
}

/// What changed about a task, as wait4(2) tells it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Change {
    /// The status word: exit code, death by signal with the core-dump bit, stop with its signal, 0xffff for continue.
    #[prost(uint32, tag = "1")]
    pub wait_status: u32,
    /// User time consumed, microseconds; set at the end.
    #[prost(uint64, tag = "2")]
    pub user_us: u64,
    /// System time consumed, microseconds; set at the end.
    #[prost(uint64, tag = "3")]
    pub system_us: u64,
    /// Peak resident set, KiB; set at the end.
    #[prost(uint64, tag = "4")]
    pub rss_peak_kib: u64,
    /// True if the task has ended.
    #[prost(bool, tag = "5")]
    pub ended: bool,
    /// How long it ran, milliseconds; set at the end.
    #[prost(uint64, tag = "6")]
    pub elapsed_ms: u64,
    /// How far its stdout and stderr reach that it has written itself; set at the end. What others write to them comes behind that.
    /// [`TO_THE_END`]: nobody else has the stream.
    #[prost(message, repeated, tag = "7")]
    pub written: Vec<Mark>,
    /// How many bytes of its stdin were read; set at the end, if that was a pipe and it is known.
    #[prost(uint64, optional, tag = "8")]
    pub taken: Option<u64>,
    /// Somebody has sent it the signal that has stopped it. No terminal has.
    #[prost(bool, tag = "9")]
    pub asked: bool,
    /// Set at the end: the last signal that a key of its terminal was for it; 0: none.
    #[prost(uint32, tag = "10")]
    pub key: u32,
    /// Which of the task's changes it is, from 1; 0 from a node of an earlier version. New daemons are told the last one again, and may have
    /// missed those before it: this tells a second stop from the first.
    #[prost(uint64, tag = "11")]
    pub sequence: u64,
    /// Set at the end if the task returns home to replace its shadow: the input that it has not read.
    #[prost(bytes = "bytes", optional, tag = "120")]
    pub returned: Option<bytes::Bytes>,
}

impl Change {
    /// The signal that has stopped the task; `None` if it was not stopped.
    pub fn stopped_by(&self) -> Option<i32> {
        (self.wait_status & 0xff == 0x7f).then_some((self.wait_status >> 8 & 0xff) as i32)
    }

    /// True if it was stopped because it reads a terminal, or sets its modes, without having it.
    pub fn wants_terminal(&self) -> bool {
        !self.asked && self.stopped_by().is_some_and(kin::wants_terminal)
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
    /// The task has the terminal at its home: it is in the foreground where it runs, too.
    #[prost(bool, tag = "3")]
    pub foreground: bool,
}

/// A signal on its way, with what the receiver's siginfo_t shall say.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Signal {
    /// The target as kill(2) takes it: > 0 a process, < -1 a process group, -1 everybody. A group, or everybody, is that of the
    /// receiving node alone.
    #[prost(sint32, tag = "1")]
    pub target: i32,
    /// The target's start time (clock ticks since boot, /proc/PID/stat field 22); 0: whoever has the id.
    #[prost(uint64, tag = "2")]
    pub start_time: u64,
    /// Signal number; 0 only checks.
    #[prost(uint32, tag = "3")]
    pub number: u32,
    /// Pid of the sender.
    #[prost(uint32, tag = "4")]
    pub sender: u32,
    /// Credentials that the check is made with: real uid, effective uid of the sender.
    #[prost(uint32, tag = "5")]
    pub sender_uid: u32,
    /// Effective user id of the sender.
    #[prost(uint32, tag = "6")]
    pub sender_euid: u32,
    /// True: the sender is the cluster itself or holds CAP_KILL; no check.
    #[prost(bool, tag = "7")]
    pub privileged: bool,
    /// What sigqueue(3) sends along.
    #[prost(fixed64, tag = "8")]
    pub value: u64,
    /// The call that sends it; with a name it is delivered once, however often it is asked for.
    #[prost(message, optional, tag = "9")]
    pub call: Option<call::CallId>,
    /// The thread of the target that gets it, as tgkill(2) names it; the target itself, as tkill(2) does; 0: any of its
    /// threads.
    #[prost(uint32, tag = "10")]
    pub thread: u32,
    /// The sender's session, whose members it may always send SIGCONT; 0: one that has no meaning elsewhere.
    #[prost(uint32, tag = "11")]
    pub session: u32,
    /// The target is a process, and not a thread of one that may stand for it.
    #[prost(bool, tag = "12")]
    pub leads: bool,
    /// For a task: its whole process group is meant, as by a key on the terminal. What the task has forked gets it too.
    #[prost(bool, tag = "14")]
    pub kindred: bool,
    /// For a task: it has the terminal at its home, and gets it where it runs before the signal.
    #[prost(bool, tag = "15")]
    pub foreground: bool,
    /// `si_code` where the sender chose one (sigqueue(3)); 0: SI_QUEUE, the only one that may name another sender.
    #[prost(sint32, tag = "13")]
    pub code: i32,
}

/// A process started: who it is.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Started {
    /// Its pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// Its start time, see [`Signal::start_time`].
    #[prost(uint64, tag = "2")]
    pub start_time: u64,
    /// Where it runs.
    #[prost(uint32, tag = "3")]
    pub node: u32,
    /// It has what [`TaskSpec::on_terminal`] asks for.
    #[prost(bool, tag = "4")]
    pub on_terminal: bool,
    /// [`TaskSpec::sips`] is understood.
    #[prost(bool, tag = "5")]
    pub sips: bool,
    /// It was started in a process group of its own, though at its home it is in another's.
    #[prost(bool, tag = "6")]
    pub alone: bool,
    /// Those of [`TaskSpec::on_null`] that are /dev/null there.
    #[prost(uint32, tag = "7")]
    pub on_null: u32,
    /// Those of its streams that carry much have a wide [`Window`]. Never at first: all this is told again when it becomes so.
    #[prost(bool, tag = "8")]
    pub wide: bool,
    /// See [`TaskSpec::agent`].
    #[prost(message, optional, tag = "110")]
    pub agent: Option<JobAgent>,
    /// The node that it has migrated from, or 0.
    #[prost(uint32, tag = "120")]
    pub from: u32,
    /// The threads that it brought along, besides its leader. Their ids belong to other nodes.
    #[prost(uint32, repeated, tag = "121")]
    pub threads: Vec<u32>,
    /// See [`TaskSpec::shares_input`].
    #[prost(bool, tag = "122")]
    pub shares_input: bool,
}

/// A process that could not be started, or was lost.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Failed {
    /// errno of the step that failed; ENOENT and EACCES of exec mean what a shell makes 127 and 126 of.
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    /// What failed, for the user: `exec /ssi/a.out`, `chdir /nowhere`, `node3 is DOWN`.
    #[prost(string, tag = "2")]
    pub what: String,
    /// The node it failed on.
    #[prost(uint32, tag = "3")]
    pub node: u32,
}

impl Failed {
    /// The errno; EIO for a number that is none.
    pub fn reason(&self) -> Errno {
        let errno = i32::try_from(self.errno).ok().filter(|errno| (1..4096).contains(errno));
        errno.map_or(Errno::IO, Errno::from_raw_os_error)
    }
}
