//! Freezes and thaws all processes of the node view (the node's namespaces).
//!
//! ```text
//!  /sys/fs/cgroup[/unified]/<origin>/ssi/<node>   cgroup.freeze: 1 or 0 for all below
//!    +- view                                  every process of the view that is in no other group of ours
//!    '- <uid>/<command>                       those with limits (`cgroup`)
//! ```
//!
//! The version 2 cgroup freezer is invisible to a process and its parent, and the process can still be killed. The group is
//! created on first use, and processes stay in it. Where it cannot be created, as in an unprivileged cluster, SIGSTOP is used,
//! which a shell may report as a stopped job.
//!
//! A process in a cgroup of a Slurm step must stay there, so that group is frozen in place.
//!
//! Invariant: a process that something else stopped is not continued.

use super::process::Procfs;
use crate::cgroup::{CgroupTree, step_of};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Most scans for processes outside the group, which may fork while others are moved in.
const SCANS_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct Freezer {
    /// This node's cgroup; `None` if there is no version 2 hierarchy.
    group: Option<PathBuf>,
    /// The cgroup of the processes with limits, if it must be frozen separately; see [`CgroupTree::detached`].
    detached: Option<PathBuf>,
    /// The mount point of cgroup v2.
    mount: PathBuf,
    /// The cgroups of Slurm's steps that are frozen.
    steps: BTreeSet<PathBuf>,
    on: bool,
    /// The processes stopped by SIGSTOP.
    stopped: BTreeSet<u32>,
}

impl Freezer {
    pub(super) fn new(tree: &CgroupTree) -> Freezer {
        Freezer {
            group: tree.freezable(),
            detached: tree.detached(),
            mount: tree.version_2_mount().unwrap_or_default(),
            steps: BTreeSet::new(),
            on: false,
            stopped: BTreeSet::new(),
        }
    }

    /// True from the first [`Freezer::freeze`] to [`Freezer::thaw`].
    pub(super) fn is_on(&self) -> bool {
        self.on
    }

    /// True if this freezer has sent SIGSTOP to the process, and has yet to continue it.
    pub(super) fn has_stopped(&self, pid: u32) -> bool {
        self.stopped.contains(&pid)
    }

    /// Freezes every process except pid 1 and `spared`. Returns those that need SIGSTOP instead.
    pub(super) fn freeze(&mut self, procfs: &Procfs, spared: &BTreeSet<u32>) -> Vec<u32> {
        self.on = true;
        let meant = |pid: &u32| *pid > 1 && !spared.contains(pid);
        let Some(view) = self.group.as_deref().and_then(freeze_cgroup) else {
            let runs = |pid: &u32| !self.stopped.contains(pid) && !procfs.is_stopped(*pid);
            let running: Vec<u32> = procfs.pids().into_iter().filter(meant).filter(runs).collect();
            self.stopped.extend(&running);
            return running;
        };
        // Errors are ignored: without permission for that cgroup, no process can have joined it.
        let _ = self.detached.as_deref().and_then(freeze_cgroup);
        let own = self.group.as_deref().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
        let is_in = |pid: &u32| procfs.group(*pid).is_none_or(|group| group.contains(&*own));
        let mut tried = BTreeSet::new();
        for _ in 0..SCANS_MAX {
            let outside =
                procfs.pids().into_iter().filter(|pid| meant(pid) && !tried.contains(pid) && !is_in(pid));
            let outside: Vec<u32> = outside.collect();
            if outside.is_empty() {
                break;
            }
            for pid in outside {
                let step = procfs.group(pid).filter(|group| step_of(group.as_ref()).is_some());
                let step = step.map(|group| self.mount.join(group.trim_start_matches('/')));
                match step.filter(|step| fs::write(step.join("cgroup.freeze"), "1").is_ok()) {
                    Some(step) => self.steps.extend([step]),
                    // The write fails if the process has exited meanwhile.
                    None => drop(fs::write(&view, pid.to_string())),
                }
                tried.insert(pid);
            }
        }
        Vec::new()
    }

    /// Thaws all processes. Returns those that need SIGCONT.
    pub(super) fn thaw(&mut self) -> BTreeSet<u32> {
        self.on = false;
        for group in self.group.iter().chain(&self.detached).chain(&std::mem::take(&mut self.steps)) {
            let _ = fs::write(group.join("cgroup.freeze"), "0");
        }
        std::mem::take(&mut self.stopped)
    }
}

/// Freezes a cgroup and returns the `cgroup.procs` path for moving processes in; `None` if not permitted.
fn freeze_cgroup(group: &Path) -> Option<PathBuf> {
    let view = group.join("view");
    fs::create_dir_all(&view).ok()?;
    fs::write(group.join("cgroup.freeze"), "1").ok()?;
    Some(view.join("cgroup.procs"))
}
