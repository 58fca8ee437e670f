//! The `TMPDIR` of a job of PBS or Slurm, on a node where the batch system has started no task of that job.
//!
//! OpenPBS and Slurm create the directory with their first task on a node, and accept one that the user has made.
//! OpenPBS removes it from all of the job's nodes, whoever has made it. Torque creates it when a node joins the job.

use rustix::fs::{Access, access};
use rustix::process::{getegid, geteuid};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

/// The directory that takes the place of an unusable one, as under Slurm.
pub const FALLBACK: &str = "/tmp";

/// The job's `TMPDIR` cannot be used on this node.
#[derive(Debug, thiserror::Error)]
#[error("cannot use TMPDIR={}: {reason}; using {FALLBACK} instead", path.display())]
pub struct UnusableTmpdir {
    path: PathBuf,
    reason: io::Error,
}

/// Creates the directory for the calling user, unless it exists. A relative path is left to the program.
pub fn ensure(path: &Path) -> Result<(), UnusableTmpdir> {
    let Some(parent) = path.parent().filter(|_| path.is_absolute()) else { return Ok(()) };
    create(path, parent).map_err(|reason| UnusableTmpdir { path: path.into(), reason })
}

fn create(path: &Path, parent: &Path) -> io::Result<()> {
    if !path.is_dir() {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        // OpenPBS refuses to start a task if the directory has inherited another group than the job's.
        lchown(path, None, Some(getegid().as_raw()))?;
    }
    // The name is predictable, so in a public directory another user may have taken it.
    let (owner, parent) = (path.symlink_metadata()?.uid(), parent.metadata()?);
    if parent.mode() & libc::S_ISVTX != 0 && ![geteuid().as_raw(), parent.uid(), 0].contains(&owner) {
        return Err(io::Error::other(format!("it belongs to user {owner}")));
    }
    Ok(access(path, Access::WRITE_OK | Access::EXEC_OK)?)
}
