//! System calls marked to bypass the seccomp filter, so that they never wait for a daemon. `ssi-init` runs under its own filter,
//! and makes every filtered call through this module.
#![allow(unsafe_code)]

use crate::wire::ResourceLimit;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

/// This value in the sixth argument bypasses the filter, so that `ssi-init` never waits for a daemon. Filtered calls use that
/// argument at most for flags that must be 0. Any other process that sets it sees only the local node, with its own permissions.
pub const NATIVE: u32 = 0x5353_494e;
/// The index of the argument that holds `NATIVE`.
pub const NATIVE_ARGUMENT: u32 = 5;
/// The number of arguments that the marker leaves for the call.
pub const ARGUMENTS: usize = NATIVE_ARGUMENT as usize;

/// Makes a marked system call; returns its result or a positive errno. Async-signal-safe.
///
/// # Safety
/// The arguments must meet the kernel's requirements for that call.
pub(super) unsafe fn call(number: libc::c_long, arguments: [u64; ARGUMENTS]) -> Result<i64, i32> {
    let [a, b, c, d, e] = arguments;
    // SAFETY: the caller guarantees the arguments; only the filter reads the sixth.
    let result = unsafe { libc::syscall(number, a, b, c, d, e, u64::from(NATIVE)) };
    if result < 0 {
        return Err(io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO));
    }
    Ok(result)
}

/// As [`call`], for arguments that are plain numbers.
fn number(number: libc::c_long, arguments: [u64; ARGUMENTS]) -> io::Result<i64> {
    // SAFETY: only calls that read and write no memory of ours come here.
    unsafe { call(number, arguments) }.map_err(io::Error::from_raw_os_error)
}

/// pidfd_open(2).
///
/// # Errors
/// ESRCH: no such process; EINVAL (ENOENT on some kernels): a thread that leads no process.
pub fn pidfd_open(pid: u32) -> io::Result<OwnedFd> {
    let fd = number(libc::SYS_pidfd_open, [u64::from(pid), 0, 0, 0, 0])?;
    // SAFETY: a result that is no error is a new descriptor, which is ours alone.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// kill(2) of a process group.
///
/// # Errors
/// ESRCH, EPERM.
pub fn kill_group(group: u32, signal: u32) -> io::Result<()> {
    number(libc::SYS_kill, [u64::from(group).wrapping_neg(), u64::from(signal), 0, 0, 0]).map(|_| ())
}

/// Sets both limits of the core file of `pid`, in bytes.
///
/// # Errors
/// prlimit(2): ESRCH, EPERM.
pub fn limit_core(pid: u32, bytes: u64) -> io::Result<()> {
    set_limit(pid, &ResourceLimit { resource: libc::RLIMIT_CORE, soft: bytes, hard: bytes })
}

/// Sets a limit of a process. For a shadow, the ordinary call would set that of its remote task.
pub(crate) fn set_limit(pid: u32, wanted: &ResourceLimit) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: wanted.soft as _, rlim_max: wanted.hard as _ };
    let arguments = [u64::from(pid), u64::from(wanted.resource), &raw const limit as u64, 0, 0];
    // SAFETY: the third argument points to a live rlimit of 64 bits, which is only read; the fourth is null.
    unsafe { call(libc::SYS_prlimit64, arguments) }.map_err(io::Error::from_raw_os_error)?;
    Ok(())
}

/// The limits of `resource` (`RLIMIT_*`) for a process.
///
/// # Errors
/// prlimit(2): ESRCH, EPERM.
pub fn limit(pid: u32, resource: u32) -> io::Result<ResourceLimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    let arguments = [u64::from(pid), u64::from(resource), 0, &raw mut limit as u64, 0];
    // SAFETY: the third argument is null, the fourth points to a live rlimit of 64 bits, which is written.
    unsafe { call(libc::SYS_prlimit64, arguments) }.map_err(io::Error::from_raw_os_error)?;
    Ok(ResourceLimit { resource, soft: limit.rlim_cur, hard: limit.rlim_max })
}

/// ptrace(2) with a plain number as its data.
///
/// # Errors
/// ESRCH, EPERM, EIO as the request has them.
pub fn ptrace(request: libc::c_uint, pid: u32, data: u64) -> io::Result<()> {
    number(libc::SYS_ptrace, [u64::from(request), u64::from(pid), 0, data, 0])?;
    Ok(())
}
