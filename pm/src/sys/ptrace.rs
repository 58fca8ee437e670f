//! The ptrace(2) requests that shadows (home-node stand-ins for remote tasks) need. A wrong pid yields an error, never undefined behaviour.
#![allow(unsafe_code)]

use super::native;
use std::io;
use std::ptr::null_mut;

#[doc(hidden)]
pub use crate::compat::sys_ptrace::*;

/// Who sent a signal that a tracee is about to receive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SignalSender {
    /// `si_code`.
    pub code: i32,
    /// `si_pid`; meaningful for signals sent by processes.
    pub pid: u32,
    /// `si_uid`.
    pub uid: u32,
    /// `si_value`.
    pub value: u64,
}

/// Becomes the tracer of `pid` without stopping it.
///
/// # Errors
/// ESRCH: no such process; EPERM: it is already traced, or permission is denied.
pub fn seize(pid: u32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_SEIZE as _, pid, 0)
}

/// Resumes the stopped tracee, delivering `signal` (0: none).
///
/// # Errors
/// ESRCH: the tracee is not stopped, or is gone.
pub fn proceed(pid: u32, signal: i32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_CONT as _, pid, signal as u64)
}

/// Has a tracee stop for a moment, wherever it is.
///
/// # Errors
/// ESRCH: the tracee is gone.
pub fn interrupt(pid: u32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_INTERRUPT as _, pid, 0)
}

/// Detaches from a stopped tracee, delivering `signal` (0: none).
///
/// # Errors
/// ESRCH: the tracee is not stopped, or is gone.
pub fn detach(pid: u32, signal: i32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_DETACH as _, pid, signal as u64)
}

/// Leaves a tracee in its group-stop and listens for the SIGCONT that ends it.
///
/// # Errors
/// ESRCH: it is not stopped, or gone; EIO: it is not in a group-stop.
pub fn listen(pid: u32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_LISTEN as _, pid, 0)
}

/// The sender of the signal for whose delivery the tracee has stopped.
///
/// # Errors
/// ESRCH: it is gone; EINVAL: it is in a group-stop, where there is none.
pub fn origin(pid: u32) -> io::Result<SignalSender> {
    let mut info = [0u64; size_of::<libc::siginfo_t>() / 8];
    // SAFETY: `info` is a live, aligned buffer of the size of siginfo_t, which is what the kernel fills.
    let result = unsafe {
        libc::ptrace(libc::PTRACE_GETSIGINFO as _, pid as libc::pid_t, null_mut::<u8>(), info.as_mut_ptr())
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // Words: (signo, errno), (code, padding), (pid, uid), value; the earlier of a pair in the low half.
    let (pid, uid) = (info[2] as u32, (info[2] >> 32) as u32);
    Ok(SignalSender { code: info[1] as i32, pid, uid, value: info[3] })
}
