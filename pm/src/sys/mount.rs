//! Bind mounts made from a forked child.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::io;

#[doc(hidden)]
pub use crate::compat::sys_mount::*;

/// Binds `from` over `to`: 0, or -1 with errno. Async-signal-safe.
pub(crate) fn bind(from: &CStr, to: &CStr) -> libc::c_int {
    // SAFETY: both strings are live; the others may be null for a bind.
    unsafe { libc::mount(from.as_ptr(), to.as_ptr(), std::ptr::null(), libc::MS_BIND, std::ptr::null()) }
}

/// Enters a copy of the mount namespace, which receives the original's later mounts and passes none back: 0, or -1 with errno.
/// Async-signal-safe.
pub(crate) fn copy_namespace() -> libc::c_int {
    let null = std::ptr::null();
    // SAFETY: the path is live; the other pointers may be null for a change of propagation.
    unsafe {
        match libc::unshare(libc::CLONE_NEWNS) {
            0 => libc::mount(null, c"/".as_ptr(), null, libc::MS_SLAVE | libc::MS_REC, null.cast()),
            failed => failed,
        }
    }
}

/// Forks a child that binds the first path of each pair over the second. It blocks until a daemon serves the filesystem that
/// holds those.
///
/// Must be called from a single-threaded process.
///
/// # Errors
/// clone3(2): EAGAIN if there are too many processes.
pub(crate) fn bind_all_once_served(pairs: &[[&CStr; 2]]) -> io::Result<()> {
    if super::clone::fork(0, None)? > 0 {
        return Ok(());
    }
    // SAFETY: close_range takes numbers: nothing that this copy of the process has is used again.
    unsafe {
        // The blocked child must not keep the filesystem alive by holding its FUSE device.
        libc::syscall(libc::SYS_close_range, 0, libc::c_uint::MAX, 0);
        for [from, to] in pairs {
            bind(from, to);
        }
        libc::_exit(0)
    }
}
