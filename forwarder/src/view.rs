//! The mounts of the node view, as a daemon outside it reads and changes them.

use crate::sys;
use pm::init::startup::{PENDING, Stage};
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::Pid;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The node view of the `ssi-init` with this pid.
#[derive(Clone, Copy, Debug)]
pub struct NodeView(pub Pid);

/// A line of `mountinfo`.
#[derive(Debug)]
pub struct MountEntry {
    /// The mount point.
    pub point: PathBuf,
    /// The mounted directory's path in its filesystem, as the kernel spells it.
    pub root: String,
    /// The filesystem's type.
    pub kind: String,
    /// `MAJOR:MINOR`.
    pub device: String,
}

impl NodeView {
    /// Runs `work` on a thread of its own, in the view's mount namespace.
    ///
    /// # Errors
    /// That of `work`, or the view is gone.
    pub async fn enter<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let namespace = File::open(format!("/proc/{}/ns/mnt", self.0))?;
        let enter = move || {
            sys::unshare_directories()?;
            rustix::thread::move_into_link_name_space(namespace.as_fd(), None)?;
            work()
        };
        let (sender, result) = tokio::sync::oneshot::channel();
        std::thread::Builder::new().spawn(move || _ = sender.send(enter()))?;
        result.await.map_err(io::Error::other)?
    }

    /// As [`NodeView::enter`], but in a copy of the namespace whose root directory is writable.
    ///
    /// # Errors
    /// That of `work`, or the view is gone.
    pub async fn edit<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.enter(move || {
            sys::unshare_mounts()?;
            rustix::mount::mount_remount("/", MountFlags::BIND, c"")?;
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
            work()
        })
        .await
    }

    /// The daemon's path to an absolute path of the view that has no symbolic links.
    pub fn path(self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.0).into()
    }

    /// How far the view's start has got.
    pub fn stage(self) -> Stage {
        Stage::read(&self.path(PENDING))
    }

    /// All mounts, in the kernel's order.
    ///
    /// # Errors
    /// The view is gone.
    pub fn mounts(self) -> io::Result<Vec<MountEntry>> {
        let parse = |line: &str| {
            let mut fields = line.split(' ');
            let (device, root, point) = (fields.nth(2)?.into(), fields.next()?.into(), fields.next()?);
            let kind = fields.skip_while(|field| *field != "-").nth(1)?.into();
            Some(MountEntry {
                point: point.replace(r"\040", " ").replace(r"\134", r"\").into(),
                root,
                kind,
                device,
            })
        };
        let text = fs::read(format!("/proc/{}/mountinfo", self.0))?;
        Ok(String::from_utf8_lossy(&text).lines().filter_map(parse).collect())
    }

    /// Detaches the topmost mount at `path`, even if it is in use.
    ///
    /// # Errors
    /// As umount(2).
    pub async fn unmount(self, path: &Path) -> io::Result<()> {
        let path = path.to_owned();
        self.enter(move || Ok(rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?))
            .await
    }

    /// Mounts a [cover](pm::cover) on a directory.
    ///
    /// # Errors
    /// The mount has failed, or the view is gone.
    #[doc(hidden)]
    pub async fn cover(self, path: PathBuf, source: &'static str) -> io::Result<()> {
        self.enter(move || crate::cover::mount(&path, source)).await
    }

    /// The FUSE device and the root of a mount that is attached nowhere. `kind` is the root's file type.
    pub(crate) async fn mount_detached(
        self,
        source: &'static str,
        kind: u32,
        is_noexec: bool,
    ) -> io::Result<(OwnedFd, OwnedFd)> {
        use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags};
        self.enter(move || {
            let device = File::options().read(true).write(true).open("/dev/fuse")?;
            let context = mount::fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
            for (key, value) in [
                ("source", source.to_owned()),
                ("subtype", crate::MOUNT_TYPE.replace("fuse.", "")),
                ("fd", device.as_raw_fd().to_string()),
                ("rootmode", format!("{kind:o}")),
                ("user_id", rustix::process::geteuid().as_raw().to_string()),
                ("group_id", rustix::process::getegid().as_raw().to_string()),
                ("max_read", crate::mount::IO_BYTES_MAX.to_string()),
            ] {
                mount::fsconfig_set_string(&context, key, value)?;
            }
            mount::fsconfig_set_flag(&context, "allow_other")?;
            mount::fsconfig_set_flag(&context, "default_permissions")?;
            mount::fsconfig_create(&context)?;
            let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
            attributes.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, is_noexec);
            Ok((device.into(), mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?))
        })
        .await
    }

    pub(crate) async fn mount_fuse(self, path: &Path, source: &str) -> io::Result<OwnedFd> {
        let (path, source) = (path.to_owned(), source.to_owned());
        let options = fuse::MountOptions {
            allow_other: true,
            default_permissions: true,
            nosuid: true,
            nodev: true,
            max_read: Some(crate::mount::IO_BYTES_MAX),
            ..Default::default()
        };
        self.enter(move || {
            fuse::mount_as(crate::MOUNT_TYPE, &path, &source, options).map_err(io::Error::other)
        })
        .await
    }
}
