//! Changing a file's data: write, append, truncate, allocate, sync.
//!
//! The `_open` methods need a handle that is open for writing; the public ones open one for the call.

use super::file::{File, ObjectIo};
use super::{CallerContext, Client};
use crate::model::layout::ObjectExtent;
use crate::model::{Error, Extent, FILE_BYTES_MAX, ObjectRef};
use crate::peers::WritePayload;
use crate::rpc::{
    Allocate, AllocateMode, Callback, ClientId, InlineIo, MetadataCall, NamespaceOp, ObjectCall,
    ObjectRequest, ObjectResponse, TRANSFER_BYTES_MAX, WRITE_BYTES_MAX,
};
use base::NodeId;
use base::limits::shrinkable;
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a server's grant of space for buffered writes is trusted.
const ROOM_VALID: Duration = Duration::from_secs(5);

/// A range of a file whose objects are all assigned.
pub struct WritePlan {
    file: Arc<File>,
    pub range: Range<u64>,
    pieces: Vec<ObjectExtent>,
}

impl Client {
    /// Writes at `offset`; returns how many bytes were written, all of them unless a disk is full.
    ///
    /// # Errors
    /// Nothing was written: a server's errno, or it cannot be reached.
    pub async fn write(&self, ino: u64, offset: u64, bytes: Bytes) -> Result<u64, Error> {
        let (length, payload) = (bytes.len() as u64, bytes.into());
        let write = || {
            self.while_open(self.caller(0, 0), ino, None, Box::pin(self.write_open(ino, offset, &payload)))
        };
        self.completing(ino, self.making_room(ino, write).await?, length, write).await
    }

    pub(crate) async fn write_open(
        &self,
        ino: u64,
        offset: u64,
        payload: &WritePayload,
    ) -> Result<u64, Error> {
        self.write_pieces(ino, offset, payload, ObjectRequest::default(), usize::MAX).await
    }

    /// Writes one stripe after the other, so that the size that other nodes see never covers bytes that are not stored yet.
    pub(crate) async fn write_in_order(
        &self,
        ino: u64,
        offset: u64,
        payload: &WritePayload,
    ) -> Result<u64, Error> {
        self.write_pieces(ino, offset, payload, ObjectRequest::default(), 1).await
    }

    /// Sends a `request` for each piece, with at most `at_once` in flight.
    pub(crate) async fn write_pieces(
        &self,
        ino: u64,
        offset: u64,
        payload: &WritePayload,
        request: ObjectRequest,
        at_once: usize,
    ) -> Result<u64, Error> {
        let end = end_of(offset, payload.len() as u64)?;
        let mut file = self.file(ino).await?;
        let mut written = 0;
        if file.map.inline.growable || offset < file.map.inline.length {
            written = Box::pin(self.write_head(&mut file, offset..end, payload, request.time)).await?;
        }
        let piece_bytes = if payload.is_contiguous() { TRANSFER_BYTES_MAX } else { WRITE_BYTES_MAX };
        let plan = self.plan_write(file, offset + written..end, piece_bytes).await?;
        self.write_planned(&plan, payload, request, at_once).await
    }

    /// Has the objects assigned that a write to `range` needs, which lies behind the inline data.
    pub(crate) async fn plan_write(
        &self,
        mut file: Arc<File>,
        range: Range<u64>,
        piece_bytes: usize,
    ) -> Result<WritePlan, Error> {
        let (end, mut pieces) = (end_of(0, range.end)?, Vec::<ObjectExtent>::new());
        for start in range.clone().step_by(piece_bytes) {
            pieces.extend(file.layout.pieces(start, (end - start).min(piece_bytes as u64)));
        }
        for piece in &pieces {
            self.assign(&mut file, piece.stripe).await?;
        }
        Ok(WritePlan { file, range, pieces })
    }

    /// As [`Client::write_pieces`], but it waits for no cache lock. The payload ends where the plan does, and any
    /// bytes before the plan count as written.
    pub(crate) async fn write_planned(
        &self,
        WritePlan { file, range, pieces }: &WritePlan,
        payload: &WritePayload,
        request: ObjectRequest,
        at_once: usize,
    ) -> Result<u64, Error> {
        let offset = range.end - payload.len() as u64;
        let mut written = range.start - offset;
        // A buffered write cannot turn out short any more, so its program gets the cause.
        let is_answered = request.grant.is_some_and(|grant| grant.is_buffered);
        for pieces in pieces.chunks(at_once) {
            let mut writes = Vec::new();
            for piece in pieces {
                let (start, call) =
                    ((piece.file_offset - offset) as usize, ObjectCall::Write(piece.object_offset));
                writes.push(self.send(
                    file,
                    piece.stripe,
                    ObjectRequest { call: Some(call), ..request.clone() },
                    payload.slice(start..start + piece.length as usize),
                ));
            }
            for result in join_all(writes).await {
                match result {
                    Ok(length) => written += length,
                    Err(error) if written == 0 || is_answered || matches!(error, Error::Stopped) => {
                        return Err(error);
                    }
                    Err(_) => return Ok(written),
                }
            }
        }
        Ok(written)
    }

    /// Writes the part of `payload` that is inline data, and returns its length. If the rest needs an object, that is
    /// assigned first, which fixes the length of the inline data.
    async fn write_head(
        &self,
        file: &mut Arc<File>,
        range: Range<u64>,
        payload: &WritePayload,
        time: i64,
    ) -> Result<u64, Error> {
        if file.map.inline.growable && !file.map.inline.fits(range.end) {
            let stripe = file.layout.pieces(range.end - 1, 1)[0].stripe;
            self.assign(file, stripe).await?;
        }
        let end = if file.map.inline.growable { range.end } else { range.end.min(file.map.inline.length) };
        let data = payload.slice(0..end.saturating_sub(range.start) as usize).bytes().to_vec();
        if data.is_empty() {
            return Ok(0);
        }
        let write = InlineIo { ino: file.attr.ino, offset: range.start, data, time, ..InlineIo::default() };
        let response = self.call(MetadataCall::WriteInline(write)).await?;
        *file = File::of(&response)?.into();
        Ok(response.length)
    }

    /// Whether the servers keep room for a write to `range`, so that it may be answered before it is stored.
    pub(crate) async fn has_room_for(&self, ino: u64, range: &Range<u64>) -> Result<bool, Error> {
        let file = self.file(ino).await?;
        let has_room = |piece: &ObjectExtent| self.has_room_in(&file, piece.stripe);
        Ok(file.layout.pieces(range.start, range.end - range.start).iter().all(has_room))
    }

    /// Whether all copies of an object keep room for this client.
    pub(super) fn has_room_in(&self, file: &File, stripe: u32) -> bool {
        let (stores, has_room) = (self.future_copies_of(file, stripe), self.has_room.lock());
        let is_valid = |asked: &Instant| asked.elapsed() < shrinkable(ROOM_VALID, Duration::ZERO);
        !stores.is_empty() && stores.iter().all(|store| has_room.get(store).is_some_and(is_valid))
    }

    /// Sends a write, and notes whether its servers have granted the room that it asks for.
    pub(super) async fn call_noting_room(
        &self,
        file: &File,
        io: ObjectIo<'_>,
    ) -> Result<ObjectResponse, Error> {
        let (asked, stripe) = (io.request.grant.map(|_| Instant::now()), io.request.object.stripe);
        let result = self.call_object(file, io).await.map(|(_, response, _)| response);
        if let Some(asked) = asked {
            let (stores, mut has_room) = (self.copies_of(file, stripe), self.has_room.lock());
            match &result {
                Ok(response) if response.has_room => {
                    has_room.extend(stores.iter().map(|store| (*store, asked)))
                }
                _ => has_room.retain(|store, _| !stores.contains(store)),
            }
        }
        result
    }

    /// Writes at the end of the file, wherever that is when its turn comes; returns how many bytes were written.
    ///
    /// # Errors
    /// Nothing was written: a server's errno, or it cannot be reached.
    pub async fn append(&self, caller: CallerContext, ino: u64, bytes: Bytes) -> Result<u64, Error> {
        let payload = bytes.into();
        self.making_room(ino, || {
            self.while_open(caller, ino, None, Box::pin(self.append_open(caller, ino, &payload)))
        })
        .await
    }

    pub(crate) async fn append_open(
        &self,
        caller: CallerContext,
        ino: u64,
        payload: &WritePayload,
    ) -> Result<u64, Error> {
        let mut file = self.file(ino).await?;
        if payload.is_empty() {
            return Ok(0);
        }
        self.assign(&mut file, 0).await?;
        let is_resent =
            self.cache().is_some_and(|cache| cache.predecessor.has_read(caller.operation.sequence));
        let mut request =
            ObjectRequest::new(file.object(0).ok_or(Errno::IO)?, ObjectCall::Append(caller.operation));
        (request.is_resent, request.may_move) = (is_resent, self.may_move(&request));
        self.send(&file, 0, request, payload.clone()).await
    }

    /// Where an earlier [`Client::append_open`] of this caller was placed.
    pub(crate) async fn recorded_append(
        &self,
        caller: CallerContext,
        ino: u64,
    ) -> Result<Option<u64>, Error> {
        let call =
            |object: ObjectRef| (object.stripe == 0).then_some(ObjectCall::FindAppend(caller.operation));
        Ok(self
            .call_objects(&self.fetch(ino).await?, call)
            .await?
            .pop()
            .and_then(|(_, response)| response.offset))
    }

    /// One write or append.
    async fn send(
        &self,
        file: &File,
        stripe: u32,
        mut request: ObjectRequest,
        payload: WritePayload,
    ) -> Result<u64, Error> {
        request.checksums = payload.checksums(request.payload_offset());
        request.object = file.object(stripe).ok_or(Errno::IO)?;
        let io = ObjectIo { request, payload, ..ObjectIo::default() };
        Ok(self.call_noting_room(file, io).await?.length)
    }

    /// Makes sure that the metadata server knows of an object before it is created.
    async fn assign(&self, file: &mut Arc<File>, stripe: u32) -> Result<(), Error> {
        if file.object(stripe).is_none() {
            let object = ObjectRef { ino: file.attr.ino, stripe, ..ObjectRef::default() };
            *file = Arc::new(File::of(&Box::pin(self.call(MetadataCall::Assign(object))).await?)?);
        }
        Ok(())
    }

    pub(super) async fn truncate(&self, file: File, size: u64) -> Result<(), Error> {
        Box::pin(self.keep_before_removal(&file, size.min(FILE_BYTES_MAX)..FILE_BYTES_MAX)).await?;
        let mut file = Arc::new(file);
        if file.map.inline.growable || size < file.map.inline.length {
            let resize = InlineIo { ino: file.attr.ino, length: size, ..InlineIo::default() };
            file = File::of(&self.call(MetadataCall::ResizeInline(resize)).await?)?.into();
        }
        if file.map.inline.fits(size) {
            return Ok(());
        }
        if let Some(last) = end_of(0, size)?.checked_sub(1) {
            let stripe = file.layout.pieces(last, 1)[0].stripe;
            self.assign(&mut file, stripe).await?;
        }
        // Wait for any append of a killed daemon that is still under way: it would write past the new end of the file.
        if file.map.objects.len() > 1 {
            let barrier =
                |object: ObjectRef| (object.stripe == 0).then(|| ObjectCall::FindAppend(Default::default()));
            // A lost object can still be truncated.
            let _ = self.call_objects(&file, barrier).await;
        }
        let (ticket, ..) = self.begin_sync(file.attr.ino);
        self.call_objects(&file, |object| {
            Some(ObjectCall::Truncate(file.layout.object_length(object.stripe, size)))
        })
        .await?;
        if size == 0 {
            self.discard_unsynced(file.attr.ino, ticket);
        }
        Ok(())
    }

    /// fallocate(2) on a range of the file: plain or ZERO_RANGE, each with or without KEEP_SIZE, or PUNCH_HOLE with it.
    ///
    /// # Errors
    /// EFBIG, EOPNOTSUPP, ENOSPC; a server's errno, or it cannot be reached.
    pub async fn allocate(&self, ino: u64, mode: u32, offset: u64, length: u64) -> Result<(), Error> {
        let allocate = || Box::pin(self.allocate_open(ino, mode, offset, length));
        self.making_room(ino, || self.while_open(self.caller(0, 0), ino, None, allocate())).await
    }

    pub(crate) async fn allocate_open(
        &self,
        ino: u64,
        mode: u32,
        offset: u64,
        length: u64,
    ) -> Result<(), Error> {
        let zeros = mode.cast_signed() & libc::FALLOC_FL_ZERO_RANGE;
        let mode = AllocateMode::try_from(mode.cast_signed() & !zeros).map_err(|_| Errno::OPNOTSUPP)?;
        let step = |mode: AllocateMode| Allocate {
            mode: mode.into(),
            extent: Extent { offset, length },
            keeps_space: false,
        };
        if zeros != 0 {
            (mode != AllocateMode::PunchHole).then_some(()).ok_or(Errno::OPNOTSUPP)?;
            // The space comes first, so that a call for which there is none leaves the data.
            Box::pin(self.allocate_as(ino, step(AllocateMode::KeepSize))).await?;
            let punch = Allocate { keeps_space: true, ..step(AllocateMode::PunchHole) };
            Box::pin(self.allocate_as(ino, punch)).await?;
        }
        self.allocate_as(ino, step(mode)).await
    }

    async fn allocate_as(&self, ino: u64, whole: Allocate) -> Result<(), Error> {
        let (mode, Extent { offset, length }) = (whole.mode(), whole.extent);
        self.drain(ino).await;
        let (end, mut file) = (end_of(offset, length)?, Arc::new(self.fetch(ino).await?));
        if mode == AllocateMode::PunchHole {
            Box::pin(self.keep_before_removal(&file, offset..end)).await?;
        }
        if mode == AllocateMode::PunchHole && offset < file.map.inline.length {
            let zeros = vec![0; (end.min(file.map.inline.length) - offset) as usize];
            self.write_head(&mut file, offset..offset + zeros.len() as u64, &Bytes::from(zeros).into(), 0)
                .await?;
        }
        for stripe in 0..file.layout.count() {
            if mode != AllocateMode::PunchHole && !file.layout.object_range(stripe, offset..end).is_empty() {
                self.assign(&mut file, stripe).await?;
            }
        }
        let call = |object: ObjectRef| {
            let range = file.layout.object_range(object.stripe, offset..end);
            let extent = Extent { offset: range.start, length: range.end - range.start };
            (extent.length > 0).then_some(ObjectCall::Allocate(Allocate { extent, ..whole }))
        };
        let allocated = self.call_objects(&file, call).await;
        self.forget_size(ino);
        allocated.map(drop)
    }

    /// Returns when all that was written to the file, by anybody, and all metadata are on disk, in all current copies.
    ///
    /// # Errors
    /// Nothing is promised then. EIO, once, if the servers may have lost a write of this client since its last sync.
    pub async fn sync(&self, ino: u64) -> Result<(), Error> {
        self.cache().inspect(|cache| cache.start_synced_write(self, ino));
        self.drain(ino).await;
        let lock = self.cache().and_then(|cache| cache.state().exclusive_lock(ino));
        let (ticket, untracked, changed) = self.begin_sync(ino);
        let skips_others = self.cache().is_some_and(|cache| cache.state().tracks_all_changes(ino, untracked));
        let is_due = |object: ObjectRef| !skips_others || changed.contains(&object.stripe);
        let known = self.file(ino).await?;
        let (objects, metadata) = tokio::join!(
            self.call_objects(&known, |object| is_due(object).then_some(ObjectCall::Sync(()))),
            self.call(MetadataCall::SyncFile(ino))
        );
        let (mut synced, response) = (objects?, metadata?);
        let mut current = File::of(&response)?;
        let has_later_writes = response
            .buffering
            .iter()
            .any(|node| self.cache().is_none() || NodeId(*node) != self.peers.local());
        if has_later_writes {
            current = Box::pin(self.fetch_flushed(ino)).await?;
        }
        self.announce_size(ino, &response.servers).await?;
        // Other nodes may have added objects.
        let is_new = |object: ObjectRef| {
            has_later_writes || known.object(object.stripe).is_none_or(|old| old.assigned != object.assigned)
        };
        synced.extend(
            self.call_objects(&current, |object| is_new(object).then_some(ObjectCall::Sync(()))).await?,
        );
        // Holes have no server to sync.
        let stripes: Vec<u32> =
            synced.iter().filter(|(_, response)| response.protocol != 0).map(|(stripe, _)| *stripe).collect();
        if let Some((cache, lock)) = self.cache().zip(lock).filter(|_| !skips_others) {
            cache.state().note_full_sync(ino, lock, untracked);
        }
        self.conclude_sync(ino, ticket, &stripes)
    }

    /// Returns when the servers have what these nodes have buffered for a file, or the nodes are DOWN.
    pub(super) async fn flush_writers(&self, ino: u64, nodes: &[u32]) -> Result<(), Error> {
        self.call_back(nodes, Callback::FlushFile(ino)).await
    }

    /// Tells the nodes that read a file to look at its size. Their kernels do not, before sendfile(2) or a page fault.
    pub(super) async fn announce_size(&self, ino: u64, readers: &[u32]) -> Result<(), Error> {
        match self.call_back(readers, Callback::Grown(ino)).await {
            // A build of format 2 does not know this call.
            Err(Error::Errno(Errno::NOSYS)) => Ok(()),
            result => result,
        }
    }

    /// Returns when each of the nodes has executed the callback, or is DOWN.
    async fn call_back(&self, nodes: &[u32], callback: Callback) -> Result<(), Error> {
        let clients = nodes.iter().map(|&node| ClientId { node: NodeId(node), incarnation: 0 });
        let results = join_all(clients.map(|client| self.peers.callback(client, callback.clone()))).await;
        results
            .into_iter()
            .filter_map(Result::err)
            .find(|error| !matches!(error, Error::Down { .. }))
            .map_or(Ok(()), Err)
    }

    /// Returns when all metadata are on disk.
    ///
    /// # Errors
    /// Nothing is promised then.
    pub async fn sync_metadata(&self) -> Result<(), Error> {
        match self.cache() {
            Some(cache) => cache.flush().await,
            None => self.ask(NamespaceOp::Sync(())).await.map(drop),
        }
    }
}

fn end_of(offset: u64, length: u64) -> Result<u64, Errno> {
    offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX).ok_or(Errno::FBIG)
}
