//! The files that a foreign process shows, and who may read them.

/// A file of the directory of a foreign process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct File {
    /// Its name below /proc/PID (and below /proc/PID/task/TID).
    pub(crate) name: &'static str,
    /// Its permission bits.
    pub(crate) mode: u32,
    /// Subject to the ptrace access check: readable only by its owner and root.
    pub(crate) guarded: bool,
    /// A symbolic link.
    pub(crate) link: bool,
    /// The directories that contain it.
    pub(crate) of: Of,
}

/// Whether a file appears in a process's directory, a thread's, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Of {
    Process,
    Both,
    Thread,
}

impl File {
    /// True if the directory of a thread (or else of a process) has it.
    pub(crate) fn is_in(&self, task: bool) -> bool {
        self.of != if task { Of::Process } else { Of::Thread }
    }

    /// True if it is world-readable.
    pub(crate) fn is_open(&self) -> bool {
        self.mode & 0o004 != 0
    }
}

const fn open(name: &'static str, of: Of) -> File {
    File { name, mode: 0o444, guarded: false, link: false, of }
}

const fn guarded(name: &'static str, mode: u32, of: Of) -> File {
    File { name, mode, guarded: true, link: false, of }
}

const fn link(name: &'static str) -> File {
    File { name, mode: 0o777, guarded: true, link: true, of: Of::Process }
}

/// The files that every process table includes, because every process-listing tool reads them.
pub(crate) const BASIC: [&str; 4] = ["stat", "statm", "status", "cmdline"];

/// Every file that a foreign process shows. Indexes are part of inode numbers, so append only.
pub(crate) const FILES: &[File] = &[
    open("stat", Of::Both),
    open("statm", Of::Both),
    open("status", Of::Both),
    open("cmdline", Of::Both),
    open("comm", Of::Both),
    guarded("environ", 0o400, Of::Both),
    open("cgroup", Of::Both),
    open("limits", Of::Both),
    open("wchan", Of::Both),
    open("oom_score", Of::Both),
    open("oom_score_adj", Of::Both),
    open("loginuid", Of::Both),
    open("sessionid", Of::Both),
    open("schedstat", Of::Both),
    guarded("io", 0o400, Of::Both),
    guarded("maps", 0o444, Of::Both),
    guarded("smaps", 0o444, Of::Both),
    guarded("smaps_rollup", 0o444, Of::Process),
    guarded("auxv", 0o400, Of::Process),
    link("exe"),
    link("cwd"),
    link("root"),
    open("sched", Of::Both),
    open("cpuset", Of::Both),
    guarded("personality", 0o400, Of::Both),
    guarded("timerslack_ns", 0o444, Of::Process),
    open("children", Of::Thread),
    guarded("numa_maps", 0o444, Of::Both),
    guarded("syscall", 0o400, Of::Both),
    guarded("stack", 0o400, Of::Both),
    open("autogroup", Of::Process),
    guarded("mounts", 0o444, Of::Both),
    guarded("mountinfo", 0o444, Of::Both),
    open("uid_map", Of::Both),
    open("gid_map", Of::Both),
];

/// The index of the file called `name`.
pub(crate) fn file_index(name: &str) -> Option<u8> {
    FILES.iter().position(|file| file.name == name).map(|index| index as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_there_once_and_basic_ones_are_open() {
        for (index, file) in FILES.iter().enumerate() {
            assert_eq!(file_index(file.name), Some(index as u8), "{}", file.name);
        }
        assert!(BASIC.iter().all(|name| !FILES[usize::from(file_index(name).unwrap())].guarded));
        assert!(FILES.iter().any(|file| file.is_in(true) && !file.is_in(false)));
    }
}
