//! The moment at which a process is copied to another node, and what the copy is given again there.
//!
//! ```text
//!  here:   point() saves the registers, says that it is there, and waits for its end: its memory is being read
//!  there:  memory is as it was; whoever put it there jumps to resume(), and point() returns, for the first time
//! ```
//!
//! Invariant: between `point` and [`Kept::give_again`] all signals are blocked, and no handler of the program runs in a half-made process.

#![allow(unsafe_code)]

use libc::{c_int, c_long, c_void};
use std::ptr::{null, null_mut};

/// What a function must leave as it was, and where the copy was put together. The code below knows the places.
#[derive(Debug, Default)]
#[repr(C)]
pub struct Registers {
    saved: [u64; 7],
    control: [u32; 2],
    scaffold: [u64; 2],
}

#[cfg(target_arch = "x86_64")]
std::arch::global_asm!(
    ".hidden ssi_image_point",
    ".globl ssi_image_point",
    "ssi_image_point:",
    "mov [rdi], rbx",
    "mov [rdi + 8], rbp",
    "mov [rdi + 16], r12",
    "mov [rdi + 24], r13",
    "mov [rdi + 32], r14",
    "mov [rdi + 40], r15",
    "mov [rdi + 48], rsp",
    "stmxcsr [rdi + 56]",
    "fnstcw [rdi + 60]",
    // write(fd, registers, 1), then pause() until we are killed.
    "xchg rdi, rsi",
    "mov edx, 1",
    "mov eax, 1",
    "syscall",
    "2:",
    "mov eax, 34",
    "syscall",
    "jmp 2b",
    ".hidden ssi_image_resume",
    ".globl ssi_image_resume",
    "ssi_image_resume:",
    "mov rbx, [rdi]",
    "mov rbp, [rdi + 8]",
    "mov r12, [rdi + 16]",
    "mov r13, [rdi + 24]",
    "mov r14, [rdi + 32]",
    "mov r15, [rdi + 40]",
    "mov rsp, [rdi + 48]",
    "ldmxcsr [rdi + 56]",
    "fldcw [rdi + 60]",
    "mov [rdi + 64], rdx",
    "mov [rdi + 72], rcx",
    "mov rax, rsi",
    "cld",
    "ret",
);

#[cfg(target_arch = "x86_64")]
// SAFETY: both are defined above, and take what is declared here.
unsafe extern "C" {
    fn ssi_image_point(registers: *mut Registers, ready: c_int) -> c_long;
    fn ssi_image_resume();
}

/// True where a process can be copied.
pub const CAN_COPY: bool = cfg!(target_arch = "x86_64");

/// Says by a byte to `ready` that this process can be copied, and never returns in it. Returns in the copy: the descriptor by which whoever
/// made the copy hears of it.
#[cfg(target_arch = "x86_64")]
pub fn point(registers: &mut Registers, ready: c_int) -> c_int {
    // SAFETY: the function writes to `registers` and keeps what the calling convention says. It returns once, in the copy, whose memory and registers
    // are those of this moment.
    let channel = unsafe { ssi_image_point(registers, ready) };
    let [scaffold, length] = registers.scaffold;
    // SAFETY: whoever made the copy says that it has built from there and that nothing else is there.
    unsafe { libc::munmap(scaffold as *mut c_void, length as usize) };
    channel as c_int
}

/// Where the copy begins.
#[cfg(target_arch = "x86_64")]
pub fn entry() -> u64 {
    ssi_image_resume as *const () as u64
}

#[cfg(not(target_arch = "x86_64"))]
pub fn point(_registers: &mut Registers, _ready: c_int) -> c_int {
    -1
}

#[cfg(not(target_arch = "x86_64"))]
pub fn entry() -> u64 {
    0
}

const SIGNALS: usize = 64;
/// The kernel's sigset_t.
const SET_BYTES: usize = 8;
/// `struct sigaction` as the kernel has it: handler, flags, restorer, mask.
type Action = [u64; 4];

/// What the kernel keeps of a process besides its memory.
pub struct Kept {
    actions: [Action; SIGNALS],
    mask: u64,
    stack: libc::stack_t,
    name: [u8; 16],
    thread_id: *mut c_void,
    robust: (*mut c_void, usize),
    /// Where thread-local memory begins.
    pub thread: u64,
}

impl Kept {
    /// Of this process; all its signals are blocked from now on.
    pub fn take() -> Kept {
        let all = u64::MAX;
        let mut kept = Kept {
            actions: [[0; 4]; SIGNALS],
            mask: 0,
            stack: libc::stack_t { ss_sp: null_mut(), ss_flags: libc::SS_DISABLE, ss_size: 0 },
            name: [0; 16],
            thread_id: null_mut(),
            robust: (null_mut(), 0),
            thread: thread_pointer(),
        };
        // SAFETY: every pointer is to a live value of the size that the call writes or reads.
        unsafe {
            let set = libc::SYS_rt_sigprocmask;
            libc::syscall(set, libc::SIG_BLOCK, &raw const all, &raw mut kept.mask, SET_BYTES);
            for (signal, action) in (1..).zip(&mut kept.actions) {
                libc::syscall(libc::SYS_rt_sigaction, signal, null::<Action>(), action, SET_BYTES);
            }
            libc::sigaltstack(null(), &mut kept.stack);
            libc::prctl(libc::PR_GET_NAME, kept.name.as_mut_ptr());
            libc::prctl(libc::PR_GET_TID_ADDRESS, &raw mut kept.thread_id);
            libc::syscall(libc::SYS_get_robust_list, 0, &raw mut kept.robust.0, &raw mut kept.robust.1);
        }
        kept
    }

    /// To the copy, which is this process.
    pub fn give_again(&self) {
        // SAFETY: the addresses mean in the copy what they meant when they were taken; the values are live.
        unsafe {
            libc::syscall(libc::SYS_set_tid_address, self.thread_id);
            libc::syscall(libc::SYS_set_robust_list, self.robust.0, self.robust.1);
            register_rseq();
            libc::prctl(libc::PR_SET_NAME, self.name.as_ptr());
            libc::sigaltstack(&self.stack, null_mut());
            for (signal, action) in (1..).zip(&self.actions) {
                libc::syscall(libc::SYS_rt_sigaction, signal, action, null::<Action>(), SET_BYTES);
            }
            let set = libc::SYS_rt_sigprocmask;
            libc::syscall(set, libc::SIG_SETMASK, &raw const self.mask, null::<u64>(), SET_BYTES);
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn thread_pointer() -> u64 {
    let pointer: u64;
    // SAFETY: the ABI has the thread's pointer to itself there.
    unsafe {
        std::arch::asm!("mov {}, fs:[0]", out(reg) pointer, options(nostack, readonly, preserves_flags))
    };
    pointer
}

#[cfg(not(target_arch = "x86_64"))]
fn thread_pointer() -> u64 {
    0
}

/// Where glibc has registered restartable sequences (2.35 and later), the copy does too.
fn register_rseq() {
    const SIGNATURE: u32 = 0x5305_3053;
    const BYTES: u32 = 32;
    // SAFETY: the two names are glibc's constants of these types, or absent; they tell where the area of this thread is.
    unsafe {
        let size = libc::dlsym(libc::RTLD_DEFAULT, c"__rseq_size".as_ptr()).cast::<u32>();
        let offset = libc::dlsym(libc::RTLD_DEFAULT, c"__rseq_offset".as_ptr()).cast::<isize>();
        if size.is_null() || offset.is_null() || *size == 0 {
            return;
        }
        let area = thread_pointer().wrapping_add_signed(*offset as i64);
        libc::syscall(libc::SYS_rseq, area, BYTES, 0, SIGNATURE);
    }
}
