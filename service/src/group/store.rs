//! A member's directory: a Raft store, and the file `group` with the group's id. All functions block.

use super::rollback;
use crate::Duplicate;
use base::NodeId;
use replog::{Directory, LogId, Voters};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// A replica cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// An I/O error in this directory.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, #[source] io::Error),
    /// An error of the Raft log in this directory.
    #[error("{}: {}", .0.display(), .1)]
    Log(PathBuf, #[source] replog::Error),
    /// This directory holds a replica of another group; a node joins only one group of a service.
    #[error("{} belongs to another group than the one that asks this node to join", .0.display())]
    OtherGroup(PathBuf),
    /// This directory lacks changes that it once had.
    #[error("{} has returned with older contents, and does not serve. Put the newer one back; or remove it and restart the node; or, if no other node has a copy, run `ssi cluster recover`", .0.display())]
    RolledBack(PathBuf),
    /// This directory is gone, although the node has stored changes in it.
    #[error("{} is missing. Put it back; or restart the node, if most voters have theirs; or run `ssi cluster recover`", .0.display())]
    Missing(PathBuf),
    /// This directory does not say which group or member it belongs to.
    #[error("{} lacks a valid `group` or `identity` file; move it away, or replace it with another node's copy", .0.display())]
    Incomplete(PathBuf),
    /// The group's log id is in use.
    #[error(transparent)]
    Duplicate(#[from] Duplicate),
    /// The runtime is shutting down.
    #[error("the daemon is stopping")]
    Stopping,
}

#[derive(Clone)]
pub struct Store(pub PathBuf);

impl Store {
    pub fn exists(&self) -> bool {
        self.0.join("identity").exists()
    }

    /// True if the directory is gone, although it has held committed entries.
    pub fn is_lost(&self) -> bool {
        !self.exists() && rollback::committed(self).is_some()
    }

    pub fn group(&self) -> Result<u64, StoreError> {
        match fs::read_to_string(self.0.join("group")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&self.0)(error)),
            text => {
                text.unwrap_or_default().trim().parse().map_err(|_| StoreError::Incomplete(self.0.clone()))
            }
        }
    }

    /// Opens the log of a stopped member. Also returns the id of its last entry.
    pub fn open(&self) -> Result<(replog::Store<Directory>, LogId), StoreError> {
        let directory = Directory::at(&self.0).map_err(io_error(&self.0))?;
        let (log, found) = replog::Store::open(directory).map_err(self.log_error())?;
        Ok((log, found.entries.last().map_or(found.snapshot.stamp, |entry| entry.stamp)))
    }

    pub fn create(&self, group: u64, node: NodeId, is_founder: bool) -> Result<(), StoreError> {
        let write_group = || {
            // The directory is private, because the log may hold users' data.
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            let mut file = File::create(self.0.join("group"))?;
            writeln!(file, "{group}")?;
            file.sync_all()
        };
        rollback::forget(self)?;
        write_group().map_err(io_error(&self.0))?;
        replog::create(&self.0, node, |me| is_founder.then(|| Voters::of([me]))).map_err(self.log_error())?;
        sync_directory(&self.0.join(".."))
    }

    pub fn log_error(&self) -> impl FnOnce(replog::Error) -> StoreError {
        |error| StoreError::Log(self.0.clone(), error)
    }
}

pub fn io_error(path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    |error| StoreError::Io(path.into(), error)
}

pub fn sync_directory(path: &Path) -> Result<(), StoreError> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(io_error(path))
}
