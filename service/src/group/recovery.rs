//! Restarts the groups from the replicas of one stopped node, for `ssi cluster recover`. All functions block.

use super::rollback;
use super::store::{Store, StoreError, io_error, sync_directory};
use base::NodeId;
use bytes::Bytes;
use replog::{DiskWrite, Entry, LogId, Payload};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

/// The suffix with which a replica's directory is renamed when the cluster is recovered from another node.
const SET_ASIDE: &str = "before-recovery";

/// The directories of the replicas that a node has, or has had.
fn directories(state_dir: &Path) -> Result<BTreeSet<PathBuf>, StoreError> {
    let entries = fs::read_dir(state_dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let paths = entries.map_err(io_error(state_dir))?.into_iter().map(|entry| entry.path());
    let is_of_group = |path: &PathBuf| match path.extension() {
        Some(extension) => extension == rollback::EXTENSION,
        None => Store(path.clone()).exists() && path.join("group").exists(),
    };
    Ok(paths.filter(is_of_group).map(|path| path.with_extension("")).collect())
}

/// What a stopped node has of one group.
#[derive(Debug)]
pub struct StoppedReplica {
    /// The replica's directory.
    pub dir: PathBuf,
    /// The log's last entry, which is highest in the newest replica. `None` if the directory is missing.
    pub last: Option<LogId>,
    /// True if the node has had committed entries that it now lacks.
    pub has_lost_entries: bool,
}

impl StoppedReplica {
    /// Reads the node's replicas. The groups named in `expected` are listed even if it never had them.
    ///
    /// # Errors
    /// A replica is damaged.
    pub fn all(state_dir: &Path, expected: &[&str]) -> Result<Vec<StoppedReplica>, StoreError> {
        let mut all = directories(state_dir)?;
        all.extend(expected.iter().map(|name| state_dir.join(name)));
        all.into_iter().map(|dir| StoppedReplica::read(Store(dir))).collect()
    }

    fn read(store: Store) -> Result<StoppedReplica, StoreError> {
        let last = if store.exists() {
            store.group()?;
            Some(store.open()?.1)
        } else if store.0.exists() {
            return Err(StoreError::Incomplete(store.0));
        } else {
            None
        };
        let has_lost_entries = last.map(|last| last.index) < rollback::committed(&store);
        Ok(StoppedReplica { dir: store.0, last, has_lost_entries })
    }

    /// Makes the node the group's only voter, which applies `command` before any request. Changes that had not reached the node
    /// are lost, and without a replica the group starts empty. All other nodes must [`set_aside_all`] before they start.
    ///
    /// # Errors
    /// The replica cannot be written.
    pub fn recover(&self, node: NodeId, command: Option<Bytes>) -> Result<(), StoreError> {
        let store = Store(self.dir.clone());
        rollback::forget(&store)?;
        if self.last.is_none() {
            return Ok(());
        }
        replog::force_sole_voter(&store.0, node).map_err(store.log_error())?;
        let Some(bytes) = command else { return Ok(()) };
        let (mut log, last) = store.open()?;
        let entry = Entry {
            stamp: LogId { index: last.index.next(), ..last },
            payload: Payload::Command { origin: None, bytes },
        };
        log.write(&DiskWrite { entries: vec![entry], ..DiskWrite::default() });
        log.commit().map_err(store.log_error())
    }
}

impl fmt::Display for StoppedReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let loss =
            if self.has_lost_entries { ", and this node has lost changes that it once had" } else { "" };
        match self.last {
            Some(LogId { term, index }) => {
                write!(f, "{} ends at term {term}, entry {index}{loss}", self.dir.display())
            }
            None => write!(f, "{} does not exist{loss}", self.dir.display()),
        }
    }
}

/// Renames the replicas of a stopped node, so that it joins the recovered groups anew. Returns their new paths.
///
/// # Errors
/// The state directory cannot be written.
pub fn set_aside_all(state_dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let mut kept = Vec::new();
    for dir in directories(state_dir)? {
        if dir.exists() {
            let names = (1..).map(|number| dir.with_extension(format!("{SET_ASIDE}-{number}")));
            let new = names.into_iter().find(|name| !name.exists()).expect("the numbers do not end");
            fs::rename(&dir, &new).map_err(io_error(&dir))?;
            kept.push(new);
        }
        rollback::forget(&Store(dir))?;
    }
    sync_directory(state_dir).map(|()| kept)
}
