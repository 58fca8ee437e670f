//! Checks the flags of a call as Linux's DLM does, and translates them for our lock manager.

use dlm::{Flags, Mode};
use libc::c_int;

pub const CANCEL: Flags = Flags(0x2);
pub const CONVERT: Flags = Flags(0x4);
/// Internal to this library: wait for the completion.
pub const WAIT: Flags = Flags(0x8000_0000);

/// Translates the flags of a request or conversion to `mode`. Flags that Linux ignores there are dropped, since our lock manager
/// would refuse them.
///
/// # Errors
/// EINVAL.
pub fn lock_flags(given: Flags, mode: u32) -> Result<Flags, c_int> {
    if given.has(CANCEL) {
        return Err(libc::EINVAL);
    }
    let mut flags = given.without(WAIT | CONVERT | Flags::FORCEUNLOCK | Flags::TRANSIENT);
    if flags.has(Flags::ALTPR | Flags::ALTCW) {
        flags = flags.without(if mode == Mode::PR as u32 { Flags::ALTPR } else { Flags::ALTCW });
    }
    Ok(if given.has(CONVERT) {
        // A conversion replaces the lock's flags.
        flags.without(Flags::ORPHAN)
            | if flags.has(Flags::PERSISTENT) { Flags::NONE } else { Flags::TRANSIENT }
    } else if given.has(Flags::ORPHAN) {
        // An adopted lock stays PERSISTENT.
        flags.without(Flags::IVVALBLK) | Flags::PERSISTENT
    } else {
        flags.without(Flags::IVVALBLK)
    })
}

/// Checks the flags of an unlock or a cancel.
///
/// # Errors
/// EINVAL.
pub fn unlock_flags(given: Flags) -> Result<Flags, c_int> {
    let known = WAIT | CANCEL | Flags::VALBLK | Flags::IVVALBLK | Flags::FORCEUNLOCK;
    if given.without(known) != Flags::NONE || given.has(CANCEL | Flags::FORCEUNLOCK) {
        return Err(libc::EINVAL);
    }
    Ok(given.without(WAIT))
}
