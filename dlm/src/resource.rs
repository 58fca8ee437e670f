//! A resource: a name, three queues, a value block.
//!
//! Invariant: `granted_count` counts the granted modes of granted and converting locks, `wanted_count` the wanted ones of converting and waiting
//! locks; the interval trees (EXTENT only) hold exactly these locks.

use crate::event::{Lockspace, VALUE_BYTES};
use crate::extents::Extents;
use crate::key::PathDigest;
use crate::lock::LockState;
use crate::mode::{Mode, ModeSet};
use crate::name::Name;
use crate::policy::ScopeKind;
use crate::queue::{LockList, QUEUE};
use base::Time;

/// The value block of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueBlock {
    /// The contents.
    pub bytes: [u8; VALUE_BYTES],
    /// Counts the writes, so a larger serial is newer.
    pub serial: u64,
    /// False after a writer died, until the next write.
    pub is_valid: bool,
}

impl ValueBlock {
    /// The value block of a resource that was never written.
    pub const NEW: ValueBlock = ValueBlock { bytes: [0; VALUE_BYTES], serial: 0, is_valid: true };
}

/// The number of locks in each mode.
#[derive(Clone, Copy, Debug, Default)]
pub struct ModeCounts {
    counts: [u32; 6],
    modes: ModeSet,
}

impl ModeCounts {
    pub fn add(&mut self, mode: Mode) {
        self.counts[mode as usize] += 1;
        self.modes.insert(mode);
    }

    /// Decrements the count of `mode`.
    pub fn take(&mut self, mode: Mode) {
        self.counts[mode as usize] -= 1;
        if self.counts[mode as usize] == 0 {
            self.modes.remove(mode);
        }
    }

    /// The modes with a nonzero count.
    pub fn modes(&self) -> ModeSet {
        self.modes
    }

    /// The modes that remain after excluding one lock in `mode`.
    pub fn modes_besides(&self, mode: Option<Mode>) -> ModeSet {
        let mut modes = self.modes;
        if let Some(mode) = mode.filter(|mode| self.counts[*mode as usize] == 1) {
            modes.remove(mode);
        }
        modes
    }
}

/// A lockable resource in a table.
#[derive(Clone, Debug)]
pub struct Resource {
    pub lockspace: Lockspace,
    pub name: Name,
    pub hash: u64,
    /// The parent resource, or `NONE`.
    pub parent: u32,
    pub children: u32,
    pub depth: u8,
    /// The digest of the path below the root.
    pub branch: PathDigest,
    pub policy: ScopeKind,
    pub granted: LockList<QUEUE>,
    pub converting: LockList<QUEUE>,
    pub waiting: LockList<QUEUE>,
    pub granted_count: ModeCounts,
    pub wanted_count: ModeCounts,
    /// The number of pending locks that ignore queue order (NOORDER).
    pub noorder_count: u32,
    /// The number of pending locks that accept an alternate mode (ALTPR, ALTCW).
    pub alt_mode_count: u32,
    pub value: ValueBlock,
    /// Keeps an empty resource until this time, so that the next requester learns that the value block is invalid.
    pub invalid_until: Option<Time>,
    pub extents: Option<Box<Extents>>,
}

impl Resource {
    /// The queue of the locks in `state`.
    pub fn queue(&mut self, state: LockState) -> &mut LockList<QUEUE> {
        match state {
            LockState::Granted => &mut self.granted,
            LockState::Converting => &mut self.converting,
            LockState::Waiting => &mut self.waiting,
        }
    }

    /// True if any lock is waiting or converting.
    pub fn has_pending(&self) -> bool {
        !(self.waiting.is_empty() && self.converting.is_empty())
    }

    /// True if all three queues are empty.
    pub fn has_no_lock(&self) -> bool {
        self.granted.is_empty() && !self.has_pending()
    }
}
