//! One transfer at the target.
//!
//! Tracks what has been placed or sent, and the final status. Invariant: nothing is placed after the transfer has ended; while a
//! link is placing a piece, only `abort` ends it.

use super::ranges::RangeSet;
use super::{PlacementInProgress, RANGES_MAX, take_placing};
use crate::frame::{RegionAccessHeader, ReplyStatus, WireError};
use crate::region::Span;
use crate::session::LinkId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferState {
    Running,
    /// The transfer ends with this status once no link is still copying its payload into memory.
    Ending(ReplyStatus),
    Ended(ReplyStatus),
}

/// One transfer in its slot.
#[derive(Debug)]
pub(super) struct InboundTransfer {
    pub(super) write: bool,
    /// The range that the transfer may access; its `at` field is 0.
    pub(super) access: RegionAccessHeader,
    state: TransferState,
    /// The source of a running read.
    span: Option<Span>,
    /// The next offset of a read to send.
    cursor: u64,
    /// Links that have carried the read's data since it was last requested.
    links: Vec<LinkId>,
    placed: RangeSet,
    placing: Vec<PlacementInProgress>,
    /// The link on which `Done` was last sent.
    done_on: Option<LinkId>,
    /// `Done` must be sent.
    pub(super) done_pending: bool,
    /// `Done` must ask the initiator to repeat the read.
    pub(super) data_lost: bool,
}

impl InboundTransfer {
    /// A transfer whose access has not been checked yet.
    pub(super) fn new(write: bool, access: &RegionAccessHeader) -> InboundTransfer {
        InboundTransfer {
            write,
            access: RegionAccessHeader { at: 0, ..*access },
            state: TransferState::Running,
            span: None,
            cursor: 0,
            links: Vec::new(),
            placed: RangeSet::default(),
            placing: Vec::new(),
            done_on: None,
            done_pending: false,
            data_lost: false,
        }
    }

    /// True if a frame with this direction and access belongs to this transfer.
    pub(super) fn matches(&self, write: bool, access: &RegionAccessHeader) -> bool {
        self.write == write && self.access == RegionAccessHeader { at: 0, ..*access }
    }

    pub(super) fn is_running(&self) -> bool {
        self.state == TransferState::Running
    }

    pub(super) fn is_ended(&self) -> bool {
        matches!(self.state, TransferState::Ended(_))
    }

    /// The final status; `Answered` while the transfer runs.
    pub(super) fn verdict(&self) -> ReplyStatus {
        match self.state {
            TransferState::Ended(verdict) => verdict,
            TransferState::Running | TransferState::Ending(_) => ReplyStatus::Answered,
        }
    }

    /// True while there is data to be sent.
    pub(super) fn is_serving(&self) -> bool {
        !self.write && self.is_running()
    }

    /// Handles an arriving piece of a running write. True if it must be placed, false if it is a duplicate.
    ///
    /// The initiator resends a piece only after losing the link that carried it. So if two links place the same bytes, one is
    /// dead: the one without AGAIN, or else presumably the older. That link is added to the list of dead links.
    pub(super) fn take(
        &mut self,
        piece: PlacementInProgress,
        again: bool,
        dead_links: &mut Vec<LinkId>,
    ) -> Result<bool, WireError> {
        let (at, end) = (piece.at, piece.at + piece.length);
        let same =
            |one: &&PlacementInProgress| one.link != piece.link && one.at < end && at < one.at + one.length;
        let mut others = self.placing.iter().filter(same).map(|one| one.link).peekable();
        if self.placed.covers(at, end) || !again && others.peek().is_some() {
            if again {
                dead_links.extend(others);
            }
            return Ok(false);
        }
        dead_links.extend(others);
        if self.placed.count() + self.placing.len() >= RANGES_MAX {
            return Err(WireError("a write in too many pieces"));
        }
        self.placing.push(piece);
        Ok(true)
    }

    pub(super) fn placed(&mut self, link: LinkId, at: u64, length: u64) {
        if take_placing(&mut self.placing, link, at, length) {
            self.placed.insert(at, at + length);
        }
    }

    /// Reopens a finished read.
    pub(super) fn restart(&mut self) {
        self.state = TransferState::Running;
    }

    /// Starts to end the transfer with this status.
    pub(super) fn end(&mut self, verdict: ReplyStatus) {
        if self.is_running() {
            self.state = TransferState::Ending(verdict);
            self.span = None;
        }
    }

    /// Ends the transfer if it is complete or ending, and no link is still copying its payload. True if that completes a write.
    pub(super) fn try_end(&mut self) -> bool {
        if !self.placing.is_empty() {
            return false;
        }
        match self.state {
            TransferState::Running if self.write && self.placed.covers(0, self.access.length) => {
                self.ended(ReplyStatus::Answered);
                true
            }
            TransferState::Ending(verdict) => {
                self.ended(verdict);
                false
            }
            TransferState::Running | TransferState::Ended(_) => false,
        }
    }

    fn ended(&mut self, verdict: ReplyStatus) {
        self.state = TransferState::Ended(verdict);
        self.done_pending = true;
        self.data_lost = false;
        self.span = None;
        self.placed = RangeSet::default();
    }

    /// Ends the transfer at once because its region is revoked. Payload still being received is ignored, as the links no longer store it.
    pub(super) fn abort(&mut self) {
        if !self.is_ended() {
            self.placing.clear();
            self.ended(ReplyStatus::Revoked);
        }
    }

    /// Starts to serve a read from `span`, at offset `at`.
    pub(super) fn serve(&mut self, span: Span, at: u64) {
        self.state = TransferState::Running;
        self.span = Some(span);
        self.cursor = at;
        self.links.clear();
        (self.done_pending, self.data_lost) = (false, false);
        self.serve_end();
    }

    /// The next piece of a running read for this link, of at most `longest` bytes, with its offset.
    pub(super) fn next_piece(&mut self, link: LinkId, longest: u64) -> Option<(u64, Span)> {
        let at = self.cursor;
        let length = longest.min(self.access.length - at);
        // Offset and length fit into `usize`: they are within the span's length.
        let span = self.span.as_ref()?.part(at as usize, length as usize)?;
        self.cursor += length;
        if !self.links.contains(&link) {
            self.links.push(link);
        }
        self.serve_end();
        Some((at, span))
    }

    fn serve_end(&mut self) {
        if self.cursor >= self.access.length {
            self.ended(ReplyStatus::Answered);
        }
    }

    /// Records that `Done` was sent on this link.
    pub(super) fn done_sent(&mut self, link: LinkId) {
        self.done_on = Some(link);
        (self.done_pending, self.data_lost) = (false, false);
    }

    /// Handles the loss of a link, which no longer touches local memory. True if that completes a write.
    pub(super) fn link_lost(&mut self, link: LinkId) -> bool {
        self.placing.retain(|one| one.link != link);
        let complete = self.try_end();
        let touched = self.done_on == Some(link) || self.links.contains(&link);
        if touched && (self.is_ended() || !self.write) {
            self.done_pending = true;
            self.data_lost = !self.write && self.verdict() == ReplyStatus::Answered;
        }
        complete
    }
}
