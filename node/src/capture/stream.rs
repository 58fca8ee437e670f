//! TCP reassembly for one direction: drops duplicates and buffers out-of-order segments.

use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::capture_stream::*;

/// Limit on buffered out-of-order bytes. Beyond it, the gap is reported as missing from the capture.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// A chunk of the reassembled stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamChunk {
    /// The next bytes of the stream.
    Bytes(Vec<u8>),
    /// This many bytes are missing from the capture.
    Missing(u64),
}

/// Reassembly state of one direction of a connection.
#[derive(Clone, Debug, Default)]
pub struct Reassembler {
    /// The sequence number of the first byte, once known.
    first: Option<u32>,
    /// Bytes reassembled so far.
    delivered: u64,
    /// Out-of-order segments by stream offset.
    waiting: BTreeMap<u64, Vec<u8>>,
    waiting_bytes: usize,
}

impl Reassembler {
    /// Restarts the stream at this sequence number.
    pub fn begin(&mut self, sequence: u32) {
        *self = Reassembler { first: Some(sequence), ..Reassembler::default() };
    }

    /// Adds a segment, and returns the chunks that are now in order.
    pub fn take(&mut self, sequence: u32, bytes: &[u8]) -> Vec<StreamChunk> {
        let first = *self.first.get_or_insert(sequence);
        // The next expected sequence number, with wraparound.
        let next = first.wrapping_add(self.delivered as u32);
        let ahead = i64::from(sequence.wrapping_sub(next).cast_signed());
        let at = self.delivered.cast_signed() + ahead;
        let (at, bytes) = match at {
            ..0 => (0, bytes.get(at.unsigned_abs() as usize..).unwrap_or_default()),
            _ => (at.unsigned_abs(), bytes),
        };
        self.keep(at, bytes);
        let mut pieces = self.in_order();
        while self.waiting_bytes > WAITING_BYTES_MAX {
            pieces.extend(self.skip());
            pieces.extend(self.in_order());
        }
        pieces
    }

    /// Ends the stream, returning the buffered segments and the gaps before them.
    pub fn end(&mut self) -> Vec<StreamChunk> {
        let mut pieces = Vec::new();
        while !self.waiting.is_empty() {
            pieces.extend(self.skip());
            pieces.extend(self.in_order());
        }
        pieces
    }

    fn keep(&mut self, at: u64, bytes: &[u8]) {
        let longer = self.waiting.get(&at).is_none_or(|known| known.len() < bytes.len());
        if at + bytes.len() as u64 > self.delivered && longer {
            self.waiting_bytes += bytes.len();
            if let Some(former) = self.waiting.insert(at, bytes.to_vec()) {
                self.waiting_bytes -= former.len();
            }
        }
    }

    fn in_order(&mut self) -> Vec<StreamChunk> {
        let mut pieces = Vec::new();
        while let Some(entry) = self.waiting.first_entry().filter(|entry| *entry.key() <= self.delivered) {
            let (at, bytes) = entry.remove_entry();
            self.waiting_bytes -= bytes.len();
            let update = bytes.get((self.delivered - at) as usize..).unwrap_or_default();
            if !update.is_empty() {
                self.delivered += update.len() as u64;
                pieces.push(StreamChunk::Bytes(update.to_vec()));
            }
        }
        pieces
    }

    fn skip(&mut self) -> Option<StreamChunk> {
        let at = *self.waiting.first_key_value()?.0;
        let missing = at.saturating_sub(self.delivered);
        self.delivered += missing;
        Some(StreamChunk::Missing(missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes(pieces: &[StreamChunk]) -> Vec<u8> {
        let bytes = pieces.iter().flat_map(|piece| match piece {
            StreamChunk::Bytes(bytes) => bytes.clone(),
            StreamChunk::Missing(missing) => panic!("{missing} bytes are missing"),
        });
        bytes.collect()
    }

    #[test]
    fn what_the_capture_lacks_is_said_to_be_missing() {
        let mut stream = Reassembler::default();
        stream.begin(u32::MAX);
        assert_eq!(stream.take(u32::MAX, b"ab"), [StreamChunk::Bytes(b"ab".to_vec())]);
        assert_eq!(stream.take(4, b"z"), []);
        assert_eq!(stream.end(), [StreamChunk::Missing(3), StreamChunk::Bytes(b"z".to_vec())]);
    }

    proptest! {
        #[test]
        fn segments_in_any_order_and_more_than_once_make_the_stream(
            first in any::<u32>(), length in 1usize..400, cuts in prop::collection::vec((any::<prop::sample::Index>(), 1usize..50), 0..60),
        ) {
            let whole: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let mut stream = Reassembler::default();
            stream.begin(first);
            let mut came = Vec::new();
            let all = (0..length).step_by(7).map(|at| (at, 7));
            for (at, part) in cuts.iter().map(|(at, part)| (at.index(length), *part)).chain(all) {
                let part = &whole[at..(at + part).min(length)];
                came.extend(bytes(&stream.take(first.wrapping_add(at as u32), part)));
            }
            prop_assert_eq!(came, whole);
        }
    }
}
