//! Splits long messages into chunks, and tracks which message is partly sent on which link.
//!
//! Invariant: at most one message per channel is partly sent on a link, so the receiver reassembles at most one.

use super::LinkId;
use crate::Message;
use crate::frame::{CHUNK_BYTES, Flags, FrameKind, Header};
use crate::provider::{Frame, FrameBody};

/// Bytes of a message.
#[inline]
pub(super) fn length(message: &Message) -> usize {
    message.head.len() + message.bulk.len()
}

/// Builds a message's first frame, filling in the header's lengths and `MORE` flag. Also returns the bytes sent, if chunks must
/// follow.
#[inline]
pub(super) fn first(mut header: Header, message: &Message) -> (Frame, Option<usize>) {
    header.head = message.head.len() as u32;
    header.bulk = message.bulk.len() as u32;
    let (head, bulk) = (message.head.clone(), message.bulk.clone());
    if length(message) <= CHUNK_BYTES {
        return (Frame { header, body: FrameBody::Message(head, bulk) }, None);
    }
    header.flags = header.flags.with(Flags::MORE, true);
    (Frame { header, body: part(message, 0, CHUNK_BYTES) }, Some(CHUNK_BYTES))
}

fn part(message: &Message, from: usize, to: usize) -> FrameBody {
    let head = message.head.len();
    let of_head = message.head.slice(from.min(head)..to.min(head));
    let of_bulk = message.bulk.slice(from.saturating_sub(head)..to.saturating_sub(head));
    FrameBody::Message(of_head, of_bulk)
}

struct PartialSend {
    link: LinkId,
    slot: u16,
    sent: usize,
}

/// A channel's partly sent messages.
#[derive(Default)]
pub(super) struct PartialSends {
    under_way: Vec<PartialSend>,
}

impl PartialSends {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.under_way.is_empty()
    }

    /// The slot whose message is partly sent on this link.
    #[inline]
    pub(super) fn on(&self, link: LinkId) -> Option<u16> {
        self.under_way.iter().find(|sending| sending.link == link).map(|sending| sending.slot)
    }

    /// Records that the first `sent` bytes of this slot's message went on this link.
    pub(super) fn begin(&mut self, link: LinkId, slot: u16, sent: usize) {
        debug_assert!(self.on(link).is_none(), "one message at a time");
        self.under_way.push(PartialSend { link, slot, sent });
    }

    /// The next chunk of the message that is partly sent on this link, and whether it is the last. The header names its channel,
    /// slot and sequence.
    pub(super) fn chunk(
        &mut self,
        link: LinkId,
        mut header: Header,
        message: &Message,
    ) -> Option<(Frame, bool)> {
        let at = self.under_way.iter().position(|sending| sending.link == link)?;
        let (from, whole) = (self.under_way[at].sent, length(message));
        let to = whole.min(from + CHUNK_BYTES);
        header.kind = FrameKind::Chunk;
        header.bulk = (to - from) as u32;
        header.flags = Flags::default().with(Flags::MORE, to < whole);
        if to < whole {
            self.under_way[at].sent = to;
        } else {
            self.under_way.swap_remove(at);
        }
        Some((Frame { header, body: part(message, from, to) }, to == whole))
    }

    /// Abandons the rest of this slot's message.
    #[inline]
    pub(super) fn abandon(&mut self, slot: u16) {
        if !self.under_way.is_empty() {
            self.under_way.retain(|sending| sending.slot != slot);
        }
    }

    /// Abandons the message that is partly sent on a lost link.
    pub(super) fn link_lost(&mut self, link: LinkId) {
        self.under_way.retain(|sending| sending.link != link);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Priority;

    fn bytes(body: &FrameBody) -> Vec<u8> {
        match body {
            FrameBody::Message(head, bulk) => [&head[..], &bulk[..]].concat(),
            _ => Vec::new(),
        }
    }

    #[test]
    fn the_frames_of_a_message_are_the_message() {
        let header = Header { slot: 3, sequence: 9, ..Header::new(FrameKind::Reply, Priority::Data) };
        for (head, bulk) in [
            (0, 0),
            (10, CHUNK_BYTES - 10),
            (10, CHUNK_BYTES - 9),
            (CHUNK_BYTES + 5, CHUNK_BYTES),
            (0, 2 * CHUNK_BYTES),
            (3 * CHUNK_BYTES, 0),
        ] {
            let whole: Vec<u8> = (0..head + bulk).map(|at| (at % 251) as u8).collect();
            let message =
                Message { head: whole[..head].to_vec().into(), bulk: whole[head..].to_vec().into() };
            let mut partial_sends = PartialSends::default();
            let (frame, sent) = first(header, &message);
            let mut frames = vec![frame];
            if let Some(sent) = sent {
                partial_sends.begin(LinkId(1), 3, sent);
            }
            while let Some((frame, _)) = partial_sends.chunk(LinkId(1), header, &message) {
                frames.push(frame);
            }
            let came: Vec<u8> = frames.iter().flat_map(|frame| bytes(&frame.body)).collect();
            assert!(came == whole, "{head} + {bulk}");
            for frame in &frames {
                assert_eq!(Header::decode(&frame.header.encode()), Ok(frame.header));
                assert_eq!(frame.header.carried(), bytes(&frame.body).len());
            }
            let more = frames.iter().filter(|frame| frame.header.flags.has(Flags::MORE)).count();
            assert_eq!(more, frames.len() - 1);
        }
    }
}
