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
use super::wire::{Call, Completion, Convert, Declare, Lock, Notice, Told, What};
use crate::event::VALUE_BYTES;
use crate::flags::Flags;
use crate::mode::{Mode, ValueMove, value_move};
use std::collections::BTreeMap;

/// A value block, if the client knows its current contents.
type Known = Option<[u8; VALUE_BYTES]>;

#[derive(Clone, Debug)]
struct Held {
    /// The original request.
    lock: Lock,
    mode: Mode,
    value: Known,
    token: u64,
}

/// A call that has not completed.
#[derive(Clone, Debug)]
struct Under {
    what: What,
    /// 0 for a new lock that has no id yet.
    lkid: u32,
    is_accepted: bool,
}

/// The granted locks and unfinished calls of one connection.
#[derive(Debug, Default)]
pub struct Memory {
    held: BTreeMap<u32, Held>,
    under: BTreeMap<u64, Under>,
}

/// The calls and completions that restore a session after a reconnect.
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// Sent first, between `Resume` and `Resumed`.
    pub declares: Vec<Call>,
    /// Sent after `Resumed`.
    pub repeats: Vec<Call>,
    /// Completions to deliver locally: unlocks that count as done.
    pub done: Vec<Notice>,
}

fn known(bytes: &[u8]) -> Known {
    bytes.try_into().ok()
}

impl Memory {
    /// Records a call that is about to be sent.
    pub fn called(&mut self, tag: u64, what: &What) {
        let lkid = match what {
            What::Lock(_) => 0,
            What::Convert(convert) => convert.lkid,
            What::Unlock(unlock) => unlock.lkid,
            What::Cancel(lkid) | What::DeadlockCancel(lkid) => *lkid,
            _ => return,
        };
        self.under.insert(tag, Under { what: what.clone(), lkid, is_accepted: false });
    }

    /// Records that the server accepted a call for lock `lkid`.
    pub fn accepted(&mut self, tag: u64, lkid: u32) {
        if let Some(under) = self.under.get_mut(&tag) {
            (under.is_accepted, under.lkid) = (true, lkid);
        }
    }

    /// Forgets a call that the server refused in its reply.
    pub fn refused(&mut self, tag: u64) {
        self.under.remove(&tag);
    }

    /// Forgets all locks and calls if `what` dropped this connection's own locks, which sends no completions.
    pub fn forget_purged(&mut self, what: &What) {
        let is_own = match what {
            What::Purge(purge) => purge.pid == std::process::id(),
            _ => true,
        };
        if is_own {
            self.held.clear();
            self.under.clear();
        }
    }

    /// True if the call has not completed.
    pub fn has(&self, tag: u64) -> bool {
        self.under.contains_key(&tag)
    }

    /// Applies a notice from the server.
    pub fn told(&mut self, notice: &Notice) {
        let Some(Told::Completion(end)) = &notice.told else { return };
        let Some(under) = self.under.remove(&end.tag) else { return };
        let mode = end.mode.and_then(Mode::from_number);
        match (under.what, mode) {
            (What::Lock(lock), Some(mode)) if end.status == status::OK => {
                let value = read(end, mode);
                self.held.insert(end.lkid, Held { lock, mode, value, token: end.token });
            }
            (What::Convert(convert), Some(mode)) => self.converted(&convert, mode, end),
            (What::Unlock(_), _) if end.status == status::UNLOCKED => {
                self.held.remove(&end.lkid);
                self.under.retain(|_, under| under.lkid != end.lkid);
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
    fn is_unlock(&self, tag: u64) -> Option<u32> {
        let under = self.under.get(&tag)?;
        matches!(under.what, What::Unlock(_)).then_some(under.lkid)
    }

    /// Builds the calls to send to the restarted daemon.
    pub fn plan(&mut self) -> Plan {
        let mut plan = Plan::default();
        // A lock being unlocked is not reclaimed, whether or not the daemon carried out the unlock.
        let unlocks: Vec<(u64, u32)> =
            self.under.keys().filter_map(|tag| Some((*tag, self.is_unlock(*tag)?))).collect();
        for (tag, lkid) in unlocks {
            self.held.remove(&lkid);
            self.under.retain(|_, under| under.lkid != lkid);
            let end = Completion { tag, lkid, status: status::UNLOCKED, ..Completion::default() };
            plan.done.push(Notice { told: Some(Told::Completion(end)) });
        }
        for under in self.under.values() {
            let What::Convert(convert) = &under.what else { continue };
            let (Some(held), Some(wanted)) =
                (self.held.get_mut(&under.lkid), Mode::from_number(convert.mode))
            else {
                continue;
            };
            let left = held.mode.meet(wanted);
            // Carried out or not, the conversion's value is now current: no other owner can have written since.
            let wrote = written(held.mode, left, convert).filter(|_| left == wanted);
            held.value = wrote.unwrap_or(held.value).filter(|_| left >= Mode::CW);
            held.mode = left;
        }
        self.declare_held(&mut plan);
        for (tag, under) in self.under.iter().filter(|(_, under)| under.is_accepted) {
            let (tag, what) = (*tag, under.what.clone());
            match what {
                What::Lock(lock) => {
                    let waits = Declare { lkid: under.lkid, lock: Some(lock), ..Declare::default() };
                    plan.declares.push(Call { tag, what: Some(What::Declare(waits)) });
                }
                what => plan.repeats.push(Call { tag, what: Some(what) }),
            }
        }
        plan
    }

    /// Adds a reclaim for each granted lock, parents before children.
    fn declare_held(&self, plan: &mut Plan) {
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
                let declare = Declare { lkid, lock: Some(lock), granted: true, value, token: held.token };
                plan.declares.push(Call { tag: 0, what: Some(What::Declare(declare)) });
            }
            left = later;
        }
    }
}

/// The completion's value block, if it is valid and `mode` keeps other owners from changing it.
fn read(end: &Completion, mode: Mode) -> Known {
    known(&end.value).filter(|_| mode >= Mode::CW && end.flags & status::VALUE_NOT_VALID == 0)
}

/// The value that a conversion writes. `None`: no write. `Some(None)`: the value is invalidated or unknown.
fn written(from: Mode, to: Mode, convert: &Convert) -> Option<Known> {
    let flags = Flags(convert.flags);
    if value_move(Some(from), to) != ValueMove::Write {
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
