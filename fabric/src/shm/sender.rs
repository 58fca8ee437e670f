//! The sending half of a link: encodes frames into ring records.
//!
//! A frame that fits is written at once, as one record. Otherwise the rest of it is queued here until the other end frees space.
//! A large piece of a region is lent, not copied ([`super::lending`]).
//!
//! Invariant: frames enter the ring whole, in order and without interleaving; a lent span is held until the other end has read
//! past its record; at most [`LENT_BYTES_MAX`] plus one piece are lent at a time.

use super::lending::LentMemoryTable;
use super::ring::Producer;
use super::ring_layout::{LINE_BYTES, RecordKind};
use crate::frame::{ACCESS_BYTES, HEADER_BYTES, WireError};
use crate::provider::{Frame, FrameBody};
use crate::region::Span;
use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::BorrowedFd;

/// A payload of at least this size is lent: the receiver maps it. Below that, two copies cost less than a lookup and reading cold
/// cache lines.
const LEND_BYTES_MIN: usize = 4 << 10;
/// Limit of bytes lent and not yet copied by the other end. It bounds the delay of the frames behind them.
const LENT_BYTES_MAX: usize = 2 << 20;
/// Bytes of a `Lent` record: header, access, number, offset.
pub const LENT_RECORD_BYTES: usize = PREFIX_BYTES + 16;
/// The most bytes in front of a frame's body.
const PREFIX_BYTES: usize = HEADER_BYTES + ACCESS_BYTES;

/// A frame of at most this size takes the fast path.
const SHORT_BYTES_MAX: usize = 4 << 10;

/// A frame that is being written into the ring.
struct QueuedFrame {
    prefix: [u8; PREFIX_BYTES],
    prefix_bytes: usize,
    body: FrameBody,
    length: usize,
    done: usize,
}

impl QueuedFrame {
    fn new(frame: Frame) -> QueuedFrame {
        let mut prefix = [0; PREFIX_BYTES];
        prefix[..HEADER_BYTES].copy_from_slice(&frame.header.encode());
        let (prefix_bytes, rest) = match &frame.body {
            FrameBody::Message(head, bulk) => (HEADER_BYTES, head.len() + bulk.len()),
            FrameBody::Piece(access, span) => {
                prefix[HEADER_BYTES..].copy_from_slice(&access.encode());
                (PREFIX_BYTES, span.length())
            }
            FrameBody::Access(access) => {
                prefix[HEADER_BYTES..].copy_from_slice(&access.encode());
                (PREFIX_BYTES, 0)
            }
            FrameBody::Empty => (HEADER_BYTES, 0),
        };
        let length = prefix_bytes + rest;
        debug_assert_eq!(
            length,
            HEADER_BYTES + frame.header.carried(),
            "a body is as long as its header says"
        );
        QueuedFrame { prefix, prefix_bytes, body: frame.body, length, done: 0 }
    }

    /// The frame's payload, if the receiver is to copy it from the sender's memory instead of through the ring.
    fn lendable(&self) -> Option<&Span> {
        match &self.body {
            FrameBody::Piece(_, span) if span.length() >= LEND_BYTES_MIN && self.done == 0 => Some(span),
            _ => None,
        }
    }
}

/// Why a frame cannot be written now.
enum BlockReason {
    /// The ring is full.
    RingFull,
    /// The limit of lent bytes is reached.
    LendLimit,
}

/// The sending half of a link.
pub struct ShmSender {
    ring: Producer,
    lender: LentMemoryTable,
    waiting: VecDeque<QueuedFrame>,
    /// Lent spans, each with the ring position after its record.
    lent: VecDeque<(u64, Span)>,
    lent_bytes: usize,
    broken: Option<WireError>,
    /// Records were published since the last doorbell check.
    published: bool,
    frames: u64,
    bytes: u64,
}

impl ShmSender {
    /// A sender that writes into this ring.
    pub fn new(ring: Producer) -> ShmSender {
        ShmSender {
            ring,
            lender: LentMemoryTable::default(),
            waiting: VecDeque::new(),
            lent: VecDeque::new(),
            lent_bytes: 0,
            broken: None,
            published: false,
            frames: 0,
            bytes: 0,
        }
    }

    /// The bytes that may still be pushed; 0 while the send buffer is full. Implements [`crate::provider::Link::room`].
    pub fn room(&self) -> usize {
        // The ring may have more space than the cached head shows; the next frame finds out.
        if self.waiting.is_empty() { self.ring.free().max(1) } else { 0 }
    }

    /// Frames and bytes pushed.
    pub fn traffic(&self) -> (u64, u64) {
        (self.frames, self.bytes)
    }

    /// Writes a frame, or queues it if there is no room.
    #[inline]
    pub fn push(&mut self, frame: Frame, socket: BorrowedFd<'_>) {
        self.frames += 1;
        self.bytes += (HEADER_BYTES + frame.header.carried()) as u64;
        if self.waiting.is_empty() && self.write_short(&frame) {
            return;
        }
        let mut queued = QueuedFrame::new(frame);
        if self.waiting.is_empty() && self.write(&mut queued, socket).is_none() {
            return;
        }
        self.waiting.push_back(queued);
    }

    /// The fast path: writes a frame as one short record. False if it does not qualify or fit.
    #[inline]
    fn write_short(&mut self, frame: &Frame) -> bool {
        let (head, bulk): (&[u8], &[u8]) = match &frame.body {
            FrameBody::Message(head, bulk) => (head, bulk),
            FrameBody::Empty => (&[], &[]),
            FrameBody::Piece(..) | FrameBody::Access(_) => return false,
        };
        let length = HEADER_BYTES + head.len() + bulk.len();
        // An error of `begin` can be ignored here: it recurs on the slow path, which records it.
        if length > SHORT_BYTES_MAX || self.ring.begin(length) != Ok(length) {
            return false;
        }
        let header = frame.header.encode();
        self.write_range(0, LINE_BYTES..length, [&header, head, bulk]);
        self.write_range(0, 0..LINE_BYTES, [&header, head, bulk]);
        self.publish(RecordKind::Frame, length);
        true
    }

    /// Writes queued frames while there is room. True if the queue is empty, or the other end will ring when it has freed space.
    /// False if this must be called again, after waking the other end if needed.
    ///
    /// # Errors
    /// The other end violated the protocol.
    pub fn pump(&mut self, socket: BorrowedFd<'_>) -> Result<bool, WireError> {
        self.release_copied();
        let mut stop = None;
        while let Some(mut queued) = self.waiting.pop_front() {
            stop = self.write(&mut queued, socket);
            if stop.is_some() {
                self.waiting.push_front(queued);
                break;
            }
        }
        if let Some(error) = self.broken {
            return Err(error);
        }
        let position = match stop {
            None => return Ok(true),
            Some(_) if self.published => return Ok(false),
            Some(BlockReason::RingFull) => self.ring.quarter_free(),
            Some(BlockReason::LendLimit) => self.lent.get(self.lent.len() / 2).map_or(0, |lent| lent.0),
        };
        Ok(!self.ring.await_head(position)?)
    }

    /// True if the other end sleeps and has something to read, so that its doorbell must be rung.
    #[inline]
    pub fn must_ring(&mut self) -> bool {
        std::mem::take(&mut self.published) && self.ring.must_ring()
    }

    /// True if frames are queued.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Before this end sleeps: releases the spans that the other end has copied, and notifies it of freed memory.
    ///
    /// # Errors
    /// The other end violated the protocol.
    #[inline]
    pub fn release_memory(&mut self) -> Result<(), WireError> {
        if !self.lent.is_empty() {
            self.ring.refresh()?;
            self.release_copied();
        }
        while self.waiting.is_empty()
            && let Some(number) = self.lender.ended()
            && self.ring.begin(8)? == 8
        {
            self.ring.write(0, &number.to_le_bytes());
            self.publish(RecordKind::Forget, 8);
            self.lender.forget(number);
        }
        Ok(())
    }

    /// Writes a frame, or as much of it as there is room for.
    #[inline]
    fn write(&mut self, queued: &mut QueuedFrame, socket: BorrowedFd<'_>) -> Option<BlockReason> {
        if let Some(span) = queued.lendable()
            && let Some(number) = self.lender.number(span.memory().0, socket)
        {
            let span = span.clone();
            return self.lend(queued, span, number);
        }
        while queued.done < queued.length {
            let length = match self.ring.begin(queued.length - queued.done) {
                Ok(0) => return Some(BlockReason::RingFull),
                Ok(length) => length,
                Err(error) => return self.fail(error),
            };
            self.copy(queued, length);
            self.publish(if queued.done == 0 { RecordKind::Frame } else { RecordKind::More }, length);
            queued.done += length;
        }
        None
    }

    fn fail(&mut self, error: WireError) -> Option<BlockReason> {
        self.broken = Some(error);
        Some(BlockReason::RingFull)
    }

    #[inline]
    fn publish(&mut self, form: RecordKind, length: usize) {
        self.ring.publish(form, length);
        self.published = true;
    }

    /// Copies the next `length` bytes of a frame into the record that was begun.
    fn copy(&self, queued: &QueuedFrame, length: usize) {
        let (head, bulk): (&[u8], &[u8]) = match &queued.body {
            FrameBody::Message(head, bulk) => (head, bulk),
            _ => (&[], &[]),
        };
        if let FrameBody::Piece(_, span) = &queued.body {
            let prefix = queued.prefix_bytes.saturating_sub(queued.done).min(length);
            let from = queued.done.saturating_sub(queued.prefix_bytes);
            self.ring.write_span(prefix, span, from, length - prefix);
        }
        let parts = [&queued.prefix[..queued.prefix_bytes], head, bulk];
        let first = queued.done + LINE_BYTES.min(length);
        self.write_range(queued.done, first..queued.done + length, parts);
        self.write_range(queued.done, queued.done..first, parts);
    }

    /// Writes `range` of the concatenated `parts` into the record that starts at the frame's byte `begin`.
    #[inline]
    fn write_range(&self, begin: usize, range: Range<usize>, parts: [&[u8]; 3]) {
        let mut start = 0;
        for part in parts {
            let end = start + part.len();
            let (from, to) = (range.start.clamp(start, end), range.end.clamp(start, end));
            if from < to {
                self.ring.write(from - begin, &part[from - start..to - start]);
            }
            start = end;
        }
    }

    /// Writes a `Lent` record, which tells the receiver where in the sender's memory the payload is.
    fn lend(&mut self, queued: &mut QueuedFrame, span: Span, number: u64) -> Option<BlockReason> {
        if self.lent_bytes >= LENT_BYTES_MAX {
            if let Err(error) = self.ring.refresh() {
                return self.fail(error);
            }
            self.release_copied();
            if self.lent_bytes >= LENT_BYTES_MAX {
                return Some(BlockReason::LendLimit);
            }
        }
        match self.ring.begin(LENT_RECORD_BYTES) {
            Ok(LENT_RECORD_BYTES) => {}
            Ok(_) => return Some(BlockReason::RingFull),
            Err(error) => return self.fail(error),
        }
        let mut record = [0; LENT_RECORD_BYTES];
        record[..PREFIX_BYTES].copy_from_slice(&queued.prefix);
        record[PREFIX_BYTES..PREFIX_BYTES + 8].copy_from_slice(&number.to_le_bytes());
        let (memory, offset) = span.memory();
        let in_file = memory.file_offset().unwrap_or(0) + offset as u64;
        record[PREFIX_BYTES + 8..].copy_from_slice(&in_file.to_le_bytes());
        self.ring.write(0, &record);
        self.publish(RecordKind::Lent, LENT_RECORD_BYTES);
        queued.done = queued.length;
        self.lent_bytes += span.length();
        self.lent.push_back((self.ring.tail(), span));
        None
    }

    /// Releases the lent spans that the other end has copied.
    fn release_copied(&mut self) {
        while self.lent.front().is_some_and(|lent| lent.0 <= self.ring.head())
            && let Some((_, span)) = self.lent.pop_front()
        {
            self.lent_bytes -= span.length();
        }
    }
}
