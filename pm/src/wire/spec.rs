//! The specification of a task, written by its client and completed by `ssid`.

use super::modes::TerminalModes;
use super::placeholder::Ancestry;
use super::{STDIN, STDOUT, stream};
use bytes::Bytes;

/// A resource limit, as setrlimit(2) takes it. `u64::MAX` is infinity.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResourceLimit {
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
pub enum StdioMode {
    /// Three pipes.
    Pipes = 0,
    /// A pseudo-terminal that is the task's controlling terminal.
    Pty = 1,
    /// stdin from a pipe, stdout and stderr in one pipe (the client's own two were the same file).
    Merged = 2,
}

/// The ids that a task runs with. `ssid` overwrites them with the peer credentials of the client's socket.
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

/// The cgroup limits that a client's tasks share on each node; 0: unlimited.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct CgroupLimits {
    /// Memory, bytes.
    #[prost(uint64, tag = "1")]
    pub memory: u64,
    /// Processor time, thousandths of a core.
    #[prost(uint32, tag = "2")]
    pub cpu_permille: u32,
    /// Processes and threads.
    #[prost(uint32, tag = "3")]
    pub processes: u32,
    /// The session id of the command whose cgroup the task joins on each node; 0: the task's own. This keeps a limited command's
    /// remote children under its limits.
    #[prost(fixed64, tag = "4")]
    pub command: u64,
}

impl CgroupLimits {
    /// The lower of each pair of limits, for a command that already runs under `bounds`.
    pub fn within(self, bounds: CgroupLimits) -> CgroupLimits {
        let tighter = |one: u64, other: u64| if one == 0 || other != 0 && other < one { other } else { one };
        let narrow =
            |one: u32, other: u32| u32::try_from(tighter(one.into(), other.into())).unwrap_or(u32::MAX);
        CgroupLimits {
            memory: tighter(self.memory, bounds.memory),
            cpu_permille: narrow(self.cpu_permille, bounds.cpu_permille),
            processes: narrow(self.processes, bounds.processes),
            command: 0,
        }
    }
}

/// Largest encoded `TaskSpec`; leaves room for its envelope in one frame.
pub const SPEC_BYTES_MAX: usize = base::limits::FRAME_BYTES_MAX - (64 << 10);

/// Everything that a process inherits from the one that starts it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskSpec {
    /// The program and its arguments. The program is looked up in the `PATH` of `env` if it holds no slash.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub argv: Vec<Bytes>,
    /// The whole environment, as `NAME=value`.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub env: Vec<Bytes>,
    /// Working directory; empty if the user may not enter the client's, which selects an inaccessible one.
    #[prost(bytes = "vec", tag = "3")]
    pub cwd: Vec<u8>,
    /// umask(2).
    #[prost(uint32, tag = "4")]
    pub umask: u32,
    /// Resource limits; others keep the node's values. `ssid` fills in the client's.
    #[prost(message, repeated, tag = "5")]
    pub limits: Vec<ResourceLimit>,
    /// The client's credentials, filled in by `ssid`.
    #[prost(message, optional, tag = "6")]
    pub credentials: Option<Credentials>,
    /// A `StdioMode` value.
    #[prost(enumeration = "StdioMode", tag = "7")]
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
    /// The pid that the task must have, which its shadow (a stand-in process) holds on the home node; 0: a new one.
    #[prost(uint32, tag = "12")]
    pub keep_pid: u32,
    /// If not empty, the task continues a checkpoint, with this pid and these further thread ids.
    #[prost(uint32, repeated, tag = "200")]
    pub restored_ids: Vec<u32>,
    /// Why it may not start, for example with those ids. Filled in by `ssid`.
    #[prost(message, optional, tag = "201")]
    pub id_conflict: Option<super::TaskFailure>,
    /// The task will be checkpointed, so it should not get the ids that its node hands out first after a reboot.
    #[prost(bool, tag = "202")]
    pub avoids_early_pids: bool,
    /// The task is the keeper of a job's container, whatever program it names.
    #[prost(bool, tag = "203")]
    pub keeps_container: bool,
    /// Signals ignored at the start, bit n-1 for signal n (nohup, `trap ''`).
    #[prost(fixed64, tag = "13")]
    pub ignored_signals: u64,
    /// The parent, group and session of a task with `keep_pid`. `ssid` overwrites the client's value.
    #[prost(message, optional, tag = "14")]
    pub family: Option<Ancestry>,
    /// The command's cgroup limits.
    #[prost(message, optional, tag = "15")]
    pub allowance: Option<CgroupLimits>,
    /// The file to execute, as execve(2) takes it; empty: the one that the first argument names.
    #[prost(bytes = "vec", tag = "17")]
    pub program: Vec<u8>,
    /// Signals blocked at the start, bit n-1 for signal n.
    #[prost(fixed64, tag = "18")]
    pub blocked_signals: u64,
    /// Show cluster-wide totals in `/proc/stat`, `meminfo`, `loadavg`, `cpuinfo` and `uptime`.
    #[prost(bool, tag = "16")]
    pub cluster_resources: bool,
    /// The client has detached from its terminal (setsid), so the loss of its node does not hang up the task.
    #[prost(bool, tag = "19")]
    pub detached: bool,
    /// The client's restrictions and scheduling attributes, which `ssid` reads from the kernel.
    #[prost(message, optional, tag = "20")]
    pub standing: Option<InheritedAttributes>,
    /// The parent-death signal (PR_SET_PDEATHSIG); 0: none.
    #[prost(uint32, tag = "21")]
    pub death_signal: u32,
    /// Without a pty: the standard streams that are the client's controlling terminal, bit n for stream n. They are connected to
    /// the terminal of the task's session, if any, which is relayed as stream `TERMINAL`. See `has_keys`. Absent if the client
    /// has no terminal or predates this field.
    #[prost(uint32, optional, tag = "22")]
    pub on_terminal: Option<u32>,
    /// Stdin is a source that other processes may read later. The client only peeks at the first chunk, and wants an immediate
    /// acknowledgement when the task has read it.
    #[prost(bool, tag = "23")]
    pub sips: bool,
    /// Without a pty: the standard streams that are /dev/null at the client, bit n for stream n. The runner opens its own, and
    /// nothing is relayed.
    #[prost(uint32, tag = "24")]
    pub on_null: u32,
    /// If not empty: a file that must exist and be executable by the user. The task is reported as started once that is checked,
    /// before execve(2); if that fails, the task prints the error and exits as a shell's command does.
    #[prost(bytes = "vec", tag = "25")]
    pub needs: Vec<u8>,
    /// Only with stdin in `on_null`: the client's stdin is a directory, which is open but unreadable, so the task gets a directory too.
    #[prost(bool, tag = "26")]
    pub from_directory: bool,
    /// The modes of the client's terminal, if the task uses it. Absent: the defaults of a new terminal.
    #[prost(message, optional, tag = "27")]
    pub modes: Option<TerminalModes>,
    /// personality(2).
    #[prost(uint32, tag = "28")]
    pub personality: u32,
    /// The task may switch to the wide window. A daemon forwards only fields that it knows, so if this arrives, every hop
    /// supports it. Unset for terminal output, and for a client with many tasks, which would have to buffer that much for each.
    #[prost(bool, tag = "29")]
    pub may_widen: bool,
    /// Set if the task is a job agent.
    #[prost(message, optional, tag = "110")]
    pub agent: Option<JobAgent>,
    /// The command that usage records show instead of `argv`.
    #[prost(bytes = "bytes", repeated, tag = "111")]
    pub accounted_as: Vec<Bytes>,
    /// The task's shadow (home-node stand-in) understands `StatusChange::returned`.
    #[prost(bool, tag = "120")]
    pub may_return: bool,
    /// Clocks that continue in the task.
    #[prost(message, optional, tag = "121")]
    pub clocks: Option<ProcessClocks>,
    /// Only with `sips`: other processes on the home node may read stdin, so every chunk, not only the first, stays in
    /// it until the task has read it. That ends when the client leaves more than 64 KiB unacknowledged.
    #[prost(bool, tag = "122")]
    pub shares_input: bool,
}

/// CLOCK_MONOTONIC and CLOCK_BOOTTIME of a process.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessClocks {
    /// The boot id of the machine that the process ran on.
    #[prost(string, tag = "1")]
    pub boot_id: String,
    /// The clocks' offsets from that machine's.
    #[prost(sint64, repeated, tag = "2")]
    pub offsets_ns: Vec<i64>,
    /// The clocks' values.
    #[prost(sint64, repeated, tag = "3")]
    pub values_ns: Vec<i64>,
}

/// Marks a task that forks a job's ranks on its node.
///
/// It leads a session, has the node's memlock limit, and appears in /proc as a child of its client. Where another task would be
/// killed it gets SIGHUP, so that it can end its descendants; if a signal kills it, its session is killed too.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct JobAgent {
    /// The client's pid, or 0 if that is outside the node view (the node's namespaces). Filled in by `ssid`.
    #[prost(uint32, tag = "1")]
    pub launcher: u32,
    /// The number of tasks that the agent counts as in usage records.
    #[prost(uint32, tag = "2")]
    pub ranks: u32,
}

impl TaskSpec {
    /// True if the task gets the terminal from the start, when its group is in the foreground. A task without both stdin and
    /// stdout on the terminal is part of a pipeline, perhaps with less(1), and stays in the background until it tries to read
    /// (`StatusChange::wants_terminal`).
    pub fn has_keys(&self) -> bool {
        const BOTH: u32 = 1 << STDIN | 1 << STDOUT;
        self.stdio() == StdioMode::Pty || self.on_terminal() & BOTH == BOTH
    }

    /// True if this standard stream is /dev/null.
    pub fn has_null(&self, stream: u32) -> bool {
        self.stdio() != StdioMode::Pty && stream::has(self.on_null, stream)
    }
}

/// Attributes that survive execve(2), and that a process must not escape by starting its program on another node.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct InheritedAttributes {
    /// The nice value.
    #[prost(sint32, tag = "1")]
    pub nice: i32,
    /// PR_SET_NO_NEW_PRIVS is set.
    #[prost(bool, tag = "2")]
    pub no_new_privs: bool,
    /// Its capability bounding set, bit n for number n of capabilities(7).
    #[prost(fixed64, tag = "3")]
    pub bounding: u64,
    /// The CPU and I/O scheduling attributes.
    #[prost(message, optional, tag = "4")]
    pub schedule: Option<SchedulingAttributes>,
    /// The real uid, to which a set-user-id program may switch back.
    #[prost(uint32, optional, tag = "5")]
    pub real_uid: Option<u32>,
    /// The real gid.
    #[prost(uint32, optional, tag = "6")]
    pub real_gid: Option<u32>,
}

/// CPU and I/O scheduling attributes. All zero: the defaults.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SchedulingAttributes {
    /// sched_setscheduler(2): the policy and its flags.
    #[prost(uint32, tag = "1")]
    pub policy: u32,
    /// The static priority for the policy.
    #[prost(uint32, tag = "2")]
    pub priority: u32,
    /// ioprio_set(2).
    #[prost(uint32, tag = "3")]
    pub io_priority: u32,
}
