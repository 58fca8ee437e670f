//! The receiving half of an RDMA link: reassembles frames from messages.
//!
//! A message holds the next at most [`SLOT_BYTES`](super::SLOT_BYTES) bytes of the frame stream. A header and its access header
//! are never split. A message's immediate data is a credit update: the wrapping count of messages that its sender has consumed.
//! An empty message carries only that.
//!
//! Invariant: the peer never exceeds its window; a region's memory is touched only where `FrameSink::place` directed, until the piece
//! is placed or the region is detached.

use crate::frame::{ACCESS_BYTES, FrameKind, HEADER_BYTES, Header, RegionAccessHeader, WireError};
use crate::provider::{FrameSink, PayloadDestination};
use crate::region::Span;
use bytes::{Bytes, BytesMut};

/// Bodies up to this length share small blocks, so that a long-lived one does not pin a large allocation.
const SMALL_BYTES_MAX: usize = 2 << 10;
/// The size of a block for small bodies.
const BLOCK_BYTES: usize = 8 << 10;

/// A partly received frame.
enum PartialFrame {
    Frame { header: Header, body: BytesMut },
    Piece { header: Header, access: RegionAccessHeader, place: Option<Span>, done: usize },
}

/// The receiving half of a link.
pub struct VerbsReceiver {
    partial: Option<PartialFrame>,
    small: BytesMut,
    /// Messages that the peer may send without a credit update.
    window: u32,
    /// Messages consumed so far.
    consumed: u32,
    /// The count of consumed messages that was last sent to the peer.
    advertised: u32,
    frames: u64,
    bytes: u64,
}

impl VerbsReceiver {
    /// A receiver with a window of this many messages.
    pub fn new(window: u32) -> VerbsReceiver {
        let (partial, small) = (None, BytesMut::new());
        VerbsReceiver { partial, small, window, consumed: 0, advertised: 0, frames: 0, bytes: 0 }
    }

    /// Frames and bytes received.
    pub fn traffic(&self) -> (u64, u64) {
        (self.frames, self.bytes)
    }

    /// The credit update for an outgoing message; marks it as sent.
    pub fn advertise(&mut self) -> u32 {
        self.advertised = self.consumed;
        self.consumed
    }

    /// True if half the window is consumed, so that a credit update must be sent.
    pub fn needs_credit_update(&self) -> bool {
        self.consumed.wrapping_sub(self.advertised) >= self.window.div_ceil(2)
    }

    /// Processes a message.
    ///
    /// # Errors
    /// The other end violated the protocol.
    pub fn take(&mut self, mut message: &[u8], sink: &mut dyn FrameSink) -> Result<(), WireError> {
        if message.is_empty() {
            return Ok(());
        }
        self.consumed = self.consumed.wrapping_add(1);
        if self.consumed.wrapping_sub(self.advertised) > self.window {
            return Err(WireError("more messages than buffers were promised"));
        }
        self.bytes += message.len() as u64;
        while !message.is_empty() {
            message = match self.partial.take() {
                Some(PartialFrame::Frame { header, body }) => self.more(header, body, message, sink)?,
                Some(PartialFrame::Piece { header, access, place, done }) => {
                    self.piece(header, access, place, done, message, sink)?
                }
                None => self.begin(message, sink)?,
            };
        }
        Ok(())
    }

    fn begin<'a>(&mut self, message: &'a [u8], sink: &mut dyn FrameSink) -> Result<&'a [u8], WireError> {
        let (header, rest) = message
            .split_first_chunk::<HEADER_BYTES>()
            .ok_or(WireError("a message that ends in a header"))?;
        let header = Header::decode(header)?;
        if matches!(header.kind, FrameKind::Write | FrameKind::ReadData) && header.bulk > 0 {
            let (access, rest) = rest
                .split_first_chunk::<ACCESS_BYTES>()
                .ok_or(WireError("a message that ends in an access"))?;
            let access = RegionAccessHeader::decode(access)?;
            let place = match sink.place(&header, &access)? {
                PayloadDestination::Span(span) if span.length() == header.bulk as usize => Some(span),
                PayloadDestination::Span(_) => return Err(WireError("transfer data length mismatch")),
                PayloadDestination::Skip => None,
            };
            return self.piece(header, access, place, 0, rest, sink);
        }
        let carried = header.carried();
        if carried > rest.len() {
            let mut body = BytesMut::with_capacity(carried);
            body.extend_from_slice(rest);
            self.partial = Some(PartialFrame::Frame { header, body });
            return Ok(&[]);
        }
        let (body, rest) = rest.split_at(carried);
        let body = self.copied(body);
        self.frames += 1;
        sink.frame(header, body)?;
        Ok(rest)
    }

    fn more<'a>(
        &mut self,
        header: Header,
        mut body: BytesMut,
        message: &'a [u8],
        sink: &mut dyn FrameSink,
    ) -> Result<&'a [u8], WireError> {
        let (more, rest) = message.split_at(message.len().min(header.carried() - body.len()));
        body.extend_from_slice(more);
        if body.len() < header.carried() {
            self.partial = Some(PartialFrame::Frame { header, body });
        } else {
            self.frames += 1;
            sink.frame(header, body.freeze())?;
        }
        Ok(rest)
    }

    fn piece<'a>(
        &mut self,
        header: Header,
        access: RegionAccessHeader,
        place: Option<Span>,
        done: usize,
        message: &'a [u8],
        sink: &mut dyn FrameSink,
    ) -> Result<&'a [u8], WireError> {
        let length = header.bulk as usize;
        let (bytes, rest) = message.split_at(message.len().min(length - done));
        if let Some(part) = place.as_ref().and_then(|place| place.part(done, bytes.len())) {
            part.fill(bytes);
        }
        let done = done + bytes.len();
        if done < length {
            self.partial = Some(PartialFrame::Piece { header, access, place, done });
            return Ok(rest);
        }
        self.frames += 1;
        if place.is_some() {
            sink.placed(&header, &access)?;
        }
        Ok(rest)
    }

    fn copied(&mut self, body: &[u8]) -> Bytes {
        if body.is_empty() {
            return Bytes::new();
        }
        if body.len() > SMALL_BYTES_MAX {
            return Bytes::copy_from_slice(body);
        }
        if self.small.capacity() - self.small.len() < body.len() {
            self.small.reserve(BLOCK_BYTES);
        }
        self.small.extend_from_slice(body);
        self.small.split().freeze()
    }

    /// Stops writing into this local region.
    pub fn detach_region(&mut self, region: u64) {
        if let Some(PartialFrame::Piece { header, access, place, .. }) = &mut self.partial
            && header.kind == FrameKind::Write
            && access.region == region
        {
            *place = None;
        }
    }
}

#[cfg(test)]
mod tests;
