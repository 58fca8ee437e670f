//! The sending half of an RDMA link: packs frames into messages and posts one-sided operations, all on one queue pair.
//!
//! ```text
//!  push: queue of frames --fill--> inline, if everything queued is short
//!                           \----> slots of registered memory, up to 16 messages per post
//! ```
//!
//! Invariant: no more messages are in flight than the peer has buffers for; a slot, or an operation's memory, is kept until its
//! request has completed.

use super::attached::AttachedRegistration;
use super::encryption;
use super::memory::{MemoryRegion, RemoteAddress};
use super::queue_pair::QueuePair;
use super::request::{DataSource, Operation, WorkRequest};
use super::{Error, SLOT_BYTES};
use crate::frame::{ACCESS_BYTES, HEADER_BYTES};
use crate::provider::{Frame, FrameBody};
use crate::region::Span;
use crate::tcp::cipher::{Encryptor, TAG_BYTES};
use std::collections::VecDeque;
use std::io::IoSlice;

/// The limit of queued bytes; the last frame may exceed it.
const ROOM_BYTES: usize = 128 << 10;
/// Messages that are posted at once.
const BATCH: usize = 16;
/// Maximum of outstanding one-sided operations.
pub const OPERATIONS_MAX: usize = 32;
/// Limit of the bytes of outstanding one-sided operations, which the last may exceed. They last 170 µs at 200 Gb/s, and
/// each route has as many. More would delay the calls behind them, and keep rails from sharing a long transfer.
const OPERATION_BYTES_MAX: usize = 4 << 20;

/// The memory that an outstanding request holds.
enum InFlightMemory {
    /// The send slot of a message.
    Slot(u16),
    /// The local memory of the operation with this id.
    Work { work: u64, write: bool, span: Span },
}

/// A completed one-sided operation.
pub struct CompletedOperation {
    /// The operation's id.
    pub work: u64,
    /// Bytes read from the peer.
    pub read: usize,
    /// Bytes written to the peer.
    pub written: usize,
}

/// The sending half of a link.
pub struct VerbsSender {
    pair: QueuePair,
    slots: MemoryRegion,
    free: Vec<u16>,
    encryptor: Option<Encryptor>,
    queue: VecDeque<Frame>,
    /// How many bytes of the first queued frame's body have been sent; `None` if its header has not been sent yet.
    begun: Option<usize>,
    /// Unsent bytes of all queued frames.
    waiting: usize,
    short: Vec<u8>,
    /// The memory held by outstanding requests, with their sequence numbers, in order.
    in_flight: VecDeque<(u64, InFlightMemory)>,
    operations: usize,
    work_bytes: usize,
    /// The peer's receive window in messages.
    allowed: u32,
    sent: u32,
    /// How many of the sent messages the peer has consumed.
    taken: u32,
    frames: u64,
    bytes: u64,
}

impl VerbsSender {
    /// A sender on this queue pair, with these send slots, to a peer with a window of `allowed` messages.
    pub fn new(
        pair: QueuePair,
        slots: MemoryRegion,
        allowed: u32,
        encryptor: Option<Encryptor>,
    ) -> VerbsSender {
        let count = u16::try_from(slots.length() / SLOT_BYTES).unwrap_or(u16::MAX);
        VerbsSender {
            pair,
            slots,
            free: (0..count).collect(),
            encryptor,
            queue: VecDeque::new(),
            begun: None,
            waiting: 0,
            short: Vec::with_capacity(256),
            in_flight: VecDeque::new(),
            operations: 0,
            work_bytes: 0,
            allowed,
            sent: 0,
            taken: 0,
            frames: 0,
            bytes: 0,
        }
    }

    /// Frames and bytes sent.
    pub fn traffic(&self) -> (u64, u64) {
        (self.frames, self.bytes)
    }

    /// How many work requests have been posted.
    pub fn work_requests(&self) -> u64 {
        self.pair.next_sequence()
    }

    /// Bytes that may still be pushed.
    pub fn room(&self) -> usize {
        ROOM_BYTES.saturating_sub(self.waiting)
    }

    /// Operations that may still be posted.
    pub fn work_room(&self) -> usize {
        if self.work_bytes >= OPERATION_BYTES_MAX {
            return 0;
        }
        (OPERATIONS_MAX - self.operations).min(self.pair.room() as usize)
    }

    /// True if one-sided operations are outstanding.
    pub fn has_operations(&self) -> bool {
        self.operations > 0
    }

    /// Queues a frame.
    pub fn push(&mut self, frame: Frame) {
        self.frames += 1;
        self.waiting += HEADER_BYTES + frame.header.carried();
        self.queue.push_back(frame);
    }

    /// Applies the peer's credit update: its count of consumed messages.
    pub fn taken(&mut self, taken: u32) {
        // Ignore a stale count, and one above what was sent.
        if taken.wrapping_sub(self.taken) <= self.sent.wrapping_sub(self.taken) {
            self.taken = taken;
        }
    }

    /// True if frames are queued and there is credit to send them.
    pub fn can_send(&self) -> bool {
        !self.queue.is_empty() && self.may_send() > 0
    }

    fn may_send(&self) -> u32 {
        let under_way = self.sent.wrapping_sub(self.taken);
        // Leave room in the send queue for one-sided operations and credit updates.
        self.allowed.saturating_sub(under_way).min(self.pair.room().saturating_sub(OPERATIONS_MAX as u32 + 4))
    }

    /// Sends queued frames as far as credit allows, with this credit update in each message. True if anything was sent.
    ///
    /// # Errors
    /// Posting failed.
    pub fn pump(&mut self, told: u32) -> Result<bool, Error> {
        let mut some = false;
        while self.can_send() {
            if self.waiting + self.tag_bytes() <= self.pair.inline_max() {
                self.send_short(told)?;
            } else if !self.send_slots(told)? {
                break;
            }
            some = true;
        }
        Ok(some)
    }

    /// Sends a credit update as an empty message.
    ///
    /// # Errors
    /// Posting failed.
    pub fn send_credit_update(&mut self, told: u32) -> Result<(), Error> {
        let send = Operation::Send { from: DataSource::Regions(&[]), immediate: Some(told) };
        self.pair.post(&[WorkRequest::quiet(send)]).map(drop)
    }

    fn tag_bytes(&self) -> usize {
        if self.encryptor.is_some() { TAG_BYTES } else { 0 }
    }

    fn send_short(&mut self, told: u32) -> Result<(), Error> {
        let mut short = std::mem::take(&mut self.short);
        short.clear();
        self.fill(&mut MessageBuffer::Inline(&mut short, SLOT_BYTES));
        if let Some(encryptor) = &mut self.encryptor {
            short.extend([0; TAG_BYTES]);
            encryption::seal(encryptor, told, &mut short);
        }
        let parts = [IoSlice::new(&short)];
        let send = Operation::Send { from: DataSource::Inline(&parts), immediate: Some(told) };
        let posted = self.pair.post(&[WorkRequest::quiet(send)]);
        self.sent = self.sent.wrapping_add(1);
        self.bytes += short.len() as u64;
        self.short = short;
        posted.map(drop)
    }

    /// Copies queued frames into send slots and posts them. False if there is no free slot.
    fn send_slots(&mut self, told: u32) -> Result<bool, Error> {
        let most = (self.may_send() as usize).min(BATCH);
        let mut filled = [(0, 0); BATCH];
        let mut count = 0;
        while count < most && !self.queue.is_empty() {
            let Some(slot) = self.free.pop() else { break };
            let start = usize::from(slot) * SLOT_BYTES;
            let Some(span) = Span::of(self.slots.memory(), start, SLOT_BYTES) else { break };
            let Some(body) = span.part(0, SLOT_BYTES - self.tag_bytes()) else { break };
            let mut message = MessageBuffer::Slot(&body, 0);
            self.fill(&mut message);
            let length = SLOT_BYTES - message.left();
            if let Some(encryptor) = &mut self.encryptor {
                encryption::seal_slot(encryptor, told, &span, length);
            }
            filled[count] = (slot, length);
            count += 1;
        }
        if count == 0 {
            return Ok(false);
        }
        let mut segments = [[self.slots.segment(0, 0)?]; BATCH];
        for (segment, (slot, length)) in segments.iter_mut().zip(&filled[..count]) {
            *segment = [self.slots.segment(usize::from(*slot) * SLOT_BYTES, *length)?];
        }
        let requests: [WorkRequest<'_>; BATCH] = std::array::from_fn(|at| {
            let from = DataSource::Regions(&segments[at]);
            WorkRequest::quiet(Operation::Send { from, immediate: Some(told) })
        });
        let first = self.pair.post(&requests[..count])?;
        for ((slot, length), sequence) in filled[..count].iter().zip(first..) {
            self.in_flight.push_back((sequence, InFlightMemory::Slot(*slot)));
            self.bytes += *length as u64;
        }
        self.sent = self.sent.wrapping_add(count as u32);
        Ok(true)
    }

    /// Puts the next bytes of the frames into a message.
    fn fill(&mut self, message: &mut MessageBuffer<'_>) {
        while let Some(frame) = self.queue.front() {
            let mut done = match self.begun {
                Some(done) => done,
                None => {
                    let access = match &frame.body {
                        FrameBody::Piece(access, _) | FrameBody::Access(access) => Some(access),
                        FrameBody::Message(..) | FrameBody::Empty => None,
                    };
                    let fixed = HEADER_BYTES + access.map_or(0, |_| ACCESS_BYTES);
                    if message.left() < fixed {
                        return;
                    }
                    message.put(&frame.header.encode());
                    if let Some(access) = access {
                        message.put(&access.encode());
                    }
                    self.waiting -= fixed;
                    0
                }
            };
            let before = done;
            let whole = put_body(&frame.body, &mut done, message);
            self.waiting -= done - before;
            if !whole {
                self.begun = Some(done);
                return;
            }
            self.begun = None;
            self.queue.pop_front();
        }
    }

    /// Posts an RDMA write of `span` to `place`, or a read from there, with the id `work`. The span's memory must be registered.
    ///
    /// # Errors
    /// Posting failed.
    pub fn post(
        &mut self,
        work: u64,
        write: bool,
        span: &Span,
        known: &AttachedRegistration,
        place: RemoteAddress,
    ) -> Result<(), Error> {
        let segments = [known.segment(span)?];
        let operation = match write {
            true => Operation::Write { from: DataSource::Regions(&segments), to: place, immediate: None },
            false => Operation::Read { into: &segments, from: place },
        };
        let sequence = self.pair.post(&[WorkRequest::signalled(operation)])?;
        self.in_flight.push_back((sequence, InFlightMemory::Work { work, write, span: span.clone() }));
        self.operations += 1;
        self.work_bytes += span.length();
        Ok(())
    }

    /// Completes a request and all before it, and reports the one-sided operations among them.
    pub fn completed(&mut self, sequence: u64, mut tell: impl FnMut(CompletedOperation)) {
        self.pair.completed(sequence);
        while self.in_flight.front().is_some_and(|(number, _)| *number <= sequence) {
            match self.in_flight.pop_front() {
                Some((_, InFlightMemory::Slot(slot))) => self.free.push(slot),
                Some((_, InFlightMemory::Work { work, write, span })) => {
                    self.operations -= 1;
                    self.work_bytes -= span.length();
                    let (read, written) = if write { (0, span.length()) } else { (span.length(), 0) };
                    tell(CompletedOperation { work, read, written });
                }
                None => return,
            }
        }
    }
}

/// The buffer of a message that is being built.
enum MessageBuffer<'a> {
    /// An inline message, and its size limit.
    Inline(&'a mut Vec<u8>, usize),
    /// A send slot, and the bytes used.
    Slot(&'a Span, usize),
}

impl MessageBuffer<'_> {
    fn left(&self) -> usize {
        match self {
            MessageBuffer::Inline(bytes, most) => most.saturating_sub(bytes.len()),
            MessageBuffer::Slot(span, done) => span.length() - done,
        }
    }

    /// Appends bytes, which must fit.
    fn put(&mut self, bytes: &[u8]) {
        match self {
            MessageBuffer::Inline(short, _) => short.extend_from_slice(bytes),
            MessageBuffer::Slot(span, done) => {
                if let Some(part) = span.part(*done, bytes.len()) {
                    part.fill(bytes);
                }
                *done += bytes.len();
            }
        }
    }

    fn put_span(&mut self, from: &Span) {
        match self {
            MessageBuffer::Inline(short, _) => {
                let begin = short.len();
                short.resize(begin + from.length(), 0);
                from.copy_to(&mut short[begin..]);
            }
            MessageBuffer::Slot(span, done) => {
                if let Some(part) = span.part(*done, from.length()) {
                    part.copy_from(from);
                }
                *done += from.length();
            }
        }
    }
}

/// Appends as much of a body, from offset `done`, as fits into a message. True if the body is complete.
fn put_body(body: &FrameBody, done: &mut usize, message: &mut MessageBuffer<'_>) -> bool {
    match body {
        FrameBody::Message(head, bulk) => {
            for (part, begin) in [(head, 0), (bulk, head.len())] {
                let from = done.saturating_sub(begin).min(part.len());
                let length = (part.len() - from).min(message.left());
                message.put(&part[from..from + length]);
                *done += length;
                if from + length < part.len() {
                    return false;
                }
            }
            true
        }
        FrameBody::Piece(_, span) => {
            let length = (span.length() - *done).min(message.left());
            if let Some(part) = span.part(*done, length).filter(|part| part.length() > 0) {
                message.put_span(&part);
            }
            *done += length;
            *done == span.length()
        }
        FrameBody::Access(_) | FrameBody::Empty => true,
    }
}
