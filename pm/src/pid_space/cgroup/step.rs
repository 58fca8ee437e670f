//! The cgroups that Slurm makes for a job step, and the move of a process into them.

use super::{ROOT, limits_in, set_limit};
use crate::wire::CgroupLimits;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The processes of the idle task that holds a step open.
const IDLE_PROCESSES: u32 = 2;

/// The cgroup of the whole step, if `group` is that or one below it.
pub(crate) fn step_of(group: &Path) -> Option<&Path> {
    let is_step = |name: &std::ffi::OsStr| name.as_encoded_bytes().starts_with(b"step_");
    group.ancestors().filter(|above| above.file_name().is_some_and(is_step)).last()
}

/// The directory of each cgroup in the text of a `/proc/PID/cgroup` that belongs to a step.
fn step_groups(root: &Path, text: &str) -> Vec<PathBuf> {
    let directory = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let path = Path::new(path.trim_start_matches('/'));
        step_of(path)?;
        let is_hybrid = controllers.is_empty() && !root.join("cgroup.controllers").exists();
        Some(
            root.join(if is_hybrid { "unified" } else { controllers.trim_start_matches("name=") }).join(path),
        )
    };
    text.lines().filter_map(directory).collect()
}

/// True if the text of a `/proc/PID/cgroup` names a cgroup of a step.
pub fn is_in_step(text: &str) -> bool {
    text.lines().any(|line| step_of(line.as_ref()).is_some())
}

/// Gives a step's cgroup the limits that a process would lose by moving there. A lower memory limit stays.
fn carry_limits(root: &Path, group: &Path, limits: CgroupLimits) -> io::Result<()> {
    let read = |file| fs::read_to_string(group.join(file)).ok()?.trim().parse::<u64>().ok();
    let allowed = read("memory.max").or_else(|| read("memory.limit_in_bytes")).unwrap_or(u64::MAX);
    let wanted = [
        ("memory", "memory.limit_in_bytes", (1..allowed).contains(&limits.memory)),
        ("cpu", "cpu.cfs_quota_us", limits.cpu_permille != 0),
        ("pids", "pids.max", limits.processes != 0),
    ];
    let limits = CgroupLimits { processes: limits.processes.saturating_add(IDLE_PROCESSES), ..limits };
    // Under version 1, the process keeps its own group in each hierarchy that Slurm does not use.
    let has_all = root.join("cgroup.controllers").exists();
    for (controller, file, is_wanted) in wanted {
        if is_wanted && (has_all || group.join(file).exists()) {
            set_limit(group, &limits, controller).map_err(|error| {
                io::Error::new(error.kind(), format!("the step's cgroup cannot limit {controller}: {error}"))
            })?;
        }
    }
    Ok(())
}

/// Moves the process `pid` of user `uid` into the step's cgroups that hold `member`, another process of that user. The
/// limits of its command then apply to those cgroups.
///
/// # Errors
/// `member` is another user's, or is in no step that a daemon has made; or a cgroup cannot be written.
pub fn join_step(pid: u32, uid: u32, member: u32) -> io::Result<()> {
    let process = PathBuf::from(format!("/proc/{member}"));
    let unseen = |error| {
        format!("the step's process {member} is not on the node's host, where slurmd must run: {error}")
    };
    let text = fs::read_to_string(process.join("cgroup")).map_err(|error| io::Error::other(unseen(error)))?;
    let groups = step_groups(ROOT.as_ref(), &text);
    // A user may have a delegated subtree, and must not escape a limit into a group there.
    let is_of_daemon = |group: &PathBuf| {
        let job = step_of(group).and_then(Path::parent).and_then(|job| job.metadata().ok());
        job.is_some_and(|job| [0, rustix::process::geteuid().as_raw()].contains(&job.uid()))
    };
    if process.metadata()?.uid() != uid || groups.is_empty() || !groups.iter().all(is_of_daemon) {
        return Err(io::Error::other(format!("process {member} is in no job step of this user")));
    }
    if let Some(limits) = limits_in(ROOT.as_ref(), &fs::read_to_string(format!("/proc/{pid}/cgroup"))?) {
        groups.iter().try_for_each(|group| carry_limits(ROOT.as_ref(), group, limits))?;
    }
    groups.iter().try_for_each(|group| fs::write(group.join("cgroup.procs"), pid.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_lowers_the_limit_of_a_step_and_never_raises_it() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::write(root.join("cgroup.controllers"), "").unwrap();
        fs::write(root.join("memory.max"), "max\n").unwrap();
        for (memory, expected) in [(8_192, "8192"), (16_384, "8192"), (0, "8192"), (4_096, "4096")] {
            carry_limits(root, root, CgroupLimits { memory, ..CgroupLimits::default() }).unwrap();
            assert_eq!(fs::read_to_string(root.join("memory.max")).unwrap(), expected);
        }
    }

    #[test]
    fn a_step_is_found_in_both_versions() {
        let root = tempfile::tempdir().unwrap();
        let (root, task) = (root.path(), "slurm/uid_7/job_9/step_0/task_0");
        let text = format!("8:pids:/\n2:cpu,cpuacct:/{task}\n0::/system.slice/slurmd.service\n");
        assert_eq!(step_groups(root, &text), [root.join("cpu,cpuacct").join(task)]);
        assert!(is_in_step(&text) && !is_in_step("0::/system.slice/slurmstepd.scope/system\n"));
        let task = "system.slice/slurmstepd.scope/job_9/step_0/user/task_0";
        assert_eq!(step_groups(root, &format!("0::/{task}")), [root.join("unified").join(task)]);
        fs::write(root.join("cgroup.controllers"), "").unwrap();
        assert_eq!(step_groups(root, &format!("0::/{task}")), [root.join(task)]);
    }
}
