//! Sessions: exactly-once RPC across link failures. Pure state machines, without clock, socket or thread.
//!
//! [`Caller`] is the client side and [`Callee`] the server side. They own slots, sequence numbers, credit, cached replies, and
//! partly sent or received messages. The engine pulls frames from them while a link has room, and feeds them received frames.
//!
//! ```text
//!  submit -> waiting -> slot (sequence) -> next() ==link==> received() -> in order -> ReadyRequest -> the service
//!                        ^ link lost: resend                  ^ duplicate on any link              |
//!  CompletedCall <- received() <==link== next() <- ready (link lost: ready again) <- answered -----+
//! ```
//!
//! The sender retransmits when a link is lost: the caller its requests, the callee its replies. The receiver takes the first
//! complete copy. So a frame may arrive twice and on several links; a slot's sequence number tells duplicates from new messages.
//!
//! Invariant: each sequence number of a channel is started once and in order, and completes once at the caller; neither end ever
//! holds more than was granted. Every frame of the callee carries its credit, so a lost update is soon repeated.

mod assembly;
mod callee;
mod caller;
mod chunking;
mod credit;
#[cfg(test)]
mod tests;

pub use callee::{Callee, ReadyRequest, RequestHandle};
pub use caller::{Caller, CompletedCall, OutgoingRequest};

#[doc(hidden)]
pub use crate::compat::session::*;

use crate::Priority;

/// The engine's id for a link. It is unique among live links, and is not reused before the session has been told of the link's
/// loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LinkId(pub u32);

/// The engine's id for a call; opaque to the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallId(pub u64);

/// A group of channels that share links. There are two, so that an urgent frame never waits behind bulk data in a socket buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// The channels of [`Priority::Control`] and [`Priority::Lock`].
    Urgent,
    /// The channels of [`Priority::Meta`] and [`Priority::Data`], and one-sided transfers.
    Bulk,
}

impl Lane {
    /// The lane of a channel.
    pub fn of(channel: Priority) -> Lane {
        match channel {
            Priority::Control | Priority::Lock => Lane::Urgent,
            Priority::Meta | Priority::Data => Lane::Bulk,
        }
    }

    /// The lane's channels, the more urgent one first.
    pub fn channels(self) -> [Priority; 2] {
        match self {
            Lane::Urgent => [Priority::Control, Priority::Lock],
            Lane::Bulk => [Priority::Meta, Priority::Data],
        }
    }
}

/// The flow control limits that the callee grants a session: for each channel, in the order of [`Priority`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowControlLimits {
    /// Concurrent calls.
    pub slots: [u16; 4],
    /// KiB of requests that the callee holds at once. A request costs 1 KiB plus its length, but at most the window, so one that
    /// is longer than the window is sent alone.
    pub window_kib: [u32; 4],
}

/// All channels, the most urgent first, indexed by `channel as usize`.
const CHANNELS: [Priority; 4] = [Priority::Control, Priority::Lock, Priority::Meta, Priority::Data];
