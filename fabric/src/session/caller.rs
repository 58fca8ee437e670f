//! The client side of a session: this end's calls to one peer.
//!
//! Owns each call from submission until its reply. Invariant: a call either completes once, is returned once by
//! [`Caller::drain`], or is cancelled; at most `waiting_max` calls are queued per channel.

mod call;
mod channel;

use super::{CHANNELS, CallId, FlowControlLimits, Lane, LinkId};
use crate::frame::{Header, ReplyStatus, WireError};
use crate::provider::Frame;
use crate::{Message, Priority, ServiceId};
use bytes::Bytes;
use channel::Channel;

/// The first protocol version that supports the `Taken` frame, which acknowledges a reply.
const CONFIRMED_FROM: u16 = 3;

/// A request to send to the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingRequest {
    /// The engine's id for the call.
    pub ticket: CallId,
    /// The service to call.
    pub service: ServiceId,
    /// The priority channel.
    pub channel: Priority,
    /// The payload, within the message size limits.
    pub message: Message,
    /// The timeout in milliseconds that is sent to the callee; not reduced when the request is delayed or resent.
    pub deadline_ms: u32,
    /// True if no reply is wanted: the call completes, without a body, when the service has started.
    pub one_way: bool,
}

/// A completed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletedCall {
    /// The engine's id for the call.
    pub ticket: CallId,
    /// The status; `Unheard` for a one-way request.
    pub verdict: ReplyStatus,
    /// The reply.
    pub message: Message,
}

/// This end's calls to one peer.
///
/// Commands: `grant`, `submit`, `cancel`, `drain`. Events: `received`, `link_lost`. Output: `next`, as long as a link of the lane
/// has room. Keep pulling frames for every link that was used until it is lost: the remaining chunks of a message, and its
/// cancel, go on the link of its first frame.
pub struct Caller {
    channels: [Channel; 4],
    waiting_max: usize,
    granted: bool,
}

impl Caller {
    /// An empty session. Nothing is sent before [`Caller::grant`]. Each channel queues at most `waiting_max` unsent requests.
    pub fn new(waiting_max: usize) -> Caller {
        Caller { channels: CHANNELS.map(Channel::new), waiting_max, granted: false }
    }

    /// Applies the slots and credit that the callee grants. Only the first call in a session has an effect.
    pub fn grant(&mut self, grants: &FlowControlLimits) {
        if !std::mem::replace(&mut self.granted, true) {
            let granted = grants.slots.iter().zip(grants.window_kib);
            self.channels.iter_mut().zip(granted).for_each(|(channel, (slots, kib))| {
                channel.grant(*slots, kib);
            });
        }
    }

    /// Sets the callee's protocol version; call it before each [`Caller::grant`].
    pub fn speak(&mut self, version: u16) {
        self.channels.iter_mut().for_each(|channel| channel.confirm(version >= CONFIRMED_FROM));
    }

    /// True once the callee knows the session.
    pub fn is_granted(&self) -> bool {
        self.granted
    }

    /// Queues a request behind the earlier ones of its channel.
    ///
    /// # Errors
    /// The channel's queue is full: the request is returned.
    #[inline]
    pub fn submit(&mut self, request: OutgoingRequest) -> Result<(), OutgoingRequest> {
        let channel = &mut self.channels[request.channel as usize];
        if channel.waiting() >= self.waiting_max {
            return Err(request);
        }
        channel.submit(request);
        Ok(())
    }

    /// The most urgent frame of this lane, which must now be sent on this link.
    #[inline]
    pub fn next(&mut self, lane: Lane, link: LinkId) -> Option<Frame> {
        let [urgent, other] = lane.channels().map(|channel| channel as usize);
        if let Some(notice) = self.channels[urgent].next_control_frame(link) {
            return Some(notice);
        }
        if let Some(notice) = self.channels[other].next_control_frame(link) {
            return Some(notice);
        }
        self.channels[urgent].next_request(link).or_else(|| self.channels[other].next_request(link))
    }

    /// As [`Caller::next`], but only continuations and control frames, no new or retransmitted requests. For a link that is no
    /// longer the lane's primary link.
    pub fn next_rest(&mut self, lane: Lane, link: LinkId) -> Option<Frame> {
        let [urgent, other] = lane.channels().map(|channel| channel as usize);
        for channel in [urgent, other] {
            if let Some(notice) = self.channels[channel].next_control_frame(link) {
                return Some(notice);
            }
        }
        self.channels[urgent].next_chunk(link).or_else(|| self.channels[other].next_chunk(link))
    }

    /// Takes out the requests of which no byte was sent, in their order.
    pub fn take_unsent(&mut self) -> Vec<OutgoingRequest> {
        self.channels.iter_mut().flat_map(Channel::take_unsent).collect()
    }

    /// True if `next` has a frame of this lane, for one link at least.
    #[inline]
    pub fn has_next(&self, lane: Lane) -> bool {
        lane.channels().iter().any(|channel| self.channels[*channel as usize].has_next())
    }

    /// Handles a frame of the callee: a reply, a chunk of one, or credit. Appends the call that it completes, if any.
    ///
    /// # Errors
    /// The callee violated the protocol; its links must be closed.
    #[inline]
    pub fn received(
        &mut self,
        link: LinkId,
        header: &Header,
        body: Bytes,
        out: &mut Vec<CompletedCall>,
    ) -> Result<(), WireError> {
        self.channels[header.channel as usize].received(link, header, body, out)
    }

    /// Handles a link's loss. Its unanswered requests are resent, before any new ones.
    pub fn link_lost(&mut self, link: LinkId) {
        self.channels.iter_mut().for_each(|channel| channel.link_lost(link));
    }

    /// Cancels a call, which then never completes. Does nothing if there is no such call.
    pub fn cancel(&mut self, ticket: CallId) {
        // At most one channel has the call.
        let _ = self.channels.iter_mut().any(|channel| channel.cancel(ticket));
    }

    /// True if any byte of this call was handed to a link.
    pub fn sent(&self, ticket: CallId) -> bool {
        self.channels.iter().any(|channel| channel.sent(ticket))
    }

    /// Ends the session. Returns all calls that have neither completed nor been cancelled, each with whether any byte of it was
    /// handed to a link. The caller is reset, and must get no more frames from the old links.
    pub fn drain(&mut self) -> Vec<(CallId, bool)> {
        let old = std::mem::replace(self, Caller::new(self.waiting_max));
        old.channels.into_iter().flat_map(Channel::drain).collect()
    }

    /// The number of calls that hold a slot.
    pub fn in_flight(&self) -> usize {
        self.channels.iter().map(Channel::in_flight).sum()
    }

    /// The number of calls that wait for a slot, for credit, or for the session.
    pub fn waiting(&self) -> usize {
        self.channels.iter().map(Channel::waiting).sum()
    }

    /// A channel's remaining credit in KiB.
    pub fn credit_left(&self, channel: Priority) -> u32 {
        self.channels[channel as usize].credit_left()
    }

    /// A channel's free slots.
    pub fn slots_left(&self, channel: Priority) -> u16 {
        self.channels[channel as usize].slots_left()
    }
}
