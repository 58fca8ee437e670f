//! What a mount needs to know about the processes that use it.

use crate::model::Attr;
use base::Pid;
use fuse::{CallReader, ThreadCall, ThreadStatus};
use futures_util::future::BoxFuture;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, StatxTimestamp, statx};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::pin::Pin;

/// Access to the processes of the pid namespace in which the filesystem was mounted.
pub trait ProcessAccess: Send + Sync {
    /// The path of a procfs of the mount's pid namespace.
    fn procfs(&self) -> PathBuf;

    /// Where this daemon finds the mount.
    fn mount_point(&self) -> Option<PathBuf> {
        None
    }

    /// What carries sockets and FIFOs between nodes. Without it they are node-local.
    #[doc(hidden)]
    fn relays(&self) -> Option<&dyn Relays> {
        None
    }

    /// Makes the pid of a process on another node exist there for a few seconds, because the kernel reports no other pid
    /// in `F_GETLK`. False if that failed.
    fn make_visible(&self, pid: Pid) -> Pin<Box<dyn Future<Output = bool> + Send + '_>>;
}

/// For a setup in which all nodes share this process's pid namespace.
pub(super) struct SameNamespace;

impl ProcessAccess for SameNamespace {
    fn procfs(&self) -> PathBuf {
        "/proc".into()
    }

    fn make_visible(&self, _: Pid) -> Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        Box::pin(async { true })
    }
}

/// Whether a fatal signal is waiting for this thread's system call to end; `None` if the thread cannot be seen.
pub(super) fn is_dying(processes: &dyn ProcessAccess, thread: u32) -> Option<bool> {
    let status = ThreadStatus::read(&processes.procfs(), thread);
    status.exists().then(|| status.has_fatal_signal())
}

/// Whether the thread has begun to exit.
pub(super) fn is_exiting(processes: &dyn ProcessAccess, thread: u32) -> bool {
    Stat::from_file(processes.procfs().join(format!("{thread}/stat")))
        .is_ok_and(|stat| stat.flags & libc::PF_EXITING.cast_unsigned() != 0)
}

/// False if the thread is known to be in a system call other than a rename.
pub(super) async fn may_be_renaming(processes: &dyn ProcessAccess, thread: u32) -> bool {
    #[cfg(target_arch = "x86_64")]
    // 38, 302 and 353 are rename, renameat and renameat2 of 32-bit programs.
    const RENAMES: [libc::c_long; 6] =
        [libc::SYS_rename, libc::SYS_renameat, libc::SYS_renameat2, 38, 302, 353];
    #[cfg(not(target_arch = "x86_64"))]
    // System call 38 is renameat.
    const RENAMES: [libc::c_long; 2] = [libc::SYS_renameat2, 38];
    match system_call(processes, thread).await {
        ThreadCall::Known { number, .. } => RENAMES.contains(&number),
        ThreadCall::Outside | ThreadCall::Running | ThreadCall::Gone | ThreadCall::Unknown => true,
    }
}

/// The system call in which the thread waits for our reply.
pub(super) async fn system_call(processes: &dyn ProcessAccess, thread: u32) -> ThreadCall {
    let mut reader = CallReader::new(&processes.procfs(), thread);
    loop {
        match reader.poll() {
            Some(call) => return call,
            None => tokio::time::sleep(CallReader::RETRY_DELAY).await,
        }
    }
}

/// Whether the thread is known to have this supplementary group.
pub(super) fn has_group(processes: &dyn ProcessAccess, thread: u32, gid: u32) -> bool {
    ThreadStatus::read(&processes.procfs(), thread).groups().any(|group| group == gid)
}

/// A link to an inode that the thread has open, or as its working directory, and the kernel's cached attributes.
/// Blocks, but sends no request to the mount.
pub(super) fn held_inode(processes: &dyn ProcessAccess, thread: u32, ino: u64) -> Option<(PathBuf, Statx)> {
    find_inode(processes, Some(thread), ino, Holding::Any)
}

/// Which links to an inode are wanted.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Holding {
    Any,
    /// Such a descriptor is not on a read-only mount.
    ForWriting,
}

/// As [`held_inode`]. For a thread outside the mount's pid namespace, any process that the daemon sees may hold it.
pub(super) fn find_inode(
    processes: &dyn ProcessAccess,
    thread: Option<u32>,
    ino: u64,
    how: Holding,
) -> Option<(PathBuf, Statx)> {
    let root = cached(&processes.mount_point()?)?;
    if let Some(thread) = thread {
        return held_by(&processes.procfs().join(thread.to_string()), &root, ino, how);
    }
    let pid = |entry: std::fs::DirEntry| entry.file_name().to_str()?.parse::<u32>().ok();
    let pids = Vec::from_iter(std::fs::read_dir("/proc").ok()?.flatten().filter_map(pid));
    // Recent processes are the likeliest. The daemon's own descriptors would be closed before they are used.
    let mut others = pids.into_iter().rev().filter(|pid| *pid != std::process::id());
    others.find_map(|pid| held_by(Path::new(&format!("/proc/{pid}")), &root, ino, how))
}

/// Opens such a link with `O_PATH`, unless it leads to another file by now. Sends no request to the mount.
pub(super) fn pin(link: &Path, found: &Statx) -> Option<OwnedFd> {
    let file = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let stat = statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    is_inode(&stat, found, found.stx_ino).then_some(file)
}

fn cached(path: &Path) -> Option<Statx> {
    statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS).ok()
}

/// Whether `stat` is of the inode `ino` in the filesystem of `other`.
fn is_inode(stat: &Statx, other: &Statx, ino: u64) -> bool {
    (stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino) == (other.stx_dev_major, other.stx_dev_minor, ino)
}

fn held_by(task: &Path, root: &Statx, ino: u64, how: Holding) -> Option<(PathBuf, Statx)> {
    let descriptors = std::fs::read_dir(task.join("fd")).ok()?.flatten().map(|entry| entry.path());
    let mut held =
        descriptors.chain([task.join("cwd")]).filter_map(|path| cached(&path).map(|stat| (path, stat)));
    // The mode of a descriptor's link shows how it was opened.
    let may_write = |link: &Path| link.symlink_metadata().is_ok_and(|link| !link.permissions().readonly());
    held.find(|(link, stat)| is_inode(stat, root, ino) && (how == Holding::Any || may_write(link)))
}

/// The attributes of a [`held_inode`].
pub(super) fn held_attributes(processes: &dyn ProcessAccess, thread: u32, ino: u64) -> Option<Attr> {
    let (_, stat) = held_inode(processes, thread, ino)?;
    let nanos =
        |time: StatxTimestamp| time.tv_sec.saturating_mul(super::NANOS).saturating_add(time.tv_nsec.into());
    Some(Attr {
        ino,
        mode: stat.stx_mode.into(),
        uid: stat.stx_uid,
        gid: stat.stx_gid,
        rdev: rustix::fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor) as u32,
        size: stat.stx_size,
        atime: nanos(stat.stx_atime),
        mtime: nanos(stat.stx_mtime),
        ..Attr::default()
    })
}

/// Carries sockets and FIFOs to their hosts.
pub trait Relays: Send + Sync {
    /// Returns when a relay is bound to the socket's inode on this node, or none is because its server is gone.
    fn relay_socket(&self, socket: &Attr) -> BoxFuture<'_, Result<(), Errno>>;

    /// A path in the node view that opens the FIFO on its host.
    fn fifo_path(&self, fifo: &Attr) -> BoxFuture<'_, Result<Vec<u8>, Errno>>;

    /// Has a thread open that path when its present open fails with [`super::ipc::REDIRECTED`].
    fn redirect_open(&self, fifo: &Attr, thread: u32) -> BoxFuture<'_, Result<(), Errno>>;
}
