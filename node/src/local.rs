//! The local cluster: N nodes on one machine, each in a network namespace of its own with an address on a bridge.
//!
//! ```text
//!  ssi cluster up
//!    '- ssi-local   pid 1 of its own pid, mount and network namespace (and user namespace, for an ordinary user)
//!         |  br0 -- v1 -- v2 -- v3
//!         |- ssi-keeper of node1  (network namespace with eth0 = 10.77.0.1)   ssid, ssid --data, ssi-init of its view
//!         |- ssi-keeper of node2  ...
//! ```
//!
//! Only the state directory is created outside these namespaces. When ssi-local exits, the kernel kills every process in its pid
//! namespace, and the mounts and networks go with them. ssi-local removes the directory, unless the cluster has ever been
//! stopped: from then on only `ssi cluster down` removes it.

mod id_maps;
pub mod local_init;
pub mod member;
pub mod network;
pub(crate) mod permission;

use crate::config::{Security, StateDir};
use crate::error::{Error, LocalError};
use crate::setup::TimeoutFlags;
use base::status::StatusFile;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Nodes that a local cluster may have.
pub const NODES_MAX: u32 = 200;

/// The settings of a local cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LocalConfig {
    /// State directory of the whole cluster; node k's is `node<k>` in it.
    pub dir: PathBuf,
    /// The number of nodes.
    pub nodes: u32,
    /// Pids in each node's home region.
    pub pid_region: u32,
    /// Cores of each node.
    pub cpus: u32,
    /// Made-up GPUs of each node.
    #[serde(default)]
    pub gpus: u32,
    /// Object stores of each node; 0 counts as 1.
    #[serde(default)]
    pub disks: u32,
    /// Size limit of each object store, bytes; 0: none.
    pub ost_bytes: u64,
    /// Whether the nodes share memory.
    pub shm: bool,
    /// How TCP connections between the nodes are protected.
    pub security: Security,
    /// The timeouts that differ from a local cluster's defaults.
    #[serde(default)]
    pub timeouts: TimeoutFlags,
}

/// A running local cluster, as recorded in its `cluster.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunningCluster {
    /// Process id of ssi-local, as the host sees it.
    pub pid: i32,
    /// Its start time in clock ticks since boot, which guards against pid reuse.
    pub start_time: u64,
    /// The cluster's settings.
    pub plan: LocalConfig,
}

pub use admin::default_local_dir as default_dir;

#[doc(hidden)]
pub use crate::compat::local::*;

/// The name of node `k`.
pub fn node_name(k: u32) -> String {
    format!("node{k}")
}

impl LocalConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// [`Error::Config`].
    pub fn check(&self) -> Result<(), Error> {
        self.timeouts.over(membership::Timeouts::FAST)?;
        if !(1..=NODES_MAX).contains(&self.nodes) {
            return Err(Error::Config(format!(
                "--nodes {}: a local cluster has 1 to {NODES_MAX} nodes",
                self.nodes
            )));
        }
        if base::PidRegions::new(self.pid_region).is_none() {
            return Err(Error::Config(format!(
                "--pid-region {}: a power of two from 512 is needed",
                self.pid_region
            )));
        }
        if self.gpus > 0 && !rustix::process::geteuid().is_root() {
            return Err(Error::Config("--gpus makes device files, which needs root".into()));
        }
        // A Unix socket's path has at most 107 bytes; our longest adds this much to `dir`.
        if self.dir.as_os_str().len() + format!("/node{:02}/run/admin.sock", self.nodes).len() > 107 {
            return Err(Error::Config(format!(
                "--dir {}: the path is too long for sockets in it",
                self.dir.display()
            )));
        }
        Ok(())
    }

    fn store_dirs(&self, state: &StateDir) -> Vec<PathBuf> {
        let others = (1..self.disks).map(|disk| format!("ost{disk}"));
        std::iter::once("ost".into()).chain(others).map(|name| state.0.join(name)).collect()
    }

    /// Node `k`'s state directory.
    pub fn state(&self, k: u32) -> StateDir {
        StateDir(self.dir.join(node_name(k)))
    }
}

impl RunningCluster {
    fn file(dir: &Path) -> PathBuf {
        dir.join("cluster.json")
    }

    /// The local cluster in `dir`, if one runs there.
    pub fn find(dir: &Path) -> Option<RunningCluster> {
        let running = RunningCluster::last(dir)?;
        // Check the command line to rule out a zombie, which still has a start time.
        let lives =
            std::fs::read(format!("/proc/{}/cmdline", running.pid)).is_ok_and(|line| !line.is_empty());
        (lives && start_time(running.pid)? == running.start_time).then_some(running)
    }

    /// The running local cluster that has a node in `state`.
    pub(crate) fn of_node(state: &StateDir) -> Option<RunningCluster> {
        RunningCluster::find(state.0.canonicalize().ok()?.parent()?)
    }

    /// Our pid for the process that has `pid` in the cluster's own pid namespace.
    pub(crate) fn host_pid(&self, pid: i32) -> Option<i32> {
        let namespace = |of: i32| std::fs::read_link(format!("/proc/{of}/ns/pid")).ok();
        let (cluster, pid) = (namespace(self.pid)?, pid.cast_unsigned());
        let is_it = |other: &i32| {
            let status = StatusFile::new(std::fs::read(format!("/proc/{other}/status")).unwrap_or_default());
            status.ids("NSpid").last() == Some(pid) && namespace(*other).as_ref() == Some(&cluster)
        };
        let entries = std::fs::read_dir("/proc").ok()?.flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(is_it)
    }

    /// The local cluster that runs or last ran in `dir`.
    fn last(dir: &Path) -> Option<RunningCluster> {
        serde_json::from_str(&std::fs::read_to_string(RunningCluster::file(dir)).ok()?).ok()
    }

    fn store(&self) -> Result<(), Error> {
        let path = RunningCluster::file(&self.plan.dir);
        let text = serde_json::to_string(self)?;
        crate::durable::write(&path, text.as_bytes(), 0o644)
    }
}

/// The log of ssi-local, the first file in a local cluster's directory.
pub const LOG: &str = "local.log";

/// The marker of a cluster whose files only `ssi cluster down` may remove.
const KEEP: &str = "keep";

/// Whether the cluster in `dir` keeps its files when it ends.
pub(crate) fn is_kept(dir: &Path) -> bool {
    dir.join(KEEP).exists()
}

/// Marks the cluster in `dir` as one that keeps its files.
fn keep(dir: &Path) -> Result<(), Error> {
    crate::durable::write(&dir.join(KEEP), b"", 0o644)
}

/// The space that the local cluster in `dir` takes.
pub(crate) fn stored_bytes(dir: &Path) -> u64 {
    fn size(entry: std::fs::DirEntry) -> u64 {
        match entry.metadata() {
            Ok(found) if found.is_dir() => entries(&entry.path()).map(size).sum(),
            // Do not count the space reserves, which are preallocated files of length 0.
            Ok(found) if found.len() == 0 => 0,
            found => found.map_or(0, |file| file.blocks() * 512),
        }
    }
    fn entries(dir: &Path) -> impl Iterator<Item = std::fs::DirEntry> {
        std::fs::read_dir(dir).into_iter().flatten().flatten()
    }
    // Stores in memory are mounted only in the cluster's own namespace.
    let dir = match RunningCluster::find(dir).filter(|running| running.plan.ost_bytes > 0) {
        Some(running) => format!("/proc/{}/root{}", running.pid, dir.display()).into(),
        None => dir.to_path_buf(),
    };
    entries(&dir).filter(|entry| is_ours(&entry.file_name())).map(size).sum()
}

/// Refuses a directory of another user, who may have created it in /tmp first: it will hold sockets and the cluster key.
fn check_owner(dir: &Path) -> Result<(), Error> {
    let owner =
        std::fs::symlink_metadata(dir).map_err(|source| Error::File { path: dir.into(), source })?.uid();
    if owner == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    Err(LocalError::ForeignDir { dir: dir.into(), owner }.into())
}

/// Creates the directory, or reuses one that is empty or was left by a dead local cluster.
///
/// # Errors
/// It holds other files, or cannot be created or written.
fn claim(dir: &Path) -> Result<(), Error> {
    let failed = |source| Error::File { path: dir.into(), source };
    std::fs::create_dir_all(dir).map_err(failed)?;
    check_owner(dir)?;
    let entries = std::fs::read_dir(dir).map_err(failed)?.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    let other = entries.iter().find(|entry| !is_ours(&entry.file_name()));
    let left_by_us = dir.join(LOG).is_file();
    if let Some(entry) = other.or(entries.first().filter(|_| !left_by_us)) {
        return Err(LocalError::DirNotEmpty { dir: dir.into(), entry: entry.file_name() }.into());
    }
    if is_kept(dir) {
        return Err(LocalError::StoppedCluster { dir: dir.into() }.into());
    }
    clear(dir);
    std::fs::create_dir_all(dir).map_err(failed)?;
    let log = dir.join(LOG);
    std::fs::write(&log, "").map_err(|source| Error::File { path: log, source })
}

/// Removes what a local cluster has put in `dir`, and `dir` if nothing else is in it.
fn clear(dir: &Path) {
    let entries =
        std::fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| is_ours(&entry.file_name()));
    let (nodes, files): (Vec<_>, Vec<_>) =
        entries.partition(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    // A node has hundreds of directories, and some disks take milliseconds to free each.
    std::thread::scope(|scope| {
        for node in &nodes {
            let remove = move || {
                batch::remove_spool(&StateDir(node.path()).run_dir());
                let _ = std::fs::remove_dir_all(node.path());
            };
            if std::thread::Builder::new().spawn_scoped(scope, remove).is_err() {
                remove();
            }
        }
    });
    // The files go last: they show that what an interruption leaves is a local cluster's.
    files.iter().for_each(|file| _ = std::fs::remove_file(file.path()));
    let _ = std::fs::remove_dir(dir);
}

/// Whether a local cluster makes an entry of this name in its directory.
fn is_ours(name: &std::ffi::OsStr) -> bool {
    let name = name.to_str().unwrap_or_default();
    let number = name.strip_prefix("node").and_then(|number| number.parse::<u32>().ok());
    [LOG, KEEP, "keep.new", "cluster.json", "cluster.new"].contains(&name)
        || number.is_some_and(|k| node_name(k) == name)
}

/// When the process started, in clock ticks since boot.
pub(crate) fn start_time(pid: i32) -> Option<u64> {
    Stat::from_file(format!("/proc/{pid}/stat")).ok().map(|stat| stat.starttime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn we_have_a_start_time_and_nobody_has_pid_0() {
        assert!(start_time(std::process::id() as i32).is_some());
        assert_eq!(start_time(0), None);
    }

    #[test]
    fn a_directory_of_another_user_is_not_taken() {
        let dir = tempfile::tempdir().unwrap();
        // An ordinary user cannot chown a directory, but does not own / either.
        let given = std::os::unix::fs::chown(dir.path(), Some(1_234), None);
        let theirs = if given.is_ok() { dir.path() } else { Path::new("/") };
        let refused = claim(theirs).unwrap_err().to_string();
        assert!(refused.contains("belongs to user"), "{refused}");
    }

    #[test]
    fn a_directory_with_files_of_somebody_else_is_neither_taken_nor_removed() {
        let dir = tempfile::tempdir().unwrap();
        let precious = dir.path().join("precious");
        std::fs::write(&precious, "work of years").unwrap();
        let refused = claim(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("not empty") && refused.contains("precious"), "{refused}");
        clear(dir.path());
        assert!(precious.exists());
        // A subdirectory named like a node's does not prove that a local cluster made the directory.
        let other = tempfile::tempdir().unwrap();
        std::fs::create_dir(other.path().join("node1")).unwrap();
        assert!(claim(other.path()).is_err());
    }

    #[test]
    fn a_directory_that_a_killed_cluster_left_is_taken_and_removed() {
        let above = tempfile::tempdir().unwrap();
        let dir = above.path().join("c");
        claim(&dir).unwrap();
        std::fs::create_dir(dir.join("node1")).unwrap();
        std::fs::write(dir.join("node1/key"), "old").unwrap();
        std::fs::write(dir.join("cluster.json"), "{").unwrap();
        claim(&dir).unwrap();
        assert!(!dir.join("node1").exists());
        clear(&dir);
        assert!(!dir.exists());
    }

    #[test]
    fn a_plan_that_cannot_be_is_refused() {
        let good = LocalConfig {
            dir: "/tmp/x".into(),
            nodes: 3,
            pid_region: 16_384,
            cpus: 2,
            gpus: 0,
            disks: 1,
            ost_bytes: 0,
            shm: true,
            timeouts: TimeoutFlags::default(),
            security: Security::default(),
        };
        good.check().unwrap();
        assert!(LocalConfig { nodes: 0, ..good.clone() }.check().is_err());
        assert!(LocalConfig { nodes: NODES_MAX + 1, ..good.clone() }.check().is_err());
        assert!(LocalConfig { pid_region: 1000, ..good.clone() }.check().is_err());
        assert!(LocalConfig { dir: format!("/{}", "x".repeat(100)).into(), ..good }.check().is_err());
    }
}
