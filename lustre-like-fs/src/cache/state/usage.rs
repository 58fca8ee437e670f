//! Admitting reads and writes under a lock.
//!
//! An invalidation of pages waits for the requests that keep one of them locked, and for the write-back of the dirty ones,
//! which a truncation holds up. So such a request must never wait for the end of the revocation, here or at the server.

use super::CacheState;
use crate::cache::attempts::WritePermission;
use crate::cache::turn::Turn;
use crate::model::{FileEvent, FileState, record};
use crate::rpc::{Acquire, IoAccessMode, MetadataCall, StridedRange};
use std::ops::Range;
use std::time::Duration;

/// A request is admitted under a lock that is being revoked once the page invalidation has written nothing back for this
/// long. The period doubles with each extra invalidation pass that such requests cause, until it outlasts the stalls of a
/// busy machine. Each stall would otherwise admit a page fault, and so cause another pass.
const GRACE: Duration = Duration::from_millis(1);
const GRACE_DOUBLINGS_MAX: u32 = 10;
/// Unrelated write-back also restarts the grace period, so a request waits for at most this many periods.
const GRACES_MAX: u32 = 500;

/// A request that needs a file's lock.
#[derive(Clone, Default)]
pub struct LockDemand {
    pub ino: u64,
    pub access: IoAccessMode,
    /// The request writes pages back, which a revocation waits for.
    pub is_urgent: bool,
    pub since: Duration,
    /// Of a write for which a range lock will do.
    pub bytes: Option<Range<u64>>,
    /// The range lock to ask for, even if the client has CW on the whole file.
    pub ahead: Option<StridedRange>,
    /// Ask for EX even if the client has CW, or for PR if it has CR. See [`Acquire::prefers_caching`].
    pub prefers_caching: bool,
    /// A read through a handle that is open for writing.
    pub may_take_turn: bool,
}

impl LockDemand {
    /// For this long a fill that invalidations can pass is not suspected of holding a revocation up.
    pub const FILL_PATIENCE: Duration = Duration::from_millis(50);

    pub fn new(since: Duration, ino: u64, access: IoAccessMode) -> LockDemand {
        LockDemand { ino, access, since, ..LockDemand::default() }
    }

    pub fn call(&self) -> MetadataCall {
        MetadataCall::Acquire(Acquire {
            ino: self.ino,
            access: self.access.into(),
            range: self.ahead,
            prefers_caching: self.prefers_caching,
        })
    }
}

#[derive(Debug, PartialEq)]
pub enum LockAdmission {
    /// The lock can be used at once: call [`CacheState::admit`].
    Now,
    /// Ask again after a change, and after this time at the latest.
    Wait(Duration),
    /// Get the lock from the server, and keep checking meanwhile: another request may bring the lock, and it may be revoked
    /// first.
    Acquire,
}

impl CacheState {
    /// Whether the lock on `ino` allows this access without the server.
    fn allows(&self, need @ &LockDemand { ino, .. }: &LockDemand) -> bool {
        let Some(entry) = self.records.entries.get(&ino) else { return false };
        let is_locked = |bytes| entry.ranges.iter().rev().any(|range| range.contains(bytes));
        let event = match need.access {
            IoAccessMode::Read if need.prefers_caching => FileEvent::Fill,
            IoAccessMode::Read => FileEvent::Read,
            IoAccessMode::Write if need.bytes.as_ref().is_some_and(is_locked) => FileEvent::RangeWrite,
            IoAccessMode::Write if need.ahead.is_none() && !need.prefers_caching => FileEvent::Write,
            IoAccessMode::Write | IoAccessMode::Exclusive => FileEvent::Own,
            // The kernel has pages under CR or CW only if some writer of the file takes no cache locks.
            IoAccessMode::Pages if entry.invalidations.0 > 0 => FileEvent::Read,
            IoAccessMode::Pages => FileEvent::Fill,
        };
        // A request for the inline data could wait for the revocation of this very lock.
        let has_data = || {
            entry.summary().is_some_and(|inode| !inode.has_inline_data)
                || entry.get(&record::inline_key(ino)).is_some()
        };
        entry.state().allows(event) && (!entry.caches() || has_data())
    }

    pub fn file_state(&self, ino: u64) -> FileState {
        self.records.entries.get(&ino).map_or(FileState::Unlocked, |entry| entry.state())
    }

    pub fn excludes_other_writer(&self, ino: u64) -> bool {
        self.records.entries.get(&ino).is_some_and(|entry| entry.excludes_other_writer(ino, self.node.0))
    }

    pub fn write_permission(&self, need: &LockDemand) -> WritePermission {
        match self.file_state(need.ino) {
            _ if !self.allows(need) || self.records.entries[&need.ino].is_being_revoked => {
                WritePermission::None
            }
            FileState::Writing => WritePermission::Through,
            _ => WritePermission::Buffered,
        }
    }

    pub fn admission(&self, now: Duration, need: &LockDemand) -> LockAdmission {
        let &LockDemand { ino, access, is_urgent, since, .. } = need;
        let Some(entry) = self.records.entries.get(&ino) else { return LockAdmission::Acquire };
        let (is_allowed, (running, passes)) = (self.allows(need), entry.invalidations);
        let grace = GRACE * (1 << passes.min(GRACE_DOUBLINGS_MAX));
        let due = entry.written_back_at.clamp(since, since + GRACES_MAX * grace) + grace;
        // Admit further page faults during the hold time, because one machine instruction may touch several pages.
        let is_in_turn = access == IoAccessMode::Pages && now < entry.turn.pages_until;
        let changes = matches!(access, IoAccessMode::Write | IoAccessMode::Exclusive);
        match (is_allowed, entry.is_being_revoked) {
            (true, _) if is_urgent => LockAdmission::Now,
            _ if entry.is_reserved || (changes && self.has_pending_time(ino)) => {
                LockAdmission::Wait(Duration::MAX)
            }
            (true, false) => LockAdmission::Now,
            (false, false) => LockAdmission::Acquire,
            (true, true) if is_in_turn || (running > 0 && now >= due) => LockAdmission::Now,
            (true, true) if running > 0 => LockAdmission::Wait(due - now),
            (_, true) => LockAdmission::Wait(Duration::MAX),
        }
    }

    /// [`CacheState::begin_use`] for a request that is admitted.
    pub fn admit(&mut self, now: Duration, need: &LockDemand) -> FileState {
        let Some(entry) = self.records.entries.get_mut(&need.ino) else { return FileState::Unlocked };
        if need.is_urgent {
            entry.written_back_at = now;
        }
        let may_take_turn = need.may_take_turn || (need.access == IoAccessMode::Pages && entry.has_writers());
        if (need.prefers_caching && entry.is_exclusive())
            || (may_take_turn && self.read_turns.entry(need.ino).or_default().begins_turn(entry.generation))
        {
            entry.turn.begin(now, Turn::FILE);
        }
        self.begin_use(now, need.ino)
    }

    /// How long a revocation has to wait at least before it begins; `None` if it need not.
    pub fn rest_of_turn(&self, now: Duration, ino: u64) -> Option<Duration> {
        self.records.entries.get(&ino).and_then(|entry| entry.turn.rest(now, entry.last_used))
    }

    pub fn change_turn(&mut self, ino: u64, change: impl FnOnce(&mut Turn)) {
        self.records.entries.entry(ino).and_modify(|entry| change(&mut entry.turn));
    }

    /// Keeps the lock on `ino`, which is held, until [`CacheState::end_use`].
    pub fn begin_use(&mut self, now: Duration, ino: u64) -> FileState {
        self.records.entries.get_mut(&ino).map_or(FileState::Unlocked, |entry| {
            (entry.users, entry.last_used, entry.turn.io_ended) = (entry.users + 1, now, None);
            entry.state()
        })
    }

    /// Ends a use of the lock. True if a revocation or a reservation was waiting for that.
    pub fn end_use(&mut self, ino: u64) -> bool {
        self.records.entries.get_mut(&ino).is_some_and(|entry| {
            entry.users = entry.users.saturating_sub(1);
            entry.is_being_revoked || entry.is_reserved
        })
    }

    pub fn set_reserved(&mut self, ino: u64, is_reserved: bool) {
        self.records.entries.entry(ino).and_modify(|entry| entry.is_reserved = is_reserved);
    }

    pub fn is_reserved(&self, ino: u64) -> bool {
        self.records.entries.get(&ino).is_some_and(|entry| entry.is_reserved)
    }

    pub fn users(&self, ino: u64) -> u32 {
        self.records.entries.get(&ino).map_or(0, |entry| entry.users)
    }
}
