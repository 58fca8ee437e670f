//! The pidfd proxy: an idle child of `ssi-init` that holds the pid of a remote process, so that local pidfds can refer to it.
//!
//! Invariant: it is not dumpable and holds no descriptor, so it leaks nothing. It has the remote process's uids, so the kernel's
//! permission check for pidfd_send_signal(2) is correct.
#![allow(unsafe_code)]

use super::signal;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::PipeFlags;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

#[doc(hidden)]
pub use crate::compat::sys_pidfd_proxy::*;

/// Bounds the wait, because the user can stop the proxy before it signals readiness.
const READY_WITHIN: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

/// A pidfd proxy that may still have the uids of `ssi-init`.
#[derive(Debug)]
#[must_use = "nobody may signal it yet but root"]
pub struct StartingProxy {
    pid: u32,
    ready: OwnedFd,
}

impl StartingProxy {
    /// Waits until the proxy has changed its uids, and returns its pid.
    pub fn when_ready(self) -> u32 {
        let mut fds = [PollFd::new(&self.ready, PollFlags::IN)];
        // The proxy's death, or an interruption, needs no special handling.
        let _ = poll(&mut fds, Some(&READY_WITHIN));
        self.pid
    }
}

/// Starts a proxy with exactly this pid, which then assumes these uids.
///
/// Must be called from a single-threaded process.
///
/// # Errors
/// clone3(2): EEXIST if the pid is taken, EINVAL if it lies beyond pid_max, EAGAIN if there are too many processes; or no
/// descriptors are left.
pub fn start(pid: u32, uid: u32, saved_uid: u32) -> io::Result<StartingProxy> {
    let (ready, unready) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    let born = super::clone::fork(0, Some(pid))?;
    if born != 0 {
        return Ok(StartingProxy { pid: born, ready });
    }
    let unready = unready.as_raw_fd().unsigned_abs();
    // SAFETY: this is the child, which returns to nothing of the parent's: only system calls on plain numbers and a live
    // string; pause comes back only from a handler, and there is none.
    unsafe {
        libc::prctl(libc::PR_SET_NAME, c"ssi-watch".as_ptr());
        libc::syscall(libc::SYS_close_range, 0, unready.saturating_sub(1), 0);
        libc::syscall(libc::SYS_close_range, unready + 1, u32::MAX, 0);
        signal::ignore_only(0);
        if libc::syscall(libc::SYS_setresuid, uid, saved_uid, saved_uid) < 0 {
            libc::_exit(1);
        }
        libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0);
        libc::syscall(libc::SYS_close_range, unready, unready, 0);
        signal::block_only(0);
        loop {
            libc::pause();
        }
    }
}
