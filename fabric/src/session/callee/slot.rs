//! One slot of the callee: a request, from its first byte until the next request in the slot.
//!
//! ```text
//!   Vacant -> Arriving -> Early -> Serving -> Ready <-> Sending(link) -> Sent(link) -> Taken
//!     in order:  '-----------------^           ^ link lost: ready again '
//!     one-way, cancelled: ready as soon as it is started (or skipped)
//!   any state after a reply was sent -> Arriving: a higher sequence number acknowledges the reply
//! ```

use crate::Message;
use crate::Priority;
use crate::frame::{FrameKind, Header, ReplyStatus};
use crate::session::LinkId;
use crate::session::chunking::length;

/// The progress of a slot's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotState {
    /// The slot was never used.
    Vacant,
    /// Partly received.
    Arriving,
    /// Complete, but an earlier request is missing.
    Early,
    /// The handler is running.
    Serving,
    /// The reply waits for a link.
    Ready,
    /// The reply is partly sent on this link.
    Sending(LinkId),
    /// The reply was sent on this link.
    Sent(LinkId),
    /// The caller has acknowledged the reply.
    Taken,
}

/// The last request that used a slot, and its reply.
pub(super) struct RequestSlot {
    pub(super) sequence: u64,
    /// The request's cost in KiB of credit.
    pub(super) price: u32,
    pub(super) state: SlotState,
    /// The link on which the request last arrived, unless it is lost.
    pub(super) link: Option<LinkId>,
    /// The reply's first frame was handed to a link, so the caller may know the outcome.
    pub(super) replied: bool,
    verdict: ReplyStatus,
    reply: Message,
}

impl RequestSlot {
    pub(super) fn vacant() -> RequestSlot {
        RequestSlot {
            sequence: 0,
            price: 0,
            state: SlotState::Vacant,
            link: None,
            replied: false,
            verdict: ReplyStatus::Answered,
            reply: Message::default(),
        }
    }

    /// Assigns the slot to a new request.
    #[inline]
    pub(super) fn begin(&mut self, sequence: u64, price: u32, link: LinkId) {
        self.drop_reply(ReplyStatus::Answered);
        (self.sequence, self.price, self.link) = (sequence, price, Some(link));
        (self.state, self.replied) = (SlotState::Arriving, false);
    }

    /// True if the caller may reuse the slot.
    #[inline]
    pub(super) fn is_reusable(&self) -> bool {
        self.replied || self.state == SlotState::Vacant
    }

    #[inline]
    pub(super) fn answer(&mut self, verdict: ReplyStatus, reply: Message) {
        (self.verdict, self.reply) = (verdict, reply);
        self.state = SlotState::Ready;
    }

    /// Frees the reply's body.
    #[inline]
    pub(super) fn drop_reply(&mut self, verdict: ReplyStatus) {
        (self.verdict, self.reply) = (verdict, Message::default());
    }

    pub(super) fn reply(&self) -> &Message {
        &self.reply
    }

    pub(super) fn bytes(&self) -> usize {
        length(&self.reply)
    }

    /// The header of the reply.
    #[inline]
    pub(super) fn header(&self, channel: Priority, slot: u16, credit: u32) -> Header {
        Header {
            verdict: self.verdict,
            slot,
            sequence: self.sequence,
            credit,
            ..Header::new(FrameKind::Reply, channel)
        }
    }
}
