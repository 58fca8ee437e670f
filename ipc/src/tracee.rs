//! A program's thread, stopped with ptrace as a system call returns, in which further calls can be made.
//!
//! Invariant: the program is killed if this process dies while the thread has another call's registers or signal mask.
#![allow(unsafe_code)]

use crate::sys::checked;
use rustix::io::{Errno, Result};

/// Indexes into the kernel's `NT_PRSTATUS` set.
#[cfg(target_arch = "x86_64")]
mod layout {
    pub const WORDS: usize = 27;
    pub const ARGUMENTS: [usize; 6] = [14, 13, 12, 7, 9, 8];
    pub const NUMBER: usize = 10;
    pub const LAST_NUMBER: usize = 15;
    pub const RESULT: usize = 10;
    pub const INSTRUCTION: usize = 16;
    pub const STACK: usize = 19;
    pub const INSTRUCTION_BYTES: u64 = 2;
}

#[cfg(target_arch = "aarch64")]
mod layout {
    pub const WORDS: usize = 34;
    pub const ARGUMENTS: [usize; 6] = [0, 1, 2, 3, 4, 5];
    pub const NUMBER: usize = 8;
    pub const LAST_NUMBER: usize = 8;
    pub const RESULT: usize = 0;
    pub const INSTRUCTION: usize = 32;
    pub const STACK: usize = 31;
    pub const INSTRUCTION_BYTES: u64 = 4;
}

/// Below the stack pointer, and still the program's.
const RED_ZONE_BYTES: u64 = 128;
const GET_MASK: u32 = 0x420a;
const SET_MASK: u32 = 0x420b;
const SYSTEM_CALL_STOP: i32 = libc::SIGTRAP | 0x80;

#[derive(Clone, Copy)]
struct Registers([u64; layout::WORDS]);

impl Registers {
    fn result(&self) -> Result<u64> {
        match self.0[layout::RESULT].cast_signed() {
            errno @ -4_095..0 => Err(Errno::from_raw_os_error(-errno as i32)),
            value => Ok(value.cast_unsigned()),
        }
    }
}

/// A thread that will stop when its present system call returns. Its tracer is the calling thread, which must end afterwards.
pub struct Seized(u32);

impl Seized {
    /// EPERM if the thread has a tracer.
    pub fn new(thread: u32) -> Result<Seized> {
        let seized = Seized(thread);
        seized.request(libc::PTRACE_SEIZE, libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_EXITKILL)?;
        seized.request(libc::PTRACE_INTERRUPT, 0)?;
        Ok(seized)
    }

    pub fn stopped(self) -> Result<Tracee> {
        self.wait()?;
        let saved = self.registers(libc::PTRACE_GETREGSET, Registers([0; layout::WORDS]))?;
        let mask = self.mask(GET_MASK, 0)?;
        self.mask(SET_MASK, u64::MAX)?;
        Ok(Tracee { thread: self, saved, mask })
    }

    fn request(&self, request: u32, data: i32) -> Result<()> {
        // SAFETY: the callers' requests take a number.
        checked(unsafe { libc::ptrace(request, self.0, 0u64, i64::from(data)) }).map(drop)
    }

    fn mask(&self, request: u32, mut mask: u64) -> Result<u64> {
        // SAFETY: the kernel reads or writes the stated number of bytes.
        checked(unsafe { libc::ptrace(request, self.0, size_of::<u64>(), &raw mut mask) })?;
        Ok(mask)
    }

    fn registers(&self, request: u32, mut registers: Registers) -> Result<Registers> {
        let mut vector =
            libc::iovec { iov_base: registers.0.as_mut_ptr().cast(), iov_len: size_of::<Registers>() };
        // SAFETY: the kernel reads or writes at most the vector's bytes.
        checked(unsafe { libc::ptrace(request, self.0, i64::from(libc::NT_PRSTATUS), &raw mut vector) })?;
        Ok(registers)
    }

    /// The signal that the thread has stopped for; 0 for an event.
    fn wait(&self) -> Result<i32> {
        let mut status = 0;
        // SAFETY: `status` is live.
        let wait = || checked(unsafe { libc::waitpid(self.0.cast_signed(), &mut status, libc::__WALL) });
        rustix::io::retry_on_intr(wait)?;
        match libc::WIFSTOPPED(status) {
            true => Ok(if status >> 16 == 0 { libc::WSTOPSIG(status) } else { 0 }),
            false => Err(Errno::SRCH),
        }
    }

    /// Runs to the start or end of a system call. A job-control stop on the way takes effect at the detach.
    fn step(&self) -> Result<()> {
        let mut signal = 0;
        while signal != SYSTEM_CALL_STOP {
            self.request(libc::PTRACE_SYSCALL, signal)?;
            signal = self.wait()?;
        }
        Ok(())
    }
}

pub struct Tracee {
    thread: Seized,
    saved: Registers,
    mask: u64,
}

impl Tracee {
    /// The result of the thread's own call.
    pub fn result(&self) -> Result<u64> {
        self.saved.result()
    }

    /// The number and arguments of its own call. On aarch64, the result has replaced the first argument.
    pub fn own_call(&self) -> (libc::c_long, [u64; 6]) {
        (self.saved.0[layout::LAST_NUMBER].cast_signed(), layout::ARGUMENTS.map(|index| self.saved.0[index]))
    }

    /// Writes to the free part of the stack, and returns the address.
    pub fn push(&self, bytes: &mut [u8]) -> Result<u64> {
        let address = self.saved.0[layout::STACK].wrapping_sub(RED_ZONE_BYTES + bytes.len() as u64);
        forwarder::extension::copy_memory(self.thread.0, address, bytes, true).map(|()| address)
    }

    pub fn call(&self, number: libc::c_long, arguments: &[u64]) -> Result<u64> {
        self.enter(number, arguments)?;
        self.leave()
    }

    /// A last call, which takes signals and outlives this process. Its result must do for the thread's own call.
    pub fn call_and_wait(&self, number: libc::c_long, arguments: &[u64]) -> Result<u64> {
        self.enter(number, arguments)?;
        self.thread.mask(SET_MASK, self.mask)?;
        self.thread.request(libc::PTRACE_SETOPTIONS, libc::PTRACE_O_TRACESYSGOOD)?;
        self.leave()
    }

    fn enter(&self, number: libc::c_long, arguments: &[u64]) -> Result<()> {
        let mut registers = self.saved;
        registers.0[layout::INSTRUCTION] -= layout::INSTRUCTION_BYTES;
        registers.0[layout::NUMBER] = number.cast_unsigned();
        layout::ARGUMENTS.into_iter().zip(arguments).for_each(|(index, value)| registers.0[index] = *value);
        self.thread.registers(libc::PTRACE_SETREGSET, registers)?;
        self.thread.step()
    }

    fn leave(&self) -> Result<u64> {
        self.thread.step()?;
        self.thread.registers(libc::PTRACE_GETREGSET, self.saved)?.result()
    }

    /// Lets the thread go on, with this as the result of its own call.
    pub fn finish(mut self, result: Result<u64>) -> Result<()> {
        self.saved.0[layout::RESULT] =
            result.unwrap_or_else(|errno| i64::from(-errno.raw_os_error()).cast_unsigned());
        self.thread.registers(libc::PTRACE_SETREGSET, self.saved)?;
        self.thread.mask(SET_MASK, self.mask)?;
        self.thread.request(libc::PTRACE_DETACH, 0)
    }
}
