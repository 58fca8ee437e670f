//! Reading a file's data and finding its holes.

use super::Client;
use super::file::{File, ObjectIo};
use crate::model::layout::ObjectExtent;
use crate::model::{Error, Extent, StoreNumber, checksum};
use crate::peers::{Buffer, ONE_SIDED_BYTES_MIN, RemoteAccessGuard};
use crate::rpc::{InlineIo, MetadataCall, ObjectCall, ObjectRequest, ObjectResponse, TRANSFER_BYTES_MAX};
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;

/// How often a read is repeated while the file changes under it.
const ROUNDS_MAX: usize = 16;
/// All holes are read from these zeros, which stay in the processor's cache.
static HOLE: [u8; 64 << 10] = [0; 64 << 10];

impl Client {
    /// At most `size` bytes from `offset` on, in pieces; fewer where the file ends.
    ///
    /// # Errors
    /// EIO for corrupt or missing data; a server's errno, or it cannot be reached.
    pub async fn read(&self, ino: u64, offset: u64, size: u32) -> Result<Vec<Bytes>, Error> {
        // Fetching the inode forces any mount with buffered writes to this file to flush them.
        self.fetch_flushed(ino).await?;
        let mut all = Vec::new();
        for start in (0..size).step_by(TRANSFER_BYTES_MAX) {
            let wanted = (size - start).min(TRANSFER_BYTES_MAX as u32);
            let bytes = self.read_pooled(ino, offset.saturating_add(start.into()), wanted).await?.concat();
            let is_last = bytes.len() < wanted as usize;
            all.push(bytes.into());
            if is_last {
                break;
            }
        }
        Ok(all)
    }

    /// Like [`Client::read`] for one transfer, without a copy. The result holds pooled buffers, so it must be dropped soon.
    pub(crate) async fn read_pooled(&self, ino: u64, offset: u64, size: u32) -> Result<Vec<Bytes>, Error> {
        if crate::model::is_in_snapshot(ino) {
            return Box::pin(self.read_in_snapshot(ino, Extent { offset, length: size.into() })).await;
        }
        let file = self.file(ino).await?;
        if !file.map.inline.growable && offset >= file.map.inline.length {
            return self.read_objects(file, offset, size).await;
        }
        let read = InlineIo { ino, offset, length: size.into(), ..InlineIo::default() };
        let response = self.call(MetadataCall::ReadInline(read)).await?;
        let (file, head) = (File::of(&response)?, response.reply.data);
        let (offset, size) = (offset + head.len() as u64, size.saturating_sub(head.len() as u32));
        let mut parts = vec![head.into()];
        if !file.map.inline.growable && size > 0 {
            parts.extend(Box::pin(self.read_objects(file.into(), offset, size)).await?);
        }
        Ok(parts)
    }

    /// Like [`Client::read_pooled`], for up to [`crate::rpc::READ_BYTES_MAX`]. It ends before the first error.
    pub(crate) async fn read_chunk(&self, ino: u64, range: Range<u64>) -> Vec<Bytes> {
        if range.end - range.start > TRANSFER_BYTES_MAX as u64
            && let Some(bytes) = Box::pin(self.read_at_once(ino, &range)).await
        {
            return vec![bytes];
        }
        let read = |at| self.read_pooled(ino, at, (range.end - at).min(TRANSFER_BYTES_MAX as u64) as u32);
        let mut all = Vec::new();
        for pieces in join_all(range.clone().step_by(TRANSFER_BYTES_MAX).map(read)).await {
            let pieces = pieces.unwrap_or_default();
            let is_last = pieces.iter().map(Bytes::len).sum::<usize>() < TRANSFER_BYTES_MAX;
            all.extend(pieces);
            if is_last {
                break;
            }
        }
        all
    }

    /// `None` unless one request yields all these bytes. Ordinary reads deal with holes, damage and older stores.
    async fn read_at_once(&self, ino: u64, range: &Range<u64>) -> Option<Bytes> {
        (!crate::model::is_in_snapshot(ino)).then_some(())?;
        let (file, length) = (self.file(ino).await.ok()?, range.end - range.start);
        let [piece] = &file.layout.pieces(range.start, length)[..] else { return None };
        (!file.map.inline.growable && range.start >= file.map.inline.length).then_some(())?;
        let mut buffer = Buffer::Pooled(self.buffers.plain.take_if_free(length as usize)?);
        let (_, response, bulk) = self.read_piece(&file, piece, 0, &buffer.expose(), 0).await.ok()?;
        (response.length == length).then_some(())?;
        let bytes = if bulk.is_empty() { Bytes::from_owner(buffer).slice(..length as usize) } else { bulk };
        (checksum::of_range(piece.object_offset, &bytes) == response.checksums).then_some(bytes)
    }

    /// An object that ends early means the end of the file, a hole, or lost data. The size tells which, but only one that
    /// was known *before* the read proves a hole: a later one may include a concurrent append.
    async fn read_objects(&self, mut before: Arc<File>, offset: u64, size: u32) -> Result<Vec<Bytes>, Error> {
        let ino = before.attr.ino;
        let pieces = before.layout.pieces(offset, size.into());
        let (mut round, mut trusts_record) = (0, true);
        loop {
            let mut parts = self.read_pieces(&before, &pieces).await?;
            let lacks = |expected: &dyn Fn(&ObjectExtent) -> u64| {
                pieces.iter().zip(&parts).position(|(piece, part)| (part.len() as u64) < expected(piece))
            };
            let Some(short) = lacks(&|piece| piece.length) else { return Ok(parts) };
            let data_end = pieces[short].file_offset + parts[short].len() as u64;
            let after = match trusts_record {
                true => Box::pin(self.current(ino)).await?,
                false => Box::pin(self.file_on_servers(ino)).await?,
            };
            if after.attr.size <= data_end {
                return Ok(fill(&pieces, parts, data_end));
            }
            match lacks(&|piece| before.stored(piece)) {
                _ if round == 0 => {}
                None => return Ok(fill(&pieces, parts, before.attr.size.min(after.attr.size).max(data_end))),
                Some(lost) if !before.map.stale && before.map == after.map => {
                    // The leader corrects the size after a power cut only once this read has given up its lock.
                    let object = before.object(pieces[lost].stripe).ok_or(Errno::IO)?;
                    let losses = Box::pin(self.peers.placement(object.into())).await?.losses;
                    #[cfg(test)]
                    let losses =
                        if crate::sim::has(crate::sim::CanaryBug::TrustsRecordedSize) { 0 } else { losses };
                    if trusts_record && losses > 0 {
                        (round, trusts_record) = (0, false);
                        continue;
                    }
                    let (stripe, cause) = (pieces[lost].stripe, "the object is missing or too short");
                    return Err(self
                        .report_damage(&before, stripe, self.copies_of(&before, stripe)[0], cause)
                        .await);
                }
                // The file was truncated meanwhile.
                Some(_) if round == ROUNDS_MAX => {
                    parts.truncate(short + 1);
                    return Ok(parts);
                }
                Some(_) => {}
            }
            (before, round) = (Arc::new(after), round + 1);
        }
    }

    /// Bytes that an object is known to have. EIO if it ends before them.
    pub(super) async fn read_exactly(
        &self,
        file: &File,
        stripe: u32,
        Extent { offset, length }: Extent,
    ) -> Result<Bytes, Error> {
        let piece = ObjectExtent { stripe, object_offset: offset, file_offset: offset, length };
        Ok(self
            .read_pieces(file, &[piece])
            .await?
            .pop()
            .filter(|bytes| bytes.len() as u64 == length)
            .ok_or(Errno::IO)?)
    }

    async fn read_pieces(&self, file: &File, pieces: &[ObjectExtent]) -> Result<Vec<Bytes>, Error> {
        let (start, length) = (
            pieces.first().map_or(0, |first| first.file_offset),
            pieces.iter().map(|piece| piece.length).sum::<u64>(),
        );
        let mut mismatches = vec![0; pieces.len()];
        loop {
            let mut buffer = if length < ONE_SIDED_BYTES_MIN as u64 {
                Buffer::heap(0)
            } else {
                Buffer::or_heap(self.buffers.plain.take_unless_stalled(length as usize).await, 0)
            };
            let (exposure, mut reads) = (buffer.expose(), Vec::new());
            for (piece, skip) in pieces.iter().zip(&mismatches) {
                reads.push(self.read_piece(
                    file,
                    piece,
                    (piece.file_offset - start) as usize,
                    &exposure,
                    *skip,
                ));
            }
            let responses = join_all(reads).await;
            drop(exposure);
            let (buffer, mut parts, mut source) = (Bytes::from_owner(buffer), Vec::new(), StoreNumber(0));
            for (piece, response) in pieces.iter().zip(responses) {
                let ((store, response, bulk), at) = (response?, (piece.file_offset - start) as usize);
                let placed = buffer.get(at..at + response.length.min(piece.length) as usize);
                let part = placed.filter(|_| bulk.is_empty()).map_or(bulk, |placed| buffer.slice_ref(placed));
                if checksum::of_range(piece.object_offset, &part) != response.checksums {
                    source = store;
                    break;
                }
                parts.push(part);
            }
            let Some(bad) = pieces.get(parts.len()) else { return Ok(parts) };
            // On a checksum mismatch each copy is tried, and then the first again: it may have been repaired, or the data was corrupted in transit.
            mismatches[parts.len()] += 1;
            if mismatches[parts.len()] > self.copies_of(file, bad.stripe).len() {
                let cause = format!(
                    "checksum mismatch in the {} bytes at offset {} of the file",
                    bad.length, bad.file_offset
                );
                return Err(self.report_damage(file, bad.stripe, source, &cause).await);
            }
            drop((parts, buffer));
            if let Some(request) = read_request(file, bad) {
                Box::pin(self.repair(file, &request)).await;
            }
        }
    }

    async fn read_piece(
        &self,
        file: &File,
        piece: &ObjectExtent,
        at: usize,
        exposure: &RemoteAccessGuard<'_>,
        skip: usize,
    ) -> Result<(StoreNumber, ObjectResponse, Bytes), Error> {
        let Some(request) = read_request(file, piece) else { return Ok(Default::default()) };
        let target = Some((exposure, at..at + piece.length as usize));
        self.call_to_read(file, ObjectIo { request, target, skip, ..ObjectIo::default() }).await
    }

    /// lseek(2) with SEEK_HOLE, or else SEEK_DATA.
    pub(crate) async fn seek(&self, ino: u64, offset: u64, hole: bool) -> Result<u64, Error> {
        let file = self.current(ino).await?;
        let (layout, size) = (&file.layout, file.attr.size);
        if offset >= size {
            return Err(Errno::NXIO.into());
        }
        if offset < file.map.inline.length {
            let read = InlineIo { ino, length: file.map.inline.length, ..InlineIo::default() };
            let head = self.call(MetadataCall::ReadInline(read)).await?.reply.data;
            if let Some(found) = seek_inline(&head, offset, hole) {
                return Ok(found);
            }
        }
        let offset = offset.max(file.map.inline.length);
        let call = if hole { ObjectCall::SeekHole } else { ObjectCall::SeekData };
        // Everything past an object's end is a hole.
        let mut found: Vec<Option<u64>> =
            (0..layout.count()).map(|stripe| hole.then(|| layout.object_length(stripe, offset))).collect();
        for (stripe, response) in
            self.call_objects(&file, |object| Some(call(layout.object_length(object.stripe, offset)))).await?
        {
            found[stripe as usize] = response.offset.or(found[stripe as usize]);
            // An object that is missing has no answer either. A read of its last byte tells whether that is damage.
            let end = file.map.get(stripe).map_or(0, |object| layout.file_end(stripe, object.stat.length));
            if response.offset.is_none() && end > offset {
                Box::pin(self.read_pooled(ino, end - 1, 1)).await?;
            }
        }
        let in_file = (0..)
            .zip(found)
            .filter_map(|(stripe, at)| Some(layout.file_end(stripe, at?.saturating_add(1)) - 1));
        Ok(in_file.min().ok_or(Errno::NXIO)?.min(size))
    }

    /// Whether a part of `range`, which is within the file, has no storage. Inline data has storage also for its zeros.
    pub(crate) async fn has_hole(&self, ino: u64, range: &Range<u64>) -> Result<bool, Error> {
        let file = self.current(ino).await?;
        let start = range.start.max(file.map.inline.length);
        // A seek takes what fallocate(2) has allocated for a hole too.
        Ok(start < range.end
            && self.seek(ino, start, true).await? < range.end
            && self.unallocated(&file, start..range.end).await > 0)
    }
}

/// In inline data, a whole block of zeros is a hole.
fn seek_inline(data: &[u8], offset: u64, hole: bool) -> Option<u64> {
    let mut blocks =
        (0..).zip(data.chunks(checksum::BLOCK as usize)).skip((offset / checksum::BLOCK) as usize);
    let (index, _) = blocks.find(|(_, block)| (**block == checksum::ZEROS) == hole)?;
    Some(offset.max(index * checksum::BLOCK))
}

/// The request that reads `piece`; `None` for a hole.
fn read_request(file: &File, piece: &ObjectExtent) -> Option<ObjectRequest> {
    let extent = Extent { offset: piece.object_offset, length: piece.length };
    Some(ObjectRequest::new(file.object(piece.stripe)?, ObjectCall::Read(extent)))
}

/// Cuts the parts at the file offset `end`, and pads those before it with zeros.
fn fill(pieces: &[ObjectExtent], parts: Vec<Bytes>, end: u64) -> Vec<Bytes> {
    let mut filled = Vec::new();
    for (piece, mut part) in pieces.iter().zip(parts) {
        let length = end.saturating_sub(piece.file_offset).min(piece.length) as usize;
        part.truncate(length);
        let holes = (part.len()..length).step_by(HOLE.len());
        filled.push(part);
        filled.extend(holes.map(|at| Bytes::from_static(&HOLE[..HOLE.len().min(length - at)])));
    }
    filled
}
