//! The receive side of a TCP link: parses records into frames.
//!
//! ```text
//!  socket -> shared buffer -----> a record <= SHARED_BYTES_MAX: decrypted in place; frames are slices of the buffer
//!         -> own allocation ----> a longer record: one message
//!         -> the region --------> a direct record: payload of the preceding one-sided frame (if encrypted, after decryption)
//! ```
//!
//! One system call reads the rest of a detached record (one that bypasses the shared buffer) and the beginning of the next, but
//! not so much that payload would have to be copied out of the buffer.
//!
//! Invariant: while `detached` is set, every byte in `buffer` comes after its body; a region's memory is written only while
//! `piece` refers to it.

use super::cipher::{Decryptor, TAG_BYTES};
use super::record::{DIRECT_BYTES_MIN, PREFIX_BYTES, RecordPrefix, SHARED_BYTES_MAX};
use super::sys::{self, ReadTarget};
use crate::frame::{ACCESS_BYTES, FrameKind, HEADER_BYTES, Header, RegionAccessHeader, WireError};
use crate::provider::{FrameSink, PayloadDestination};
use crate::reactor::{BufferPool, RECEIVE_BYTES, SPARE_BYTES_MIN};
use crate::region::{Contents, Memory, Span};
use bytes::{Buf, Bytes, BytesMut};
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

/// Bytes read beyond a detached record: its tag, the next one-sided frame's record, and the prefix of that frame's payload.
const LOOKAHEAD_BYTES: usize =
    TAG_BYTES + PREFIX_BYTES + HEADER_BYTES + ACCESS_BYTES + TAG_BYTES + PREFIX_BYTES;

/// A record whose body is received outside the shared buffer.
struct DetachedRecord {
    prefix: [u8; PREFIX_BYTES],
    record: RecordPrefix,
    filled: usize,
    destination: BodyDestination,
}

enum BodyDestination {
    Span(Span),
    Buffer(BytesMut),
}

/// A one-sided frame whose payload is still arriving.
struct PartialPayload {
    header: Header,
    access: RegionAccessHeader,
    /// The payload's destination; `None` discards it.
    place: Option<Span>,
    done: usize,
}

/// The receive state of a link.
pub struct ReceiveState {
    buffer: BytesMut,
    detached: Option<DetachedRecord>,
    piece: Option<PartialPayload>,
    opener: Option<Decryptor>,
    frames: u64,
    /// The last record was read outside the shared buffer, so the next one may be too.
    bulk: bool,
}

/// The result of one read.
pub struct ReadResult {
    pub bytes: usize,
    /// The read was short, so the socket was empty.
    pub drained: bool,
}

impl ReceiveState {
    /// An inbox that starts with the bytes read beyond the handshake.
    pub fn new(opener: Option<Decryptor>, early: &[u8], buffers: &BufferPool) -> ReceiveState {
        let mut buffer = BytesMut::new();
        if !early.is_empty() {
            buffer = buffers.borrow_receive();
            buffer.extend_from_slice(early);
        }
        ReceiveState { buffer, detached: None, piece: None, opener, frames: 0, bulk: false }
    }

    /// The capacity of the receive buffer.
    #[cfg(test)]
    pub fn held_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// The number of complete frames received.
    pub fn frames(&self) -> u64 {
        self.frames
    }

    /// Reads from the socket once.
    ///
    /// # Errors
    /// recv(2).
    pub fn fill(&mut self, socket: BorrowedFd<'_>, buffers: &BufferPool) -> io::Result<ReadResult> {
        self.make_room(buffers);
        let spare = self.buffer.capacity() - self.buffer.len();
        let more = if self.bulk || self.piece.is_some() { LOOKAHEAD_BYTES } else { spare };
        let Some(apart) = &mut self.detached else {
            let (_, bytes) = sys::receive(socket, ReadTarget::None, &mut self.buffer, more)?;
            return Ok(ReadResult { bytes, drained: bytes < more });
        };
        let missing = apart.record.length - apart.filled;
        let (there, behind) = match &mut apart.destination {
            BodyDestination::Buffer(fresh) => {
                sys::receive(socket, ReadTarget::Buffer(fresh, missing), &mut self.buffer, more)?
            }
            BodyDestination::Span(span) => match span.part(apart.filled, missing) {
                Some(rest) if missing > 0 => {
                    sys::receive(socket, ReadTarget::Span(&rest), &mut self.buffer, more)?
                }
                _ => sys::receive(socket, ReadTarget::None, &mut self.buffer, more)?,
            },
        };
        apart.filled += there;
        Ok(ReadResult { bytes: there + behind, drained: there + behind < missing + more })
    }

    fn make_room(&mut self, buffers: &BufferPool) {
        if self.buffer.capacity() == 0 {
            self.buffer = buffers.borrow_receive();
        }
        let (length, spare) = (self.buffer.len(), self.buffer.capacity() - self.buffer.len());
        let whole = RECEIVE_BYTES.saturating_sub(length).max(SPARE_BYTES_MIN);
        if !self.buffer.try_reclaim(whole) && spare < SPARE_BYTES_MIN {
            let mut fresh = buffers.borrow_receive();
            fresh.reserve(length + SPARE_BYTES_MIN);
            fresh.extend_from_slice(&self.buffer);
            buffers.give_receive(std::mem::replace(&mut self.buffer, fresh));
        }
    }

    /// Returns the buffer to the pool if it is empty.
    pub fn release_buffer(&mut self, buffers: &BufferPool) {
        if self.buffer.is_empty() && self.buffer.capacity() > 0 {
            buffers.give_receive(std::mem::take(&mut self.buffer));
        }
    }

    /// Delivers all complete frames to the sink.
    ///
    /// # Errors
    /// The other end violated the protocol.
    pub fn deliver(&mut self, sink: &mut dyn FrameSink) -> Result<(), WireError> {
        let tag = if self.opener.is_some() { TAG_BYTES } else { 0 };
        loop {
            if let Some(mut apart) = self.detached.take() {
                apart.take_from(&mut self.buffer);
                let tag = if RecordPrefix::is_bare(apart.prefix) { 0 } else { tag };
                if apart.filled < apart.record.length || self.buffer.len() < tag {
                    self.detached = Some(apart);
                    return Ok(());
                }
                self.finish(apart, sink)?;
                continue;
            }
            let Some(prefix) = self.buffer.first_chunk::<PREFIX_BYTES>().copied() else { return Ok(()) };
            let record = RecordPrefix::decode(prefix, tag)?;
            if record.direct || record.length > SHARED_BYTES_MAX {
                self.begin_detached(prefix, record)?;
                continue;
            }
            self.bulk = false;
            if self.buffer.len() < PREFIX_BYTES + record.length + tag {
                return Ok(());
            }
            self.shared(prefix, record, tag, sink)?;
        }
    }

    /// Processes a record that lies entirely in the shared buffer.
    fn shared(
        &mut self,
        prefix: [u8; PREFIX_BYTES],
        record: RecordPrefix,
        tag: usize,
        sink: &mut dyn FrameSink,
    ) -> Result<(), WireError> {
        let mut body = self.buffer.split_to(PREFIX_BYTES + record.length + tag);
        body.advance(PREFIX_BYTES);
        if let Some(opener) = &mut self.opener {
            let (body, tag) = body.split_at_mut(record.length);
            opener.open(prefix, body, tag.first_chunk().copied().unwrap_or_default())?;
        }
        body.truncate(record.length);
        self.unpack(body.freeze(), sink)
    }

    fn begin_detached(&mut self, prefix: [u8; PREFIX_BYTES], record: RecordPrefix) -> Result<(), WireError> {
        let destination = match (&self.piece, record.direct) {
            (Some(piece), true) => {
                if record.length > piece.header.bulk as usize - piece.done {
                    return Err(WireError("more bytes than the piece has"));
                }
                let is_bare = RecordPrefix::is_bare(prefix);
                match &piece.place {
                    // Nothing authenticates a bare record but the seal of its payload.
                    Some(span) if is_bare && span.contents() == Contents::Plaintext => {
                        return Err(WireError("unprotected data for a region of plaintext"));
                    }
                    Some(span) if is_bare || self.opener.is_none() => {
                        span.part(piece.done, record.length).map(BodyDestination::Span)
                    }
                    // Ciphertext must not be read into the region: another link may already have placed the same bytes there.
                    _ => None,
                }
            }
            (None, false) => None,
            _ => return Err(WireError("unexpected or missing transfer data")),
        };
        let destination =
            destination.unwrap_or_else(|| BodyDestination::Buffer(BytesMut::with_capacity(record.length)));
        self.bulk = true;
        self.buffer.advance(PREFIX_BYTES);
        self.detached = Some(DetachedRecord { prefix, record, filled: 0, destination });
        Ok(())
    }

    /// Processes a record whose body was read outside the shared buffer; its authentication tag is in that buffer.
    fn finish(&mut self, mut apart: DetachedRecord, sink: &mut dyn FrameSink) -> Result<(), WireError> {
        if let Some(opener) = self.opener.as_mut().filter(|_| !RecordPrefix::is_bare(apart.prefix)) {
            let tag = self.buffer.first_chunk().copied().unwrap_or_default();
            self.buffer.advance(TAG_BYTES);
            if let BodyDestination::Buffer(fresh) = &mut apart.destination {
                opener.open(apart.prefix, fresh, tag)?;
            }
        }
        match apart.destination {
            BodyDestination::Buffer(fresh) if !apart.record.direct => {
                return self.unpack(fresh.freeze(), sink);
            }
            BodyDestination::Buffer(fresh) => self.fill_piece(&fresh),
            BodyDestination::Span(_) => {}
        }
        self.piece_grown(apart.record.length, sink)
    }

    /// Copies one-sided payload into its destination region, unless it is being discarded.
    fn fill_piece(&self, bytes: &[u8]) {
        let part = self.piece.as_ref().and_then(|piece| piece.place.as_ref()?.part(piece.done, bytes.len()));
        if let Some(part) = part {
            part.fill(bytes);
        }
    }

    fn piece_grown(&mut self, bytes: usize, sink: &mut dyn FrameSink) -> Result<(), WireError> {
        let Some(piece) = &mut self.piece else { return Ok(()) };
        piece.done += bytes;
        if piece.done < piece.header.bulk as usize {
            return Ok(());
        }
        self.frames += 1;
        match self.piece.take() {
            Some(PartialPayload { header, access, place: Some(_), .. }) => sink.placed(&header, &access),
            _ => Ok(()),
        }
    }

    /// Delivers the frames of a record.
    fn unpack(&mut self, mut body: Bytes, sink: &mut dyn FrameSink) -> Result<(), WireError> {
        if self.piece.is_some() {
            return Err(WireError("a frame where transfer data was expected"));
        }
        while !body.is_empty() {
            let header = body.first_chunk().ok_or(WireError("a record that ends in a header"))?;
            let header = Header::decode(header)?;
            body.advance(HEADER_BYTES);
            if matches!(header.kind, FrameKind::Write | FrameKind::ReadData) && header.bulk > 0 {
                self.unpack_piece(header, &mut body, sink)?;
                continue;
            }
            if body.len() < header.carried() {
                return Err(WireError("a record that ends in a frame"));
            }
            self.frames += 1;
            sink.frame(header, body.split_to(header.carried()))?;
        }
        Ok(())
    }

    fn unpack_piece(
        &mut self,
        header: Header,
        body: &mut Bytes,
        sink: &mut dyn FrameSink,
    ) -> Result<(), WireError> {
        let access = body.first_chunk().ok_or(WireError("a record that ends in an access"))?;
        let access = RegionAccessHeader::decode(access)?;
        body.advance(ACCESS_BYTES);
        let length = header.bulk as usize;
        let direct = length >= DIRECT_BYTES_MIN;
        let fits = if direct { body.is_empty() } else { body.len() >= length };
        if !fits {
            return Err(WireError("missing transfer data"));
        }
        let place = match sink.place(&header, &access)? {
            PayloadDestination::Span(span) if span.length() == length => Some(span),
            PayloadDestination::Span(_) => return Err(WireError("transfer data length mismatch")),
            PayloadDestination::Skip => None,
        };
        if direct {
            self.piece = Some(PartialPayload { header, access, place, done: 0 });
            return Ok(());
        }
        self.frames += 1;
        let bytes = body.split_to(length);
        match place {
            Some(span) => {
                span.fill(&bytes);
                sink.placed(&header, &access)
            }
            None => Ok(()),
        }
    }

    /// If the one-sided payload being received matches the predicate, stops storing it; the rest is read and discarded.
    pub fn discard_piece(&mut self, predicate: impl Fn(&RegionAccessHeader, &Arc<Memory>) -> bool) {
        let Some(piece) = &mut self.piece else { return };
        if !piece.place.as_ref().is_some_and(|span| predicate(&piece.access, span.memory().0)) {
            return;
        }
        piece.place = None;
        let Some(apart) = &mut self.detached else { return };
        if let BodyDestination::Span(span) = &apart.destination {
            // The record must still be read to its end, so continue in a private buffer.
            let mut fresh = BytesMut::with_capacity(apart.record.length);
            fresh.resize(apart.filled, 0);
            if let Some(came) = span.part(0, apart.filled) {
                came.copy_to(&mut fresh);
            }
            apart.destination = BodyDestination::Buffer(fresh);
        }
    }
}

impl DetachedRecord {
    /// Moves body bytes out of the shared buffer.
    fn take_from(&mut self, buffer: &mut BytesMut) {
        let took = self.put(buffer);
        buffer.advance(took);
    }

    /// Appends bytes to the body, and returns how many it took.
    fn put(&mut self, bytes: &[u8]) -> usize {
        let took = bytes.len().min(self.record.length - self.filled);
        if took == 0 {
            return 0;
        }
        match &mut self.destination {
            BodyDestination::Buffer(fresh) => fresh.extend_from_slice(&bytes[..took]),
            BodyDestination::Span(span) => {
                if let Some(part) = span.part(self.filled, took) {
                    part.fill(&bytes[..took]);
                }
            }
        }
        self.filled += took;
        took
    }
}
