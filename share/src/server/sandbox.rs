//! The server's own mounts. `preload/preload.h` repeats these paths.

use rustix::fs::CWD;
use rustix::mount::{self, MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags};
use std::{fs, io};

/// The cluster's filesystem, without the mounts below it, into which the server would follow.
pub const ROOT: &str = "/tmp/ssi";
pub const LOADED_MARK: &str = "/tmp/loaded";
pub const LIBRARY: &str = "/tmp/preload.so";
pub const CONFIGURATION: &str = "/tmp/ganesha.conf";
pub const PID_FILE: &str = "/tmp/ganesha.pid";

/// Sets up a new mount namespace. `/tmp` is replaced because a server that cannot create a file there keeps its
/// clients' locks to itself.
pub fn enter(mount_point: &str) -> io::Result<()> {
    mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let filesystem = mount::open_tree(CWD, mount_point, flags)?;
    mount::mount("tmpfs", "/tmp", "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=700")?;
    fs::create_dir(ROOT)?;
    mount::move_mount(filesystem, "", CWD, ROOT, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    mount::mount_change(ROOT, MountPropagationFlags::PRIVATE)?;
    fs::write(LIBRARY, include_bytes!(concat!(env!("OUT_DIR"), "/preload.so")))
}
