//! Checks that this user may create a local cluster. Errors name the setting to enable.

use super::id_maps::become_root;
use crate::error::{Error, LocalError};
use crate::sys;
use std::io;

const FUSE: &str = "/dev/fuse";

/// Sysctls that forbid namespaces: (file below /proc/sys, the value that forbids, the remedy).
const SWITCHES: [(&str, &str, &str); 3] = [
    ("kernel/unprivileged_userns_clone", "0", "kernel.unprivileged_userns_clone=1"),
    ("user/max_user_namespaces", "0", "user.max_user_namespaces=15000"),
    ("kernel/apparmor_restrict_unprivileged_userns", "1", "kernel.apparmor_restrict_unprivileged_userns=0"),
];

/// Checks that the FUSE device can be opened, since every node view needs it.
///
/// # Errors
/// It is missing or not accessible; the error includes the remedy.
pub fn check_fuse() -> Result<(), Error> {
    try_fuse().map_err(|(error, remedy)| Error::from(LocalError::Fuse { device: FUSE, error, remedy }))
}

/// As [`check_fuse`], with the cause and the remedy apart.
pub fn try_fuse() -> Result<(), (io::Error, String)> {
    let Err(error) = std::fs::OpenOptions::new().read(true).write(true).open(FUSE) else { return Ok(()) };
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => format!("let this user open it; as root: chmod 0666 {FUSE}"),
        _ => format!("as root: modprobe fuse; in a container: start it with --device {FUSE}"),
    };
    Err((error, remedy))
}

/// Has a child create the namespaces of a node; on failure gives the cause and the remedy.
pub fn try_namespaces() -> Result<(), (io::Error, String)> {
    let root = rustix::process::geteuid().is_root();
    let flags = libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
    let tried = if root { sys::try_unshare(flags) } else { sys::try_user_namespace(flags) };
    tried.map_err(|error| {
        let remedy = advice(root, &error, &read);
        (error, remedy)
    })
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// Unshares the mount, network, pid and IPC namespaces (the pid namespace applies to the next child). An ordinary user first
/// becomes root of a new user namespace.
///
/// # Errors
/// Not permitted; the error names the setting to enable.
pub fn enter_namespaces() -> Result<(), Error> {
    let root = rustix::process::geteuid().is_root();
    let outcome = if root { leave_namespaces() } else { become_root().and_then(|()| leave_namespaces()) };
    outcome
        .map_err(|error| Error::from(LocalError::Namespaces { remedy: advice(root, &error, &read), error }))
}

fn leave_namespaces() -> io::Result<()> {
    sys::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWNET | libc::CLONE_NEWPID | libc::CLONE_NEWIPC)
}

/// The remedy, judging by the sysctls.
fn advice(root: bool, error: &io::Error, read: &dyn Fn(&str) -> Option<String>) -> String {
    let off =
        SWITCHES.iter().filter(|(path, bad, _)| read(&format!("/proc/sys/{path}")).as_deref() == Some(*bad));
    let remedies: Vec<&str> = off.map(|(_, _, remedy)| *remedy).collect();
    if !root && !remedies.is_empty() {
        return format!(
            "unprivileged user namespaces are switched off; as root: sysctl -w {}",
            remedies.join(" ")
        );
    }
    if error.raw_os_error() == Some(libc::ENOSPC) {
        return "the namespace limit is reached; as root, raise the limits: sysctl user | grep namespaces"
            .into();
    }
    if root {
        return "root may not create namespaces here: in a container, start it with --privileged".into();
    }
    "a container or a security module forbids unprivileged user namespaces here. Run as root, or allow them there"
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(root: bool, errno: i32, path: &str, value: &str) -> String {
        let read = |asked: &str| (asked == format!("/proc/sys/{path}")).then(|| value.to_owned());
        advice(root, &io::Error::from_raw_os_error(errno), &read)
    }

    #[test]
    fn the_switch_that_is_off_is_the_one_to_turn() {
        for (path, bad, remedy) in SWITCHES {
            let told = of(false, libc::EPERM, path, bad);
            assert!(told.contains(&format!("sysctl -w {remedy}")), "{told}");
        }
        assert!(of(false, libc::EPERM, "user/max_user_namespaces", "96365").contains("Run as root"));
        assert!(of(false, libc::ENOSPC, "user/max_user_namespaces", "7").contains("raise the limits"));
        assert!(of(true, libc::EPERM, "", "").contains("--privileged"));
    }
}
