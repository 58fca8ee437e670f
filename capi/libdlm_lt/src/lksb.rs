//! The lock status block: program memory into which the library writes a call's result.
//!
//! Invariant: a block is written only between the call that passed it and that call's completion. The program keeps it valid
//! until then.

#![allow(unsafe_code)]

use dlm::VALUE_BYTES;
use libc::{c_char, c_int};
use std::sync::atomic::{AtomicI32, Ordering};

/// `struct dlm_lksb`.
#[repr(C)]
pub struct Lksb {
    /// `sb_status`: the result, or EINPROG until the completion.
    pub status: c_int,
    /// `sb_lkid`: the lock id.
    pub lkid: u32,
    /// `sb_flags`: the completion flags.
    pub flags: c_char,
    /// `sb_lvbptr`: 32 bytes, or null.
    pub value: *mut c_char,
}

/// A non-null pointer to a program's status block.
#[derive(Clone, Copy, Debug)]
pub struct LksbPtr(*mut Lksb);

// SAFETY: the program keeps the block valid and leaves it to the library until the completion, on whichever thread that runs.
unsafe impl Send for LksbPtr {}

impl LksbPtr {
    /// # Safety
    /// `block` is null, or valid for reads and writes until the completion of the call for which it is given.
    pub unsafe fn new(block: *mut Lksb) -> Option<LksbPtr> {
        (!block.is_null()).then_some(LksbPtr(block))
    }

    /// Reads `sb_lkid`.
    pub fn lkid(self) -> u32 {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { (*self.0).lkid }
    }

    /// Writes `sb_lkid`.
    pub fn set_lkid(self, lkid: u32) {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { (*self.0).lkid = lkid };
    }

    /// Writes `sb_flags`.
    pub fn set_flags(self, flags: u32) {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { (*self.0).flags = flags as c_char };
    }

    /// Writes `sb_status` with release ordering, so that a thread polling it also sees the earlier writes.
    pub fn set_status(self, status: u32) {
        let status = c_int::try_from(status).unwrap_or(libc::EIO);
        // SAFETY: the pointer is valid and aligned by the contract of `new`; the program only reads the status.
        unsafe { AtomicI32::from_ptr(&raw mut (*self.0).status) }.store(status, Ordering::Release);
    }

    /// Reads `sb_status` with acquire ordering.
    pub fn status(self) -> u32 {
        // SAFETY: the pointer is valid and aligned by the contract of `new`.
        let status = unsafe { AtomicI32::from_ptr(&raw mut (*self.0).status) }.load(Ordering::Acquire);
        status.unsigned_abs()
    }

    /// True if `sb_lvbptr` is not null.
    pub fn has_value(self) -> bool {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { !(*self.0).value.is_null() }
    }

    /// Reads the value block, if there is one.
    pub fn value(self) -> Option<[u8; VALUE_BYTES]> {
        // SAFETY: the pointer is valid by the contract of `new`, and a value block has 32 bytes.
        self.has_value().then(|| unsafe { (*self.0).value.cast::<[u8; VALUE_BYTES]>().read_unaligned() })
    }

    /// Writes the value block, if there is one.
    pub fn set_value(self, value: [u8; VALUE_BYTES]) {
        if self.has_value() {
            // SAFETY: the pointer is valid by the contract of `new`, and a value block has 32 bytes.
            unsafe { (*self.0).value.cast::<[u8; VALUE_BYTES]>().write_unaligned(value) };
        }
    }
}
