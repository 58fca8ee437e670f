//! Sets `errno`, and maps client errors to it.

#![allow(unsafe_code)]

use dlm::client::status;
use libc::c_int;

/// Sets `errno`.
pub fn set(value: c_int) {
    // SAFETY: the pointer is to this thread's `errno`, valid for the thread's lifetime.
    unsafe { *libc::__errno_location() = value };
}

/// Sets `errno` and returns -1.
pub fn fail(value: c_int) -> c_int {
    set(value);
    -1
}

/// The `errno` value for a client error.
pub fn from_error(error: &dlm::Error) -> c_int {
    let number = match error {
        dlm::Error::Refused { status } => *status,
        dlm::Error::NoServer { source, .. } => return source.raw_os_error().unwrap_or(libc::ENOENT),
        _ => status::DISCONNECTED,
    };
    c_int::try_from(number).unwrap_or(libc::EIO)
}
