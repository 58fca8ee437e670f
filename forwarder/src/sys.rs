//! The system calls that rustix lacks, or offers only as unsafe functions.
#![allow(unsafe_code)]

use crate::ioctls::{Argument, BYTES_MAX, Ioctl};
use rustix::io::{Errno, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use tokio::io::unix::AsyncFd;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

const INTERRUPT: libc::c_int = libc::SIGUSR2;
const HANDLE_BYTES_MAX: usize = 128;
/// `length` and `kind` of a [`FileHandle`].
const HANDLE_HEADER_BYTES: usize = 8;

fn checked(result: impl Into<i64>) -> Result<i64> {
    match result.into() {
        -1 => Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)),
        value => Ok(value),
    }
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct FileHandle {
    length: u32,
    kind: i32,
    bytes: [u8; HANDLE_BYTES_MAX],
}

/// name_to_handle_at(2).
pub fn handle_of(file: &OwnedFd) -> Result<Vec<u8>> {
    handle_with(file, 0)
}

/// The handle by which fanotify names a file. Since Linux 6.5 that need not be one that can be opened.
pub fn fanotify_handle_of(file: &OwnedFd) -> Result<Vec<u8>> {
    handle_with(file, libc::AT_HANDLE_FID).or_else(|_| handle_of(file))
}

fn handle_with(file: &OwnedFd, flags: libc::c_int) -> Result<Vec<u8>> {
    let mut handle = FileHandle { length: HANDLE_BYTES_MAX as u32, ..FileHandle::new_zeroed() };
    let (fd, path, mut mount) = (file.as_raw_fd(), c"".as_ptr(), 0i32);
    // SAFETY: the handle has the room that it states, and all pointers are live.
    checked(unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            fd,
            path,
            &raw mut handle,
            &raw mut mount,
            libc::AT_EMPTY_PATH | flags,
        )
    })?;
    Ok(handle.as_bytes()[..HANDLE_HEADER_BYTES + handle.length as usize].to_vec())
}

/// open_by_handle_at(2), with `O_PATH`.
pub fn open_handle(mount: &OwnedFd, bytes: &[u8]) -> Result<OwnedFd> {
    let mut handle = FileHandle::new_zeroed();
    handle.as_mut_bytes().get_mut(..bytes.len()).ok_or(Errno::STALE)?.copy_from_slice(bytes);
    let flags = libc::O_PATH | libc::O_CLOEXEC;
    // SAFETY: the kernel refuses a length beyond the structure's room. The new descriptor has no other owner.
    unsafe {
        let fd =
            checked(libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), &raw const handle, flags))?;
        Ok(OwnedFd::from_raw_fd(fd as i32))
    }
}

/// A fanotify group that does not block.
pub fn fanotify_init(flags: u32) -> Result<OwnedFd> {
    let (flags, file_flags) =
        (flags | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK, (libc::O_RDONLY | libc::O_CLOEXEC) as u32);
    // SAFETY: the call takes numbers, and the new descriptor has no other owner.
    unsafe { checked(libc::fanotify_init(flags, file_flags)).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
}

pub fn fanotify_mark(group: &OwnedFd, flags: u32, mask: u64, path: String) -> Result<()> {
    let path = std::ffi::CString::new(path).map_err(|_| Errno::INVAL)?;
    // SAFETY: the path is a live string.
    checked(unsafe { libc::fanotify_mark(group.as_raw_fd(), flags, mask, libc::AT_FDCWD, path.as_ptr()) })
        .map(drop)
}

pub struct FanotifyEvent {
    pub mask: u64,
    pub pid: i32,
    pub file: Option<OwnedFd>,
    /// The records behind the header.
    pub information: Vec<u8>,
}

/// The next few events. `group` must be from [`fanotify_init`].
pub fn fanotify_read(group: &OwnedFd) -> Result<Vec<FanotifyEvent>> {
    const HEADER_BYTES: usize = size_of::<libc::fanotify_event_metadata>();
    let (mut buffer, mut events) = ([0; 1_024], Vec::new());
    let length = rustix::io::read(group, &mut buffer)?;
    let mut rest = &buffer[..length];
    while rest.len() >= HEADER_BYTES {
        // SAFETY: the header is plain data within the buffer. The kernel has opened its descriptor for us alone.
        let (header, file) = unsafe {
            let header = rest.as_ptr().cast::<libc::fanotify_event_metadata>().read_unaligned();
            (header, (header.fd >= 0).then(|| OwnedFd::from_raw_fd(header.fd)))
        };
        let information = rest[HEADER_BYTES..header.event_len as usize].to_vec();
        events.push(FanotifyEvent { mask: header.mask, pid: header.pid, file, information });
        rest = &rest[header.event_len as usize..];
    }
    Ok(events)
}

/// With their directories in /proc.
pub fn other_processes() -> impl Iterator<Item = (rustix::process::Pid, std::path::PathBuf)> {
    let own = rustix::process::getpid();
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |entry| {
        let pid = rustix::process::Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        (pid != own).then(|| (pid, entry.path()))
    })
}

/// Sets the calling thread's ids for file access.
pub fn set_file_ids(uid: u32, gid: u32) -> Result<()> {
    // SAFETY: the calls take numbers. They report no errors, but an invalid id returns the current one.
    let now = unsafe {
        libc::setfsgid(gid);
        libc::setfsuid(uid);
        (libc::setfsuid(u32::MAX).cast_unsigned(), libc::setfsgid(u32::MAX).cast_unsigned())
    };
    if now == (uid, gid) { Ok(()) } else { Err(Errno::PERM) }
}

/// Sets the calling thread's supplementary groups.
pub fn set_groups(groups: &[u32]) -> Result<()> {
    // SAFETY: the pointer and the length are a slice's.
    checked(unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) }).map(drop)
}

/// Gives the calling thread its own root, working directory and umask.
pub fn unshare_directories() -> Result<()> {
    // SAFETY: the descriptor table stays shared.
    checked(unsafe { libc::unshare(libc::CLONE_FS) }).map(drop)
}

/// Opens `file` once more and closes it, on a new thread that has no other descriptor. `before` gets that thread's id.
pub fn reopen_in_isolation(
    file: &OwnedFd,
    flags: rustix::fs::OFlags,
    before: impl FnOnce(u32) + Send,
) -> Result<()> {
    in_isolation(|| {
        before(rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned());
        crate::server::reopen(file, flags).map(drop)
    })
}

/// Runs `work` on a new thread that has no descriptor, so `work` must use none. If it waits for a mount that this process
/// serves, it does not keep that mount's device open when the process is killed.
pub fn in_isolation(work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let run = || {
        // SAFETY: the other threads keep their descriptors, and this one uses none of them afterwards. /proc/self is the leader's.
        checked(unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) })?;
        work()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run).map_err(|_| Errno::AGAIN)?;
        thread.join().unwrap_or(Err(Errno::IO))
    })
}

/// Gives the calling thread a copy of its mount namespace.
pub fn unshare_mounts() -> Result<()> {
    // SAFETY: the descriptor table stays shared.
    checked(unsafe { libc::unshare(libc::CLONE_NEWNS) }).map(drop)
}

/// Sets an open file description lock without waiting. With `is_test`, returns the conflicting one instead.
pub fn range_lock(file: &OwnedFd, mut lock: libc::flock, is_test: bool) -> Result<libc::flock> {
    let command = if is_test { libc::F_OFD_GETLK } else { libc::F_OFD_SETLK };
    // SAFETY: both commands take a `flock`.
    checked(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) })?;
    Ok(lock)
}

/// Runs a listed ioctl, with `value` or `buffer` as its argument.
pub fn ioctl(file: &OwnedFd, ioctl: Ioctl, value: u64, buffer: &mut [u8; BYTES_MAX]) -> Result<()> {
    let argument = if ioctl.argument() == Argument::Value { value } else { buffer.as_mut_ptr() as u64 };
    // SAFETY: an `Ioctl` is from the list, whose commands take a number or at most `BYTES_MAX` bytes without pointers.
    checked(unsafe { libc::syscall(libc::SYS_ioctl, file.as_raw_fd(), ioctl.command(), argument) }).map(drop)
}

/// Copies between `buffer` and the memory of another process.
pub fn copy_memory(pid: u32, address: u64, buffer: &mut [u8], to_process: bool) -> Result<()> {
    let own = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let other = libc::iovec { iov_base: address as *mut _, iov_len: buffer.len() };
    let copy = if to_process { libc::process_vm_writev } else { libc::process_vm_readv };
    // SAFETY: of our memory, only `buffer` is used.
    let copied = unsafe { copy(pid.cast_signed(), &own, 1, &other, 1, 0) };
    if copied == buffer.len().cast_signed() { Ok(()) } else { Err(Errno::FAULT) }
}

/// Prepares for [`interrupt`], and ignores the signals that a write can raise.
pub fn set_up_signals() {
    extern "C" fn nothing(_: libc::c_int) {}
    // SAFETY: zeros are a valid `sigaction`, with an empty mask and without SA_RESTART. The handler does nothing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = nothing as *const () as usize;
        libc::sigaction(INTERRUPT, &action, std::ptr::null_mut());
        libc::sigprocmask(libc::SIG_SETMASK, &action.sa_mask, std::ptr::null_mut());
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
        libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
    }
}

/// Ends the wait of one of our threads with EINTR.
pub fn interrupt(thread: rustix::process::Pid) {
    // SAFETY: the call takes numbers.
    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread.as_raw_nonzero().get(), INTERRUPT) };
}

/// Registers a descriptor with the runtime, for reading.
pub fn register(fd: OwnedFd) -> std::io::Result<AsyncFd<Arc<OwnedFd>>> {
    register_for(fd, tokio::io::Interest::READABLE)
}

pub fn register_for(fd: OwnedFd, interest: tokio::io::Interest) -> std::io::Result<AsyncFd<Arc<OwnedFd>>> {
    // SAFETY: the `AsyncFd` shares the ownership of the descriptor, and the callers never replace it.
    Ok(unsafe { AsyncFd::register_with_interest(Arc::new(fd), interest) }?)
}
