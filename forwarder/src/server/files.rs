//! Open files and their data.

use super::devices;
use super::inodes::{Inode, reopen};
use super::mappings::MountId;
use super::shared_offset::SharedOffset;
use super::tree::{Job, Tree, TreeKind};
use crate::mount::IO_BYTES_MAX;
use crate::wire::{Credentials, Reply, RunId};
use fuse::abi;
use parking_lot::Mutex;
use pm::loans::FileUse;
use rustix::buffer::spare_capacity;
use rustix::fs::{self, FileType, OFlags, SeekFrom};
use rustix::io::{self, Errno, Result};
use rustix::thread::CapabilitySet;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use zerocopy::{FromBytes, IntoBytes};

/// In the flags of an OPEN for execve(2). No program can pass it.
const FMODE_EXEC: u32 = 0x20;
/// The flags that fcntl(2) can change, and that each READ and WRITE repeats.
const CHANGEABLE: OFlags = OFlags::APPEND.union(OFlags::NONBLOCK).union(OFlags::NOATIME);

/// A client, and its number for the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileId(pub RunId, pub u64);

pub struct OpenFile {
    pub fd: OwnedFd,
    pub inode: Arc<Inode>,
    pub mount: MountId,
    /// The error of an earlier syncfs(2), which may have been reported to another caller than this file's.
    pub sync_failure: Mutex<Option<Errno>>,
    opener: Credentials,
    flags: AtomicU32,
    /// For a disk that was opened with `O_TRUNC`: the end of what has been written since.
    overwritten: Mutex<Option<u64>>,
    pub shared_offset: Option<Arc<SharedOffset>>,
}

/// The flags that are passed on. They have the same values on x86-64 and aarch64.
pub fn open_flags(flags: u32) -> OFlags {
    OFlags::from_bits_retain(flags) & (OFlags::ACCMODE | OFlags::TRUNC | OFlags::SYNC | CHANGEABLE)
}

impl Tree {
    /// EIO if the file was opened at an owner that has been lost.
    pub fn file(&self, id: FileId) -> Result<Arc<OpenFile>> {
        self.files.lock().get(&id).cloned().ok_or(Errno::IO)
    }

    pub fn register(&self, id: FileId, mount: MountId, inode: Arc<Inode>, fd: OwnedFd, opener: Credentials) {
        inode.usage.lock().files.insert(id, false);
        let flags = AtomicU32::new(u32::MAX);
        let shared_offset = self.loan.as_ref().and_then(|terms| terms.take_offset());
        self.files.lock().insert(
            id,
            Arc::new(OpenFile {
                fd,
                inode,
                mount,
                opener,
                flags,
                overwritten: Mutex::default(),
                sync_failure: Mutex::default(),
                shared_offset,
            }),
        );
    }

    pub fn open(&self, job: &Job, inode: Arc<Inode>, raw_flags: u32) -> Result<Reply> {
        let (caller, flags) = (job.caller()?, open_flags(raw_flags));
        let open = || caller.apply(|| reopen(&inode.fd, flags));
        let fd = match inode.kind {
            FileType::Directory => open()?,
            _ if self.kind == TreeKind::Devices => {
                devices::check_open(&inode, flags).and_then(|()| open())?
            }
            // The client's kernel has checked the permission to execute, which needs none to read.
            FileType::RegularFile if raw_flags & FMODE_EXEC != 0 => reopen(&inode.fd, OFlags::RDONLY)?,
            FileType::RegularFile if flags.contains(OFlags::TRUNC) => {
                let _alone = inode.contents.write();
                open().and_then(|fd| self.commit(&inode).map(|()| fd))?
            }
            FileType::RegularFile => open()?,
            _ => return Err(Errno::ACCESS),
        };
        let id = FileId(job.client(), job.request.file);
        let (fd, opener) = match &self.loan {
            Some(terms) => terms.adapt(fd, caller, inode.handle.is_empty())?,
            None => (fd, caller.clone()),
        };
        self.register(id, job.mount(), inode.clone(), fd, opener);
        if inode.kind == FileType::BlockDevice && flags.contains(OFlags::TRUNC) {
            *self.file(id)?.overwritten.lock() = Some(0);
        }
        let is_stream = inode.kind == FileType::CharacterDevice || self.file(id)?.shared_offset.is_some();
        Ok(Reply { is_stream, ..Reply::default() })
    }

    pub fn close(&self, id: FileId) {
        let Some(file) = self.files.lock().remove(&id) else { return };
        let inode = file.inode.clone();
        inode.locks.lock().drop_file(id);
        // A poll may keep the descriptor open for a moment. A lent file keeps its lock for the next node.
        if self.loan.is_none() {
            let _ = fs::flock(&file.fd, fs::FlockOperation::Unlock);
        }
        drop(file);
        self.unlocked.notify_waiters();
        inode.usage.lock().files.remove(&id);
        self.orphans.iter().for_each(|orphans| orphans.remove_if_closed(&inode));
        self.free_if_removed(inode);
    }
}

impl OpenFile {
    fn follow_flags(&self, flags: u32) -> Result<()> {
        let flags = OFlags::from_bits_retain(flags) & CHANGEABLE;
        if self.flags.load(Relaxed) != flags.bits() {
            fs::fcntl_setfl(&self.fd, flags)?;
            self.flags.store(flags.bits(), Relaxed);
        }
        Ok(())
    }

    /// A program such as `cp` takes a truncated disk for an empty file, and skips zeros. The old data would stay there.
    pub fn refuse_hole_before(&self, offset: u64) -> Result<()> {
        if self.overwritten.lock().is_some_and(|end| offset > end) { Err(Errno::SPIPE) } else { Ok(()) }
    }

    pub fn usage(&self) -> FileUse {
        let access = fs::fcntl_getfl(&self.fd).map(|flags| flags & OFlags::ACCMODE);
        if access == Ok(OFlags::RDONLY) { FileUse::Reads } else { FileUse::Writes }
    }

    /// Allocates the holes in pages that a mapping may write, so that a full disk fails the page fault and not the writeback.
    pub fn reserve(&self, offset: u64, length: u32) -> Result<()> {
        let (size, disk) = (self.inode.size(), fs::fstatfs(&self.fd)?);
        if ![libc::EXT4_SUPER_MAGIC, libc::TMPFS_MAGIC, libc::XFS_SUPER_MAGIC].contains(&disk.f_type) {
            // It may copy on write, so every page may need a new block. ramfs states no size.
            let has_room = disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_bsize as u64) >= size;
            return if has_room { Ok(()) } else { Err(Errno::NOSPC) };
        }
        let end = size.min(offset + u64::from(length));
        let allocate = |start| fs::fallocate(&self.fd, fs::FallocateFlags::KEEP_SIZE, start, end - start);
        match fs::seek(&self.fd, SeekFrom::Hole(offset)) {
            Ok(hole) if hole < end => self.opener.apply(|| allocate(hole)),
            _ => Ok(()),
        }
    }

    pub fn note_page_read(&self, client: RunId) {
        self.inode.usage.lock().files.iter_mut().for_each(|(file, has_pages)| *has_pages |= file.0 == client);
    }

    pub fn read(&self, offset: u64, size: u32, flags: u32, is_for_cache: bool) -> Result<Reply> {
        let mut data = Vec::with_capacity(size.min(IO_BYTES_MAX) as usize);
        if self.inode.kind == FileType::CharacterDevice {
            self.follow_flags(flags)?;
            self.opener.apply(|| io::read(&self.fd, spare_capacity(&mut data)))?;
        } else {
            let _shared = self.inode.contents.read();
            match &self.shared_offset {
                Some(shared) if !is_for_cache => io::read(&shared.description, spare_capacity(&mut data))?,
                _ => io::pread(&self.fd, spare_capacity(&mut data), offset)?,
            };
        }
        Ok(Reply { payload: data.into(), ..Reply::default() })
    }

    pub fn write(&self, job: &Job, offset: u64, data: &[u8], flags: u32) -> Result<Reply> {
        let mut writer = self.opener.clone();
        let arguments = abi::WriteIn::read_from_prefix(&job.message[size_of::<abi::InHeader>()..]);
        if arguments.is_ok_and(|(write, _)| write.write_flags & abi::WRITE_KILL_SUIDGID != 0) {
            writer.capabilities &= !CapabilitySet::FSETID.bits();
        }
        let is_stream = self.inode.kind == FileType::CharacterDevice;
        let _alone = (!is_stream).then(|| self.inode.contents.write());
        self.follow_flags(flags)?;
        self.refuse_hole_before(offset)?;
        let is_from_cache = matches!(job.operation, fuse::Operation::Write { cached: true, .. });
        let size = writer.apply(|| match &self.shared_offset {
            Some(shared) if !is_from_cache => shared.write(data, open_flags(flags)),
            _ if is_stream => io::write(&self.fd, data),
            // With `O_APPEND`, Linux ignores the offset.
            _ => io::pwrite(&self.fd, data, offset),
        })?;
        if let Some(end) = &mut *self.overwritten.lock() {
            *end = (offset + size as u64).max(*end);
        }
        Ok(Reply::with(abi::WriteOut { size: size as u32, padding: 0 }.as_bytes()))
    }

    pub fn seek(&self, offset: u64, whence: u32) -> Result<Reply> {
        let from = if whence.cast_signed() == libc::SEEK_DATA { SeekFrom::Data } else { SeekFrom::Hole };
        Ok(Reply::with(abi::LseekOut { offset: fs::seek(&self.fd, from(offset))? }.as_bytes()))
    }
}
