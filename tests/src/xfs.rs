//! With `SSI_TEST_STORE=xfs`, each cluster keeps its state and its stores on an XFS of its own.

use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use rustix::thread::UnshareFlags;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const VARIABLE: &str = "SSI_TEST_STORE";
/// The image is sparse. With less than 1 GiB free, a store would buffer no writes.
const DISK_BYTES: u64 = 64 << 30;

/// A mounted image without a name. Only the calling thread and what it starts from now on see the mount, so the kernel
/// removes it and its loop device even if the test is killed.
pub(crate) struct XfsDisk(TempDir);

impl XfsDisk {
    /// `None` unless the environment asks for XFS.
    pub(crate) fn if_wanted() -> Option<XfsDisk> {
        let store = std::env::var_os(VARIABLE)?;
        assert!(store == "xfs", "{VARIABLE} is {store:?}; set it to `xfs`, or not at all");
        let point = tempfile::Builder::new().prefix("xfs").tempdir().expect("a temporary directory");
        let image = tempfile::NamedTempFile::new().expect("a temporary file");
        image.as_file().set_len(DISK_BYTES).expect("a sparse image");
        enter_own_mount_namespace();
        let mut mount = Command::new("sh");
        let script = r#"/sbin/mkfs.xfs -q "$0" && mount -o loop "$0" "$1""#;
        mount.args(["-c", script]).args([image.path(), point.path()]);
        let ran = crate::run(mount);
        assert_eq!(ran.code, 0, "{VARIABLE}=xfs needs xfsprogs and loop devices: {}", ran.err);
        Some(XfsDisk(point))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for XfsDisk {
    fn drop(&mut self) {
        let _ = unmount(self.path(), UnmountFlags::DETACH);
    }
}

#[allow(unsafe_code)]
fn enter_own_mount_namespace() {
    // SAFETY: only unsharing the table of descriptors can break other threads, and this keeps it.
    let entered = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) };
    entered.unwrap_or_else(|error| panic!("{VARIABLE}=xfs needs root: {error}"));
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)
        .expect("the mounts stop propagating");
}
