//! The machine code that a resumed process runs in place of sched_getaffinity(2) and sched_setaffinity(2). See
//! `image::hooks::cpu_numbers`.
//!
//! It translates between the caller's mask and one on the stack, which the kernel gets. Like the `syscall` instruction,
//! it changes only rax, rcx and r11. It starts again if the table's generation has changed, because the process may be
//! saved at any instruction.
//!
//! The table has a word each for a mark, the generation and the least size of a mask. Then it has, in 16 bits, this
//! node's CPU for each number that the process can name. Images hold the code, so this layout never changes.
#![allow(unsafe_code)]

/// The most that a kernel can have.
pub(crate) const CPUS_MAX: usize = 8_192;
/// Marks an entry of the table whose CPU is reported under another number, so that a mask counts each CPU once.
pub(crate) const ALIAS: u16 = 1 << 15;
pub(crate) const TABLE_DISTANCE: usize = 1_024;

#[cfg(target_arch = "x86_64")]
std::arch::global_asm!(
    r#"
    .hidden ssi_affinity_hook, ssi_affinity_hook_end
    .globl ssi_affinity_hook, ssi_affinity_hook_end
ssi_affinity_hook:
.Laffinity_start:
    // Runtimes probe the call with a null pointer, and expect the kernel's error.
    test rdx, rdx
    jnz .Laffinity_enter
    syscall
    ret
.Laffinity_enter:
    push rbx; push r12; push r13; push r14; push r15; push rsi; push rdx
    sub rsp, {bytes}
    mov r12d, eax
    mov r14d, esi
    mov r15, rdx
    mov rdx, rsp
    lea rbx, [rip + .Laffinity_start]
    add rbx, {table}
.Laffinity_again:
    mov r13, [rbx + 8]
    mov esi, {bytes}
    mov ecx, esi
.Laffinity_clear:
    mov qword ptr [rsp + rcx - 8], 0
    sub ecx, 8
    jnz .Laffinity_clear
    cmp r12d, {get}
    je .Laffinity_get

    mov r11d, esi
    cmp r14d, esi
    cmovb r11d, r14d
    shl r11d, 3
.Laffinity_set_bit:
    dec r11d
    js .Laffinity_set
    mov eax, r11d
    shr eax, 3
    movzx eax, byte ptr [r15 + rax]
    mov ecx, r11d
    and ecx, 7
    bt eax, ecx
    jnc .Laffinity_set_bit
    movzx eax, word ptr [rbx + 2 * r11 + 24]
    and eax, {alias} - 1
    bts dword ptr [rsp], eax
    jmp .Laffinity_set_bit
.Laffinity_set:
    mov eax, r12d
    syscall
    jmp .Laffinity_check

.Laffinity_get:
    mov rax, -{einval}
    test r14d, 7
    jnz .Laffinity_check
    cmp r14, [rbx + 16]
    jb .Laffinity_check
    mov eax, r12d
    syscall
    test rax, rax
    js .Laffinity_check
    cmp rax, [rbx + 16]
    cmovb rax, [rbx + 16]
    cmp rax, r14
    cmova rax, r14
    lea r11d, [8 * rax]
.Laffinity_get_bit:
    dec r11d
    js .Laffinity_check
    btr dword ptr [r15], r11d
    movzx ecx, word ptr [rbx + 2 * r11 + 24]
    test ecx, {alias}
    jnz .Laffinity_get_bit
    bt dword ptr [rsp], ecx
    jnc .Laffinity_get_bit
    bts dword ptr [r15], r11d
    jmp .Laffinity_get_bit

.Laffinity_check:
    cmp r13, [rbx + 8]
    jne .Laffinity_again
    add rsp, {bytes}
    pop rdx; pop rsi; pop r15; pop r14; pop r13; pop r12; pop rbx
    ret
ssi_affinity_hook_end:
    "#,
    table = const TABLE_DISTANCE,
    alias = const ALIAS,
    bytes = const CPUS_MAX / 8,
    get = const libc::SYS_sched_getaffinity,
    einval = const libc::EINVAL,
);

/// Position-independent code, to be called with the system call's number and arguments in their registers.
#[cfg(target_arch = "x86_64")]
pub(crate) fn code() -> &'static [u8] {
    // SAFETY: both symbols are defined above; only their addresses are used.
    unsafe extern "C" {
        static ssi_affinity_hook: u8;
        static ssi_affinity_hook_end: u8;
    }
    // SAFETY: the symbols delimit a part of this program's code, which is readable and never changes.
    unsafe {
        let (start, end) = (&raw const ssi_affinity_hook, &raw const ssi_affinity_hook_end);
        std::slice::from_raw_parts(start, end.offset_from_unsigned(start))
    }
}

/// Only x86-64 processes move.
#[cfg(not(target_arch = "x86_64"))]
pub(crate) fn code() -> &'static [u8] {
    &[]
}
