//! The state of a frozen process, except the content of its memory.

use super::loans::{Loan, ObjectId};
use super::ranges::Range;
use crate::wire::{ResourceLimit, SchedulingAttributes};

/// A file that the process has open or mapped.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileId {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The file is on the cluster filesystem, where the inode number identifies it.
    #[prost(bool, tag = "2")]
    pub shared: bool,
    #[prost(uint64, tag = "3")]
    pub device: u64,
    #[prost(uint64, tag = "4")]
    pub inode: u64,
    #[prost(uint64, tag = "5")]
    pub size: u64,
    #[prost(sint64, tag = "6")]
    pub modified_ns: i64,
    /// SHA-256 of a node-local file, if the target is another machine. In a checkpoint, an open shared file has the
    /// hash of a sample here.
    #[prost(bytes = "vec", tag = "7")]
    pub digest: Vec<u8>,
    #[prost(bool, tag = "20")]
    pub is_directory: bool,
    /// It has this path and inode number in a lent directory.
    #[prost(bool, tag = "30")]
    pub is_lent: bool,
    /// The open file itself is lent.
    #[prost(message, optional, tag = "31")]
    pub loan: Option<Loan>,
    /// It is one of [`Image::segments`].
    #[prost(uint32, optional, tag = "32")]
    pub segment: Option<u32>,
    /// It is one of [`Image::rings`].
    #[prost(uint32, optional, tag = "33")]
    pub ring: Option<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Mapping {
    #[prost(uint64, tag = "1")]
    pub start: u64,
    #[prost(uint64, tag = "2")]
    pub end: u64,
    #[prost(uint32, tag = "3")]
    pub protection: u32,
    /// The flags for mmap(2).
    #[prost(uint32, tag = "4")]
    pub flags: u32,
    /// Absent for anonymous memory, and for a file that travels as a copy.
    #[prost(message, optional, tag = "5")]
    pub file: Option<FileId>,
    #[prost(uint64, tag = "6")]
    pub offset: u64,
    /// The name of a mapping that the kernel provides, such as `[vdso]`.
    #[prost(string, tag = "7")]
    pub special: String,
    /// madvise(2) values in force.
    #[prost(uint32, repeated, tag = "8")]
    pub advice: Vec<u32>,
    #[prost(bool, tag = "9")]
    pub locked: bool,
    /// Writes were tracked since pre-copy began, so the pages already sent are valid.
    #[prost(bool, tag = "10")]
    pub tracked: bool,
    /// Guard pages installed by madvise(2).
    #[prost(message, repeated, tag = "11")]
    pub guards: Vec<Range>,
    /// It is shared, and its file is open for writing.
    #[prost(bool, tag = "30")]
    pub may_write: bool,
    /// The pages of a segment that travel through this mapping.
    #[prost(message, repeated, tag = "31")]
    pub content: Vec<Range>,
    /// The inode number of a file that travels as a copy, or else 0.
    #[prost(uint64, tag = "32")]
    pub copied_inode: u64,
    /// For a copy with changed pages, the start of the mapping that has the file's content, or else 0.
    #[prost(uint64, tag = "33")]
    pub alias: u64,
    /// How many bytes at the end of a copy lie beyond the end of its file.
    #[prost(uint64, tag = "34")]
    pub bytes_beyond_end: u64,
}

impl Mapping {
    pub fn is_segment(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.segment.is_some())
    }

    pub fn is_ring(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.ring.is_some())
    }

    pub fn wants_huge_pages(&self) -> bool {
        self.advice.contains(&(libc::MADV_HUGEPAGE as u32))
    }

    pub fn range(&self) -> Range {
        Range { start: self.start, end: self.end }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum DescriptionKind {
    /// A regular file or a directory.
    File = 0,
    /// `/dev/null` or a similar stateless device.
    Device = 1,
    /// The standard stream `index`, which the shadow relays.
    Stream = 2,
    /// The controlling terminal. `index` is a standard stream that is open on it, or 3 if there is none.
    Terminal = 3,
    /// An end of [`Image::pipes`]`[index]`.
    Pipe = 4,
    /// An eventfd. It and the next three have a [`FileDescription::event`].
    EventCounter = 5,
    Timer = 6,
    Signals = 7,
    Epoll = 8,
    /// An end of [`Image::socket_pairs`]`[index / 2]`.
    SocketPair = 9,
    /// [`Image::segments`]`[index]`.
    Segment = 10,
    /// [`Image::relayed`]`[index]`.
    Relayed = 11,
    /// `/proc/self/mem`, through which a compiler such as Julia's writes its code. Only checkpoints have it.
    OwnMemory = 12,
    /// [`Image::rings`]`[index]`.
    Ring = 13,
}

/// An open file description.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileDescription {
    #[prost(enumeration = "DescriptionKind", tag = "1")]
    pub kind: i32,
    #[prost(uint32, tag = "2")]
    pub index: u32,
    /// The flags for open(2).
    #[prost(uint32, tag = "3")]
    pub flags: u32,
    #[prost(uint64, tag = "4")]
    pub offset: u64,
    #[prost(message, optional, tag = "5")]
    pub file: Option<FileId>,
    #[prost(message, optional, tag = "30")]
    pub event: Option<EventState>,
    #[prost(message, repeated, tag = "31")]
    pub locks: Vec<Lock>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Descriptor {
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// An index into [`Image::descriptions`].
    #[prost(uint32, tag = "2")]
    pub description: u32,
    #[prost(bool, tag = "3")]
    pub close_on_exec: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Pipe {
    #[prost(uint32, tag = "1")]
    pub capacity: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub content: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Thread {
    #[prost(uint32, tag = "1")]
    pub id: u32,
    #[prost(uint64, repeated, tag = "2")]
    pub registers: Vec<u64>,
    /// Floating-point and vector registers.
    #[prost(bytes = "vec", tag = "3")]
    pub extended: Vec<u8>,
    #[prost(uint64, tag = "4")]
    pub blocked: u64,
    /// The thread's pending signals, one `siginfo_t` each.
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub pending: Vec<Vec<u8>>,
    /// A `stack_t`.
    #[prost(bytes = "vec", tag = "6")]
    pub alternate_stack: Vec<u8>,
    /// Address, length and signature of the thread's restartable sequence (rseq) area.
    #[prost(uint64, repeated, tag = "7")]
    pub rseq: Vec<u64>,
    /// Address and length of the thread's robust futex list.
    #[prost(uint64, repeated, tag = "8")]
    pub robust_list: Vec<u64>,
    #[prost(uint64, tag = "9")]
    pub clear_tid: u64,
    #[prost(bytes = "vec", tag = "10")]
    pub name: Vec<u8>,
    #[prost(sint32, tag = "11")]
    pub nice: i32,
    #[prost(message, optional, tag = "12")]
    pub schedule: Option<SchedulingAttributes>,
    #[prost(uint64, tag = "13")]
    pub timer_slack: u64,
    #[prost(uint32, tag = "14")]
    pub death_signal: u32,
    #[prost(uint32, tag = "15")]
    pub personality: u32,
    /// The cores to which it is bound, if it is.
    #[prost(uint32, repeated, tag = "30")]
    pub cpus: Vec<u32>,
    /// The number of zeros that were cut from the end of `extended`.
    #[prost(uint32, tag = "31")]
    pub omitted_zeros: u32,
}

impl Thread {
    /// Cuts the unused registers from the end of `extended`. Those of AMX alone take 8 KiB.
    pub(crate) fn trim_registers(&mut self) {
        let used = self.extended.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        self.omitted_zeros += (self.extended.len() - used) as u32;
        self.extended.truncate(used);
    }
}

/// A POSIX timer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Timer {
    #[prost(uint32, tag = "1")]
    pub id: u32,
    #[prost(sint32, tag = "2")]
    pub clock: i32,
    /// A `struct sigevent`.
    #[prost(bytes = "vec", tag = "3")]
    pub event: Vec<u8>,
    /// A `struct itimerspec`.
    #[prost(bytes = "vec", tag = "4")]
    pub setting: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ThreadCredentials {
    /// Real, effective, saved and filesystem id.
    #[prost(uint32, repeated, tag = "1")]
    pub uids: Vec<u32>,
    #[prost(uint32, repeated, tag = "2")]
    pub gids: Vec<u32>,
    #[prost(uint32, repeated, tag = "3")]
    pub groups: Vec<u32>,
    /// Effective, permitted, inheritable, bounding and ambient set.
    #[prost(uint64, repeated, tag = "4")]
    pub capabilities: Vec<u64>,
    #[prost(bool, tag = "5")]
    pub no_new_privs: bool,
}

/// The checkpoint of a frozen process, without the contents of its memory.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Image {
    #[prost(message, repeated, tag = "1")]
    pub mappings: Vec<Mapping>,
    #[prost(message, repeated, tag = "2")]
    pub descriptions: Vec<FileDescription>,
    /// The open descriptors, in ascending order.
    #[prost(message, repeated, tag = "3")]
    pub descriptors: Vec<Descriptor>,
    #[prost(message, repeated, tag = "4")]
    pub pipes: Vec<Pipe>,
    /// The pipe of a task's standard input, with what the task has not read.
    #[prost(message, optional, tag = "5")]
    pub input: Option<Pipe>,
    /// The threads, leader first.
    #[prost(message, repeated, tag = "6")]
    pub threads: Vec<Thread>,
    /// The kernel's `struct sigaction` for signals 1 to 64.
    #[prost(bytes = "vec", tag = "7")]
    pub actions: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "8")]
    pub pending: Vec<Vec<u8>>,
    /// A `struct itimerval` for each of the three interval timers.
    #[prost(bytes = "vec", tag = "9")]
    pub interval_timers: Vec<u8>,
    #[prost(message, repeated, tag = "10")]
    pub timers: Vec<Timer>,
    #[prost(message, optional, tag = "11")]
    pub credentials: Option<ThreadCredentials>,
    #[prost(message, repeated, tag = "12")]
    pub limits: Vec<ResourceLimit>,
    #[prost(message, optional, tag = "13")]
    pub directory: Option<FileId>,
    #[prost(message, optional, tag = "14")]
    pub program: Option<FileId>,
    /// The eleven addresses of `struct prctl_mm_map`.
    #[prost(uint64, repeated, tag = "15")]
    pub layout: Vec<u64>,
    #[prost(bytes = "vec", tag = "16")]
    pub auxv: Vec<u8>,
    #[prost(uint32, tag = "17")]
    pub umask: u32,
    #[prost(bool, tag = "18")]
    pub dumpable: bool,
    #[prost(bool, tag = "19")]
    pub subreaper: bool,
    #[prost(bool, tag = "20")]
    pub keeps_capabilities: bool,
    #[prost(bool, tag = "21")]
    pub huge_pages_disabled: bool,
    #[prost(sint32, tag = "22")]
    pub oom_score_adj: i32,
    /// The membarrier(2) commands for which the process has registered.
    #[prost(uint32, tag = "23")]
    pub barriers: u32,
    /// The processor features that the process has requested permission to use.
    #[prost(uint64, tag = "24")]
    pub features: u64,
    #[prost(message, optional, tag = "25")]
    pub hooks: Option<SyscallHooks>,
    #[prost(message, repeated, tag = "30")]
    pub socket_pairs: Vec<SocketPair>,
    #[prost(message, repeated, tag = "31")]
    pub segments: Vec<Segment>,
    #[prost(message, repeated, tag = "32")]
    pub relayed: Vec<RelayedStream>,
    #[prost(message, repeated, tag = "33")]
    pub children: Vec<Child>,
    /// Only in a checkpoint or a saved job.
    #[prost(message, optional, tag = "34")]
    pub cpu_numbers: Option<CpuNumbers>,
    #[prost(message, repeated, tag = "35")]
    pub rings: Vec<Ring>,
}

/// The cores of a process's job, or else of its node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CpuNumbers {
    /// Those to which a thread is bound come first.
    #[prost(message, repeated, tag = "1")]
    pub cores: Vec<CpuNumber>,
    /// The address of the hook that translates them, if the process has one.
    #[prost(uint64, optional, tag = "2")]
    pub hook: Option<u64>,
}

/// What the process calls a core, and what the kernel called it at the save.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct CpuNumber {
    #[prost(uint32, tag = "1")]
    pub seen: u32,
    #[prost(uint32, tag = "2")]
    pub real: u32,
}

impl Image {
    /// Each description with its lowest descriptor.
    pub fn numbered_descriptions(&self) -> impl Iterator<Item = (u32, &FileDescription)> {
        let mut seen = std::collections::BTreeSet::new();
        let first = self.descriptors.iter().filter(move |open| seen.insert(open.description));
        first.filter_map(|open| Some((open.number, self.descriptions.get(open.description as usize)?)))
    }

    /// False if a target of release 0.2 would ignore a part of the image.
    pub fn suits_old_target(&self) -> bool {
        let is_plain = |file: &Option<FileId>| file.as_ref().is_none_or(FileId::is_plain);
        self.children.is_empty()
            && self.descriptions.iter().all(|open| {
                open.kind() <= DescriptionKind::Pipe && open.locks.is_empty() && is_plain(&open.file)
            })
            && self.mappings.iter().all(|mapping| !mapping.may_write && is_plain(&mapping.file))
            && self.threads.iter().all(|thread| thread.cpus.is_empty())
    }
}

impl FileId {
    /// True if the target must find the file among its own.
    pub fn is_plain(&self) -> bool {
        !self.is_lent && self.loan.is_none() && self.segment.is_none() && self.ring.is_none()
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Child {
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The wait status of a zombie.
    #[prost(uint32, optional, tag = "2")]
    pub status: Option<u32>,
    /// None for a zombie that goes with the original.
    #[prost(message, optional, tag = "3")]
    pub loan: Option<Loan>,
    #[prost(bool, tag = "4")]
    pub leads_group: bool,
}

/// Each kind uses a few of the fields.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EventState {
    /// The counter, the timer's unread ticks, or the signal mask.
    #[prost(uint64, tag = "1")]
    pub value: u64,
    /// For eventfd(2) or timerfd_settime(2).
    #[prost(uint32, tag = "2")]
    pub flags: u32,
    #[prost(uint32, tag = "3")]
    pub clock: u32,
    #[prost(uint64, tag = "4")]
    pub expiry_ns: u64,
    #[prost(uint64, tag = "5")]
    pub interval_ns: u64,
    #[prost(message, repeated, tag = "6")]
    pub watches: Vec<Watch>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Watch {
    #[prost(uint32, tag = "1")]
    pub descriptor: u32,
    #[prost(uint32, tag = "2")]
    pub events: u32,
    #[prost(uint64, tag = "3")]
    pub data: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum LockKind {
    Flock = 0,
    OpenFile = 1,
    Posix = 2,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Lock {
    #[prost(enumeration = "LockKind", tag = "1")]
    pub kind: i32,
    /// This and the rest are as in `struct flock`.
    #[prost(int32, tag = "2")]
    pub mode: i32,
    #[prost(uint64, tag = "3")]
    pub start: u64,
    #[prost(uint64, tag = "4")]
    pub length: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct RelayedStream {
    #[prost(message, required, tag = "1")]
    pub loan: Loan,
    /// How much the process has read since the loan began.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// Empty for a pipe.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub options: Vec<Vec<u8>>,
    /// For TCP: the process's address and its peer's.
    #[prost(string, repeated, tag = "4")]
    pub addresses: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Segment {
    #[prost(message, required, tag = "1")]
    pub object: ObjectId,
    #[prost(uint64, tag = "2")]
    pub size: u64,
    #[prost(uint32, tag = "3")]
    pub seals: u32,
    /// The content that only a descriptor reaches, by offset.
    #[prost(btree_map = "uint64, bytes", tag = "4")]
    pub unmapped: std::collections::BTreeMap<u64, Vec<u8>>,
}

/// An io_uring that has no request under way. Its memory is given in words, without the zeros at the end.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Ring {
    #[prost(message, required, tag = "1")]
    pub object: ObjectId,
    /// Where its kernel keeps the parts of `queues`, as in `struct io_uring_params`.
    #[prost(uint32, repeated, tag = "2")]
    pub offsets: Vec<u32>,
    #[prost(uint32, repeated, tag = "3")]
    pub queues: Vec<u32>,
    #[prost(uint32, repeated, tag = "4")]
    pub requests: Vec<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SocketPair {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    /// Only one if the other has been closed.
    #[prost(message, repeated, tag = "2")]
    pub ends: Vec<SocketEnd>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SocketEnd {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub unread: Vec<Vec<u8>>,
    /// No more will arrive.
    #[prost(bool, tag = "2")]
    pub is_shut_down: bool,
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub options: Vec<Vec<u8>>,
    #[prost(uint32, tag = "4")]
    pub send_buffer: u32,
}

/// A location at which the process makes a system call that gets a hook.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CallSite {
    #[prost(uint64, tag = "1")]
    pub address: u64,
    /// The original instructions, up to the system call.
    #[prost(bytes = "vec", tag = "2")]
    pub code: Vec<u8>,
    /// The address of its hook; 0 if it has none yet.
    #[prost(uint64, tag = "3")]
    pub hook: u64,
}

/// A row of the hooks' table; `sys::clock_hook` has the keys and their units.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct CpuTime {
    #[prost(sint64, tag = "1")]
    pub key: i64,
    #[prost(uint64, tag = "2")]
    pub total: u64,
    #[prost(uint64, tag = "3")]
    pub user: u64,
    #[prost(uint64, tag = "4")]
    pub system: u64,
}

/// The patched call sites, and the values that their hooks must report.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SyscallHooks {
    #[prost(message, repeated, tag = "1")]
    pub sites: Vec<CallSite>,
    /// The time used on all nodes so far.
    #[prost(message, repeated, tag = "2")]
    pub times: Vec<CpuTime>,
    /// The new table's generation, which differs from the one in the hooks' current table.
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    /// The device number that the process sees for the cluster filesystem.
    #[prost(uint64, optional, tag = "4")]
    pub device: Option<u64>,
}

/// The properties of a machine on which a running process may depend.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MachineFeatures {
    #[prost(string, tag = "1")]
    pub boot_id: String,
    #[prost(string, tag = "2")]
    pub processor: String,
    #[prost(uint32, tag = "3")]
    pub extended_bytes: u32,
    #[prost(bytes = "vec", tag = "4")]
    pub vdso: Vec<u8>,
    /// The name of the node's shared root; empty for the host's.
    #[prost(string, tag = "15")]
    pub root: String,
}
