//! Forks a placeholder (a local holder of a remote pid): a child of `ssi-init` that runs a closure in safe code and exits.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The process name, as in `/proc/PID/comm`.
pub const NAME: &str = "ssi-kin";

/// Forks a child that runs `live` and exits. It has only the descriptors in `kept`, blocks all signals, and is not dumpable.
/// `pid` requests a specific pid.
///
/// Must be called from a single-threaded process, so that the child inherits no held lock.
///
/// # Errors
/// clone3(2): EEXIST if the pid is taken, EINVAL if it lies beyond pid_max, EAGAIN if there are too many processes.
pub fn start(pid: Option<u32>, kept: &[BorrowedFd<'_>], live: impl FnOnce()) -> io::Result<u32> {
    let mut numbers: Vec<u32> = kept.iter().map(|fd| fd.as_raw_fd() as u32).collect();
    numbers.sort_unstable();
    let name = std::ffi::CString::new(NAME)?;
    let born = super::clone::fork(0, pid)?;
    if born != 0 {
        return Ok(born);
    }
    // SAFETY: this is the child. Plain numbers, a live string, and a set initialised by sigfillset; the descriptors that are
    // closed are copies of the parent's, whose owners are never dropped here.
    unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, std::ptr::null_mut());
        libc::prctl(libc::PR_SET_NAME, name.as_ptr());
        libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0);
        let mut first = 0;
        for number in numbers {
            if number > first {
                libc::syscall(libc::SYS_close_range, first, number - 1, 0);
            }
            first = number + 1;
        }
        libc::syscall(libc::SYS_close_range, first, u32::MAX, 0);
    }
    trim_heap();
    live();
    end()
}

/// Releases the free pages of the inherited heap, which a task would otherwise copy on write before its exec.
fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes an integer; no other thread is allocating.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Exits without running destructors on the inherited state.
fn end() -> ! {
    // SAFETY: takes a number and does not return.
    unsafe { libc::_exit(0) }
}
