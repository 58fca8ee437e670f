//! Messages between the lock managers of two nodes.
//!
//! In field names, `life` is an incarnation and `tokens` are a node's cached locks.
//!
//! Invariant: messages between two live incarnations arrive once and in order. Each carries the era in which it was sent
//! ([`Envelope`]).

mod report;

pub use report::{
    LockReport, ReclaimResult, RecoveryReport, ScopedLockIdUpdate, ScopedLockReport, TransferReport,
};

use crate::event::{LockId, Refusal, Transaction, VALUE_BYTES};
use crate::flags::Flags;
pub use crate::key::Key;
use crate::mode::Mode;
use crate::policy::Scope;
use crate::resource::ValueBlock;
use crate::table::Edge;
use base::{Epoch, Incarnation, NodeId};

/// A message with its sender and membership era.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    /// The sender.
    pub from: NodeId,
    /// The sender's incarnation.
    pub life: Incarnation,
    /// The sender's era: the epoch of the last view in which an incarnation began or ended.
    pub era: Epoch,
    /// The payload.
    pub message: Message,
}

/// A node requests a lock from the master, or an up-conversion of its cached lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRequest {
    /// The request id, never reused by the requester's incarnation.
    pub tag: u64,
    /// The resource.
    pub key: Key,
    /// The requested mode.
    pub mode: Mode,
    /// The master's id of the requester's cached lock, if any. If the master knows a different lock of this node, a `Drop` is
    /// still in flight: a request routed through the directory can overtake it.
    pub holds: Option<LockId>,
    /// A trylock: refuse it if a conflicting lock is really in use or another request is queued ahead.
    pub tries: bool,
    /// The value block will be read in NL or CR, beside a possible writer, so the master must fetch a value no older than this
    /// request.
    pub reads: bool,
    /// Set for one owner's scoped (bit-set or range) lock, which is not cached. `holds` is then that lock's id at the master.
    pub scoped: Option<ScopedRequest>,
}

/// The extra fields of a request for a scoped lock (IBITS or EXTENT).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScopedRequest {
    /// The lock's id in the requester's local table.
    pub lock: LockId,
    /// The owner's id on the requesting node.
    pub holder: u64,
    /// The transaction, for deadlock detection.
    pub transaction: Transaction,
    /// The flags of the request or conversion.
    pub flags: Flags,
    /// The requested scope.
    pub scope: Scope,
}

/// A node releases or down-converts a lock at its master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRelease {
    /// The resource.
    pub key: Key,
    /// The lock's id at the master.
    pub lock: LockId,
    /// The mode that the node keeps; `None` releases the lock.
    pub mode: Option<Mode>,
    /// The scope that the node keeps, for a scoped (bit-set or range) lock.
    pub scope: Option<Scope>,
    /// The value block, if it was changed, and whether it is valid.
    pub value: Option<([u8; VALUE_BYTES], bool)>,
    /// The largest fencing token that the sender has issued.
    pub floor: u64,
}

/// A message of the deadlock detector. Valid only in the membership era in which it was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadlockMessage {
    /// To the detector: a local wait has lasted long enough to start a search.
    Wanted,
    /// Detector to all nodes: report your wait-for edges.
    Gather {
        /// The search round.
        round: u64,
    },
    /// The reply to `Gather`.
    Waits {
        /// The round of the `Gather`.
        round: u64,
        /// The sender's wait-for edges.
        edges: Vec<Edge>,
    },
    /// Detector to a reporting node: check whether these edges still exist.
    Confirm {
        /// The search round.
        round: u64,
        /// Edges that the receiver reported.
        edges: Vec<Edge>,
    },
    /// The reply to `Confirm`.
    StillWaits {
        /// The round of the `Confirm`.
        round: u64,
        /// The edges that still exist.
        edges: Vec<Edge>,
    },
    /// Detector to the victim's node: refuse this wait if it is still pending.
    Victim {
        /// The waiting lock.
        lock: LockId,
        /// The wait's sequence number.
        wait: u64,
    },
}

/// A message between lock managers.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// To the directory: forward this request to the master, or make the sender the master.
    Lookup(LockRequest),
    /// Requester to master: a lock request.
    Ask(LockRequest),
    /// Directory to master: a request from another node.
    Forward {
        /// The requester.
        from: NodeId,
        /// The requester's incarnation.
        life: Incarnation,
        /// The request.
        ask: LockRequest,
    },
    /// Directory to requester: you are now the master.
    Yours {
        /// The requested resource.
        key: Key,
        /// A lower bound that the new master's fencing tokens must exceed.
        floor: u64,
    },
    /// Master to requester: the request is queued.
    Queued {
        /// The request id.
        tag: u64,
        /// The resource.
        key: Key,
    },
    /// Master to requester: the request is granted.
    Granted {
        /// The request id.
        tag: u64,
        /// The resource.
        key: Key,
        /// The lock's id at the master.
        lock: LockId,
        /// The granted mode.
        mode: Mode,
        /// The granted scope.
        scope: Scope,
        /// A fencing token larger than any before.
        token: u64,
        /// The value block.
        value: ValueBlock,
    },
    /// Master to requester: the request is refused.
    Denied {
        /// The request id.
        tag: u64,
        /// The resource.
        key: Key,
        /// The reason.
        why: Refusal,
    },
    /// Requester to master: cancel a request. The request still gets a reply.
    Cancel {
        /// The request id.
        tag: u64,
        /// The resource.
        key: Key,
    },
    /// Master to holder: a blocking callback.
    Callback {
        /// The resource.
        key: Key,
        /// The blocking lock's id at the master.
        lock: LockId,
        /// The mode of the blocked request. For a cached lock, NL withdraws the callback.
        mode: Mode,
        /// The requested scope.
        scope: Scope,
        /// The request is a trylock: reply `InUse` if the lock cannot be released now.
        tries: bool,
    },
    /// Holder to master: the lock is in use and cannot be released for a trylock.
    InUse {
        /// The resource.
        key: Key,
        /// The trylock's mode.
        mode: Mode,
    },
    /// Master to a PW or EX holder: send the current value block.
    Fetch {
        /// The resource.
        key: Key,
        /// The holder's lock id at the master.
        lock: LockId,
        /// The fetch id, chosen by the master.
        number: u64,
    },
    /// The reply to `Fetch`.
    Fetched {
        /// The resource.
        key: Key,
        /// The fetch id.
        number: u64,
        /// The value block, if it was changed since the master saw it, and whether it is valid.
        value: Option<([u8; VALUE_BYTES], bool)>,
    },
    /// Holder to master: a release or down-conversion.
    Drop(LockRelease),
    /// To a node: drop the orphans of one of its owners, or all its orphans.
    Purge {
        /// The owner's id; `None` for all owners.
        holder: Option<u64>,
    },
    /// To the requester: the sender is not the master.
    NotMaster {
        /// The request id.
        tag: u64,
        /// The resource.
        key: Key,
    },
    /// Master to directory: remove the entry of an empty resource tree.
    Release {
        /// The root of the resource tree.
        key: Key,
        /// The largest fencing token issued.
        floor: u64,
    },
    /// The directory's reply to `Release`.
    Released {
        /// The root of the resource tree.
        key: Key,
    },
    /// A step of deadlock detection.
    Search(DeadlockMessage),
    /// Master to holders: the resource tree is moving to another master. Send nothing more about it until `Moved` names that
    /// master.
    Moving {
        /// The root of the resource tree.
        key: Key,
        /// The intended new master.
        to: NodeId,
        /// The move id, chosen by the master.
        number: u64,
    },
    /// Holder to master: acknowledges `Moving`. With move id 0, the old master acknowledges `Taken`.
    Noted {
        /// The root of the resource tree.
        key: Key,
        /// The move id.
        number: u64,
    },
    /// Old master to new master: the granted locks of the resource tree.
    Tree {
        /// The root of the resource tree.
        key: Key,
        /// Each node's cached locks.
        tokens: Vec<(NodeId, LockReport)>,
        /// Each node's scoped (bit-set or range) locks.
        scoped: Vec<(NodeId, ScopedLockReport)>,
        /// The nodes that must receive `Moved`.
        nodes: Vec<NodeId>,
        /// The largest fencing token issued.
        floor: u64,
        /// More parts follow.
        more: bool,
    },
    /// New master to directory: the sender now masters the resource tree.
    Took {
        /// The root of the resource tree.
        key: Key,
    },
    /// The directory's reply to `Took`.
    Confirmed {
        /// The root of the resource tree.
        key: Key,
    },
    /// New master to old master: the directory is updated, so forget the resource tree.
    Taken {
        /// The root of the resource tree.
        key: Key,
    },
    /// New master to holders, or old master after an aborted move: the ids of your locks at the sender.
    Moved {
        /// The root of the resource tree.
        key: Key,
        /// The receiver's cached locks.
        tokens: Vec<(Key, LockId)>,
        /// The receiver's scoped (bit-set or range) locks.
        scoped: Vec<ScopedLockIdUpdate>,
        /// More parts follow.
        more: bool,
    },
    /// To every directory partition owner at the start of a membership era: the sender's recovery report.
    Report(RecoveryReport),
    /// Directory partition owner to master: a restarted daemon reclaims these locks for its clients.
    Declared {
        /// The restarted node.
        node: NodeId,
        /// The daemon's new incarnation.
        life: Incarnation,
        /// The reclaimed cached locks.
        tokens: Vec<LockReport>,
    },
    /// Master to a restarted daemon: the result of each reclaim.
    Restored(Vec<ReclaimResult>),
    /// Restarted daemon to all nodes: reclaiming is over, so purge the remaining locks of its previous incarnation.
    Settled,
    /// Directory partition owner to all nodes: its partitions are recovered, and these are the new ids of the receiver's locks.
    Recovered {
        /// The receiver's cached locks that the sender now masters.
        trees: Vec<(Key, LockId)>,
        /// The receiver's scoped (bit-set or range) locks that the sender now masters.
        scoped: Vec<ScopedLockIdUpdate>,
        /// This is the last part for this membership era.
        done: bool,
    },
}
