//! What is said on the terminal of a program that wants into a process of another node, as debuggers do: its own message is "Object is remote"
//! at best, and nobody looks for the way out in the log of a daemon.

use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::os::fd::{AsRawFd, OwnedFd};

/// The standard error of `process`.
pub(super) fn stderr_of(process: u32) -> Result<OwnedFd, Errno> {
    let process = Pid::from_raw(process.cast_signed()).ok_or(Errno::SRCH)?;
    pidfd_getfd(pidfd_open(process, PidfdFlags::empty())?, 2, PidfdGetfdFlags::empty())
}

/// Writes a line there if it is a terminal: what reads a pipe or a file expects the program's own words. Best effort, and it may take a while: a file
/// may be on a file system that does not answer.
pub(super) fn advise(stderr: &OwnedFd, line: &str) {
    let is_for_writing = |flags: OFlags| flags.intersects(OFlags::WRONLY | OFlags::RDWR);
    let said = || -> rustix::io::Result<()> {
        if rustix::termios::isatty(stderr) && is_for_writing(rustix::fs::fcntl_getfl(stderr)?) {
            // Opened anew: what its own one does when the terminal is full is the program's choice.
            let flags = OFlags::WRONLY | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let terminal = open(format!("/proc/self/fd/{}", stderr.as_raw_fd()), flags, Mode::empty())?;
            rustix::io::write(&terminal, format!("{line}\r\n").as_bytes())?;
        }
        Ok(())
    };
    if let Err(error) = said() {
        tracing::debug!("cannot write \"{line}\" to a terminal: {error}");
    }
}
