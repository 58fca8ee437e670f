//! The files that a foreign process shows, and who may read them.

/// A file of the directory of a foreign process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcFile {
    /// The file's name below /proc/PID (and below /proc/PID/task/TID).
    pub(crate) name: &'static str,
    /// The file's permission bits.
    pub(crate) mode: u32,
    /// Subject to the ptrace access check: readable only by its owner and root.
    pub(crate) guarded: bool,
    /// A symbolic link.
    pub(crate) link: bool,
    /// The directories that contain the file.
    pub(crate) scope: FileScope,
}

/// Whether a file appears in a process's directory, a thread's, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileScope {
    Process,
    Both,
    Thread,
}

impl ProcFile {
    /// True if the file appears in a thread's directory (`task`), or else in a process's.
    pub(crate) fn is_in(&self, task: bool) -> bool {
        self.scope != if task { FileScope::Process } else { FileScope::Thread }
    }

    /// True if the file is world-readable.
    pub(crate) fn is_open(&self) -> bool {
        self.mode & 0o004 != 0
    }
}

const fn open(name: &'static str, scope: FileScope) -> ProcFile {
    ProcFile { name, mode: 0o444, guarded: false, link: false, scope }
}

const fn guarded(name: &'static str, mode: u32, scope: FileScope) -> ProcFile {
    ProcFile { name, mode, guarded: true, link: false, scope }
}

const fn link(name: &'static str) -> ProcFile {
    ProcFile { name, mode: 0o777, guarded: true, link: true, scope: FileScope::Both }
}

/// The files that every process table includes, because every process-listing tool reads them.
pub(crate) const BASIC: [&str; 4] = ["stat", "statm", "status", "cmdline"];

/// Every file that a foreign process shows. Indexes are part of inode numbers, so append only.
pub(crate) const FILES: &[ProcFile] = &[
    open("stat", FileScope::Both),
    open("statm", FileScope::Both),
    open("status", FileScope::Both),
    open("cmdline", FileScope::Both),
    open("comm", FileScope::Both),
    guarded("environ", 0o400, FileScope::Both),
    open("cgroup", FileScope::Both),
    open("limits", FileScope::Both),
    open("wchan", FileScope::Both),
    open("oom_score", FileScope::Both),
    open("oom_score_adj", FileScope::Both),
    open("loginuid", FileScope::Both),
    open("sessionid", FileScope::Both),
    open("schedstat", FileScope::Both),
    guarded("io", 0o400, FileScope::Both),
    guarded("maps", 0o444, FileScope::Both),
    guarded("smaps", 0o444, FileScope::Both),
    guarded("smaps_rollup", 0o444, FileScope::Process),
    guarded("auxv", 0o400, FileScope::Process),
    link("exe"),
    link("cwd"),
    link("root"),
    open("sched", FileScope::Both),
    open("cpuset", FileScope::Both),
    guarded("personality", 0o400, FileScope::Both),
    guarded("timerslack_ns", 0o444, FileScope::Process),
    open("children", FileScope::Thread),
    guarded("numa_maps", 0o444, FileScope::Both),
    guarded("syscall", 0o400, FileScope::Both),
    guarded("stack", 0o400, FileScope::Both),
    open("autogroup", FileScope::Process),
    guarded("mounts", 0o444, FileScope::Both),
    guarded("mountinfo", 0o444, FileScope::Both),
    open("uid_map", FileScope::Both),
    open("gid_map", FileScope::Both),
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
