//! The system calls that the standard library lacks: signals, poll, pidfd and processors.
//!
//! Invariant: after `catch_interrupts`, SIGINT, SIGTERM and SIGHUP no longer terminate this process. They make the descriptor of
//! `interruption` permanently readable instead. Children start with the default dispositions. Under nohup,
//! SIGHUP stays ignored.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

/// The descriptor that a signal handler writes to; -1 before [`catch_interrupts`].
static INTERRUPTION: AtomicI32 = AtomicI32::new(-1);

const TERMINATION_SIGNALS: [libc::c_int; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];

/// Installs handlers that turn termination signals into an eventfd event.
pub fn catch_interrupts() -> io::Result<()> {
    // SAFETY: eventfd takes no pointer.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    INTERRUPTION.store(fd, Ordering::SeqCst);
    for signal in
        TERMINATION_SIGNALS.into_iter().filter(|signal| *signal != libc::SIGHUP || !ignores_hangups())
    {
        // SAFETY: an all-zero sigaction is valid; the handler only calls write, which is async-signal-safe.
        let outcome = unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = note_interruption as *const () as libc::sighandler_t;
            libc::sigaction(signal, &action, std::ptr::null_mut())
        };
        if outcome != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

fn ignores_hangups() -> bool {
    // SAFETY: an all-zero sigaction is valid, and without a new action the call only fills it in.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Gives a child the default action for SIGHUP, also under nohup.
pub fn heed_hangups(command: &mut std::process::Command) {
    if ignores_hangups() {
        // SAFETY: signal(2) is async-signal-safe.
        unsafe {
            command.pre_exec(|| {
                libc::signal(libc::SIGHUP, libc::SIG_DFL);
                Ok(())
            });
        }
    }
}

/// False if the directory cannot be opened, or is mounted with `noexec`.
pub fn allows_execution(directory: &std::path::Path) -> bool {
    let Ok(directory) = std::fs::File::open(directory) else { return false };
    // SAFETY: an all-zero statvfs is valid, and it outlives the call.
    unsafe {
        let mut about: libc::statvfs = std::mem::zeroed();
        libc::fstatvfs(directory.as_raw_fd(), &mut about) == 0 && about.f_flag & libc::ST_NOEXEC == 0
    }
}

extern "C" fn note_interruption(_signal: libc::c_int) {
    let one = 1u64;
    // SAFETY: `one` lives through the call and is 8 bytes long; the descriptor is never closed.
    unsafe { libc::write(INTERRUPTION.load(Ordering::SeqCst), (&raw const one).cast(), 8) };
}

/// A descriptor that is readable once a termination signal has arrived. `None` before `catch_interrupts`.
pub fn interruption() -> Option<BorrowedFd<'static>> {
    let fd = INTERRUPTION.load(Ordering::SeqCst);
    // SAFETY: the descriptor was opened by `catch_interrupts` and is never closed.
    (fd >= 0).then(|| unsafe { BorrowedFd::borrow_raw(fd) })
}

/// Waits until one of `fds` is readable or hung up, or for the timeout, and returns which are ready. A signal ends the wait
/// early.
pub fn poll(fds: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<Vec<bool>> {
    let mut polled: Vec<libc::pollfd> =
        fds.iter().map(|fd| libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 }).collect();
    let timeout = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    // SAFETY: the length is that of the array, which outlives the call.
    let outcome = unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as libc::nfds_t, timeout) };
    match (outcome, io::Error::last_os_error()) {
        (-1, error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
        (-1, _) => Ok(vec![false; fds.len()]),
        _ => Ok(polled.iter().map(|fd| fd.revents != 0).collect()),
    }
}

/// A descriptor that becomes readable when our child `pid` exits.
pub fn open_pidfd(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open takes no pointer.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid as libc::pid_t, 0) };
    match i32::try_from(fd) {
        // SAFETY: the kernel has just created this descriptor, so it has no other owner.
        Ok(fd) if fd >= 0 => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets `O_NONBLOCK`.
pub fn set_nonblocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: F_GETFL and F_SETFL take no pointer.
    let outcome = unsafe {
        let flags = libc::fcntl(fd.as_raw_fd(), libc::F_GETFL);
        libc::fcntl(fd.as_raw_fd(), libc::F_SETFL, flags | libc::O_NONBLOCK)
    };
    if outcome < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The recipient of a signal.
#[derive(Clone, Copy)]
pub enum SignalTarget {
    Process(u32),
    /// A process group.
    Group(u32),
}

/// A signal that this program sends.
#[derive(Clone, Copy)]
pub enum Signal {
    /// SIGTERM.
    Terminate,
    /// SIGKILL.
    Kill,
}

/// Sends a signal. It is no error if the target has already exited.
pub fn send(recipient: SignalTarget, signal: Signal) {
    let signal = match signal {
        Signal::Terminate => libc::SIGTERM,
        Signal::Kill => libc::SIGKILL,
    };
    let target = match recipient {
        SignalTarget::Process(pid) => pid as libc::pid_t,
        SignalTarget::Group(group) => -(group as libc::pid_t),
    };
    // 0 would signal our own process group, and -1 every process.
    assert!(!(-1..=1).contains(&target), "a child has a number of its own");
    // SAFETY: kill takes no pointer.
    unsafe { libc::kill(target, signal) };
}

/// True if the effective user is root.
pub fn is_root() -> bool {
    // SAFETY: geteuid takes nothing and cannot fail.
    unsafe { libc::geteuid() == 0 }
}

/// Sets the umask of this process, which its later children inherit.
pub fn set_umask(mask: libc::mode_t) {
    // SAFETY: umask takes no pointer and cannot fail.
    unsafe { libc::umask(mask) };
}

/// A processor, by the kernel's number.
#[derive(Clone, Copy)]
pub struct Processor(usize);

/// The processors on which this thread may run.
pub fn processors() -> io::Result<Vec<Processor>> {
    // SAFETY: an all-zero set is valid, the call gets its size, and the numbers stay within it.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(0, size_of_val(&set), &mut set) != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok((0..8 * size_of_val(&set))
            .filter(|number| libc::CPU_ISSET(*number, &set))
            .map(Processor)
            .collect())
    }
}

/// Lets this thread run on one processor only.
pub fn bind_thread(Processor(number): Processor) -> io::Result<()> {
    // SAFETY: an all-zero set is valid, the call gets its size, and the number comes from such a set.
    let outcome = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(number, &mut set);
        libc::sched_setaffinity(0, size_of_val(&set), &set)
    };
    if outcome < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Puts this thread before all ordinary ones, if this user may. A nice value would count only within its own session,
/// where the kernel groups threads by session (autogroup).
pub fn favour_thread() {
    // SAFETY: the parameter outlives the call. On Linux the call concerns only the calling thread.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_RR, &libc::sched_param { sched_priority: 1 }) };
}

/// The processor time that this thread has used.
pub fn thread_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` outlives the call, which cannot fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd as _;

    #[test]
    fn poll_tells_the_readable_from_the_silent() {
        let (silent, _open) = std::io::pipe().unwrap();
        let (closed, end) = std::io::pipe().unwrap();
        drop(end);
        let ready = poll(&[silent.as_fd(), closed.as_fd()], Duration::from_secs(5)).unwrap();
        assert_eq!(ready, [false, true]);
    }

    #[test]
    fn a_pidfd_tells_the_end_of_a_child() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let pidfd = open_pidfd(child.id()).unwrap();
        assert_eq!(poll(&[pidfd.as_fd()], Duration::from_secs(10)).unwrap(), [true]);
        assert!(child.wait().unwrap().success());
    }
}
