//! A lock in a table: one owner's granted and requested modes on one resource.
//!
//! ```text
//!  state        granted        pending
//!  Waiting      None           Some        a new request in the waiting queue
//!  Granted      Some           None
//!  Converting   Some           Some        holds the old mode, waits for the new one
//! ```
//!
//! Invariant: `state`, `granted` and `pending` match one of these rows.

use crate::event::{LockId, Owner, Transaction, WaitForActor};
use crate::flags::Flags;
use crate::mode::{Mode, ModeSet};
use crate::policy::Scope;
use crate::queue::ListLink;
use base::Time;

/// The queue of its resource that a lock is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LockState {
    /// Holds a mode.
    Granted,
    /// Holds a mode and waits for another.
    Converting,
    /// Waits for its first mode.
    Waiting,
}

/// The parameters of a new request or a conversion.
#[derive(Clone, Copy, Debug)]
pub struct RequestedMode {
    pub tag: u64,
    pub mode: Mode,
    pub scope: Scope,
    pub flags: Flags,
    pub deadline: Option<Time>,
}

/// A queued request or conversion.
#[derive(Clone, Copy, Debug)]
pub struct PendingRequest {
    pub request: RequestedMode,
    /// When it was queued.
    pub since: Time,
    /// The wait's sequence number, unique in its table.
    pub number: u64,
    /// Queue position; smaller is nearer the head.
    pub position: i64,
}

/// One owner's lock on one resource.
#[derive(Clone, Debug)]
pub struct Lock {
    pub owner: Owner,
    pub owner_slot: u32,
    pub transaction: Transaction,
    pub resource: u32,
    pub links: [ListLink; 2],
    pub state: LockState,
    pub granted: Option<Mode>,
    pub pending: Option<PendingRequest>,
    /// The granted scope, or the required one while the lock waits.
    pub scope: Scope,
    /// The request's flags that stay with the lock. A conversion can change only PERSISTENT.
    pub sticky_flags: Flags,
    pub token: u64,
    /// The modes of the blocking callbacks sent since the last grant. For IBITS, `notified_bits` has the bits per mode.
    pub notified_modes: ModeSet,
    pub notified_bits: Option<Box<[u64; 6]>>,
    /// The parent lock.
    pub parent: Option<LockId>,
    pub children: u32,
    /// Retained after its node went DOWN, until the node is fenced or its lease expires.
    pub held_over: bool,
    /// The lock is PERSISTENT and its owner has exited.
    pub orphan: bool,
    /// Demoted to NL in a conversion deadlock.
    pub demoted: bool,
}

/// The flags that a lock keeps.
pub const STICKY_FLAGS: Flags =
    Flags(Flags::PERSISTENT.0 | Flags::GUARD.0 | Flags::NODLCKBLK.0 | Flags::NODLCKWT.0);

impl Lock {
    /// The lock's vertex in the wait-for graph.
    pub fn actor(&self) -> WaitForActor {
        self.transaction.actor(self.owner)
    }
}
