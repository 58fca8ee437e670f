//! Decodes a captured TCP connection without the cluster key, one direction at a time.
//!
//! ```text
//!  from the dialling end    preamble, sealed hello, sealed terms, records
//!  from the accepting end   answer, sealed hello, sealed terms, records
//! ```
//!
//! Unencrypted records are decoded frame by frame; of encrypted ones only the length is visible.
//! No I/O: bytes in, `DecodedElement` items out. Invariant: at most one record is buffered, whatever the input.

use crate::frame::{ACCESS_BYTES, FrameKind, HEADER_BYTES, Header, RegionAccessHeader, WireError};
use crate::setup::{
    MAGIC, PREAMBLE_BYTES, PREAMBLE_REPLY_BYTES, Preamble, PreambleReply, RELAY_HEADER_BYTES, RELAY_MAGIC,
    SEALED_HELLO_BYTES, TERMS_BYTES_MAX,
};
use crate::tcp::record::{DIRECT_BYTES_MIN, PREFIX_BYTES, RecordPrefix};
use zerocopy::FromBytes;

#[doc(hidden)]
pub use crate::compat::decoder::*;

const TAG_BYTES: usize = 16;

/// One protocol element found in the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodedElement {
    /// The dialling end's first message.
    Preamble(Preamble),
    /// The accepting end's first message.
    Answer(PreambleReply),
    /// The sender's encrypted identity; its length in bytes.
    Hello(usize),
    /// The encrypted link parameters; their length in bytes.
    Terms(usize),
    /// An encrypted record; its length in bytes, without the tag.
    Sealed(usize),
    /// A frame header, with the access header if the frame is one-sided.
    Frame(Header, Option<RegionAccessHeader>),
    /// This many payload bytes of the preceding one-sided frame.
    Piece(usize),
    /// A foreign protocol or a protocol violation. Decoding of this direction stops.
    Broken(WireError),
}

/// The end of the connection that sent the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionSide {
    /// The end that dialled.
    Dialling,
    /// The end that accepted.
    Accepting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextElement {
    Opening(ConnectionSide),
    Hello,
    Terms,
    FirstRecord,
    /// A record whose authentication tag has this many bytes.
    Record(usize),
    Stopped,
}

/// Decoder for one direction of a connection.
#[derive(Debug)]
pub struct StreamDecoder {
    next: NextElement,
    buffer: Vec<u8>,
    /// Payload bytes of a one-sided frame that are still expected in direct records.
    piece: usize,
}

impl StreamDecoder {
    /// A decoder that must be fed this side's bytes from the first one on.
    pub fn new(side: ConnectionSide) -> StreamDecoder {
        StreamDecoder { next: NextElement::Opening(side), buffer: Vec::new(), piece: 0 }
    }

    /// Consumes more bytes and returns the elements that are now complete.
    pub fn hear(&mut self, bytes: &[u8]) -> Vec<DecodedElement> {
        let mut seen = Vec::new();
        if self.next == NextElement::Stopped {
            return seen;
        }
        self.buffer.extend_from_slice(bytes);
        loop {
            match self.step(&mut seen) {
                Ok(true) => {}
                Ok(false) => return seen,
                Err(error) => {
                    seen.push(DecodedElement::Broken(error));
                    (self.next, self.buffer) = (NextElement::Stopped, Vec::new());
                    return seen;
                }
            }
        }
    }

    /// Decodes one element. False if more input is needed.
    fn step(&mut self, seen: &mut Vec<DecodedElement>) -> Result<bool, WireError> {
        match self.next {
            NextElement::Opening(side) => return self.opening(side, seen),
            NextElement::Hello => {
                let Some(hello) = self.take(SEALED_HELLO_BYTES) else { return Ok(false) };
                seen.push(DecodedElement::Hello(hello.len()));
                self.next = NextElement::Terms;
            }
            NextElement::Terms => {
                let Some(length) = self.buffer.first_chunk::<2>().copied() else { return Ok(false) };
                let length = usize::from(u16::from_le_bytes(length));
                if !(TAG_BYTES..=TERMS_BYTES_MAX).contains(&length) {
                    return Err(WireError("invalid length of session parameters"));
                }
                if self.take(2 + length).is_none() {
                    return Ok(false);
                }
                seen.push(DecodedElement::Terms(length - TAG_BYTES));
                self.next = NextElement::FirstRecord;
            }
            NextElement::FirstRecord => match self.tag_length() {
                Some(tag) => self.next = NextElement::Record(tag),
                None => return Ok(false),
            },
            NextElement::Record(tag) => return self.record(tag, seen),
            NextElement::Stopped => return Ok(false),
        }
        Ok(true)
    }

    fn opening(&mut self, side: ConnectionSide, seen: &mut Vec<DecodedElement>) -> Result<bool, WireError> {
        let words = self.buffer.len().min(MAGIC.len());
        let begins = |magic: [u8; 8]| self.buffer[..words] == magic[..words];
        if !begins(MAGIC) {
            // Skip a relay header: a normal connection follows it.
            return match side {
                ConnectionSide::Dialling if begins(RELAY_MAGIC) => {
                    Ok(self.take(RELAY_HEADER_BYTES).is_some())
                }
                _ => Err(WireError("invalid preamble")),
            };
        }
        let length = match side {
            ConnectionSide::Dialling => PREAMBLE_BYTES,
            ConnectionSide::Accepting => PREAMBLE_REPLY_BYTES,
        };
        let Some(bytes) = self.take(length) else { return Ok(false) };
        let unread = || WireError("invalid handshake length");
        seen.push(match side {
            ConnectionSide::Dialling => {
                DecodedElement::Preamble(Preamble::read_from_bytes(&bytes).map_err(|_| unread())?)
            }
            ConnectionSide::Accepting => {
                DecodedElement::Answer(PreambleReply::read_from_bytes(&bytes).map_err(|_| unread())?)
            }
        });
        self.next = NextElement::Hello;
        Ok(true)
    }

    /// The records' tag length: 0 if the first record begins with a valid frame header, else they are encrypted.
    fn tag_length(&self) -> Option<usize> {
        let prefix = self.buffer.first_chunk::<PREFIX_BYTES>()?;
        let header = self.buffer[PREFIX_BYTES..].first_chunk::<HEADER_BYTES>()?;
        let plain = RecordPrefix::decode(*prefix, 0).ok().filter(|record| !record.direct);
        let plain = plain.zip(Header::decode(header).ok());
        let fits =
            plain.is_some_and(|(record, header)| HEADER_BYTES + inline_bytes(&header) <= record.length);
        Some(if fits { 0 } else { TAG_BYTES })
    }

    fn record(&mut self, tag: usize, seen: &mut Vec<DecodedElement>) -> Result<bool, WireError> {
        let Some(prefix) = self.buffer.first_chunk::<PREFIX_BYTES>() else { return Ok(false) };
        let record = RecordPrefix::decode(*prefix, tag)?;
        let trailer = if RecordPrefix::is_bare(*prefix) { 0 } else { tag };
        let Some(bytes) = self.take(PREFIX_BYTES + record.length + trailer) else { return Ok(false) };
        if tag > 0 {
            seen.push(DecodedElement::Sealed(record.length));
        } else if record.direct {
            self.piece =
                self.piece.checked_sub(record.length).ok_or(WireError("more bytes than the piece has"))?;
            seen.push(DecodedElement::Piece(record.length));
        } else {
            self.frames(&bytes[PREFIX_BYTES..], seen)?;
        }
        Ok(true)
    }

    fn frames(&mut self, mut body: &[u8], seen: &mut Vec<DecodedElement>) -> Result<(), WireError> {
        while !body.is_empty() {
            let header = body.first_chunk().ok_or(WireError("a record that ends in a header"))?;
            let header = Header::decode(header)?;
            body = &body[HEADER_BYTES..];
            let one_sided = matches!(header.kind, FrameKind::Write | FrameKind::Read | FrameKind::ReadData);
            let access = match body.first_chunk::<ACCESS_BYTES>() {
                Some(access) if one_sided => Some(RegionAccessHeader::decode(access)?),
                _ => None,
            };
            body = body.get(inline_bytes(&header)..).ok_or(WireError("a record that ends in a frame"))?;
            self.piece += header.carried() - inline_bytes(&header);
            seen.push(DecodedElement::Frame(header, access));
        }
        Ok(())
    }

    fn take(&mut self, length: usize) -> Option<Vec<u8>> {
        (self.buffer.len() >= length).then(|| self.buffer.drain(..length).collect())
    }
}

/// How many of a frame's bytes follow its header in the same TCP record. A large one-sided payload has records of its own.
fn inline_bytes(header: &Header) -> usize {
    let piece = matches!(header.kind, FrameKind::Write | FrameKind::ReadData)
        && header.bulk as usize >= DIRECT_BYTES_MIN;
    if piece { header.head as usize } else { header.carried() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Priority;
    use proptest::prelude::*;

    /// A dummy handshake followed by `records`.
    fn connection(records: &[u8]) -> Vec<u8> {
        let mut bytes = crate::setup::MAGIC.to_vec();
        bytes.resize(PREAMBLE_REPLY_BYTES + SEALED_HELLO_BYTES, 0);
        bytes.extend([20, 0]);
        bytes.extend([7; 20]);
        bytes.extend_from_slice(records);
        bytes
    }

    fn plain(header: Header, body: usize) -> Vec<u8> {
        let record = RecordPrefix { length: HEADER_BYTES + body, direct: false };
        let mut bytes = record.encode(0).to_vec();
        bytes.extend(header.encode());
        bytes.resize(PREFIX_BYTES + HEADER_BYTES + body, 0);
        bytes
    }

    #[test]
    fn frames_are_seen_wherever_the_stream_is_cut() {
        let request = Header { head: 10, bulk: 5, ..Header::new(FrameKind::Request, Priority::Lock) };
        let write = Header { head: 48, bulk: 5_000, ..Header::new(FrameKind::Write, Priority::Data) };
        let mut records = plain(request, 15);
        records.extend(plain(write, 48));
        records.extend(RecordPrefix { length: 5_000, direct: true }.encode(0));
        records.resize(records.len() + 5_000, 1);
        let bytes = connection(&records);
        for cut in [1, 13, 100_000] {
            let mut decoder = StreamDecoder::new(ConnectionSide::Accepting);
            let seen: Vec<DecodedElement> = bytes.chunks(cut).flat_map(|bytes| decoder.hear(bytes)).collect();
            assert_eq!(seen[1..3], [DecodedElement::Hello(64), DecodedElement::Terms(4)]);
            assert_eq!(seen[3], DecodedElement::Frame(request, None));
            assert!(
                matches!(seen[4], DecodedElement::Frame(header, Some(_)) if header == write),
                "{:?}",
                seen[4]
            );
            assert_eq!(seen[5..], [DecodedElement::Piece(5_000)]);
        }
    }

    #[test]
    fn of_sealed_records_the_length_is_seen() {
        let record = RecordPrefix { length: 40, direct: false };
        let mut records = record.encode(TAG_BYTES).to_vec();
        records.resize(records.len() + 56, 0xa5);
        let seen = StreamDecoder::new(ConnectionSide::Accepting).hear(&connection(&records));
        assert_eq!(seen.last(), Some(&DecodedElement::Sealed(40)));
    }

    #[test]
    fn a_connection_that_is_to_be_passed_on_is_read_behind_that() {
        let mut bytes = RELAY_MAGIC.to_vec();
        bytes.resize(RELAY_HEADER_BYTES, 9);
        bytes.extend(MAGIC);
        bytes.extend([2, 0, 3, 0]);
        bytes.resize(RELAY_HEADER_BYTES + PREAMBLE_BYTES, 0);
        for cut in [5, 41, 100] {
            let mut decoder = StreamDecoder::new(ConnectionSide::Dialling);
            let seen: Vec<DecodedElement> = bytes.chunks(cut).flat_map(|bytes| decoder.hear(bytes)).collect();
            assert!(matches!(seen[..], [DecodedElement::Preamble(_)]), "{seen:?}");
        }
    }

    #[test]
    fn a_stranger_is_known_by_his_first_byte() {
        let mut decoder = StreamDecoder::new(ConnectionSide::Dialling);
        assert!(matches!(decoder.hear(b"GET /")[..], [DecodedElement::Broken(_)]));
        assert!(decoder.hear(b" HTTP/1.1").is_empty());
    }

    proptest! {
        #[test]
        fn any_bytes_are_heard_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), small in any::<bool>(), cut in 1usize..50) {
            let bytes: Vec<u8> = if small { bytes.iter().map(|byte| byte % 12).collect() } else { bytes };
            let mut decoder = StreamDecoder::new(ConnectionSide::Accepting);
            for bytes in connection(&bytes).chunks(cut) {
                decoder.hear(bytes);
            }
        }
    }
}
