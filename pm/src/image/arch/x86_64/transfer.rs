//! The code and registers with which a thread finishes a read or write that a stop has cut short.

use super::{ARGUMENTS, ORIG_RAX, R12, R13, RAX, RESTART_NO_HANDLER, RIP, Registers};
use crate::sys::ptrace::registers::{RED_ZONE_BYTES, STACK as RSP};

/// Makes system call r14 with the buffer in rsi and rdx, and then with each of the r13 `iovec`s at r12, until one falls short. Returns
/// rbx plus their results, with the registers in `SAVED` taken from the stack.
#[rustfmt::skip]
pub const FINISH_TRANSFER: [u8; 64] = [
    0x44, 0x89, 0xf0,             // again: mov eax, r14d
    0x0f, 0x05,                   //        syscall
    0x48, 0x85, 0xc0,             //        test rax, rax
    0x7e, 0x21,                   //        jle done
    0x48, 0x01, 0xc3,             //        add rbx, rax
    0x48, 0x39, 0xd0,             //        cmp rax, rdx
    0x72, 0x19,                   //        jb done
    0x49, 0xff, 0xcd,             // next:  dec r13
    0x78, 0x14,                   //        js done
    0x49, 0x8b, 0x34, 0x24,       //        mov rsi, [r12]
    0x49, 0x8b, 0x54, 0x24, 0x08, //        mov rdx, [r12 + 8]
    0x49, 0x83, 0xc4, 0x10,       //        add r12, 16
    0x48, 0x85, 0xd2,             //        test rdx, rdx
    0x74, 0xe9,                   //        jz next
    0xeb, 0xd5,                   //        jmp again
    0x48, 0x89, 0xd8,             // done:  mov rax, rbx
    0x5e,                         //        pop rsi
    0x5a,                         //        pop rdx
    0x41, 0x5a,                   //        pop r10
    0x41, 0x58,                   //        pop r8
    0x41, 0x59,                   //        pop r9
    0x5b,                         //        pop rbx
    0x41, 0x5c,                   //        pop r12
    0x41, 0x5d,                   //        pop r13
    0x41, 0x5e,                   //        pop r14
    0xc2, 0x80, 0x00,             //        ret 128
];
/// The offset in [`FINISH_TRANSFER`] after its system call.
pub const AFTER_TRANSFER: u64 = 5;

const R14: usize = 1;
const RBX: usize = 5;
const SAVED: [usize; 10] =
    [ARGUMENTS[1], ARGUMENTS[2], ARGUMENTS[3], ARGUMENTS[4], ARGUMENTS[5], RBX, R12, R13, R14, RIP];

/// What a call has yet to transfer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Remainder {
    /// A call that takes a descriptor, a buffer, its length and perhaps flags.
    pub call: libc::c_long,
    pub flags: u64,
    pub buffer: u64,
    pub length: u64,
    /// The address of the `iovec`s that follow the buffer.
    pub vectors: u64,
    pub vector_count: u64,
}

impl Registers {
    /// The number and arguments of the call from which the thread is returning, if its result is positive.
    pub fn successful_call(&self) -> Option<(libc::c_long, [u64; 6])> {
        (self.is_native() && self.0[ORIG_RAX] != u64::MAX && self.0[RAX].cast_signed() > 0)
            .then(|| self.last_call())
    }

    /// Enters [`FINISH_TRANSFER`], which is at `code`. Returns the address and content of its stack frame.
    pub fn enter_transfer(&mut self, code: u64, rest: Remainder) -> (u64, Vec<u8>) {
        let frame = SAVED.map(|place| self.0[place].to_ne_bytes()).concat();
        self.0[RSP] = self.0[RSP].wrapping_sub(RED_ZONE_BYTES + frame.len() as u64);
        let values = [
            0,
            0,
            rest.flags,
            0,
            0,
            0,
            rest.vectors,
            rest.vector_count,
            rest.call as u64,
            code + AFTER_TRANSFER,
        ];
        SAVED.into_iter().zip(values).for_each(|(place, value)| self.0[place] = value);
        (self.0[RSP], frame)
    }

    /// In [`FINISH_TRANSFER`]: counts the result, and has the kernel make the call for the rest, unless a signal handler runs first.
    pub fn continue_transfer(&mut self, rest: Remainder) {
        self.0[RBX] += self.0[RAX];
        (self.0[ARGUMENTS[1]], self.0[ARGUMENTS[2]]) = (rest.buffer, rest.length);
        (self.0[ORIG_RAX], self.0[RAX]) = (rest.call as u64, RESTART_NO_HANDLER);
    }
}
