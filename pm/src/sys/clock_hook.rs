//! The machine code that a moved process runs in place of clock_gettime(2), getrusage(2) and times(2). See `image::hooks::cpu_clocks`.
//!
//! It makes the call and adds an offset from a table. Like the `syscall` instruction, it changes only rax, rcx and r11. It starts
//! again if the table's generation has changed, because the process may move at any instruction.
//!
//! The table consists of rows of four words: `[generation, pid, number of keyed rows, 0]`, zeros, and the keyed rows.
#![allow(unsafe_code)]

/// The distance from the start of the code to its table.
pub(crate) const TABLE_DISTANCE: usize = 960;

// Row keys besides thread ids. The first two equal getrusage's `who`.
/// `[key, CPU clock in ns, user time in µs, system time in µs]`, as for a thread.
pub(crate) const PROCESS: i64 = 0;
/// `[key, 0, user time in µs, system time in µs]`.
pub(crate) const CHILDREN: i64 = -1;
/// `[key, result of times(2), tms_utime, tms_stime]`.
pub(crate) const TICKS: i64 = -2;
/// `[key, 0, tms_cutime, tms_cstime]`.
pub(crate) const CHILD_TICKS: i64 = -3;

#[cfg(target_arch = "x86_64")]
std::arch::global_asm!(
    r#"
    .hidden ssi_clock_hook, ssi_clock_hook_end
    .globl ssi_clock_hook, ssi_clock_hook_end
ssi_clock_hook:
.Lhook_start:
    push rbx; push rdx; push r8; push r9; push r10; push r12; push r13
    mov r8d, eax
    lea rbx, [rip + .Lhook_start]
    add rbx, {table}
.Lhook_call:
    mov r9, [rbx]
    mov eax, r8d
    syscall
    mov r10, rax
    cmp r8d, {times}
    je .Lhook_times
    test rax, rax
    jnz .Lhook_return
    cmp r8d, {getrusage}
    je .Lhook_usage

    // clock_gettime(edi, rsi). A negative id is ~pid << 3, plus 2 for a process or 6 for a thread.
    cmp edi, 2
    je .Lhook_process_clock
    cmp edi, 3
    je .Lhook_own_thread_clock
    mov eax, edi
    and eax, 0x80000003
    cmp eax, 0x80000002
    jne .Lhook_return
    mov eax, edi
    sar eax, 3
    not eax
    test edi, 4
    jnz .Lhook_thread_clock
    test eax, eax
    jz .Lhook_clock
    cmp rax, [rbx + 8]
    jne .Lhook_return
.Lhook_process_clock:
    xor eax, eax
    jmp .Lhook_clock
.Lhook_thread_clock:
    test eax, eax
    jnz .Lhook_clock
.Lhook_own_thread_clock:
    mov eax, {gettid}
    syscall
.Lhook_clock:
    call .Lhook_find
    mov r13d, 1000000000
    mov rcx, rsi
    mov rax, [r12 + 8]
    call .Lhook_add
    jmp .Lhook_check

    // getrusage(edi, rsi); 1 is RUSAGE_THREAD.
.Lhook_usage:
    movsxd rax, edi
    cmp edi, 1
    jne .Lhook_usage_of_key
    mov eax, {gettid}
    syscall
.Lhook_usage_of_key:
    call .Lhook_find
    mov r13d, 1000000
    mov rcx, rsi
    mov rax, [r12 + 16]
    call .Lhook_add
    add rcx, 16
    mov rax, [r12 + 24]
    call .Lhook_add
    jmp .Lhook_check

    // times(rdi), whose only error is EFAULT.
.Lhook_times:
    cmp rax, -14
    je .Lhook_return
    mov rax, {ticks}
    call .Lhook_find
    add r10, [r12 + 8]
    test rdi, rdi
    jz .Lhook_check
    mov rax, [r12 + 16]; add [rdi], rax
    mov rax, [r12 + 24]; add [rdi + 8], rax
    mov rax, {child_ticks}
    call .Lhook_find
    mov rax, [r12 + 16]; add [rdi + 16], rax
    mov rax, [r12 + 24]; add [rdi + 24], rax

.Lhook_check:
    cmp r9, [rbx]
    jne .Lhook_call
.Lhook_return:
    mov rax, r10
    pop r13; pop r12; pop r10; pop r9; pop r8; pop rdx; pop rbx
    ret

    // Adds rax to the timespec or timeval at rcx, whose second has r13 units.
.Lhook_add:
    add rax, [rcx + 8]
    xor edx, edx
    div r13
    add [rcx], rax
    mov [rcx + 8], rdx
    ret

    // Points r12 at the row with the key rax; at the zeros if there is none, or if this is a child that inherited the table.
.Lhook_find:
    mov r13, rax
    mov eax, {getpid}
    syscall
    lea r12, [rbx + 32]
    cmp rax, [rbx + 8]
    jne .Lhook_found
    mov rcx, [rbx + 16]
    mov rdx, r12
.Lhook_next_row:
    jrcxz .Lhook_found
    dec rcx
    add rdx, 32
    cmp [rdx], r13
    jne .Lhook_next_row
    mov r12, rdx
.Lhook_found:
    ret
ssi_clock_hook_end:
    "#,
    table = const TABLE_DISTANCE,
    ticks = const TICKS,
    child_ticks = const CHILD_TICKS,
    times = const libc::SYS_times,
    getrusage = const libc::SYS_getrusage,
    getpid = const libc::SYS_getpid,
    gettid = const libc::SYS_gettid,
);

/// Position-independent code, to be called with the system call's number and arguments in their registers.
#[cfg(target_arch = "x86_64")]
pub(crate) fn code() -> &'static [u8] {
    // SAFETY: both symbols are defined above; only their addresses are used.
    unsafe extern "C" {
        static ssi_clock_hook: u8;
        static ssi_clock_hook_end: u8;
    }
    // SAFETY: the symbols delimit a part of this program's code, which is readable and never changes.
    unsafe {
        let (start, end) = (&raw const ssi_clock_hook, &raw const ssi_clock_hook_end);
        std::slice::from_raw_parts(start, end.offset_from_unsigned(start))
    }
}

/// Only x86-64 processes move.
#[cfg(not(target_arch = "x86_64"))]
pub(crate) fn code() -> &'static [u8] {
    &[]
}
