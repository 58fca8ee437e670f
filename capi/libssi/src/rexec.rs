//! rexec(3): execve(2) on another node.
//!
//! ```text
//!  rexec(2, "a.out") ==tasks==> ssid ... ssi-init of node 2: finds a.out --execve--> a.out
//!         '--execve--> ssi-begun: the shadow, which keeps the pid here ==tasks==> ...
//! ```
//!
//! A process that cannot act as the shadow itself (`can_be_shadow`) executes `ssi-shadow`, which then starts the remote task.

#![allow(unsafe_code)]

use crate::errno::{from_error, guard};
use crate::layout::NodeNumber;
use crate::nodes::number;
use crate::processes::{SHADOW, decimal, last_errno, target};
use admin::SocketPaths;
use base::NodeId;
use bytes::Bytes;
use libc::{EINVAL, c_char, c_int};
use pm::client::{RexecTask, TaskClient};
use pm::wire::TaskSpec;
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::ptr::null;

/// The shadow (local stand-in) program for a remote task that has already started. An older `ssi-init` does not provide it.
const EAGER_SHADOW: &CStr = c"/run/ssi/bin/ssi-begun";
/// The kernel's limit on one string, MAX_ARG_STRLEN.
const STRING_BYTES_MAX: usize = 32 * 4096;
/// Room for the arguments that the shadow and the kernel add.
const OWN_BYTES: usize = 8 << 10;
/// More arguments than any kernel accepts.
const ARGUMENTS_MAX: usize = 1 << 22;

/// Executes a program on another node, keeping the pid.
///
/// # Safety
/// As rexec(3): `path` is a C string; `argv` and `envp` are null-terminated arrays of C strings.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ssi_rexec(
    nodenum: NodeNumber,
    path: *const c_char,
    argv: *const *const c_char,
    envp: *const *const c_char,
) -> c_int {
    guard(-1, || {
        if path.is_null() || argv.is_null() || envp.is_null() {
            return Err(libc::EFAULT);
        }
        let place = SocketPaths::find(None).map_err(|error| from_error(&error))?;
        if !place.in_view {
            // Outside the process view the pid is a host pid, which cannot be kept on another node.
            return Err(libc::ENOSYS);
        }
        let node = number(nodenum)?;
        if place.node() == Some(node) {
            // SAFETY: the caller guarantees a C string and two null-terminated arrays.
            unsafe { libc::execve(path, argv, envp) };
            return Err(last_errno());
        }
        // SAFETY: the caller guarantees a C string and two null-terminated arrays.
        let (path, argv, environment) = unsafe { (CStr::from_ptr(path), strings(argv), strings(envp)) };
        let path = execve_path(path)?;
        if !fits(argv.iter().chain(&environment)) {
            return Err(libc::E2BIG);
        }
        let execute = |program: &CStr, words: &[CString]| {
            let words = words.iter().map(CString::as_c_str).chain(argv.iter().copied());
            let line: Vec<_> = [program].into_iter().chain(words).map(CStr::as_ptr).chain([null()]).collect();
            // SAFETY: `line` is null-terminated and points to live strings; the caller guarantees the same of `envp`.
            unsafe { libc::execve(program.as_ptr(), line.as_ptr(), envp) };
            last_errno()
        };
        if !can_be_shadow() {
            target(nodenum)?;
            return Err(execute(SHADOW, &[decimal(node), path]));
        }
        let begun = start_task(&place, node, &path, &argv, &environment).map_err(Errno::raw_os_error)?;
        let errno = begun.hand_over(|connection, session| {
            let words = [decimal(node), decimal(connection), decimal(session)];
            Errno::from_raw_os_error(execute(EAGER_SHADOW, &words))
        });
        Err(errno.raw_os_error())
    })
}

/// True if execve(2) accepts strings of this size, here and on nodes with the same limits.
fn fits<'a>(strings: impl Iterator<Item = &'a &'a CStr>) -> bool {
    // SAFETY: the call takes no pointer.
    let most = unsafe { libc::sysconf(libc::_SC_ARG_MAX) };
    let lengths: Vec<usize> = strings.map(|string| string.to_bytes_with_nul().len()).collect();
    let bytes: usize = lengths.iter().map(|length| length + size_of::<*const c_char>()).sum();
    lengths.iter().all(|length| *length <= STRING_BYTES_MAX)
        && bytes + OWN_BYTES <= usize::try_from(most).unwrap_or(usize::MAX)
}

/// True if this process can act as the remote task's shadow (local stand-in) before it calls execve(2).
fn can_be_shadow() -> bool {
    let (mut real, mut effective, mut saved) = (0, 0, 0);
    // SAFETY: the calls take integers, pointers to live locals, and a static C string.
    unsafe {
        // The shadow must stay traced across execve(2), but the kernel detaches the tracer if a thread other than the main one calls it.
        libc::getpid() == libc::gettid()
            // If the effective and saved uids differ, the user that owns the process is known only after execve(2).
            && libc::getresuid(&raw mut real, &raw mut effective, &raw mut saved) == 0
            && effective == saved
            // The standard streams must be open and not close-on-exec, so that no other descriptor takes their numbers.
            && (0..3).all(|stream| libc::fcntl(stream, libc::F_GETFD) == 0)
            && libc::access(EAGER_SHADOW.as_ptr(), libc::X_OK) == 0
    }
}

/// Starts the program on `node`, if it exists there.
fn start_task(
    place: &SocketPaths,
    node: u32,
    path: &CStr,
    argv: &[&CStr],
    envp: &[&CStr],
) -> Result<RexecTask, Errno> {
    let copy =
        |strings: &[&CStr]| strings.iter().map(|string| Bytes::copy_from_slice(string.to_bytes())).collect();
    // Connect first, so that the daemon identifies this process while the task is being prepared.
    let tasks = TaskClient::open(&place.admin_socket()).map_err(|error| error.errno())?;
    let spec =
        TaskSpec::to_execute(path.to_bytes(), copy(argv), copy(envp)).map_err(|error| error.errno())?;
    RexecTask::begin(tasks, NodeId(node), spec)
}

/// The strings of a C array.
///
/// # Safety
/// The array is null-terminated, and its strings stay valid and unchanged.
unsafe fn strings<'a>(array: *const *const c_char) -> Vec<&'a CStr> {
    // SAFETY: the index is in bounds, since no earlier element was the terminating null.
    let words = (0..ARGUMENTS_MAX).map(|place| unsafe { *array.add(place) });
    // SAFETY: the caller guarantees that each non-null element is a valid C string.
    words.take_while(|word| !word.is_null()).map(|word| unsafe { CStr::from_ptr(word) }).collect()
}

/// Applies execve's path rules: a name without a slash is in the working directory, not searched in PATH.
fn execve_path(path: &CStr) -> Result<CString, c_int> {
    let bytes = path.to_bytes();
    if bytes.is_empty() {
        return Err(libc::ENOENT);
    }
    if bytes.len() >= libc::PATH_MAX as usize {
        return Err(libc::ENAMETOOLONG);
    }
    let here: &[u8] = if bytes.contains(&b'/') { b"" } else { b"./" };
    CString::new([here, bytes].concat()).map_err(|_| EINVAL)
}
