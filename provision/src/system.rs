//! Programs, files and mount namespaces.
#![allow(unsafe_code)]

use crate::error::{Error, at, step};
use rustix::fs::CWD;
use rustix::mount::{self, MountPropagationFlags, MoveMountFlags, OpenTreeFlags};
use rustix::thread::UnshareFlags;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

pub const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub fn require_root() -> Result<(), Error> {
    if rustix::process::geteuid().is_root() { Ok(()) } else { Err(Error::NotRoot) }
}

/// Finds a program in PATH or in the system's directories.
pub fn program(name: &str) -> Result<PathBuf, Error> {
    let own = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&own).chain(std::env::split_paths(SEARCH_PATH));
    let found = directories.map(|each| each.join(name)).find(|path| path.is_absolute() && path.is_file());
    found.ok_or_else(|| Error::NotInstalled(name.into()))
}

/// Runs a program, which prints its own errors.
pub fn run(command: &mut Command) -> Result<(), Error> {
    let path = PathBuf::from(command.get_program());
    match command.status().map_err(at(&path))? {
        status if status.success() => Ok(()),
        status => Err(Error::Program(path.file_name().unwrap_or_default().to_string_lossy().into(), status)),
    }
}

/// Runs `prepare` in the child before it executes the program. `prepare` must take no lock other than the allocator's.
pub fn before_exec(command: &mut Command, prepare: impl FnMut() -> io::Result<()> + Send + Sync + 'static) {
    // SAFETY: the C library's fork(3) leaves its allocator usable in the child, and the callers' closures only allocate and make system calls.
    unsafe { command.pre_exec(prepare) };
}

/// Makes the program end when the calling thread does.
pub fn tie(command: &mut Command) -> &mut Command {
    before_exec(command, || {
        Ok(rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?)
    });
    command
}

/// Replaces a file atomically and durably.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    let replace = || {
        let directory = std::path::absolute(path)?.with_file_name("");
        let parent = File::open(&directory)?;
        let mut draft = tempfile::NamedTempFile::new_in(&directory)?;
        draft.write_all(bytes)?;
        draft.as_file().set_permissions(Permissions::from_mode(mode))?;
        draft.as_file().sync_all()?;
        draft.persist(path)?;
        parent.sync_all()
    };
    replace().map_err(at(path))
}

/// Creates a directory if it is missing. One that another user owns, or that allows more than `mode`, is refused.
pub fn own_directory(path: &Path, mode: u32) -> Result<(), Error> {
    match DirBuilder::new().mode(mode).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        made => {
            made.and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode))).map_err(at(path))?
        }
    }
    let found = fs::symlink_metadata(path).map_err(at(path))?;
    match found.is_dir()
        && found.uid() == rustix::process::geteuid().as_raw()
        && found.mode() & 0o777 & !mode == 0
    {
        true => Ok(()),
        false => Err(Error::NotOurs(path.into(), mode)),
    }
}

pub fn remove_all(path: &Path) -> Result<(), Error> {
    let is_directory = path.symlink_metadata().is_ok_and(|found| found.is_dir());
    match if is_directory { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(at(path)),
    }
}

pub fn entries(directory: &Path) -> Result<Vec<fs::DirEntry>, Error> {
    fs::read_dir(directory).and_then(Iterator::collect).map_err(at(directory))
}

fn unshare(flags: UnshareFlags) -> io::Result<()> {
    // SAFETY: only unsharing the descriptor table could invalidate what other threads own, and no caller asks for that.
    Ok(unsafe { rustix::thread::unshare_unsafe(flags) }?)
}

/// Gives the calling thread a mount namespace from which no mount propagates.
pub fn unshare_mounts() -> io::Result<()> {
    unshare(UnshareFlags::NEWNS)?;
    Ok(mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

/// Runs `work` on a thread of its own in the node view's mount namespace.
pub fn in_view<T: Send>(
    view: forwarder::NodeView,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let namespace = File::open(format!("/proc/{}/ns/mnt", view.0))?;
    let enter = || {
        unshare(UnshareFlags::FS)?;
        rustix::thread::move_into_link_name_space(namespace.as_fd(), None)?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(enter).join().expect("system calls do not panic"))
}

/// A bind mount that is not attached yet, and so can go to another namespace.
pub struct DetachedMount(OwnedFd);

impl DetachedMount {
    const FLAGS: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);

    pub fn of(path: &Path) -> io::Result<DetachedMount> {
        Ok(DetachedMount(mount::open_tree(CWD, path, Self::FLAGS)?))
    }

    /// With the mounts below `path`.
    pub fn recursive(path: &Path) -> io::Result<DetachedMount> {
        Ok(DetachedMount(mount::open_tree(CWD, path, Self::FLAGS | OpenTreeFlags::AT_RECURSIVE)?))
    }

    pub fn attach(self, path: &Path) -> io::Result<()> {
        Ok(mount::move_mount(self.0, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
    }
}

pub fn bind_read_only(source: &Path, target: &Path) -> io::Result<()> {
    use mount::MountFlags as Flags;
    mount::mount_bind(source, target)?;
    // A user namespace may add the last three flags but not clear them.
    Ok(mount::mount_remount(
        target,
        Flags::BIND | Flags::RDONLY | Flags::NOSUID | Flags::NODEV | Flags::NOEXEC,
        "",
    )?)
}

/// Shows the view's mount at `path` at `target` in the caller's namespace: writable, private, and with set-user-id in effect.
pub fn borrow_mount(view: forwarder::NodeView, path: &Path, target: &Path) -> Result<(), Error> {
    let borrow = || {
        fs::create_dir(target)?;
        in_view(view, || DetachedMount::of(path))?.attach(target)?;
        mount::mount_change(target, MountPropagationFlags::PRIVATE)?;
        io::Result::Ok(mount::mount_remount(target, mount::MountFlags::BIND | mount::MountFlags::NODEV, "")?)
    };
    borrow().map_err(step("reach the mounts of the node view"))
}

/// Polls a condition; false if it does not hold within `timeout`.
pub fn wait_until(timeout: std::time::Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = std::time::Instant::now();
    while !condition() {
        if start.elapsed() > timeout {
            return false;
        }
        std::thread::park_timeout(std::time::Duration::from_millis(20));
    }
    true
}

/// Lets ^C end only the running child, so that this process can clean up. Returns whether it was pressed.
pub fn catch_interrupt() -> Result<Arc<AtomicBool>, Error> {
    let is_pressed = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(libc::SIGINT, is_pressed.clone())
        .map_err(step("catch ^C"))
        .map(|_| is_pressed)
}
