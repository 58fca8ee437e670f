//! The memory's owner: all transfers of one peer's session.
//!
//! Keeps each slot's last transfer and its status until the slot is reused. Invariant: a piece is placed only while its transfer
//! runs and its key is valid; `Done` is sent only when no link is placing a piece of the transfer.

use super::job::Job;
use super::{PIECE_BYTES, Placing, SLOTS_MAX};
use crate::frame::{ACCESS_BYTES, Access, Flags, Header, Kind, Verdict, WireError};
use crate::provider::{Body, Frame, Place};
use crate::region::{RegionId, Regions};
use crate::session::LinkId;
use crate::{Peer, Priority};
use std::cmp::Ordering;
use std::collections::VecDeque;

#[derive(Debug, Default)]
struct Slot {
    sequence: u64,
    job: Option<Job>,
    /// The slot is in `done_queue`.
    is_owing: bool,
    /// The slot is in `reading`.
    is_reading: bool,
}

/// The transfers of one session, at the end that owns the memory.
#[derive(Debug)]
pub struct Target {
    peer: Peer,
    /// Grows up to the highest slot ever used.
    slots: Vec<Slot>,
    /// Slots whose `Done` must be sent.
    owing: VecDeque<u16>,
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
            owing: VecDeque::new(),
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
        access: &Access,
        regions: &Regions,
    ) -> Result<Place, WireError> {
        if header.kind != Kind::Write || header.bulk == 0 || header.flags.has(Flags::ONE_WAY) {
            return Err(WireError("unexpected data for a target"));
        }
        let (at, length) = (access.at, u64::from(header.bulk));
        if at.checked_add(length).is_none_or(|end| end > access.length) {
            return Err(WireError("a piece beyond the end of its write"));
        }
        let again = header.flags.has(Flags::AGAIN);
        if self.turn(header, access, true)? == Turn::Past {
            return Ok(Place::Skip);
        }
        let index = usize::from(header.slot);
        let Some(job) = &mut self.slots[index].job else { return Ok(Place::Skip) };
        if !job.is_running() {
            job.is_owed |= again && job.is_ended();
            self.settle(header.slot);
            return Ok(Place::Skip);
        }
        // Check every piece, so that a revocation ends the transfer even if `forsake` was not called.
        let span = match regions.check(self.peer, access, true) {
            Ok(span) => span,
            Err(verdict) => {
                job.end(verdict);
                job.settle();
                self.settle(header.slot);
                return Ok(Place::Skip);
            }
        };
        let wanted = job.take(Placing { link, at, length }, again, &mut self.given_up)?;
        // Both fit into `usize`: they are within the span's length.
        let part = span.part(at as usize, length as usize).filter(|_| wanted);
        Ok(part.map_or(Place::Skip, Place::Span))
    }

    /// Reports that a `Write` frame's payload has been placed. The last piece completes the write.
    pub fn placed(&mut self, link: LinkId, header: &Header, access: &Access, regions: &mut Regions) {
        let slot = self.slots.get_mut(usize::from(header.slot));
        let Some(slot) = slot.filter(|slot| slot.sequence == header.sequence) else { return };
        let Some(job) = &mut slot.job else { return };
        job.placed(link, access.at, u64::from(header.bulk));
        if job.settle() {
            complete(job, regions);
        }
        self.settle(header.slot);
    }

    /// Handles a `Read`, or a `Write` without payload: an empty write, or a cancel.
    ///
    /// # Errors
    /// The peer violated the protocol: the link closes.
    pub fn received(
        &mut self,
        header: &Header,
        access: &Access,
        regions: &mut Regions,
    ) -> Result<(), WireError> {
        let write = match header.kind {
            Kind::Write if header.bulk == 0 => true,
            Kind::Read => false,
            _ => return Err(WireError("unexpected frame for a target")),
        };
        let cancel = header.flags.has(Flags::ONE_WAY);
        if write && !cancel && access.length > 0 {
            return Err(WireError("a piece of a write without bytes"));
        }
        let turn = self.turn(header, access, write)?;
        let Some(job) = self.slots[usize::from(header.slot)].job.as_mut().filter(|_| turn != Turn::Past)
        else {
            return Ok(());
        };
        let again = header.flags.has(Flags::AGAIN);
        if cancel {
            job.is_owed |= job.is_ended();
            job.end(Verdict::Unheard);
            job.settle();
        } else if write {
            wrote_nothing(job, self.peer, again, regions);
        } else if turn == Turn::New || again {
            asked(job, self.peer, access, regions);
        }
        self.settle(header.slot);
        Ok(())
    }

    /// Sets the size limit of further read pieces: 1 to [`PIECE_BYTES`].
    pub fn cut_at(&mut self, piece_bytes: u64) {
        self.piece_bytes = piece_bytes.clamp(1, PIECE_BYTES);
    }

    /// The next frame, which may go on any link of the bulk lane. Reads are served round-robin, piece by piece.
    pub fn next(&mut self, link: LinkId) -> Option<Frame> {
        while let Some(at) = self.owing.pop_front() {
            let slot = &mut self.slots[usize::from(at)];
            slot.is_owing = false;
            let Some(job) = slot.job.as_mut().filter(|job| job.is_owed) else { continue };
            let mut header = header(Kind::Done, at, slot.sequence);
            header.verdict = job.verdict();
            header.flags = header.flags.with(Flags::AGAIN, job.is_lossy);
            job.said(link);
            return Some(Frame { header, body: Body::Empty });
        }
        while let Some(at) = self.reading.pop_front() {
            let slot = &mut self.slots[usize::from(at)];
            slot.is_reading = false;
            let sequence = slot.sequence;
            let Some(job) = slot.job.as_mut().filter(|job| job.is_serving()) else { continue };
            let access = job.access;
            let piece = job.served(link, self.piece_bytes);
            self.settle(at);
            let Some((at_byte, span)) = piece else { continue };
            let mut header = header(Kind::ReadData, at, sequence);
            header.head = ACCESS_BYTES as u32;
            header.bulk = span.length() as u32;
            return Some(Frame { header, body: Body::Piece(Access { at: at_byte, ..access }, span) });
        }
        None
    }

    /// True while [`Target::next`] has a frame.
    pub fn has_next(&self) -> bool {
        let job = |at: &u16| self.slots[usize::from(*at)].job.as_ref();
        self.owing.iter().any(|at| job(at).is_some_and(|job| job.is_owed))
            || self.reading.iter().any(|at| job(at).is_some_and(Job::is_serving))
    }

    /// Handles the loss of a link, which no longer touches any memory, and schedules recovery of what was lost with it.
    pub fn link_lost(&mut self, link: LinkId, regions: &mut Regions) {
        self.given_up.retain(|known| *known != link);
        for at in 0..self.slots.len() as u16 {
            let Some(job) = &mut self.slots[usize::from(at)].job else { continue };
            if job.link_lost(link) {
                complete(job, regions);
            }
            self.settle(at);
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
            let job = self.slots[usize::from(at)].job.as_mut();
            if let Some(job) = job.filter(|job| job.access.region == region.0) {
                job.forsake();
                self.settle(at);
            }
        }
    }

    /// True if no transfer is in progress.
    pub fn is_idle(&self) -> bool {
        let ended = |slot: &Slot| slot.job.as_ref().is_none_or(Job::is_ended);
        !self.has_next() && self.slots.iter().all(ended)
    }

    /// Compares a frame's sequence number with its slot's, and starts a new transfer if it is newer.
    fn turn(&mut self, header: &Header, access: &Access, write: bool) -> Result<Turn, WireError> {
        if header.slot >= SLOTS_MAX || header.sequence == 0 {
            return Err(WireError("a transfer in a slot that does not exist"));
        }
        let index = usize::from(header.slot);
        if index >= self.slots.len() {
            self.slots.resize_with(index + 1, Slot::default);
        }
        let slot = &mut self.slots[index];
        match header.sequence.cmp(&slot.sequence) {
            Ordering::Less => Ok(Turn::Past),
            Ordering::Equal if slot.job.as_ref().is_some_and(|job| job.is_named(write, access)) => {
                Ok(Turn::Same)
            }
            Ordering::Equal => Err(WireError("a transfer changed its parameters")),
            // The initiator may have finished a read while this end is still resending its data.
            Ordering::Greater if slot.job.as_ref().is_none_or(|job| job.is_ended() || !job.write) => {
                slot.sequence = header.sequence;
                slot.job = Some(Job::new(write, access));
                Ok(Turn::New)
            }
            Ordering::Greater => Err(WireError("a transfer in a slot that is in use")),
        }
    }

    /// Adds a slot to the `Done` and read queues, as needed.
    fn settle(&mut self, at: u16) {
        let slot = &mut self.slots[usize::from(at)];
        let Some(job) = &slot.job else { return };
        if job.is_owed && !slot.is_owing {
            slot.is_owing = true;
            self.owing.push_back(at);
        }
        if job.is_serving() && !slot.is_reading {
            slot.is_reading = true;
            self.reading.push_back(at);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// The slot has a newer transfer.
    Past,
    Same,
    New,
}

fn header(kind: Kind, slot: u16, sequence: u64) -> Header {
    Header { slot, sequence, ..Header::new(kind, Priority::Data) }
}

/// Counts the arrival of a completed notifying write.
fn complete(job: &Job, regions: &mut Regions) {
    if job.access.notify {
        // If the region is gone by now, nothing is counted.
        regions.notify(RegionId(job.access.region));
    }
}

/// Handles a write of length 0.
fn wrote_nothing(job: &mut Job, peer: Peer, again: bool, regions: &mut Regions) {
    if !job.is_running() {
        job.is_owed |= again && job.is_ended();
        return;
    }
    if let Err(verdict) = regions.check(peer, &job.access, true) {
        job.end(verdict);
    }
    if job.settle() {
        complete(job, regions);
    }
}

/// Handles a read request, which starts at `access.at` if it is repeated.
fn asked(job: &mut Job, peer: Peer, access: &Access, regions: &Regions) {
    if !job.is_running() && job.verdict() != Verdict::Answered {
        job.is_owed = true;
        return;
    }
    match regions.check(peer, &job.access, false) {
        Ok(span) => job.serve(span, access.at),
        Err(verdict) => {
            job.restart();
            job.end(verdict);
            job.settle();
        }
    }
}
