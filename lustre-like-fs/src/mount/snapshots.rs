//! The mount's part in snapshots: their files, which are read-only and need no cache locks, and holding back changes
//! while one is taken.

use super::{ReplyResult, RequestTask, empty_answer, fuse_attr};
use crate::model::{Attr, EntryName, Error, FILE_BYTES_MAX, SnapshotId, is_in_snapshot};
use crate::rpc::{IoAccessMode, KERNEL_VALID, TRANSFER_BYTES_MAX};
use fuse::{EntryOut, Operation, open_flags};
use rustix::io::Errno;
use std::time::Duration;
use tokio::sync::RwLockReadGuard;

/// Whether a request changes something. A write is admitted by itself, so that a snapshot does not wait for its sync.
pub fn is_change(operation: &Operation) -> bool {
    use Operation::{
        Create, Fallocate, Link, MkDir, MkNod, RemoveXattr, Rename, RmDir, SetAttr, SetXattr, SymLink,
        TmpFile, Unlink,
    };
    matches!(
        operation,
        SetAttr(_)
            | Fallocate { .. }
            | Create { .. }
            | TmpFile { .. }
            | MkDir { .. }
            | MkNod { .. }
            | SymLink { .. }
            | Link { .. }
            | Unlink { .. }
            | RmDir { .. }
            | Rename { .. }
            | SetXattr { .. }
            | RemoveXattr { .. }
    )
}

/// How long the kernel may cache what it learns of an inode. The list of snapshots can change at any time.
fn validity(ino: u64) -> Duration {
    if SnapshotId::split(ino).is_some_and(|(id, _)| id != SnapshotId::NONE) {
        KERNEL_VALID
    } else {
        Duration::ZERO
    }
}

fn entry_of(parent: u64, attr: &Attr) -> EntryOut {
    let (entry_valid, attr_valid) = (validity(parent), validity(attr.ino));
    EntryOut { nodeid: attr.ino, generation: 0, entry_valid, attr_valid, attr: fuse_attr(attr) }
}

impl RequestTask {
    pub(super) async fn admit_change(&self) -> Option<RwLockReadGuard<'_, ()>> {
        Some(self.client().cache()?.gate.admit_change().await)
    }

    /// Keeps the old data of a large truncation or hole before the change is admitted, so that it holds up no snapshot.
    pub(super) async fn keep_ahead(&self, operation: &Operation) -> Result<(), Error> {
        const REMOVES: u32 = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE).cast_unsigned();
        let (client, ino) = (self.client(), self.header.nodeid);
        let (range, access) = match *operation {
            Operation::SetAttr(fuse::SetAttr { size: Some(size), .. }) => {
                (size..FILE_BYTES_MAX, IoAccessMode::Exclusive)
            }
            Operation::Fallocate { offset, length, mode, .. } if mode & REMOVES != 0 => {
                (offset..offset.saturating_add(length).min(FILE_BYTES_MAX), IoAccessMode::Write)
            }
            _ => return Ok(()),
        };
        if !client.may_have_snapshots() {
            return Ok(());
        }
        // As for the truncation itself, the lock comes before any other call. The change reports what fails here.
        let Ok(_lock) = Box::pin(client.io(ino, access)).await else { return Ok(()) };
        // The lock stays, because the kernel writes no page back during a truncation, and a revocation would need that.
        match Box::pin(client.file_to_keep_ahead(ino, &range)).await {
            Ok(Some(file)) => Box::pin(client.keep_ahead(&file, range)).await,
            _ => Ok(()),
        }
    }

    /// The reply for a missing name that may stand for the directory's snapshots. The kernel must not cache it either
    /// way.
    pub(super) async fn snapshots_entry(&self, place: &EntryName) -> Result<EntryOut, Error> {
        let found = self.client().snapshots_directory(place).await?;
        Ok(found.map_or_else(EntryOut::default, |attr| entry_of(place.parent, &attr)))
    }

    /// Whether [`RequestTask::in_snapshot`] answers a request. The others work in a snapshot as they do elsewhere.
    pub(super) fn is_in_snapshot(&self, operation: &Operation) -> bool {
        use Operation::{Flush, GetLock, GetXattr, Link, ListXattr, ReadLink, Rename, SetLock, StatFs};
        match operation {
            Link { existing: other, .. } | Rename { new_parent: other, .. } if is_in_snapshot(*other) => true,
            GetLock { .. }
            | SetLock { .. }
            | Flush { .. }
            | GetXattr { .. }
            | ListXattr { .. }
            | ReadLink
            | StatFs => false,
            _ => is_in_snapshot(self.header.nodeid),
        }
    }

    pub(super) async fn in_snapshot(&self, operation: Operation) -> ReplyResult {
        let (client, ino) = (self.client(), self.header.nodeid);
        match operation {
            Operation::Lookup { name } => {
                let attr = client.lookup(self.place(name)).await?;
                let entry =
                    if is_in_snapshot(attr.ino) { entry_of(ino, &attr) } else { self.uncached_entry(&attr) };
                Ok(Box::new(move |reply| reply.entry(&entry)))
            }
            Operation::GetAttr { .. } => {
                let attr = client.getattr(ino).await?;
                Ok(Box::new(move |reply| reply.attr(&fuse_attr(&attr), validity(ino))))
            }
            Operation::ReadDir { fh, offset, size } => self.read_directory(fh, offset, size, false).await,
            Operation::ReadDirPlus { fh, offset, size } => self.read_directory(fh, offset, size, true).await,
            Operation::Open { flags }
                if flags.cast_signed() & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY =>
            {
                // The kernel may still have the pages of a snapshot that has been removed.
                let flags = if client.is_unaltered(ino).await? { open_flags::KEEP_CACHE } else { 0 };
                let handle = client.handle_number(self.caller);
                Ok(Box::new(move |reply| reply.opened(handle, flags)))
            }
            Operation::Read { offset, size, .. } => {
                let pieces = match size as usize {
                    ..=TRANSFER_BYTES_MAX => client.read_pooled(ino, offset, size).await?,
                    _ => client.read(ino, offset, size).await?,
                };
                Ok(Box::new(move |reply| {
                    reply.data_vectored(&Vec::from_iter(pieces.iter().map(|piece| &piece[..])))
                }))
            }
            Operation::Lseek { offset, whence, .. }
                if [libc::SEEK_DATA, libc::SEEK_HOLE].contains(&whence.cast_signed()) =>
            {
                let found =
                    client.seek_in_snapshot(ino, offset, whence.cast_signed() == libc::SEEK_HOLE).await?;
                Ok(Box::new(move |reply| reply.seeked(found)))
            }
            Operation::Release { fh, .. } => {
                self.mount.locks.release_locks(ino, fh).await.and_then(|()| empty_answer())
            }
            Operation::Fsync { .. } | Operation::FsyncDir { .. } => empty_answer(),
            Operation::Link { .. } if !is_in_snapshot(ino) => Err(Errno::XDEV.into()),
            Operation::Open { .. } | Operation::Write { .. } => Err(Errno::ROFS.into()),
            operation if is_change(&operation) => Err(Errno::ROFS.into()),
            _ => super::unknown(),
        }
    }
}
