//! The cgroups in which a node was started. Its own groups go below them, so that the site's limits and accounting hold.
//!
//! The supervisor records them in the state directory, for the daemons and for cleanup after a crash.

use super::ROOT;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The state directory's copy of the supervisor's `/proc/self/cgroup`.
const FILE: &str = "cgroup";
/// The child cgroup into which the node's own processes move, because cgroup v2 enables controllers only below a group without processes.
const LEAF: &str = "ssi-node";

/// The text of a `/proc/PID/cgroup`. Empty text stands for the root of every hierarchy.
#[derive(Clone, Debug, Default)]
pub(super) struct StartCgroups(pub(super) String);

fn own_text() -> String {
    fs::read_to_string("/proc/self/cgroup").unwrap_or_default()
}

/// If the caller is alone in its version 2 group, as in a systemd unit, moves it into a child of that group. Call this
/// before starting any other process.
pub fn claim_origin() {
    // Errors are ignored: without permission, the node behaves as if it shared its cgroup with other processes.
    let _ = StartCgroups(own_text()).enter_leaf(ROOT.as_ref(), std::process::id());
}

/// Records the caller's cgroups as those of the node in `state_dir`.
///
/// # Errors
/// The state directory cannot be written.
pub fn record_origin(state_dir: &Path) -> io::Result<()> {
    fs::write(state_dir.join(FILE), own_text())
}

impl StartCgroups {
    pub(super) fn load(state_dir: &Path) -> StartCgroups {
        StartCgroups(fs::read_to_string(state_dir.join(FILE)).unwrap_or_default())
    }

    /// The group in the hierarchy that is mounted at `top`. Version 2 has the controller "".
    pub(super) fn group(&self, top: &Path, controller: &str) -> PathBuf {
        let mut lines = self.0.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let found = lines.find(|(names, _)| names.split(',').any(|name| name == controller));
        let group = top.join(found.map_or("", |(_, path)| path.trim_start_matches('/')));
        // A container may have only its own part of the hierarchy, mounted at the top.
        if group.is_dir() && !group.iter().any(|part| part == "..") { group } else { top.into() }
    }

    /// The version 2 group that the node has to itself, if any.
    pub(super) fn exclusive(&self, top: &Path) -> Option<PathBuf> {
        let group = self.group(top, "");
        group.parent().filter(|_| group.ends_with(LEAF)).map(Path::to_path_buf)
    }

    fn enter_leaf(&self, top: &Path, pid: u32) -> io::Result<()> {
        let (group, pid) = (self.group(top, ""), pid.to_string());
        if group.ends_with(LEAF) || fs::read_to_string(group.join("cgroup.procs"))?.trim() != pid {
            return Ok(());
        }
        super::make_directory(&group.join(LEAF))?;
        fs::write(group.join(LEAF).join("cgroup.procs"), pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_found_by_its_controller() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path();
        fs::create_dir_all(top.join("slurm/job:7")).unwrap();
        let origin =
            StartCgroups("4:memory:/gone\n3:cpu,cpuacct:/slurm/job:7\n2:pids:/..\nnoise\n0::/slurm\n".into());
        assert_eq!(origin.group(top, "cpu"), top.join("slurm/job:7"));
        assert_eq!(origin.group(top, ""), top.join("slurm"));
        for controller in ["memory", "pids", "cpuset"] {
            assert_eq!(origin.group(top, controller), top);
        }
    }

    #[test]
    fn only_a_process_that_is_alone_moves_into_a_leaf() {
        let top = tempfile::tempdir().unwrap();
        let (top, unit) = (top.path(), top.path().join("unit"));
        fs::create_dir(&unit).unwrap();
        let origin = StartCgroups("0::/unit\n".into());
        fs::write(unit.join("cgroup.procs"), "7\n8\n").unwrap();
        origin.enter_leaf(top, 7).unwrap();
        assert!(!unit.join(LEAF).exists() && origin.exclusive(top).is_none());
        fs::write(unit.join("cgroup.procs"), "7\n").unwrap();
        origin.enter_leaf(top, 7).unwrap();
        assert_eq!(fs::read_to_string(unit.join("ssi-node/cgroup.procs")).unwrap(), "7");
        assert_eq!(StartCgroups("0::/unit/ssi-node\n".into()).exclusive(top), Some(unit));
    }
}
