//! Open files: open, release, read, write, fsync, fallocate, lseek.

use super::{Answer, Task, empty_answer, stale_if_gone, unknown};
use crate::buffers::Payload;
use crate::client::idempotent;
use crate::rpc::{MetadataCall, TRANSFER_BYTES_MAX};
use crate::wire::MetaVerb;
use bytes::Bytes;
use fuse::{Operation, open_flags};
use rustix::io::Errno;

/// Direct, so that every read and write reaches the daemon; several writers of one file at once.
pub(super) const OPEN_FLAGS: u32 = open_flags::DIRECT_IO | open_flags::PARALLEL_DIRECT_WRITES;

impl Task {
    pub(super) async fn file(&self, operation: Operation) -> Answer {
        let (client, ino) = (self.client(), self.header.nodeid);
        match operation {
            Operation::Open { flags } => return self.open(flags.cast_signed()).await,
            Operation::Lseek { offset, whence, .. } => return self.seek(offset, whence.cast_signed()).await,
            Operation::Release { fh, .. } => self.mount.locks.release(ino, fh).await?,
            Operation::Fsync { .. } => client.sync(ino).await?,
            Operation::FsyncDir { .. } => client.sync_metadata().await?,
            Operation::Fallocate { offset, length, mode, .. } => {
                client.allocate_open(ino, mode, offset, length).await?
            }
            _ => return unknown(),
        }
        empty_answer()
    }

    async fn open(&self, flags: i32) -> Answer {
        let number = self.caller.operation.sequence;
        let handle = self.client().handle(self.header.nodeid, number);
        let call = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => idempotent(MetaVerb::Open(handle)),
            _ => MetadataCall::OpenForWriting(handle),
        };
        self.client().call(call).await.map_err(stale_if_gone)?;
        let _ = self.opened.set(self.header.nodeid);
        Ok(Box::new(move |reply| reply.opened(number, OPEN_FLAGS)))
    }

    pub(super) async fn read(&self, offset: u64, size: u32) -> Answer {
        let pieces = match size as usize <= TRANSFER_BYTES_MAX {
            true => self.client().read_pooled(self.header.nodeid, offset, size).await?,
            false => Box::pin(self.client().read(self.header.nodeid, offset, size)).await?,
        };
        Ok(Box::new(move |reply| {
            let pieces: Vec<&[u8]> = pieces.iter().map(|piece| &piece[..]).collect();
            reply.data_vectored(&pieces);
        }))
    }

    /// `flags` are those of the open file, with those of pwritev2(2). They do not apply to the write-back of a mapping.
    pub(super) async fn write(&self, offset: u64, data: Bytes, flags: i32) -> Answer {
        let (client, ino) = (self.client(), self.header.nodeid);
        if self.clears_set_id {
            Box::pin(client.clear_set_id(ino)).await?;
        }
        let payload = Payload::in_slot(&client.peers.endpoint, &self.slot, data);
        let written = match flags & libc::O_APPEND {
            0 => client.write_open(ino, offset, &payload).await?,
            _ => Box::pin(client.append_open(self.caller, ino, &payload)).await?,
        };
        // O_SYNC includes this bit. After a direct write the kernel sends no FSYNC.
        if flags & libc::O_DSYNC != 0 {
            Box::pin(client.sync(ino)).await?;
        }
        Ok(Box::new(move |reply| reply.written(written as u32)))
    }

    async fn seek(&self, offset: u64, whence: i32) -> Answer {
        if ![libc::SEEK_DATA, libc::SEEK_HOLE].contains(&whence) {
            return Err(Errno::INVAL.into());
        }
        let found = self.client().seek(self.header.nodeid, offset, whence == libc::SEEK_HOLE).await?;
        Ok(Box::new(move |reply| reply.seeked(found)))
    }
}
