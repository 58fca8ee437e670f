//! The layout of an object's checksum file. Pure.
//!
//! ```text
//!  0               8              16           24              28
//!  | stable length | intent start | intent end | tail checksum | checksum |                               little-endian
//!  32              40             48           56              60         64
//!  | version       | sequence     | mtime      | flag and tag  | checksum | 4 bytes for each block ...
//! ```
//!
//! Data and checksums reach the disk in any order. So the header, like a RAID write-intent bitmap, names the blocks where
//! they may differ after a crash: those past the stable length, and those in the intent range. It is widened durably before
//! such a write and narrowed after a sync. An empty file is a valid header: nothing is stable.
//!
//! The second line is the copy's [`VersionStamp`]. Format 2 has zeros there, and ignores it. Bit 0 of the word at 56
//! says that the copy is changed, and from format 6 on the other 31 are the tag of its last sync.

use crate::model::{BLOCK, checksum};
use crate::rpc::VersionStamp;
use std::ops::Range;

pub const HEADER_BYTES: usize = 32;
pub const STAMP_AT: u64 = HEADER_BYTES as u64;
const FIRST_CHECKSUM: u64 = 64;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Header {
    /// This many bytes were synced with their checksums.
    pub stable_length: u64,
    /// Block numbers below the stable length that may be overwritten.
    pub intent: Range<u64>,
    /// The checksum of the synced part of the last block, if that is partial. With it, an append needs no write intent.
    pub tail: u32,
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        encode_line([self.stable_length, self.intent.start, self.intent.end, self.tail.into()])
    }

    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Header> {
        let word = |index: usize| u64::from_le_bytes(bytes.as_chunks().0[index]);
        let header = Header { stable_length: word(0), intent: word(1)..word(2), tail: word(3) as u32 };
        (header.encode() == *bytes).then_some(header)
    }

    /// The header that must be durable before `bytes` are changed; `None` if this one will do. The intent at least doubles
    /// each time, so rewriting an object costs a logarithmic number of syncs.
    pub fn covering(&self, bytes: &Range<u64>) -> Option<Header> {
        let blocks = checksum::blocks(&(bytes.start..bytes.end.min(self.stable_length)));
        let Range { start, end } = self.intent;
        if bytes.start >= self.stable_length || (start <= blocks.start && blocks.end <= end) {
            return None;
        }
        let margin = end.saturating_sub(start).saturating_mul(4);
        let intent = match margin {
            0 => blocks,
            _ => start.min(blocks.start).saturating_sub(margin)..end.max(blocks.end).saturating_add(margin),
        };
        Some(Header { intent, ..*self })
    }

    /// This header with only the whole blocks below `length` stable.
    pub fn stable_below(&self, length: u64) -> Header {
        Header { stable_length: length / BLOCK * BLOCK, intent: self.intent.clone(), tail: 0 }
    }
}

/// A stamp with the time of the last change. fdatasync(2) skips the data file's own time, and makes this one durable.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TimedStamp {
    pub stamp: VersionStamp,
    pub mtime: i64,
}

impl TimedStamp {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let VersionStamp { version, sequence, is_changed, sync_tag, .. } = self.stamp;
        encode_line([
            version,
            sequence,
            self.mtime.cast_unsigned(),
            (sync_tag << 1 | u32::from(is_changed)).into(),
        ])
    }

    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<TimedStamp> {
        let word = |index: usize| u64::from_le_bytes(bytes.as_chunks().0[index]);
        let stamp = VersionStamp {
            version: word(0),
            sequence: word(1),
            is_changed: word(3) & 1 != 0,
            is_unreadable: false,
            sync_tag: word(3) as u32 >> 1,
        };
        Some(TimedStamp { stamp, mtime: word(2).cast_signed() }).filter(|timed| timed.encode() == *bytes)
    }
}

/// Encodes one 32-byte line of the header. Its checksum replaces the upper half of the last word.
fn encode_line(words: [u64; 4]) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes.copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
    let own = checksum::of_block(&bytes);
    bytes[28..].copy_from_slice(&own.to_le_bytes());
    bytes
}

/// Where the checksum of a block is in the file.
pub fn position(block: u64) -> u64 {
    FIRST_CHECKSUM + block * 4
}

pub fn encode_checksums(checksums: &[u32]) -> Vec<u8> {
    checksums.iter().flat_map(|checksum| checksum.to_le_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_header_round_trips_and_a_flipped_bit_is_noticed(stable_length: u64, start: u64, end: u64, tail: u32, bit in 0..HEADER_BYTES * 8) {
            let header = Header { stable_length, intent: start..end, tail };
            let mut bytes = header.encode();
            prop_assert_eq!(Header::decode(&bytes), Some(header));
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(Header::decode(&bytes), None);
        }

        #[test]
        fn so_does_a_stamp(version: u64, sequence: u64, mtime: i64, is_changed: bool, bit in 0..HEADER_BYTES * 8) {
            let sync_tag = crate::model::sync_tag(sequence);
            let stamp = VersionStamp { version, sequence, is_changed, sync_tag, is_unreadable: false };
            let timed = TimedStamp { stamp, mtime };
            let mut bytes = timed.encode();
            prop_assert_eq!(TimedStamp::decode(&bytes), Some(timed));
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(TimedStamp::decode(&bytes), None);
        }
    }

    #[test]
    fn appends_need_no_sync_and_a_rewrite_needs_few() {
        let mut header =
            Header { stable_length: (1 << 30) + 5, ..Header::decode(&[0; HEADER_BYTES]).unwrap() };
        assert_eq!(header.covering(&(header.stable_length..1 << 31)), None);
        let mut syncs = 0;
        for block in 0..1 << 18 {
            if let Some(wider) = header.covering(&(block * BLOCK..(block + 1) * BLOCK)) {
                (header, syncs) = (wider, syncs + 1);
            }
            assert!(header.intent.contains(&block) && header.intent.contains(&0));
        }
        assert_eq!(syncs, 9);
    }
}
