//! The cgroup that enforces one user's share on this node.

use crate::cgroup::{CgroupTree, OTHERS};
use crate::procfs::{entry_names, parse_pid};
use crate::sys::kernel_file::read_status;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

/// The controller that counts processes.
const PIDS: &str = "pids";

/// A user's existing cgroup.
#[derive(Clone, Debug)]
pub struct UserCgroup {
    tree: CgroupTree,
    uid: u32,
    path: PathBuf,
    /// The last value written to `pids.max`.
    allowed: Option<u32>,
}

impl UserCgroup {
    /// Creates the cgroup, or finds an earlier daemon's. From then on `ssi-init` puts the user's tasks in it.
    ///
    /// # Errors
    /// Cgroups are unavailable.
    pub fn make(tree: &CgroupTree, uid: u32) -> io::Result<UserCgroup> {
        let path = tree.user(PIDS, uid)?;
        tree.make(PIDS, &path.join(OTHERS))?;
        Ok(UserCgroup { tree: tree.clone(), uid, path, allowed: None })
    }

    /// Sets `pids.max`. Existing processes are unaffected.
    pub fn allow(&mut self, processes: u32) {
        if self.allowed != Some(processes) {
            let told = fs::write(self.path.join("pids.max"), processes.to_string());
            self.allowed = told.is_ok().then_some(processes);
        }
    }

    /// The number of processes and threads in the cgroup.
    pub fn used(&self) -> u32 {
        let text = fs::read_to_string(self.path.join("pids.current")).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    /// Lifts the limit; true if the cgroup is removed, false while it has processes.
    pub fn release(&mut self) -> bool {
        // A command's own cgroup below may keep this one from being removed, so make it unlimited.
        let _ = fs::write(self.path.join("pids.max"), "max");
        self.allowed = None;
        self.tree.remove(self.uid, OTHERS)
    }

    /// True if a process with this `/proc/PID/cgroup` text is in the cgroup.
    fn has(&self, cgroup: &str) -> bool {
        let own: PathBuf =
            self.path.components().rev().take(3).collect::<Vec<_>>().into_iter().rev().collect();
        cgroup.lines().any(|line| {
            let mut fields = line.splitn(3, ':').skip(1);
            let (controllers, path) = (fields.next().unwrap_or(""), fields.next().unwrap_or(""));
            // A cgroup v2 line names no controller.
            let counts = controllers.is_empty() || controllers.split(',').any(|name| name == PIDS);
            counts && Path::new(path).ancestors().any(|above| above.ends_with(&own))
        })
    }
}

/// Moves the users' stray processes in the node view into their cgroups: those started by su(1) or before the limit. `procfs` is
/// the view's. Blocks for about 20 µs per process on the machine.
pub fn gather(procfs: BorrowedFd<'_>, groups: &[UserCgroup]) {
    let Ok(view) = rustix::fs::readlinkat(procfs, "1/ns/pid", Vec::new()) else { return };
    // Use the pids of this daemon's namespace, in which the kernel interprets its writes.
    let Ok(own) = fs::File::open("/proc") else { return };
    for pid in entry_names(own.as_fd(), ".").unwrap_or_default() {
        let Some(pid) = parse_pid(&pid) else { continue };
        let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let is_here = fs::read_link(format!("/proc/{pid}/ns/pid"))
            .is_ok_and(|space| space.as_os_str().as_encoded_bytes() == view.as_bytes());
        if !is_here {
            continue;
        }
        let uid = read_status(format!("/proc/{pid}/status")).ids("Uid").next();
        let Some(group) = groups.iter().find(|group| Some(group.uid) == uid) else { continue };
        let cgroups = read("cgroup");
        // In version 2, the move would take a rank out of Slurm's limits.
        let is_slurms =
            cgroups.lines().any(|line| line.starts_with("0::") && crate::cgroup::is_in_step(line));
        if !group.has(&cgroups) && !is_slurms {
            // The write fails if the process has exited meanwhile.
            let _ = fs::write(group.path.join(OTHERS).join("cgroup.procs"), pid.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_knows_its_processes_by_the_hierarchy_that_counts() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("pids")).unwrap();
        fs::write(root.path().join("pids/tasks"), "").unwrap();
        let mut group = UserCgroup::make(&CgroupTree::below(root.path(), Path::new("/a/b")), 7).unwrap();
        assert!(group.has("3:cpu:/\n9:pids:/box/ssi/a_b/7/others\n") && group.has("0::/ssi/a_b/7/00ab"));
        assert!(!group.has("4:memory:/ssi/a_b/7/00ab\n9:pids:/") && !group.has("0::/ssi/a_b/77/others"));
        assert!(!group.has("no colon"));
        group.allow(5);
        assert_eq!(fs::read_to_string(group.path.join("pids.max")).unwrap(), "5");
    }
}
