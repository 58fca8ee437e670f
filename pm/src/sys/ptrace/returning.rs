//! Stops a thread as its system call returns, to correct the result or to complete the call with further ones.
//!
//! The tracer is the calling thread. It must end afterwards, because only that releases a tracee after an error.

use super::registers::{RED_ZONE_BYTES, Registers, STACK, call_outcome};
use super::{PtraceStop, detach, interrupt, registers, set_mask, set_registers};
use crate::sys::{inject, wait};
use crate::wire::ranges::Range;
use rustix::io::{Errno, Result};

const OPTIONS: i32 = libc::PTRACE_O_TRACESYSGOOD;
/// The kernel's result for a call that is restarted after a stop, or under `SA_RESTART`.
const ERESTARTSYS: Errno = Errno::from_raw_os_error(512);

fn errno(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

fn next_stop(thread: u32) -> Result<PtraceStop> {
    wait::stop(thread).and_then(|waited| PtraceStop::of(waited.status)).ok_or(Errno::SRCH)
}

/// Runs `release`, which lets a thread's system call end, and then `correct` before that thread goes on. `correct` is
/// skipped if the thread has another tracer.
pub fn at_return(thread: u32, release: impl FnOnce(), correct: impl FnOnce()) {
    let is_traced = super::seize(thread).and_then(|()| interrupt(thread)).is_ok();
    release();
    if is_traced && let Ok(stop) = next_stop(thread) {
        correct();
        let _ = detach(thread, stop.signal());
    }
}

/// Turns a stopped tracee's EINTR into ERESTARTSYS. On aarch64 the kernel has decided on a restart before a tracer sees
/// the result, so nothing is done there.
pub fn make_restartable(thread: u32) {
    if cfg!(target_arch = "x86_64")
        && let Ok(mut registers) = registers(thread)
        && call_outcome(registers.result()) == Err(Errno::INTR)
    {
        registers.set_result(Err(ERESTARTSYS));
        let _ = set_registers(thread, &registers);
    }
}

/// A thread that will stop when its present system call returns.
pub struct SeizedThread(u32);

impl SeizedThread {
    /// # Errors
    /// EPERM if the thread has a tracer.
    pub fn new(thread: u32) -> Result<SeizedThread> {
        super::seize_with(thread, OPTIONS | libc::PTRACE_O_EXITKILL)
            .and_then(|()| interrupt(thread))
            .map_err(errno)?;
        Ok(SeizedThread(thread))
    }

    /// Waits for the stop, and blocks the thread's signals.
    pub fn stopped(self) -> Result<ReturningThread> {
        let thread = self.0;
        next_stop(thread)?;
        let (saved, mask) = (registers(thread).map_err(errno)?, super::mask(thread).map_err(errno)?);
        set_mask(thread, u64::MAX).map_err(errno)?;
        Ok(ReturningThread { thread, saved, mask })
    }
}

/// A thread that is stopped as its system call returns, and in which further calls can be made.
///
/// Invariant: its program is killed if this process dies while the thread has another call's registers or signal mask.
pub struct ReturningThread {
    thread: u32,
    saved: Registers,
    mask: u64,
}

impl ReturningThread {
    /// The result of the thread's own call.
    pub fn result(&self) -> Result<u64> {
        call_outcome(self.saved.result())
    }

    /// The number and arguments of its own call. On aarch64, the result has replaced the first argument.
    pub fn own_call(&self) -> (libc::c_long, [u64; 6]) {
        self.saved.last_call()
    }

    /// Writes to the free part of the stack, and returns the address.
    pub fn push(&self, bytes: &[u8]) -> Result<u64> {
        let end = self.saved.0[STACK].wrapping_sub(RED_ZONE_BYTES);
        let range = Range { start: end.wrapping_sub(bytes.len() as u64), end };
        (inject::write_memory(self.thread, &[range], bytes) == bytes.len())
            .then_some(range.start)
            .ok_or(Errno::FAULT)
    }

    /// Makes a system call in the thread.
    pub fn call(&self, number: libc::c_long, arguments: &[u64]) -> Result<u64> {
        self.enter(number, arguments)?;
        self.leave()
    }

    /// A last call, which takes signals and outlives this process. Its result must do for the thread's own call. If a
    /// signal interrupts it, the result makes the kernel restart that call where it can.
    pub fn call_and_wait(&self, number: libc::c_long, arguments: &[u64]) -> Result<u64> {
        self.enter(number, arguments)?;
        set_mask(self.thread, self.mask)
            .and_then(|()| super::set_options(self.thread, OPTIONS))
            .map_err(errno)?;
        match self.leave() {
            Err(Errno::INTR) if cfg!(target_arch = "x86_64") => Err(ERESTARTSYS),
            result => result,
        }
    }

    /// Lets the thread go on, with this as the result of its own call.
    pub fn finish(mut self, result: Result<u64>) -> Result<()> {
        self.saved.set_result(result);
        set_registers(self.thread, &self.saved).map_err(errno)?;
        set_mask(self.thread, self.mask).and_then(|()| detach(self.thread, 0)).map_err(errno)
    }

    fn enter(&self, number: libc::c_long, arguments: &[u64]) -> Result<()> {
        let calling = self.saved.calling(self.saved.call_address(), number, arguments);
        set_registers(self.thread, &calling).map_err(errno)?;
        self.step()
    }

    fn leave(&self) -> Result<u64> {
        self.step()?;
        call_outcome(registers(self.thread).map_err(errno)?.result())
    }

    /// Runs to the start or end of a system call. A job-control stop on the way takes effect at the detach.
    fn step(&self) -> Result<()> {
        let mut signal = 0;
        loop {
            super::proceed_to_call(self.thread, signal).map_err(errno)?;
            match next_stop(self.thread)? {
                PtraceStop::Syscall => return Ok(()),
                stop => signal = stop.signal(),
            }
        }
    }
}
