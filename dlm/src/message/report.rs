//! Lock state that is sent to a new master in recovery, remastering or a reclaim, and the results that it returns.
//!
//! Invariant: a node never reports a stronger mode than its master granted.

use crate::event::{LockId, Transaction};
use crate::key::Key;
use crate::mode::Mode;
use crate::policy::Scope;
use crate::resource::ValueBlock;
use base::{Epoch, NodeId};

/// A node's cached lock, as reported to a new master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockReport {
    /// The resource.
    pub key: Key,
    /// The granted mode.
    pub mode: Mode,
    /// The value block as the holder knows it.
    pub value: ValueBlock,
}

/// A scoped (bit-set or range) lock, as reported to a new master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScopedLockReport {
    /// The resource.
    pub key: Key,
    /// The lock's id in its node's local table.
    pub lock: LockId,
    /// The owner's id on that node.
    pub holder: u64,
    /// The transaction, for deadlock detection.
    pub transaction: Transaction,
    /// The granted mode. During a conversion the holder relies only on the strongest mode that both this and `wanted` cover.
    pub mode: Mode,
    /// The granted scope.
    pub scope: Scope,
    /// The mode of a pending conversion.
    pub wanted: Option<Mode>,
    /// The last value block that the reporting node saw.
    pub value: ValueBlock,
}

/// Tells a node the id of one of its scoped (bit-set or range) locks at the new master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScopedLockIdUpdate {
    /// The resource.
    pub key: Key,
    /// The lock's id in its node's local table.
    pub lock: LockId,
    /// The lock's id at the master.
    pub at_master: LockId,
    /// The granted mode. It is the mode of the pending conversion if the dead master must have granted that conversion.
    pub mode: Mode,
}

/// A resource tree that is moving to a new master, as its old master reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferReport {
    /// The root of the resource tree.
    pub key: Key,
    /// The new master.
    pub to: NodeId,
    /// The membership era in which the new master's incarnation ended, if it has.
    pub ended: Option<Epoch>,
}

/// A node's report to one directory partition owner at the start of a membership era.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RecoveryReport {
    /// Resource trees that the sender masters.
    pub masters: Vec<Key>,
    /// Resource trees that the sender transferred, without a confirmation yet.
    pub handed: Vec<TransferReport>,
    /// The sender's cached locks whose master died.
    pub orphans: Vec<LockReport>,
    /// Cached locks that the sender reclaims after a daemon restart. Their master may be alive.
    pub declared: Vec<LockReport>,
    /// The sender's scoped (bit-set or range) locks whose master died.
    pub scoped: Vec<ScopedLockReport>,
    /// The largest fencing token that the sender has issued or seen.
    pub floor: u64,
    /// More parts of this report follow.
    pub more: bool,
}

/// The master's result for one reclaimed lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReclaimResult {
    /// The resource.
    pub key: Key,
    /// The lock's id at the master; `None` if the lock is lost.
    pub lock: Option<LockId>,
    /// The value block as the master knows it now.
    pub value: ValueBlock,
}
