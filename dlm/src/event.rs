//! The inputs (events) and outputs (effects) of a lock table.
//!
//! Invariant: each request, conversion, unlock or cancel is [completed](Effect::ended) by exactly one effect with its tag. One
//! [`Effect::Queued`] may precede it.

mod config;
mod lockspace;

pub use config::Config;
pub use lockspace::Lockspace;

use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use crate::name::Name;
use crate::policy::Scope;
use crate::resource::ValueBlock;
use base::{Epoch, NodeId, Time};

/// The size of a value block.
pub const VALUE_BYTES: usize = 32;

/// Identifies a lock within one table. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockId(pub u64);

/// The owner of a lock: a process, a thread or the node itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    /// The owner's node.
    pub node: NodeId,
    /// The owner's id on that node.
    pub holder: u64,
}

/// Groups requests into one actor for deadlock detection: it waits for one at a time and releases nothing meanwhile. With 0, the
/// owner is the actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Transaction(pub u64);

impl Transaction {
    /// This transaction, or `owner` if it is 0.
    pub(crate) fn actor(self, owner: Owner) -> WaitForActor {
        if self == Transaction(0) { WaitForActor::Owner(owner) } else { WaitForActor::Transaction(self) }
    }
}

/// A vertex of the wait-for graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WaitForActor {
    /// A node that waits for a lock from the resource's master.
    Asker(NodeId, Key),
    /// A node whose cached lock has received a blocking callback.
    Holder(NodeId, Key),
    /// An owner without a transaction.
    Owner(Owner),
    /// A transaction, which may span nodes.
    Transaction(Transaction),
}

/// A request for a new lock.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// Chosen by the caller; echoed in the request's effects.
    pub tag: u64,
    /// The owner of the new lock.
    pub owner: Owner,
    /// The transaction, for deadlock detection.
    pub transaction: Transaction,
    /// The resource's lockspace. A child resource is in its parent's.
    pub lockspace: Lockspace,
    /// A granted lock of the same owner, on the parent resource.
    pub parent: Option<LockId>,
    /// The resource's name.
    pub name: Name,
    /// The requested mode.
    pub mode: Mode,
    /// The part of the resource to lock.
    pub scope: Scope,
    /// Options of the request.
    pub flags: Flags,
    /// When the request times out.
    pub deadline: Option<Time>,
}

/// A request to change the mode of a lock.
#[derive(Clone, Copy, Debug)]
pub struct Convert {
    /// Chosen by the caller; echoed in the conversion's effects.
    pub tag: u64,
    /// The caller, which must own the lock.
    pub owner: Owner,
    /// The lock to convert.
    pub lock: LockId,
    /// The new mode.
    pub mode: Mode,
    /// A narrower scope, allowed only if the granted mode covers the new one. `None` keeps the scope.
    pub scope: Option<Scope>,
    /// Options of the conversion.
    pub flags: Flags,
    /// The new value block, for conversions that write it (VALBLK).
    pub value: Option<[u8; VALUE_BYTES]>,
    /// When the conversion times out.
    pub deadline: Option<Time>,
}

/// A request to release a lock.
#[derive(Clone, Copy, Debug)]
pub struct Unlock {
    /// Chosen by the caller; echoed in the unlock's effect.
    pub tag: u64,
    /// The caller, which must own the lock.
    pub owner: Owner,
    /// The lock to release.
    pub lock: LockId,
    /// Options of the unlock.
    pub flags: Flags,
    /// The new value block, written from PW or EX with VALBLK.
    pub value: Option<[u8; VALUE_BYTES]>,
}

/// Reclaims a lock that a client held before the daemon restarted.
#[derive(Clone, Copy, Debug)]
pub struct Reclaim {
    /// The lock as a request, which is granted immediately or refused.
    pub request: Request,
    /// The value block, if the client read or wrote it under this grant, in CW or higher.
    pub value: Option<[u8; VALUE_BYTES]>,
    /// The fencing token of the last grant.
    pub token: u64,
}

/// Selects locks to purge, and gives the reason.
#[derive(Clone, Copy, Debug)]
pub enum PurgeCause {
    /// An owner's process exited.
    Holder(Owner),
    /// One lock of an owner is lost.
    Lock(Owner, LockId),
    /// A node is DOWN. Its guarded locks are retained until `until`, or until it is FENCED.
    Down {
        /// The failed node.
        node: NodeId,
        /// When the failed node's lease has certainly expired.
        until: Time,
    },
    /// A node is FENCED: all its locks are dropped.
    Fenced(NodeId),
    /// Drop all orphans of a node.
    Orphans(NodeId),
    /// Drop the orphans of one owner.
    OrphansOf(Owner),
}

/// An input to a lock table.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// Requests a new lock.
    Request(Request),
    /// Reclaims a lock held before a daemon restart.
    Declare(Reclaim),
    /// Ends the reclaim phase.
    Declared,
    /// Converts a lock to another mode.
    Convert(Convert),
    /// Releases a lock.
    Unlock(Unlock),
    /// Cancels the pending request or conversion of a lock.
    Cancel {
        /// Chosen by the caller; echoed in the cancel's effect.
        tag: u64,
        /// The caller, which must own the lock.
        owner: Owner,
        /// The waiting or converting lock.
        lock: LockId,
    },
    /// Purges the locks of a departed owner or node.
    Gone(PurgeCause),
    /// Refuses one wait if it is still pending. Sent by the deadlock detector.
    Victim {
        /// The waiting lock.
        lock: LockId,
        /// The wait's sequence number.
        wait: u64,
        /// The refusal to report.
        why: Refusal,
    },
    /// Grants a request queued with `Flags::AWAIT`, as the resource's master decided. The grant must be compatible with this
    /// table's granted locks.
    Allow {
        /// The waiting lock.
        lock: LockId,
        /// The granted mode.
        mode: Mode,
        /// The granted scope.
        scope: Scope,
        /// The fencing token; 0 takes the table's next one.
        token: u64,
        /// The resource's value block.
        value: ValueBlock,
    },
    /// Refuses a request queued with `Flags::AWAIT`.
    Deny {
        /// The waiting lock.
        lock: LockId,
        /// The refusal to report.
        why: Refusal,
    },
    /// Sets a resource's value block, as its new master recovered it. Ignored if the resource does not exist.
    Value {
        /// The resource's lockspace.
        lockspace: Lockspace,
        /// The name of a root resource.
        name: Name,
        /// The new value block.
        value: ValueBlock,
    },
    /// Sets the value block of a lock's resource.
    ValueOf {
        /// A lock on the resource.
        lock: LockId,
        /// The new value block.
        value: ValueBlock,
    },
    /// A new membership view: later fencing tokens carry this epoch.
    Epoch(Epoch),
    /// Later fencing tokens must exceed this one.
    Floor(u64),
    /// [`crate::Table::next_deadline`] has been reached.
    Tick,
    /// A tick while nothing may be granted: waits time out, but the queues are not served until the next `Tick`.
    Expire,
}

/// Flags that accompany a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct GrantStatus {
    /// Granted in the alternate mode (ALTPR, ALTCW).
    pub is_other_mode: bool,
    /// The lock was demoted to NL while it waited (CONVDEADLK).
    pub was_demoted: bool,
    /// The value block is not valid: a writer died or invalidated it.
    pub value_not_valid: bool,
}

/// A granted lock. No other owner has an incompatible mode on any part of `scope` until the owner unlocks, converts or exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The tag of the request or conversion.
    pub tag: u64,
    /// The granted lock.
    pub lock: LockId,
    /// The lock's owner.
    pub owner: Owner,
    /// The granted mode.
    pub mode: Mode,
    /// The granted scope.
    pub scope: Scope,
    /// The fencing token, larger than any that this table issued before.
    pub token: u64,
    /// Flags of the grant.
    pub status: GrantStatus,
    /// The value block and its serial number, if the request read it.
    pub value: Option<([u8; VALUE_BYTES], u64)>,
}

/// Why a lock operation was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// A NOQUEUE request cannot be granted immediately.
    #[error("the lock is held by another owner")]
    Again,
    /// The request's deadline passed.
    #[error("timed out waiting for the lock")]
    TimedOut,
    /// The request was cancelled.
    #[error("it was cancelled")]
    Cancelled,
    /// The request is a deadlock victim.
    #[error("deadlock detected")]
    Deadlock,
    /// No such lock, or it is not the caller's.
    #[error("the caller has no such lock")]
    NoLock,
    /// The lock is already waiting or converting.
    #[error("the lock is waiting or converting: cancel that first")]
    Busy,
    /// There is nothing to cancel.
    #[error("the lock has no pending request")]
    NotPending,
    /// The lock has child locks.
    #[error("the lock still has child locks: unlock them first")]
    HasChildren,
    /// No orphan of that name.
    #[error("there is no orphan to adopt")]
    NoOrphan,
    /// Flags, mode, scope or parent do not fit together.
    #[error("invalid request: {0}")]
    Invalid(&'static str),
    /// A limit is reached.
    #[error("the limit {0} is reached")]
    Limit(&'static str),
}

/// An output of a lock table, addressed to a lock owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The request or conversion is queued and completes later.
    Queued {
        /// The tag of the request or conversion.
        tag: u64,
        /// The waiting lock.
        lock: LockId,
        /// The lock's owner.
        owner: Owner,
    },
    /// The completion callback: granted.
    Granted(Grant),
    /// The completion callback: refused. A request leaves no lock, a conversion leaves it as it was.
    Refused {
        /// The tag of the refused operation.
        tag: u64,
        /// The lock, if one was created.
        lock: Option<LockId>,
        /// The caller.
        owner: Owner,
        /// The lock's granted mode, if any. NL if it was demoted in a conversion deadlock.
        mode: Option<Mode>,
        /// The reason.
        why: Refusal,
    },
    /// The unlock or cancel is done.
    Done {
        /// The tag of the unlock or cancel.
        tag: u64,
        /// The lock that it applied to.
        lock: LockId,
        /// The lock's owner.
        owner: Owner,
    },
    /// The blocking callback: this lock blocks another request.
    Blocking {
        /// The blocking lock.
        lock: LockId,
        /// The lock's owner.
        owner: Owner,
        /// The mode of the blocked request.
        mode: Mode,
        /// The scope of the blocked request.
        scope: Scope,
    },
    /// The lock was purged with its owner. Its pending request gets no other completion.
    Purged {
        /// The purged lock.
        lock: LockId,
        /// The former owner.
        owner: Owner,
        /// The tag of the pending request or conversion, if any.
        tag: Option<u64>,
    },
}

impl Effect {
    /// The tag of the operation that this effect completes.
    pub fn ended(&self) -> Option<u64> {
        match self {
            Effect::Granted(grant) => Some(grant.tag),
            Effect::Refused { tag, .. } | Effect::Done { tag, .. } => Some(*tag),
            Effect::Purged { tag, .. } => *tag,
            Effect::Queued { .. } | Effect::Blocking { .. } => None,
        }
    }

    /// The lock of the operation that this effect completes.
    pub(crate) fn completed_lock(&self) -> Option<LockId> {
        match self {
            Effect::Granted(grant) => Some(grant.lock),
            Effect::Refused { lock, .. } => *lock,
            Effect::Done { lock, .. } | Effect::Purged { lock, .. } => Some(*lock),
            Effect::Queued { .. } | Effect::Blocking { .. } => None,
        }
    }
}
