//! What procfs says about the thread that waits for a request.

use crate::wire::Credentials;
use fuse::Header;
use rustix::fs::{Mode, OFlags};
use std::path::PathBuf;
use std::sync::LazyLock;

static USER_NAMESPACE: LazyLock<Option<PathBuf>> = LazyLock::new(|| user_namespace("self"));
/// The signals whose default action does not end a process.
const HARMLESS: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGURG,
    libc::SIGWINCH,
];

fn user_namespace(process: impl std::fmt::Display) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{process}/ns/user")).ok()
}

/// The text of `/proc/TID/status`; empty if there is no such thread.
pub struct Status(String);

impl Status {
    pub fn of(thread: u32) -> Status {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let mut text = Vec::with_capacity(4096);
        if let Ok(file) = rustix::fs::open(format!("/proc/{thread}/status"), flags, Mode::empty()) {
            while rustix::io::read(&file, rustix::buffer::spare_capacity(&mut text)).is_ok()
                && text.len() == text.capacity()
            {
                text.reserve(text.len());
            }
        }
        Status(String::from_utf8_lossy(&text).into_owned())
    }

    /// `label` begins with a line break, which the kernel escapes in the thread's name.
    fn field(&self, label: &str) -> &str {
        self.0.split_once(label).and_then(|(_, rest)| rest.lines().next()).unwrap_or_default().trim()
    }

    fn numbers(&self, label: &str) -> impl Iterator<Item = u32> {
        self.field(label).split_whitespace().filter_map(|word| word.parse().ok())
    }

    fn mask(&self, label: &str) -> u64 {
        u64::from_str_radix(self.field(label), 16).unwrap_or(0)
    }

    fn pending(&self) -> u64 {
        (self.mask("\nSigPnd:") | self.mask("\nShdPnd:")) & !self.mask("\nSigBlk:")
    }

    pub fn has_signal(&self) -> bool {
        self.pending() != 0
    }

    pub fn has_fatal_signal(&self) -> bool {
        let handled = self.mask("\nSigCgt:") | self.mask("\nSigIgn:");
        self.pending() & !HARMLESS.iter().fold(handled, |mask, signal| mask | 1 << (signal - 1)) != 0
    }

    /// A process gives up its memory before it closes its files.
    pub fn is_exiting(&self) -> bool {
        self.field("\nVmSize:").is_empty()
    }
}

/// The caller's credentials. Capabilities in a user namespace of its own count for nothing.
pub fn credentials(&Header { uid, gid, pid, .. }: &Header) -> Credentials {
    let status = Status::of(pid);
    if status.numbers("\nUid:").nth(3) != Some(uid) {
        // The kernel acts for somebody else, as overlayfs does.
        return Credentials { uid, gid, groups: Vec::new(), capabilities: 0 };
    }
    let effective = status.mask("\nCapEff:");
    let capabilities = if effective != 0 && user_namespace(pid) == *USER_NAMESPACE { effective } else { 0 };
    Credentials { uid, gid, groups: status.numbers("\nGroups:").collect(), capabilities }
}
