//! What procfs says about the thread that waits for a request.

use base::status::StatusFile;
use rustix::fs::{Mode, OFlags};
use std::path::Path;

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

/// The text of `/proc/TID/status`; empty if there is no such thread.
#[derive(Debug)]
pub struct ThreadStatus(StatusFile);

impl ThreadStatus {
    /// Reads the status of a thread in this process's pid namespace.
    pub fn of(thread: u32) -> ThreadStatus {
        ThreadStatus::read("/proc".as_ref(), thread)
    }

    /// Reads it from the procfs of another pid namespace.
    pub fn read(procfs: &Path, thread: u32) -> ThreadStatus {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let mut text = Vec::with_capacity(4096);
        if let Ok(file) = rustix::fs::open(procfs.join(format!("{thread}/status")), flags, Mode::empty()) {
            while rustix::io::read(&file, rustix::buffer::spare_capacity(&mut text)).is_ok()
                && text.len() == text.capacity()
            {
                text.reserve(text.len());
            }
        }
        ThreadStatus(StatusFile::new(text))
    }

    fn mask(&self, name: &str) -> u64 {
        self.0.mask(name).unwrap_or(0)
    }

    fn pending(&self) -> u64 {
        (self.mask("SigPnd") | self.mask("ShdPnd")) & !self.mask("SigBlk")
    }

    /// False if the thread has ended or cannot be seen.
    pub fn exists(&self) -> bool {
        !self.0.0.is_empty()
    }

    /// The user id for file access.
    pub fn fsuid(&self) -> Option<u32> {
        self.0.ids("Uid").nth(3)
    }

    /// The supplementary groups.
    pub fn groups(&self) -> impl Iterator<Item = u32> {
        self.0.ids("Groups")
    }

    /// The effective capabilities, in the thread's user namespace.
    pub fn capabilities(&self) -> u64 {
        self.mask("CapEff")
    }

    /// True if an unblocked signal is pending.
    pub fn has_signal(&self) -> bool {
        self.pending() != 0
    }

    /// True if a pending signal will end the process.
    pub fn has_fatal_signal(&self) -> bool {
        let handled = self.mask("SigCgt") | self.mask("SigIgn");
        self.pending() & !HARMLESS.iter().fold(handled, |mask, signal| mask | 1 << (signal - 1)) != 0
    }

    /// A process gives up its memory before it closes its files.
    pub fn is_exiting(&self) -> bool {
        self.0.field("VmSize").is_empty()
    }
}
