//! The kernel's write-back of a mapping's pages. A revocation may be waiting for it, so it waits for no snapshot and
//! for no move of a copy. Its program's store has succeeded, so no quota refuses it. It stays within the file's size,
//! and clears no set-id bits or capabilities.

use super::{ReplyResult, RequestTask};
use crate::cache::{Cache, LockDemand, SuspectBytes, now};
use crate::host::{has_canary, page_bytes};
use crate::model::Error;
use crate::rpc::IoAccessMode;
use bytes::Bytes;
use rangemap::RangeSet;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;

impl RequestTask {
    pub(super) async fn write_back(&self, handle: u64, offset: u64, data: Bytes) -> ReplyResult {
        let (client, ino, length) = (self.client(), self.header.nodeid, data.len() as u32);
        self.mount.mappings.note_writable_pages(ino, handle);
        client.cache().inspect(|cache| drop(cache.kernel.unmappings.note()));
        // The last daemon may have filled these pages.
        client.cache().inspect(|cache| cache.kernel.note_paged_reader(ino, handle, None));
        let range = offset..offset + u64::from(length);
        let mut suspects =
            client.cache().map(|cache| cache.kernel.note_write_back(ino, &range)).unwrap_or_default();
        if let Some(cache) = client.cache() {
            self.requester().suspect_extension(cache, &range, &mut suspects).await;
        }
        let _stuck = client.stuck(ino);
        let stored = self.store_pages(handle, offset, &data, &suspects).await;
        client.cache().inspect(|cache| cache.kernel.end_write_back(ino, &suspects));
        stored.inspect_err(|error| self.requester().record_lost_pages(error))?;
        Ok(Box::new(move |reply| reply.written(length)))
    }

    /// The zeros in `suspects` may be the kernel's, and are left out.
    async fn store_pages(
        &self,
        handle: u64,
        offset: u64,
        data: &Bytes,
        suspects: &SuspectBytes,
    ) -> Result<(), Error> {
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
        let may_pass_end =
            |cache: &Arc<Cache>| cache.kernel.with_paged_file(ino, |file| file.may_pass_end(&range));
        let may_end_in_padding =
            data.last() == Some(&0) && client.cache().and_then(may_pass_end) == Some(true);
        match suspects.ranges[..] {
            _ if was_executed => {}
            // The kernel may take a short write for a whole one.
            [] if !may_end_in_padding => {
                let written = self.store_data(lock.as_ref(), handle, offset, data, 0).await?;
                (written.end >= range.end).then_some(()).ok_or(Errno::NOSPC)?
            }
            _ => Box::pin(self.store_around_zeros(handle, offset, data, suspects)).await?,
        }
        Box::pin(self.repeat_direct_writes(&range)).await
    }

    /// Of `suspects`, stores only the bytes that are not zero and that the file does not have. If a zero that is
    /// left out may be the program's, the file's next sync fails. Nor do zeros extend the file.
    async fn store_around_zeros(
        &self,
        handle: u64,
        offset: u64,
        data: &Bytes,
        suspects: &SuspectBytes,
    ) -> Result<(), Error> {
        let (client, ino, range) = (self.client(), self.header.nodeid, offset..offset + data.len() as u64);
        self.before_write(handle, range.clone()).await?;
        client.drain(ino).await;
        let mut parts = RangeSet::from_iter([range.clone()]);
        let zeros =
            data.iter().rev().take(page_bytes() as usize).take_while(|byte| **byte == 0).count() as u64;
        if zeros > 0 {
            let inside =
                client.read_pooled(ino, range.end - zeros, zeros as u32).await?.concat().len() as u64;
            if inside < zeros {
                parts.remove(range.end - zeros + inside..range.end);
            }
        }
        let mut may_be_lost = false;
        for suspect in &suspects.ranges {
            let stored =
                client.read_pooled(ino, suspect.start, (suspect.end - suspect.start) as u32).await?.concat();
            for (at, old) in suspect.clone().zip(stored) {
                let new = data[(at - offset) as usize];
                if [0, old].contains(&new) {
                    parts.remove(at..at + 1);
                    may_be_lost |= at < suspects.known_size && new != old;
                }
            }
        }
        if may_be_lost {
            self.requester().record_lost_pages(&Errno::IO.into());
        }
        for part in parts {
            let bytes = data.slice((part.start - offset) as usize..(part.end - offset) as usize);
            self.write_through(part.start, bytes).await?;
        }
        Ok(())
    }

    /// After a write-back of `range`, under its lock: see [`super::direct_writes`].
    async fn repeat_direct_writes(&self, range: &Range<u64>) -> Result<(), Error> {
        for (offset, bytes) in self.mount.direct_writes.within(self.header.nodeid, range) {
            self.write_through(offset, bytes).await?;
        }
        Ok(())
    }

    /// Unlike [`RequestTask::store_data`], this takes bytes that are not the request's whole payload.
    async fn write_through(&self, offset: u64, bytes: Bytes) -> Result<(), Error> {
        let (client, ino, length) = (self.client(), self.header.nodeid, bytes.len() as u64);
        client.drain(ino).await;
        let written = client.write_open(ino, offset, &bytes.into()).await;
        client.cache().inspect(|cache| cache.state().set_extent(ino, None));
        Ok((written? == length).then_some(()).ok_or(Errno::NOSPC)?)
    }
}
