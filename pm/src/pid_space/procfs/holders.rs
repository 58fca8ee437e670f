//! Finds the processes to which any pidfd in the node view (the node's namespaces) refers.

use super::snapshot::{entry_names, open_dir, parse_pid, read_at};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::io::Errno;
use std::collections::BTreeSet;

/// `ssi-init`, which holds a pidfd of every proxy.
const INIT_PID: u32 = 1;

/// The pids of all pidfds that the processes of `procfs` hold; `None` if one cannot be inspected. Descriptors in transit on a
/// socket are missed. Blocks for some microseconds per descriptor.
pub fn held_pidfds(procfs: BorrowedFd<'_>) -> Option<BTreeSet<u32>> {
    let names = entry_names(procfs, ".").ok()?;
    let others = names.iter().filter_map(|name| parse_pid(name)).filter(|other| *other != INIT_PID);
    let mut held = BTreeSet::new();
    for other in others {
        match held_by(procfs, other) {
            Ok(pids) => held.extend(pids),
            Err(Errno::ACCESS) => return None,
            // A process that has exited holds no pidfd.
            Err(_) => {}
        }
    }
    Some(held)
}

fn held_by(procfs: BorrowedFd<'_>, holder: u32) -> Result<Vec<u32>, Errno> {
    let dir = open_dir(procfs, &holder.to_string())?;
    let mut pids = Vec::new();
    for name in entry_names(dir.as_fd(), "fd")? {
        let Ok(name) = String::from_utf8(name) else { continue };
        let Ok(target) = rustix::fs::readlinkat(&dir, format!("fd/{name}"), Vec::new()) else { continue };
        // `pidfd:[123]`, or `anon_inode:[pidfd]` before Linux 6.9.
        if target.to_string_lossy().contains("pidfd") {
            let info = read_at(dir.as_fd(), &format!("fdinfo/{name}")).unwrap_or_default();
            let info = String::from_utf8_lossy(&info).into_owned();
            let of = info.lines().find_map(|line| line.strip_prefix("Pid:"));
            pids.extend(of.and_then(|of| of.trim().parse::<u32>().ok()));
        }
    }
    Ok(pids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pidfd_is_found_while_it_is_held() {
        let procfs = std::fs::File::open("/proc").unwrap();
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id();
        assert_eq!(held_by(procfs.as_fd(), std::process::id()), Ok(vec![]));
        let number = rustix::process::Pid::from_raw(pid as i32).unwrap();
        let held = rustix::process::pidfd_open(number, rustix::process::PidfdFlags::empty()).unwrap();
        assert_eq!(held_by(procfs.as_fd(), std::process::id()), Ok(vec![pid]));
        assert!(held_pidfds(procfs.as_fd()).is_none_or(|held| held.contains(&pid)));
        drop(held);
        assert_eq!(held_by(procfs.as_fd(), std::process::id()), Ok(vec![]));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
