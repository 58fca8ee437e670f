//! Validation before any change: contradictory flags, lock ownership and limits.
//!
//! Invariant: nothing here changes the table.

use super::Table;
use super::names::ResourceName;
use crate::event::{Convert, LockId, Owner, Refusal, Request};
use crate::flags::Flags;
use crate::lock::LockState;
use crate::mode::{Mode, ValueTransfer, value_transfer};
use crate::slab::NONE;

/// Flags that are invalid on a new request.
const INVALID_IN_REQUESTS: Flags =
    Flags(Flags::QUECVT.0 | Flags::CONVDEADLK.0 | Flags::FORCEUNLOCK.0 | Flags::IVVALBLK.0);
/// Flags that are invalid on a conversion.
const INVALID_IN_CONVERSIONS: Flags = Flags(Flags::EXPEDITE.0 | Flags::ORPHAN.0 | Flags::FORCEUNLOCK.0);

fn check(holds: bool, why: &'static str) -> Result<(), Refusal> {
    if holds { Ok(()) } else { Err(Refusal::Invalid(why)) }
}

/// The checks common to requests and conversions.
fn check_flags(flags: Flags, mode: Mode, has_deadline: bool) -> Result<(), Refusal> {
    check(!flags.has(Flags::ALTPR | Flags::ALTCW), "ALTPR and ALTCW")?;
    check(!flags.has(Flags::TIMEOUT) || has_deadline, "TIMEOUT without a deadline")?;
    check(!flags.has(Flags::QUECVT | Flags::NOQUEUE), "QUECVT and NOQUEUE")?;
    check(!flags.has(Flags::CONVDEADLK | Flags::NOQUEUE), "CONVDEADLK and NOQUEUE")?;
    check(!flags.has(Flags::EXPEDITE) || mode == Mode::NL, "EXPEDITE is for NL")?;
    check(!flags.has(Flags::EXPEDITE | Flags::NOQUEUE), "EXPEDITE and NOQUEUE")
}

/// Validates the flags of a new request.
pub(crate) fn check_request(flags: Flags, mode: Mode, has_deadline: bool) -> Result<(), Refusal> {
    check_flags(flags, mode, has_deadline)?;
    check(!flags.has_any(INVALID_IN_REQUESTS), "a conversion or unlock flag on a new lock")
}

/// Validates the flags of a conversion from `granted` to `mode`.
pub(crate) fn check_conversion(
    flags: Flags,
    granted: Mode,
    mode: Mode,
    has_deadline: bool,
) -> Result<(), Refusal> {
    check_flags(flags, mode, has_deadline)?;
    check(!flags.has_any(INVALID_IN_CONVERSIONS), "a new-lock or unlock flag on a conversion")?;
    let asks_for_more = granted.may_queue(mode);
    check(!flags.has(Flags::QUECVT) || asks_for_more, "QUECVT without an up-conversion")
}

impl Table {
    /// Validates a request and returns its resource's name. `owner` is the owner's slot, if it has locks.
    pub(super) fn admit(&self, request: &Request, owner: Option<u32>) -> Result<ResourceName, Refusal> {
        check_request(request.flags, request.mode, request.deadline.is_some())?;
        check(request.scope.is_sound(), "an empty scope, or a desired range smaller than the required one")?;
        if self.locks.count() >= self.config.locks_max {
            return Err(Refusal::Limit("locks_max"));
        }
        if owner.is_some_and(|slot| self.owners[slot].locks.len() >= self.config.locks_per_owner) {
            return Err(Refusal::Limit("locks_per_owner"));
        }
        let (mut lockspace, mut parent) = (request.lockspace, NONE);
        if let Some(above) = request.parent {
            let above = self.own_lock(request.owner, above)?;
            check(self.locks[above].granted.is_some(), "the parent is not granted")?;
            parent = self.locks[above].resource;
            lockspace = self.resources[parent].lockspace;
            check(self.resources[parent].depth < super::DEPTH_MAX, "the tree would be deeper than 8")?;
        }
        Ok(ResourceName { lockspace, parent, name: request.name })
    }

    /// The lock's index, if `owner` owns it.
    pub(super) fn own_lock(&self, owner: Owner, id: LockId) -> Result<u32, Refusal> {
        let index = self.locks.find(id.0).ok_or(Refusal::NoLock)?;
        let lock = &self.locks[index];
        let is_own = lock.owner == owner && !lock.held_over && !lock.orphan;
        if is_own { Ok(index) } else { Err(Refusal::NoLock) }
    }

    /// Validates a conversion and returns its lock's index.
    pub(super) fn admit_convert(&self, convert: &Convert) -> Result<u32, Refusal> {
        let index = self.own_lock(convert.owner, convert.lock)?;
        let lock = &self.locks[index];
        let (LockState::Granted, Some(granted)) = (lock.state, lock.granted) else {
            return Err(Refusal::Busy);
        };
        let flags = convert.flags;
        check_conversion(flags, granted, convert.mode, convert.deadline.is_some())?;
        let queues = granted.may_queue(convert.mode);
        if let Some(scope) = convert.scope {
            check(scope.is_sound() && lock.scope.holds(scope), "a scope that is not within the lock's")?;
            check(scope == lock.scope || !queues, "a scope change in an up-conversion")?;
        }
        let writes = value_transfer(Some(granted), convert.mode) == ValueTransfer::Write;
        let lacks_value = writes && flags.has(Flags::VALBLK) && convert.value.is_none();
        check(!lacks_value || flags.has(Flags::IVVALBLK), "VALBLK without a value to write")?;
        Ok(index)
    }
}
