//! File locks. They are the owner's kernel's, so they also exclude the programs on its host.

use super::files::{FileId, OpenFile};
use super::inodes::reopen;
use crate::sys;
use crate::wire::{HeldLock, Reply, RunId};
use fuse::abi;
use rustix::fs::{self, FileType, FlockOperation, OFlags};
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::os::fd::OwnedFd;
use zerocopy::IntoBytes;

const END_OF_FILE: u64 = i64::MAX as u64;

/// One open file description for each owner of byte-range locks on an inode, with the file through which it last locked.
#[derive(Default)]
pub struct LockOwners(HashMap<(RunId, u64), (OwnedFd, FileId)>);

impl LockOwners {
    pub fn descriptions(&self, client: RunId) -> impl Iterator<Item = &OwnedFd> {
        self.0.iter().filter(move |(owner, _)| owner.0 == client).map(|(_, held)| &held.0)
    }

    pub fn drop_owner(&mut self, client: RunId, owner: u64) {
        self.0.remove(&(client, owner));
    }

    /// Ends open file description locks, for which the kernel sends no unlock, and those of a lost client.
    pub fn drop_file(&mut self, file: FileId) {
        self.0.retain(|_, (_, used)| *used != file);
    }
}

fn range(lock: HeldLock) -> libc::flock {
    let length = if lock.end >= END_OF_FILE { 0 } else { (lock.end + 1).saturating_sub(lock.start) };
    let (l_start, l_len) = (lock.start.cast_signed(), length.cast_signed());
    libc::flock { l_type: lock.kind as i16, l_whence: libc::SEEK_SET as i16, l_start, l_len, l_pid: 0 }
}

impl OpenFile {
    /// EAGAIN if another lock conflicts.
    pub fn set_lock(&self, client: RunId, lock: HeldLock) -> Result<()> {
        if lock.is_flock {
            let operation = match lock.kind {
                libc::F_RDLCK => FlockOperation::NonBlockingLockShared,
                libc::F_WRLCK => FlockOperation::NonBlockingLockExclusive,
                _ => FlockOperation::Unlock,
            };
            return fs::flock(&self.fd, operation);
        }
        let (mut owners, file) = (self.inode.locks.lock(), FileId(client, lock.file));
        let (description, used) = match owners.0.entry((client, lock.owner)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if lock.kind == libc::F_UNLCK => return Ok(()),
            Entry::Vacant(new) => new.insert((self.new_description()?, file)),
        };
        *used = file;
        sys::range_lock(description, range(lock), false).map(drop)
    }

    /// For locks of both kinds, if possible. The client's kernel has checked that the caller's descriptor permits the lock.
    fn new_description(&self) -> Result<OwnedFd> {
        let same = || {
            reopen(
                &self.fd,
                fs::fcntl_getfl(&self.fd)? & (OFlags::ACCMODE | OFlags::APPEND) | OFlags::NONBLOCK,
            )
        };
        let both = (self.inode.kind == FileType::RegularFile).then(|| reopen(&self.fd, OFlags::RDWR).ok());
        both.flatten().map_or_else(same, Ok).map_err(|_| Errno::NOLCK)
    }

    pub fn test_lock(&self, client: RunId, lock: HeldLock) -> Result<Reply> {
        let owners = self.inode.locks.lock();
        let description = owners.0.get(&(client, lock.owner)).map_or(&self.fd, |(own, _)| own);
        let found = sys::range_lock(description, range(lock), true)?;
        let start = found.l_start.cast_unsigned();
        let end = if found.l_len == 0 { END_OF_FILE } else { start + found.l_len.cast_unsigned() - 1 };
        Ok(Reply::with(abi::FileLock { start, end, kind: found.l_type as u32, pid: 0 }.as_bytes()))
    }
}
