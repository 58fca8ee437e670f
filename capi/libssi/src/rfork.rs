//! rfork(3): fork(2), with the child on another node.
//!
//! ```text
//!  parent --fork--> child --clone--> image: paused while its memory is read
//!     ^               '--execve--> ssi-shadow: keeps the child's pid here, sends the image
//!     '---errno, or 0 when the copy runs---'        ==tasks==> ssi-vessel on the node restores the image, with the child's pid
//! ```
//!
//! Invariant: the parent has a child if and only if rfork returns its pid.

#![allow(unsafe_code)]

use crate::errno::guard;
use crate::file_mappings::FileMapping;
use crate::image::{CAN_COPY, KernelState, Registers, entry, snapshot_point};
use crate::layout::NodeNumber;
use crate::processes::{SHADOW, decimal, last_errno, target};
use libc::{c_int, pid_t};
use std::ffi::CStr;
use std::ptr::null;

// SAFETY: every C library defines `environ` as a null-terminated array of strings.
unsafe extern "C" {
    static environ: *const *const libc::c_char;
}

/// fork(2), with the child on another node.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn rfork(nodenum: NodeNumber) -> pid_t {
    guard(-1, || {
        let (node, local) = target(nodenum)?;
        if local {
            return fork();
        }
        // Refuse a multithreaded caller: the remote child gets only the calling thread, and would deadlock waiting for the others.
        let threads = std::fs::read_dir("/proc/self/task").map_or(0, Iterator::count);
        if !CAN_COPY || threads != 1 {
            return Err(libc::EOPNOTSUPP);
        }
        let [status_read, status_write] = pipe()?;
        match fork() {
            Ok(0) => {
                close(status_read);
                child(node, status_write)
            }
            forked => {
                close(status_write);
                let outcome = forked.and_then(|child| wait_for_copy(child, status_read));
                close(status_read);
                outcome
            }
        }
    })
}

/// Forks through the program's own C library.
fn fork() -> Result<pid_t, c_int> {
    // SAFETY: as for any caller of fork(2); the child continues with a copy of all memory.
    match unsafe { libc::fork() } {
        -1 => Err(last_errno()),
        pid => Ok(pid),
    }
}

/// A close-on-exec pipe.
fn pipe() -> Result<[c_int; 2], c_int> {
    let mut ends = [-1; 2];
    // SAFETY: `ends` has room for two descriptors.
    if unsafe { libc::pipe2(ends.as_mut_ptr(), libc::O_CLOEXEC) } < 0 { Err(last_errno()) } else { Ok(ends) }
}

fn close(fd: c_int) {
    // SAFETY: this module owns the descriptor and does not use it again.
    unsafe { libc::close(fd) };
}

/// In the parent: waits until the child runs on the other node, or reaps the child on failure.
fn wait_for_copy(child: pid_t, status_read: c_int) -> Result<pid_t, c_int> {
    let mut value = [0u8; 4];
    let errno = loop {
        // SAFETY: the buffer has room for the length passed.
        match unsafe { libc::read(status_read, value.as_mut_ptr().cast(), value.len()) } {
            4 => break i32::from_ne_bytes(value),
            -1 if last_errno() == libc::EINTR => {}
            // The child was killed before it could report.
            _ => break libc::ECHILD,
        }
    };
    if errno == 0 {
        return Ok(child);
    }
    // SAFETY: a null status pointer is allowed. It does not matter if the program has already reaped the child.
    while unsafe { libc::waitpid(child, std::ptr::null_mut(), 0) } < 0 && last_errno() == libc::EINTR {}
    Err(errno)
}

/// Turns the child into the shadow, the local stand-in of the remote process. Returns only in the copy on the other node.
fn child(node: u32, status_write: c_int) -> Result<pid_t, c_int> {
    let kernel_state = KernelState::capture();
    let mut registers = Registers::default();
    let place = &raw mut registers as u64;
    let errno = match pipe().and_then(|ready| Ok((ready, clone()?))) {
        Ok(([_, ready], 0)) => {
            // SAFETY: the call takes only integers. Without it this paused clone would stay forever if its parent, the shadow process, were killed.
            unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
            let mappings =
                FileMapping::prepare_all().unwrap_or_else(|errno| fail(status_write, errno.raw_os_error()));
            let channel = snapshot_point(&mut registers, ready);
            if let Err(errno) = mappings.iter().try_for_each(FileMapping::restore) {
                fail(channel, errno.raw_os_error());
            }
            kernel_state.restore();
            report(channel, 0);
            close(channel);
            return Ok(0);
        }
        Ok(([ready, ring], image)) => {
            close(ring);
            become_shadow([
                u64::from(node),
                image as u64,
                place,
                entry(),
                kernel_state.thread,
                ready as u64,
                status_write as u64,
            ])
        }
        Err(errno) => errno,
    };
    fail(status_write, errno)
}

fn report(fd: c_int, errno: c_int) {
    // SAFETY: this module owns the descriptor; `errno` is live.
    unsafe { libc::write(fd, (&raw const errno).cast(), size_of_val(&errno)) };
}

fn fail(fd: c_int, errno: c_int) -> ! {
    report(fd, errno);
    // SAFETY: `_exit` runs none of the program's handlers.
    unsafe { libc::_exit(255) }
}

/// Copies this process with a raw clone(2). Unlike fork(3), that leaves the caller's pid cached in the copy's C library, which is the
/// pid that the copy will have on the other node.
fn clone() -> Result<pid_t, c_int> {
    // SAFETY: without sharing flags or a new stack this equals fork(2); the process has one thread.
    match unsafe { libc::syscall(libc::SYS_clone, libc::SIGCHLD, 0, 0, 0, 0) } {
        -1 => Err(last_errno()),
        pid => Ok(pid as pid_t),
    }
}

/// Executes `ssi-shadow`. Returns only on failure, with the errno.
fn become_shadow(numbers: [u64; 7]) -> c_int {
    let [.., ready, status_write] = numbers;
    for fd in [ready, status_write] {
        // SAFETY: the call takes only integers. Both descriptors must survive the exec.
        unsafe { libc::fcntl(fd as c_int, libc::F_SETFD, 0) };
    }
    let words = numbers.map(decimal);
    let mut line: Vec<*const libc::c_char> = [SHADOW, c"--image"].map(CStr::as_ptr).to_vec();
    line.extend(words.iter().map(|word| word.as_ptr()));
    line.push(null());
    // SAFETY: `line` is null-terminated and points to live strings; `environ` is the program's.
    unsafe { libc::execve(SHADOW.as_ptr(), line.as_ptr(), environ) };
    last_errno()
}
