//! The layout of a node's cgroups.
//!
//! ```text
//!  version 2:  /sys/fs/cgroup[/unified]/<origin>/ssi/<node>/<uid>/<command>
//!  version 1:  /sys/fs/cgroup/{memory,cpu,pids}/<origin>/ssi/<node>/<uid>/<command>
//! ```
//!
//! `<origin>` is the group in which the node was started. Version 2 cannot enable controllers below a group that the node shares
//! with other processes; then groups with limits are at the root instead.
//!
//! `<uid>` limits a user on this node, and `<command>` all tasks of one command. Only the latter holds processes, as version 2
//! requires. `OTHERS` holds a limited user's processes whose commands have no limits of their own. A batch job has a level
//! between the two; see [`JobCgroup`].
//!
//! Invariant: a group is created when a limit needs it, and removed when empty, by its creator or by `sweep`.

mod job;
mod origin;
mod step;

#[doc(hidden)]
pub use crate::sys::device_filter::DeviceNumber;
pub use job::{Containment, JobCgroup, JobCounters, JobLimits};
pub use origin::{claim_origin, record_origin};
pub(crate) use step::step_of;
#[doc(hidden)]
pub use step::{is_in_step, join_step};

#[doc(hidden)]
pub use crate::compat::cgroup::*;

use crate::wire::CgroupLimits;
use origin::StartCgroups;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The standard cgroup mount point.
pub const ROOT: &str = "/sys/fs/cgroup";
/// The controllers used for limits.
pub const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];
/// The name of the `<command>` cgroup that holds processes whose command has no cgroup of its own.
pub const OTHERS: &str = "others";
/// How often [`CgroupTree::make`] starts again because another process has removed an empty ancestor.
const MAKE_ATTEMPTS: usize = 10;
/// The CPU bandwidth period in microseconds; the kernel's default.
const PERIOD_US: u64 = 100_000;

/// The cgroups of one node.
#[derive(Clone, Debug)]
pub struct CgroupTree {
    root: PathBuf,
    origin: StartCgroups,
    /// `ssi/<node>`.
    node: PathBuf,
}

impl CgroupTree {
    /// The tree named after `state_dir`, which identifies a node on its machine across restarts.
    pub fn of(state_dir: &Path) -> CgroupTree {
        CgroupTree::below(ROOT.as_ref(), state_dir)
    }

    /// Like [`CgroupTree::of`], with the cgroup filesystem mounted at `root`.
    pub fn below(root: &Path, state_dir: &Path) -> CgroupTree {
        let node = state_dir.to_string_lossy().trim_start_matches('/').replace('/', "_");
        CgroupTree {
            root: root.into(),
            origin: StartCgroups::load(state_dir),
            node: Path::new("ssi").join(node),
        }
    }

    /// The top directory for a controller; `None` if it is unavailable.
    fn hierarchy(&self, controller: &str) -> Option<PathBuf> {
        let unified = fs::read_to_string(self.root.join("cgroup.controllers"));
        if unified.is_ok_and(|list| list.split_ascii_whitespace().any(|name| name == controller)) {
            return Some(self.origin.exclusive(&self.root).unwrap_or_else(|| self.root.clone()));
        }
        let top = self.root.join(controller);
        top.join("tasks").exists().then(|| self.origin.group(&top, controller))
    }

    /// The path of a user's group for this controller, which need not exist.
    ///
    /// # Errors
    /// EOPNOTSUPP: the controller is unavailable.
    pub fn user(&self, controller: &str, uid: u32) -> io::Result<PathBuf> {
        Ok(self.users(controller)?.join(uid.to_string()))
    }

    /// The parent of all users' groups.
    ///
    /// # Errors
    /// EOPNOTSUPP: the controller is unavailable.
    pub fn users(&self, controller: &str) -> io::Result<PathBuf> {
        let top = self.hierarchy(controller).ok_or(io::Error::from_raw_os_error(libc::EOPNOTSUPP))?;
        Ok(top.join(&self.node))
    }

    /// The node's cgroup v2 directory, unless v2 is disabled. Its freezer works even where cgroup v1 has all the controllers.
    pub fn freezable(&self) -> Option<PathBuf> {
        let top = self.version_2_mount()?;
        Some(self.origin.exclusive(&top).unwrap_or_else(|| self.origin.group(&top, "")).join(&self.node))
    }

    /// The mount point of cgroup v2.
    pub(crate) fn version_2_mount(&self) -> Option<PathBuf> {
        let tops = [self.root.clone(), self.root.join("unified")];
        tops.into_iter().find(|top| top.join("cgroup.controllers").exists())
    }

    /// The cgroup v2 directory of the processes with limits, if it is not below [`CgroupTree::freezable`] and so must be frozen separately.
    pub(crate) fn detached(&self) -> Option<PathBuf> {
        let group = self.root.join(&self.node);
        let is_detached = self.root.join("cgroup.controllers").exists()
            && self.origin.exclusive(&self.root).is_none()
            && self.freezable().as_ref() != Some(&group);
        is_detached.then_some(group)
    }

    /// The cgroup v2 directory that holds the users' groups, if there is such a hierarchy.
    fn unified(&self) -> Option<PathBuf> {
        self.detached().or_else(|| self.freezable())
    }

    /// The directory of this node in each hierarchy that it may have groups in.
    fn tops(&self) -> Vec<PathBuf> {
        let limited = CONTROLLERS.iter().chain(&job::CONTROLLERS).filter_map(|name| self.users(name).ok());
        limited.chain(self.freezable()).chain(self.detached()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Creates `group` and its ancestors, and under version 2 enables `controller` in each ancestor. Other controllers, which the
    /// machine may lack, are left alone.
    ///
    /// # Errors
    /// A cgroup file operation failed.
    pub fn make(&self, controller: &str, group: &Path) -> io::Result<()> {
        for _ in 1..MAKE_ATTEMPTS {
            match self.try_make(controller, group) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => {}
                result => return result,
            }
        }
        self.try_make(controller, group)
    }

    fn try_make(&self, controller: &str, group: &Path) -> io::Result<()> {
        let path: Vec<&Path> = group.ancestors().take_while(|path| path.starts_with(&self.root)).collect();
        for directory in path.into_iter().rev() {
            make_directory(directory)?;
            if controller == "cpuset" && directory.join("tasks").exists() {
                inherit_cpuset(directory)?;
            }
            let control = directory.join("cgroup.subtree_control");
            let lacks = |list: String| list.split_ascii_whitespace().all(|name| name != controller);
            if directory != group && !controller.is_empty() && fs::read_to_string(&control).is_ok_and(lacks) {
                fs::write(control, format!("+{controller}"))?;
            }
        }
        Ok(())
    }

    /// Removes a command's cgroups, and any parents that become empty. False if one of them still has a process.
    pub fn remove(&self, uid: u32, command: &str) -> bool {
        let gone = |top: &PathBuf| {
            let user = top.join(uid.to_string());
            let removed = fs::remove_dir(user.join(command));
            let gone = removed.map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |()| true);
            remove_empty(&[&user, top]);
            gone
        };
        // Try every hierarchy, even after one removal fails.
        self.tops().iter().filter(|top| !gone(top)).count() == 0
    }
}

/// The limits of a process's command, from the text of its `/proc/PID/cgroup` and the cgroup files in `root`; `None` if it has
/// none.
pub fn limits_in(root: &Path, text: &str) -> Option<CgroupLimits> {
    let mut found = None;
    for line in text.lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':'))
        else {
            continue;
        };
        let path = path.trim_start_matches('/');
        let Some(command) = command_in(path) else { continue };
        let cgroup_limits = found.get_or_insert(CgroupLimits { command, ..CgroupLimits::default() });
        let tops = match controllers {
            "" => vec![root.to_path_buf(), root.join("unified")],
            names => names.split(',').map(|name| root.join(name)).collect(),
        };
        for group in tops.into_iter().map(|top| top.join(path)) {
            let numbers = |file: &str| -> Vec<u64> {
                let text = fs::read_to_string(group.join(file)).unwrap_or_default();
                text.split_ascii_whitespace().map_while(|word| word.parse().ok()).collect()
            };
            if let [bytes] = numbers("memory.max")[..] {
                cgroup_limits.memory = bytes;
            } else if let [bytes] = numbers("memory.limit_in_bytes")[..] {
                cgroup_limits.memory = bytes;
            }
            let of_version_1 = [numbers("cpu.cfs_quota_us"), numbers("cpu.cfs_period_us")].concat();
            for both in [numbers("cpu.max"), of_version_1] {
                if let [quota, period] = both[..]
                    && period > 0
                {
                    cgroup_limits.cpu_permille = u32::try_from(quota * 1_000 / period).unwrap_or(u32::MAX);
                }
            }
            if let [processes] = numbers("pids.max")[..] {
                cgroup_limits.processes = u32::try_from(processes).unwrap_or(u32::MAX);
            }
        }
    }
    found
}

/// Writes one controller's limit in the format of the mounted cgroup version.
pub(crate) fn set_limit(group: &Path, cgroup_limits: &CgroupLimits, controller: &str) -> io::Result<()> {
    let unified = group.join("cgroup.controllers").exists();
    let quota = (u64::from(cgroup_limits.cpu_permille) * PERIOD_US / 1_000).max(1_000);
    let settings = match (controller, unified) {
        ("memory", true) => vec![("memory.max", cgroup_limits.memory.to_string())],
        ("memory", false) => vec![("memory.limit_in_bytes", cgroup_limits.memory.to_string())],
        ("cpu", true) => vec![("cpu.max", format!("{quota} {PERIOD_US}"))],
        ("cpu", false) => {
            vec![("cpu.cfs_period_us", PERIOD_US.to_string()), ("cpu.cfs_quota_us", quota.to_string())]
        }
        _ => vec![("pids.max", cgroup_limits.processes.to_string())],
    };
    settings.into_iter().try_for_each(|(file, value)| fs::write(group.join(file), value))
}

/// The command id in a cgroup path that ends in `ssi/<node>/<uid>/[<job>/]<command>`.
fn command_in(path: &str) -> Option<u64> {
    let mut parts = path.rsplit('/').peekable();
    let command = parts.next().filter(|name| name.len() == 16)?;
    parts.next_if(|name| name.starts_with(job::PREFIX));
    (parts.nth(2) == Some("ssi")).then(|| u64::from_str_radix(command, 16).ok())?
}

/// Removes the leftover cgroups of a stopped node, whose processes have all exited.
pub fn sweep(state_dir: &Path) {
    for top in CgroupTree::of(state_dir).tops() {
        remove_tree(&top);
        remove_empty(&[&top]);
    }
}

/// Removes a cgroup and those below it. False if one of them still has a process.
fn remove_tree(group: &Path) -> bool {
    for child in directories(group) {
        remove_tree(&child);
    }
    fs::remove_dir(group).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |()| true)
}

/// A new version 1 cpuset has neither processors nor memory nodes, and admits no process. Gives it those of its parent.
fn inherit_cpuset(group: &Path) -> io::Result<()> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if fs::read(group.join(file))?.trim_ascii().is_empty() {
            fs::write(group.join(file), fs::read(group.join("..").join(file))?)?;
        }
    }
    Ok(())
}

fn directories(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// Removes these cgroups, then the `ssi` directory above the last. Non-empty ones stay: other nodes on this machine may use them.
fn remove_empty(groups: &[&Path]) {
    let shared = groups.last().and_then(|last| last.parent()).filter(|above| above.ends_with("ssi"));
    groups.iter().copied().chain(shared).for_each(|group| drop(fs::remove_dir(group)));
}

fn make_directory(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod bounds_tests {
    use super::*;

    #[test]
    fn what_bounds_a_process_is_read_as_both_versions_write_it() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let group = "ssi/tmp_node1/7/00000000000000ab";
        let bounds = |text: &str| limits_in(root.path(), text);
        assert_eq!(bounds("0::/\n"), None);
        assert_eq!(bounds("8:pids:/ssi/tmp_node1/7/others\n0::/ssi/tmp_node1\n"), None);
        write(&format!("memory/{group}/memory.limit_in_bytes"), "4096\n");
        write(&format!("cpu/{group}/cpu.cfs_quota_us"), "150000\n");
        write(&format!("cpu/{group}/cpu.cfs_period_us"), "100000\n");
        let wanted = CgroupLimits { memory: 4_096, cpu_permille: 1_500, processes: 0, command: 0xab };
        assert_eq!(bounds(&format!("9:cpu,cpuacct:/{group}\n3:memory:/{group}\n0::/\n")), Some(wanted));
        write(&format!("{group}/cpu.max"), "max 100000\n");
        write(&format!("{group}/pids.max"), "9\n");
        let wanted = CgroupLimits { processes: 9, command: 0xab, ..CgroupLimits::default() };
        assert_eq!(bounds(&format!("0::/{group}\n")), Some(wanted));
        assert_eq!(bounds("0::/ssi/tmp_node1/7/job-9/main\n"), None);
        assert_eq!(bounds("0::/ssi/tmp_node1/7/job-9/00000000000000ab\n").unwrap().command, 0xab);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_2_hands_on_what_is_wanted_and_nothing_that_it_lacks() {
        let root = tempfile::tempdir().unwrap();
        let control = root.path().join("cgroup.subtree_control");
        fs::write(root.path().join("cgroup.controllers"), "memory pids").unwrap();
        fs::write(&control, "pids").unwrap();
        let tree = CgroupTree::below(root.path(), Path::new("/a/b"));
        let group = tree.user("memory", 7).unwrap();
        assert_eq!(group, root.path().join("ssi/a_b/7"));
        tree.make("pids", &group).unwrap();
        assert_eq!(fs::read_to_string(&control).unwrap(), "pids", "it is handed on already");
        tree.make("memory", &group).unwrap();
        assert_eq!(fs::read_to_string(&control).unwrap(), "+memory");
        assert_eq!(tree.user("cpu", 7).unwrap_err().raw_os_error(), Some(libc::EOPNOTSUPP));
    }

    #[test]
    fn groups_are_below_those_in_which_the_node_started() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir_all(root.join("unit/ssi-node")).unwrap();
        fs::create_dir_all(root.join("pids/job")).unwrap();
        fs::write(root.join("pids/tasks"), "").unwrap();
        fs::write(root.join("cgroup.controllers"), "memory").unwrap();
        let tree = |text: &str| CgroupTree {
            origin: StartCgroups(text.into()),
            ..CgroupTree::below(root, Path::new("/a"))
        };

        let alone = tree("1:pids:/job\n0::/unit/ssi-node\n");
        assert_eq!(alone.users("pids").unwrap(), root.join("pids/job/ssi/a"));
        assert_eq!(alone.users("memory").unwrap(), root.join("unit/ssi/a"));
        assert_eq!((alone.freezable(), alone.detached()), (Some(root.join("unit/ssi/a")), None));

        let shared = tree("0::/unit\n");
        assert_eq!(shared.users("memory").unwrap(), root.join("ssi/a"));
        assert_eq!(shared.freezable(), Some(root.join("unit/ssi/a")));
        assert_eq!((shared.detached(), tree("0::/\n").detached()), (Some(root.join("ssi/a")), None));
    }

    #[test]
    fn nothing_is_left_above_the_last_group() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("pids")).unwrap();
        fs::write(root.path().join("pids/tasks"), "").unwrap();
        let tree = CgroupTree::below(root.path(), Path::new("/a/b"));
        let user = tree.user("pids", 7).unwrap();
        tree.make("pids", &user.join("one")).unwrap();
        tree.make("pids", &user.join("two")).unwrap();
        fs::write(user.join("two/busy"), "").unwrap();
        assert!(tree.remove(7, "one") && !tree.remove(7, "two") && user.exists());
        fs::remove_file(user.join("two/busy")).unwrap();
        assert!(tree.remove(7, "two") && !root.path().join("pids/ssi").exists());
    }
}
