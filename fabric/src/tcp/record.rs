//! The record layer between frames and the TCP stream.
//!
//! ```text
//!  0          3       4                            4 + length
//!  | length   | flags | body                       |
//!
//!  plain   body = whole frames; or, with flag DIRECT, payload of the preceding one-sided frame
//!  sealed  body = the same, encrypted, followed by a 16-byte tag; the four-byte prefix is authenticated too
//!          or, with the flags DIRECT and BARE, a piece of a sealed payload as it is, without a tag
//! ```
//!
//! Small frames share a record. A one-sided payload of [`DIRECT_BYTES_MIN`] or more follows its frame in direct records, so that
//! the receiver knows its destination before it arrives; a shorter one travels in its frame.
//!
//! Invariant: a length that no correct sender would produce is rejected.

use crate::frame::{ACCESS_BYTES, CHUNK_BYTES, HEADER_BYTES, WireError};

#[doc(hidden)]
pub use crate::compat::tcp_record::*;

/// Bytes in front of a record's body.
pub const PREFIX_BYTES: usize = 4;
/// A one-sided payload of at least this size goes in records of its own (flag DIRECT).
pub const DIRECT_BYTES_MIN: usize = 4 << 10;
/// A larger message gets a record and a buffer of its own.
pub const SMALL_BYTES_MAX: usize = 16 << 10;
/// The most bytes of frames that share a record.
pub const SHARED_BYTES_MAX: usize = SMALL_BYTES_MAX + HEADER_BYTES + ACCESS_BYTES;
/// The most bytes of frames in a record.
pub const RECORD_BYTES_MAX: usize = CHUNK_BYTES + HEADER_BYTES;

const LENGTH_BITS: u32 = 24;
const DIRECT: u32 = 1 << LENGTH_BITS;
const BARE: u32 = 2 << LENGTH_BITS;

/// A decoded record prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPrefix {
    /// Bytes of the body, without a tag.
    pub length: usize,
    /// True if the body is one-sided payload instead of frames.
    pub direct: bool,
}

impl RecordPrefix {
    /// Encodes the prefix, for a stream whose records end with `tag` bytes.
    pub fn encode(self, tag: usize) -> [u8; PREFIX_BYTES] {
        let length = (self.length + tag) as u32;
        debug_assert!(length < DIRECT, "a record is shorter than its length field can say");
        (length | if self.direct { DIRECT } else { 0 }).to_le_bytes()
    }

    /// The prefix of a bare record: a direct one that its link does not encrypt, because it is ciphertext already.
    pub(crate) fn bare(length: usize) -> [u8; PREFIX_BYTES] {
        (length as u32 | DIRECT | BARE).to_le_bytes()
    }

    pub(crate) fn is_bare(bytes: [u8; PREFIX_BYTES]) -> bool {
        u32::from_le_bytes(bytes) & !(DIRECT - 1) == DIRECT | BARE
    }

    /// Decodes a prefix.
    ///
    /// # Errors
    /// An unknown flag, or an invalid length.
    pub fn decode(bytes: [u8; PREFIX_BYTES], tag: usize) -> Result<RecordPrefix, WireError> {
        let word = u32::from_le_bytes(bytes);
        let (word, tag) =
            if tag > 0 && RecordPrefix::is_bare(bytes) { (word & !BARE, 0) } else { (word, tag) };
        if word >> LENGTH_BITS > 1 {
            return Err(WireError("invalid record flag"));
        }
        let direct = word & DIRECT != 0;
        let length = (word & (DIRECT - 1)) as usize;
        let shortest = if direct { 1 } else { HEADER_BYTES };
        match length.checked_sub(tag) {
            Some(length) if (shortest..=RECORD_BYTES_MAX).contains(&length) => {
                Ok(RecordPrefix { length, direct })
            }
            _ => Err(WireError("invalid record length")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_prefix_is_drawn_as_it_is_written() {
        let record = RecordPrefix { length: 0x0001_0203, direct: true };
        assert_eq!(record.encode(0), [3, 2, 1, 1]);
        assert_eq!(RecordPrefix { length: 0x40, direct: false }.encode(16), [0x50, 0, 0, 0]);
    }

    #[test]
    fn a_record_longer_than_any_is_refused() {
        let longest = RecordPrefix { length: RECORD_BYTES_MAX, direct: false };
        assert_eq!(RecordPrefix::decode(longest.encode(16), 16), Ok(longest));
        assert!(
            RecordPrefix::decode(RecordPrefix { length: RECORD_BYTES_MAX + 1, direct: false }.encode(16), 16)
                .is_err()
        );
        assert!(RecordPrefix::decode([15, 0, 0, 1], 16).is_err());
        assert!(RecordPrefix::decode([16, 0, 0, 1], 16).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_prefix_or_none(bytes in any::<[u8; 4]>(), tag in prop::sample::select(vec![0usize, 16])) {
            let bytes = [bytes[0], bytes[1], bytes[2] & 7, bytes[3] & 3];
            if let Ok(record) = RecordPrefix::decode(bytes, tag) {
                let bare = RecordPrefix::is_bare(bytes).then(|| RecordPrefix::bare(record.length));
                prop_assert_eq!(bare.unwrap_or(record.encode(tag)), bytes);
            }
        }
    }
}
