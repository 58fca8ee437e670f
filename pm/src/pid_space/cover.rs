//! The *cover*: a directory that cannot be listed or written, and stands where a cluster mount has failed. Nothing may start
//! in it, because a process would stay there when the mount has come back.

use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use rustix::path::Arg;
use std::ffi::CStr;

/// The mount options of the cover of 0.3.0, which is a tmpfs. It stays mounted through an upgrade.
pub const OPTIONS: &CStr = c"mode=5000,size=4k";
/// It admits only root, and has bits that no directory in use has.
#[doc(hidden)]
pub const MODE: u16 = 0o5000;
/// The error of a start in a cover. chdir(2) has no use for it.
pub const ERRNO: Errno = Errno::NOMEDIUM;
/// Follows the directory's name in a message.
pub const EXPLANATION: &str = "where a cluster mount has failed (see `ssi mounts`)";

/// True if `path` is a cover. For a `&CStr` it allocates nothing, so it may run before an exec.
pub fn is_at(path: impl Arg + Copy) -> bool {
    let status = rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::MODE);
    status.is_ok_and(|status| status.stx_mode & 0o7777 == MODE)
        && rustix::fs::statfs(path).map_or_else(
            |errno| errno == Errno::NOTCONN,
            |found| found.f_type == libc::TMPFS_MAGIC && found.f_blocks == 1,
        )
}
