//! What procfs tells about the caller of a syncfs(2).

use crate::mounts::mounts_where;
use base::status::StatusFile;
use lustre_like_fs::local::SyncCaller;
use procfs_core::FromRead;
use procfs_core::process::{MountInfo, Stat};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use std::path::Path;

/// `None` if the thread is gone.
pub(super) fn identify(thread: u32, descriptor: i32) -> Option<SyncCaller> {
    // A program's name need not be UTF-8.
    let read = |path: String| Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned());
    let status = StatusFile(read(format!("/proc/{thread}/status"))?);
    let (pid, uid) = (status.field("Tgid").parse().ok()?, status.ids("Uid").nth(1)?);
    let stat = Stat::from_read(read(format!("/proc/{pid}/stat"))?.as_bytes()).ok()?;
    Some(SyncCaller { uid, pid, descriptor, started: stat.starttime })
}

/// Whether the descriptor lies on an overlay whose upper layer may be on the cluster's filesystem. The kernel shows that
/// layer's path only as it was typed, so this is true of every overlay that has one, except the host's root.
pub(super) fn is_on_overlay(thread: u32, descriptor: i32) -> bool {
    let stat = |path: &str| rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID);
    let (Ok(file), Ok(root)) = (stat(&format!("/proc/{thread}/fd/{descriptor}")), stat("/")) else {
        return false;
    };
    let is_such_overlay = |mount: &MountInfo| {
        u64::try_from(mount.mnt_id) == Ok(file.stx_mnt_id)
            && mount.fs_type == "overlay"
            && mount.super_options.contains_key("upperdir")
            && mount.majmin != format!("{}:{}", root.stx_dev_major, root.stx_dev_minor)
    };
    !mounts_where(Path::new(&format!("/proc/{thread}")), is_such_overlay).is_empty()
}
