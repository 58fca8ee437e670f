//! The receiving half of a link: decodes ring records into frames.
//!
//! The other process may change the shared memory at any time. So a record's control word is read once, and header, access and
//! body are copied out before they are used.
//!
//! Invariant: a record's lengths are checked against the ring and the frame header before use; a region's memory is touched only
//! inside `take`, between `FrameSink::place` and `FrameSink::placed`.

use super::doorbell::Doorbell;
use super::lending::BorrowedMappings;
use super::ring::{Consumer, RecordHeader};
use super::ring_layout::RecordKind;
use super::sender::LENT_RECORD_BYTES;
use crate::frame::{ACCESS_BYTES, FrameKind, HEADER_BYTES, Header, RegionAccessHeader, WireError};
use crate::provider::{FrameSink, LinkError, PayloadDestination};
use crate::region::Span;
use bytes::{Bytes, BytesMut};
use std::os::fd::BorrowedFd;

/// Bodies up to this length share small blocks, so that a long-lived one does not pin a large allocation.
const SMALL_BYTES_MAX: usize = 2 << 10;
/// The size of a block for small bodies.
const BLOCK_BYTES: usize = 8 << 10;

/// The receiving half of a link.
pub struct ShmReceiver {
    ring: Consumer,
    borrower: BorrowedMappings,
    /// A partly received frame and its missing bytes. The bytes so far are in `large`.
    partial: Option<(Header, usize)>,
    small: BytesMut,
    large: BytesMut,
    frames: u64,
    bytes: u64,
}

impl ShmReceiver {
    pub fn new(ring: Consumer) -> ShmReceiver {
        ShmReceiver {
            ring,
            borrower: BorrowedMappings::default(),
            partial: None,
            small: BytesMut::new(),
            large: BytesMut::new(),
            frames: 0,
            bytes: 0,
        }
    }

    /// Frames and bytes received.
    pub fn traffic(&self) -> (u64, u64) {
        (self.frames, self.bytes)
    }

    /// Frees the buffer that only long frames need.
    #[inline]
    pub fn shrink(&mut self) {
        if self.large.capacity() > 0 && self.partial.is_none() {
            self.large = BytesMut::new();
        }
    }

    /// True if the ring is empty.
    #[inline]
    pub fn is_quiet(&self) -> bool {
        self.ring.is_empty()
    }

    /// Asks the other end to ring the doorbell from now on. True if a record is already there.
    pub fn park(&self) -> bool {
        self.ring.park()
    }

    /// Tells the other end to stop ringing the doorbell.
    pub fn unpark(&self) {
        self.ring.unpark();
    }

    /// Processes the next record, and returns the bytes that it represents; `None` if the ring is empty.
    ///
    /// # Errors
    /// The other end violated the protocol, or passed memory that cannot be mapped.
    #[inline]
    pub fn take(
        &mut self,
        socket: BorrowedFd<'_>,
        theirs: &Doorbell,
        sink: &mut dyn FrameSink,
    ) -> Result<Option<usize>, LinkError> {
        let Some(record) = self.ring.next()? else { return Ok(None) };
        let bytes = match record.kind {
            RecordKind::Frame => self.frame(&record, sink)?,
            RecordKind::More => self.more(&record, sink)?,
            RecordKind::Lent => self.lent(&record, socket, sink)?,
            RecordKind::Forget => self.forget(&record)?,
            RecordKind::Jump => 0,
        };
        self.bytes += bytes as u64;
        // Publish the read position at once after copying from the sender's lent memory: the sender waits to release that memory.
        if (self.ring.advance(&record) || record.kind == RecordKind::Lent) && self.ring.publish() {
            theirs.ring();
        }
        Ok(Some(bytes))
    }

    #[inline]
    fn frame(&mut self, record: &RecordHeader, sink: &mut dyn FrameSink) -> Result<usize, WireError> {
        if self.partial.is_some() {
            return Err(WireError("a frame inside a frame"));
        }
        let header = self.header(record)?;
        let carried = record.length - HEADER_BYTES;
        if carried > header.carried() {
            return Err(WireError("a record longer than its frame"));
        }
        if carried < header.carried() {
            make_room(&mut self.large, header.carried(), 0);
            self.ring.append_to(HEADER_BYTES, carried, &mut self.large);
            self.partial = Some((header, header.carried() - carried));
            return Ok(record.length);
        }
        self.frames += 1;
        if is_piece(&header) {
            let access = RegionAccessHeader::decode(&self.ring.read(HEADER_BYTES))?;
            place(&header, &access, sink, |span| self.ring.read_span(HEADER_BYTES + ACCESS_BYTES, span))?;
        } else {
            let body = self.body(carried);
            sink.frame(header, body)?;
        }
        Ok(record.length)
    }

    /// Decodes the frame header of the next record.
    #[inline]
    fn header(&self, record: &RecordHeader) -> Result<Header, WireError> {
        if record.length < HEADER_BYTES {
            return Err(WireError("a record shorter than a header"));
        }
        Header::decode(&self.ring.read(0))
    }

    /// Copies the frame's body out of the ring.
    #[inline]
    fn body(&mut self, length: usize) -> Bytes {
        if length == 0 {
            return Bytes::new();
        }
        let (buffer, block) = match length {
            0..=SMALL_BYTES_MAX => (&mut self.small, BLOCK_BYTES),
            _ => (&mut self.large, 0),
        };
        make_room(buffer, length, block);
        self.ring.append_to(HEADER_BYTES, length, buffer);
        buffer.split().freeze()
    }

    fn more(&mut self, record: &RecordHeader, sink: &mut dyn FrameSink) -> Result<usize, WireError> {
        let (header, missing) = self.partial.take().ok_or(WireError("continuation without a frame"))?;
        if record.length == 0 || record.length > missing {
            return Err(WireError("continuation beyond the end of a frame"));
        }
        self.ring.append_to(0, record.length, &mut self.large);
        if record.length < missing {
            self.partial = Some((header, missing - record.length));
            return Ok(record.length);
        }
        self.frames += 1;
        let body = self.large.split().freeze();
        if is_piece(&header) {
            let (access, bytes) =
                body.split_first_chunk().ok_or(WireError("transfer data without an access header"))?;
            place(&header, &RegionAccessHeader::decode(access)?, sink, |span| span.fill(bytes))?;
        } else {
            sink.frame(header, body)?;
        }
        Ok(record.length)
    }

    /// Copies a one-sided payload straight from the sender's mapped memory.
    fn lent(
        &mut self,
        record: &RecordHeader,
        socket: BorrowedFd<'_>,
        sink: &mut dyn FrameSink,
    ) -> Result<usize, LinkError> {
        if self.partial.is_some() || record.length != LENT_RECORD_BYTES {
            return Err(WireError("unexpected shared buffer reference").into());
        }
        let header = self.header(record)?;
        if !is_piece(&header) {
            return Err(WireError("shared buffer reference without transfer data").into());
        }
        let access = RegionAccessHeader::decode(&self.ring.read(HEADER_BYTES))?;
        let number = u64::from_le_bytes(self.ring.read(LENT_RECORD_BYTES - 16));
        let offset = u64::from_le_bytes(self.ring.read(LENT_RECORD_BYTES - 8));
        let memory = self.borrower.memory(number, socket)?;
        let offset =
            usize::try_from(offset).ok().filter(|offset| memory.holds(*offset, header.bulk as usize));
        let offset = offset.ok_or(LinkError::Wire(WireError("shared buffer reference out of bounds")))?;
        place(&header, &access, sink, |span| memory.read_span(offset, span))?;
        self.frames += 1;
        Ok(HEADER_BYTES + header.carried())
    }

    fn forget(&mut self, record: &RecordHeader) -> Result<usize, WireError> {
        if record.length != 8 {
            return Err(WireError("shared buffer release without an id"));
        }
        self.borrower.forget(u64::from_le_bytes(self.ring.read(0)));
        Ok(0)
    }
}

/// True if the frame's bulk goes into a region.
#[inline]
fn is_piece(header: &Header) -> bool {
    matches!(header.kind, FrameKind::Write | FrameKind::ReadData) && header.bulk > 0
}

/// Copies a one-sided payload to where the sink directs.
fn place(
    header: &Header,
    access: &RegionAccessHeader,
    sink: &mut dyn FrameSink,
    copy: impl FnOnce(&Span),
) -> Result<(), WireError> {
    let PayloadDestination::Span(span) = sink.place(header, access)? else { return Ok(()) };
    assert_eq!(span.length(), header.bulk as usize, "a place is as long as its piece");
    copy(&span);
    sink.placed(header, access)
}

/// Ensures room for `length` more bytes, allocating at least `block`. The old allocation is reused if all its slices are dropped.
#[inline]
fn make_room(buffer: &mut BytesMut, length: usize, block: usize) {
    if buffer.capacity() - buffer.len() < length {
        buffer.reserve(length.max(block));
    }
}
