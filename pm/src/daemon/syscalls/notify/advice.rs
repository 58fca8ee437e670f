//! Prints a hint on the terminal of a program, such as a debugger, that tries to inspect a remote process. Its own message would
//! be "Object is remote" at best, and users do not read the daemon's log.

use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::os::fd::{AsRawFd, OwnedFd};

/// The standard error of `process`.
pub(super) fn stderr_of(process: u32) -> Result<OwnedFd, Errno> {
    let process = Pid::from_raw(process.cast_signed()).ok_or(Errno::SRCH)?;
    pidfd_getfd(pidfd_open(process, PidfdFlags::empty())?, 2, PidfdGetfdFlags::empty())
}

/// Writes a line to `stderr` if it is a terminal; a pipe or file must hold only the program's output. Best effort, and may block
/// on an unresponsive filesystem.
pub(super) fn advise(stderr: &OwnedFd, line: &str) {
    let is_for_writing = |flags: OFlags| flags.intersects(OFlags::WRONLY | OFlags::RDWR);
    let said = || -> rustix::io::Result<()> {
        if rustix::termios::isatty(stderr) && is_for_writing(rustix::fs::fcntl_getfl(stderr)?) {
            // Reopen it non-blocking, without changing the flags of the program's own descriptor.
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
