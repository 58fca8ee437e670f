//! The point at which `rfork` snapshots a process, and the kernel state that the remote copy restores.
//!
//! ```text
//!  source:  snapshot_point() saves the registers, signals readiness, and pauses until killed while its memory is read
//!  target:  the restorer loads the memory and jumps to ssi_image_resume, and snapshot_point() returns for the first time
//! ```
//!
//! Invariant: all signals are blocked from `snapshot_point` to `KernelState::restore`, so no handler runs in a half-restored
//! process.

#![allow(unsafe_code)]

use libc::{c_int, c_long, c_void};
use rustix::io::Errno;
use std::ptr::{null, null_mut};

/// The callee-saved registers, and the address and length of the restorer's trampoline. The assembly below depends on the
/// offsets.
#[derive(Debug, Default)]
#[repr(C)]
pub struct Registers {
    saved: [u64; 7],
    control: [u32; 2],
    trampoline: [u64; 2],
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
    // Three calls of mremap(2) on one page: move it away, move what is left of its mapping away too, and move it back.
    ".hidden ssi_duplicate_page",
    ".globl ssi_duplicate_page",
    "ssi_duplicate_page:",
    "mov esi, 4096",
    "mov edx, esi",
    "mov r10d, {leave_mapped}",
    "xor r8d, r8d",
    "mov eax, {mremap}",
    "syscall",
    "test rax, rax",
    "js 3f",
    "mov r9, rax",
    "mov eax, {mremap}",
    "syscall",
    "mov r8, rdi",
    "mov rdi, r9",
    "mov r9, rax",
    "mov r10d, {to_address}",
    "mov eax, {mremap}",
    "syscall",
    "cmp rax, r8",
    "jne 4f",
    "mov rax, r9",
    "3:",
    "ret",
    // The process has lost a page, and must not go on.
    "4:",
    "mov edi, 255",
    "mov eax, {exit}",
    "syscall",
    mremap = const libc::SYS_mremap,
    exit = const libc::SYS_exit_group,
    leave_mapped = const libc::MREMAP_MAYMOVE | libc::MREMAP_DONTUNMAP,
    to_address = const libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED,
);

#[cfg(target_arch = "x86_64")]
// SAFETY: all are defined in the assembly above, with these signatures.
unsafe extern "C" {
    fn ssi_image_point(registers: *mut Registers, ready: c_int) -> c_long;
    fn ssi_image_resume();
    fn ssi_duplicate_page(address: usize) -> isize;
}

/// True on architectures where a process can be copied.
pub const CAN_COPY: bool = cfg!(target_arch = "x86_64");

/// Writes a byte to `ready` to signal that this process can be copied, and never returns in it. In the copy it returns the
/// descriptor on which to report the result.
#[cfg(target_arch = "x86_64")]
pub fn snapshot_point(registers: &mut Registers, ready: c_int) -> c_int {
    // SAFETY: the function writes only to `registers` and follows the calling convention. It returns once, in the copy, whose
    // memory and registers are those of this moment.
    let channel = unsafe { ssi_image_point(registers, ready) };
    let [trampoline, length] = registers.trampoline;
    // SAFETY: the restorer passed this range as its trampoline, which holds nothing else.
    unsafe { libc::munmap(trampoline as *mut c_void, length as usize) };
    channel as c_int
}

/// The address at which the copied process resumes.
#[cfg(target_arch = "x86_64")]
pub fn entry() -> u64 {
    ssi_image_resume as *const () as u64
}

/// Maps the file's original of a private page a second time, and returns where. That is written in assembly, because
/// the page is away for a moment, and may be one through which calls go.
#[cfg(target_arch = "x86_64")]
pub fn duplicate_page(address: usize) -> Result<usize, Errno> {
    // SAFETY: the function follows the calling convention, and returns only with the page in its place.
    let result = unsafe { ssi_duplicate_page(address) };
    usize::try_from(result).map_err(|_| Errno::from_raw_os_error(-result as c_int))
}

#[cfg(not(target_arch = "x86_64"))]
pub fn duplicate_page(_address: usize) -> Result<usize, Errno> {
    Err(Errno::OPNOTSUPP)
}

#[cfg(not(target_arch = "x86_64"))]
pub fn snapshot_point(_registers: &mut Registers, _ready: c_int) -> c_int {
    -1
}

#[cfg(not(target_arch = "x86_64"))]
pub fn entry() -> u64 {
    0
}

const SIGNALS: usize = 64;
/// The size of the kernel's `sigset_t`.
const SET_BYTES: usize = 8;
/// The kernel's `struct sigaction`: handler, flags, restorer, mask.
type KernelSigaction = [u64; 4];

/// The per-process kernel state that is not part of the memory image.
pub struct KernelState {
    actions: [KernelSigaction; SIGNALS],
    mask: u64,
    stack: libc::stack_t,
    name: [u8; 16],
    thread_id: *mut c_void,
    robust: (*mut c_void, usize),
    /// The thread pointer, the base of thread-local storage.
    pub thread: u64,
}

impl KernelState {
    /// Captures this process's state and blocks all its signals.
    pub fn capture() -> KernelState {
        let all = u64::MAX;
        let mut kernel_state = KernelState {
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
            libc::syscall(set, libc::SIG_BLOCK, &raw const all, &raw mut kernel_state.mask, SET_BYTES);
            for (signal, action) in (1..).zip(&mut kernel_state.actions) {
                libc::syscall(libc::SYS_rt_sigaction, signal, null::<KernelSigaction>(), action, SET_BYTES);
            }
            libc::sigaltstack(null(), &mut kernel_state.stack);
            libc::prctl(libc::PR_GET_NAME, kernel_state.name.as_mut_ptr());
            libc::prctl(libc::PR_GET_TID_ADDRESS, &raw mut kernel_state.thread_id);
            libc::syscall(
                libc::SYS_get_robust_list,
                0,
                &raw mut kernel_state.robust.0,
                &raw mut kernel_state.robust.1,
            );
        }
        kernel_state
    }

    /// Restores the captured kernel state. Runs in the copied process.
    pub fn restore(&self) {
        // SAFETY: the copy has the same address space as when the addresses were captured; the values are live.
        unsafe {
            libc::syscall(libc::SYS_set_tid_address, self.thread_id);
            libc::syscall(libc::SYS_set_robust_list, self.robust.0, self.robust.1);
            register_rseq();
            libc::prctl(libc::PR_SET_NAME, self.name.as_ptr());
            libc::sigaltstack(&self.stack, null_mut());
            for (signal, action) in (1..).zip(&self.actions) {
                libc::syscall(libc::SYS_rt_sigaction, signal, action, null::<KernelSigaction>(), SET_BYTES);
            }
            let set = libc::SYS_rt_sigprocmask;
            libc::syscall(set, libc::SIG_SETMASK, &raw const self.mask, null::<u64>(), SET_BYTES);
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn thread_pointer() -> u64 {
    let pointer: u64;
    // SAFETY: the x86-64 TLS ABI stores the thread pointer at `fs:[0]`.
    unsafe {
        std::arch::asm!("mov {}, fs:[0]", out(reg) pointer, options(nostack, readonly, preserves_flags))
    };
    pointer
}

#[cfg(not(target_arch = "x86_64"))]
fn thread_pointer() -> u64 {
    0
}

/// Registers the restartable sequences area again if glibc (2.35 and later) had done so.
fn register_rseq() {
    const SIGNATURE: u32 = 0x5305_3053;
    const BYTES: u32 = 32;
    // SAFETY: the two symbols are absent, or are glibc's constants of these types, which locate this thread's area.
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
