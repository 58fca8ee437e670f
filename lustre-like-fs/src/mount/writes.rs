//! A program's writes, buffered or sent through, under the file's cache lock.

use super::open::opened_by;
use super::{ReplyResult, RequestTask, processes};
use crate::cache::{Cache, IoGuard, LockDemand, Write, now};
use crate::host::has_canary;
use crate::model::{Error, FILE_BYTES_MAX};
use crate::peers::WritePayload;
use crate::rpc::{InlineIo, IoAccessMode, MetadataCall};
use bytes::Bytes;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

impl RequestTask {
    /// `flags` are those of the open file, with those of pwritev2(2).
    /// `is_paged`: the kernel has put the data into its pages.
    pub(super) async fn write(
        &self,
        handle: u64,
        offset: u64,
        mut data: Bytes,
        mut flags: i32,
        is_paged: bool,
    ) -> ReplyResult {
        let (client, ino) = (self.client(), self.header.nodeid);
        let range = offset..offset + data.len() as u64;
        let _paged = self.requester().note_paged_write(range.clone(), is_paged);
        self.requester().protect_inherited_page(handle, &range);
        let begin_write = |data: &Bytes, flags: i32| {
            self.mount.refills.begin_write(ino, offset, data.clone(), flags & libc::O_APPEND != 0)
        };
        let mut unstored = (is_paged && !self.was_executed()).then(|| begin_write(&data, flags));
        let declined = self.declines_append(offset, flags).await;
        if declined == Ok(true) {
            flags &= !libc::O_APPEND;
            unstored = unstored.map(|_| begin_write(&data, flags));
        }
        let mut restored = Ok(());
        if let Some(doubtful) = unstored.as_ref().and_then(|_| self.requester().doubtful_bytes(offset, &data))
        {
            restored = match Box::pin(self.requester().original_data(offset, &data, doubtful, flags)).await {
                Ok(Some(original)) => {
                    (unstored, data) = (Some(begin_write(&original, flags)), original);
                    self.slot.replace_payload(&data)
                }
                result => result.map(drop),
            };
        }
        if flags & libc::O_APPEND != 0 && !is_paged {
            self.await_earlier_attempt().await;
        }
        let admitted = self.admit_change().await;
        // The kernel writes nothing back beyond the size that it knows, so no write-back overlaps an append.
        let may_overlap = flags & libc::O_APPEND == 0;
        let is_direct = may_overlap && !is_paged;
        // The data of a write that the last daemon has stored may be gone from the journal.
        let in_flight = (may_overlap && !self.was_executed())
            .then(|| self.mount.direct_writes.begin(ino, offset, data.clone()));
        let need = match client.cache().filter(|_| flags & (libc::O_DIRECT | libc::O_DSYNC) == 0) {
            Some(cache) => cache.write_demand(ino, handle, is_direct.then_some(range.clone())),
            None => LockDemand::new(now().steady, ino, IoAccessMode::Write),
        };
        // The kernel does not tell whether the caller of a paged write may keep set-id bits.
        let clears_set_id = self.clears_set_id || (is_paged && self.caller.uid != 0);
        let locked_page = tokio::sync::OnceCell::new();
        let prepare_revocation = || async {
            if let Some(cache) = client.cache().filter(|_| is_paged && !has_canary!(WaitsForLockedPage)) {
                locked_page.get_or_init(|| cache.kernel.note_locked_page(ino, range.clone())).await;
            }
        };
        let attempt = || async {
            let mut lock = self.requester().lock(&need).await?;
            while let Some(unfit) = lock.take_if(|lock| flags & libc::O_APPEND != 0 && !lock.allows_append())
            {
                let parked = self.pending.park();
                Box::pin(prepare_revocation()).await;
                Box::pin(unfit.give_up(client)).await?;
                drop(parked);
                lock = self.requester().lock(&need).await?;
            }
            let result = self.write_locked(lock, handle, offset, &data, flags, clears_set_id).await;
            if matches!(result, Err(Error::Errno(Errno::NOSPC))) {
                Box::pin(prepare_revocation()).await;
            }
            result
        };
        let overshoot = OnceLock::new();
        let store = || async {
            declined.and(restored)?;
            let (lock, written) = client.making_room(ino, attempt).await?;
            unstored.iter().for_each(|unstored| unstored.note_stored(written.end - written.start));
            // Only an append that is buffered learns where it went.
            let is_in_place = written.start >= offset && lock.as_ref().is_some_and(IoGuard::may_buffer);
            if let Some(cache) = client.cache().filter(|_| !may_overlap && !is_paged) {
                let size = offset + (written.end - written.start);
                overshoot.get_or_init(|| {
                    cache.kernel.note_append(ino, size, self.requester().thread(), is_in_place)
                });
            }
            if let Some((cache, lock)) = client.cache().zip(lock) {
                match is_paged {
                    true => self.requester().check_written_pages(cache, lock, offset, written.clone()).await,
                    false => self.requester().drop_pages(cache, lock, written.clone()).await,
                }
            }
            Ok::<_, Error>(written.end - written.start)
        };
        let is_streamed =
            self.pending.is_large() || client.cache().is_some_and(|cache| cache.has_open_run(ino));
        let length = match store().await {
            Ok(length) if flags & libc::O_APPEND == 0 && length < data.len() as u64 => {
                Box::pin(prepare_revocation()).await;
                client.completing(ino, length, data.len() as u64, store).await
            }
            stored => stored,
        };
        drop((locked_page, unstored));
        let refused = offset + length.as_ref().unwrap_or(&0)..offset + data.len() as u64;
        if let Some(cache) =
            client.cache().filter(|_| is_paged && !refused.is_empty() && !has_canary!(KeepsRefusedPages))
        {
            // The kernel has put these bytes into its pages, where a mapping would show them and write them back.
            self.requester().drop_copied_pages(cache, refused, true).await;
        }
        let length = length?;
        if !is_paged && length < data.len() as u64 {
            self.mount.rollbacks.note_failure(handle);
        }
        drop((in_flight, admitted));
        if let Some(cache) = client.cache().filter(|_| !is_paged) {
            cache.kernel.outwait_readers(ino, offset + length).await;
        }
        self.mount.announcements.outdate(ino);
        client.cache().inspect(|cache| cache.state().inodes.note_growth(ino, offset + length));
        match client.cache() {
            Some(cache) if is_paged => cache.kernel.note_no_paged_write(ino),
            Some(cache) => _ = self.requester().note_written_size(cache, offset + length, false).await,
            None => {}
        }
        // O_SYNC includes this bit. After a direct write the kernel sends no FSYNC.
        if flags & libc::O_DSYNC != 0 {
            Box::pin(self.sync(handle)).await?;
        }
        if !is_paged && length == data.len() as u64 && is_streamed && self.pending.is_crowded() {
            drop(data);
            Box::pin(self.pace()).await;
        }
        Ok(Box::new(move |reply| {
            reply.written(length as u32);
            drop(overshoot);
        }))
    }

    /// Whether an append at `offset` has `RWF_NOAPPEND`. Where that is the file's end, the flag changes nothing.
    async fn declines_append(&self, offset: u64, flags: i32) -> Result<bool, Errno> {
        let thread = self.requester().thread().filter(|_| flags & libc::O_APPEND != 0);
        let Some(thread) = thread else { return Ok(false) };
        let cache = self.client().cache().filter(|cache| cache.is_serving());
        let size = cache.and_then(|cache| Some(cache.state().attributes(self.header.nodeid)?.size));
        if size == Some(offset) {
            return Ok(false);
        }
        let call = Box::pin(processes::system_call(&*self.mount.processes, thread)).await;
        fuse::declines_append(flags, &self.requester().directory_of(thread), call)
    }

    /// The last daemon's append may still run on its server, and need the revocation of the lock that this one takes.
    /// On a server of release 0.3 it does not give way.
    async fn await_earlier_attempt(&self) {
        let is_repeated = self
            .client()
            .cache()
            .is_some_and(|cache| cache.predecessor.has_read(self.caller.operation.sequence));
        if is_repeated && !self.was_executed() {
            let _parked = self.pending.park();
            // The append itself meets any error again.
            let _ = Box::pin(self.client().recorded_append(self.caller, self.header.nodeid)).await;
        }
    }

    pub(super) fn was_executed(&self) -> bool {
        self.client().cache().is_some_and(|cache| cache.was_executed(self.caller.operation.sequence))
    }

    /// Holds back the reply to a large write that has succeeded, without keeping its buffer. Its program then sends no
    /// further write, so the mount need not stop reading everybody's requests to stay within its memory.
    async fn pace(&self) {
        let cache = self.client().cache().filter(|cache| !cache.has_open_run(self.header.nodeid));
        let Some(cache) = cache else { return };
        self.client().drain(self.header.nodeid).await;
        cache.state().note_done(self.caller.operation.sequence);
        if self.pending.is_crowded() && self.slot.discard_payload() {
            self.pending.sit_out().await;
        }
    }

    /// Returns the lock, and where the data went.
    async fn write_locked(
        &self,
        lock: Option<IoGuard>,
        handle: u64,
        offset: u64,
        data: &Bytes,
        flags: i32,
        clears_set_id: bool,
    ) -> Result<(Option<IoGuard>, Range<u64>), Error> {
        let (client, ino, length) = (self.client(), self.header.nodeid, data.len() as u64);
        self.requester().drop_privileges(clears_set_id).await?;
        let was_executed = self.was_executed();
        let at = (flags & libc::O_APPEND == 0).then_some(offset);
        let _charge = client.charge_write(ino, at, if was_executed { 0 } else { length }).await?;
        if was_executed {
            return Ok((lock, offset..offset + length));
        }
        if let Some(offset) = at {
            client.keep_near_quota(ino, offset..offset.saturating_add(length).min(FILE_BYTES_MAX)).await?;
        }
        let written = self.store_data(lock.as_ref(), handle, offset, data, flags).await?;
        // A loop device may take a short write for a whole one.
        let must_be_whole = flags & (libc::O_DIRECT | libc::O_APPEND) == libc::O_DIRECT;
        if must_be_whole && written.end - written.start < length {
            return Err(Errno::NOSPC.into());
        }
        Ok((lock, written))
    }

    /// Buffers the data if the lock allows that, and otherwise sends it. Returns where it went.
    pub(super) async fn store_data(
        &self,
        lock: Option<&IoGuard>,
        handle: u64,
        offset: u64,
        data: &Bytes,
        flags: i32,
    ) -> Result<Range<u64>, Error> {
        let replaced = if flags & libc::O_APPEND == 0 { data.len() as u64 } else { 0 };
        self.before_write(handle, offset..offset.saturating_add(replaced)).await?;
        let Some((cache, lock)) = self.client().cache().zip(lock).filter(|(_, lock)| lock.may_buffer())
        else {
            return Ok(offset..offset + Box::pin(self.write_shared(offset, data.clone(), flags)).await?);
        };
        let has_failed = cache.state().failure(self.header.nodeid, opened_by(handle)).is_some();
        let flags = flags | if has_failed { libc::O_DIRECT } else { 0 };
        self.write_buffered(cache, lock, offset, data, flags).await
    }

    async fn write_shared(&self, offset: u64, data: Bytes, flags: i32) -> Result<u64, Error> {
        let (client, ino) = (self.client(), self.header.nodeid);
        let payload = WritePayload::in_slot(client.peers.transport.fabric(), &self.slot, data);
        match flags & libc::O_APPEND {
            0 => client.write_in_order(ino, offset, &payload).await,
            _ => Box::pin(client.append_open(self.caller, ino, &payload)).await,
        }
    }

    /// Writes under the exclusive lock or a range lock. Returns where the data went.
    async fn write_buffered(
        &self,
        cache: &Arc<Cache>,
        lock: &IoGuard,
        mut offset: u64,
        data: &Bytes,
        flags: i32,
    ) -> Result<Range<u64>, Error> {
        let (client, ino, is_append) = (self.client(), self.header.nodeid, flags & libc::O_APPEND != 0);
        let operation = self.caller.operation;
        if is_append {
            // The previous daemon may have sent this append already. Only the server that orders appends can tell.
            if cache.predecessor.has_read(operation.sequence)
                && let Some(offset) = Box::pin(client.recorded_append(self.caller, ino)).await?
            {
                return Ok(
                    offset..offset + self.buffer(cache, lock, offset, data, flags | libc::O_DIRECT).await?
                );
            }
            // The kernel sends nothing else that changes the size meanwhile.
            let known = cache.is_serving().then(|| cache.state().attributes(ino)).flatten();
            offset = match known {
                Some(attr) => attr.size,
                None => Box::pin(client.getattr(ino)).await?.size,
            };
        }
        let range = offset
            ..offset
                .checked_add(data.len() as u64)
                .filter(|end| *end <= FILE_BYTES_MAX)
                .ok_or(Errno::FBIG)?;
        let fits = !cache.has_buffers(ino) && cache.state().fits_inline(ino, range.end);
        if fits {
            let (time, operation) = (now().wall, is_append.then_some(operation));
            let write = InlineIo { ino, offset, data: data.to_vec(), time, operation, ..InlineIo::default() };
            if client.call(MetadataCall::WriteInline(write)).await?.length == data.len() as u64 {
                cache.state().note_write(ino, &range, time);
                return Ok(range);
            }
        }
        Ok(offset..offset + Box::pin(self.buffer(cache, lock, offset, data, flags)).await?)
    }

    async fn buffer(
        &self,
        cache: &Arc<Cache>,
        lock: &IoGuard,
        offset: u64,
        data: &[u8],
        flags: i32,
    ) -> Result<u64, Error> {
        let (client, ino) = (self.client(), self.header.nodeid);
        let has_room = client.has_room_for(ino, &(offset..offset + data.len() as u64)).await?;
        let is_direct = flags & (libc::O_DIRECT | libc::O_DSYNC) != 0;
        let (through, syncs) =
            (is_direct || !has_room, is_direct && cache.state().note_direct_write(ino) && has_room);
        let (unique, is_append) = (self.caller.operation.sequence, flags & libc::O_APPEND != 0);
        cache
            .write(client, lock, Write { unique, slot: &self.slot, offset, data, is_append, through, syncs })
            .await
    }
}
