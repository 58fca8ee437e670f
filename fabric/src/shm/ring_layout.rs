//! The layout of a ring in shared memory.
//!
//! ```text
//!  a line (64 bytes): 0           8
//!                     | word      | 56 bytes of content            a record is one or more lines
//!
//!  the first line's control word, as bits:  | line number since the link began (45) | type (3) | content length (16) |
//!
//!  control lines, each in 128 bytes of its own
//!  head    how far the consumer has read                  written periodically by the consumer
//!  parked  not 0: the consumer sleeps, ring its doorbell  set by the consumer, cleared by the producer when it rings
//!  wanted  not 0: the producer waits for this head        set by the producer, cleared by the consumer when it rings
//! ```
//!
//! Content never occupies a word's position, so it cannot be mistaken for one. Line numbers wrap after 2 PiB, by which time other
//! records have overwritten the old word.
//!
//! Invariant: every address computed here lies inside its own ring or control lines, whatever the position.

use super::sys::SharedMapping;
use std::sync::atomic::AtomicU64;

/// Bytes of a cache line; records are aligned to it.
pub const LINE: usize = 64;
/// Bytes of a record's control word.
const WORD: usize = 8;
/// Bytes of content in a line.
pub const LINE_BYTES: usize = LINE - WORD;
/// Bytes of the control lines of both directions.
const CONTROL_BYTES: usize = 4096;
/// After this many bytes the producer wraps to the start of the ring, if the consumer has kept up.
pub const LAP_BYTES: u64 = 8 << 10;
/// The consumer publishes its head after reading this many bytes.
pub const PUBLISH_BYTES: u64 = LAP_BYTES / 4;
/// Bytes of the longest record in the longest rings.
const RECORD_BYTES_MAX: usize = 64 << 10;
/// The bit position of the line number in a control word.
pub const NUMBER_SHIFT: u32 = 19;
/// The bit position of the record type in a control word; the length lies below it.
pub const KIND_SHIFT: u32 = 16;
/// The valid ring sizes.
const RING_BYTES: std::ops::RangeInclusive<usize> = 32 << 10..=16 << 20;

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// A frame header and its payload, or the first part of the payload.
    Frame = 1,
    /// A continuation of the preceding frame.
    More = 2,
    /// A one-sided payload that the receiver copies from the sender's mapped memory. Holds the frame header, the access header, the memory's number
    /// and the offset in it.
    Lent = 3,
    /// The number of a lent memory that has been freed.
    Forget = 4,
    /// Padding: the next record is at the start of the ring.
    Jump = 5,
}

/// The record types by number, from 1.
pub const RECORD_KINDS: [RecordKind; 5] =
    [RecordKind::Frame, RecordKind::More, RecordKind::Lent, RecordKind::Forget, RecordKind::Jump];

/// The offsets of one direction's ring and control lines.
#[derive(Clone, Copy)]
pub struct RingLayout {
    control: usize,
    data: usize,
    /// Bytes of the ring.
    pub size: usize,
}

impl RingLayout {
    /// The layouts of both directions (to the accepting end, to the dialling end); `None` if the ring size is invalid.
    pub fn pair(ring_bytes: usize) -> Option<[RingLayout; 2]> {
        let fits = RING_BYTES.contains(&ring_bytes) && ring_bytes.is_power_of_two();
        let layout = |index: usize| RingLayout {
            control: index * CONTROL_BYTES / 2,
            data: CONTROL_BYTES + index * ring_bytes,
            size: ring_bytes,
        };
        fits.then(|| [layout(0), layout(1)])
    }

    /// Bytes of the memory of both directions.
    pub fn memory_bytes(ring_bytes: usize) -> usize {
        CONTROL_BYTES + 2 * ring_bytes
    }

    /// The longest content of a record. A long frame is split, so that it is read while it is still being written.
    #[inline]
    pub fn content_max(self) -> usize {
        (self.size / 8).min(RECORD_BYTES_MAX) / LINE * LINE_BYTES
    }

    /// Splits a range of the content of the record at `position` by lines. Yields (address, offset in the range, length).
    #[inline]
    pub fn parts(
        self,
        position: u64,
        at: usize,
        length: usize,
    ) -> impl Iterator<Item = (usize, usize, usize)> {
        let mut done = 0;
        std::iter::from_fn(move || {
            let (line, within) = ((at + done) / LINE_BYTES, (at + done) % LINE_BYTES);
            let part = (length - done).min(LINE_BYTES - within);
            let address = self.data + self.offset(position + (line * LINE) as u64) + WORD + within;
            done += part;
            (part > 0).then_some((address, done - part, part))
        })
    }

    /// The ring offset of a position.
    #[inline]
    pub fn offset(self, position: u64) -> usize {
        position as usize & (self.size - 1)
    }

    /// Bytes from a position to the end of the ring.
    #[inline]
    pub fn to_end(self, position: u64) -> usize {
        self.size - self.offset(position)
    }

    /// The control word of the line at a position.
    #[inline]
    pub fn word(self, shared: &SharedMapping, position: u64) -> &AtomicU64 {
        shared.word(self.data + self.offset(position))
    }

    /// How far the consumer has read.
    #[inline]
    pub fn head(self, shared: &SharedMapping) -> &AtomicU64 {
        shared.word(self.control)
    }

    /// Whether the consumer sleeps.
    #[inline]
    pub fn parked(self, shared: &SharedMapping) -> &AtomicU64 {
        shared.word(self.control + 128)
    }

    /// The head position that the producer waits for.
    #[inline]
    pub fn wanted(self, shared: &SharedMapping) -> &AtomicU64 {
        shared.word(self.control + 256)
    }
}

/// The size of a record with this much content.
#[inline]
pub fn record_bytes(content: usize) -> usize {
    content.div_ceil(LINE_BYTES).max(1) * LINE
}

/// The line number that a valid control word has at this position.
#[inline]
pub fn line_number(position: u64) -> u64 {
    (position / LINE as u64 + 1) & (u64::MAX >> NUMBER_SHIFT)
}
