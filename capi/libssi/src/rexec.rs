//! rexec(3): execve(2) on another node.
//!
//! ```text
//!  rexec(2, "a.out") ==tasks==> ssid ... ssi-init of node 2: a.out is there --execve--> a.out
//!         '--execve--> ssi-begun: bears the pid here ==tasks==> ...
//! ```
//!
//! A program that cannot be the shadow itself ([`may_bear`]) becomes `ssi-shadow`, which has the node begin the task.

#![allow(unsafe_code)]

use crate::errno::{guard, of};
use crate::layout::NodeNumber;
use crate::nodes::number;
use crate::processes::{SHADOW, decimal, last, target};
use admin::Place;
use base::NodeId;
use bytes::Bytes;
use libc::{EINVAL, c_char, c_int};
use pm::client::{Begun, Tasks};
use pm::wire::TaskSpec;
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::ptr::null;

/// What a process becomes whose task has begun. The view of an older `ssi-init` does not have it.
const BEGUN: &CStr = c"/run/ssi/bin/ssi-begun";
/// Of one string: MAX_ARG_STRLEN of the kernel.
const STRING_BYTES_MAX: usize = 32 * 4096;
/// For the words that [`BEGUN`] and the kernel add.
const OWN_BYTES: usize = 8 << 10;
/// As many arguments as no kernel takes.
const ARGUMENTS_MAX: usize = 1 << 22;

/// Becomes a program on another node, with the same pid.
///
/// # Safety
/// As rexec(3): `path` is a C string; `argv` and `envp` are arrays of C strings that end with a null pointer.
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
        let place = Place::find(None).map_err(|error| of(&error))?;
        if !place.in_view {
            // Outside of the view a pid is the host's, and cannot be kept.
            return Err(libc::ENOSYS);
        }
        let node = number(nodenum)?;
        if place.node() == Some(node) {
            // SAFETY: the caller's promise.
            unsafe { libc::execve(path, argv, envp) };
            return Err(last());
        }
        // SAFETY: the caller's promise, for all three.
        let (path, argv, environment) = unsafe { (CStr::from_ptr(path), strings(argv), strings(envp)) };
        let path = as_execve_has_it(path)?;
        if !fits(argv.iter().chain(&environment)) {
            return Err(libc::E2BIG);
        }
        let execute = |program: &CStr, words: &[CString]| {
            let words = words.iter().map(CString::as_c_str).chain(argv.iter().copied());
            let line: Vec<_> = [program].into_iter().chain(words).map(CStr::as_ptr).chain([null()]).collect();
            // SAFETY: `line` ends with a null pointer; what it points to lives, and so does `envp` by the caller's promise.
            unsafe { libc::execve(program.as_ptr(), line.as_ptr(), envp) };
            last()
        };
        if !may_bear() {
            target(nodenum)?;
            return Err(execute(SHADOW, &[decimal(node), path]));
        }
        let begun = begin(&place, node, &path, &argv, &environment).map_err(Errno::raw_os_error)?;
        let errno = begun.hand_over(|connection, session| {
            let words = [decimal(node), decimal(connection), decimal(session)];
            Errno::from_raw_os_error(execute(BEGUN, &words))
        });
        Err(errno.raw_os_error())
    })
}

/// True if execve(2) takes these strings, here and where the limits are the same.
fn fits<'a>(strings: impl Iterator<Item = &'a &'a CStr>) -> bool {
    // SAFETY: takes a number.
    let most = unsafe { libc::sysconf(libc::_SC_ARG_MAX) };
    let lengths: Vec<usize> = strings.map(|string| string.to_bytes_with_nul().len()).collect();
    let bytes: usize = lengths.iter().map(|length| length + size_of::<*const c_char>()).sum();
    lengths.iter().all(|length| *length <= STRING_BYTES_MAX)
        && bytes + OWN_BYTES <= usize::try_from(most).unwrap_or(usize::MAX)
}

/// True if this process can bear the number of the task already as what it is.
fn may_bear() -> bool {
    let (mut real, mut effective, mut saved) = (0, 0, 0);
    // SAFETY: plain numbers, live variables, and a live string.
    unsafe {
        // If another thread than the first one calls execve(2) the kernel lets go of the tracer, and so of the shadow.
        libc::getpid() == libc::gettid()
            // Whose process it is is clear only after execve(2).
            && libc::getresuid(&raw mut real, &raw mut effective, &raw mut saved) == 0
            && effective == saved
            // The standard streams are open, and stay so: nothing else comes to stand for one of them.
            && (0..3).all(|stream| libc::fcntl(stream, libc::F_GETFD) == 0)
            && libc::access(BEGUN.as_ptr(), libc::X_OK) == 0
    }
}

/// Has the program begin on `node`, if it is there.
fn begin(place: &Place, node: u32, path: &CStr, argv: &[&CStr], envp: &[&CStr]) -> Result<Begun, Errno> {
    let copy =
        |strings: &[&CStr]| strings.iter().map(|string| Bytes::copy_from_slice(string.to_bytes())).collect();
    // It finds out who we are while the rest is put together.
    let tasks = Tasks::open(&place.admin_socket()).map_err(|error| error.errno())?;
    let spec =
        TaskSpec::to_execute(path.to_bytes(), copy(argv), copy(envp)).map_err(|error| error.errno())?;
    Begun::begin(tasks, NodeId(node), spec)
}

/// The strings of an array.
///
/// # Safety
/// It ends with a null pointer; the strings live, and do not change.
unsafe fn strings<'a>(array: *const *const c_char) -> Vec<&'a CStr> {
    // SAFETY: no earlier place held the null pointer that ends the array.
    let words = (0..ARGUMENTS_MAX).map(|place| unsafe { *array.add(place) });
    // SAFETY: the caller's promise.
    words.take_while(|word| !word.is_null()).map(|word| unsafe { CStr::from_ptr(word) }).collect()
}

/// A name without a slash is a file of the working directory, not one of PATH.
fn as_execve_has_it(path: &CStr) -> Result<CString, c_int> {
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
