//! One slot of the caller: a call, from its first frame until its reply.
//!
//! ```text
//!          first frame              link lost
//!   Free ------------> Sent(link) <-----------> Resend
//!    ^                   |       first frame      |
//!    +------ reply ------+---------- reply -------+
//! ```

use super::OutgoingRequest;
use crate::Message;
use crate::frame::{Flags, FrameKind, Header};
use crate::session::{CallId, LinkId};

/// The progress of a slot's call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallState {
    /// The call has completed. Holds the link on which the reply's acknowledgement (`Taken`) was sent, if any.
    Free(Option<LinkId>),
    /// Sent, at least in part, on this link.
    Sent(LinkId),
    /// Waiting to be retransmitted.
    Resend,
}

/// The last call that used a slot.
pub(super) struct Call {
    pub(super) sequence: u64,
    pub(super) state: CallState,
    pub(super) cancelled: bool,
    /// The request; its payload is dropped when the call completes.
    pub(super) request: OutgoingRequest,
}

impl Call {
    #[inline]
    pub(super) fn is_free(&self) -> bool {
        matches!(self.state, CallState::Free(_))
    }

    /// True if the slot holds this call, in flight and not cancelled.
    pub(super) fn is(&self, ticket: CallId) -> bool {
        !self.is_free() && !self.cancelled && self.request.ticket == ticket
    }

    /// Frees the slot and the request's payload.
    #[inline]
    pub(super) fn end(&mut self) {
        self.state = CallState::Free(None);
        self.request.message = Message::default();
    }

    /// The header of the request.
    #[inline]
    pub(super) fn header(&self, slot: u16, again: bool) -> Header {
        Header {
            service: self.request.service,
            flags: Flags::default().with(Flags::ONE_WAY, self.request.one_way).with(Flags::AGAIN, again),
            slot,
            sequence: self.sequence,
            deadline_ms: self.request.deadline_ms,
            ..Header::new(FrameKind::Request, self.request.channel)
        }
    }
}
