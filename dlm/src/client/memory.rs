//! What a program must say to a lock manager that has begun anew: what it holds, what it waits for, what was under way. Pure: calls, replies and notices in.
//!
//! ```text
//!  called --> under way --replied--> accepted --Completion--> (none)
//!                |  the connection ends before the reply: called again       | the connection ends: told again (waits, conversions, cancels), or done (unlocks)
//! ```
//!
//! Invariant: what is declared is what the program may rely on, whatever has become of what was under way.

use super::status;
use super::wire::{Call, Completion, Convert, Declare, Lock, Notice, Told, What};
use crate::event::VALUE_BYTES;
use crate::flags::Flags;
use crate::mode::{Mode, ValueMove, value_move};
use std::collections::BTreeMap;

/// A value block that is known.
type Known = Option<[u8; VALUE_BYTES]>;

/// A lock that is granted.
#[derive(Clone, Debug)]
struct Held {
    /// How it was asked for.
    lock: Lock,
    mode: Mode,
    value: Known,
    token: u64,
}

/// A call that has not come to its end.
#[derive(Clone, Debug)]
struct Under {
    what: What,
    /// Its lock; 0: a new one that has no number yet.
    lkid: u32,
    is_accepted: bool,
}

/// All of one connection.
#[derive(Debug, Default)]
pub struct Memory {
    held: BTreeMap<u32, Held>,
    under: BTreeMap<u64, Under>,
}

/// What follows from the end of a connection.
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// To be said before anything else.
    pub declares: Vec<Call>,
    /// To be said then.
    pub repeats: Vec<Call>,
    /// What the program is told: it is done.
    pub done: Vec<Notice>,
}

fn known(bytes: &[u8]) -> Known {
    bytes.try_into().ok()
}

impl Memory {
    /// A call is made.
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

    /// It was accepted, as being about this lock.
    pub fn accepted(&mut self, tag: u64, lkid: u32) {
        if let Some(under) = self.under.get_mut(&tag) {
            (under.is_accepted, under.lkid) = (true, lkid);
        }
    }

    /// It was refused at once.
    pub fn refused(&mut self, tag: u64) {
        self.under.remove(&tag);
    }

    /// Everything that the connection has is gone without a word, if that is what was asked for.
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

    /// True if the call has not come to its end.
    pub fn has(&self, tag: u64) -> bool {
        self.under.contains_key(&tag)
    }

    /// The program is told something.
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

    /// The lock of an unlock that has not come to its end.
    fn is_unlock(&self, tag: u64) -> Option<u32> {
        let under = self.under.get(&tag)?;
        matches!(under.what, What::Unlock(_)).then_some(under.lkid)
    }

    /// What is to be said to the next lock manager.
    pub fn plan(&mut self) -> Plan {
        let mut plan = Plan::default();
        // What is being unlocked is nobody's any more, whether that was carried out or not.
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
            // Whether it was carried out or not: what it writes is the value from now on, as nobody else can have written since.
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

    /// Parents before those below them.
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

/// The value that comes with a completion, if it is valid and stays so under this mode.
fn read(end: &Completion, mode: Mode) -> Known {
    known(&end.value).filter(|_| mode >= Mode::CW && end.flags & status::VALUE_NOT_VALID == 0)
}

/// What a conversion writes, if it writes: nothing that is known, if it says that the value is not valid.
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
