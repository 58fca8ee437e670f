//! Request flags. The values are libdlm's (`linux/dlmconstants.h`), so its callers' flags pass through unchanged.

use std::ops::BitOr;

/// A set of flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
pub struct Flags(pub u32);

impl Flags {
    /// The empty set.
    pub const NONE: Flags = Flags(0);
    /// Refuse with `Again` instead of waiting.
    pub const NOQUEUE: Flags = Flags(0x0001);
    /// Read or write the value block (see `mode::value_transfer`).
    pub const VALBLK: Flags = Flags(0x0008);
    /// Conversion: queue behind pending conversions even if it could be granted in place.
    pub const QUECVT: Flags = Flags(0x0010);
    /// Invalidate the value block instead of writing it.
    pub const IVVALBLK: Flags = Flags(0x0020);
    /// Conversion: on a conversion deadlock, demote the lock to NL and keep waiting instead of failing.
    pub const CONVDEADLK: Flags = Flags(0x0040);
    /// The lock outlives its owner as an orphan. On a conversion, this takes effect once it is granted.
    pub const PERSISTENT: Flags = Flags(0x0080);
    /// Deadlock detection ignores this wait, so it is never a victim.
    pub const NODLCKWT: Flags = Flags(0x0100);
    /// The holder releases on a blocking callback, so deadlock detection ignores waits for this lock.
    pub const NODLCKBLK: Flags = Flags(0x0200);
    /// New NL lock: grant immediately, ahead of any waiters.
    pub const EXPEDITE: Flags = Flags(0x0400);
    /// With NOQUEUE: send blocking callbacks even though the request does not wait.
    pub const NOQUEUEBAST: Flags = Flags(0x0800);
    /// Enter the queue at its head, ahead of all its waiters.
    pub const HEADQUE: Flags = Flags(0x1000);
    /// Grant as soon as no granted lock conflicts, ignoring queue order.
    pub const NOORDER: Flags = Flags(0x2000);
    /// Adopt the orphan of this name and mode.
    pub const ORPHAN: Flags = Flags(0x4000);
    /// Accept PR if the requested mode cannot be granted immediately.
    pub const ALTPR: Flags = Flags(0x8000);
    /// Accept CW if the requested mode cannot be granted immediately.
    pub const ALTCW: Flags = Flags(0x1_0000);
    /// Unlock even if the lock is waiting, is converting or has child locks.
    pub const FORCEUNLOCK: Flags = Flags(0x2_0000);
    /// The request has a deadline.
    pub const TIMEOUT: Flags = Flags(0x4_0000);
    /// SSI extension. The lock guards shared storage: if its node fails, it is regranted only once that node can no longer do
    /// I/O.
    pub const GUARD: Flags = Flags(0x100_0000);
    /// SSI extension for conversions. Other conversions may overtake this one while it waits; new requests may not.
    pub const YIELD: Flags = Flags(0x200_0000);
    /// SSI extension. The table only queues the request; [`crate::Event::Allow`] or [`crate::Event::Deny`] completes it.
    pub const AWAIT: Flags = Flags(0x400_0000);
    /// SSI extension for conversions. Clears PERSISTENT once the conversion is granted.
    pub const TRANSIENT: Flags = Flags(0x800_0000);

    /// The flags that a lock keeps after a conversion with the flags `conversion` is granted.
    pub(crate) const fn converted(self, conversion: Flags) -> Flags {
        let kept = if conversion.has(Flags::TRANSIENT) { self.without(Flags::PERSISTENT) } else { self };
        Flags(kept.0 | conversion.0 & Flags::PERSISTENT.0)
    }

    /// These flags with those of `other` cleared.
    pub const fn without(self, other: Flags) -> Flags {
        Flags(self.0 & !other.0)
    }

    /// True if all of `other` is set.
    pub const fn has(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// True if any of `other` is set.
    pub const fn has_any(self, other: Flags) -> bool {
        self.0 & other.0 != 0
    }
}

impl BitOr for Flags {
    type Output = Flags;
    fn bitor(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }
}
