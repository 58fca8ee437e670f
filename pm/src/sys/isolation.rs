//! Keeps the daemons' own state out of the processes that they start for users.
//!
//! A child inherits much that neither a change of user nor execve(2) resets. The node's parent, such as systemd or an
//! administrator's shell, would otherwise share that state with every user, and the users with each other.
#![allow(unsafe_code)]

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::thread::{CapabilitySet, CapabilitySets};
use std::io;

/// The value of `loginuid` in a process that belongs to no login.
const NO_LOGIN: &str = "4294967295";

fn keyctl(operation: u32, first: i32, second: i32) -> Result<(), Errno> {
    let [operation, first, second] = [operation.into(), first.into(), libc::c_long::from(second)];
    // SAFETY: the operations in this module take plain numbers, or a null pointer for a name.
    if unsafe { libc::syscall(libc::SYS_keyctl, operation, first, second) } >= 0 {
        return Ok(());
    }
    Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO))
}

/// Gives this process a new, empty session keyring. Call it before the change to `user`: the keyring then counts against
/// the daemon's key quota, and not against the user's, which allows only 200 keys. Async-signal-safe.
///
/// # Errors
/// The keyring cannot be created, and the process would share the present one with another user.
pub fn new_session_keyring(user: u32) -> Result<(), Errno> {
    match keyctl(libc::KEYCTL_JOIN_SESSION_KEYRING, 0, 0) {
        // The kernel has no keyrings, or a container's filter forbids them to this process and its children.
        Err(Errno::NOSYS | Errno::PERM) => Ok(()),
        // An ordinary user's cluster can use up that user's quota. The present keyring is then the user's own.
        Err(Errno::DQUOT) if user == rustix::process::geteuid().as_raw() => Ok(()),
        result => result,
    }
}

/// Links the user's own keyring into the session keyring, as a login does. Without that, the process could not read the
/// keys in it. Call it after the change of user. Async-signal-safe.
///
/// Root's keyring is not linked, because a task of root may become another user and would keep the access. The stub of a
/// moved process does that.
pub(crate) fn link_user_keyring() {
    if rustix::process::getuid().is_root() {
        return;
    }
    // A failure gives no access to anything, and shows as an error when the user reads such a key.
    let _ = keyctl(libc::KEYCTL_LINK, libc::KEY_SPEC_USER_KEYRING, libc::KEY_SPEC_SESSION_KEYRING);
}

/// Unblocks all signals and gives each its default action. A daemon that was started by nohup(1), or in the background of a
/// script, ignores some. Async-signal-safe.
pub fn reset_signals() {
    super::signal::set_dispositions(u64::MAX, 0);
    super::signal::block_only(0);
}

/// Ends the daemons' protection from the out-of-memory killer. With it, the kernel would kill other
/// users' processes in place of this one.
pub(crate) fn drop_oom_protection() {
    let open = |path| rustix::fs::open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    // The first exists only in the node view, where the second may be served by a daemon.
    let file = open(c"/run/ssi/localproc/self/oom_score_adj").or_else(|_| open(c"/proc/self/oom_score_adj"));
    let Ok(file) = file else { return };
    let mut sign = [0];
    if rustix::io::read(&file, &mut sign).is_ok() && sign == *b"-" {
        let _ = rustix::io::write(&file, b"0");
    }
}

/// Gives up the daemons' precedence for the processor and with the out-of-memory killer. Async-signal-safe.
///
/// # Errors
/// setpriority(2).
pub fn leave_daemon_priority() -> io::Result<()> {
    drop_oom_protection();
    Ok(rustix::process::setpriority_process(None, rustix::process::getpriority_process(None)?.max(0))?)
}

/// Drops what `ssi-init` has inherited and no task may have: the login of the administrator who started the node, which
/// getlogin(3) and the audit log would report for all users, and the inheritable capabilities.
///
/// # Errors
/// capset(2).
pub(crate) fn leave_starting_session() -> io::Result<()> {
    // This needs CAP_AUDIT_CONTROL. An ordinary user's cluster lacks it, and belongs to that user's login anyway.
    if std::fs::read("/proc/self/loginuid").is_ok_and(|login| login != NO_LOGIN.as_bytes()) {
        let _ = std::fs::write("/proc/self/loginuid", NO_LOGIN);
    }
    let sets = rustix::thread::capabilities(None)?;
    Ok(rustix::thread::set_capabilities(
        None,
        CapabilitySets { inheritable: CapabilitySet::empty(), ..sets },
    )?)
}
