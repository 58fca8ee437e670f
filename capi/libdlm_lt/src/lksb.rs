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

/// [`Lksb`] at any address: lvmlockd keeps its blocks at odd ones.
#[repr(C, packed)]
struct Unaligned(Lksb);

/// A non-null pointer to a program's status block.
#[derive(Clone, Copy, Debug)]
pub struct LksbPtr(*mut Unaligned);

// SAFETY: the program keeps the block valid and leaves it to the library until the completion, on whichever thread that runs.
unsafe impl Send for LksbPtr {}

impl LksbPtr {
    /// # Safety
    /// `block` is null, or valid for reads and writes until the completion of the call for which it is given.
    pub unsafe fn new(block: *mut Lksb) -> Option<LksbPtr> {
        (!block.is_null()).then_some(LksbPtr(block.cast()))
    }

    /// Reads `sb_lkid`.
    pub fn lkid(self) -> u32 {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { (*self.0).0.lkid }
    }

    /// Writes `sb_lkid`.
    pub fn set_lkid(self, lkid: u32) {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { (*self.0).0.lkid = lkid };
    }

    /// Writes `sb_flags`.
    pub fn set_flags(self, flags: u32) {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { (*self.0).0.flags = flags as c_char };
    }

    /// Writes `sb_status` with release ordering, so that a thread polling it also sees the earlier writes.
    pub fn set_status(self, status: u32) {
        let status = c_int::try_from(status).unwrap_or(libc::EIO);
        match self.atomic_status() {
            Some(atomic) => atomic.store(status, Ordering::Release),
            // SAFETY: the pointer is valid by the contract of `new`.
            None => unsafe { (*self.0).0.status = status },
        }
    }

    /// `sb_status`, unless it is misaligned, in which case no thread can poll it.
    fn atomic_status(&self) -> Option<&AtomicI32> {
        let status = self.0.cast::<c_int>();
        // SAFETY: it is the first field, aligned, and valid by the contract of `new`; the program only reads it.
        status.is_aligned().then(|| unsafe { AtomicI32::from_ptr(status) })
    }

    /// Reads `sb_status` with acquire ordering.
    pub fn status(self) -> u32 {
        let status = match self.atomic_status() {
            Some(atomic) => atomic.load(Ordering::Acquire),
            // SAFETY: the pointer is valid by the contract of `new`.
            None => unsafe { (*self.0).0.status },
        };
        status.unsigned_abs()
    }

    /// True if `sb_lvbptr` is not null.
    pub fn has_value(self) -> bool {
        // SAFETY: the pointer is valid by the contract of `new`.
        unsafe { !(*self.0).0.value.is_null() }
    }

    /// Reads the value block, if there is one.
    pub fn value(self) -> Option<[u8; VALUE_BYTES]> {
        // SAFETY: the pointer is valid by the contract of `new`, and a value block has 32 bytes.
        self.has_value().then(|| unsafe { (*self.0).0.value.cast::<[u8; VALUE_BYTES]>().read_unaligned() })
    }

    /// Writes the value block, if there is one.
    pub fn set_value(self, value: [u8; VALUE_BYTES]) {
        if self.has_value() {
            // SAFETY: the pointer is valid by the contract of `new`, and a value block has 32 bytes.
            unsafe { (*self.0).0.value.cast::<[u8; VALUE_BYTES]>().write_unaligned(value) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_may_be_at_any_address() {
        for offset in 0..8 {
            let mut memory = [0_u8; size_of::<Lksb>() + 8];
            // SAFETY: the memory has room for a block, and outlives the pointer.
            let block = unsafe { LksbPtr::new(memory[offset..].as_mut_ptr().cast()) }.unwrap();
            block.set_lkid(7);
            block.set_flags(2);
            block.set_status(11);
            assert_eq!((block.status(), block.lkid(), block.value()), (11, 7, None));
            assert_eq!(memory[offset..][..9], [11, 0, 0, 0, 7, 0, 0, 0, 2]);
        }
    }
}
