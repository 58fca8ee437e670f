//! The requesting end: all transfers of one session to its peer.
//!
//! Owns their tickets, slots and sequence numbers. Invariant: the slot of a write, or of a cancelled read, is reused only after
//! the target's `Done`; every submitted ticket is returned exactly once, by `finished` or `drain`.

use super::op::SubmittedOp;
use super::outbound::OutboundTransfer;
use super::{
    FinishedTransfer, PIECE_BYTES, PIECES_MAX, RdmaOperation, SLOTS_MAX, SubmitError, TransferOp, WAITING_MAX,
};
use crate::frame::{FrameKind, Header, RegionAccessHeader, ReplyStatus, WireError};
use crate::provider::{Frame, PayloadDestination};
use crate::session::{CallId, LinkId};
use std::cmp::Ordering;
use std::collections::VecDeque;

#[derive(Debug, Default)]
struct TransferSlot {
    sequence: u64,
    transfer: Option<OutboundTransfer>,
    is_ready: bool,
}

impl Default for Initiator {
    fn default() -> Initiator {
        Initiator::new()
    }
}

/// The transfers of one session, at the requesting end.
#[derive(Debug)]
pub struct Initiator {
    slots: Vec<TransferSlot>,
    idle: Vec<u16>,
    ops: Vec<Option<SubmittedOp>>,
    free_ops: Vec<usize>,
    /// Indices into `ops` of the operations that still have transfers waiting for a free slot.
    waiting: VecDeque<usize>,
    /// Slots that may have something to send, served round-robin.
    ready: VecDeque<u16>,
    finished: VecDeque<FinishedTransfer>,
    next_work_id: u64,
    /// The number of cancelled writes that the target has not confirmed.
    closing: usize,
    piece_bytes: u64,
}

impl Initiator {
    /// An initiator without transfers.
    pub fn new() -> Initiator {
        Initiator::with_pieces(PIECE_BYTES)
    }

    /// As `new`, but writes are split into pieces of at most `piece_bytes`: 1 to [`PIECE_BYTES`].
    pub fn with_pieces(piece_bytes: u64) -> Initiator {
        Initiator {
            slots: Vec::new(),
            idle: Vec::new(),
            ops: Vec::new(),
            free_ops: Vec::new(),
            waiting: VecDeque::new(),
            ready: VecDeque::new(),
            finished: VecDeque::new(),
            next_work_id: 0,
            closing: 0,
            piece_bytes: piece_bytes.clamp(1, PIECE_BYTES),
        }
    }

    /// Submits a transfer. [`Initiator::finished`] returns its result.
    ///
    /// # Errors
    /// See `SubmitError`; the ticket is then never returned.
    pub fn submit(&mut self, ticket: CallId, mut request: TransferOp) -> Result<(), SubmitError> {
        if self.waiting.len() >= WAITING_MAX {
            return Err(SubmitError::Full);
        }
        if request.pieces.len() > PIECES_MAX {
            return Err(SubmitError::TooManyPieces);
        }
        if !request.key.rights.allow(request.write) {
            return Err(SubmitError::Refused(ReplyStatus::Denied));
        }
        let offset = request.offset;
        let end = offset.checked_add(request.length()).filter(|end| *end <= request.key.length);
        let end = end.ok_or(SubmitError::Refused(ReplyStatus::OutOfBounds))?;
        request.pieces.retain(|span| span.length() > 0);
        let op = SubmittedOp {
            ticket,
            request,
            started: 0,
            running: 0,
            offset,
            end,
            verdict: ReplyStatus::Answered,
        };
        let at = match self.free_ops.pop() {
            Some(at) => at,
            None => {
                self.ops.push(None);
                self.ops.len() - 1
            }
        };
        self.ops[at] = Some(op);
        self.waiting.push_back(at);
        self.start();
        Ok(())
    }

    /// Sets the size limit of further write pieces, from 1 to what a frame can carry.
    pub fn cut_at(&mut self, piece_bytes: u64) {
        self.piece_bytes = piece_bytes.clamp(1, super::LARGE_PIECE_BYTES);
    }

    /// The next frame, which may go on any link of the bulk lane.
    pub fn next(&mut self, link: LinkId) -> Option<Frame> {
        self.next_beside(link, None)
    }

    /// As `next`, for a link with a device on `rail`: skips transfers that have not begun and can use RDMA on that rail.
    pub fn next_beside(&mut self, link: LinkId, rail: Option<u8>) -> Option<Frame> {
        for _ in 0..self.ready.len() {
            let at = self.ready.pop_front()?;
            let slot = &mut self.slots[usize::from(at)];
            let transfer = slot.transfer.as_mut().filter(|transfer| !transfer.waits_for_device(rail));
            let frame = transfer.and_then(|transfer| transfer.frame(link, self.piece_bytes));
            self.put_back(at);
            if let Some(mut frame) = frame {
                (frame.header.slot, frame.header.sequence) = (at, self.slots[usize::from(at)].sequence);
                return Some(frame);
            }
        }
        None
    }

    /// True while [`Initiator::next`] has a frame.
    pub fn has_next(&self) -> bool {
        let wants = |at: &u16| self.transfer(*at).is_some_and(OutboundTransfer::wants_frame);
        self.ready.iter().any(wants)
    }

    /// The next RDMA operation, of a transfer whose key has this rail and that has sent no frames. Call this before pulling
    /// frames: the first piece decides how the rest of a transfer goes. After an RDMA failure the transfer falls back to frames,
    /// so that the target reports the reason.
    pub fn take_native(&mut self, link: LinkId, rail: u8) -> Option<RdmaOperation> {
        for _ in 0..self.ready.len() {
            let at = self.ready.pop_front()?;
            let work = self.next_work_id << 16 | u64::from(at);
            let transfer = self.slots[usize::from(at)].transfer.as_mut();
            let piece = transfer.and_then(|transfer| {
                let write = transfer.write;
                transfer.native(link, rail, work).map(|(span, remote)| RdmaOperation {
                    work,
                    write,
                    span,
                    remote,
                })
            });
            self.put_back(at);
            if piece.is_some() {
                self.next_work_id += 1;
                return piece;
            }
        }
        None
    }

    /// Reports an RDMA completion. If `good` is false, the operation failed and the device no longer touches its memory.
    pub fn posted(&mut self, link: LinkId, work: u64, good: bool) {
        let at = (work & 0xffff) as u16;
        let transfer = self.slots.get_mut(usize::from(at)).and_then(|slot| slot.transfer.as_mut());
        if transfer.is_some_and(|transfer| transfer.posted(link, work, good)) {
            self.update_slot(at);
        }
    }

    /// Returns the destination of a `ReadData` frame's payload.
    ///
    /// # Errors
    /// The data was not requested: the link closes.
    pub fn place(
        &mut self,
        link: LinkId,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError> {
        if header.kind != FrameKind::ReadData {
            return Err(WireError("unexpected data for an initiator"));
        }
        match self.transfer_of(header)? {
            Some(transfer) => transfer.place(link, header, access),
            None => Ok(PayloadDestination::Skip),
        }
    }

    /// Reports that a `ReadData` frame's payload has been placed.
    pub fn placed(&mut self, link: LinkId, header: &Header, access: &RegionAccessHeader) {
        if let Ok(Some(transfer)) = self.transfer_of(header) {
            transfer.placed(link, access.at, u64::from(header.bulk));
            self.update_slot(header.slot);
        }
    }

    /// Handles a `Done` frame.
    ///
    /// # Errors
    /// The peer violated the protocol: the link closes.
    pub fn received(&mut self, header: &Header) -> Result<(), WireError> {
        if header.kind != FrameKind::Done {
            return Err(WireError("unexpected frame for an initiator"));
        }
        if let Some(transfer) = self.transfer_of(header)? {
            transfer.done(header.verdict, header.flags.has(crate::frame::Flags::AGAIN))?;
            self.update_slot(header.slot);
        }
        Ok(())
    }

    /// Handles the loss of a link, which no longer touches any memory. What was lost with it is resent.
    pub fn link_lost(&mut self, link: LinkId) {
        for at in 0..self.slots.len() as u16 {
            if let Some(transfer) = &mut self.slots[usize::from(at)].transfer {
                transfer.link_lost(link);
                self.update_slot(at);
            }
        }
    }

    /// Cancels a transfer, unless it has finished. It finishes as `Unheard`: at once, or when the links in [`Initiator::placing`]
    /// have placed their current piece or are lost. Links that hold pieces of a write may still send them.
    pub fn cancel(&mut self, ticket: CallId) {
        let Some(op) = self.ops.iter().position(|op| op.as_ref().is_some_and(|op| op.ticket == ticket))
        else {
            return;
        };
        self.waiting.retain(|waiting| *waiting != op);
        if let Some(op) = &mut self.ops[op] {
            op.verdict = ReplyStatus::Unheard;
            op.started = op.parts();
        }
        for at in 0..self.slots.len() as u16 {
            let slot = &mut self.slots[usize::from(at)];
            let Some(transfer) = slot.transfer.as_mut().filter(|transfer| transfer.op == Some(op)) else {
                continue;
            };
            transfer.cancel();
            self.closing += usize::from(transfer.write);
            self.update_slot(at);
        }
        self.finish_op(op);
        self.start();
    }

    /// The links that are currently accessing local memory for a ticket. Close them if a cancelled transfer cannot be waited for.
    pub fn placing(&self, ticket: CallId) -> Vec<LinkId> {
        let mut links = Vec::new();
        for slot in &self.slots {
            let Some(transfer) = &slot.transfer else { continue };
            let op = transfer.op.and_then(|op| self.ops.get(op)?.as_ref());
            if op.is_some_and(|op| op.ticket == ticket) {
                links.extend(transfer.placing_links());
            }
        }
        links.sort_unstable_by_key(|link| link.0);
        links.dedup();
        links
    }

    /// The next finished transfer. Check after every call that takes `&mut self`.
    pub fn finished(&mut self) -> Option<FinishedTransfer> {
        self.finished.pop_front()
    }

    /// Ends the session, all of whose links must be closed, and returns the unfinished tickets.
    pub fn drain(&mut self) -> Vec<CallId> {
        let tickets = self.ops.iter().flatten().map(|op| op.ticket).collect();
        let finished = std::mem::take(&mut self.finished);
        *self = Initiator {
            finished,
            next_work_id: self.next_work_id,
            ..Initiator::with_pieces(self.piece_bytes)
        };
        tickets
    }

    /// The number of unfinished tickets.
    pub fn count(&self) -> usize {
        self.ops.len() - self.free_ops.len()
    }

    /// True if no transfer is in progress at either end.
    pub fn is_idle(&self) -> bool {
        self.count() == 0 && self.idle.len() == self.slots.len()
    }

    fn transfer(&self, at: u16) -> Option<&OutboundTransfer> {
        self.slots.get(usize::from(at))?.transfer.as_ref()
    }

    /// The transfer that a target's frame refers to; `None` if it has ended.
    fn transfer_of(&mut self, header: &Header) -> Result<Option<&mut OutboundTransfer>, WireError> {
        let slot = self.slots.get_mut(usize::from(header.slot));
        let slot = slot.ok_or(WireError("a transfer in a slot that was never used"))?;
        match header.sequence.cmp(&slot.sequence) {
            Ordering::Less => Ok(None),
            Ordering::Equal => Ok(slot.transfer.as_mut()),
            Ordering::Greater => Err(WireError("a transfer that was never begun")),
        }
    }

    /// Appends a slot to the ready queue if it has more to send.
    fn put_back(&mut self, at: u16) {
        let slot = &mut self.slots[usize::from(at)];
        let wants = |transfer: &OutboundTransfer| transfer.wants_frame() || transfer.wants_device();
        slot.is_ready = slot.transfer.as_ref().is_some_and(wants);
        if slot.is_ready {
            self.ready.push_back(at);
        }
    }

    /// After a change to a slot's transfer: reports its result, and frees or requeues the slot.
    fn update_slot(&mut self, at: u16) {
        let slot = &mut self.slots[usize::from(at)];
        let Some(transfer) = &mut slot.transfer else { return };
        let ended = transfer.verdict().and_then(|verdict| Some((transfer.op.take()?, verdict)));
        let over = transfer.is_over();
        if over {
            self.closing -= usize::from(transfer.is_closing());
            slot.transfer = None;
            self.idle.push(at);
        } else if !slot.is_ready {
            self.put_back(at);
        }
        if let Some((op, verdict)) = ended {
            self.part_ended(op, verdict);
        }
        if over {
            self.start();
        }
    }

    fn part_ended(&mut self, at: usize, verdict: ReplyStatus) {
        let Some(op) = &mut self.ops[at] else { return };
        op.running -= 1;
        if verdict != ReplyStatus::Answered && op.verdict == ReplyStatus::Answered {
            // One transfer of the operation has failed, so do not start its remaining ones.
            op.verdict = verdict;
            op.started = op.parts();
            self.waiting.retain(|waiting| *waiting != at);
        }
        self.finish_op(at);
    }

    fn finish_op(&mut self, at: usize) {
        let Some(op) = self.ops[at].take_if(|op| op.running == 0 && op.started == op.parts()) else { return };
        self.free_ops.push(at);
        self.finished.push_back(FinishedTransfer { ticket: op.ticket, verdict: op.verdict });
    }

    /// Assigns free slots to queued operations.
    fn start(&mut self) {
        let mut from = 0;
        while from < self.waiting.len() {
            let at = self.waiting[from];
            let Some(op) = &self.ops[at] else { break };
            if self.idle.is_empty() && self.slots.len() >= usize::from(SLOTS_MAX) {
                break;
            }
            let (region, offset, end) = (op.request.key.region, op.offset, op.end);
            let in_the_way = |slot: &TransferSlot| {
                slot.transfer.as_ref().is_some_and(|transfer| transfer.blocks_range(region, offset, end))
            };
            if self.closing > 0 && self.slots.iter().any(in_the_way) {
                from += 1;
            } else {
                self.start_part(at, from);
            }
        }
    }

    fn start_part(&mut self, at: usize, from: usize) {
        let Some(op) = &mut self.ops[at] else { return };
        let (access, pieces) = op.next_part();
        op.started += 1;
        op.running += 1;
        op.offset += access.length;
        let transfer = OutboundTransfer::new(at, op.request.write, op.request.key, access, pieces);
        if op.started == op.parts() {
            self.waiting.remove(from);
        }
        let slot = self.idle.pop().unwrap_or_else(|| {
            self.slots.push(TransferSlot::default());
            self.slots.len() as u16 - 1
        });
        let place = &mut self.slots[usize::from(slot)];
        place.sequence += 1;
        place.transfer = Some(transfer);
        if !place.is_ready {
            self.put_back(slot);
        }
    }
}
