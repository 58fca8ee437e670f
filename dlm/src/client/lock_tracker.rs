//! Tracks a client's granted locks and unfinished calls, to reclaim them after a daemon restart. Pure: calls, replies and notices
//! in.
//!
//! ```text
//!  call --> in flight --reply--> accepted --Completion--> (none)
//!              |                    | disconnect: requests, conversions and cancels are replayed; unlocks count as done
//!              | disconnect: the caller resends
//! ```
//!
//! Invariant: the client may rely on each reclaimed mode, whether or not the old daemon carried out the unfinished calls.

use super::status;
use super::wire::{Call, Completion, Convert, Lock, Notice, NoticeKind, Operation, Reclaim};
use crate::event::VALUE_BYTES;
use crate::flags::Flags;
use crate::mode::{Mode, ValueTransfer, value_transfer};
use std::collections::BTreeMap;

/// A value block, if the client knows its current contents.
type KnownValue = Option<[u8; VALUE_BYTES]>;

#[derive(Clone, Debug)]
struct GrantedLock {
    /// The original request.
    lock: Lock,
    mode: Mode,
    value: KnownValue,
    token: u64,
}

/// A call that has not completed.
#[derive(Clone, Debug)]
struct InFlightCall {
    operation: Operation,
    /// 0 for a new lock that has no id yet.
    lkid: u32,
    is_accepted: bool,
}

/// The granted locks and unfinished calls of one connection.
#[derive(Debug, Default)]
pub struct LockTracker {
    held: BTreeMap<u32, GrantedLock>,
    in_flight: BTreeMap<u64, InFlightCall>,
}

/// The calls and completions that restore a session after a reconnect.
#[derive(Debug, Default, PartialEq)]
pub struct ReclaimPlan {
    /// Sent first, between `Resume` and `Resumed`.
    pub reclaims: Vec<Call>,
    /// Sent after `Resumed`.
    pub retries: Vec<Call>,
    /// Completions to deliver locally: unlocks that count as done.
    pub done: Vec<Notice>,
}

fn known(bytes: &[u8]) -> KnownValue {
    bytes.try_into().ok()
}

impl LockTracker {
    /// Records a call that is about to be sent.
    pub fn on_call(&mut self, tag: u64, what: &Operation) {
        let lkid = match what {
            Operation::Lock(_) => 0,
            Operation::Convert(convert) => convert.lkid,
            Operation::Unlock(unlock) => unlock.lkid,
            Operation::Cancel(lkid) | Operation::DeadlockCancel(lkid) => *lkid,
            _ => return,
        };
        self.in_flight.insert(tag, InFlightCall { operation: what.clone(), lkid, is_accepted: false });
    }

    /// Records that the server accepted a call for lock `lkid`.
    pub fn accepted(&mut self, tag: u64, lkid: u32) {
        if let Some(in_flight) = self.in_flight.get_mut(&tag) {
            (in_flight.is_accepted, in_flight.lkid) = (true, lkid);
        }
    }

    /// Forgets a call that the server refused in its reply.
    pub fn refused(&mut self, tag: u64) {
        self.in_flight.remove(&tag);
    }

    /// Forgets all locks and calls if `what` dropped this connection's own locks, which sends no completions.
    pub fn forget_purged(&mut self, what: &Operation) {
        let is_own = match what {
            Operation::Purge(purge) => purge.pid == std::process::id(),
            _ => true,
        };
        if is_own {
            self.held.clear();
            self.in_flight.clear();
        }
    }

    /// True if the call has not completed.
    pub fn is_in_flight(&self, tag: u64) -> bool {
        self.in_flight.contains_key(&tag)
    }

    /// Applies a notice from the server.
    pub fn on_notice(&mut self, notice: &Notice) {
        let Some(NoticeKind::Completion(end)) = &notice.told else { return };
        let Some(in_flight) = self.in_flight.remove(&end.tag) else { return };
        let mode = end.mode.and_then(Mode::from_number);
        match (in_flight.operation, mode) {
            (Operation::Lock(lock), Some(mode)) if end.status == status::OK => {
                let value = read(end, mode);
                self.held.insert(end.lkid, GrantedLock { lock, mode, value, token: end.token });
            }
            (Operation::Convert(convert), Some(mode)) => self.converted(&convert, mode, end),
            (Operation::Unlock(_), _) if end.status == status::UNLOCKED => {
                self.held.remove(&end.lkid);
                self.in_flight.retain(|_, in_flight| in_flight.lkid != end.lkid);
            }
            _ => {}
        }
    }

    fn converted(&mut self, convert: &Convert, mode: Mode, end: &Completion) {
        let Some(held) = self.held.get_mut(&end.lkid) else { return };
        if end.status == status::OK {
            let wrote = written(held.mode, mode, convert);
            let before = held.value.filter(|_| held.mode >= Mode::CW);
            held.value = match end.value.is_empty() {
                _ if mode < Mode::CW => None,
                false => read(end, mode),
                true => wrote.unwrap_or(before),
            };
            held.token = end.token;
            held.lock.flags = Flags(held.lock.flags).converted(Flags(convert.flags)).0;
        }
        held.value = held.value.filter(|_| mode >= Mode::CW);
        held.mode = mode;
    }

    /// The target lock, if the call is an unfinished unlock.
    fn unlock_target(&self, tag: u64) -> Option<u32> {
        let in_flight = self.in_flight.get(&tag)?;
        matches!(in_flight.operation, Operation::Unlock(_)).then_some(in_flight.lkid)
    }

    /// Builds the calls to send to the restarted daemon.
    pub fn plan(&mut self) -> ReclaimPlan {
        let mut plan = ReclaimPlan::default();
        // A lock being unlocked is not reclaimed, whether or not the daemon carried out the unlock.
        let unlocks: Vec<(u64, u32)> =
            self.in_flight.keys().filter_map(|tag| Some((*tag, self.unlock_target(*tag)?))).collect();
        for (tag, lkid) in unlocks {
            self.held.remove(&lkid);
            self.in_flight.retain(|_, in_flight| in_flight.lkid != lkid);
            let end = Completion { tag, lkid, status: status::UNLOCKED, ..Completion::default() };
            plan.done.push(Notice { told: Some(NoticeKind::Completion(end)) });
        }
        for in_flight in self.in_flight.values() {
            let Operation::Convert(convert) = &in_flight.operation else { continue };
            let (Some(held), Some(wanted)) =
                (self.held.get_mut(&in_flight.lkid), Mode::from_number(convert.mode))
            else {
                continue;
            };
            let left = held.mode.meet(wanted);
            // The value that a down-conversion writes is current whether or not the old daemon carried it out: no other owner can have written since.
            let wrote = written(held.mode, left, convert).filter(|_| left == wanted);
            held.value = wrote.unwrap_or(held.value).filter(|_| left >= Mode::CW);
            held.mode = left;
        }
        self.reclaim_granted(&mut plan);
        for (tag, in_flight) in self.in_flight.iter().filter(|(_, in_flight)| in_flight.is_accepted) {
            let (tag, what) = (*tag, in_flight.operation.clone());
            match what {
                Operation::Lock(lock) => {
                    let waits = Reclaim { lkid: in_flight.lkid, lock: Some(lock), ..Reclaim::default() };
                    plan.reclaims.push(Call { tag, what: Some(Operation::Declare(waits)) });
                }
                what => plan.retries.push(Call { tag, what: Some(what) }),
            }
        }
        plan
    }

    /// Adds a reclaim for each granted lock, parents before children.
    fn reclaim_granted(&self, plan: &mut ReclaimPlan) {
        let mut left: Vec<u32> = self.held.keys().copied().collect();
        while !left.is_empty() {
            let (later, now): (Vec<u32>, Vec<u32>) =
                left.iter().partition(|lkid| left.contains(&self.held[lkid].lock.parent));
            if now.is_empty() {
                return;
            }
            for lkid in now {
                let held = &self.held[&lkid];
                let lock = Lock { mode: held.mode as u32, ..held.lock.clone() };
                let value = held.value.map(|value| value.to_vec()).unwrap_or_default();
                let declare = Reclaim { lkid, lock: Some(lock), granted: true, value, token: held.token };
                plan.reclaims.push(Call { tag: 0, what: Some(Operation::Declare(declare)) });
            }
            left = later;
        }
    }
}

/// The completion's value block, if it is valid and `mode` keeps other owners from changing it.
fn read(end: &Completion, mode: Mode) -> KnownValue {
    known(&end.value).filter(|_| mode >= Mode::CW && end.flags & status::VALUE_NOT_VALID == 0)
}

/// The value that a conversion writes. `None`: no write. `Some(None)`: the value is invalidated or unknown.
fn written(from: Mode, to: Mode, convert: &Convert) -> Option<KnownValue> {
    let flags = Flags(convert.flags);
    if value_transfer(Some(from), to) != ValueTransfer::Write {
        return None;
    }
    match (flags.has(Flags::IVVALBLK), flags.has(Flags::VALBLK)) {
        (true, _) => Some(None),
        (false, true) => Some(known(&convert.value)),
        (false, false) => None,
    }
}

#[cfg(test)]
mod tests;
