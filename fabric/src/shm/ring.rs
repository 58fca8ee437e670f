//! One direction of a link: a single-producer, single-consumer ring of records between two processes. `ring_layout.rs` has the
//! layout.
//!
//! There is no shared tail index: the consumer polls the place of the next record until its control word holds the expected line
//! number. So a small record costs only its own two cache lines, and an empty poll causes no cache traffic. The head is published
//! only every [`PUBLISH_BYTES`].
//!
//! While the consumer keeps up, the producer wraps to the start after [`LAP_BYTES`], so that the lines stay cached and an idle
//! link touches few pages.
//!
//! Invariant: the producer writes only into space that the published head has freed. The consumer trusts nothing: it reads a
//! control word once, and an invalid length ends the link.

use super::ring_layout::{
    KIND_SHIFT, LAP_BYTES, LINE, LINE_BYTES, NUMBER_SHIFT, PUBLISH_BYTES, RECORD_KINDS, RecordKind,
    RingLayout, line_number, record_bytes,
};
use super::sys::SharedMapping;
use crate::frame::WireError;
use crate::region::Span;
use bytes::BytesMut;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::fence;

/// The writing end of a ring.
pub struct Producer {
    shared: Arc<SharedMapping>,
    layout: RingLayout,
    /// Where the next record begins, counted from the beginning of the link.
    tail: u64,
    /// The consumer's head as last read; head <= tail <= head + size.
    head: u64,
    /// The position at which the producer may wrap to the start of the ring early, to stay in cached lines.
    lap_end: u64,
}

impl Producer {
    /// The producer of a new, zeroed ring.
    pub fn new(shared: Arc<SharedMapping>, layout: RingLayout) -> Producer {
        Producer { shared, layout, tail: 0, head: 0, lap_end: LAP_BYTES }
    }

    /// Free bytes according to the cached head.
    #[inline]
    pub fn free(&self) -> usize {
        self.layout.size - (self.tail - self.head) as usize
    }

    /// Where the next record begins.
    pub fn tail(&self) -> u64 {
        self.tail
    }

    /// The consumer's head as last read.
    pub fn head(&self) -> u64 {
        self.head
    }

    /// Reads the consumer's head.
    ///
    /// # Errors
    /// The published head is invalid.
    pub fn refresh(&mut self) -> Result<(), WireError> {
        let head = self.layout.head(&self.shared).load(Acquire);
        if head < self.head || head > self.tail || !head.is_multiple_of(LINE as u64) {
            return Err(WireError("invalid ring head"));
        }
        self.head = head;
        Ok(())
    }

    /// How many of `wanted` bytes fit into the next record, which the caller then writes and publishes. 0: the ring is full.
    ///
    /// A polling consumer keeps reading the record's first cache line, and so steals it back after every store. Write the first
    /// [`LINE_BYTES`] of the content last and in one go.
    ///
    /// # Errors
    /// As [`Producer::refresh`].
    #[inline]
    pub fn begin(&mut self, wanted: usize) -> Result<usize, WireError> {
        if self.tail >= self.lap_end {
            self.end_lap()?;
        }
        let most = wanted.min(self.layout.content_max());
        if self.free() < record_bytes(most) {
            self.refresh()?;
        }
        Ok(most.min(self.free() / LINE * LINE_BYTES))
    }

    /// Writes bytes into the next record, from `at` on.
    #[inline]
    pub fn write(&self, at: usize, bytes: &[u8]) {
        for (address, done, part) in self.layout.parts(self.tail, at, bytes.len()) {
            self.shared.write(address, &bytes[done..done + part]);
        }
    }

    /// Writes `length` bytes of a span, from `from` on, into the next record.
    pub fn write_span(&self, at: usize, span: &Span, from: usize, length: usize) {
        for (address, done, part) in self.layout.parts(self.tail, at, length) {
            self.shared.write_span(address, span, from + done, part);
        }
    }

    /// Publishes the next record.
    #[inline]
    pub fn publish(&mut self, form: RecordKind, content: usize) {
        self.publish_until(form, content, self.tail + record_bytes(content) as u64);
    }

    #[inline]
    fn publish_until(&mut self, form: RecordKind, content: usize, next: u64) {
        let word = line_number(self.tail) << NUMBER_SHIFT | (form as u64) << KIND_SHIFT | content as u64;
        self.layout.word(&self.shared, self.tail).store(word, Release);
        self.tail = next;
    }

    /// Wraps to the start if the consumer is close enough behind that the start of the ring is free.
    fn end_lap(&mut self) -> Result<(), WireError> {
        self.refresh()?;
        if self.layout.offset(self.tail) as u64 >= LAP_BYTES && self.tail - self.head <= LAP_BYTES / 2 {
            self.jump();
        }
        self.lap_end = self.tail + LAP_BYTES;
        Ok(())
    }

    /// Publishes a jump to the start of the ring, which must be free.
    fn jump(&mut self) {
        self.publish_until(RecordKind::Jump, 0, self.tail + self.layout.to_end(self.tail) as u64);
    }

    /// After publishing records: true if the consumer sleeps and its doorbell must be rung.
    #[inline]
    pub fn must_ring(&self) -> bool {
        // Pairs with the fence in `Consumer::park`: either the consumer sees the new record, or the producer sees that it sleeps.
        fence(SeqCst);
        let parked = self.layout.parked(&self.shared);
        parked.load(Relaxed) != 0 && parked.swap(0, Relaxed) != 0
    }

    /// Requests a doorbell when the head reaches this position, which must lie [`PUBLISH_BYTES`] before the tail or after a
    /// record that makes the consumer publish. True if the head is already there.
    ///
    /// # Errors
    /// As [`Producer::refresh`].
    pub fn await_head(&mut self, position: u64) -> Result<bool, WireError> {
        let wanted = self.layout.wanted(&self.shared);
        wanted.store(position.max(1), Relaxed);
        // Pairs with the fence in `Consumer::publish`: either the consumer sees the wake-up request, or the producer sees the new head.
        fence(SeqCst);
        self.refresh()?;
        let there = self.head >= position;
        if there {
            self.layout.wanted(&self.shared).store(0, Relaxed);
        }
        Ok(there)
    }

    /// The position of the head at which a quarter of the ring is free.
    pub fn quarter_free(&self) -> u64 {
        (self.tail + self.layout.size as u64 / 4).saturating_sub(self.layout.size as u64)
    }
}

/// The validated control word of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    pub kind: RecordKind,
    /// Bytes of the record's content.
    pub length: usize,
}

/// The reading end of a ring.
pub struct Consumer {
    shared: Arc<SharedMapping>,
    layout: RingLayout,
    head: u64,
    published: u64,
}

impl Consumer {
    /// The consumer of a new, zeroed ring.
    pub fn new(shared: Arc<SharedMapping>, layout: RingLayout) -> Consumer {
        Consumer { shared, layout, head: 0, published: 0 }
    }

    #[inline]
    fn word(&self) -> u64 {
        self.layout.word(&self.shared, self.head).load(Acquire)
    }

    /// The next record, if there is one.
    ///
    /// # Errors
    /// Its control word is invalid.
    #[inline]
    pub fn next(&self) -> Result<Option<RecordHeader>, WireError> {
        let word = self.word();
        if word >> NUMBER_SHIFT != line_number(self.head) {
            return Ok(None);
        }
        let (form, length) = (word >> KIND_SHIFT & 7, usize::from(word as u16));
        match RECORD_KINDS.get((form as usize).wrapping_sub(1)) {
            Some(form) if length <= self.layout.content_max() => {
                Ok(Some(RecordHeader { kind: *form, length }))
            }
            _ => Err(WireError("invalid shared memory record")),
        }
    }

    /// True if no record is there.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.word() >> NUMBER_SHIFT != line_number(self.head)
    }

    /// Copies bytes out of the next record, from `at` on.
    #[inline]
    pub fn read<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut bytes = [0; N];
        for (address, done, part) in self.layout.parts(self.head, at, N) {
            self.shared.read(address, &mut bytes[done..done + part]);
        }
        bytes
    }

    /// Appends bytes of the next record to `out`, which must have room for them.
    #[inline]
    pub fn append_to(&self, at: usize, length: usize, out: &mut BytesMut) {
        for (address, _, part) in self.layout.parts(self.head, at, length) {
            self.shared.append_to(address, part, out);
        }
    }

    /// Fills a span from the next record, from `at` on.
    pub fn read_span(&self, at: usize, span: &Span) {
        for (address, done, part) in self.layout.parts(self.head, at, span.length()) {
            self.shared.read_span(address, span, done, part);
        }
    }

    /// Consumes this record. True if the head should now be published.
    #[inline]
    pub fn advance(&mut self, record: &RecordHeader) -> bool {
        self.head += match record.kind {
            RecordKind::Jump => self.layout.to_end(self.head) as u64,
            _ => record_bytes(record.length) as u64,
        };
        self.head - self.published >= PUBLISH_BYTES
    }

    /// Publishes the head. True if the producer waits for it, so that its doorbell must be rung.
    pub fn publish(&mut self) -> bool {
        self.published = self.head;
        self.layout.head(&self.shared).store(self.head, Release);
        fence(SeqCst);
        let wanted = self.layout.wanted(&self.shared);
        let position = wanted.load(Relaxed);
        position != 0 && position <= self.head && wanted.swap(0, Relaxed) != 0
    }

    /// Asks the producer to ring the doorbell from now on. True if a record, valid or not, is already there.
    pub fn park(&self) -> bool {
        self.layout.parked(&self.shared).store(1, Relaxed);
        fence(SeqCst);
        self.word() >> NUMBER_SHIFT == line_number(self.head)
    }

    /// Tells the producer to stop ringing the doorbell.
    pub fn unpark(&self) {
        self.layout.parked(&self.shared).store(0, Relaxed);
    }
}
