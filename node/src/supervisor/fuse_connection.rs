//! Aborts the FUSE connection of a node that is being ended.
//!
//! Closing the device is not enough. A child of the data daemon may be invalidating a page whose read will never be answered.
//! It cannot be killed, and it keeps the device open.

use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use std::path::Path;

const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// The connection's open `abort` file, which keeps referring to this connection.
pub(crate) struct FuseConnection(OwnedFd);

/// `MAJOR:MINOR` of the filesystem at `point`, as the process with this directory in procfs sees it.
pub(crate) fn device_at(process: &Path, point: &Path) -> Option<String> {
    let topmost = crate::mounts::ssi_mounts(process).into_iter().rfind(|mount| mount.point == point);
    topmost.map(|mount| mount.device)
}

impl FuseConnection {
    /// The connection of the mount at `point` in `init`'s namespace, unless that mount is only inherited from `parent`. An
    /// ordinary user needs the machine's fusectl to be mounted.
    pub(crate) fn of(init: &Path, parent: &Path, point: &Path) -> Option<FuseConnection> {
        let device =
            device_at(init, point).filter(|device| Some(device) != device_at(parent, point).as_ref())?;
        let abort = Path::new(device.strip_prefix("0:")?).join("abort");
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        let in_own_mount = |_| {
            let fusectl = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
            fsconfig_create(&fusectl)?;
            let mount = fsmount(&fusectl, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
            rustix::fs::openat(mount, &abort, flags, Mode::empty())
        };
        rustix::fs::open(Path::new(CONNECTIONS).join(&abort), flags, Mode::empty())
            .or_else(in_own_mount)
            .ok()
            .map(FuseConnection)
    }

    /// The connection of the node in `state`. `procfs` belongs to its supervisor's pid namespace.
    pub(crate) fn of_node(state: &crate::config::StateDir, procfs: &Path) -> Option<FuseConnection> {
        let init = procfs.join(super::pid_file::PidFile::load(state).first()?.to_string());
        let is_init =
            std::fs::read_to_string(init.join("comm")).is_ok_and(|name| name.trim_end() == "ssi-init");
        FuseConnection::of(&init, &procfs.join("1"), &state.load().ok()?.mount).filter(|_| is_init)
    }

    /// Fails all requests. Kill the node's processes first, so that none acts on those errors.
    pub(crate) fn abort(&self) {
        let _ = rustix::io::write(&self.0, b"1");
    }
}
