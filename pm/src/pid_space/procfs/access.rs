//! Tells whether a process can read or write a pipe or a socket.

use std::fs::{read_dir, read_link};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// How a process has a pipe or a socket open.
#[derive(Clone, Copy, Debug, Default)]
pub struct Access {
    pub reads: bool,
    pub writes: bool,
}

/// How the process with this directory of /proc has `target` open, which is the text of a descriptor's link.
pub fn access(process: &Path, target: &Path) -> io::Result<Access> {
    let mut access = Access::default();
    for entry in read_dir(process.join("fd"))?.flatten() {
        // The permissions of a descriptor's link show its access mode, see proc_pid_fd(5).
        if read_link(entry.path()).is_ok_and(|link| link == target)
            && let Ok(link) = entry.metadata()
        {
            access.reads |= link.mode() & libc::S_IRUSR != 0;
            access.writes |= link.mode() & libc::S_IWUSR != 0;
        }
    }
    Ok(access)
}
