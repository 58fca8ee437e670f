//! One priority channel of the callee.
//!
//! Invariant: `next_sequence` is the sequence number to start next; `early` holds complete requests above it, in order; a slot is
//! in `ready` if and only if its state is `Ready`; a reply that is not in `ready` was sent on a live link.

use super::slot::{RequestSlot, SlotState};
use super::{ReadyRequest, RequestHandle};
use crate::frame::{Flags, FrameKind, Header, ReplyStatus, WireError};
use crate::provider::{Frame, FrameBody};
use crate::session::LinkId;
use crate::session::assembly::{PartialMessages, split_message};
use crate::session::chunking::{self, PartialSends, length};
use crate::session::credit::ReceiverCredit;
use crate::{Message, Priority, ServiceId};
use bytes::Bytes;
use std::collections::VecDeque;

/// A completely received request.
struct Request {
    slot: u16,
    sequence: u64,
    service: ServiceId,
    message: Message,
    deadline_ms: u32,
    one_way: bool,
    /// The request was cancelled before it could start, and is skipped.
    cancelled: bool,
}

impl Request {
    #[inline]
    fn new(header: &Header, message: Message) -> Request {
        Request {
            slot: header.slot,
            sequence: header.sequence,
            service: header.service,
            message,
            deadline_ms: header.deadline_ms,
            one_way: header.flags.has(Flags::ONE_WAY),
            cancelled: header.kind == FrameKind::Cancel,
        }
    }
}

pub(super) struct Channel {
    name: Priority,
    slots_max: u16,
    credit: ReceiverCredit,
    next_sequence: u64,
    slots: Vec<RequestSlot>,
    early: VecDeque<Request>,
    ready: VecDeque<u16>,
    partial_sends: PartialSends,
    assemblies: PartialMessages,
}

impl Channel {
    pub(super) fn new(name: Priority, slots_max: u16, window_kib: u32) -> Channel {
        Channel {
            name,
            slots_max,
            credit: ReceiverCredit::new(window_kib),
            next_sequence: 1,
            slots: Vec::new(),
            early: VecDeque::new(),
            ready: VecDeque::new(),
            partial_sends: PartialSends::default(),
            assemblies: PartialMessages::default(),
        }
    }

    pub(super) fn stored_bytes(&self) -> usize {
        let early: usize = self.early.iter().map(|request| length(&request.message)).sum();
        let replies: usize = self.slots.iter().map(RequestSlot::bytes).sum();
        early + replies + self.assemblies.bytes()
    }

    #[inline]
    pub(super) fn has_next(&self) -> bool {
        !self.ready.is_empty() || !self.partial_sends.is_empty() || self.credit.is_due()
    }

    #[inline]
    pub(super) fn received(
        &mut self,
        link: LinkId,
        header: &Header,
        body: Bytes,
        out: &mut Vec<ReadyRequest>,
    ) -> Result<(), WireError> {
        match header.kind {
            FrameKind::Request => self.request(link, header, body, out),
            FrameKind::Chunk => match self.assemblies.chunk(link, header, &body)? {
                Some((first, message)) => self.on_complete(Request::new(&first, message), out),
                None => Ok(()),
            },
            FrameKind::Cancel => self.cancel(header, out),
            FrameKind::Taken => self.on_taken(header),
            _ => Err(WireError("unexpected frame from a caller")),
        }
    }

    #[inline]
    fn request(
        &mut self,
        link: LinkId,
        header: &Header,
        body: Bytes,
        out: &mut Vec<ReadyRequest>,
    ) -> Result<(), WireError> {
        if header.slot >= self.slots_max || header.sequence == 0 {
            return Err(WireError("a request in a slot that was not granted"));
        }
        let at = usize::from(header.slot);
        while self.slots.len() <= at {
            self.slots.push(RequestSlot::vacant());
        }
        if header.sequence > self.slots[at].sequence {
            self.admit(link, header)?;
        } else if !self.on_duplicate(link, header)? {
            return Ok(());
        }
        if header.flags.has(Flags::MORE) {
            return self.assemblies.begin(link, header, &body);
        }
        let message = split_message(header, body)?;
        self.on_complete(Request::new(header, message), out)
    }

    /// Checks a new request against the granted slots and credit, and assigns its slot.
    #[inline]
    fn admit(&mut self, link: LinkId, header: &Header) -> Result<(), WireError> {
        let slot = &mut self.slots[usize::from(header.slot)];
        if !slot.is_reusable() {
            return Err(WireError("a slot that is used before it was answered"));
        }
        if header.sequence < self.next_sequence
            || header.sequence - self.next_sequence >= u64::from(self.slots_max)
        {
            return Err(WireError("sequence number out of order"));
        }
        let price = self.credit.price(header);
        self.credit.charge(price)?;
        if !matches!(slot.state, SlotState::Vacant | SlotState::Sent(_) | SlotState::Taken) {
            withdraw(&mut self.ready, &mut self.partial_sends, header.slot);
        }
        slot.begin(header.sequence, price, link);
        Ok(())
    }

    /// Handles a duplicate request. True if its payload may still be needed.
    fn on_duplicate(&mut self, link: LinkId, header: &Header) -> Result<bool, WireError> {
        let slot = &mut self.slots[usize::from(header.slot)];
        if header.sequence < slot.sequence {
            return Ok(false);
        }
        if self.credit.price(header) != slot.price {
            return Err(WireError("a retransmitted request changed length"));
        }
        if header.flags.has(Flags::AGAIN) {
            slot.link = Some(link);
        }
        match slot.state {
            SlotState::Arriving => return Ok(true),
            // Resend the reply: the caller has lost the link that carried it, or did not have that link when it retransmitted.
            SlotState::Sending(on) | SlotState::Sent(on) if on != link && header.flags.has(Flags::AGAIN) => {
                self.partial_sends.abandon(header.slot);
                slot.state = SlotState::Ready;
                self.ready.push_back(header.slot);
            }
            _ => {}
        }
        Ok(false)
    }

    /// Starts a complete request and any that waited for it, or buffers it if it is out of order.
    #[inline]
    fn on_complete(&mut self, request: Request, out: &mut Vec<ReadyRequest>) -> Result<(), WireError> {
        self.assemblies.forget(request.slot, request.sequence);
        if request.sequence != self.next_sequence {
            return self.buffer_early(request);
        }
        self.start(request, out);
        while self.early.front().is_some_and(|early| early.sequence == self.next_sequence) {
            let next = self.early.pop_front();
            next.into_iter().for_each(|request| self.start(request, out));
        }
        Ok(())
    }

    /// Buffers a request that arrived out of order.
    fn buffer_early(&mut self, request: Request) -> Result<(), WireError> {
        let at = self.early.partition_point(|early| early.sequence < request.sequence);
        let twice = self.early.get(at).is_some_and(|early| early.sequence == request.sequence);
        if twice || request.sequence < self.next_sequence {
            return Err(WireError("a sequence in two slots"));
        }
        self.slots[usize::from(request.slot)].state = SlotState::Early;
        self.early.insert(at, request);
        Ok(())
    }

    /// Starts the request that is next in sequence.
    #[inline]
    fn start(&mut self, request: Request, out: &mut Vec<ReadyRequest>) {
        let Request { slot: at, sequence, service, message, deadline_ms, one_way, cancelled } = request;
        self.next_sequence = sequence + 1;
        let slot = &mut self.slots[usize::from(at)];
        slot.state = SlotState::Serving;
        let price = slot.price;
        if cancelled || one_way {
            slot.answer(ReplyStatus::Unheard, Message::default());
            self.ready.push_back(at);
        }
        if cancelled {
            self.credit.refund(price);
            return;
        }
        let turn = RequestHandle { channel: self.name, slot: at, price, sequence };
        out.push(ReadyRequest { turn, service, message, deadline_ms, one_way });
    }

    /// Handles a `Cancel` frame.
    fn cancel(&mut self, header: &Header, out: &mut Vec<ReadyRequest>) -> Result<(), WireError> {
        let Some(slot) = self.current_slot(header)? else {
            return Ok(());
        };
        match slot.state {
            SlotState::Arriving => return self.on_complete(Request::new(header, Message::default()), out),
            SlotState::Early => {
                let at = self.early.iter_mut().find(|early| early.sequence == header.sequence);
                if let Some(request) = at {
                    (request.cancelled, request.message) = (true, Message::default());
                }
            }
            SlotState::Serving | SlotState::Sending(_) => {
                slot.answer(ReplyStatus::Unheard, Message::default());
                self.partial_sends.abandon(header.slot);
                self.ready.push_back(header.slot);
            }
            SlotState::Ready | SlotState::Sent(_) => slot.drop_reply(ReplyStatus::Unheard),
            SlotState::Taken | SlotState::Vacant => {}
        }
        Ok(())
    }

    /// Handles a `Taken` frame: drops the cached reply.
    fn on_taken(&mut self, header: &Header) -> Result<(), WireError> {
        let Some(slot) = self.current_slot(header)? else {
            return Ok(());
        };
        if !slot.replied {
            return Err(WireError("acknowledgement of an unsent reply"));
        }
        slot.drop_reply(ReplyStatus::Answered);
        let waits = !matches!(slot.state, SlotState::Sent(_));
        slot.state = SlotState::Taken;
        if waits {
            withdraw(&mut self.ready, &mut self.partial_sends, header.slot);
        }
        Ok(())
    }

    /// The slot of the request that this frame refers to; `None` if the slot has been reused.
    fn current_slot(&mut self, header: &Header) -> Result<Option<&mut RequestSlot>, WireError> {
        match self.slots.get_mut(usize::from(header.slot)) {
            Some(slot) if header.sequence == slot.sequence => Ok(Some(slot)),
            Some(slot) if header.sequence < slot.sequence => Ok(None),
            _ => Err(WireError("a frame about a request that was never made")),
        }
    }

    #[inline]
    pub(super) fn answered(&mut self, turn: RequestHandle, verdict: ReplyStatus, message: Message) {
        self.credit.refund(turn.price);
        let slot = &mut self.slots[usize::from(turn.slot)];
        if slot.sequence == turn.sequence && slot.state == SlotState::Serving {
            slot.answer(verdict, message);
            self.ready.push_back(turn.slot);
        }
    }

    #[inline]
    pub(super) fn next(&mut self, link: LinkId) -> Option<Frame> {
        if !self.partial_sends.is_empty()
            && let Some(at) = self.partial_sends.on(link)
        {
            return self.chunk(at, link);
        }
        if let Some(at) = self.pick(link) {
            return Some(self.first(at, link));
        }
        // Send no separate `Credit` frame while a reply waits for another link: the reply will carry the update.
        if !self.credit.is_due() || !self.ready.is_empty() {
            return None;
        }
        let header = Header { credit: self.credit.advertise(), ..Header::new(FrameKind::Credit, self.name) };
        Some(Frame { header, body: FrameBody::Empty })
    }

    /// The reply that has waited longest among those that may go on this link.
    #[inline]
    fn pick(&mut self, link: LinkId) -> Option<u16> {
        let may = |at: &u16| self.slots[usize::from(*at)].link.is_none_or(|only| only == link);
        let at = self.ready.iter().position(may)?;
        self.ready.remove(at)
    }

    #[inline]
    fn first(&mut self, at: u16, link: LinkId) -> Frame {
        let slot = &mut self.slots[usize::from(at)];
        slot.replied = true;
        let header = slot.header(self.name, at, self.credit.advertise());
        let (frame, sent) = chunking::first(header, slot.reply());
        slot.state = if let Some(sent) = sent {
            self.partial_sends.begin(link, at, sent);
            SlotState::Sending(link)
        } else {
            SlotState::Sent(link)
        };
        frame
    }

    fn chunk(&mut self, at: u16, link: LinkId) -> Option<Frame> {
        let slot = &mut self.slots[usize::from(at)];
        let credit = self.credit.advertise();
        let header = Header { verdict: ReplyStatus::Answered, ..slot.header(self.name, at, credit) };
        let (frame, last) = self.partial_sends.chunk(link, header, slot.reply())?;
        if last {
            slot.state = SlotState::Sent(link);
        }
        Some(frame)
    }

    pub(super) fn link_lost(&mut self, link: LinkId) {
        self.assemblies.link_lost(link);
        self.partial_sends.link_lost(link);
        self.credit.readvertise();
        for (at, slot) in (0..).zip(&mut self.slots) {
            slot.link = slot.link.filter(|only| *only != link);
            if slot.state == SlotState::Sent(link) || slot.state == SlotState::Sending(link) {
                slot.state = SlotState::Ready;
                self.ready.push_back(at);
            }
        }
    }
}

/// Stops sending this slot's reply.
fn withdraw(ready: &mut VecDeque<u16>, partial_sends: &mut PartialSends, at: u16) {
    ready.retain(|other| *other != at);
    partial_sends.abandon(at);
}
