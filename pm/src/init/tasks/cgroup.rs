//! The cgroups of tasks, which enforce a command's limits on this node and its user's process limit.
//!
//! A command with limits gets a cgroup, as does every process of a limited user (`user_limits`). The task joins it before
//! executing anything, so nothing escapes. A task of a batch job also joins that job's cgroups.
//!
//! Invariant: a cgroup is removed once its command has no local task and it is empty. `cgroup::sweep` removes those that a killed
//! `ssi-init` left.

use super::launch::LaunchError;
use crate::batch_job::{GPU_NUMBERS_FILE, JobMark};
use crate::cgroup::{CONTROLLERS, CgroupTree, JobCgroup, OTHERS, set_limit};
use crate::wire::{CgroupLimits, TaskId, TaskSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// The groups of this node's commands.
#[derive(Debug)]
pub struct TaskCgroups {
    tree: CgroupTree,
    /// The parent of the users' cgroups, cached because every spawn checks for its user's.
    users: Option<PathBuf>,
    /// The existing cgroups, as uid and path below the user's group.
    made: BTreeSet<(u32, String)>,
    /// Each task's cgroup.
    of: BTreeMap<TaskId, (u32, String)>,
}

fn cgroup_name(task: TaskId, cgroup_limits: &CgroupLimits) -> (u32, String) {
    let command = if cgroup_limits.command == 0 { task.session } else { cgroup_limits.command };
    (task.uid, format!("{command:016x}"))
}

impl TaskCgroups {
    pub fn new(tree: CgroupTree) -> TaskCgroups {
        TaskCgroups { tree, users: None, made: BTreeSet::new(), of: BTreeMap::new() }
    }

    /// Creates or finds the cgroups of a task's command, and sets its limits. Returns the `cgroup.procs` files to which the task
    /// writes `0`.
    ///
    /// # Errors
    /// A controller is unavailable (the error names it), or the user has reached the process limit.
    pub fn prepare(&mut self, task: TaskId, spec: &TaskSpec) -> Result<Vec<OwnedFd>, LaunchError> {
        let cgroup_limits = spec.allowance.unwrap_or_default();
        let job = spec.credentials.as_ref().and_then(|who| JobMark::among(&who.groups));
        let job = job.map(|mark| self.of_job(task.uid, mark)).transpose()?.flatten();
        let entrances =
            job.as_ref().map_or(Ok(Vec::new()), JobCgroup::entrances).map_err(|error| LaunchError {
                errno: error.raw_os_error().unwrap_or(libc::EIO),
                what: "enter the control groups of its batch job".into(),
            })?;
        // The task joins the groups in this order, so a command's own group below the job's comes later.
        let mut cgroup_files: Vec<(PathBuf, OwnedFd)> =
            entrances.into_iter().map(|(group, file)| (group, file.into())).collect();
        for (controller, wanted) in CONTROLLERS.iter().zip([
            cgroup_limits.memory != 0,
            cgroup_limits.cpu_permille != 0,
            cgroup_limits.processes != 0,
        ]) {
            if !wanted {
                continue;
            }
            let failed = |error: io::Error| LaunchError {
                errno: error.raw_os_error().unwrap_or(libc::EIO),
                what: format!("limit {controller} by a control group"),
            };
            let (uid, name) = cgroup_name(task, &cgroup_limits);
            let (uid, name) =
                job.as_ref().map_or((uid, name.clone()), |job| (job.uid, format!("{}/{name}", job.name)));
            let group = self.tree.user(controller, uid).map_err(failed)?.join(&name);
            self.made.insert((uid, name.clone()));
            self.of.insert(task, (uid, name));
            self.tree.make(controller, &group).map_err(failed)?;
            set_limit(&group, &cgroup_limits, controller).map_err(failed)?;
            if cgroup_files.iter().all(|(known, _)| *known != group) {
                let cgroup_file = open_procs_file(&group).map_err(failed)?;
                cgroup_files.push((group, cgroup_file));
            }
        }
        self.users = self.users.take().or_else(|| self.tree.users("pids").ok());
        if let Some(user) = self.users.as_ref().map(|users| users.join(task.uid.to_string()))
            && let Ok(others) = open_procs_file(&user.join(OTHERS))
        {
            has_room(&user, task.uid)?;
            if cgroup_files.iter().all(|(known, _)| !known.starts_with(&user)) {
                cgroup_files.push((user, others));
            }
        }
        Ok(cgroup_files.into_iter().map(|(_, cgroup_file)| cgroup_file).collect())
    }

    /// The cgroups that a task of a batch job must join, if any.
    fn of_job(&self, uid: u32, mark: JobMark) -> Result<Option<JobCgroup>, LaunchError> {
        let gpus = match fs::read_to_string(Path::new("/run/ssi/admin").join(GPU_NUMBERS_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| LaunchError {
                errno: error.raw_os_error().unwrap_or(libc::EIO),
                what: "read the list of the node's GPUs".into(),
            })?,
        };
        Ok(JobCgroup::for_task(&self.tree, uid, mark, &gpus))
    }

    /// Removes the groups of commands that have no task here any more, as far as they are empty.
    pub fn remove_unused(&mut self, tasks: impl Iterator<Item = TaskId>) {
        if self.made.is_empty() {
            return;
        }
        let tasks: BTreeSet<TaskId> = tasks.collect();
        self.of.retain(|task, _| tasks.contains(task));
        let needed: BTreeSet<&(u32, String)> = self.of.values().collect();
        // A cgroup stays while it holds a process that the command left behind.
        self.made.retain(|group| needed.contains(group) || !self.tree.remove(group.0, &group.1));
    }
}

fn open_procs_file(group: &Path) -> io::Result<OwnedFd> {
    OpenOptions::new().write(true).open(group.join("cgroup.procs")).map(File::into)
}

/// The kernel does not apply `pids.max` to a process that joins a cgroup, so check first. A user's first process on a node is
/// always admitted.
fn has_room(user: &Path, uid: u32) -> Result<(), LaunchError> {
    let read = |name: &str| fs::read_to_string(user.join(name)).ok()?.trim().parse::<u64>().ok();
    match (read("pids.current"), read("pids.max")) {
        (Some(current), Some(most)) if current > 0 && current >= most => Err(LaunchError {
            errno: libc::EAGAIN,
            what: format!("start another process: user {uid} has reached the limit (see `ssi limit`)"),
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ordinary directories in place of the kernel's: files appear as they are written.
    fn groups(layout: &[&str]) -> (tempfile::TempDir, TaskCgroups) {
        let root = tempfile::tempdir().unwrap();
        for file in layout {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "cpu memory pids").unwrap();
        }
        let groups = TaskCgroups::new(CgroupTree::below(root.path(), Path::new("/a/b")));
        (root, groups)
    }

    fn limited(limits: CgroupLimits) -> TaskSpec {
        TaskSpec { allowance: Some(limits), ..TaskSpec::default() }
    }

    const TASK: TaskId = TaskId { home: 1, session: 0xab, index: 0, uid: 7 };

    #[test]
    fn each_hierarchy_of_version_1_gets_its_limit() {
        let (root, mut groups) = groups(&["memory/tasks", "pids/tasks"]);
        let group = |controller: &str| root.path().join(controller).join("ssi/a_b/7/00000000000000ab");
        fs::create_dir_all(group("memory")).unwrap();
        fs::write(group("memory").join("cgroup.procs"), "").unwrap();
        let cgroup_limits = CgroupLimits { memory: 1 << 30, ..CgroupLimits::default() };
        assert_eq!(groups.prepare(TASK, &limited(cgroup_limits)).unwrap().len(), 1);
        assert_eq!(fs::read_to_string(group("memory").join("memory.limit_in_bytes")).unwrap(), "1073741824");
        // This machine has no cpu controller.
        let wanted = CgroupLimits { cpu_permille: 500, ..CgroupLimits::default() };
        assert_eq!(groups.prepare(TASK, &limited(wanted)).unwrap_err().errno, libc::EOPNOTSUPP);
    }

    #[test]
    fn version_2_has_one_group_for_all() {
        let (root, mut groups) = groups(&["cgroup.controllers"]);
        let group = root.path().join("ssi/a_b/7/00000000000000ab");
        fs::create_dir_all(&group).unwrap();
        for file in ["cgroup.procs", "cgroup.controllers"] {
            fs::write(group.join(file), "").unwrap();
        }
        let cgroup_limits = CgroupLimits { memory: 4_096, cpu_permille: 1_500, processes: 9, command: 0 };
        assert_eq!(groups.prepare(TASK, &limited(cgroup_limits)).unwrap().len(), 1);
        let read = |file: &str| fs::read_to_string(group.join(file)).unwrap();
        assert_eq!(
            (read("memory.max"), read("cpu.max"), read("pids.max")),
            ("4096".into(), "150000 100000".into(), "9".into())
        );
    }

    #[test]
    fn a_limit_of_the_user_binds_every_command_of_his() {
        let (root, mut groups) = groups(&["memory/tasks", "pids/tasks"]);
        assert_eq!(groups.prepare(TASK, &TaskSpec::default()).unwrap().len(), 0, "he has none");
        let user = root.path().join("pids/ssi/a_b/7");
        let memory = root.path().join("memory/ssi/a_b/7/00000000000000ab");
        for group in [&user.join(OTHERS), &memory] {
            fs::create_dir_all(group).unwrap();
            fs::write(group.join("cgroup.procs"), "").unwrap();
        }
        let state = |current: &str| fs::write(user.join("pids.current"), current).unwrap();
        fs::write(user.join("pids.max"), "3\n").unwrap();
        state("2\n");
        assert_eq!(groups.prepare(TASK, &TaskSpec::default()).unwrap().len(), 1);
        let cgroup_limits = CgroupLimits { memory: 4_096, ..CgroupLimits::default() };
        assert_eq!(groups.prepare(TASK, &limited(cgroup_limits)).unwrap().len(), 2, "its memory's, and his");
        state("3\n");
        assert_eq!(groups.prepare(TASK, &TaskSpec::default()).unwrap_err().errno, libc::EAGAIN);
    }

    #[test]
    fn a_group_goes_with_the_last_task() {
        let (root, mut groups) = groups(&["pids/tasks"]);
        let group = root.path().join("pids/ssi/a_b/7/00000000000000ab");
        fs::create_dir_all(&group).unwrap();
        groups.made.insert(cgroup_name(TASK, &CgroupLimits::default()));
        groups.of.insert(TASK, cgroup_name(TASK, &CgroupLimits::default()));
        groups.remove_unused([TASK].into_iter());
        assert!(group.exists());
        groups.remove_unused(std::iter::empty());
        assert!(!group.exists() && groups.made.is_empty());
    }
}
