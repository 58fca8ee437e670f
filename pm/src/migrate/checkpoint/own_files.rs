//! Makes the files durable that a job or a process has written to the cluster filesystem and closed. Its image would
//! otherwise outlive them in a power cut. The filesystem's `mount::own_files` defines the commands.

use crate::image::{Error, ErrorContext};
use crate::procfs::shared_mount;
use rustix::io::{Errno, Result as SystemResult};
use std::fs::File;
use std::path::Path;

fn command(mount: &Path, name: &str) -> SystemResult<()> {
    rustix::fs::getxattr(mount, format!("system.ssi.{name}"), &mut [0u8; 0]).map(drop)
}

/// Has the mount tell the files of the caller's new pid namespace from others. Without that, [`sync`] only waits for
/// more files, so errors are ignored.
pub fn register_job() {
    shared_mount().inspect(|mount| _ = command(mount, "job"));
}

/// Syncs what the caller's job has written on this node. Outside a job, all writes of the caller or `uid` count.
pub fn sync(uid: u32) -> Result<(), Error> {
    let Some(mount) = shared_mount() else { return Ok(()) };
    let synced = match command(&mount, &format!("sync.{uid}")) {
        // The daemon is of an earlier release, or the node has no such mount.
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOENT) => {
            File::open(mount).map_or(Ok(()), rustix::fs::syncfs)
        }
        synced => synced,
    };
    synced.context("sync the files that it has closed")
}
