//! Passes sync(2) and syncfs(2) on to the nodes whose disks a caller uses through `ssi-forward`: exports, and the
//! directories and files that a moved process has left behind.

use crate::mounts::{mounts_where, unescape};
use forwarder::{MOUNT_TYPE, SYNC_ATTRIBUTE};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::{Errno, Result};
use std::collections::HashSet;
use std::path::{Path, PathBuf};

fn ask(path: &Path) -> Result<()> {
    rustix::fs::getxattr(path, SYNC_ATTRIBUTE, &mut [0u8; 0][..]).map(drop)
}

/// Syncs every forwarded mount of `caller`, a directory in procfs. sync(2) has no way to report an error.
pub(super) fn sync_all(caller: &Path) {
    let mut seen = HashSet::new();
    for mount in mounts_where(caller, |mount| mount.fs_type == MOUNT_TYPE) {
        let point = unescape(&mount.mount_point);
        let path = PathBuf::from(format!("{}/root{}", caller.display(), point.display()));
        if seen.insert(mount.majmin)
            && let Err(error) = ask(&path)
        {
            tracing::warn!(%error, mount = %point.display(), "a program's sync did not reach another node's disk");
        }
    }
}

/// Syncs the filesystem of `descriptor`, a link in the procfs directory `caller`, if it is forwarded. True if it is a
/// file that was lent by itself, which may lie on the cluster's filesystem.
pub(super) fn sync_one(caller: &Path, descriptor: &Path) -> Result<bool> {
    let stat = rustix::fs::statx(CWD, descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
    let Some(stat) = stat.ok().filter(|stat| stat.stx_dev_major == 0) else { return Ok(false) };
    let device = format!("0:{}", stat.stx_dev_minor);
    match mounts_where(caller, |mount| mount.majmin == device).first() {
        Some(mount) if mount.fs_type != MOUNT_TYPE => Ok(false),
        // A forwarder of an older release does not know the attribute, and has synced nothing.
        Some(_) => ask(descriptor).map(|()| false),
        // The mount of a lent file is attached nowhere. Neither is that of a pipe, which lacks the attribute.
        None => match ask(descriptor) {
            Err(errno @ (Errno::IO | Errno::NOSPC | Errno::DQUOT | Errno::NOTCONN | Errno::CONNABORTED)) => {
                Err(errno)
            }
            outcome => Ok(outcome.is_ok()),
        },
    }
}
