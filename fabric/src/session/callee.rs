//! The server side of a session: one peer's calls to this end.
//!
//! Buffers requests until they are next in sequence, and replies until the caller has them. Invariant: each sequence number of a
//! channel is started once, in order; the memory held for the peer is within its grants.

mod channel;
mod slot;

use super::{CHANNELS, FlowControlLimits, Lane, LinkId};
use crate::frame::{Header, ReplyStatus, WireError};
use crate::provider::Frame;
use crate::{Message, Priority, ServiceId};
use bytes::Bytes;
use channel::Channel;

/// Identifies a started request within its session; passed back with the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHandle {
    channel: Priority,
    slot: u16,
    /// KiB of credit returned to the peer when the request is served.
    price: u32,
    sequence: u64,
}

impl RequestHandle {
    /// The channel of the request.
    pub fn channel(&self) -> Priority {
        self.channel
    }

    /// The request's number in its channel, from 1: requests are started in this order.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }
}

/// A request that is next in sequence and must be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadyRequest {
    /// The handle to pass to [`Callee::answered`].
    pub turn: RequestHandle,
    /// The service to call.
    pub service: ServiceId,
    /// The request's payload.
    pub message: Message,
    /// The caller's timeout in milliseconds, counted from when it submitted the request.
    pub deadline_ms: u32,
    /// True if the caller wants no reply.
    pub one_way: bool,
}

/// One peer's calls to this end.
///
/// Command: `answered`, once for each `ReadyRequest`. Events: `received`, `link_lost`. Output: `next`, as long as a link of the
/// lane has room. Call `next` for every link that delivered anything until it is lost: a reply goes on the link on which its
/// request last arrived, and on another only once that link is lost.
pub struct Callee {
    channels: [Channel; 4],
    in_service: usize,
}

impl Callee {
    /// A session without requests.
    pub fn new(grants: &FlowControlLimits) -> Callee {
        let channel = |name: Priority| {
            Channel::new(name, grants.slots[name as usize], grants.window_kib[name as usize])
        };
        Callee { channels: CHANNELS.map(channel), in_service: 0 }
    }

    /// Handles a frame of the caller: a request, chunk, cancel or acknowledgement. Appends the requests that can now start, in
    /// order.
    ///
    /// # Errors
    /// The caller violated the protocol; its links must be closed.
    #[inline]
    pub fn received(
        &mut self,
        link: LinkId,
        header: &Header,
        body: Bytes,
        out: &mut Vec<ReadyRequest>,
    ) -> Result<(), WireError> {
        let before = out.len();
        let outcome = self.channels[header.channel as usize].received(link, header, body, out);
        self.in_service += out.len() - before;
        outcome
    }

    /// Stores the reply to a started request; call it once for each. The message is dropped if the request was one-way or
    /// cancelled.
    #[inline]
    pub fn answered(&mut self, turn: RequestHandle, verdict: ReplyStatus, message: Message) {
        self.in_service -= 1;
        self.channels[turn.channel as usize].answered(turn, verdict, message);
    }

    /// The most urgent frame of this lane, which must now be sent on this link.
    #[inline]
    pub fn next(&mut self, lane: Lane, link: LinkId) -> Option<Frame> {
        let [urgent, other] = lane.channels().map(|channel| channel as usize);
        self.channels[urgent].next(link).or_else(|| self.channels[other].next(link))
    }

    /// True if `next` has a frame of this lane, for one link at least.
    #[inline]
    pub fn has_next(&self, lane: Lane) -> bool {
        lane.channels().iter().any(|channel| self.channels[*channel as usize].has_next())
    }

    /// Handles a link's loss. Replies sent on it are resent on any link; partly received requests are dropped, as the caller
    /// resends them.
    pub fn link_lost(&mut self, link: LinkId) {
        self.channels.iter_mut().for_each(|channel| channel.link_lost(link));
    }

    /// Requests that were started and not answered yet.
    pub fn in_service(&self) -> usize {
        self.in_service
    }

    /// Bytes buffered here: requests that cannot start yet, and replies that the caller may not have received.
    pub fn stored_bytes(&self) -> usize {
        self.channels.iter().map(Channel::stored_bytes).sum()
    }
}
