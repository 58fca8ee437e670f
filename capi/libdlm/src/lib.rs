//! `libdlm.so.3`: all of `libdlm_lt.so.3`, plus the functions for threaded programs.
//!
//! Invariant: once a callback thread is started, callbacks run only on it.
//!
//! The entry points are the functions of `<libdlm.h>`. This takes a lock and releases it:
//!
//! ```c
//! int id = 0;
//! dlm_pthread_init();
//! lock_resource("name", LKM_EXMODE, 0, &id);
//! unlock_resource(id);
//! ```

#![allow(unsafe_code)]

use libc::{EINVAL, ENOTCONN, c_char, c_int};
use libdlm_lt::{
    Handle, Lksb, default_space, dlm_lock_wait, dlm_unlock_wait, fail, find, open_default, set_errno,
    set_threaded, take_default,
};
use std::ffi::CStr;
use std::ptr::null_mut;

/// Lock flag: convert an existing lock.
const LKF_CONVERT: c_int = 0x4;
/// The status of a successful unlock.
const EUNLOCK: c_int = 0x1_0002;

/// A constructor, which the dynamic loader runs before the program can call the library.
#[used]
// SAFETY: the section holds pointers to C functions, which may ignore their arguments.
#[unsafe(link_section = ".init_array")]
static ON_LOAD: extern "C" fn() = {
    extern "C" fn on_load() {
        set_threaded();
    }
    on_load
};

fn outcome(result: Result<(), c_int>) -> c_int {
    result.map_or_else(fail, |()| 0)
}

/// Starts the callback thread of the default lockspace.
///
/// # Safety
/// The program's callbacks must be safe to call from another thread.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_pthread_init() -> c_int {
    outcome(default_space().and_then(|space| space.start_thread()))
}

/// Starts the callback thread of a lockspace.
///
/// # Safety
/// The program's callbacks must be safe to call from another thread. An invalid handle is refused.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_pthread_init(ls: Handle) -> c_int {
    outcome(find(ls).and_then(|space| space.start_thread()))
}

/// Stops the default lockspace's callback thread and closes that lockspace.
///
/// # Safety
/// Always safe.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_pthread_cleanup() -> c_int {
    if let Some(space) = take_default() {
        space.end();
    }
    0
}

/// Locks or converts in the default lockspace and waits. `lockid` receives the lock id, or names the lock to convert.
///
/// # Safety
/// `resource` is a C string; `lockid` is valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn lock_resource(
    resource: *const c_char,
    mode: c_int,
    flags: c_int,
    lockid: *mut c_int,
) -> c_int {
    if open_default().is_none() {
        // SAFETY: the contract of dlm_pthread_init(3) holds, as this call registers no callbacks.
        let started = unsafe { dlm_pthread_init() };
        if started != 0 {
            return started;
        }
    }
    if lockid.is_null() || resource.is_null() {
        return fail(EINVAL);
    }
    let mut block = Lksb { status: 0, lkid: 0, flags: 0, value: null_mut() };
    // SAFETY: both pointers are non-null, so the caller guarantees that they are valid.
    let name = unsafe {
        if flags & LKF_CONVERT != 0 {
            block.lkid = (*lockid).cast_unsigned();
        }
        CStr::from_ptr(resource).to_bytes()
    };
    let Ok(length) = u32::try_from(name.len()) else { return fail(EINVAL) };
    let (mode, flags) = (mode.cast_unsigned(), flags.cast_unsigned());
    let name = name.as_ptr().cast();
    // SAFETY: the status block outlives the call, which waits for the completion; `name` has `length` bytes.
    let asked =
        unsafe { dlm_lock_wait(mode, &raw mut block, flags, name, length, 0, null_mut(), None, null_mut()) };
    if asked != 0 {
        return asked;
    }
    // SAFETY: `lockid` is non-null, so the caller guarantees that it is valid.
    unsafe { lockid.write(block.lkid.cast_signed()) };
    set_errno(block.status);
    if block.status == 0 { 0 } else { -1 }
}

/// Unlocks in the default lockspace and waits.
///
/// # Safety
/// Always safe.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unlock_resource(lockid: c_int) -> c_int {
    if open_default().is_none() {
        return fail(ENOTCONN);
    }
    let mut block = Lksb { status: 0, lkid: 0, flags: 0, value: null_mut() };
    // SAFETY: the status block outlives the call, which waits for the completion.
    let asked = unsafe { dlm_unlock_wait(lockid.cast_unsigned(), 0, &raw mut block) };
    if asked != 0 {
        return asked;
    }
    set_errno(block.status);
    if block.status == EUNLOCK { 0 } else { -1 }
}
