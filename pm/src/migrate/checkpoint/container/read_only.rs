//! Keeps a job that may go back to a save from changing files that nothing would put back.

use crate::image::{Error, ErrorContext};
use crate::procfs::{LOCAL_PROC, foreign_mounts};
use crate::sys::objects::make_read_only;
use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, mount_bind_recursive, open_tree};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::OnceLock;

/// A detached mount of `/var/tmp` through which the keeper can still write.
pub static SPOOL: OnceLock<OwnedFd> = OnceLock::new();

/// Makes the container's mounts read-only, except its `own`, the kernel's, the cluster filesystem and the `kept` paths.
pub fn confine(own: &[&str], kept: &[PathBuf]) -> Result<(), Error> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    if let Ok(spool) = open_tree(CWD, "/var/tmp", flags) {
        let _ = SPOOL.set(spool);
    }
    let shared = super::super::open_files::resolver().device();
    let mut writable =
        Vec::from_iter(own.iter().chain(&["/proc", "/sys", "/dev", LOCAL_PROC]).map(PathBuf::from));
    for path in kept.iter().flat_map(|path| path.canonicalize()) {
        if path.metadata().is_ok_and(|found| Some(found.dev()) != shared) {
            mount_bind_recursive(&path, &path).context(format!("keep {} writable", path.display()))?;
            writable.push(path);
        }
    }
    let mounts = foreign_mounts().context("list the mounts")?;
    for point in mounts.iter().filter(|point| !writable.iter().any(|own| point.starts_with(own))) {
        match make_read_only(point) {
            // The job cannot reach such a mount either.
            Err(Errno::ACCESS | Errno::NOENT | Errno::INVAL | Errno::NOTCONN | Errno::STALE) => {}
            made => made.context(format!("make {} read-only", point.display()))?,
        }
    }
    Ok(())
}
