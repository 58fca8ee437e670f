//! Keeps the node view (the node's namespaces) in step with its host and the cluster: IPC limits, the entries of /run, the
//! mounts in /etc, and the node's name.

use crate::config::StateDir;
use base::NodeId;
use membership::View;
use pm::init::view::{ETC_FILES, cover_etc_file};
use rustix::fs::CWD;
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use rustix::process::Pid;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(2);
/// A smaller /dev/shm is a container's default rather than a site's choice, and too small for MPI.
const SHM_BYTES_MIN: u64 = 1 << 30;

/// The settings below /proc/sys that a new IPC namespace resets.
const IPC_LIMITS: [&str; 10] = [
    "kernel/shmmax",
    "kernel/shmall",
    "kernel/shmmni",
    "kernel/msgmax",
    "kernel/msgmnb",
    "kernel/msgmni",
    "kernel/sem",
    "fs/mqueue/queues_max",
    "fs/mqueue/msg_max",
    "fs/mqueue/msgsize_max",
];

/// Sets the limits and the name at once, and keeps the rest current in the background.
pub fn start(state: &StateDir, node: NodeId, views: watch::Receiver<Arc<View>>) {
    let Ok(init) = crate::daemon::init_pid(state) else { return };
    let mut mirror = HostMirror { init, name: None, run: Vec::new() };
    if let Err(error) = mirror.copy_limits() {
        tracing::warn!("cannot give the view the host's IPC limits: {error}");
    }
    mirror.rename(name_of(node, &views.borrow()));
    service::task::spawn(maintain(mirror, node, views));
}

fn name_of(node: NodeId, view: &View) -> Option<String> {
    view.node(node).map(|row| row.name.clone())
}

async fn maintain(mut mirror: HostMirror, node: NodeId, mut views: watch::Receiver<Arc<View>>) {
    loop {
        let name = name_of(node, &views.borrow_and_update());
        let update = service::task::spawn_blocking(move || {
            mirror.rename(name);
            mirror.follow_run();
            mirror.cover_etc();
            mirror
        });
        let Ok(updated) = update.await else { return };
        mirror = updated;
        if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, views.changed()).await {
            return;
        }
    }
}

/// An entry of the host's /run, with its device and inode.
type RunEntry = (PathBuf, (u64, u64));

fn listing() -> Vec<RunEntry> {
    let paths = fs::read_dir("/run").into_iter().flatten().flatten().map(|entry| entry.path());
    let entry = |path: PathBuf| fs::symlink_metadata(&path).ok().map(|stat| (path, (stat.dev(), stat.ino())));
    paths.filter(|path| !path.ends_with("ssi")).filter_map(entry).collect()
}

/// The state last copied into the node view (the node's namespaces).
struct HostMirror {
    init: Pid,
    name: Option<String>,
    run: Vec<RunEntry>,
}

impl HostMirror {
    fn copy_limits(&self) -> io::Result<()> {
        let read = |name: &str| fs::read(Path::new("/proc/sys").join(name)).ok();
        let limits = IPC_LIMITS.map(|name| (name, read(name)));
        self.inside("ipc", || {
            let mut differing = limits.iter().filter(|(name, value)| *value != read(name));
            differing.try_for_each(|(name, value)| {
                fs::write(Path::new("/proc/sys").join(name), value.as_deref().unwrap_or_default())
            })
        })?;
        let shm = rustix::fs::statfs("/dev/shm")?;
        if shm.f_type != libc::TMPFS_MAGIC || shm.f_blocks * shm.f_bsize.unsigned_abs() < SHM_BYTES_MIN {
            return Ok(());
        }
        let size = format!("nr_blocks={}", shm.f_blocks);
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        self.inside("mnt", || Ok(rustix::mount::mount_remount("/dev/shm", flags, size.as_str())?))
    }

    fn rename(&mut self, name: Option<String>) {
        if let Some(new) = name.as_deref().filter(|_| name != self.name) {
            let rename = || Ok(rustix::system::sethostname(new.as_bytes())?);
            if let Err(error) = self.inside("uts", rename) {
                tracing::warn!("cannot set the view's host name to {new}: {error}");
            }
        }
        self.name = name;
    }

    fn follow_run(&mut self) {
        let mut run = listing();
        // In a shared root, the host's nscd would answer with the wrong accounts.
        run.retain(|(path, _)| !(path.ends_with("nscd") && self.has_shared_root()));
        for (path, identity) in run.iter().filter(|entry| !self.run.contains(entry)) {
            // Entries appear and vanish all the time, and an ordinary user cannot access some.
            if let Err(error) = self.bind_entry(path, *identity) {
                tracing::debug!("cannot show {} in the view: {error}", path.display());
            }
        }
        self.run = run;
    }

    fn has_shared_root(&self) -> bool {
        forwarder::NodeView(self.init).path(pm::init::view::root::NAME).exists()
    }

    /// Mounts the node's own files in /etc again where the view shows the host's. The kernel removes such a mount when the
    /// host replaces the file below it, as `sed -i` and configuration managers do.
    fn cover_etc(&self) {
        // The /etc of a shared root is not the host's, and has its own agent.
        if self.has_shared_root() {
            return;
        }
        let identity = |path: &Path| fs::metadata(path).ok().map(|stat| (stat.dev(), stat.ino()));
        for name in ETC_FILES {
            let path = PathBuf::from(format!("/etc/{name}"));
            let is_of_host = |seen: &Path, of_host| identity(seen) == Some(of_host);
            let from_outside = forwarder::NodeView(self.init).path(&path.to_string_lossy());
            let Some(of_host) = identity(&path).filter(|of_host| is_of_host(&from_outside, *of_host)) else {
                continue;
            };
            // Look again from inside, because a symbolic link leads out of the view when it is followed from here.
            let cover = || if is_of_host(&path, of_host) { cover_etc_file(name) } else { Ok(()) };
            if let Err(error) = self.inside("mnt", cover) {
                tracing::debug!("cannot mount the node's own {} in the view: {error}", path.display());
            }
        }
    }

    /// Runs `work` on a thread of its own in one namespace of the view.
    fn inside(&self, namespace: &str, work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
        let namespace = File::open(format!("/proc/{}/ns/{namespace}", self.init))?;
        let enter = || {
            crate::sys::unshare(libc::CLONE_FS)?;
            rustix::thread::move_into_link_name_space(namespace.as_fd(), None)?;
            work()
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, enter)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Binds the host's `path` at the same path in the node view, replacing an earlier bind mount.
    fn bind_entry(&self, path: &Path, identity: (u64, u64)) -> io::Result<()> {
        let seen = fs::symlink_metadata(format!("/proc/{}/root{}", self.init, path.display())).ok();
        if seen.as_ref().is_some_and(|stat| (stat.dev(), stat.ino()) == identity) {
            return Ok(());
        }
        let kind = fs::symlink_metadata(path)?.file_type();
        if kind.is_symlink() {
            let target = fs::read_link(path)?;
            return if seen.is_some() { Ok(()) } else { self.inside("mnt", || symlink(target, path)) };
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_RECURSIVE
            | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
        let tree = rustix::mount::open_tree(CWD, path, flags)?;
        self.inside("mnt", || {
            match (&seen, kind.is_dir()) {
                // This fails for an entry that was created inside the node view, which then stays.
                (Some(_), _) => rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?,
                (None, true) => fs::create_dir(path)?,
                (None, false) => drop(File::create_new(path)?),
            }
            rustix::mount::move_mount(&tree, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
            // As everywhere in the view, no mount made below it reaches the host.
            Ok(rustix::mount::mount_change(
                path,
                MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
            )?)
        })
    }
}
