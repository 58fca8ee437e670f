//! The kernel's write-back of a mapping's pages. A revocation may be waiting for it, so it waits for no snapshot and
//! for no move of a copy. Its program's store has succeeded, so no quota refuses it. It stays within the file's size,
//! and clears no set-id bits or capabilities.

use super::{ReplyResult, RequestTask};
use crate::cache::{LockDemand, now};
use crate::host::has_canary;
use crate::model::Error;
use crate::rpc::IoAccessMode;
use bytes::Bytes;
use rustix::io::Errno;
use std::ops::Range;

impl RequestTask {
    pub(super) async fn write_back(&self, handle: u64, offset: u64, data: Bytes) -> ReplyResult {
        let (client, ino, length) = (self.client(), self.header.nodeid, data.len() as u32);
        self.mount.mappings.note_writable_pages(ino, handle);
        client.cache().inspect(|cache| drop(cache.kernel.unmappings.note()));
        let _stuck = client.stuck(ino);
        self.store_pages(handle, offset, &data)
            .await
            .inspect_err(|error| self.requester().record_lost_pages(error))?;
        Ok(Box::new(move |reply| reply.written(length)))
    }

    async fn store_pages(&self, handle: u64, offset: u64, data: &Bytes) -> Result<(), Error> {
        let (client, ino, length) = (self.client(), self.header.nodeid, data.len() as u64);
        let need = LockDemand { is_urgent: true, ..LockDemand::new(now().steady, ino, IoAccessMode::Write) };
        let (lock, range) = (self.requester().lock(&need).await?, offset..offset + length);
        if client.cache().is_some_and(|cache| cache.state().regained_pages.is_late(ino, &range)) {
            tracing::error!(ino, offset, "the kernel has written a page back after its lock was given up");
            return Err(Errno::IO.into());
        }
        let was_executed = self.was_executed();
        let charged = match self.mount.reservations.is_exempt(ino) {
            true => Err(Errno::DQUOT.into()),
            false => client.charge_write(ino, Some(offset), if was_executed { 0 } else { length }).await,
        };
        let _charge = match charged {
            Err(Error::Errno(Errno::DQUOT)) if !has_canary!(RefusesWriteBack) => {
                self.mount.reservations.note_beyond_quota(ino, handle, range.clone());
                None
            }
            charge => charge?,
        };
        // The kernel may take a short write for a whole one.
        if !was_executed && self.store_data(lock.as_ref(), handle, offset, data, 0).await?.end < range.end {
            return Err(Errno::NOSPC.into());
        }
        Box::pin(self.repeat_direct_writes(&range)).await
    }

    /// After a write-back of `range`, under its lock: see [`super::direct_writes`].
    async fn repeat_direct_writes(&self, range: &Range<u64>) -> Result<(), Error> {
        let (client, ino) = (self.client(), self.header.nodeid);
        for (offset, bytes) in self.mount.direct_writes.within(ino, range) {
            client.drain(ino).await;
            let length = bytes.len() as u64;
            let written = client.write_open(ino, offset, &bytes.into()).await;
            client.cache().inspect(|cache| cache.state().set_extent(ino, None));
            (written? == length).then_some(()).ok_or(Errno::NOSPC)?;
        }
        Ok(())
    }
}
