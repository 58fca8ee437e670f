//! Signal handling of `ssi-init`, and signals sent on behalf of other processes.
#![allow(unsafe_code)]

use super::native;
use crate::wire::Signal;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

#[doc(hidden)]
pub use crate::compat::sys_signal::*;

/// The default `si_code` of forwarded signals. The kernel allows a foreign sender pid only with a negative code other than
/// SI_TKILL.
const SI_QUEUE: i32 = -1;

/// siginfo_t as rt_sigqueueinfo(2) and related calls take it on 64-bit machines.
#[repr(C)]
struct QueuedSignal {
    number: i32,
    errno: i32,
    code: i32,
    padding: i32,
    pid: i32,
    uid: u32,
    value: u64,
    rest: [u64; 12],
}

/// Blocks SIGCHLD, SIGTERM, SIGINT and SIGHUP, and returns a signalfd for them.
///
/// # Errors
/// signalfd(2) failed: no descriptor free.
pub fn listen() -> io::Result<OwnedFd> {
    // SAFETY: the set is initialised by sigemptyset before anything reads it; a result >= 0 of signalfd is a new
    // descriptor that is ours alone.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in [libc::SIGCHLD, libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
            libc::sigaddset(&raw mut set, signal);
        }
        libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
        let fd = libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK);
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(OwnedFd::from_raw_fd(fd)) }
    }
}

/// Blocks these signals of this thread, bit n-1 for signal n, and no others. Async-signal-safe.
pub fn block_only(signals: u64) {
    change_mask(libc::SIG_SETMASK, signals);
}

/// Blocks or unblocks one signal in this thread. A pending one is delivered before this returns.
pub fn block(signal: i32, blocked: bool) {
    change_mask(if blocked { libc::SIG_BLOCK } else { libc::SIG_UNBLOCK }, bit(signal));
}

fn change_mask(how: i32, signals: u64) {
    // SAFETY: the set is initialised by sigemptyset before anything reads it; numbers of no signal are refused.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in (1..=64).filter(|signal| signals >> (signal - 1) & 1 == 1) {
            libc::sigaddset(&raw mut set, signal);
        }
        libc::sigprocmask(how, &raw const set, std::ptr::null_mut());
    }
}

/// Blocks all signals in this thread and returns the previous mask, for `block_only`.
pub fn block_all() -> u64 {
    // SAFETY: both sets are live, and the second is filled in before anything reads it.
    unsafe {
        let (mut all, mut before) = (std::mem::zeroed(), std::mem::zeroed());
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, &raw mut before);
        (1..=64).filter(|signal| libc::sigismember(&raw const before, *signal) == 1).map(bit).sum()
    }
}

/// Sends a signal to all others in this process's group.
pub fn signal_others(signal: i32) {
    let before = block_all();
    // SAFETY: kill takes integers. Our own copy stays pending until SIG_IGN discards it; no handler is installed, and the
    // previous disposition is restored.
    unsafe {
        libc::kill(0, signal);
        let mut ours = std::mem::zeroed::<libc::sigaction>();
        libc::sigaction(signal, std::ptr::null(), &raw mut ours);
        libc::signal(signal, libc::SIG_IGN);
        libc::sigaction(signal, &raw const ours, std::ptr::null_mut());
    }
    block_only(before);
}

/// True if this process ignores the signal.
pub fn is_ignored(signal: i32) -> bool {
    // SAFETY: nothing is changed; `action` is live and is filled in before anything reads it.
    unsafe {
        let mut action = std::mem::zeroed::<libc::sigaction>();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// The bit of `signal` in a signal mask.
pub const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// Whether SIGPIPE was ignored at exec, before Rust's runtime ignored it.
static IGNORES_BROKEN_PIPES: AtomicBool = AtomicBool::new(false);

/// A constructor, which the C library runs before Rust's runtime starts.
#[used]
// SAFETY: `.init_array` holds pointers to functions of this kind; this one only asks for a disposition, and stores it.
#[unsafe(link_section = ".init_array")]
static SAVE_SIGPIPE: extern "C" fn() = {
    extern "C" fn look() {
        IGNORES_BROKEN_PIPES.store(is_ignored(libc::SIGPIPE), Ordering::Relaxed);
    }
    look
};

/// Reduces this process's mask of ignored signals to those that it inherited.
pub fn inherited(ignored: u64) -> u64 {
    let own = if IGNORES_BROKEN_PIPES.load(Ordering::Relaxed) { 0 } else { bit(libc::SIGPIPE) };
    ignored & !own
}

/// Restores the inherited disposition of SIGPIPE before an exec. Async-signal-safe.
pub fn restore_sigpipe() {
    let ignored = inherited(bit(libc::SIGPIPE));
    set_dispositions(bit(libc::SIGPIPE), ignored);
}

/// `ssi-init` ignores SIGPIPE, so that a closed reader yields EPIPE.
const IGNORED_BY_INIT: u64 = bit(libc::SIGPIPE);

pub(super) fn set_dispositions(signals: u64, ignored: u64) {
    for signal in (1..=64).filter(|signal| signals & bit(*signal) != 0) {
        let disposition = if ignored & bit(signal) == 0 { libc::SIG_DFL } else { libc::SIG_IGN };
        // SAFETY: sets no handler, only a predefined disposition; for SIGKILL, SIGSTOP and glibc's own two signals it is
        // refused, which is what we want.
        unsafe { libc::signal(signal, disposition) };
    }
}

/// Resets all signal dispositions at the start of `ssi-init`, whose parent may have ignored any.
pub fn reset_for_init() {
    set_dispositions(u64::MAX, IGNORED_BY_INIT);
}

/// In a child of `ssi-init`: ignores exactly these signals, bit n-1 for signal n. Async-signal-safe.
pub fn ignore_only(signals: u64) {
    set_dispositions(signals | IGNORED_BY_INIT, signals);
}

/// Raises `signal` with its default action. Returns if that action is not to terminate.
pub fn die_of(signal: i32) {
    block_only(0);
    // SAFETY: sets a predefined disposition, and sends a signal to this thread.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

/// Makes `signal` the only one that is pending, with its default action. Unlike raise(3), this stays on the node even if the caller
/// only holds the pid of a process elsewhere.
pub(crate) fn queue_only(signal: i32) {
    set_dispositions(u64::MAX, !bit(signal));
    // SAFETY: plain numbers.
    let _ =
        unsafe { super::native::call(libc::SYS_kill, [std::process::id().into(), signal as u64, 0, 0, 0]) };
}

/// Ignores SIGCHLD, so that children are reaped automatically.
pub fn ignore_children() {
    // SAFETY: SIG_IGN is a valid disposition and no handler of ours.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
}

/// The next signal that came in on [`listen`]'s descriptor, if any is there: its number, and the sender's pid (0 for one
/// outside our pid namespace).
pub fn next(fd: BorrowedFd<'_>) -> Option<(i32, u32)> {
    let mut record = [0u8; size_of::<libc::signalfd_siginfo>()];
    match rustix::io::read(fd, &mut record) {
        Ok(n) if n == record.len() => {}
        _ => return None,
    }
    // struct signalfd_siginfo: signo, errno, code, pid.
    let number = i32::from_ne_bytes(*record.first_chunk()?);
    Some((number, u32::from_ne_bytes(*record[12..].first_chunk()?)))
}

/// A signal and its siginfo fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignalInfo {
    /// Signal number; 0 only checks that the receiver is there.
    pub number: i32,
    /// `si_code`, see [`Signal::code`](crate::wire::Signal::code).
    pub code: i32,
    /// The sender's pid.
    pub pid: u32,
    /// The sender's uid.
    pub uid: u32,
    /// The sigqueue(3) payload.
    pub value: u64,
}

impl SignalInfo {
    /// The siginfo for a forwarded signal.
    pub fn of(signal: &Signal) -> SignalInfo {
        let Signal { code, sender: pid, sender_uid: uid, value, .. } = *signal;
        SignalInfo { number: signal.number.cast_signed(), code, pid, uid, value }
    }

    fn info(self) -> QueuedSignal {
        let SignalInfo { number, code, pid, uid, value } = self;
        QueuedSignal {
            number,
            errno: 0,
            code: if code == 0 { SI_QUEUE } else { code },
            padding: 0,
            pid: pid as i32,
            uid,
            value,
            rest: [0; 12],
        }
    }
}

/// Sends a signal to the process of `pidfd`.
///
/// # Errors
/// pidfd_send_signal(2): ESRCH, EPERM, EINVAL, or EAGAIN when a real-time signal finds its queue full.
pub fn send(pidfd: BorrowedFd<'_>, told: SignalInfo) -> io::Result<()> {
    let info = told.info();
    let arguments = [pidfd.as_raw_fd() as u64, told.number as u64, &raw const info as u64, 0, 0];
    // SAFETY: `info` is a live siginfo_t of the kernel's size (asserted below), all of it initialised; it is only read.
    unsafe { native::call(libc::SYS_pidfd_send_signal, arguments) }.map_err(io::Error::from_raw_os_error)?;
    Ok(())
}

/// Sends a signal to one thread of a process.
///
/// # Errors
/// As `send`; ESRCH also if the thread does not belong to the process.
pub fn send_to_thread(process: u32, thread: u32, told: SignalInfo) -> io::Result<()> {
    let info = told.info();
    let arguments = [u64::from(process), u64::from(thread), told.number as u64, &raw const info as u64, 0];
    // SAFETY: as above; the kernel only reads it.
    unsafe { native::call(libc::SYS_rt_tgsigqueueinfo, arguments) }.map_err(io::Error::from_raw_os_error)?;
    Ok(())
}

const _: () = assert!(size_of::<QueuedSignal>() == size_of::<libc::siginfo_t>());

/// Gives this process real-time priority, which its children do not inherit. Does nothing where that is not permitted.
pub fn set_realtime_priority() {
    let policy = libc::SCHED_RR | libc::SCHED_RESET_ON_FORK;
    let param = libc::sched_param { sched_priority: 1 };
    // SAFETY: `param` is live; the call only changes how this process is scheduled.
    unsafe {
        libc::sched_setscheduler(0, policy, &raw const param);
    }
}

/// Returns this process to normal scheduling.
pub fn set_normal_priority() {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: as above.
    unsafe {
        libc::sched_setscheduler(0, libc::SCHED_OTHER, &raw const param);
    }
}

/// Kills the process of `pidfd`; one that is gone is left alone.
pub fn kill(pidfd: BorrowedFd<'_>) {
    // Only ESRCH is possible: permission for any other signal covers SIGKILL.
    let _ = send(pidfd, SignalInfo { number: libc::SIGKILL, code: 0, pid: 1, uid: 0, value: 0 });
}
