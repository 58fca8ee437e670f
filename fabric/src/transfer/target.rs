//! The memory's owner: all transfers of one peer's session.
//!
//! Keeps each slot's last transfer and its status until the slot is reused. Invariant: a piece is placed only while its transfer
//! runs and its key is valid; `Done` is sent only when no link is placing a piece of the transfer.

use super::inbound::InboundTransfer;
use super::{PIECE_BYTES, PlacementInProgress, SLOTS_MAX};
use crate::frame::{ACCESS_BYTES, Flags, FrameKind, Header, RegionAccessHeader, ReplyStatus, WireError};
use crate::provider::{Frame, FrameBody, PayloadDestination};
use crate::region::{RegionId, Regions};
use crate::session::LinkId;
use crate::{Peer, Priority};
use std::cmp::Ordering;
use std::collections::VecDeque;

#[derive(Debug, Default)]
struct TransferSlot {
    sequence: u64,
    transfer: Option<InboundTransfer>,
    /// The slot is in `done_queue`.
    in_done_queue: bool,
    /// The slot is in `reading`.
    is_reading: bool,
}

/// The transfers of one session, at the end that owns the memory.
#[derive(Debug)]
pub struct Target {
    peer: Peer,
    /// Grows up to the highest slot ever used.
    slots: Vec<TransferSlot>,
    /// Slots whose `Done` must be sent.
    done_queue: VecDeque<u16>,
    /// Slots whose read is being served, round-robin.
    reading: VecDeque<u16>,
    given_up: Vec<LinkId>,
    piece_bytes: u64,
}

impl Target {
    /// A target without transfers. `peer` is the session's authenticated peer.
    pub fn new(peer: Peer) -> Target {
        Target::with_pieces(peer, PIECE_BYTES)
    }

    /// As `new`, but reads are split into pieces of at most `piece_bytes`: 1 to [`PIECE_BYTES`].
    pub fn with_pieces(peer: Peer, piece_bytes: u64) -> Target {
        Target {
            peer,
            piece_bytes: piece_bytes.clamp(1, PIECE_BYTES),
            slots: Vec::new(),
            done_queue: VecDeque::new(),
            reading: VecDeque::new(),
            given_up: Vec::new(),
        }
    }

    /// Returns the destination of a `Write` frame's payload.
    ///
    /// # Errors
    /// The peer violated the protocol: the link closes.
    pub fn place(
        &mut self,
        link: LinkId,
        header: &Header,
        access: &RegionAccessHeader,
        regions: &Regions,
    ) -> Result<PayloadDestination, WireError> {
        if header.kind != FrameKind::Write || header.bulk == 0 || header.flags.has(Flags::ONE_WAY) {
            return Err(WireError("unexpected data for a target"));
        }
        let (at, length) = (access.at, u64::from(header.bulk));
        if at.checked_add(length).is_none_or(|end| end > access.length) {
            return Err(WireError("a piece beyond the end of its write"));
        }
        let again = header.flags.has(Flags::AGAIN);
        if self.match_slot(header, access, true)? == SlotMatch::Stale {
            return Ok(PayloadDestination::Skip);
        }
        let index = usize::from(header.slot);
        let Some(transfer) = &mut self.slots[index].transfer else { return Ok(PayloadDestination::Skip) };
        if !transfer.is_running() {
            transfer.done_pending |= again && transfer.is_ended();
            self.enqueue(header.slot);
            return Ok(PayloadDestination::Skip);
        }
        // Check the key for every frame, so that a revocation ends the transfer even if `Target::forsake` was not called.
        let span = match regions.check(self.peer, access, true) {
            Ok(span) => span,
            Err(verdict) => {
                transfer.end(verdict);
                transfer.try_end();
                self.enqueue(header.slot);
                return Ok(PayloadDestination::Skip);
            }
        };
        let wanted = transfer.take(PlacementInProgress { link, at, length }, again, &mut self.given_up)?;
        // Offset and length fit into `usize`: they are within the span's length.
        let part = span.part(at as usize, length as usize).filter(|_| wanted);
        Ok(part.map_or(PayloadDestination::Skip, PayloadDestination::Span))
    }

    /// Reports that a `Write` frame's payload has been placed. The last piece completes the write.
    pub fn placed(
        &mut self,
        link: LinkId,
        header: &Header,
        access: &RegionAccessHeader,
        regions: &mut Regions,
    ) {
        let slot = self.slots.get_mut(usize::from(header.slot));
        let Some(slot) = slot.filter(|slot| slot.sequence == header.sequence) else { return };
        let Some(transfer) = &mut slot.transfer else { return };
        transfer.placed(link, access.at, u64::from(header.bulk));
        if transfer.try_end() {
            complete(transfer, regions);
        }
        self.enqueue(header.slot);
    }

    /// Handles a `Read`, or a `Write` without payload: an empty write, or a cancel.
    ///
    /// # Errors
    /// The peer violated the protocol: the link closes.
    pub fn received(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
        regions: &mut Regions,
    ) -> Result<(), WireError> {
        let write = match header.kind {
            FrameKind::Write if header.bulk == 0 => true,
            FrameKind::Read => false,
            _ => return Err(WireError("unexpected frame for a target")),
        };
        let cancel = header.flags.has(Flags::ONE_WAY);
        if write && !cancel && access.length > 0 {
            return Err(WireError("a piece of a write without bytes"));
        }
        let turn = self.match_slot(header, access, write)?;
        let Some(transfer) =
            self.slots[usize::from(header.slot)].transfer.as_mut().filter(|_| turn != SlotMatch::Stale)
        else {
            return Ok(());
        };
        let again = header.flags.has(Flags::AGAIN);
        if cancel {
            transfer.done_pending |= transfer.is_ended();
            transfer.end(ReplyStatus::Unheard);
            transfer.try_end();
        } else if write {
            on_empty_write(transfer, self.peer, again, regions);
        } else if turn == SlotMatch::New || again {
            on_read(transfer, self.peer, access, regions);
        }
        self.enqueue(header.slot);
        Ok(())
    }

    /// Sets the size limit of further read pieces, from 1 to what a frame can carry.
    pub fn cut_at(&mut self, piece_bytes: u64) {
        self.piece_bytes = piece_bytes.clamp(1, super::LARGE_PIECE_BYTES);
    }

    /// The next frame, which may go on any link of the bulk lane. Reads are served round-robin, piece by piece.
    pub fn next(&mut self, link: LinkId) -> Option<Frame> {
        while let Some(at) = self.done_queue.pop_front() {
            let slot = &mut self.slots[usize::from(at)];
            slot.in_done_queue = false;
            let Some(transfer) = slot.transfer.as_mut().filter(|transfer| transfer.done_pending) else {
                continue;
            };
            let mut header = header(FrameKind::Done, at, slot.sequence);
            header.verdict = transfer.verdict();
            header.flags = header.flags.with(Flags::AGAIN, transfer.data_lost);
            transfer.done_sent(link);
            return Some(Frame { header, body: FrameBody::Empty });
        }
        while let Some(at) = self.reading.pop_front() {
            let slot = &mut self.slots[usize::from(at)];
            slot.is_reading = false;
            let sequence = slot.sequence;
            let Some(transfer) = slot.transfer.as_mut().filter(|transfer| transfer.is_serving()) else {
                continue;
            };
            let access = transfer.access;
            let piece = transfer.next_piece(link, self.piece_bytes);
            self.enqueue(at);
            let Some((at_byte, span)) = piece else { continue };
            let mut header = header(FrameKind::ReadData, at, sequence);
            header.head = ACCESS_BYTES as u32;
            header.bulk = span.length() as u32;
            return Some(Frame {
                header,
                body: FrameBody::Piece(RegionAccessHeader { at: at_byte, ..access }, span),
            });
        }
        None
    }

    /// True while [`Target::next`] has a frame.
    pub fn has_next(&self) -> bool {
        let transfer = |at: &u16| self.slots[usize::from(*at)].transfer.as_ref();
        self.done_queue.iter().any(|at| transfer(at).is_some_and(|transfer| transfer.done_pending))
            || self.reading.iter().any(|at| transfer(at).is_some_and(InboundTransfer::is_serving))
    }

    /// Handles the loss of a link, which no longer touches any memory, and schedules recovery of what was lost with it.
    pub fn link_lost(&mut self, link: LinkId, regions: &mut Regions) {
        self.given_up.retain(|known| *known != link);
        for at in 0..self.slots.len() as u16 {
            let Some(transfer) = &mut self.slots[usize::from(at)].transfer else { continue };
            if transfer.link_lost(link) {
                complete(transfer, regions);
            }
            self.enqueue(at);
        }
    }

    /// A link that the peer has abandoned: it is resending what this link was placing. Close it and call [`Target::link_lost`];
    /// the write cannot end before that.
    pub fn given_up(&mut self) -> Option<LinkId> {
        self.given_up.pop()
    }

    /// Ends all transfers of a region with `Revoked`. Call it after [`Regions::revoke`] or [`Regions::unregister`], and after
    /// [`crate::provider::Link::forsake`] on every link.
    pub fn forsake(&mut self, region: RegionId) {
        for at in 0..self.slots.len() as u16 {
            let transfer = self.slots[usize::from(at)].transfer.as_mut();
            if let Some(transfer) = transfer.filter(|transfer| transfer.access.region == region.0) {
                transfer.abort();
                self.enqueue(at);
            }
        }
    }

    /// True if no transfer is in progress.
    pub fn is_idle(&self) -> bool {
        let ended = |slot: &TransferSlot| slot.transfer.as_ref().is_none_or(InboundTransfer::is_ended);
        !self.has_next() && self.slots.iter().all(ended)
    }

    /// Compares a frame's sequence number with its slot's, and starts a new transfer if it is newer.
    fn match_slot(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
        write: bool,
    ) -> Result<SlotMatch, WireError> {
        if header.slot >= SLOTS_MAX || header.sequence == 0 {
            return Err(WireError("a transfer in a slot that does not exist"));
        }
        let index = usize::from(header.slot);
        if index >= self.slots.len() {
            self.slots.resize_with(index + 1, TransferSlot::default);
        }
        let slot = &mut self.slots[index];
        match header.sequence.cmp(&slot.sequence) {
            Ordering::Less => Ok(SlotMatch::Stale),
            Ordering::Equal
                if slot.transfer.as_ref().is_some_and(|transfer| transfer.matches(write, access)) =>
            {
                Ok(SlotMatch::Same)
            }
            Ordering::Equal => Err(WireError("a transfer changed its parameters")),
            // The initiator may have finished a read while this end is still resending its data.
            Ordering::Greater
                if slot.transfer.as_ref().is_none_or(|transfer| transfer.is_ended() || !transfer.write) =>
            {
                slot.sequence = header.sequence;
                slot.transfer = Some(InboundTransfer::new(write, access));
                Ok(SlotMatch::New)
            }
            Ordering::Greater => Err(WireError("a transfer in a slot that is in use")),
        }
    }

    /// Adds a slot to the `Done` and read queues, as needed.
    fn enqueue(&mut self, at: u16) {
        let slot = &mut self.slots[usize::from(at)];
        let Some(transfer) = &slot.transfer else { return };
        if transfer.done_pending && !slot.in_done_queue {
            slot.in_done_queue = true;
            self.done_queue.push_back(at);
        }
        if transfer.is_serving() && !slot.is_reading {
            slot.is_reading = true;
            self.reading.push_back(at);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotMatch {
    /// The slot has a newer transfer.
    Stale,
    Same,
    New,
}

fn header(kind: FrameKind, slot: u16, sequence: u64) -> Header {
    Header { slot, sequence, ..Header::new(kind, Priority::Data) }
}

/// Increments the region's count of completed writes, if this write asked for a notification.
fn complete(transfer: &InboundTransfer, regions: &mut Regions) {
    if transfer.access.notify {
        // If the region is gone by now, nothing is counted.
        regions.notify(RegionId(transfer.access.region));
    }
}

/// Handles a write of length 0.
fn on_empty_write(transfer: &mut InboundTransfer, peer: Peer, again: bool, regions: &mut Regions) {
    if !transfer.is_running() {
        transfer.done_pending |= again && transfer.is_ended();
        return;
    }
    if let Err(verdict) = regions.check(peer, &transfer.access, true) {
        transfer.end(verdict);
    }
    if transfer.try_end() {
        complete(transfer, regions);
    }
}

/// Handles a read request, which starts at `access.at` if it is repeated.
fn on_read(transfer: &mut InboundTransfer, peer: Peer, access: &RegionAccessHeader, regions: &Regions) {
    if !transfer.is_running() && transfer.verdict() != ReplyStatus::Answered {
        transfer.done_pending = true;
        return;
    }
    match regions.check(peer, &transfer.access, false) {
        Ok(span) => transfer.serve(span, access.at),
        Err(verdict) => {
            transfer.restart();
            transfer.end(verdict);
            transfer.try_end();
        }
    }
}
