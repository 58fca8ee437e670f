//! The freezer: all processes of the view stand still, and go on.
//!
//! ```text
//!  /sys/fs/cgroup[/unified]/<origin>/ssi/<node>   cgroup.freeze: 1 or 0 for all below
//!    +- view                                  every process of the view that is in no other group of ours
//!    '- <uid>/<command>                       those with limits (`cgroup`)
//! ```
//!
//! A control group of version 2 hides it: neither a process nor its parent sees that it stood still, and it can be killed meanwhile. The group is
//! made when it is needed first, and processes stay in it. Where it cannot be made (an ordinary user's cluster) processes are stopped by signals, which
//! a shell may take for its job's.
//!
//! Invariant: whom something else has stopped is not made to go on.

use super::process::Procfs;
use crate::cgroup::Tree;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Processes fork while others are put into the group: so often it is looked who is outside still.
const LOOKS_MAX: usize = 100;

/// Freezes and thaws.
#[derive(Debug)]
pub(super) struct Freezer {
    /// The group of this node; `None` if there is no hierarchy of version 2.
    group: Option<PathBuf>,
    /// See [`Tree::detached`].
    detached: Option<PathBuf>,
    on: bool,
    /// Whom a signal must stop, and has.
    stopped: BTreeSet<u32>,
}

impl Freezer {
    /// All go on.
    pub(super) fn new(tree: &Tree) -> Freezer {
        Freezer { group: tree.freezable(), detached: tree.detached(), on: false, stopped: BTreeSet::new() }
    }

    /// True from the first [`Freezer::freeze`] to [`Freezer::thaw`].
    pub(super) fn is_on(&self) -> bool {
        self.on
    }

    /// Has all processes that there are stand still, but the first one and `spared`. Gives those that must be sent SIGSTOP for it.
    pub(super) fn freeze(&mut self, procfs: &Procfs, spared: &BTreeSet<u32>) -> Vec<u32> {
        self.on = true;
        let meant = |pid: &u32| *pid > 1 && !spared.contains(pid);
        let Some(view) = self.group.as_deref().and_then(still) else {
            let runs = |pid: &u32| !self.stopped.contains(pid) && !procfs.is_stopped(*pid);
            let running: Vec<u32> = procfs.pids().into_iter().filter(meant).filter(runs).collect();
            self.stopped.extend(&running);
            return running;
        };
        // Without permission for it, no process is in it.
        let _ = self.detached.as_deref().and_then(still);
        let own = self.group.as_deref().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
        let is_in = |pid: &u32| procfs.group(*pid).is_none_or(|group| group.contains(&*own));
        let mut tried = BTreeSet::new();
        for _ in 0..LOOKS_MAX {
            let outside =
                procfs.pids().into_iter().filter(|pid| meant(pid) && !tried.contains(pid) && !is_in(pid));
            let outside: Vec<u32> = outside.collect();
            if outside.is_empty() {
                break;
            }
            for pid in outside {
                // It may have ended.
                let _ = fs::write(&view, pid.to_string());
                tried.insert(pid);
            }
        }
        Vec::new()
    }

    /// Has all go on. Gives those that must be sent SIGCONT for it.
    pub(super) fn thaw(&mut self) -> BTreeSet<u32> {
        self.on = false;
        for group in self.group.iter().chain(&self.detached) {
            let _ = fs::write(group.join("cgroup.freeze"), "0");
        }
        std::mem::take(&mut self.stopped)
    }
}

/// Freezes a group; gives the door through which processes enter it. `None` if that is not permitted.
fn still(group: &Path) -> Option<PathBuf> {
    let view = group.join("view");
    fs::create_dir_all(&view).ok()?;
    fs::write(group.join("cgroup.freeze"), "1").ok()?;
    Some(view.join("cgroup.procs"))
}
