//! A served tree, and the dispatch of its operations.

use super::files::{FileId, OpenFile};
use super::inodes::{Inode, Inodes, reopen};
use super::lent::{self, Terms};
use super::orphans::Orphans;
use super::{attributes, devices};
use crate::wire::{Credentials, FileState, HeldLock, Reply, Request, RunId};
use bytes::Bytes;
use fuse::Operation;
use parking_lot::Mutex;
use rustix::fs::{FileType, OFlags, ResolveFlags};
use rustix::io::{Errno, Result};
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::{Notify, Semaphore};

/// For each tree, so that a disk that hangs leaves threads for the others.
const THREADS_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TreeKind {
    Fixed,
    /// Another node may take over at any time, so every change is durable before its reply.
    Movable,
    Devices,
}

pub struct Job {
    pub request: Request,
    pub operation: Operation,
    pub message: Bytes,
}

impl Job {
    pub fn client(&self) -> RunId {
        RunId(self.request.client_run)
    }

    pub fn mount(&self) -> super::mappings::MountId {
        (self.client(), self.request.mount)
    }

    pub fn caller(&self) -> Result<&Credentials> {
        self.request.credentials.as_ref().ok_or(Errno::PROTO)
    }
}

pub struct Tree {
    pub kind: TreeKind,
    pub files: Mutex<HashMap<FileId, Arc<OpenFile>>>,
    pub inodes: Inodes,
    pub orphans: Option<Orphans>,
    pub loan: Option<Arc<Terms>>,
    /// The mounts in which a shared mapping has missed a write or lost a store.
    pub failed_mounts: Mutex<HashSet<super::mappings::MountId>>,
    /// Notified when a lock may have become free.
    pub unlocked: Notify,
    pub threads: Arc<Semaphore>,
    /// The filesystem gives a cached inode's attributes without a lock that is held during I/O.
    has_quick_stat: bool,
    sweeping: Mutex<()>,
    /// Each client's entry is shared with its changes that are running.
    changing: Mutex<HashMap<RunId, Arc<()>>>,
    _mounts: [OwnedFd; 2],
}

impl Tree {
    pub fn new(root: OwnedFd, mount: OwnedFd, kind: TreeKind) -> io::Result<Tree> {
        let inodes = Inodes::new(&root, kind != TreeKind::Devices)?;
        if kind == TreeKind::Movable && !inodes.has_kernel_handles {
            return Err(io::Error::other("failover needs root, and a filesystem with file handles"));
        }
        let orphans = (kind == TreeKind::Movable).then(|| Orphans::open(&mount)).transpose()?;
        let (files, unlocked, sweeping, changing) = Default::default();
        let is_known =
            [libc::EXT4_SUPER_MAGIC, libc::TMPFS_MAGIC].contains(&rustix::fs::fstatfs(&root)?.f_type);
        let has_quick_stat = is_known && kind == TreeKind::Fixed;
        let threads = Arc::new(Semaphore::new(THREADS_MAX));
        Ok(Tree {
            kind,
            threads,
            has_quick_stat,
            files,
            inodes,
            orphans,
            loan: None,
            failed_mounts: Mutex::default(),
            unlocked,
            sweeping,
            changing,
            _mounts: [root, mount],
        })
    }

    /// Opens and locks what the clients had at the previous owner. A file for which that fails gives EIO from now on.
    pub fn restore(&self, files: Vec<(RunId, FileState)>) {
        for (client, FileState { file, inode, flags, credentials, locks, has_pages }) in files {
            let id = FileId(client, file);
            let restore = || {
                let inode = self.inodes.get(&inode)?;
                let fd = reopen(&inode.fd, super::files::open_flags(flags) - OFlags::TRUNC)?;
                self.register(id, (client, 0), inode.clone(), fd, credentials);
                inode.usage.lock().files.insert(id, has_pages);
                locks.into_iter().try_for_each(|lock| self.file(id)?.set_lock(client, lock))
            };
            if let Err(errno) = restore() {
                tracing::warn!("cannot restore an open file: {errno}");
                self.close(id);
            }
        }
        self.orphans.iter().for_each(|orphans| orphans.adopt(&self.inodes));
    }

    pub fn clients(&self) -> HashSet<RunId> {
        self.files.lock().keys().map(|id| id.0).collect()
    }

    /// While the result lives, the client keeps its files even if it ends. Otherwise its last change could overwrite
    /// that of the next holder of its locks.
    pub fn begin_change(&self, client: RunId) -> Arc<()> {
        self.changing.lock().entry(client).or_default().clone()
    }

    pub fn sweep(&self, ended: &[RunId]) {
        let Some(_alone) = self.sweeping.try_lock() else { return };
        self.changing.lock().retain(|_, changes| Arc::strong_count(changes) > 1);
        let ended =
            Vec::from_iter(ended.iter().copied().filter(|run| !self.changing.lock().contains_key(run)));
        let left: Vec<_> = self.files.lock().keys().filter(|id| ended.contains(&id.0)).copied().collect();
        left.into_iter().for_each(|id| self.close(id));
        self.orphans.iter().for_each(|orphans| orphans.sweep(super::inodes::grace()));
        self.inodes.sweep();
    }

    /// Makes the changes of an inode durable, if the tree can move.
    pub fn commit(&self, inode: &Inode) -> Result<()> {
        match inode.kind {
            _ if self.kind != TreeKind::Movable => Ok(()),
            FileType::RegularFile | FileType::Directory => {
                rustix::fs::fsync(reopen(&inode.fd, OFlags::RDONLY)?)
            }
            _ => rustix::fs::syncfs(&self.inodes.root.fd),
        }
    }

    /// Answers the commonest requests from the kernel's caches, without waiting for the disk or for a thread.
    pub fn execute_cached(&self, job: &Job) -> Option<Result<Reply>> {
        if !self.has_quick_stat || self.inodes.needs_trimming() {
            return None;
        }
        let inode = self.inodes.cached(&job.request.inode)?;
        // Reading extended attributes may need the disk, unless there were none a moment ago.
        let plain = |inode: Arc<Inode>| inode.had_no_xattrs.load(Relaxed).then_some(inode);
        match job.operation {
            Operation::GetAttr { .. } => {
                let reply = self.describe(&*plain(inode.clone())?);
                super::coherence::uncached_size(job, &inode).is_none().then_some(reply)
            }
            Operation::GetXattr { ref name, size } if name != crate::SYNC_ATTRIBUTE => {
                Some(attributes::get_xattr(&*plain(inode)?, name, size))
            }
            Operation::Lookup { ref name } => match self.look_up_with(&inode, name, ResolveFlags::CACHED) {
                Err(Errno::NOENT) => Some(Err(Errno::NOENT)),
                found => Some(self.describe(&*plain(found.ok()?)?)),
            },
            _ => None,
        }
    }

    pub fn execute(&self, job: &Job) -> Result<Reply> {
        if self.inodes.needs_trimming() {
            self.inodes.trim();
        }
        let inode = || self.inodes.get(&job.request.inode);
        let file = |fh| self.file(FileId(job.client(), fh));
        match job.operation {
            _ if self.loan.is_some() && lent::is_mount_point(&job.request.inode) => {
                return lent::on_mount_point(job);
            }
            Operation::Lookup { ref name } => {
                return match self.look_up(&*inode()?, name) {
                    Err(Errno::XDEV) if self.loan.is_some() => {
                        Ok(lent::mount_point(&job.request.inode, name))
                    }
                    found => self.describe(&*found?),
                };
            }
            Operation::GetAttr { .. } => return self.describe(&*inode()?),
            Operation::ReadLink => {
                return Ok(Reply::with(rustix::fs::readlinkat(&inode()?.fd, c"", [])?.as_bytes()));
            }
            Operation::StatFs => return attributes::statfs(&self.inodes.root),
            Operation::GetXattr { ref name, size: 0 } if name == crate::SYNC_ATTRIBUTE => {
                return self.sync_filesystem(job.client(), &*inode()?);
            }
            Operation::GetXattr { ref name, size } => return attributes::get_xattr(&*inode()?, name, size),
            Operation::ListXattr { size } => return attributes::list_xattrs(&*inode()?, job.caller()?, size),
            Operation::Open { flags } | Operation::OpenDir { flags } => {
                return self.open(job, inode()?, flags);
            }
            Operation::Read { fh, offset, size, flags, lock_owner } => {
                if lock_owner.is_none() {
                    file(fh)?.note_page_read(job.client());
                }
                return file(fh)?.read(offset, size, flags, lock_owner.is_none());
            }
            Operation::Write { fh, offset, ref data, flags, .. } => {
                let file = file(fh)?;
                let written = file.write(job, offset, data, flags)?;
                if self.kind == TreeKind::Movable {
                    rustix::fs::fsync(&file.fd)?;
                }
                return Ok(written);
            }
            Operation::ReadDir { fh, offset, size } => return self.list(&*file(fh)?, offset, size),
            Operation::Lseek { fh, offset, whence } => return file(fh)?.seek(offset, whence),
            Operation::GetLock { fh, owner, lock, flock } => {
                return file(fh)?.test_lock(job.client(), HeldLock::new(fh, owner, lock, flock));
            }
            Operation::Poll { fh, events, .. } => {
                return devices::poll(&*file(fh)?, events, job.request.waits);
            }
            Operation::Ioctl { fh, command: pm::loans::SEEK_IOCTL, ref input, .. } => {
                return Ok(Reply::with(&file(fh)?.shared_offset.as_ref().ok_or(Errno::NOTTY)?.seek(input)?));
            }
            Operation::Ioctl { fh, command, argument, .. } => {
                return devices::ioctl(&*file(fh)?, job, command, argument);
            }
            Operation::Fsync { fh, datasync: true } => rustix::fs::fdatasync(&file(fh)?.fd)?,
            Operation::Fsync { fh, .. } | Operation::FsyncDir { fh, .. } => rustix::fs::fsync(&file(fh)?.fd)?,
            Operation::Fallocate { fh, offset, length, mode } => {
                let (file, mode) = (file(fh)?, rustix::fs::FallocateFlags::from_bits_retain(mode));
                job.caller()?.apply(|| rustix::fs::fallocate(&file.fd, mode, offset, length))?;
                self.commit(&file.inode)?;
            }
            Operation::SetLock { fh, owner, lock, flock, .. } => {
                file(fh)?.set_lock(job.client(), HeldLock::new(fh, owner, lock, flock))?;
                if lock.kind.cast_signed() != libc::F_WRLCK {
                    self.unlocked.notify_waiters();
                }
            }
            Operation::Flush { lock_owner, .. } => {
                inode()?.locks.lock().drop_owner(job.client(), lock_owner);
                self.unlocked.notify_waiters();
            }
            Operation::Release { fh, .. } | Operation::ReleaseDir { fh, .. } => {
                self.close(FileId(job.client(), fh))
            }
            Operation::SetAttr(ref change) => return self.set_attributes(job, &*inode()?, change),
            _ if self.kind == TreeKind::Devices => return Err(Errno::PERM),
            Operation::SetXattr { ref name, ref value, flags } => {
                let (inode, flags) = (inode()?, rustix::fs::XattrFlags::from_bits_retain(flags));
                job.caller()?.apply(|| rustix::fs::setxattr(inode.path(), name, value, flags))?;
                self.commit(&inode)?;
            }
            Operation::RemoveXattr { ref name } => {
                let inode = inode()?;
                job.caller()?.apply(|| rustix::fs::removexattr(inode.path(), name))?;
                self.commit(&inode)?;
            }
            _ => return self.change_directory(job, &*inode()?),
        }
        Ok(Reply::default())
    }
}
