//! Installing a filter on the calling process.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::sync::LazyLock;

/// The filter is no sandbox. Without this flag, kernels before 5.16 turn on speculation mitigations that slow every job.
const FLAG_SPEC_ALLOW: libc::c_ulong = 1 << 2;
const FLAG_NEW_LISTENER: libc::c_ulong = 1 << 3;
const FLAG_WAIT_KILLABLE_RECV: libc::c_ulong = 1 << 5;

/// One classic BPF instruction (`struct sock_filter`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instruction {
    /// Operation.
    pub code: u16,
    /// Instructions to skip if a jump's condition holds.
    pub when_true: u8,
    /// Instructions to skip if the jump's condition does not hold.
    pub when_false: u8,
    /// Constant operand.
    pub operand: u32,
}

/// Installs `program` on this (single-threaded) process and all it will start, and gives back the listener.
/// Needs CAP_SYS_ADMIN in the own user namespace; `no_new_privs` is left alone, so setuid programs go on working.
///
/// # Errors
/// seccomp(2) refused: EACCES without the capability, EBUSY if a listener is there already, EINVAL for a program
/// the kernel does not accept.
pub fn install(program: &[Instruction]) -> io::Result<OwnedFd> {
    let killable = if has_killable_wait() { FLAG_WAIT_KILLABLE_RECV } else { 0 };
    let listener = set_filter(program, FLAG_NEW_LISTENER | killable)?;
    // SAFETY: with NEW_LISTENER a result that is no error is a new descriptor, which is ours alone.
    Ok(unsafe { OwnedFd::from_raw_fd(listener) })
}

/// Makes a system call fail with ENOSYS, in this thread and all that it starts. The call must have this number on all
/// architectures.
pub(crate) fn hide_call(number: libc::c_long) -> io::Result<()> {
    let step =
        |code: u32, when_false, operand| Instruction { code: code as u16, when_true: 0, when_false, operand };
    let program = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, number as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    set_filter(&program, 0).map(drop)
}

/// True if only a fatal signal ends the wait for a trapped call that we have received (Linux 5.19). Otherwise any signal
/// does, and the kernel then repeats the call as a new one. So a call that must not run twice has to be refused.
#[doc(hidden)]
pub fn has_killable_wait() -> bool {
    static PROBED: LazyLock<bool> = LazyLock::new(|| {
        let (mode, flags) =
            (libc::SECCOMP_SET_MODE_FILTER as libc::c_ulong, FLAG_NEW_LISTENER | FLAG_WAIT_KILLABLE_RECV);
        // SAFETY: the call installs nothing. It fails with EINVAL for an unknown flag, or else at the null pointer.
        unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, std::ptr::null::<libc::sock_fprog>()) };
        io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT)
    });
    *PROBED
}

fn set_filter(program: &[Instruction], flags: libc::c_ulong) -> io::Result<RawFd> {
    let mut filter: Vec<libc::sock_filter> = program
        .iter()
        .map(|i| libc::sock_filter { code: i.code, jt: i.when_true, jf: i.when_false, k: i.operand })
        .collect();
    let len = u16::try_from(filter.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let bpf = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    // SAFETY: `bpf` points to `len` instructions that live until the call returns; the kernel copies them.
    let result = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER as libc::c_ulong,
            flags | FLAG_SPEC_ALLOW,
            &raw const bpf,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as RawFd) }
}
