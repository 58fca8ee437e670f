//! The system calls, other than ptrace(2), with which a mover inspects and controls another process. They do not wait
//! for a daemon (see [`native`]).
#![allow(unsafe_code)]

use super::native;
use crate::wire::ranges::Range;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// # Safety
/// Every argument that the call treats as an address points to live memory of the size that it uses.
pub(super) unsafe fn call(number: libc::c_long, arguments: [u64; native::ARGUMENTS]) -> io::Result<u64> {
    // SAFETY: the caller's promise.
    unsafe { native::call(number, arguments) }.map(i64::cast_unsigned).map_err(io::Error::from_raw_os_error)
}

/// Waits until a child or tracee has changed, at most `limit`. SIGCHLD must be blocked.
pub(crate) fn await_child(limit: Duration) {
    let set = super::signal::bit(libc::SIGCHLD);
    let limit = [limit.as_secs(), limit.subsec_nanos().into()];
    // SAFETY: the kernel reads a signal set and a timespec.
    let _ =
        unsafe { call(libc::SYS_rt_sigtimedwait, [&raw const set as u64, 0, limit.as_ptr() as u64, 8, 0]) };
}

/// True if two descriptors share one open file description.
pub(crate) fn same_description(one: (u32, u32), other: (u32, u32)) -> io::Result<bool> {
    // SAFETY: plain numbers.
    unsafe { call(libc::SYS_kcmp, [one.0.into(), other.0.into(), 0, one.1.into(), other.1.into()]) }
        .map(|order| order == 0)
}

/// True if the threads share their descriptor table and their directories.
pub(crate) fn shares_files(one: u32, other: u32) -> bool {
    // SAFETY: plain numbers.
    let compare = |kind| unsafe { call(libc::SYS_kcmp, [one.into(), other.into(), kind, 0, 0]) };
    [2, 3].into_iter().all(|kind| !matches!(compare(kind), Ok(1..)))
}

/// True if any process holds a record lock on the file.
pub(crate) fn has_record_lock(file: BorrowedFd<'_>) -> io::Result<bool> {
    // SAFETY: zero is a valid `flock`, here for the whole file; the kernel reads and writes just that.
    unsafe {
        let mut lock = libc::flock { l_type: libc::F_WRLCK as _, ..std::mem::zeroed() };
        call(libc::SYS_fcntl, [file.as_raw_fd() as u64, libc::F_GETLK as u64, &raw mut lock as u64, 0, 0])?;
        Ok(i32::from(lock.l_type) != libc::F_UNLCK)
    }
}

/// Makes this thread access files as another user.
pub(crate) fn access_files_as(uid: u32, gid: u32, groups: &[u32]) {
    // SAFETY: setgroups reads the live slice; the others take numbers. A user namespace of one id refuses, and has only one user.
    unsafe {
        let _ = call(libc::SYS_setgroups, [groups.len() as u64, groups.as_ptr() as u64, 0, 0, 0]);
        let _ = call(libc::SYS_setfsgid, [gid.into(), 0, 0, 0, 0]);
        let _ = call(libc::SYS_setfsuid, [uid.into(), 0, 0, 0, 0]);
    }
}

/// The prctl(2) option that lets timer_create(2) choose an id (Linux 6.15).
pub(crate) const RESTORE_TIMER_IDS: u64 = 77;

pub(crate) fn can_choose_timer_ids() -> bool {
    // SAFETY: plain numbers; 2 only queries.
    unsafe { call(libc::SYS_prctl, [RESTORE_TIMER_IDS, 2, 0, 0, 0]) }.is_ok()
}

/// Enables asynchronous write protection on a new userfaultfd (Linux 6.7).
pub(crate) fn enable_tracking(tracker: BorrowedFd<'_>) -> io::Result<()> {
    const UNPOPULATED_AND_ASYNC: u64 = 1 << 13 | 1 << 15;
    let mut api = [0xaa, UNPOPULATED_AND_ASYNC, 0];
    // SAFETY: UFFDIO_API reads and writes three words.
    unsafe { call(libc::SYS_ioctl, [tracker.as_raw_fd() as u64, 0xc018_aa3f, api.as_mut_ptr() as u64, 0, 0]) }
        .map(drop)
}

pub(crate) fn track(tracker: BorrowedFd<'_>, range: Range) -> io::Result<()> {
    const WRITE_PROTECT: u64 = 2;
    let mut wanted = [range.start, range.len(), WRITE_PROTECT, 0];
    // SAFETY: UFFDIO_REGISTER reads and writes four words.
    unsafe {
        call(libc::SYS_ioctl, [tracker.as_raw_fd() as u64, 0xc020_aa00, wanted.as_mut_ptr() as u64, 0, 0])
    }
    .map(drop)
}

/// The category of PAGEMAP_SCAN for the kernel's page of zeros.
const ZERO_PAGE: u64 = 1 << 5;

/// Lists the tracked pages of `range` that were written, and protects them again.
pub(crate) fn take_written(pagemap: BorrowedFd<'_>, range: Range) -> io::Result<Vec<Range>> {
    const PROTECT_MATCHING: u64 = 1;
    const TRACKED_AND_WRITTEN: u64 = 0b11;
    // Any page without protection counts as written, also one that was only read.
    scan_pages(pagemap, range, PROTECT_MATCHING, TRACKED_AND_WRITTEN, ZERO_PAGE)
}

/// Lists the pages of `range` at which the kernel has mapped its page of zeros.
pub(crate) fn zero_pages(pagemap: BorrowedFd<'_>, range: Range) -> io::Result<Vec<Range>> {
    scan_pages(pagemap, range, 0, ZERO_PAGE, 0)
}

/// Lists the pages of `range` that are in memory or swapped out.
pub(crate) fn populated_pages(pagemap: BorrowedFd<'_>, range: Range) -> io::Result<Vec<Range>> {
    scan_pages(pagemap, range, 0, 0, 0)
}

/// Lists the pages that have all `wanted` categories, and no `unwanted` one (Linux 6.7).
fn scan_pages(
    pagemap: BorrowedFd<'_>,
    mut range: Range,
    flags: u64,
    wanted: u64,
    unwanted: u64,
) -> io::Result<Vec<Range>> {
    const PRESENT_OR_SWAPPED: u64 = 0b11 << 3;
    let (mut all, mut found) = (Vec::new(), vec![[0u64; 3]; 1_024]);
    while range.len() > 0 {
        let (vector, room) = (found.as_mut_ptr() as u64, found.len() as u64);
        // struct pm_scan_arg.
        let mut scan = [
            96,
            flags,
            range.start,
            range.end,
            0,
            vector,
            room,
            0,
            unwanted,
            wanted | unwanted,
            PRESENT_OR_SWAPPED,
            wanted,
        ];
        let arguments = [pagemap.as_raw_fd() as u64, 0xc060_6610, scan.as_mut_ptr() as u64, 0, 0];
        // SAFETY: PAGEMAP_SCAN reads and writes `scan`, and writes at most `room` entries to `found`.
        let count = unsafe { call(libc::SYS_ioctl, arguments) }? as usize;
        all.extend(found[..count].iter().map(|&[start, end, _]| Range { start, end }));
        if count < found.len() {
            break;
        }
        range.start = found[count - 1][1];
    }
    Ok(all)
}

/// The offset of the first `needle` in `haystack`.
pub(crate) fn find_bytes(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    // SAFETY: memmem(3) only reads the two slices.
    let found = unsafe {
        libc::memmem(haystack.as_ptr().cast(), haystack.len(), needle.as_ptr().cast(), needle.len())
    };
    (!found.is_null()).then(|| found.addr() - haystack.as_ptr().addr())
}

fn vectors(ranges: &[Range]) -> Vec<libc::iovec> {
    ranges
        .iter()
        .map(|range| libc::iovec { iov_base: range.start as _, iov_len: range.len() as usize })
        .collect()
}

/// Appends memory of process `pid` to `buffer`, up to its capacity or the first page that cannot be read. In a node view it may wait for `ssid`.
pub(crate) fn read_memory(pid: u32, ranges: &[Range], buffer: &mut Vec<u8>) {
    let (remote, spare) = (vectors(ranges), buffer.spare_capacity_mut());
    let local = libc::iovec { iov_base: spare.as_mut_ptr().cast(), iov_len: spare.len() };
    // SAFETY: the kernel writes only to the spare capacity, and returns how many bytes it initialised.
    unsafe {
        let read =
            libc::process_vm_readv(pid.cast_signed(), &local, 1, remote.as_ptr(), remote.len() as _, 0);
        buffer.set_len(buffer.len() + usize::try_from(read).unwrap_or(0));
    }
}

/// Writes to the memory of another process; returns how many bytes. In a node view it may wait for `ssid`.
pub(crate) fn write_memory(pid: u32, ranges: &[Range], bytes: &[u8]) -> usize {
    assert_ne!(pid, std::process::id());
    let remote = vectors(ranges);
    let local = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    // SAFETY: of this process's memory the kernel only reads `bytes` and `remote`.
    let written = unsafe {
        libc::process_vm_writev(pid.cast_signed(), &local, 1, remote.as_ptr(), remote.len() as _, 0)
    };
    usize::try_from(written).unwrap_or(0)
}

/// Creates a new time namespace for the future children of this single-threaded process.
pub(crate) fn unshare_time() -> io::Result<()> {
    // SAFETY: a plain number.
    unsafe { call(libc::SYS_unshare, [libc::CLONE_NEWTIME as u64, 0, 0, 0, 0]) }.map(drop)
}

pub(crate) fn enter_time(namespace: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: plain numbers.
    unsafe { call(libc::SYS_setns, [namespace.as_raw_fd() as u64, libc::CLONE_NEWTIME as u64, 0, 0, 0]) }
        .map(drop)
}

#[cfg(target_arch = "x86_64")]
#[allow(unused_unsafe, reason = "the intrinsic is safe only in newer versions of Rust")]
pub(crate) fn xsave_bytes() -> u32 {
    // SAFETY: every x86-64 processor has CPUID.
    unsafe { std::arch::x86_64::__cpuid_count(0xd, 0) }.ebx
}

/// prlimit(2) without the marker that bypasses the seccomp filter, so that it reaches other nodes. Returns the previous soft and hard limit.
pub(crate) fn swap_limit(pid: u32, resource: u32, new: Option<[u64; 2]>) -> io::Result<[u64; 2]> {
    let (mut old, new) = ([0u64; 2], new.as_ref().map_or(std::ptr::null(), |new| new.as_ptr()));
    // SAFETY: both pointers are null or point to two live words.
    let result = unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, new, old.as_mut_ptr(), 0, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(old) }
}

/// Closes all descriptors from `first` on. The caller ends without using or dropping their owners.
pub(crate) fn close_from(first: u32) {
    // SAFETY: plain numbers.
    let _ = unsafe { call(libc::SYS_close_range, [first.into(), u32::MAX.into(), 0, 0, 0]) };
}

/// execve(2) without an environment. Unlike `Command::exec` it leaves the signal mask alone.
pub(crate) fn execute(program: &str) -> io::Error {
    let program = std::ffi::CString::new(program).unwrap_or_default();
    let arguments = [program.as_ptr(), std::ptr::null()];
    // SAFETY: a live string and two null-terminated arrays.
    unsafe { libc::execve(program.as_ptr(), arguments.as_ptr(), arguments[1..].as_ptr()) };
    io::Error::last_os_error()
}
