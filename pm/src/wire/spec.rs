//! What a task is to be, as its client says it and `ssid` fills it in.

use super::kin::Family;
use super::modes::TerminalModes;
use super::{STDIN, STDOUT, stream};
use bytes::Bytes;

/// A resource limit, as setrlimit(2) takes it. `u64::MAX` is infinity.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Limit {
    /// `RLIMIT_*` (the numbers of Linux's generic ABI).
    #[prost(uint32, tag = "1")]
    pub resource: u32,
    /// The soft limit.
    #[prost(uint64, tag = "2")]
    pub soft: u64,
    /// The hard limit.
    #[prost(uint64, tag = "3")]
    pub hard: u64,
}

/// How a task's standard streams are made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum Stdio {
    /// Three pipes.
    Pipes = 0,
    /// A pseudo-terminal that is the task's controlling terminal.
    Pty = 1,
    /// stdin from a pipe, stdout and stderr in one pipe (the client's own two were the same file).
    Merged = 2,
}

/// Whose rights a task runs with. Filled in by `ssid` from the peer credentials of the client's socket:
/// what a client writes here is overwritten.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Credentials {
    /// User id.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Group id.
    #[prost(uint32, tag = "2")]
    pub gid: u32,
    /// Supplementary groups.
    #[prost(uint32, repeated, tag = "3")]
    pub groups: Vec<u32>,
}

/// What all tasks of one client may use together on a node; 0: as much as there is.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Allowance {
    /// Memory, bytes.
    #[prost(uint64, tag = "1")]
    pub memory: u64,
    /// Processor time, thousandths of a core.
    #[prost(uint32, tag = "2")]
    pub cpu_permille: u32,
    /// Processes and threads.
    #[prost(uint32, tag = "3")]
    pub processes: u32,
    /// The command (its session's number) whose tasks share it on each node; 0: that of the task. So whatever a bounded command starts elsewhere is
    /// bounded, too.
    #[prost(fixed64, tag = "4")]
    pub command: u64,
}

impl Allowance {
    /// The tighter of each, for a command that is bounded already and is to have no more than this.
    pub fn within(self, bounds: Allowance) -> Allowance {
        let tighter = |one: u64, other: u64| if one == 0 || other != 0 && other < one { other } else { one };
        let narrow =
            |one: u32, other: u32| u32::try_from(tighter(one.into(), other.into())).unwrap_or(u32::MAX);
        Allowance {
            memory: tighter(self.memory, bounds.memory),
            cpu_permille: narrow(self.cpu_permille, bounds.cpu_permille),
            processes: narrow(self.processes, bounds.processes),
            command: 0,
        }
    }
}

/// Encoded bytes of a [`TaskSpec`]; what surrounds it fits beside it into one frame.
pub const SPEC_BYTES_MAX: usize = base::limits::FRAME_BYTES_MAX - (64 << 10);

/// Everything that a process inherits from the one that starts it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskSpec {
    /// The program and its arguments. The program is looked up in the `PATH` of `env` if it holds no slash.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub argv: Vec<Bytes>,
    /// `NAME=value`, all of it.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub env: Vec<Bytes>,
    /// Working directory; empty: one that the user may not enter, as his own.
    #[prost(bytes = "vec", tag = "3")]
    pub cwd: Vec<u8>,
    /// umask(2).
    #[prost(uint32, tag = "4")]
    pub umask: u32,
    /// Limits to set; others stay as the view has them. Filled in by `ssid` with those that the client has.
    #[prost(message, repeated, tag = "5")]
    pub limits: Vec<Limit>,
    /// See [`Credentials`].
    #[prost(message, optional, tag = "6")]
    pub credentials: Option<Credentials>,
    /// See [`Stdio`].
    #[prost(enumeration = "Stdio", tag = "7")]
    pub stdio: i32,
    /// Terminal rows, with a pty.
    #[prost(uint32, tag = "8")]
    pub rows: u32,
    /// Terminal columns, with a pty.
    #[prost(uint32, tag = "9")]
    pub columns: u32,
    /// If not empty: the task gets one end of a stream socket, its descriptor number in this variable (`PMI_FD`);
    /// the other end is stream 3.
    #[prost(string, tag = "10")]
    pub channel_env: String,
    /// Run it with the node's own procfs at /proc instead of the cluster's (`localview`).
    #[prost(bool, tag = "11")]
    pub local_view: bool,
    /// The pid that the task must have (a shadow with that pid stands on the home node); 0: a fresh one.
    #[prost(uint32, tag = "12")]
    pub keep_pid: u32,
    /// Signals ignored at the start, bit n-1 for signal n (nohup, `trap ''`).
    #[prost(fixed64, tag = "13")]
    pub ignored_signals: u64,
    /// The place among other processes that a task with `keep_pid` has. Filled in by `ssid`: what a client writes here is
    /// overwritten.
    #[prost(message, optional, tag = "14")]
    pub family: Option<Family>,
    /// See [`Allowance`].
    #[prost(message, optional, tag = "15")]
    pub allowance: Option<Allowance>,
    /// The file to execute, as execve(2) takes it; empty: the one that the first argument names.
    #[prost(bytes = "vec", tag = "17")]
    pub program: Vec<u8>,
    /// Signals blocked at the start, bit n-1 for signal n.
    #[prost(fixed64, tag = "18")]
    pub blocked_signals: u64,
    /// Run it with what the whole cluster has in `/proc/stat`, `meminfo`, `loadavg`, `cpuinfo` and `uptime`.
    #[prost(bool, tag = "16")]
    pub cluster_resources: bool,
    /// Its client has left every terminal behind (setsid): the end of the client's node is no hang-up for the task.
    #[prost(bool, tag = "19")]
    pub detached: bool,
    /// What the client had given up or was denied; filled in by `ssid` as the kernel says it.
    #[prost(message, optional, tag = "20")]
    pub standing: Option<Standing>,
    /// The signal that it gets at its parent's end (PR_SET_PDEATHSIG); 0: none.
    #[prost(uint32, tag = "21")]
    pub death_signal: u32,
    /// Without a pty: which of the three standard streams are the terminal of the client's session, bit n for stream n. They are that of the task's
    /// session then, if it has one, which goes by stream [`TERMINAL`]. See [`TaskSpec::has_keys`]. Absent: the client has none, or does not know of this.
    #[prost(uint32, optional, tag = "22")]
    pub on_terminal: Option<u32>,
    /// Its stdin is a pipe that others may read after it: its client wants to hear at once when the first piece was read ([`Piece`]), which it has only
    /// looked at until then.
    #[prost(bool, tag = "23")]
    pub sips: bool,
    /// Without a pty: which of the three standard streams are the client's /dev/null, bit n for stream n. They are that of the task's node then, and
    /// nothing travels.
    #[prost(uint32, tag = "24")]
    pub on_null: u32,
    /// If not empty: a file that must be there and executable for the user. Whoever waits for the task hears that it runs as soon as this is known, and does
    /// not wait for execve(2): should that fail, the task says why and ends as a shell's command does.
    #[prost(bytes = "vec", tag = "25")]
    pub needs: Vec<u8>,
    /// With stdin in `on_null`: it is a directory, which cannot be read but can be had. One of the task's node takes its place.
    #[prost(bool, tag = "26")]
    pub from_directory: bool,
    /// How the terminal of the client is set, of which the task has all or a part. Absent: as a new one is.
    #[prost(message, optional, tag = "27")]
    pub modes: Option<TerminalModes>,
    /// personality(2).
    #[prost(uint32, tag = "28")]
    pub personality: u32,
    /// It may become [wide](super::Started::wide). Where this arrives, all on the way know of that: a daemon passes on only what it understands. Not for
    /// output to a terminal, nor for one of many tasks of a client, which would have to hold that much for each.
    #[prost(bool, tag = "29")]
    pub may_widen: bool,
    /// Set if the task is a job agent.
    #[prost(message, optional, tag = "110")]
    pub agent: Option<JobAgent>,
    /// The command that usage records show instead of `argv`.
    #[prost(bytes = "bytes", repeated, tag = "111")]
    pub accounted_as: Vec<Bytes>,
    /// Its shadow understands [`Change::returned`](super::Change::returned).
    #[prost(bool, tag = "120")]
    pub may_return: bool,
    /// Clocks that continue in the task.
    #[prost(message, optional, tag = "121")]
    pub clocks: Option<Clocks>,
    /// With `sips`: other processes at home hold that pipe, so every piece stays in it until the task has read it, not only the first.
    #[prost(bool, tag = "122")]
    pub shares_input: bool,
}

/// CLOCK_MONOTONIC and CLOCK_BOOTTIME of a process.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Clocks {
    /// The boot of the machine that it ran on.
    #[prost(string, tag = "1")]
    pub boot_id: String,
    /// How far they are ahead of that machine's.
    #[prost(sint64, repeated, tag = "2")]
    pub offsets_ns: Vec<i64>,
    /// What they read.
    #[prost(sint64, repeated, tag = "3")]
    pub values_ns: Vec<i64>,
}

/// Marks a task that forks a job's ranks on its node.
///
/// It leads a session, has the node's memlock limit, and appears in /proc as a child of its client. Where another task would be
/// killed it gets SIGHUP, so that it can end its descendants; if a signal kills it, its session is killed too.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct JobAgent {
    /// The client's pid, or 0 if that is outside the node view. Filled in by `ssid`.
    #[prost(uint32, tag = "1")]
    pub launcher: u32,
    /// How many tasks it counts as in usage records.
    #[prost(uint32, tag = "2")]
    pub ranks: u32,
}

impl TaskSpec {
    /// True if the task has its terminal from the start, when its group is in the foreground. One that has neither stdin nor stdout there, or only one of
    /// the two, has neighbours in a pipeline, and less(1) may be among them: it waits in the background until it wants to read
    /// ([`Change::wants_terminal`](super::Change::wants_terminal)).
    pub fn has_keys(&self) -> bool {
        const BOTH: u32 = 1 << STDIN | 1 << STDOUT;
        self.stdio() == Stdio::Pty || self.on_terminal() & BOTH == BOTH
    }

    /// True if this standard stream is /dev/null.
    pub fn has_null(&self, stream: u32) -> bool {
        self.stdio() != Stdio::Pty && stream::has(self.on_null, stream)
    }
}

/// What a process keeps over execve(2), and may not shake off by having another node start its program.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Standing {
    /// Its nice value.
    #[prost(sint32, tag = "1")]
    pub nice: i32,
    /// No program gives it more rights (PR_SET_NO_NEW_PRIVS).
    #[prost(bool, tag = "2")]
    pub no_new_privs: bool,
    /// Its capability bounding set, bit n for number n of capabilities(7).
    #[prost(fixed64, tag = "3")]
    pub bounding: u64,
    /// How it is scheduled.
    #[prost(message, optional, tag = "4")]
    pub schedule: Option<Schedule>,
    /// Who it really is: a program that runs as somebody else (set-user-id) may go back to that.
    #[prost(uint32, optional, tag = "5")]
    pub real_uid: Option<u32>,
    /// Its real group.
    #[prost(uint32, optional, tag = "6")]
    pub real_gid: Option<u32>,
}

/// Whose turn it is. All zero: like most.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Schedule {
    /// sched_setscheduler(2): the policy and its flags.
    #[prost(uint32, tag = "1")]
    pub policy: u32,
    /// The priority that goes with it.
    #[prost(uint32, tag = "2")]
    pub priority: u32,
    /// ioprio_set(2).
    #[prost(uint32, tag = "3")]
    pub io_priority: u32,
}
