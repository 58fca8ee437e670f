//! wait4(2) for children and tracees.
#![allow(unsafe_code)]

#[doc(hidden)]
pub use crate::compat::sys_wait::*;

/// The wait status of a continued process.
pub const CONTINUED: u32 = 0xffff;

/// One change of one child or tracee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitResult {
    /// The process that changed.
    pub pid: u32,
    /// The status word.
    pub status: u32,
    /// User CPU time, in microseconds.
    pub user_us: u64,
    /// System CPU time, in microseconds.
    pub system_us: u64,
    /// Peak resident set, KiB.
    pub rss_peak_kib: u64,
}

impl WaitResult {
    /// True if the process has exited or was killed.
    pub fn has_ended(&self) -> bool {
        self.status & 0xff != 0x7f && self.status != CONTINUED
    }
}

/// The next end or stop of any child, thread or tracee, without waiting; `None` if there is none.
///
/// This must not use WCONTINUED: the kernel reports a continue only once, so a tracer that collects it hides it from the real
/// parent. See [`continued`].
pub fn next() -> Option<WaitResult> {
    wait(-1, libc::WNOHANG | libc::WUNTRACED)
}

/// The next state change of any child, including continues, without blocking. Not for use by a tracer.
pub fn child() -> Option<WaitResult> {
    wait(-1, libc::WNOHANG | libc::WUNTRACED | libc::WCONTINUED)
}

/// Waits for the end of our child or tracee `pid`, which was killed.
pub fn end(pid: u32) -> Option<WaitResult> {
    wait(libc::pid_t::try_from(pid).ok()?, 0)
}

/// Waits for the next stop or the end of our tracee `pid`.
pub(crate) fn stop(pid: u32) -> Option<WaitResult> {
    loop {
        match wait(libc::pid_t::try_from(pid).ok()?, 0) {
            None if std::io::Error::last_os_error().kind() == std::io::ErrorKind::Interrupted => {}
            waited => return waited,
        }
    }
}

/// Polls whether the stopped child `pid` has continued or exited.
pub fn continued(pid: u32) -> Option<WaitResult> {
    wait(libc::pid_t::try_from(pid).ok()?, libc::WNOHANG | libc::WCONTINUED)
}

fn wait(which: libc::pid_t, states: libc::c_int) -> Option<WaitResult> {
    let options = libc::__WALL | states;
    let mut status = 0;
    // SAFETY: rusage is plain numbers, for which zero is a value; wait4 fills both live variables.
    let (pid, usage) = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        (libc::wait4(which, &raw mut status, options, &raw mut usage), usage)
    };
    let micros = |t: libc::timeval| t.tv_sec as u64 * 1_000_000 + t.tv_usec as u64;
    (pid > 0).then(|| WaitResult {
        pid: pid as u32,
        status: status as u32,
        user_us: micros(usage.ru_utime),
        system_us: micros(usage.ru_stime),
        rss_peak_kib: usage.ru_maxrss as u64,
    })
}
