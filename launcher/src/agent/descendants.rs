//! Finds everything that the ranks have started. The agent is a subreaper, so nothing leaves its tree.

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::HashMap;
use std::path::Path;

/// The kernel's own procfs in a node view.
pub const PROC: &str = "/run/ssi/localproc";

/// Each descendant with its state letter, parents first.
fn list() -> Vec<(i32, char)> {
    let read = |entry: std::fs::DirEntry| {
        let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
        let stat = Stat::from_file(entry.path().join("stat")).ok()?;
        Some((pid, stat.state, stat.ppid))
    };
    let mut children: HashMap<i32, Vec<(i32, char)>> = HashMap::new();
    for (pid, state, parent) in std::fs::read_dir(PROC).into_iter().flatten().flatten().filter_map(read) {
        children.entry(parent).or_default().push((pid, state));
    }
    let mut found = children.remove(&std::process::id().cast_signed()).unwrap_or_default();
    let mut next = 0;
    while let Some(&(pid, _)) = found.get(next) {
        found.extend(children.remove(&pid).unwrap_or_default());
        next += 1;
    }
    found
}

pub fn signal(signals: &[Signal]) {
    for pid in list().into_iter().filter_map(|(pid, _)| Pid::from_raw(pid)) {
        for signal in signals {
            // The process may have exited since it was listed.
            let _ = kill_process(pid, *signal);
        }
    }
}

/// True if any descendant is running or waits for a disk.
pub fn any_busy() -> bool {
    list().iter().any(|(_, state)| matches!(state, 'R' | 'D'))
}

/// The first file with a wanted name that any descendant has mapped. Processes in a container are skipped, because
/// their paths are not valid here.
pub fn mapped_file(is_wanted: impl Fn(&Path) -> bool) -> Option<String> {
    let mounts = |pid: u32| std::fs::read_link(format!("{PROC}/{pid}/ns/mnt")).ok();
    let ours = mounts(std::process::id());
    list().into_iter().filter(|(pid, _)| mounts(pid.cast_unsigned()) == ours).find_map(|(pid, _)| {
        let maps = std::fs::read(format!("{PROC}/{pid}/maps")).ok()?;
        let maps = String::from_utf8_lossy(&maps);
        let mut paths = maps.lines().filter_map(|line| Some(&line[line.find('/')?..]));
        let is_found = |path: &&str| is_wanted(path.as_ref()) && Path::new(path).is_file();
        paths.find(is_found).map(String::from)
    })
}

/// True if the rank, or a program that it runs, has both UCX and an MPICH before 4.2 loaded.
pub fn uses_old_mpich_with_ucx(rank: u32) -> bool {
    let variable = format!("PMI_RANK={rank}");
    list().into_iter().any(|(pid, _)| {
        let read = |name: &str| std::fs::read(format!("{PROC}/{pid}/{name}")).unwrap_or_default();
        read("environ").split(|byte| *byte == 0).any(|pair| pair == variable.as_bytes()) && {
            let maps = String::from_utf8_lossy(&read("maps")).into_owned();
            maps.contains("/libucp") && maps.lines().any(is_old_mpich)
        }
    })
}

/// True if this line of /proc/PID/maps is the library of MPICH 3.2 to 4.1. These have the ABI versions 12.1 to 12.3,
/// which libtool puts at the end of the library's name. MPICH 4.2 has 12.4, and Intel MPI 12.0.
fn is_old_mpich(mapping: &str) -> bool {
    let name = mapping.rsplit('/').next().unwrap_or_default();
    let version = ["libmpich.so.12.", "libmpi.so.12."].iter().find_map(|prefix| name.strip_prefix(prefix));
    matches!(version.and_then(|version| version.split('.').next()), Some("1" | "2" | "3"))
}

#[cfg(test)]
mod tests {
    use super::is_old_mpich;

    #[test]
    fn only_an_mpich_that_is_known_to_be_old_counts() {
        for name in ["libmpich.so.12.2.2", "libmpi.so.12.1.8", "libmpi.so.12.3.0 (deleted)"] {
            assert!(is_old_mpich(&format!("7f00-7f01 r-xp 0 fe:00 7 /usr/lib/{name}")), "{name}");
        }
        for name in [
            "libmpi.so.12.4.0",
            "libmpich.so.12.10.0",
            "libmpi.so.12.0.0",
            "libmpi.so.12",
            "libmpi.so.40.3.1",
        ] {
            assert!(!is_old_mpich(&format!("7f00-7f01 r-xp 0 fe:00 7 /usr/lib/{name}")), "{name}");
        }
    }
}
