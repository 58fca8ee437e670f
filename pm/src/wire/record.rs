//! A signal that a shadow (a remote task's stand-in on its home node) received, as 32 bytes of the `SIGNALS` stream:
//!
//! ```text
//!  0        2       4       8        12      16      20        24        32
//!  | number | flags | code  | sender | uid   | euid  | 0       | value   |    little-endian
//! ```
//!
//! Invariant: any 32 bytes decode; invalid values are rejected at delivery.

use super::Signal;

#[doc(hidden)]
pub use crate::compat::wire_record::*;

/// The size of one record. Stream chunks are cut at multiples of it.
pub const BYTES: usize = 32;

const PRIVILEGED: u16 = 1;
const KINDRED: u16 = 2;
const FOREGROUND: u16 = 4;
const ORPHANED: u16 = 8;

/// A signal that the shadow (a remote task's stand-in on its home node) received, or the death of its parent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SignalRecord {
    /// The signal, without a target: that is the task.
    pub signal: Signal,
    /// The parent of the shadow (the task's home-node stand-in) has exited; there is no signal.
    pub orphaned: bool,
}

impl SignalRecord {
    /// Encodes the record.
    pub fn encode(&self) -> [u8; BYTES] {
        let Signal { number, code, sender, sender_uid, sender_euid, value, .. } = self.signal;
        let number = u16::try_from(number).unwrap_or(u16::MAX);
        let flag = |set: bool, bit: u16| if set { bit } else { 0 };
        let flags = flag(self.signal.privileged, PRIVILEGED)
            | flag(self.signal.kindred, KINDRED)
            | flag(self.signal.foreground, FOREGROUND)
            | flag(self.orphaned, ORPHANED);
        let mut bytes = [0; BYTES];
        bytes[..2].copy_from_slice(&number.to_le_bytes());
        bytes[2..4].copy_from_slice(&flags.to_le_bytes());
        bytes[4..8].copy_from_slice(&code.to_le_bytes());
        for (place, word) in
            bytes[8..20].as_chunks_mut::<4>().0.iter_mut().zip([sender, sender_uid, sender_euid])
        {
            *place = word.to_le_bytes();
        }
        bytes[24..].copy_from_slice(&value.to_le_bytes());
        bytes
    }

    /// Decodes a record.
    pub fn decode(bytes: &[u8; BYTES]) -> SignalRecord {
        let [n0, n1, f0, f1, ..] = *bytes;
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let flags = u16::from_le_bytes([f0, f1]);
        let signal = Signal {
            number: u16::from_le_bytes([n0, n1]).into(),
            code: word(4).cast_signed(),
            sender: word(8),
            sender_uid: word(12),
            sender_euid: word(16),
            privileged: flags & PRIVILEGED != 0,
            kindred: flags & KINDRED != 0,
            foreground: flags & FOREGROUND != 0,
            value: u64::from(word(24)) | u64::from(word(28)) << 32,
            ..Signal::default()
        };
        SignalRecord { signal, orphaned: flags & ORPHANED != 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::FlowWindow;
    use proptest::prelude::*;

    #[test]
    fn pieces_of_streams_hold_whole_records() {
        assert_eq!(FlowWindow::NARROW.piece % BYTES, 0);
    }

    proptest! {
        #[test]
        fn a_record_comes_back(bytes in any::<[u8; BYTES]>()) {
            let record = SignalRecord::decode(&bytes);
            prop_assert_eq!(SignalRecord::decode(&record.encode()), record);
        }
    }
}
