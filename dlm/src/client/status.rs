//! Status codes and completion flags. They are libdlm's: Linux errno values and three codes of its own.

use crate::event::Refusal;

#[doc(hidden)]
pub use crate::compat::client_status::*;

/// Granted; also: a cancellation that was carried out.
pub const OK: u32 = 0;
/// Not permitted (EPERM).
pub const NOT_PERMITTED: u32 = 1;
/// No such lock, lockspace or orphan (ENOENT).
pub const NOT_FOUND: u32 = 2;
/// A NOQUEUE request cannot be granted immediately (EAGAIN).
pub const AGAIN: u32 = 11;
/// A limit is reached (ENOMEM).
pub const LIMIT_REACHED: u32 = 12;
/// The lockspace's permission bits deny access (EACCES).
pub const NO_ACCESS: u32 = 13;
/// The lock is waiting or converting, or the lockspace has locks (EBUSY).
pub const BUSY: u32 = 16;
/// The lockspace already exists (EEXIST).
pub const EXISTS: u32 = 17;
/// The lockspace was removed (ENODEV).
pub const LOCKSPACE_REMOVED: u32 = 19;
/// Invalid or contradictory arguments (EINVAL).
pub const INVALID: u32 = 22;
/// The daemon's disk is full, so the client could not reclaim its locks after a restart (ENOSPC).
pub const NOT_PERSISTED: u32 = 28;
/// The request was chosen as a deadlock victim (EDEADLK).
pub const DEADLOCK: u32 = 35;
/// The node has no quorum, and may grant nothing (ENOLCK).
pub const NO_QUORUM: u32 = 37;
/// The lock has child locks (ENOTEMPTY).
pub const HAS_CHILDREN: u32 = 39;
/// The connection to the lock manager is gone, and the locks with it (ENOTCONN).
pub const DISCONNECTED: u32 = 107;
/// The request timed out (ETIMEDOUT).
pub const TIMED_OUT: u32 = 110;
/// The lock is being unlocked already (EINPROGRESS).
pub const UNLOCKING: u32 = 115;
/// The request was cancelled (libdlm's ECANCEL).
pub const CANCELLED: u32 = 0x1_0001;
/// The unlock completed (libdlm's EUNLOCK).
pub const UNLOCKED: u32 = 0x1_0002;
/// The request is in progress (libdlm's EINPROG).
pub const IN_PROGRESS: u32 = 0x1_0003;

/// Completion flag: the lock was demoted to NL while it waited.
pub const DEMOTED: u32 = 0x01;
/// Completion flag: the value block is not valid.
pub const VALUE_NOT_VALID: u32 = 0x02;
/// Completion flag: granted in the alternate mode (ALTPR, ALTCW).
pub const OTHER_MODE: u32 = 0x04;

/// The status code of a refusal.
pub fn from_refusal(why: Refusal) -> u32 {
    match why {
        Refusal::Again => AGAIN,
        Refusal::TimedOut => TIMED_OUT,
        Refusal::Cancelled => CANCELLED,
        Refusal::Deadlock => DEADLOCK,
        Refusal::NoLock | Refusal::NoOrphan => NOT_FOUND,
        Refusal::Busy | Refusal::NotPending => BUSY,
        Refusal::HasChildren => HAS_CHILDREN,
        Refusal::Invalid(_) => INVALID,
        Refusal::Limit(_) => LIMIT_REACHED,
    }
}

/// The message for a status code.
pub fn describe(status: u32) -> &'static str {
    match status {
        OK => "granted",
        NOT_PERMITTED => "not permitted: requires root or the user who runs the node",
        NOT_FOUND => "there is no such lock or lockspace",
        AGAIN => "the lock is held by another owner",
        LIMIT_REACHED => "a limit is reached",
        NO_ACCESS => "the lockspace's mode denies access to this user",
        BUSY => "it is in use, waiting or converting",
        EXISTS => "the lockspace already exists",
        LOCKSPACE_REMOVED => "the lockspace was removed",
        INVALID => "invalid request",
        NOT_PERSISTED => {
            "the lock manager cannot write to the node's disk, so a restart would lose the lock; check the free space"
        }
        DEADLOCK => "deadlock detected",
        NO_QUORUM => "the node has no quorum and cannot grant locks until it rejoins the majority",
        HAS_CHILDREN => "the lock still has child locks",
        DISCONNECTED => "the lock manager of this node exited; this connection's locks are lost",
        TIMED_OUT => "timed out waiting for the lock",
        UNLOCKING => "an unlock is already in progress",
        CANCELLED => "it was cancelled",
        UNLOCKED => "unlocked",
        IN_PROGRESS => "under way",
        _ => "an unknown reason",
    }
}
