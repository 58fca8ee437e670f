//! Registers, system call conventions and injected code on x86-64.

mod transfer;

pub(crate) use crate::sys::ptrace::registers::Registers;
pub use transfer::{AFTER_TRANSFER, FINISH_TRANSFER, Remainder};

use crate::sys::ptrace::registers::{ARGUMENTS, INSTRUCTION as RIP, LAST_NUMBER as ORIG_RAX, RESULT as RAX};

pub const PAGE: u64 = 4_096;
/// User addresses end here unless a program asks for more.
pub const ADDRESSES_END: u64 = 0x7fff_ffff_f000;
/// The ptrace register set with the XSAVE area (`NT_X86_XSTATE`), and more than its size on any processor.
pub const EXTENDED_SET: u64 = 0x202;
pub const EXTENDED_BYTES_MAX: usize = 32 << 10;
/// The `syscall` instruction.
pub const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// arch_prctl(2), and its requests that read and ask for permission to use AMX.
pub const FEATURE_CALL: libc::c_long = 158;
pub const GET_FEATURES: u64 = 0x1022;
pub const REQUEST_FEATURE: u64 = 0x1023;
pub const OPTIONAL_FEATURE: u64 = 18;

/// Runs the list of system calls from r12 to r13, then traps. An entry is eight words: the number, six arguments, and a word that is
/// nonzero if failure stops the list and receives the result.
#[rustfmt::skip]
pub const RUN_LIST: [u8; 69] = [
    0x4d, 0x39, 0xec,                   // next: cmp r12, r13
    0x73, 0x3f,                         //       jae done
    0x49, 0x8b, 0x04, 0x24,             //       mov rax, [r12]
    0x49, 0x8b, 0x7c, 0x24, 0x08,       //       mov rdi, [r12 + 8]
    0x49, 0x8b, 0x74, 0x24, 0x10,       //       mov rsi, [r12 + 16]
    0x49, 0x8b, 0x54, 0x24, 0x18,       //       mov rdx, [r12 + 24]
    0x4d, 0x8b, 0x54, 0x24, 0x20,       //       mov r10, [r12 + 32]
    0x4d, 0x8b, 0x44, 0x24, 0x28,       //       mov r8, [r12 + 40]
    0x4d, 0x8b, 0x4c, 0x24, 0x30,       //       mov r9, [r12 + 48]
    0x0f, 0x05,                         //       syscall
    0x49, 0x8b, 0x4c, 0x24, 0x38,       //       mov rcx, [r12 + 56]
    0x49, 0x89, 0x44, 0x24, 0x38,       //       mov [r12 + 56], rax
    0x49, 0x83, 0xc4, 0x40,             //       add r12, 64
    0x48, 0x3d, 0x01, 0xf0, 0xff, 0xff, //       cmp rax, -4095
    0x72, 0xc1,                         //       jb next
    0x48, 0x85, 0xc9,                   //       test rcx, rcx
    0x74, 0xbc,                         //       jz next
    0xcc,                               // done: int3
];

/// Loads the AMX tile configuration at r12 and writes a tile register, then traps.
#[rustfmt::skip]
pub const USE_TILES: [u8; 12] = [
    0xc4, 0xc2, 0x78, 0x49, 0x04, 0x24, // ldtilecfg [r12]
    0xc4, 0xe2, 0x7b, 0x49, 0xc0,       // tilezero tmm0
    0xcc,                               // int3
];
/// An AMX tile configuration: palette 1, in which tile 0 has 16 rows of 64 bytes.
pub const TILE_CONFIGURATION: [u64; 8] = [1, 0, 64, 0, 0, 0, 16, 0];

/// The calls in which a thread waits without a transfer to its memory under way: poll, select, pause, nanosleep, wait4, semop, msgrcv,
/// rt_sigtimedwait, rt_sigsuspend, futex, restart_syscall, semtimedop, clock_nanosleep, epoll_wait, waitid, pselect6, ppoll and epoll_pwait.
pub const WAITING_CALLS: [u64; 18] =
    [7, 23, 34, 35, 61, 65, 70, 128, 130, 202, 219, 220, 230, 232, 247, 270, 271, 281];

const R13: usize = 2;
const R12: usize = 3;
const CS: usize = 17;
const CODE_SEGMENT_64: u64 = 0x33;

const POLL: u64 = 7;
const NANOSLEEP: u64 = 35;
const SIGTIMEDWAIT: u64 = 128;
const FUTEX: u64 = 202;
const RESTART_SYSCALL: u64 = 219;
const CLOCK_NANOSLEEP: u64 = 230;
const EPOLL_WAIT: u64 = 232;
const EPOLL_PWAIT: u64 = 281;
const EPOLL_PWAIT2: u64 = 441;
/// A stop interrupts these if the socket has a timeout: read, write, readv, writev, sendto, recvfrom, sendmsg and recvmsg.
const SOCKET_CALLS: [u64; 8] = [0, 1, 19, 20, 44, 45, 46, 47];
/// Results that make the kernel repeat a call unless a signal handler runs: with the same arguments, or from the thread's restart block.
const RESTART_NO_HANDLER: u64 = 514u64.wrapping_neg();
const RESTART_BLOCK: u64 = 516u64.wrapping_neg();

/// A relative sleep that was interrupted after the kernel stored its remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterruptedSleep {
    pub clock: u64,
    pub remaining: u64,
}

impl Registers {
    pub fn is_native(&self) -> bool {
        self.0[CS] == CODE_SEGMENT_64
    }

    /// At a system call stop: the number and arguments, if the call is yet to be made.
    pub fn entered_call(&self) -> Option<(libc::c_long, [u64; 6])> {
        let is_entry = self.0[RAX] == (libc::ENOSYS as u64).wrapping_neg();
        is_entry.then(|| self.last_call())
    }

    /// The address after the last list entry that `RUN_LIST` ran.
    pub fn list_position(&self) -> u64 {
        self.0[R12]
    }

    /// Set up to run [`RUN_LIST`], which is at `code`.
    pub fn running(self, code: u64, first: u64, end: u64) -> Registers {
        let mut registers = self.jumping_to(code);
        (registers.0[R12], registers.0[R13]) = (first, end);
        registers
    }

    /// True if the thread may be about to execute restart_syscall(2): the next instruction tells.
    pub fn may_be_restarting(&self) -> bool {
        self.0[RAX] == RESTART_SYSCALL
    }

    /// Rewinds the registers to just before the kernel set up restart_syscall(2).
    pub fn undo_restart(&mut self) {
        (self.0[RIP], self.0[RAX]) = (self.0[RIP] + SYSCALL.len() as u64, RESTART_BLOCK);
        if ![POLL, NANOSLEEP, FUTEX, CLOCK_NANOSLEEP].contains(&self.0[ORIG_RAX]) {
            self.0[ORIG_RAX] = RESTART_SYSCALL;
        }
    }

    /// Prepares an interrupted call to continue without the kernel's restart block, which cannot be read. Only an
    /// `InterruptedSleep` still needs one.
    ///
    /// A call that was restarted before has lost its number, which is inferred from `wait_channel`, the kernel function it slept
    /// in. False if that fails.
    pub fn detach_from_restart_block(&mut self, wait_channel: &str) -> bool {
        let [first, second, third, ..] = ARGUMENTS.map(|place| self.0[place]);
        self.repeat_signal_wait();
        if self.0[RAX] != RESTART_BLOCK || self.0[ORIG_RAX] == u64::MAX {
            return true;
        }
        if self.0[ORIG_RAX] == RESTART_SYSCALL {
            let has_clock = first < 16;
            self.0[ORIG_RAX] = match wait_channel {
                name if name.contains("futex") => FUTEX,
                name if name.contains("poll") => POLL,
                name if name.contains("nanosleep") && !has_clock => NANOSLEEP,
                name if name.contains("nanosleep") => CLOCK_NANOSLEEP,
                // The third argument is a pointer: no timeout of poll(2) is that large.
                _ if has_clock && second == 0 && (1 << 32..ADDRESSES_END).contains(&third) => CLOCK_NANOSLEEP,
                // The second argument is a pointer: no futex operation or descriptor count is that large.
                _ if (1 << 32..ADDRESSES_END).contains(&second) => NANOSLEEP,
                _ => return false,
            };
        }
        if self.sleep().is_none() {
            self.0[RAX] = RESTART_NO_HANDLER;
        }
        true
    }

    /// Makes the kernel repeat a wait for a signal or a socket, or an epoll_wait(2) without a timeout, that only the stop has
    /// interrupted. One with a timeout returns EINTR, from which event loops work out the time that is left.
    pub fn repeat_signal_wait(&mut self) {
        let is_repeated = match (self.0[ORIG_RAX], self.0[ARGUMENTS[3]]) {
            (EPOLL_WAIT | EPOLL_PWAIT, timeout) => (timeout as i32) < 0,
            (EPOLL_PWAIT2, timeout) => timeout == 0,
            (number, _) => number == SIGTIMEDWAIT || SOCKET_CALLS.contains(&number),
        };
        if is_repeated && self.0[RAX] == (libc::EINTR as u64).wrapping_neg() {
            self.0[RAX] = RESTART_NO_HANDLER;
        }
    }

    /// Makes the kernel repeat a wait without a timeout that only the stop has interrupted. One with a timeout fails with EINTR: it
    /// would start anew, and never end in a process that is stopped regularly.
    pub fn repeat_endless_wait(&mut self) {
        let [_, _, third, fourth, ..] = ARGUMENTS.map(|place| self.0[place]);
        let is_endless = match self.0[ORIG_RAX] {
            SIGTIMEDWAIT => third == 0,
            // epoll_wait and epoll_pwait; then semtimedop and epoll_pwait2; then semop.
            232 | 281 => (fourth as i32) < 0,
            220 | 441 => fourth == 0,
            number => number == 65,
        };
        if is_endless && self.0[RAX] == (libc::EINTR as u64).wrapping_neg() {
            self.0[RAX] = RESTART_NO_HANDLER;
        }
    }

    /// The sleep to continue, if the thread is in one.
    pub fn sleep(&self) -> Option<InterruptedSleep> {
        let [first, second, _, fourth, ..] = ARGUMENTS.map(|place| self.0[place]);
        let sleep = match self.0[ORIG_RAX] {
            NANOSLEEP => InterruptedSleep { clock: libc::CLOCK_MONOTONIC as u64, remaining: second },
            CLOCK_NANOSLEEP => InterruptedSleep { clock: first, remaining: fourth },
            _ => return None,
        };
        (self.0[RAX] == RESTART_BLOCK && sleep.remaining != 0).then_some(sleep)
    }

    /// The interrupted call has ended successfully.
    pub fn complete(&mut self) {
        self.0[RAX] = 0;
    }
}

/// The size of the XSAVE area for the features that the kernel has enabled. The C library remembers it.
pub fn extended_bytes() -> u32 {
    #[cfg(target_arch = "x86_64")]
    return crate::sys::inject::xsave_bytes();
    #[cfg(not(target_arch = "x86_64"))]
    0
}

/// True if an XSAVE area holds AMX tiles.
pub fn has_tiles(extended: &[u8]) -> bool {
    const HEADER: usize = 512;
    let components =
        extended.get(HEADER..).and_then(<[u8]>::first_chunk).copied().map_or(0, u64::from_le_bytes);
    components >> OPTIONAL_FEATURE & 1 == 1
}

/// A static executable that calls pause(2) for ever.
pub fn stub_program() -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    // mov eax, 34; syscall; jmp back.
    const CODE: [u8; 9] = [0xb8, 0x22, 0, 0, 0, 0x0f, 0x05, 0xeb, 0xf7];
    let size = HEADERS + CODE.len() as u64;
    // The ELF header of an x86-64 executable with one program header, then that: load all of it, readable and executable.
    let header = [0x0001_0102_464c_457f, 0, 0x1_003e_0002, BASE + HEADERS, 64, 0, 0x38_0040_0000_0000, 1];
    let segment = [0x5_0000_0001, 0, BASE, BASE, size, size, PAGE];
    header.into_iter().chain(segment).flat_map(u64::to_le_bytes).chain(CODE).collect()
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    fn interrupted(number: u64, arguments: [u64; 6]) -> Registers {
        let mut registers = Registers::default().calling(0, 0, &arguments);
        (registers.0[ORIG_RAX], registers.0[RAX]) = (number, RESTART_BLOCK);
        registers
    }

    #[test]
    fn only_a_sleep_with_a_remainder_keeps_its_restart_block() {
        let stack = 0x7ffe_0000_0000;
        let mut sleep = interrupted(RESTART_SYSCALL, [1, 0, stack, stack + 16, 0, 0]);
        assert!(sleep.detach_from_restart_block("0"));
        assert_eq!(sleep.sleep(), Some(InterruptedSleep { clock: 1, remaining: stack + 16 }));

        let mut poll = interrupted(RESTART_SYSCALL, [stack, 1, 500, 0, 0, 0]);
        assert!(!poll.clone().detach_from_restart_block("0"));
        assert!(poll.detach_from_restart_block("do_sys_poll"));
        assert_eq!((poll.0[ORIG_RAX], poll.result()), (POLL, RESTART_NO_HANDLER));
    }
}
