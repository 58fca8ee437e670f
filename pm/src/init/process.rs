//! Reads process information through the descriptor of the node's real procfs. It uses only files that need no access to the
//! process's memory, so no read can block.

use crate::procfs::stat::{
    FOREGROUND, GROUP, PARENT, SESSION, START_TIME, STATE, StatFields, TERMINAL, state,
};
use crate::sys::kernel_file::read_all;
use base::status::StatusFile;
use rustix::fs::{Mode, OFlags};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Selected fields of `/proc/PID/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// The parent's pid.
    pub parent: u32,
    /// Process group.
    pub group: u32,
    /// Session.
    pub session: u32,
    /// The process has a controlling terminal.
    pub terminal: bool,
    /// The process's group is in the foreground of its terminal.
    pub foreground: bool,
    /// Start time in clock ticks since boot.
    pub start_time: u64,
    /// The process is a zombie.
    pub ended: bool,
}

/// A thread's process and user ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadOwner {
    /// The process that the thread belongs to.
    pub process: u32,
    /// Real user id.
    pub uid: u32,
    /// Saved user id.
    pub saved_uid: u32,
}

/// The real procfs of the node's pid namespace.
#[derive(Debug)]
pub struct Procfs {
    root: Arc<OwnedFd>,
}

impl Procfs {
    /// Reads through `root` (O_PATH suffices).
    pub fn new(root: impl Into<Arc<OwnedFd>>) -> Procfs {
        Procfs { root: root.into() }
    }

    /// The root, to open other things below it or to pass it on.
    pub fn root(&self) -> &OwnedFd {
        &self.root
    }

    /// Opens the read end of the pipe whose write end is `end`.
    pub fn read_end(&self, end: BorrowedFd<'_>) -> Option<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::openat(&self.root, format!("self/fd/{}", end.as_raw_fd()), flags, Mode::empty()).ok()
    }

    fn read(&self, pid: u32, name: &str) -> io::Result<Vec<u8>> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(&self.root, format!("{pid}/{name}"), flags, Mode::empty())?;
        read_all(fd.into())
    }

    /// Empty if there is no such process.
    fn status(&self, pid: u32) -> StatusFile {
        StatusFile::new(self.read(pid, "status").unwrap_or_default())
    }

    /// `None` if there is no such process.
    pub fn stat(&self, pid: u32) -> Option<Stat> {
        parse_stat(&self.read(pid, "stat").ok()?)
    }

    /// `None` if there is no such process or thread.
    pub fn owner(&self, pid: u32) -> Option<ThreadOwner> {
        parse_owner(&self.status(pid))
    }

    /// True if the process neither catches, ignores nor blocks the signal.
    pub fn has_default_action(&self, pid: u32, signal: i32) -> bool {
        takes_default(&self.status(pid), signal)
    }

    /// True if the process ignores the signal.
    pub fn ignores(&self, pid: u32, signal: i32) -> bool {
        self.has(pid, "SigIgn", signal)
    }

    /// True if the process catches the signal.
    pub fn catches(&self, pid: u32, signal: i32) -> bool {
        self.has(pid, "SigCgt", signal)
    }

    /// True if the process blocks the signal.
    pub fn blocks(&self, pid: u32, signal: i32) -> bool {
        self.has(pid, "SigBlk", signal)
    }

    /// True if there is such a process, and `signal` is in that mask of its status.
    fn has(&self, pid: u32, name: &str, signal: i32) -> bool {
        mask(&self.status(pid), name, signal) == Some(true)
    }

    /// Opens the process's mount namespace.
    pub fn mount_namespace(&self, pid: u32) -> Option<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        rustix::fs::openat(self.root(), format!("{pid}/ns/mnt"), flags, rustix::fs::Mode::empty()).ok()
    }

    /// The process's version 2 cgroup; `None` if there is no such process.
    pub fn group(&self, pid: u32) -> Option<String> {
        let text = String::from_utf8(self.read(pid, "cgroup").ok()?).ok()?;
        text.lines().find_map(|line| line.strip_prefix("0::")).map(str::to_owned)
    }

    /// True if a signal or a tracer has stopped the process.
    pub fn is_stopped(&self, pid: u32) -> bool {
        self.read(pid, "stat").is_ok_and(|text| matches!(state(&text), Some(b'T' | b't')))
    }

    /// True if the process has this command name.
    pub fn is_named(&self, pid: u32, name: &str) -> bool {
        self.read(pid, "comm").is_ok_and(|found| found.trim_ascii_end() == name.as_bytes())
    }

    /// The effective user id; `None` if there is no such process.
    pub fn user(&self, pid: u32) -> Option<u32> {
        self.status(pid).ids("Uid").nth(1)
    }

    /// The children of the first thread of a process.
    pub fn children(&self, pid: u32) -> Vec<u32> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let path = format!("{pid}/task/{pid}/children");
        let mut text = String::new();
        if let Ok(fd) = rustix::fs::openat(&self.root, path, flags, Mode::empty()) {
            let _ = std::fs::File::from(fd).read_to_string(&mut text);
        }
        text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// The pids of all processes in the view.
    pub fn pids(&self) -> Vec<u32> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::openat(&self.root, ".", flags, Mode::empty());
        let Ok(directory) = opened.and_then(rustix::fs::Dir::new) else { return Vec::new() };
        directory.flatten().filter_map(|entry| entry.file_name().to_str().ok()?.parse().ok()).collect()
    }
}

/// Extracts the fields of a `stat` line; `None` if it is malformed.
fn parse_stat(text: &[u8]) -> Option<Stat> {
    let fields = StatFields::parse(text)?;
    let id = |field| u32::try_from(fields.number(field)?).ok();
    // Check the terminal first: without one, the foreground group is -1.
    let terminal = fields.number(TERMINAL)? != 0;
    Some(Stat {
        parent: id(PARENT)?,
        group: id(GROUP)?,
        session: id(SESSION)?,
        terminal,
        foreground: terminal && fields.number(FOREGROUND)? == fields.number(GROUP)?,
        start_time: u64::try_from(fields.number(START_TIME)?).ok()?,
        ended: matches!(fields.text(STATE), Some(b"Z" | b"X")),
    })
}

fn parse_owner(status: &StatusFile) -> Option<ThreadOwner> {
    let (process, mut ids) = (status.ids("Tgid").next()?, status.ids("Uid"));
    let (uid, _effective, saved_uid) = (ids.next()?, ids.next()?, ids.next()?);
    Some(ThreadOwner { process, uid, saved_uid })
}

/// True if the masks in a status file show that `signal` is neither blocked, ignored nor caught.
fn takes_default(status: &StatusFile, signal: i32) -> bool {
    ["SigBlk", "SigIgn", "SigCgt"].into_iter().all(|name| mask(status, name, signal) == Some(false))
}

/// Whether `signal` is in the mask called `name` of a status file.
fn mask(status: &StatusFile, name: &str, signal: i32) -> Option<bool> {
    status.mask(name).map(|mask| mask >> (signal - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn signals_are_found_behind_a_thousand_groups() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("7")).unwrap();
        let status = format!("Groups:\t{}\nSigIgn:\t0000000000000001\n", "1000000000 ".repeat(1_000));
        std::fs::write(root.path().join("7/status"), status).unwrap();
        let procfs = Procfs::new(OwnedFd::from(std::fs::File::open(root.path()).unwrap()));
        assert!(procfs.ignores(7, libc::SIGHUP));
    }

    #[test]
    fn a_name_full_of_traps_does_not_shift_the_fields() {
        let text = b"77 (a) R 1 2 (b) S 1 42 7 34816 42 4194560 1 0 0 0 0 0 0 0 20 0 1 0 987654 1 1 1";
        let (start_time, terminal, foreground) = (987_654, true, true);
        let stat = Stat { parent: 1, group: 42, session: 7, terminal, foreground, start_time, ended: false };
        assert_eq!(parse_stat(text), Some(stat));
    }

    #[test]
    fn the_owner_is_real_and_saved() {
        let text = b"Name:\tsh\nTgid:\t77\nUid:\t1000\t0\t1001\t0\n";
        assert_eq!(
            parse_owner(&StatusFile::new(text.into())),
            Some(ThreadOwner { process: 77, uid: 1000, saved_uid: 1001 })
        );
    }

    #[test]
    fn a_signal_takes_its_default_unless_one_of_three_masks_says_otherwise() {
        let text = |blocked, ignored, caught| {
            StatusFile(format!("SigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n"))
        };
        let stop = 1u64 << (libc::SIGTSTP - 1);
        assert!(takes_default(&text(!stop, !stop, !stop), libc::SIGTSTP));
        for masks in [text(stop, 0, 0), text(0, stop, 0), text(0, 0, stop), StatusFile::default()] {
            assert!(!takes_default(&masks, libc::SIGTSTP));
        }
        assert_eq!(mask(&text(0, 1, 0), "SigIgn", libc::SIGHUP), Some(true));
        assert_eq!(mask(&text(1, !1, 1), "SigIgn", libc::SIGHUP), Some(false));
    }

    proptest! {
        #[test]
        fn garbage_is_nobody(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = (parse_stat(&bytes), parse_owner(&StatusFile::new(bytes)));
        }
    }
}
