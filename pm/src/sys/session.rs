//! This process's session, process group and personality.
//!
//! A session or group id is 0 if its leader is outside our pid namespace, as with `unshare --pid --fork`. rustix's `Pid` cannot
//! be 0, hence these wrappers.
#![allow(unsafe_code)]

/// Our session id, getsid(2).
pub fn session() -> u32 {
    // SAFETY: takes and gives plain numbers; it cannot fail for the caller itself.
    unsafe { libc::getsid(0) }.unsigned_abs()
}

/// Our process group, getpgrp(2).
pub fn group() -> u32 {
    // SAFETY: takes nothing, gives a plain number, and cannot fail.
    unsafe { libc::getpgrp() }.unsigned_abs()
}

/// Our execution domain, personality(2).
pub fn personality() -> u32 {
    const AS_IT_IS: libc::c_ulong = 0xffff_ffff;
    // SAFETY: takes a plain number, and this one changes nothing.
    unsafe { libc::personality(AS_IT_IS) }.cast_unsigned()
}
