//! One priority channel of the caller.
//!
//! Invariant: a slot is in `free`, or in `resend`, or was sent on a live link. A sequence number is assigned when the first byte
//! is sent, so that cancelling an unsent request leaves no gap.

use super::call::{Call, CallState};
use super::{CompletedCall, OutgoingRequest};
use crate::frame::{Flags, FrameKind, Header, WireError};
use crate::provider::{Frame, FrameBody};
use crate::session::assembly::{PartialMessages, split_message};
use crate::session::chunking::{self, PartialSends};
use crate::session::credit::SenderCredit;
use crate::session::{CallId, LinkId};
use crate::{Message, Priority};
use bytes::Bytes;
use std::collections::VecDeque;

/// A longer reply is acknowledged with `Taken`, so that the callee need not cache it until its slot is reused.
pub(in crate::session) const KEPT_BYTES_MAX: usize = 1024;
/// The capacity to which the empty request queue shrinks.
const WAITING_KEPT: usize = 64;

/// A control frame about a call: `Cancel` or `Taken`.
struct ControlFrame {
    kind: FrameKind,
    slot: u16,
    sequence: u64,
    /// The link on which the frame must be sent: a cancel must not overtake its request.
    link: Option<LinkId>,
}

pub(super) struct Channel {
    name: Priority,
    slots: u16,
    credit: SenderCredit,
    sequence: u64,
    calls: Vec<Call>,
    free: Vec<u16>,
    waiting: VecDeque<OutgoingRequest>,
    /// Slots to retransmit, in sequence order.
    resend: VecDeque<u16>,
    control_frames: VecDeque<ControlFrame>,
    partial_sends: PartialSends,
    assemblies: PartialMessages,
    /// The callee's protocol version supports `Taken`.
    confirms: bool,
}

impl Channel {
    pub(super) fn new(name: Priority) -> Channel {
        Channel {
            name,
            slots: 0,
            credit: SenderCredit::new(0),
            sequence: 0,
            calls: Vec::new(),
            free: Vec::new(),
            waiting: VecDeque::new(),
            resend: VecDeque::new(),
            control_frames: VecDeque::new(),
            partial_sends: PartialSends::default(),
            assemblies: PartialMessages::default(),
            confirms: true,
        }
    }

    pub(super) fn confirm(&mut self, confirms: bool) {
        self.confirms = confirms;
    }

    pub(super) fn grant(&mut self, slots: u16, window_kib: u32) {
        self.slots = slots;
        self.credit = SenderCredit::new(window_kib);
    }

    #[inline]
    pub(super) fn submit(&mut self, request: OutgoingRequest) {
        self.waiting.push_back(request);
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.calls.len() - self.free.len()
    }

    pub(super) fn slots_left(&self) -> u16 {
        self.slots - self.in_flight() as u16
    }

    pub(super) fn credit_left(&self) -> u32 {
        if self.slots == 0 { 0 } else { self.credit.left() }
    }

    #[inline]
    pub(super) fn has_next(&self) -> bool {
        !self.control_frames.is_empty()
            || !self.partial_sends.is_empty()
            || !self.resend.is_empty()
            || self.price_of_next().is_some()
    }

    /// The credit cost of the next queued request, if it has both a slot and enough credit.
    #[inline]
    fn price_of_next(&self) -> Option<u32> {
        let request = self.waiting.front()?;
        let price = self.credit.price(&request.message);
        let slot = !self.free.is_empty() || self.calls.len() < usize::from(self.slots);
        (slot && price <= self.credit.left()).then_some(price)
    }

    /// The next control frame that may go on this link.
    #[inline]
    pub(super) fn next_control_frame(&mut self, link: LinkId) -> Option<Frame> {
        if self.control_frames.is_empty() {
            return None;
        }
        let at = self.control_frames.iter().position(|notice| notice.link.is_none_or(|only| only == link))?;
        let notice = self.control_frames.remove(at)?;
        let call = &mut self.calls[usize::from(notice.slot)];
        if notice.kind == FrameKind::Taken && call.sequence == notice.sequence {
            call.state = CallState::Free(Some(link));
        }
        let header =
            Header { slot: notice.slot, sequence: notice.sequence, ..Header::new(notice.kind, self.name) };
        Some(Frame { header, body: FrameBody::Empty })
    }

    /// The next chunk of the request that is partly sent on this link.
    #[inline]
    pub(super) fn next_chunk(&mut self, link: LinkId) -> Option<Frame> {
        let slot = self.partial_sends.on(link)?;
        let call = &self.calls[usize::from(slot)];
        let header = Header { slot, sequence: call.sequence, ..Header::new(FrameKind::Chunk, self.name) };
        self.partial_sends.chunk(link, header, &call.request.message).map(|(frame, _)| frame)
    }

    /// The next request frame: a continuation on this link, else a retransmission, else a new request.
    #[inline]
    pub(super) fn next_request(&mut self, link: LinkId) -> Option<Frame> {
        if let Some(rest) = self.next_chunk(link) {
            return Some(rest);
        }
        if let Some(slot) = self.resend.pop_front() {
            return Some(self.first(slot, link, true));
        }
        let price = self.price_of_next()?;
        let request = self.take_waiting()?;
        self.credit.pay(price);
        let slot = self.occupy(request);
        Some(self.first(slot, link, false))
    }

    fn take_waiting(&mut self) -> Option<OutgoingRequest> {
        let request = self.waiting.pop_front();
        if self.waiting.is_empty() && self.waiting.capacity() > WAITING_KEPT {
            self.waiting.shrink_to(WAITING_KEPT);
        }
        request
    }

    /// Assigns a sequence number and the most recently freed slot, which keeps the working set small.
    fn occupy(&mut self, request: OutgoingRequest) -> u16 {
        self.sequence += 1;
        let call = Call { sequence: self.sequence, state: CallState::Resend, cancelled: false, request };
        if let Some(slot) = self.free.pop() {
            self.calls[usize::from(slot)] = call;
            return slot;
        }
        self.calls.push(call);
        (self.calls.len() - 1) as u16
    }

    /// The first frame of this slot's request.
    fn first(&mut self, slot: u16, link: LinkId, again: bool) -> Frame {
        let call = &mut self.calls[usize::from(slot)];
        call.state = CallState::Sent(link);
        let (frame, sent) = chunking::first(call.header(slot, again), &call.request.message);
        if call.cancelled {
            // A cancelled request is still sent, since the callee must see every sequence number. Its first frame is enough; a `Cancel` follows.
            let sequence = call.sequence;
            self.control_frames.push_back(ControlFrame {
                kind: FrameKind::Cancel,
                slot,
                sequence,
                link: Some(link),
            });
        } else if let Some(sent) = sent {
            self.partial_sends.begin(link, slot, sent);
        }
        frame
    }

    #[inline]
    pub(super) fn received(
        &mut self,
        link: LinkId,
        header: &Header,
        body: Bytes,
        out: &mut Vec<CompletedCall>,
    ) -> Result<(), WireError> {
        match header.kind {
            FrameKind::Reply => self.reply(link, header, body, out)?,
            FrameKind::Chunk => {
                if let Some((header, message)) = self.assemblies.chunk(link, header, &body)? {
                    self.complete(&header, message, out);
                }
            }
            FrameKind::Credit => {}
            _ => return Err(WireError("unexpected frame from a callee")),
        }
        self.credit.update(header.credit)
    }

    #[inline]
    fn reply(
        &mut self,
        link: LinkId,
        header: &Header,
        body: Bytes,
        out: &mut Vec<CompletedCall>,
    ) -> Result<(), WireError> {
        let call = self.calls.get(usize::from(header.slot));
        let call = call.ok_or(WireError("a reply in a slot that was never used"))?;
        if header.sequence > call.sequence {
            return Err(WireError("reply to an unknown request"));
        }
        let awaited = header.sequence == call.sequence && !call.is_free();
        if !header.flags.has(Flags::MORE) {
            let message = split_message(header, body)?;
            if awaited {
                self.complete(header, message, out);
            }
        } else if awaited && call.cancelled {
            // The call is cancelled, so the remaining chunks are not needed.
            self.complete(header, Message::default(), out);
        } else if awaited {
            self.assemblies.begin(link, header, &body)?;
        }
        Ok(())
    }

    /// Completes a call with its reply, and frees the slot.
    fn complete(&mut self, header: &Header, message: Message, out: &mut Vec<CompletedCall>) {
        let (slot, sequence) = (header.slot, header.sequence);
        let call = &mut self.calls[usize::from(slot)];
        if call.state == CallState::Resend {
            self.resend.retain(|other| *other != slot);
        }
        if call.cancelled {
            self.control_frames.retain(|notice| (notice.slot, notice.sequence) != (slot, sequence));
        } else {
            out.push(CompletedCall { ticket: call.request.ticket, verdict: header.verdict, message });
        }
        call.end();
        self.free.push(slot);
        self.partial_sends.abandon(slot);
        self.assemblies.forget(slot, sequence);
        if self.confirms && header.head as usize + header.bulk as usize > KEPT_BYTES_MAX {
            self.control_frames.push_back(ControlFrame {
                kind: FrameKind::Taken,
                slot,
                sequence,
                link: None,
            });
        }
    }

    pub(super) fn link_lost(&mut self, link: LinkId) {
        self.partial_sends.link_lost(link);
        self.assemblies.link_lost(link);
        self.control_frames.retain(|notice| notice.link != Some(link));
        for (slot, call) in (0..).zip(&mut self.calls) {
            if call.state == CallState::Sent(link) {
                call.state = CallState::Resend;
                self.resend.push_back(slot);
            } else if call.state == CallState::Free(Some(link)) {
                call.state = CallState::Free(None);
                let sequence = call.sequence;
                self.control_frames.push_back(ControlFrame {
                    kind: FrameKind::Taken,
                    slot,
                    sequence,
                    link: None,
                });
            }
        }
        let calls = &self.calls;
        self.resend.make_contiguous().sort_unstable_by_key(|slot| calls[usize::from(*slot)].sequence);
    }

    /// Cancels a call. True if this channel had it.
    pub(super) fn cancel(&mut self, ticket: CallId) -> bool {
        if let Some(at) = self.waiting.iter().position(|request| request.ticket == ticket) {
            self.waiting.remove(at);
            return true;
        }
        let Some(at) = self.calls.iter().position(|call| call.is(ticket)) else {
            return false;
        };
        let (slot, call) = (at as u16, &mut self.calls[at]);
        call.cancelled = true;
        if let CallState::Sent(link) = call.state {
            let sequence = call.sequence;
            self.control_frames.push_back(ControlFrame {
                kind: FrameKind::Cancel,
                slot,
                sequence,
                link: Some(link),
            });
            self.partial_sends.abandon(slot);
        }
        true
    }

    pub(super) fn sent(&self, ticket: CallId) -> bool {
        self.calls.iter().any(|call| call.is(ticket))
    }

    /// Removes and returns the unsent requests.
    pub(super) fn take_unsent(&mut self) -> std::collections::VecDeque<OutgoingRequest> {
        std::mem::take(&mut self.waiting)
    }

    pub(super) fn drain(self) -> impl Iterator<Item = (CallId, bool)> {
        let sent = self.calls.into_iter().filter(|call| !call.is_free() && !call.cancelled);
        let sent = sent.map(|call| (call.request.ticket, true));
        sent.chain(self.waiting.into_iter().map(|request| (request.ticket, false)))
    }
}
