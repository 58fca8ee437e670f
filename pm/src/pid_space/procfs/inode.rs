//! The encoding of FUSE inode numbers. They are self-describing, so a restarted daemon can decode them.
//!
//! ```text
//!   63      56 55       32 31        8 7       0
//!  | class    | pid        | tid       | file    |     LocalEntry: class, then 56 bits of the name's hash
//!                           | salt      | file    |     ProcessLink, LocalLink
//!                           | hash of the name    |     LocalFile
//!   63      56 55    34 33    22 21   20 19     0
//!  | class    | pid    | salt   | access | number |     Fd, FdInfo
//!   63  62  61        60       59   38 37        0
//!  | 0 | 1 | Process | Remote | pid   | start time |   Local and Process, unless the start time is unknown
//! ```

use super::files::{FILES, ProcFile, file_index};
use fuse::Errno;

/// A file, link or directory in the cluster-wide /proc.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ProcInode {
    /// /proc itself.
    Root,
    /// The directory of a local process.
    Local { pid: u32, start: StartTime },
    /// A file of a local process, identified by the hash of its name: a symlink to the real one.
    LocalFile { pid: u32, hash: u32 },
    /// `exe`, `cwd` or `root` of a local process (an index into `FILES`); for `salt`, see `ProcessLink`.
    LocalLink { pid: u32, salt: u32, file: u8 },
    /// The `task` directory of a local process.
    LocalTasks { pid: u32 },
    /// The directory of a local thread.
    LocalTask { pid: u32, tid: u32 },
    /// A symlink in a local thread's directory, identified by its position in the real one, which is the same for every thread
    /// until reboot.
    LocalTaskFile { pid: u32, tid: u32, place: u8 },
    /// Another entry of the real procfs root, known by the hash of its name: a symlink.
    LocalEntry { hash: u64 },
    /// `sys`, a directory of links like /proc itself. The view binds the real one over it, unless an older release created the
    /// view.
    Sys,
    /// `.local`, through which the links into the real procfs lead. The view binds the real one over it, as over `sys`.
    Real,
    /// A link in `.local` to an entry of the real procfs root, known by the hash of its name.
    RealEntry { hash: u64 },
    /// A link in `.local` to the directory of a process or thread.
    RealProcess { pid: u32 },
    /// The directory of a foreign process.
    Process { pid: u32, start: StartTime },
    /// A file of a foreign process; `file` is an index into [`FILES`].
    ProcessFile { pid: u32, file: u8 },
    /// A symlink of a foreign process. The kernel caches a link's target for the inode's lifetime, but a process can change
    /// directory, so each LOOKUP returns a new `salt` and thus a new inode.
    ProcessLink { pid: u32, salt: u32, file: u8 },
    /// The `task` directory of a foreign process.
    Tasks { pid: u32 },
    /// The directory of a foreign thread.
    Task { pid: u32, tid: u32 },
    /// A file of a foreign thread.
    TaskFile { pid: u32, tid: u32, file: u8 },
    /// `fd` of a foreign process, or of one of its threads.
    Fds { pid: u32 },
    /// `fdinfo` of a foreign process, or of one of its threads.
    FdInfos { pid: u32 },
    /// A link in `fd`; for `salt`, see `ProcessLink`.
    Fd { pid: u32, salt: u32, fd: Fd },
    /// A file in `fdinfo`.
    FdInfo { pid: u32, fd: u32 },
    /// `/proc/.cluster`, the directory of cluster-wide `stat`, `meminfo`, ...
    Cluster,
    /// A file in `/proc/.cluster`; `file` is an index into [`super::resources::NAMES`].
    ClusterFile { file: u8 },
    /// `goto` of any process: writing a node to it moves the process.
    Goto { pid: u32 },
}

/// Tells a process from the others that have its pid before or after it. The values are clock ticks since boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum StartTime {
    /// The process's node has not told it, or a daemon of an older release has made the inode.
    Unknown,
    /// That of the process, or of its shadow, on this node. It stays the same while the process moves.
    Local(u64),
    /// That of the process on the node where it runs.
    Remote(u64),
}

impl StartTime {
    /// Fails unless the process that has the pid now, and started at `current`, is this one.
    pub(crate) fn confirm(self, current: StartTime) -> Result<(), Errno> {
        if self == current { Ok(()) } else { Err(Errno::STALE) }
    }

    /// The start time in a row of another node's table, where 0 stands for none.
    pub(crate) fn of_row(ticks: u64) -> StartTime {
        if ticks == 0 { StartTime::Unknown } else { StartTime::Remote(ticks) }
    }
}

const HAS_START: u64 = 1 << 62;
const IS_FOREIGN: u64 = 1 << 61;
const IS_REMOTE_START: u64 = 1 << 60;
/// These hold an uptime of 87 years.
const START_BITS: u32 = 38;
const START_MASK: u64 = (1 << START_BITS) - 1;

/// A file descriptor of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Fd {
    /// The descriptor number.
    pub(crate) number: u32,
    /// The access mode: 1 read, 2 write, 3 both.
    pub(crate) access: u8,
}

/// Descriptors from here on are not shown; it is the kernel's own maximum, unless an administrator raised it.
pub(crate) const FD_LIMIT: u32 = 1 << 20;

const HASH_MASK: u64 = (1 << 56) - 1;
/// A descriptor's inode number has room for only 12 bits of salt.
const FD_SALT_MASK: u32 = 0xfff;

/// FNV-1a, cut to the bits that fit.
pub(crate) fn hash(name: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    name.iter().fold(0xcbf2_9ce4_8422_2325, step) & HASH_MASK
}

impl ProcInode {
    /// The entry `name` of /proc, which is no process, or of its directory `sys`.
    pub(crate) fn of_entry(name: &[u8]) -> ProcInode {
        if name == b"sys" { ProcInode::Sys } else { ProcInode::LocalEntry { hash: hash(name) } }
    }

    /// The file or link `file` of a process.
    pub(crate) fn of_process(pid: u32, file: u8, salt: u32) -> ProcInode {
        if FILES[usize::from(file)].link {
            ProcInode::ProcessLink { pid, salt, file }
        } else {
            ProcInode::ProcessFile { pid, file }
        }
    }

    /// A file in the directory of a foreign thread. Its links are found by its own id.
    pub(crate) fn of_task(pid: u32, tid: u32, file: u8, salt: u32) -> ProcInode {
        if FILES[usize::from(file)].link {
            ProcInode::ProcessLink { pid: tid, salt, file }
        } else {
            ProcInode::TaskFile { pid, tid, file }
        }
    }

    /// The entry `name` of the directory of a local process.
    pub(crate) fn of_local(pid: u32, name: &[u8], salt: u32) -> ProcInode {
        let index = str::from_utf8(name).ok().and_then(file_index);
        match index.filter(|index| FILES[usize::from(*index)].link) {
            Some(file) => ProcInode::LocalLink { pid, salt, file },
            None if name == b"task" => ProcInode::LocalTasks { pid },
            None => ProcInode::LocalFile { pid, hash: hash(name) as u32 },
        }
    }

    /// True for a foreign process's files that are subject to the ptrace access check.
    pub(crate) fn is_guarded(self) -> bool {
        match self {
            ProcInode::ProcessFile { file, .. }
            | ProcInode::ProcessLink { file, .. }
            | ProcInode::TaskFile { file, .. } => FILES[usize::from(file)].guarded,
            ProcInode::Fds { .. }
            | ProcInode::FdInfos { .. }
            | ProcInode::Fd { .. }
            | ProcInode::FdInfo { .. } => true,
            _ => false,
        }
    }

    /// The process whose directory this is, if it is one.
    pub(crate) fn process(self) -> Option<(u32, StartTime)> {
        match self {
            ProcInode::Local { pid, start } | ProcInode::Process { pid, start } => Some((pid, start)),
            _ => None,
        }
    }

    /// The process that this inode is bound to. Cached links into the real procfs are bound to none.
    pub(crate) fn pid(self) -> Option<u32> {
        match self {
            ProcInode::Local { pid, .. }
            | ProcInode::LocalLink { pid, .. }
            | ProcInode::LocalTask { pid, .. }
            | ProcInode::Process { pid, .. }
            | ProcInode::ProcessFile { pid, .. }
            | ProcInode::ProcessLink { pid, .. }
            | ProcInode::Task { pid, .. }
            | ProcInode::TaskFile { pid, .. }
            | ProcInode::Fd { pid, .. }
            | ProcInode::FdInfo { pid, .. }
            | ProcInode::LocalTasks { pid }
            | ProcInode::Tasks { pid }
            | ProcInode::Fds { pid }
            | ProcInode::FdInfos { pid }
            | ProcInode::Goto { pid } => Some(pid),
            _ => None,
        }
    }

    /// True for a link that gets a new inode from each lookup.
    pub(crate) fn is_salted(self) -> bool {
        matches!(self, ProcInode::LocalLink { .. } | ProcInode::ProcessLink { .. } | ProcInode::Fd { .. })
    }

    /// The link of a descriptor.
    pub(crate) fn of_fd(pid: u32, fd: Fd, salt: u32) -> ProcInode {
        ProcInode::Fd { pid, salt: salt & FD_SALT_MASK, fd }
    }

    /// The inode number. Pids and tids are at most 2^22, as in the kernel.
    pub(crate) fn id(self) -> u64 {
        let pack = |class: u64, pid: u32, tid: u32, file: u8| {
            class << 56 | u64::from(pid & 0xff_ffff) << 32 | u64::from(tid & 0xff_ffff) << 8 | u64::from(file)
        };
        match self {
            ProcInode::Root => fuse::ROOT_ID,
            ProcInode::Local { pid, start } => pack_start(pid, start).unwrap_or(pack(1, pid, 0, 0)),
            ProcInode::LocalEntry { hash } => 2 << 56 | hash & HASH_MASK,
            ProcInode::Process { pid, start } => {
                pack_start(pid, start).map_or(pack(3, pid, 0, 0), |id| id | IS_FOREIGN)
            }
            ProcInode::ProcessFile { pid, file } => pack(4, pid, 0, file),
            ProcInode::Tasks { pid } => pack(5, pid, 0, 0),
            ProcInode::Task { pid, tid } => pack(6, pid, tid, 0),
            ProcInode::TaskFile { pid, tid, file } => pack(7, pid, tid, file),
            ProcInode::ProcessLink { pid, salt, file } => pack(8, pid, salt, file),
            ProcInode::LocalLink { pid, salt, file } => pack(9, pid, salt, file),
            ProcInode::LocalFile { pid, hash } => pack(10, pid, 0, 0) | u64::from(hash),
            ProcInode::LocalTasks { pid } => pack(11, pid, 0, 0),
            ProcInode::LocalTask { pid, tid } => pack(12, pid, tid, 0),
            ProcInode::LocalTaskFile { pid, tid, place } => pack(13, pid, tid, place),
            ProcInode::Fds { pid } => pack(14, pid, 0, 0),
            ProcInode::FdInfos { pid } => pack(15, pid, 0, 0),
            ProcInode::Fd { pid, salt, fd } => pack_fd(16, pid, salt, fd),
            ProcInode::FdInfo { pid, fd } => pack_fd(17, pid, 0, Fd { number: fd, access: 0 }),
            ProcInode::Cluster => pack(18, 0, 0, 0),
            ProcInode::ClusterFile { file } => pack(19, 0, 0, file),
            ProcInode::Sys => pack(20, 0, 0, 0),
            ProcInode::Goto { pid } => pack(28, pid, 0, 0),
            ProcInode::Real => pack(29, 0, 0, 0),
            ProcInode::RealEntry { hash } => 30 << 56 | hash & HASH_MASK,
            ProcInode::RealProcess { pid } => pack(31, pid, 0, 0),
        }
    }

    /// Decodes an inode number; `None` if it is invalid.
    pub(crate) fn of_id(id: u64) -> Option<ProcInode> {
        let (pid, tid, file) = ((id >> 32 & 0xff_ffff) as u32, (id >> 8 & 0xff_ffff) as u32, id as u8);
        let (holder, salt) = ((id >> 34 & 0x3f_ffff) as u32, (id >> 22) as u32 & FD_SALT_MASK);
        let fd = Fd { number: id as u32 & (FD_LIMIT - 1), access: (id >> 20 & 3) as u8 };
        let node = match id >> 56 {
            _ if id & HAS_START != 0 => {
                let (pid, ticks) = ((id >> START_BITS & 0x3f_ffff) as u32, id & START_MASK);
                let start = if id & IS_REMOTE_START == 0 {
                    StartTime::Local(ticks)
                } else {
                    StartTime::Remote(ticks)
                };
                if id & IS_FOREIGN == 0 {
                    ProcInode::Local { pid, start }
                } else {
                    ProcInode::Process { pid, start }
                }
            }
            0 => ProcInode::Root,
            1 => ProcInode::Local { pid, start: StartTime::Unknown },
            2 => ProcInode::LocalEntry { hash: id & HASH_MASK },
            3 => ProcInode::Process { pid, start: StartTime::Unknown },
            4 => ProcInode::ProcessFile { pid, file },
            5 => ProcInode::Tasks { pid },
            6 => ProcInode::Task { pid, tid },
            7 => ProcInode::TaskFile { pid, tid, file },
            8 => ProcInode::ProcessLink { pid, salt: tid, file },
            9 => ProcInode::LocalLink { pid, salt: tid, file },
            10 => ProcInode::LocalFile { pid, hash: id as u32 },
            11 => ProcInode::LocalTasks { pid },
            12 => ProcInode::LocalTask { pid, tid },
            13 => ProcInode::LocalTaskFile { pid, tid, place: file },
            14 => ProcInode::Fds { pid },
            15 => ProcInode::FdInfos { pid },
            16 => ProcInode::Fd { pid: holder, salt, fd },
            17 => ProcInode::FdInfo { pid: holder, fd: fd.number },
            18 => ProcInode::Cluster,
            19 => ProcInode::ClusterFile { file },
            20 => ProcInode::Sys,
            28 => ProcInode::Goto { pid },
            29 => ProcInode::Real,
            30 => ProcInode::RealEntry { hash: id & HASH_MASK },
            31 => ProcInode::RealProcess { pid },
            _ => return None,
        };
        let is = |wanted: fn(&ProcFile) -> bool| FILES.get(usize::from(file)).is_some_and(wanted);
        let known = match node {
            ProcInode::ProcessFile { .. } => is(|file| !file.link && file.is_in(false)),
            ProcInode::ProcessLink { .. } | ProcInode::LocalLink { .. } => is(|file| file.link),
            ProcInode::TaskFile { .. } => is(|file| file.is_in(true)),
            ProcInode::ClusterFile { file } => usize::from(file) < super::resources::NAMES.len(),
            _ => true,
        };
        (known && node.id() == id).then_some(node)
    }
}

fn pack_start(pid: u32, start: StartTime) -> Option<u64> {
    let (clock, ticks) = match start {
        StartTime::Unknown => return None,
        StartTime::Local(ticks) => (0, ticks),
        StartTime::Remote(ticks) => (IS_REMOTE_START, ticks),
    };
    Some(HAS_START | clock | u64::from(pid & 0x3f_ffff) << START_BITS | ticks & START_MASK)
}

fn pack_fd(class: u64, pid: u32, salt: u32, fd: Fd) -> u64 {
    let low = u64::from(fd.access & 3) << 20 | u64::from(fd.number & (FD_LIMIT - 1));
    class << 56 | u64::from(pid & 0x3f_ffff) << 34 | u64::from(salt & FD_SALT_MASK) << 22 | low
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_id_is_a_node_or_nothing(id: u64) {
            if let Some(node) = ProcInode::of_id(id) {
                prop_assert_eq!(node.id(), id);
            }
        }

        #[test]
        fn every_node_comes_back_from_its_id(pid in 0u32..1 << 22, tid in 0u32..1 << 22, file in 0..FILES.len() as u8, name: Vec<u8>, number in 0..FD_LIMIT, access in 0u8..4, ticks in 0..=START_MASK) {
            let mut nodes = vec![
                ProcInode::Root, ProcInode::LocalEntry { hash: hash(&name) },
                ProcInode::of_local(pid, &name, tid), ProcInode::of_local(pid, b"exe", tid), ProcInode::of_local(pid, b"task", tid),
                ProcInode::Tasks { pid }, ProcInode::Task { pid, tid }, ProcInode::LocalTask { pid, tid }, ProcInode::LocalTaskFile { pid, tid, place: file },
                ProcInode::Fds { pid }, ProcInode::FdInfos { pid }, ProcInode::of_fd(pid, Fd { number, access }, tid), ProcInode::FdInfo { pid, fd: number },
                ProcInode::Cluster, ProcInode::Sys, ProcInode::ClusterFile { file: file % 3 },
                ProcInode::Real, ProcInode::RealEntry { hash: hash(&name) }, ProcInode::RealProcess { pid },
            ];
            if FILES[usize::from(file)].is_in(false) {
                nodes.push(ProcInode::of_process(pid, file, tid));
            }
            if FILES[usize::from(file)].is_in(true) {
                nodes.push(ProcInode::of_task(pid, tid, file, tid));
            }
            for start in [StartTime::Unknown, StartTime::Local(ticks), StartTime::Remote(ticks)] {
                nodes.extend([ProcInode::Local { pid, start }, ProcInode::Process { pid, start }]);
            }
            for node in nodes {
                prop_assert_eq!(ProcInode::of_id(node.id()), Some(node));
            }
        }
    }
}
