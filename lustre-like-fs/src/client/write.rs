//! Changing a file's data: write, append, truncate, allocate, sync.
//!
//! The `_open` methods need a handle that is open for writing; the public ones open one for the call.

use super::file::File;
use super::{Caller, Client};
use crate::buffers::{Exposure, Payload};
use crate::checksum;
use crate::error::Error;
use crate::layout::{FILE_BYTES_MAX, Piece};
use crate::rpc::{
    Allocate, AllocateMode, Extent, MetadataCall, ObjectCall, ObjectRef, ObjectRequest, TRANSFER_BYTES_MAX,
};
use crate::wire::MetaVerb;
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;

impl Client {
    /// Writes at `offset`; returns how many bytes were written, all of them unless a disk is full.
    ///
    /// # Errors
    /// Nothing was written: a server's errno, or it cannot be reached.
    pub async fn write(&self, ino: u64, offset: u64, bytes: Bytes) -> Result<u64, Error> {
        self.while_open(self.caller(0, 0), ino, Box::pin(self.write_open(ino, offset, &bytes.into()))).await
    }

    pub(crate) async fn write_open(&self, ino: u64, offset: u64, payload: &Payload) -> Result<u64, Error> {
        let end = end_of(offset, payload.bytes.len() as u64)?;
        let (mut file, mut pieces) = (self.file(ino).await?, Vec::<Piece>::new());
        for start in (offset..end).step_by(TRANSFER_BYTES_MAX) {
            pieces.extend(file.layout.pieces(start, (end - start).min(TRANSFER_BYTES_MAX as u64)));
        }
        for piece in &pieces {
            self.assign(&mut file, piece.stripe).await?;
        }
        let (exposure, mut writes) = (payload.expose(), Vec::new());
        for piece in &pieces {
            let (start, call) =
                ((piece.file_offset - offset) as usize, ObjectCall::Write(piece.object_offset));
            writes.push(self.send(
                &file,
                piece.stripe,
                call,
                payload,
                start..start + piece.length as usize,
                &exposure,
            ));
        }
        let mut written = 0;
        for result in join_all(writes).await {
            match result {
                Ok(length) => written += length,
                Err(error) if written == 0 || matches!(error, Error::Stopped) => return Err(error),
                Err(_) => break,
            }
        }
        Ok(written)
    }

    /// Writes at the end of the file, wherever that is when its turn comes; returns how many bytes were written.
    ///
    /// # Errors
    /// Nothing was written: a server's errno, or it cannot be reached.
    pub async fn append(&self, caller: Caller, ino: u64, bytes: Bytes) -> Result<u64, Error> {
        self.while_open(caller, ino, Box::pin(self.append_open(caller, ino, &bytes.into()))).await
    }

    pub(crate) async fn append_open(
        &self,
        caller: Caller,
        ino: u64,
        payload: &Payload,
    ) -> Result<u64, Error> {
        let mut file = self.file(ino).await?;
        if payload.bytes.is_empty() {
            return Ok(0);
        }
        self.assign(&mut file, 0).await?;
        self.send(
            &file,
            0,
            ObjectCall::Append(caller.operation),
            payload,
            0..payload.bytes.len(),
            &payload.expose(),
        )
        .await
    }

    /// One write or append of `range` of the payload.
    async fn send(
        &self,
        file: &File,
        stripe: u32,
        call: ObjectCall,
        payload: &Payload,
        range: Range<usize>,
        exposure: &Exposure<'_>,
    ) -> Result<u64, Error> {
        let (node, bytes) = (file.layout.server(stripe), payload.bytes.slice(range.clone()));
        let checksums =
            checksum::of_range(if let ObjectCall::Write(offset) = call { offset } else { 0 }, &bytes);
        let inline =
            ObjectRequest { checksums, ..ObjectRequest::new(file.object(stripe).ok_or(Errno::IO)?, call) };
        let mut buffer = if node == self.peers.local() { None } else { exposure.grant(node, range) };
        loop {
            let bulk = if buffer.is_some() { Bytes::new() } else { bytes.clone() };
            let (response, _) = self
                .call_object(file, ObjectRequest { buffer: buffer.take(), ..inline.clone() }, bulk, exposure)
                .await?;
            if !response.transfer_failed {
                return Ok(response.length);
            }
        }
    }

    /// Makes sure that the metadata server knows of an object before it is created.
    async fn assign(&self, file: &mut Arc<File>, stripe: u32) -> Result<(), Error> {
        if file.object(stripe).is_none() {
            let object = ObjectRef { ino: file.attr.ino, stripe, must_exist: false };
            *file = Arc::new(File::of(&Box::pin(self.call(MetadataCall::Assign(object))).await?)?);
        }
        Ok(())
    }

    pub(super) async fn truncate(&self, file: File, size: u64) -> Result<(), Error> {
        let mut file = Arc::new(file);
        if let Some(last) = end_of(0, size)?.checked_sub(1) {
            let stripe = file.layout.pieces(last, 1)[0].stripe;
            self.assign(&mut file, stripe).await?;
        }
        self.call_objects(&file, |object| {
            Some(ObjectCall::Truncate(file.layout.object_length(object.stripe, size)))
        })
        .await
        .map(drop)
    }

    /// fallocate(2) on a range of the file: plain, KEEP_SIZE, or PUNCH_HOLE with KEEP_SIZE.
    ///
    /// # Errors
    /// EFBIG, EOPNOTSUPP, ENOSPC; a server's errno, or it cannot be reached.
    pub async fn allocate(&self, ino: u64, mode: u32, offset: u64, length: u64) -> Result<(), Error> {
        self.while_open(self.caller(0, 0), ino, Box::pin(self.allocate_open(ino, mode, offset, length))).await
    }

    pub(crate) async fn allocate_open(
        &self,
        ino: u64,
        mode: u32,
        offset: u64,
        length: u64,
    ) -> Result<(), Error> {
        let mode = AllocateMode::try_from(mode.cast_signed()).map_err(|_| Errno::OPNOTSUPP)?;
        let (end, mut file) = (end_of(offset, length)?, Arc::new(self.fetch(ino).await?));
        for stripe in 0..file.layout.count() {
            if mode != AllocateMode::PunchHole && !file.layout.object_range(stripe, offset..end).is_empty() {
                self.assign(&mut file, stripe).await?;
            }
        }
        let call = |object: ObjectRef| {
            let range = file.layout.object_range(object.stripe, offset..end);
            let extent = Extent { offset: range.start, length: range.end - range.start };
            (extent.length > 0).then_some(ObjectCall::Allocate(Allocate { mode: mode.into(), extent }))
        };
        self.call_objects(&file, call).await.map(drop)
    }

    /// Returns when all that was written to the file, by anybody, and all metadata are on disk.
    ///
    /// # Errors
    /// Nothing is promised then.
    pub async fn sync(&self, ino: u64) -> Result<(), Error> {
        let known = self.file(ino).await?;
        let (objects, metadata) = tokio::join!(
            self.call_objects(&known, |_| Some(ObjectCall::Sync(()))),
            self.call(MetadataCall::SyncFile(ino))
        );
        let current = File::of(&objects.and(metadata)?)?;
        // Other nodes may have added objects.
        let is_new = |stripe| {
            known.object(stripe).is_none() || known.layout.server(stripe) != current.layout.server(stripe)
        };
        self.call_objects(&current, |object| is_new(object.stripe).then_some(ObjectCall::Sync(())))
            .await
            .map(drop)
    }

    /// Returns when all metadata are on disk.
    ///
    /// # Errors
    /// Nothing is promised then.
    pub async fn sync_metadata(&self) -> Result<(), Error> {
        self.ask(MetaVerb::Sync(())).await.map(drop)
    }
}

fn end_of(offset: u64, length: u64) -> Result<u64, Errno> {
    offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX).ok_or(Errno::FBIG)
}
