//! The machine code that a moved process runs in place of stat(2), its relatives and statx(2). See `image::hooks::device`.
//!
//! It makes the call and replaces the device number in the result. Like the `syscall` instruction, it changes only rax, rcx and
//! r11. It starts again if the table's generation has changed, because the process may move at any instruction.
//!
//! The table has the generation, then rows of four words: this node's number and its replacement as `st_dev` has them, and the two as
//! `struct statx` has them. A row of zeros ends it.
#![allow(unsafe_code)]

#[cfg(target_arch = "x86_64")]
std::arch::global_asm!(
    r#"
    .hidden ssi_stat_hook, ssi_stat_hook_end
    .globl ssi_stat_hook, ssi_stat_hook_end
ssi_stat_hook:
.Lstat_start:
    push rbx; push r12; push r13; push r14
    mov r12d, eax
    lea rbx, [rip + .Lstat_start]
    add rbx, {table}
.Lstat_call:
    mov r13, [rbx]
    mov eax, r12d
    syscall
    test rax, rax
    jnz .Lstat_return

    // Points rcx at the result's device number, and r11 at the first row's pair in the same format.
    lea rcx, [r8 + {statx_device}]
    lea r11, [rbx + 24]
    cmp r12d, {statx}
    je .Lstat_row
    lea r11, [rbx + 8]
    mov rcx, rdx
    cmp r12d, {fstatat}
    je .Lstat_row
    // stat, fstat and lstat have consecutive numbers.
    mov rcx, rsi
    lea r14d, [r12 - {stat}]
    cmp r14d, 2
    ja .Lstat_return

.Lstat_row:
    mov r14, [r11]
    test r14, r14
    jz .Lstat_check
    add r11, 32
    cmp r14, [rcx]
    jne .Lstat_row
    mov r14, [r11 - 24]
    mov [rcx], r14
.Lstat_check:
    cmp r13, [rbx]
    jne .Lstat_call
.Lstat_return:
    pop r14; pop r13; pop r12; pop rbx
    ret
ssi_stat_hook_end:
    "#,
    table = const super::clock_hook::TABLE_DISTANCE,
    statx_device = const std::mem::offset_of!(rustix::fs::Statx, stx_dev_major),
    statx = const libc::SYS_statx,
    fstatat = const libc::SYS_newfstatat,
    stat = const libc::SYS_stat,
);

/// Position-independent code, to be called with the system call's number and arguments in their registers.
#[cfg(target_arch = "x86_64")]
pub(crate) fn code() -> &'static [u8] {
    // SAFETY: both symbols are defined above; only their addresses are used.
    unsafe extern "C" {
        static ssi_stat_hook: u8;
        static ssi_stat_hook_end: u8;
    }
    // SAFETY: the symbols delimit a part of this program's code, which is readable and never changes.
    unsafe {
        let (start, end) = (&raw const ssi_stat_hook, &raw const ssi_stat_hook_end);
        std::slice::from_raw_parts(start, end.offset_from_unsigned(start))
    }
}

/// Only x86-64 processes move.
#[cfg(not(target_arch = "x86_64"))]
pub(crate) fn code() -> &'static [u8] {
    &[]
}
