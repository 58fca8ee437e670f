//! A submitted operation: the transfers that belong to one ticket.
//!
//! Invariant: its parts are started in order, and together cover each byte once.

use super::TransferOp;
use super::scatter_list::ScatterList;
use crate::frame::{RegionAccessHeader, ReplyStatus};
use crate::session::CallId;

/// The transfers of one submitted operation: one write, or one read for each local span (the target splits its data without knowing
/// the spans).
#[derive(Debug)]
pub(super) struct SubmittedOp {
    pub(super) ticket: CallId,
    pub(super) request: TransferOp,
    /// How many of the operation's transfers have been started.
    pub(super) started: usize,
    pub(super) running: usize,
    /// The offsets in the remote region at which the operation's next transfer begins, and at which its last one ends.
    pub(super) offset: u64,
    pub(super) end: u64,
    pub(super) verdict: ReplyStatus,
}

impl SubmittedOp {
    /// The number of transfers that the operation needs.
    pub(super) fn parts(&self) -> usize {
        if self.request.write { 1 } else { self.request.pieces.len().max(1) }
    }

    /// The access header and the local memory of the operation's next transfer.
    pub(super) fn next_part(&mut self) -> (RegionAccessHeader, ScatterList) {
        let key = &self.request.key;
        let pieces = if self.request.write {
            ScatterList::of(std::mem::take(&mut self.request.pieces))
        } else {
            ScatterList::of(self.request.pieces.get(self.started).cloned().into_iter().collect())
        };
        let access = RegionAccessHeader {
            region: key.region,
            token: key.token,
            epoch: key.epoch,
            notify: self.request.write && self.request.notify,
            offset: self.offset,
            length: pieces.length(),
            at: 0,
        };
        (access, pieces)
    }
}
