//! Reassembly of chunked messages.
//!
//! Owns a channel's partly received messages, at most one per link. Invariant: a message is delivered only with exactly the
//! length that its first frame announced.

use super::LinkId;
use crate::Message;
use crate::frame::{CHUNK_BYTES, Flags, Header, WireError};
use bytes::Bytes;

/// Splits the payload of a single-frame message into head and bulk.
#[inline]
pub(super) fn split_message(header: &Header, mut body: Bytes) -> Result<Message, WireError> {
    let head = header.head as usize;
    if body.len() != head + header.bulk as usize {
        return Err(WireError("frame length mismatch"));
    }
    let bulk = body.split_off(head);
    Ok(Message { head: body, bulk })
}

struct PartialMessage {
    link: LinkId,
    /// The header of the first frame.
    header: Header,
    head: Vec<u8>,
    bulk: Vec<u8>,
}

impl PartialMessage {
    fn new(link: LinkId, header: Header) -> PartialMessage {
        let (head, bulk) = (header.head as usize, header.bulk as usize);
        // The capacity is only reserved: the kernel allocates no pages for bytes that never arrive.
        PartialMessage { link, header, head: Vec::with_capacity(head), bulk: Vec::with_capacity(bulk) }
    }

    fn missing(&self) -> usize {
        self.header.head as usize + self.header.bulk as usize - self.head.len() - self.bulk.len()
    }

    fn push(&mut self, bytes: &[u8]) {
        let (of_head, of_bulk) = bytes.split_at(bytes.len().min(self.header.head as usize - self.head.len()));
        self.head.extend_from_slice(of_head);
        self.bulk.extend_from_slice(of_bulk);
    }

    fn is(&self, slot: u16, sequence: u64) -> bool {
        (self.header.slot, self.header.sequence) == (slot, sequence)
    }
}

/// A channel's partly received messages.
#[derive(Default)]
pub(super) struct PartialMessages {
    under_way: Vec<PartialMessage>,
}

impl PartialMessages {
    /// Starts a chunked message. The sender has abandoned any unfinished one on this link.
    pub(super) fn begin(&mut self, link: LinkId, header: &Header, body: &Bytes) -> Result<(), WireError> {
        let announced = header.head as usize + header.bulk as usize;
        if body.len() != CHUNK_BYTES || announced <= CHUNK_BYTES {
            return Err(WireError("first frame length mismatch"));
        }
        self.under_way.retain(|assembly| assembly.link != link);
        let mut assembly = PartialMessage::new(link, *header);
        assembly.push(body);
        self.under_way.push(assembly);
        Ok(())
    }

    /// Appends a chunk. After the last one, returns the message with the header of its first frame. A chunk of an unknown message
    /// is ignored, since another copy has already completed.
    pub(super) fn chunk(
        &mut self,
        link: LinkId,
        header: &Header,
        body: &Bytes,
    ) -> Result<Option<(Header, Message)>, WireError> {
        if body.len() != header.carried() || header.head != 0 {
            return Err(WireError("chunk length mismatch"));
        }
        let mine =
            |assembly: &PartialMessage| assembly.link == link && assembly.is(header.slot, header.sequence);
        let Some(at) = self.under_way.iter().position(mine) else {
            return Ok(None);
        };
        let assembly = &mut self.under_way[at];
        let missing = assembly.missing();
        let more = header.flags.has(Flags::MORE);
        if body.len() > missing || more != (body.len() < missing) {
            return Err(WireError("a chunk beyond what was announced"));
        }
        assembly.push(body);
        if more {
            return Ok(None);
        }
        let PartialMessage { header, head, bulk, .. } = self.under_way.swap_remove(at);
        Ok(Some((header, Message { head: head.into(), bulk: bulk.into() })))
    }

    /// Discards all partial copies of this message.
    #[inline]
    pub(super) fn forget(&mut self, slot: u16, sequence: u64) {
        if !self.under_way.is_empty() {
            self.under_way.retain(|assembly| !assembly.is(slot, sequence));
        }
    }

    /// Discards the partial message of a lost link.
    pub(super) fn link_lost(&mut self, link: LinkId) {
        self.under_way.retain(|assembly| assembly.link != link);
    }

    /// The buffered bytes.
    pub(super) fn bytes(&self) -> usize {
        self.under_way.iter().map(|assembly| assembly.head.len() + assembly.bulk.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Priority;
    use crate::frame::FrameKind;

    const A: LinkId = LinkId(1);

    fn first(sequence: u64, bytes: usize) -> Header {
        let flags = Flags(Flags::MORE);
        Header { sequence, bulk: bytes as u32, flags, ..Header::new(FrameKind::Request, Priority::Data) }
    }

    fn chunk(sequence: u64, bytes: usize, more: bool) -> (Header, Bytes) {
        let flags = Flags::default().with(Flags::MORE, more);
        let header = Header { flags, ..first(sequence, bytes) };
        (Header { kind: FrameKind::Chunk, ..header }, vec![0; bytes].into())
    }

    fn begun(bytes: usize) -> PartialMessages {
        let mut assemblies = PartialMessages::default();
        assemblies.begin(A, &first(1, bytes), &vec![0; CHUNK_BYTES].into()).unwrap();
        assemblies
    }

    #[test]
    fn a_link_brings_one_message_at_a_time_and_takes_it_along() {
        let mut assemblies = begun(2 * CHUNK_BYTES);
        assemblies.begin(A, &first(2, 2 * CHUNK_BYTES), &vec![0; CHUNK_BYTES].into()).unwrap();
        assert_eq!(assemblies.bytes(), CHUNK_BYTES);
        let (header, body) = chunk(1, CHUNK_BYTES, false);
        assert_eq!(assemblies.chunk(A, &header, &body), Ok(None), "the first one was given up");
        assemblies.link_lost(A);
        assert_eq!(assemblies.bytes(), 0);
    }

    #[test]
    fn a_message_is_as_long_as_it_was_announced() {
        let whole = CHUNK_BYTES + 10;
        for (bytes, more) in [(11, false), (9, false), (CHUNK_BYTES, true)] {
            let (header, body) = chunk(1, bytes, more);
            assert!(begun(whole).chunk(A, &header, &body).is_err(), "{bytes} more={more}");
        }
        let (header, body) = chunk(1, 10, false);
        let (first, message) = begun(whole).chunk(A, &header, &body).unwrap().unwrap();
        assert_eq!((first.kind, message.bulk.len()), (FrameKind::Request, whole));
        let short = first.bulk as usize - 11;
        assert!(PartialMessages::default().begin(A, &first, &vec![0; short].into()).is_err());
    }
}
