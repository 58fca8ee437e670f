//! The machine code that a moved process runs in place of lseek(2), if it shares an offset with processes of another node.
//!
//! It makes the call, and repeats it as [`SEEK_IOCTL`](crate::wire::loans::SEEK_IOCTL) if the file is a stream. Like the
//! `syscall` instruction, it changes only rax, rcx and r11. It has no table, so later moves copy it like any other code.
#![allow(unsafe_code)]

#[cfg(target_arch = "x86_64")]
std::arch::global_asm!(
    r#"
    .hidden ssi_seek_hook, ssi_seek_hook_end
    .globl ssi_seek_hook, ssi_seek_hook_end
ssi_seek_hook:
    syscall
    cmp rax, -{espipe}
    jne .Lseek_return
    push rax; push rdx; push rsi
    mov rdx, rsp
    mov esi, {command}
    mov eax, {ioctl}
    syscall
    mov rcx, rax
    pop rsi; pop rdx; pop rax
    test rcx, rcx
    jz .Lseek_return
    // The file is a pipe or the like, or the process has just returned to the original description.
    mov eax, {lseek}
    syscall
.Lseek_return:
    ret
ssi_seek_hook_end:
    "#,
    espipe = const libc::ESPIPE,
    command = const crate::wire::loans::SEEK_IOCTL,
    ioctl = const libc::SYS_ioctl,
    lseek = const libc::SYS_lseek,
);

/// Position-independent code, to be called with the system call's number and arguments in their registers.
#[cfg(target_arch = "x86_64")]
pub(crate) fn code() -> &'static [u8] {
    // SAFETY: both symbols are defined above; only their addresses are used.
    unsafe extern "C" {
        static ssi_seek_hook: u8;
        static ssi_seek_hook_end: u8;
    }
    // SAFETY: the symbols delimit a part of this program's code, which is readable and never changes.
    unsafe {
        let (start, end) = (&raw const ssi_seek_hook, &raw const ssi_seek_hook_end);
        std::slice::from_raw_parts(start, end.offset_from_unsigned(start))
    }
}

/// Only x86-64 processes move.
#[cfg(not(target_arch = "x86_64"))]
pub(crate) fn code() -> &'static [u8] {
    &[]
}
