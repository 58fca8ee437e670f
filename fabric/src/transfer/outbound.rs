//! One transfer at the initiator.
//!
//! Tracks what is unsent, what was sent on which link, and what has arrived. Invariant: whatever was sent on a link and is not
//! known to have arrived is resent when that link is lost; read data is placed only until the transfer has reported to its
//! ticket.

use super::ranges::RangeSet;
use super::scatter_list::ScatterList;
use super::{PlacementInProgress, RANGES_MAX, RDMA_OPERATION_BYTES, take_placing};
use crate::Priority;
use crate::frame::{ACCESS_BYTES, Flags, FrameKind, Header, RegionAccessHeader, ReplyStatus, WireError};
use crate::provider::{Frame, FrameBody, PayloadDestination, RemoteMemoryAddress};
use crate::region::{RemoteKey, Span};
use crate::session::LinkId;

/// How a transfer's bytes travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferMethod {
    /// Nothing is sent yet. The method of the first piece, frames or RDMA, is used for the rest.
    Undecided,
    /// In frames.
    Framed,
    /// By RDMA operations.
    Rdma,
    /// In frames, once all outstanding RDMA operations have completed.
    FallingBack,
}

#[derive(Debug)]
struct PostedOperation {
    work: u64,
    link: LinkId,
    at: u64,
    length: u64,
}

/// One transfer in its slot.
#[derive(Debug)]
pub(super) struct OutboundTransfer {
    /// Index of the operation that it belongs to, until its result is reported.
    pub(super) op: Option<usize>,
    pub(super) write: bool,
    access: RegionAccessHeader,
    key: RemoteKey,
    pieces: ScatterList,
    route: TransferMethod,
    cancelled: bool,
    /// A frame without payload must be sent: a read request, an empty write, or a cancel.
    control_pending: bool,
    /// The link on which the last frame without payload was sent.
    control_link: Option<LinkId>,
    control_sent: bool,
    /// The offset of the first unsent byte.
    cursor: u64,
    resend: RangeSet,
    sent: Vec<(LinkId, RangeSet)>,
    placed: RangeSet,
    placing: Vec<PlacementInProgress>,
    outstanding: Vec<PostedOperation>,
    native_links: Vec<LinkId>,
    done: Option<ReplyStatus>,
}

impl OutboundTransfer {
    pub(super) fn new(
        op: usize,
        write: bool,
        key: RemoteKey,
        access: RegionAccessHeader,
        pieces: ScatterList,
    ) -> OutboundTransfer {
        OutboundTransfer {
            op: Some(op),
            write,
            key,
            pieces,
            route: if access.length == 0 { TransferMethod::Framed } else { TransferMethod::Undecided },
            cancelled: false,
            control_pending: !write || access.length == 0,
            access,
            control_link: None,
            control_sent: false,
            cursor: 0,
            resend: RangeSet::default(),
            sent: Vec::new(),
            placed: RangeSet::default(),
            placing: Vec::new(),
            outstanding: Vec::new(),
            native_links: Vec::new(),
            done: None,
        }
    }

    /// True while a frame could be sent.
    pub(super) fn wants_frame(&self) -> bool {
        let by_frames = matches!(self.route, TransferMethod::Undecided | TransferMethod::Framed);
        let bytes = self.write && (self.cursor < self.access.length || self.resend.count() > 0);
        // A repeated read request is sent even if a `Done` frame has arrived meanwhile: the data that this `Done` covers may have been lost.
        by_frames && (self.control_pending || bytes && !self.cancelled && self.done.is_none())
    }

    /// True while an RDMA operation could be posted.
    pub(super) fn wants_device(&self) -> bool {
        let by_device = matches!(self.route, TransferMethod::Undecided | TransferMethod::Rdma);
        by_device
            && !self.cancelled
            && self.cursor < self.access.length
            && self.key.devices.iter().any(Option::is_some)
    }

    /// True if the transfer has not begun and can use RDMA on this rail.
    pub(super) fn waits_for_device(&self, rail: Option<u8>) -> bool {
        let known = rail.is_some_and(|rail| self.key.device(rail).is_some());
        known && self.route == TransferMethod::Undecided && self.wants_device()
    }

    /// The next frame for this link, with at most `longest` bytes of payload.
    pub(super) fn frame(&mut self, link: LinkId, longest: u64) -> Option<Frame> {
        if !self.wants_frame() {
            return None;
        }
        self.route = TransferMethod::Framed;
        if self.control_pending {
            return Some(self.control_frame(link));
        }
        let (at, end, again) = match self.resend.first() {
            Some((at, end)) => (at, end, true),
            None => (self.cursor, self.access.length, false),
        };
        let span = self.pieces.at(at, longest.min(end - at))?;
        let length = span.length() as u64;
        if again {
            self.resend.take_front(length);
        } else {
            self.cursor += length;
        }
        self.sent_on(link).insert(at, at + length);
        let mut header = self.header(FrameKind::Write, again);
        header.bulk = length as u32;
        Some(Frame { header, body: FrameBody::Piece(RegionAccessHeader { at, ..self.access }, span) })
    }

    fn control_frame(&mut self, link: LinkId) -> Frame {
        let again = std::mem::replace(&mut self.control_sent, true);
        (self.control_pending, self.control_link) = (false, Some(link));
        let mut header = self.header(if self.write { FrameKind::Write } else { FrameKind::Read }, again);
        header.flags = header.flags.with(Flags::ONE_WAY, self.cancelled);
        let at = if self.write || self.cancelled { 0 } else { self.placed.first_missing() };
        Frame { header, body: FrameBody::Access(RegionAccessHeader { at, ..self.access }) }
    }

    fn header(&self, kind: FrameKind, again: bool) -> Header {
        let mut header = Header::new(kind, Priority::Data);
        header.flags = header.flags.with(Flags::AGAIN, again);
        header.head = ACCESS_BYTES as u32;
        header
    }

    fn sent_on(&mut self, link: LinkId) -> &mut RangeSet {
        let at = match self.sent.iter().position(|(known, _)| *known == link) {
            Some(at) => at,
            None => {
                self.sent.push((link, RangeSet::default()));
                self.sent.len() - 1
            }
        };
        &mut self.sent[at].1
    }

    /// The next RDMA operation for this link and rail, with the id `work`.
    pub(super) fn native(
        &mut self,
        link: LinkId,
        rail: u8,
        work: u64,
    ) -> Option<(Span, RemoteMemoryAddress)> {
        let base = self.key.device(rail).filter(|_| self.wants_device())?;
        let at = self.cursor;
        let span = self.pieces.at(at, RDMA_OPERATION_BYTES)?;
        let length = span.length() as u64;
        self.route = TransferMethod::Rdma;
        self.cursor += length;
        self.outstanding.push(PostedOperation { work, link, at, length });
        if !self.native_links.contains(&link) {
            self.native_links.push(link);
        }
        let address = base.address.wrapping_add(self.access.offset).wrapping_add(at);
        Some((span, RemoteMemoryAddress { address, ..base }))
    }

    /// Handles an RDMA completion. False if the operation is not, or no longer, one of this transfer.
    pub(super) fn posted(&mut self, link: LinkId, work: u64, good: bool) -> bool {
        let known = self.outstanding.iter().position(|one| one.work == work && one.link == link);
        let Some(known) = known else { return false };
        let PostedOperation { at, length, .. } = self.outstanding.swap_remove(known);
        if good {
            self.placed.insert(at, at + length);
        } else if self.route == TransferMethod::Rdma {
            self.route = TransferMethod::FallingBack;
        }
        self.update_route();
        true
    }

    /// Once no RDMA operation is outstanding: falls back to frames after a failure, or sends the notification of a complete
    /// write.
    fn update_route(&mut self) {
        if !self.outstanding.is_empty() || self.cancelled {
            return;
        }
        if self.route == TransferMethod::FallingBack {
            self.route = TransferMethod::Framed;
            if self.write {
                // The target counts only bytes that arrive in frames, so the transfer restarts from offset 0.
                self.cursor = 0;
                self.placed.clear();
            }
        } else if self.route == TransferMethod::Rdma && self.access.notify && self.is_all_placed() {
            // Notify the target with a separate empty write, which it deduplicates by sequence number. A notification carried by an RDMA operation
            // would be counted twice if that operation were repeated.
            self.route = TransferMethod::Framed;
            self.access.length = 0;
            self.control_pending = true;
        }
    }

    fn is_all_placed(&self) -> bool {
        self.placed.covers(0, self.access.length)
    }

    fn is_mine(&self, access: &RegionAccessHeader) -> bool {
        let RegionAccessHeader { region, token, epoch, offset, length, .. } = self.access;
        (access.region, access.token, access.epoch) == (region, token, epoch)
            && (access.offset, access.length) == (offset, length)
    }

    /// Returns the destination of arriving read data.
    pub(super) fn place(
        &mut self,
        link: LinkId,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError> {
        if self.write || !self.is_mine(access) || !self.control_sent {
            return Err(WireError("unsolicited read data"));
        }
        let (at, length) = (access.at, u64::from(header.bulk));
        let end = at.checked_add(length).filter(|end| *end <= self.access.length && length > 0);
        let end = end.ok_or(WireError("data beyond the end of a read"))?;
        let over = self.cancelled || self.done.is_some_and(|verdict| verdict != ReplyStatus::Answered);
        if over || self.placed.covers(at, end) {
            return Ok(PayloadDestination::Skip);
        }
        if self.placed.count() + self.placing.len() >= RANGES_MAX {
            return Err(WireError("a read answered in too many pieces"));
        }
        let span = self.pieces.at(at, length).filter(|span| span.length() as u64 == length);
        let span = span.ok_or(WireError("data beyond the end of a read"))?;
        self.placing.push(PlacementInProgress { link, at, length });
        Ok(PayloadDestination::Span(span))
    }

    pub(super) fn placed(&mut self, link: LinkId, at: u64, length: u64) {
        if take_placing(&mut self.placing, link, at, length) {
            self.placed.insert(at, at + length);
        }
    }

    /// Handles a `Done` frame.
    pub(super) fn done(&mut self, verdict: ReplyStatus, again: bool) -> Result<(), WireError> {
        use ReplyStatus::{Answered, Denied, OutOfBounds, Revoked, Unheard};
        let known = matches!(verdict, Answered | Denied | OutOfBounds | Revoked);
        if !(known || self.cancelled && verdict == Unheard) || !self.may_have_reached_target() {
            return Err(WireError("invalid transfer status"));
        }
        let early = self.write && self.cursor < self.access.length && verdict == Answered;
        if early && !self.cancelled {
            return Err(WireError("a write done before it was sent"));
        }
        if again && !self.write && !self.cancelled && verdict == Answered && !self.is_all_placed() {
            (self.done, self.control_pending) = (None, true);
            return Ok(());
        }
        self.done = Some(verdict);
        Ok(())
    }

    /// Handles the loss of a link, which no longer touches local memory.
    pub(super) fn link_lost(&mut self, link: LinkId) {
        self.placing.retain(|one| one.link != link);
        self.outstanding.retain(|one| one.link != link);
        if let Some(at) = self.sent.iter().position(|(known, _)| *known == link) {
            let (_, lost) = self.sent.swap_remove(at);
            self.resend.merge(&lost);
        }
        if self.route == TransferMethod::Rdma && self.native_links.contains(&link) {
            self.route = TransferMethod::FallingBack;
        }
        self.native_links.retain(|known| *known != link);
        let asked = !self.write && !self.cancelled && self.control_sent;
        let lacking = asked && !(self.is_all_placed() && self.done.is_some());
        let refused = self.done.is_some_and(|verdict| verdict != ReplyStatus::Answered);
        if lacking && !refused {
            // Request the read again: the data in flight on the lost link is gone, and only this end knows what has arrived.
            (self.done, self.control_pending) = (None, true);
        }
        if self.control_link == Some(link) && self.done.is_none() {
            self.control_pending = true;
        }
        self.update_route();
    }

    pub(super) fn cancel(&mut self) {
        self.cancelled = true;
        // Send a cancel frame, even if another frame without payload was sent before.
        self.control_pending = self.done.is_none() && self.may_have_reached_target();
    }

    /// True if any frame of the transfer may have reached the target.
    fn may_have_reached_target(&self) -> bool {
        self.control_sent || !self.sent.is_empty() || self.resend.count() > 0
    }

    /// True for a cancelled write, which the target may still carry out.
    pub(super) fn is_closing(&self) -> bool {
        self.cancelled && self.write
    }

    /// True for a cancelled write that overlaps this range of the region.
    pub(super) fn blocks_range(&self, region: u64, start: u64, end: u64) -> bool {
        let mine = &self.access;
        let apart = mine.offset + mine.length <= start || end <= mine.offset;
        self.is_closing() && mine.region == region && !apart
    }

    /// The links that may be accessing local memory for this transfer, directly or by RDMA.
    pub(super) fn placing_links(&self) -> impl Iterator<Item = LinkId> {
        self.placing.iter().map(|one| one.link).chain(self.outstanding.iter().map(|work| work.link))
    }

    /// The result to report to the caller, once nothing writes local memory for this transfer any more.
    pub(super) fn verdict(&self) -> Option<ReplyStatus> {
        let untouched = self.placing.is_empty() && self.outstanding.is_empty();
        if !self.write && !untouched {
            return None;
        }
        if self.cancelled {
            return Some(ReplyStatus::Unheard);
        }
        match self.route {
            TransferMethod::Framed => self
                .done
                .filter(|verdict| self.write || *verdict != ReplyStatus::Answered || self.is_all_placed()),
            TransferMethod::Rdma => {
                let all = self.outstanding.is_empty() && self.is_all_placed() && !self.access.notify;
                all.then_some(ReplyStatus::Answered)
            }
            TransferMethod::Undecided | TransferMethod::FallingBack => None,
        }
    }

    /// True when neither end works on the transfer any more, so that its slot may be reused.
    pub(super) fn is_over(&self) -> bool {
        let quiet = self.outstanding.is_empty() && self.placing.is_empty();
        let closed = self.cancelled && (self.done.is_some() || !self.may_have_reached_target());
        quiet && (closed || !self.cancelled && self.verdict().is_some())
    }
}
