//! One-sided transfers: reads and writes of a peer's regions that do not involve its services.
//!
//! Holds a session's transfers in flight: [`Initiator`] at the requesting end, [`Target`] at the memory's owner. Both are pure
//! state machines: the engine pulls frames from them, and reports received frames, placed payload and lost links.
//!
//! ```text
//!  Initiator                                    Target
//!  Write(at 0), Write(at n), ..  --any link-->  place, placed; after the last byte, count the arrival once
//!  finished                      <--any link--  Done(verdict)
//!
//!  Read(at 0)                    ------------>  check
//!  place, placed                 <------------  ReadData(at 0), ReadData(at n), .. on any link
//!  finished, once all is placed  <------------  Done(verdict)
//! ```
//!
//! The sender recovers what was lost with a link:
//! - The initiator resends write pieces and read requests (flag AGAIN) until it has `Done`.
//! - The target resends `Done`. If read data was lost, `Done` has the flag AGAIN, and the initiator repeats the read from its
//!   first missing byte. It also does so when it loses a link itself.
//!
//! A transfer is cancelled by a frame with ONE_WAY and without payload. Its slot is free once the `Done` for that arrives, and
//! until then no other transfer starts on a range that a cancelled write may still modify.
//!
//! Invariants: every ticket finishes once; the target's memory changes only between the first piece and `Done`, within the
//! checked access; the initiator's memory changes only until its ticket finishes; each notifying write counts one arrival.

mod inbound;
mod initiator;
mod op;
mod outbound;
mod ranges;
mod scatter_list;
mod target;
#[cfg(test)]
mod tests;

pub use initiator::Initiator;
pub use target::Target;

#[doc(hidden)]
pub use crate::compat::transfer::*;

use crate::frame::ReplyStatus;
use crate::provider::RemoteMemoryAddress;
use crate::region::{RemoteKey, Span};
use crate::session::{CallId, LinkId};

/// Concurrent transfers per session.
pub const SLOTS_MAX: u16 = 64;
/// Transfers of one session that wait for a slot.
pub const WAITING_MAX: usize = 1_024;
/// The longest scatter/gather list of a transfer.
pub const PIECES_MAX: usize = 1_024;
/// The largest payload of a one-sided frame, which is copied or encrypted in one go. Whole pages, so that aligned transfers stay
/// aligned.
pub const PIECE_BYTES: u64 = 128 << 10;
/// The same on a TCP link that holds up no other traffic. The format allows no more pages, and these fill four of the
/// kernel's largest packets, whereas [`PIECE_BYTES`] just spill into a third.
pub(crate) const LARGE_PIECE_BYTES: u64 = 252 << 10;
/// The largest RDMA operation.
pub const RDMA_OPERATION_BYTES: u64 = 1 << 20;
/// Limit of disjoint placed ranges per transfer. Reordering between links cannot produce more, so a peer that does is faulty.
const RANGES_MAX: usize = 2 * PIECES_MAX;

/// The description of a transfer.
#[derive(Clone, Debug)]
pub struct TransferOp {
    /// True for a write into the remote region, false for a read.
    pub write: bool,
    /// The key of the remote region.
    pub key: RemoteKey,
    /// The byte offset in the remote region.
    pub offset: u64,
    /// The local scatter/gather list, in the order of the remote bytes.
    pub pieces: Vec<Span>,
    /// For a write: increment the remote region's arrival counter once all bytes are stored.
    pub notify: bool,
}

impl TransferOp {
    /// The total length in bytes.
    pub fn length(&self) -> u64 {
        self.pieces.iter().map(|span| span.length() as u64).sum()
    }
}

/// A finished transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinishedTransfer {
    /// The engine's id for the transfer.
    pub ticket: CallId,
    /// `Answered`: all bytes are placed. `Unheard`: it was cancelled. `Denied`, `Revoked`, `OutOfBounds`: the owner refused it.
    pub verdict: ReplyStatus,
}

/// Why a transfer was not submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// [`WAITING_MAX`] transfers are already queued.
    #[error("{WAITING_MAX} transfers to this peer are already queued")]
    Full,
    /// More than [`PIECES_MAX`] pieces.
    #[error("a transfer of more than {PIECES_MAX} pieces")]
    TooManyPieces,
    /// The key's own rights or length show that the target would refuse with this status.
    #[error("the key does not allow it: {0:?}")]
    Refused(ReplyStatus),
}

/// An RDMA operation to post. Report its completion to [`Initiator::posted`].
#[derive(Clone, Debug)]
pub struct RdmaOperation {
    /// The id to report with the completion.
    pub work: u64,
    /// True: from `span` to `remote`. False: from `remote` to `span`.
    pub write: bool,
    /// The local memory.
    pub span: Span,
    /// The remote memory.
    pub remote: RemoteMemoryAddress,
}

/// A range that a link is currently writing into memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PlacementInProgress {
    link: LinkId,
    at: u64,
    length: u64,
}

/// Removes this range of `link` from `placing`; false if it is not there.
fn take_placing(placing: &mut Vec<PlacementInProgress>, link: LinkId, at: u64, length: u64) -> bool {
    let known = placing.iter().position(|one| *one == PlacementInProgress { link, at, length });
    known.map(|known| placing.swap_remove(known)).is_some()
}
