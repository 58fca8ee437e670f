//! All use of ptrace(2): its requests, the kinds of stop, and the registers with which a system call is injected.
//!
//! Shadows, moves, checkpoints and IPC differ only in how they wait for a tracee. A wrong pid yields an error, never
//! undefined behaviour.
#![allow(unsafe_code)]

pub(crate) mod registers;
#[doc(hidden)]
pub mod returning;

use super::inject::call;
use super::native;
use registers::Registers;
use std::io;
use std::ptr::null_mut;

#[doc(hidden)]
pub use crate::compat::sys_ptrace::*;

/// Bytes of a `siginfo_t`.
pub(crate) const SIGINFO_BYTES: usize = 128;
/// The register set `NT_PRSTATUS`.
const GENERAL_SET: u64 = 1;

/// The kind of ptrace stop that a thread is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PtraceStop {
    Interrupted,
    Group,
    /// The start or end of a system call, with `PTRACE_O_TRACESYSGOOD`.
    Syscall,
    Event(u32),
    Signal(i32),
}

impl PtraceStop {
    /// The stop that a wait status reports; `None` if the thread has ended.
    pub fn of(status: u32) -> Option<PtraceStop> {
        const EVENT_STOP: u32 = 128;
        const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;
        (status & 0xff == 0x7f).then_some(match ((status >> 8 & 0xff) as i32, status >> 16) {
            (libc::SIGTRAP, EVENT_STOP) => PtraceStop::Interrupted,
            (_, EVENT_STOP) => PtraceStop::Group,
            (SYSCALL_STOP, _) => PtraceStop::Syscall,
            (number, 0) => PtraceStop::Signal(number),
            (_, event) => PtraceStop::Event(event),
        })
    }

    /// The signal that the tracer must pass on, or the thread would lose it; 0 if there is none.
    pub fn signal(self) -> i32 {
        if let PtraceStop::Signal(number) = self { number } else { 0 }
    }
}

/// Who sent a signal that a tracee is about to receive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SignalSender {
    /// `si_code`.
    pub code: i32,
    /// `si_pid`; meaningful for signals sent by processes.
    pub pid: u32,
    /// `si_uid`.
    pub uid: u32,
    /// `si_value`.
    pub value: u64,
}

/// Becomes the tracer of `pid` without stopping it.
///
/// # Errors
/// ESRCH: no such process; EPERM: it is already traced, or permission is denied.
pub fn seize(pid: u32) -> io::Result<()> {
    seize_with(pid, 0)
}

/// As [`seize`], with these `PTRACE_O_` options.
pub(crate) fn seize_with(pid: u32, options: i32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_SEIZE as _, pid, options as u64)
}

pub(crate) fn set_options(pid: u32, options: i32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_SETOPTIONS as _, pid, options as u64)
}

/// As [`proceed`], until the next start or end of a system call.
pub(crate) fn proceed_to_call(pid: u32, signal: i32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_SYSCALL as _, pid, signal as u64)
}

/// As [`proceed`], for one instruction.
pub(crate) fn step(pid: u32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_SINGLESTEP as _, pid, 0)
}

/// Resumes the stopped tracee, delivering `signal` (0: none).
///
/// # Errors
/// ESRCH: the tracee is not stopped, or is gone.
pub fn proceed(pid: u32, signal: i32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_CONT as _, pid, signal as u64)
}

/// Has a tracee stop for a moment, wherever it is.
///
/// # Errors
/// ESRCH: the tracee is gone.
pub fn interrupt(pid: u32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_INTERRUPT as _, pid, 0)
}

/// Detaches from a stopped tracee, delivering `signal` (0: none).
///
/// # Errors
/// ESRCH: the tracee is not stopped, or is gone.
pub fn detach(pid: u32, signal: i32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_DETACH as _, pid, signal as u64)
}

/// Leaves a tracee in its group-stop and listens for the SIGCONT that ends it.
///
/// # Errors
/// ESRCH: it is not stopped, or gone; EIO: it is not in a group-stop.
pub fn listen(pid: u32) -> io::Result<()> {
    native::ptrace(libc::PTRACE_LISTEN as _, pid, 0)
}

/// The sender of the signal for whose delivery the tracee has stopped.
///
/// # Errors
/// ESRCH: it is gone; EINVAL: it is in a group-stop, where there is none.
pub fn origin(pid: u32) -> io::Result<SignalSender> {
    let mut info = [0u64; size_of::<libc::siginfo_t>() / 8];
    // SAFETY: `info` is a live, aligned buffer of the size of siginfo_t, which is what the kernel fills.
    let result = unsafe {
        libc::ptrace(libc::PTRACE_GETSIGINFO as _, pid as libc::pid_t, null_mut::<u8>(), info.as_mut_ptr())
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // Words: (signo, errno), (code, padding), (pid, uid), value; the earlier of a pair in the low half.
    let (pid, uid) = (info[2] as u32, (info[2] >> 32) as u32);
    Ok(SignalSender { code: info[1] as i32, pid, uid, value: info[3] })
}

pub(crate) fn registers(tid: u32) -> io::Result<Registers> {
    let mut bytes = [0; size_of::<Registers>()];
    register_set(tid, GENERAL_SET, &mut bytes)?;
    Ok(Registers(std::array::from_fn(|index| u64::from_ne_bytes(bytes.as_chunks().0[index]))))
}

pub(crate) fn set_registers(tid: u32, registers: &Registers) -> io::Result<()> {
    set_register_set(tid, GENERAL_SET, registers.0.map(u64::to_ne_bytes).as_flattened())
}

/// Reads a register set of a stopped tracee; returns its size.
pub(crate) fn register_set(tid: u32, set: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: the kernel writes at most `iov_len` bytes to `buffer`, and the length to `vector`.
    unsafe { call(libc::SYS_ptrace, [0x4204, tid.into(), set, &raw mut vector as u64, 0]) }?;
    Ok(vector.iov_len)
}

pub(crate) fn set_register_set(tid: u32, set: u64, buffer: &[u8]) -> io::Result<()> {
    let mut vector = libc::iovec { iov_base: buffer.as_ptr().cast_mut().cast(), iov_len: buffer.len() };
    // SAFETY: the kernel only reads `buffer`.
    unsafe { call(libc::SYS_ptrace, [0x4205, tid.into(), set, &raw mut vector as u64, 0]) }.map(drop)
}

/// The signal mask; in sigsuspend(2) and similar calls, the one that they restore.
pub(crate) fn mask(tid: u32) -> io::Result<u64> {
    let mut mask = 0u64;
    // SAFETY: the kernel writes eight bytes.
    unsafe { call(libc::SYS_ptrace, [0x420a, tid.into(), 8, &raw mut mask as u64, 0]) }?;
    Ok(mask)
}

pub(crate) fn set_mask(tid: u32, mask: u64) -> io::Result<()> {
    // SAFETY: the kernel reads eight bytes.
    unsafe { call(libc::SYS_ptrace, [0x420b, tid.into(), 8, &raw const mask as u64, 0]) }.map(drop)
}

/// The signals queued for a stopped thread, or for its whole process.
pub(crate) fn pending(tid: u32, shared: bool) -> io::Result<Vec<Vec<u8>>> {
    let mut all = Vec::new();
    loop {
        let mut info = vec![0; SIGINFO_BYTES];
        // struct ptrace_peeksiginfo_args: offset, flags, count.
        let wanted = [all.len() as u64, 1 << 32 | u64::from(shared)];
        let arguments = [0x4209, tid.into(), wanted.as_ptr() as u64, info.as_mut_ptr() as u64, 0];
        // SAFETY: the kernel reads `wanted` and writes one siginfo_t.
        if unsafe { call(libc::SYS_ptrace, arguments) }? == 0 {
            return Ok(all);
        }
        all.push(info);
    }
}

/// Address, length and signature of a thread's restartable sequence area.
pub(crate) fn rseq(tid: u32) -> io::Result<[u64; 3]> {
    let mut found = [0u64; 3];
    // SAFETY: the kernel writes at most the 24 bytes that it is told of.
    unsafe { call(libc::SYS_ptrace, [0x420f, tid.into(), 24, found.as_mut_ptr() as u64, 0]) }?;
    Ok([found[0], found[1] & 0xffff_ffff, found[1] >> 32])
}
