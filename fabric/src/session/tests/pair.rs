//! A caller and a callee that a test connects by hand.

use crate::frame::{Flags, Header, ReplyStatus};
use crate::provider::{Frame, FrameBody};
use crate::session::{
    CallId, Callee, Caller, CompletedCall, FlowControlLimits, Lane, LinkId, OutgoingRequest, ReadyRequest,
};
use crate::{Message, Priority, ServiceId};
use bytes::Bytes;

pub const A: LinkId = LinkId(1);
pub const B: LinkId = LinkId(2);
pub const C: LinkId = LinkId(3);

/// Describes a frame: `request 0/1 64 more` is a request in slot 0, sequence 1, that carries 64 bytes and has chunks following.
pub fn describe(frame: &Frame) -> String {
    let Header { kind, slot, sequence, flags, channel, .. } = frame.header;
    let mut line = format!("{kind:?} {channel:?} {slot}/{sequence} {}", body(frame).len()).to_lowercase();
    for (bit, word) in [(Flags::MORE, " more"), (Flags::ONE_WAY, " one-way"), (Flags::AGAIN, " again")] {
        line += if flags.has(bit) { word } else { "" };
    }
    line
}

pub fn body(frame: &Frame) -> Bytes {
    match &frame.body {
        FrameBody::Message(head, bulk) => [&head[..], &bulk[..]].concat().into(),
        _ => Bytes::new(),
    }
}

/// Both ends of a session, and their outputs.
pub struct SessionPair {
    pub caller: Caller,
    pub callee: Callee,
    pub completed: Vec<CompletedCall>,
    pub started: Vec<ReadyRequest>,
}

impl SessionPair {
    pub fn new(slots: u16, window_kib: u32) -> SessionPair {
        let grants = FlowControlLimits { slots: [slots; 4], window_kib: [window_kib; 4] };
        let mut caller = Caller::new(8);
        caller.grant(&grants);
        SessionPair { caller, callee: Callee::new(&grants), completed: Vec::new(), started: Vec::new() }
    }

    pub fn submit(&mut self, ticket: u64, channel: Priority, bytes: usize) {
        self.submit_as(ticket, channel, bytes, false);
    }

    pub fn submit_as(&mut self, ticket: u64, channel: Priority, bytes: usize, one_way: bool) {
        let message = Message { bulk: vec![ticket as u8; bytes].into(), ..Message::default() };
        let (ticket, service) = (CallId(ticket), ServiceId(1));
        let request = OutgoingRequest { ticket, service, channel, message, deadline_ms: 9, one_way };
        self.caller.submit(request).unwrap();
    }

    /// Takes all frames that the caller has for this link.
    pub fn caller_frames(&mut self, link: LinkId) -> Vec<Frame> {
        let lanes = [Lane::Urgent, Lane::Bulk];
        lanes
            .iter()
            .flat_map(|lane| std::iter::from_fn(|| self.caller.next(*lane, link)).collect::<Vec<_>>())
            .collect()
    }

    pub fn callee_frames(&mut self, link: LinkId) -> Vec<Frame> {
        let lanes = [Lane::Urgent, Lane::Bulk];
        lanes
            .iter()
            .flat_map(|lane| std::iter::from_fn(|| self.callee.next(*lane, link)).collect::<Vec<_>>())
            .collect()
    }

    pub fn reach_callee(&mut self, link: LinkId, frames: &[Frame]) {
        for frame in frames {
            self.callee.received(link, &frame.header, body(frame), &mut self.started).unwrap();
        }
    }

    pub fn reach_caller(&mut self, link: LinkId, frames: &[Frame]) {
        for frame in frames {
            self.caller.received(link, &frame.header, body(frame), &mut self.completed).unwrap();
        }
    }

    /// Delivers the caller's frames to the callee, and returns their descriptions.
    pub fn deliver_requests(&mut self, link: LinkId) -> Vec<String> {
        let frames = self.caller_frames(link);
        self.reach_callee(link, &frames);
        frames.iter().map(describe).collect()
    }

    pub fn deliver_replies(&mut self, link: LinkId) -> Vec<String> {
        let frames = self.callee_frames(link);
        self.reach_caller(link, &frames);
        frames.iter().map(describe).collect()
    }

    /// Replies to the oldest started request.
    pub fn serve(&mut self, bytes: usize) {
        let start = self.started.remove(0);
        let reply = Message { head: start.message.bulk.slice(..0), bulk: vec![5; bytes].into() };
        self.callee.answered(start.turn, ReplyStatus::Answered, reply);
    }

    pub fn tickets(&self) -> Vec<u64> {
        self.completed.iter().map(|done| done.ticket.0).collect()
    }
}
