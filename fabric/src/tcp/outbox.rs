//! The send side of a TCP link: packs frames into records, and buffers them until the socket takes them.
//!
//! ```text
//!  push: | prefix header body | prefix header head ^ |      copied bytes, in `copied`
//!        parts:  Copied(n) .................... Held(bulk), Piece(span): referenced memory, sent without a copy
//! ```
//!
//! Small frames are appended to one open record, which ends when it is full, when a large frame follows, or on a flush. With
//! encryption everything but a sealed payload is copied, and then encrypted in place.
//!
//! Invariant: records lie in the send buffer in the order in which they were begun, and only the last one may still grow.

use super::cipher::{Encryptor, TAG_BYTES};
use super::record::{
    DIRECT_BYTES_MIN, PREFIX_BYTES, RECORD_BYTES_MAX, RecordPrefix, SHARED_BYTES_MAX, SMALL_BYTES_MAX,
};
use super::send_buffer::{SendBuffer, SendPart};
use super::sys::{self, IoVector};
use crate::frame::{FrameKind, HEADER_BYTES};
use crate::provider::{Frame, FrameBody};
use crate::reactor::BufferPool;
use crate::region::{Contents, Span};
use bytes::Bytes;
use std::sync::Arc;

/// The size of a link's send buffer; the last frame may exceed it.
pub const ROOM_BYTES: usize = 256 << 10;
/// A message part of at least this size is referenced instead of copied.
const HELD_BYTES_MIN: usize = 4 << 10;
/// Bytes of one-sided payload in one encrypted record: few enough for the receiver to decrypt them while they are in the CPU cache.
const SEALED_PIECE_BYTES: usize = 64 << 10;

/// The record to which frames are being appended.
struct OpenRecord {
    /// The offset of the record's length prefix in `SendBuffer::copied`.
    at: usize,
    /// Bytes of the record's body so far.
    length: usize,
}

/// The send state of a link.
pub struct SendState {
    buffer: SendBuffer,
    open: Option<OpenRecord>,
    sealer: Option<Encryptor>,
    queued: usize,
    blocked: bool,
    buffers: Arc<BufferPool>,
}

impl SendState {
    pub fn new(sealer: Option<Encryptor>, buffers: Arc<BufferPool>) -> SendState {
        SendState { buffer: SendBuffer::default(), open: None, sealer, queued: 0, blocked: false, buffers }
    }

    /// Bytes that may still be pushed.
    pub fn room(&self) -> usize {
        if self.blocked { 0 } else { ROOM_BYTES.saturating_sub(self.queued) }
    }

    /// The capacity of the send buffer.
    #[cfg(test)]
    pub fn held_bytes(&self) -> usize {
        self.buffer.copied.capacity()
    }

    /// Records that the socket is full.
    pub fn block(&mut self) {
        self.blocked = true;
    }

    /// Appends a frame.
    pub fn push(&mut self, frame: Frame) {
        let header = frame.header.encode();
        match frame.body {
            FrameBody::Piece(access, span) => {
                debug_assert!(matches!(frame.header.kind, FrameKind::Write | FrameKind::ReadData));
                debug_assert_eq!(span.length(), frame.header.bulk as usize, "a piece is as long as it says");
                let inside = if span.length() < DIRECT_BYTES_MIN { span.length() } else { 0 };
                let access = access.encode();
                self.room_in_record(HEADER_BYTES + access.len() + inside);
                self.add(&header);
                self.add(&access);
                if inside > 0 {
                    self.add_span(&span);
                } else if span.length() > 0 {
                    self.end();
                    self.direct(span);
                }
            }
            FrameBody::Access(access) => {
                let access = access.encode();
                self.room_in_record(HEADER_BYTES + access.len());
                self.add(&header);
                self.add(&access);
            }
            FrameBody::Message(head, bulk) => {
                debug_assert_eq!(head.len() + bulk.len(), frame.header.carried(), "all that it carries");
                self.message(&header, head, bulk);
            }
            FrameBody::Empty => {
                self.room_in_record(HEADER_BYTES);
                self.add(&header);
            }
        }
    }

    fn message(&mut self, header: &[u8], head: Bytes, bulk: Bytes) {
        let carried = head.len() + bulk.len();
        if carried <= SMALL_BYTES_MAX {
            self.room_in_record(header.len() + carried);
            self.add(header);
            self.add(&head);
            self.add(&bulk);
        } else {
            debug_assert!(header.len() + carried <= RECORD_BYTES_MAX, "a frame carries a chunk at most");
            self.end();
            self.begin();
            self.buffer.copied.reserve(if self.sealer.is_some() {
                carried + TAG_BYTES + header.len()
            } else {
                0
            });
            self.add(header);
            self.hold(head);
            self.hold(bulk);
            self.end();
        }
    }

    /// Ensures that a record with room for `bytes` is open.
    fn room_in_record(&mut self, bytes: usize) {
        if self.open.as_ref().is_some_and(|open| open.length + bytes > SHARED_BYTES_MAX) {
            self.end();
        }
        if self.open.is_none() {
            self.begin();
        }
    }

    fn begin(&mut self) {
        if self.buffer.copied.capacity() == 0 {
            self.buffer.copied = self.buffers.borrow_send();
        }
        self.open = Some(OpenRecord { at: self.buffer.copied.len(), length: 0 });
        self.copy(&[0; PREFIX_BYTES]);
    }

    /// Closes the open record, if any: writes its length into the prefix, and encrypts it.
    pub fn end(&mut self) {
        let Some(open) = self.open.take() else { return };
        let prefix = RecordPrefix { length: open.length, direct: false }.encode(self.tag_bytes());
        let (front, body) = self.buffer.copied[open.at..].split_at_mut(PREFIX_BYTES);
        front.copy_from_slice(&prefix);
        if let Some(sealer) = &mut self.sealer {
            let tag = sealer.seal(prefix, body);
            self.copy(&tag);
        }
    }

    fn tag_bytes(&self) -> usize {
        if self.sealer.is_some() { TAG_BYTES } else { 0 }
    }

    /// Adds bytes to the open record.
    fn add(&mut self, bytes: &[u8]) {
        self.grow(bytes.len());
        self.copy(bytes);
    }

    fn add_span(&mut self, span: &Span) {
        self.grow(span.length());
        self.copy_span(span);
    }

    fn hold(&mut self, bytes: Bytes) {
        if self.sealer.is_some() || bytes.len() < HELD_BYTES_MIN {
            return self.add(&bytes);
        }
        self.grow(bytes.len());
        self.queued += bytes.len();
        self.buffer.parts.push_back(SendPart::Held(bytes));
    }

    fn grow(&mut self, bytes: usize) {
        if let Some(open) = &mut self.open {
            open.length += bytes;
        }
    }

    /// Appends a one-sided payload in records of its own (flag DIRECT).
    fn direct(&mut self, span: Span) {
        let Some(sealer) = self.sealer.as_mut().filter(|_| span.contents() == Contents::Plaintext) else {
            self.copy(&match self.sealer {
                Some(_) => RecordPrefix::bare(span.length()),
                None => RecordPrefix { length: span.length(), direct: true }.encode(0),
            });
            self.queued += span.length();
            self.buffer.parts.push_back(SendPart::Piece(span));
            return;
        };
        let before = self.buffer.copied.len();
        let records = span.length().div_ceil(SEALED_PIECE_BYTES);
        self.buffer.copied.reserve(span.length() + records * (PREFIX_BYTES + TAG_BYTES));
        for at in (0..span.length()).step_by(SEALED_PIECE_BYTES) {
            let length = SEALED_PIECE_BYTES.min(span.length() - at);
            let Some(part) = span.part(at, length) else { break };
            let prefix = RecordPrefix { length, direct: true }.encode(TAG_BYTES);
            self.buffer.copied.extend_from_slice(&prefix);
            let body = self.buffer.copied.len();
            sys::append(&part, &mut self.buffer.copied);
            let tag = sealer.seal(prefix, &mut self.buffer.copied[body..]);
            self.buffer.copied.extend_from_slice(&tag);
        }
        self.copied_more(self.buffer.copied.len() - before);
    }

    fn copy(&mut self, bytes: &[u8]) {
        self.buffer.copied.extend_from_slice(bytes);
        self.copied_more(bytes.len());
    }

    fn copy_span(&mut self, span: &Span) {
        sys::append(span, &mut self.buffer.copied);
        self.copied_more(span.length());
    }

    fn copied_more(&mut self, bytes: usize) {
        self.queued += bytes;
        self.buffer.copied_more(bytes);
    }

    /// The I/O vector for the next send; empty if all is sent.
    pub fn gather(&self) -> IoVector<'_> {
        self.buffer.gather()
    }

    /// Consumes bytes that have been sent.
    pub fn advance(&mut self, bytes: usize) {
        self.queued -= bytes;
        self.buffer.advance(bytes);
        if self.buffer.is_empty() {
            self.blocked = false;
            self.buffers.give_send(self.buffer.take_allocation());
        }
    }
}
