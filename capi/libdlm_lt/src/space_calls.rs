//! The C entry points for lockspaces, descriptors and versions.

#![allow(unsafe_code)]

use crate::errno::{fail, set};
use crate::registry::{self, default_space, find, find_fd};
use crate::space::{Handle, OpenLockspace};
use dlm::client::wire::{Open, SPACE_BYTES_MAX};
use libc::{c_char, c_int, mode_t};
use std::ffi::CStr;
use std::ptr::null_mut;

/// Flag of `dlm_new_lockspace`: fail if the lockspace exists.
const DLM_LSFL_NEWEXCL: u32 = 0x8;
/// The permissions of a lockspace created with mode 0: those that udev gives a Linux lockspace's device.
const UDEV_MODE: u32 = 0o660;
/// The interface version that this library emulates.
const VERSION: [u32; 3] = [6, 0, 2];

/// # Safety
/// `name` is null, or a C string.
unsafe fn name(name: *const c_char) -> Result<Vec<u8>, c_int> {
    if name.is_null() {
        return Err(libc::EINVAL);
    }
    // SAFETY: `name` is non-null, so the caller guarantees a C string.
    let name = unsafe { CStr::from_ptr(name) }.to_bytes();
    if (1..=SPACE_BYTES_MAX).contains(&name.len()) { Ok(name.to_vec()) } else { Err(libc::EINVAL) }
}

/// # Safety
/// `name` is null, or a C string.
unsafe fn open(bytes: *const c_char, create: Option<(mode_t, bool)>) -> Handle {
    // SAFETY: the caller passes null or a C string.
    let name = match unsafe { name(bytes) } {
        Ok(name) => name,
        Err(error) => {
            set(error);
            return null_mut();
        }
    };
    let (mode, exclusive) = create.unwrap_or((0, false));
    let (create, mode) = (create.is_some(), if mode == 0 { UDEV_MODE } else { mode });
    registry::open(Open { name, create, exclusive, mode, pid: std::process::id(), keeps: true })
}

/// Opens an existing lockspace. Returns null on failure.
///
/// # Safety
/// As dlm_open_lockspace(3): `name` is a C string.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_open_lockspace(name: *const c_char) -> Handle {
    // SAFETY: the caller passes a C string.
    unsafe { open(name, None) }
}

/// Creates and opens a lockspace. Returns null on failure.
///
/// # Safety
/// As dlm_create_lockspace(3): `name` is a C string.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_create_lockspace(name: *const c_char, mode: mode_t) -> Handle {
    // SAFETY: the caller passes a C string.
    unsafe { open(name, Some((mode, false))) }
}

/// Creates and opens a lockspace, with flags. Returns null on failure.
///
/// # Safety
/// As dlm_new_lockspace(3): `name` is a C string.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_new_lockspace(name: *const c_char, mode: mode_t, flags: u32) -> Handle {
    // SAFETY: the caller passes a C string.
    unsafe { open(name, Some((mode, flags & DLM_LSFL_NEWEXCL != 0))) }
}

/// Closes a lockspace and releases the locks taken through this handle.
///
/// # Safety
/// `ls` may be any value; an invalid handle is refused.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_close_lockspace(ls: Handle) -> c_int {
    match registry::close(ls) {
        Ok(space) => {
            space.end();
            0
        }
        Err(_) => fail(libc::EINVAL),
    }
}

/// Removes a lockspace and closes the handle.
///
/// # Safety
/// As dlm_release_lockspace(3): `name` is a C string; `ls` is null, or a handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_release_lockspace(lockspace: *const c_char, ls: Handle, force: c_int) -> c_int {
    // SAFETY: the caller passes a C string.
    let name = match unsafe { name(lockspace) } {
        Ok(name) => name,
        Err(error) => return fail(error),
    };
    let released = if ls.is_null() {
        OpenLockspace::connect().and_then(|space| release(&space, name, force))
    } else {
        // Debian's library returns 0 once it has closed the handle. Only `errno` shows that the lockspace stays.
        registry::close(ls).map(|space| release(&space, name, force).unwrap_or_else(set))
    };
    released.map_or_else(fail, |()| 0)
}

fn release(space: &OpenLockspace, name: Vec<u8>, force: c_int) -> Result<(), c_int> {
    let released = space.release(name, force != 0);
    space.end();
    released
}

/// The descriptor of a lockspace, which is readable when there is a callback to dispatch.
///
/// # Safety
/// `ls` may be any value; an invalid handle gives -1.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_get_fd(ls: Handle) -> c_int {
    find(ls).map_or_else(fail, |space| space.fd())
}

/// The descriptor of the default lockspace, which is opened if necessary.
///
/// # Safety
/// Always safe.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_get_fd() -> c_int {
    default_space().map_or_else(fail, |space| space.fd())
}

/// Runs the pending callbacks.
///
/// # Safety
/// The program's callbacks must be safe to call with their arguments on this thread now.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_dispatch(fd: c_int) -> c_int {
    let dispatched = find_fd(fd).and_then(|space| space.dispatch());
    dispatched.map_or_else(fail, |()| 0)
}

/// # Safety
/// Each pointer is null or valid for a write.
unsafe fn write_version(places: [*mut u32; 3]) {
    for (place, part) in places.into_iter().zip(VERSION) {
        if !place.is_null() {
            // SAFETY: the pointer is non-null, so the caller guarantees that it is writable.
            unsafe { place.write(part) };
        }
    }
}

/// The version of the lock manager's interface.
///
/// # Safety
/// Each argument is null or valid for a write.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_kernel_version(maj: *mut u32, min: *mut u32, patch: *mut u32) -> c_int {
    // SAFETY: each pointer is null or writable, by this function's contract.
    unsafe { write_version([maj, min, patch]) };
    0
}

/// The version of this library's interface.
///
/// # Safety
/// Each argument is null or valid for a write.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_library_version(maj: *mut u32, min: *mut u32, patch: *mut u32) {
    // SAFETY: each pointer is null or writable, by this function's contract.
    unsafe { write_version([maj, min, patch]) };
}
