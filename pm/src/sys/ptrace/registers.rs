//! A thread's general registers, and where a system call has its number, arguments and result.

use rustix::io::Errno;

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
    pub const CALL_BYTES: u64 = 2;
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
    pub const CALL_BYTES: u64 = 4;
}

pub(crate) use layout::{ARGUMENTS, INSTRUCTION, LAST_NUMBER, RESULT, STACK};

/// The bytes below the stack pointer that are still the program's.
pub(crate) const RED_ZONE_BYTES: u64 = 128;

/// `struct user_regs_struct`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Registers(pub [u64; layout::WORDS]);

/// Splits the value that a system call has returned into a result and an error.
pub(crate) fn call_outcome(value: u64) -> Result<u64, Errno> {
    match value.cast_signed() {
        errno @ -4_095..0 => Err(Errno::from_raw_os_error(-errno as i32)),
        _ => Ok(value),
    }
}

impl Default for Registers {
    fn default() -> Registers {
        Registers([0; layout::WORDS])
    }
}

impl Registers {
    pub fn instruction(&self) -> u64 {
        self.0[INSTRUCTION]
    }

    pub fn set_instruction(&mut self, address: u64) {
        self.0[INSTRUCTION] = address;
    }

    pub fn result(&self) -> u64 {
        self.0[RESULT]
    }

    pub fn set_result(&mut self, outcome: Result<u64, Errno>) {
        self.0[RESULT] = outcome.unwrap_or_else(|errno| i64::from(-errno.raw_os_error()).cast_unsigned());
    }

    /// The number and arguments of the thread's latest call. On aarch64, a result replaces the first argument.
    pub fn last_call(&self) -> (libc::c_long, [u64; 6]) {
        (self.0[LAST_NUMBER].cast_signed(), ARGUMENTS.map(|index| self.0[index]))
    }

    /// The address of the instruction that made the call from which the thread is returning.
    pub fn call_address(&self) -> u64 {
        self.instruction() - layout::CALL_BYTES
    }

    /// Set up to continue at `address`.
    pub fn jumping_to(mut self, address: u64) -> Registers {
        self.set_instruction(address);
        if cfg!(target_arch = "x86_64") {
            const FLAGS: usize = 18;
            const TRAP_FLAG: u64 = 0x100;
            // Otherwise the kernel would restart an interrupted call there, or stop after one instruction.
            self.0[LAST_NUMBER] = u64::MAX;
            self.0[FLAGS] &= !TRAP_FLAG;
        }
        self
    }

    /// Set up to make one call with the system call instruction at `address`.
    pub fn calling(self, address: u64, number: libc::c_long, arguments: &[u64]) -> Registers {
        let mut registers = self.jumping_to(address);
        registers.0[layout::NUMBER] = number.cast_unsigned();
        ARGUMENTS.into_iter().zip(arguments).for_each(|(index, value)| registers.0[index] = *value);
        registers
    }
}
