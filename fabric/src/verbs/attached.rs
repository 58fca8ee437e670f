//! An RDMA registration that is owned by the memory it registers.
//!
//! Invariant: the memory stays mapped until the registration has ended. `region::Memory` holds its attachments, ends them before
//! it is unmapped, and leaks the mapping if one does not end. So unlike a [`super::MemoryRegion`], this holds no reference to the
//! memory, which would form a cycle.
#![allow(unsafe_code)]

use super::Error;
use super::ffi::{ACCESS_RELAXED_ORDERING, Mr, Sge};
use super::memory::{ProtectionDomain, RemoteAccess, ScatterGatherEntry};
use crate::region::{DeviceRegistration, Memory, Span};
use parking_lot::Mutex;
use std::ffi::c_int;
use std::ptr::NonNull;
use std::sync::Arc;

enum RegistrationState {
    Registered(NonNull<Mr>),
    /// Deregistered.
    Ended,
    /// Deregistration failed: the device may still access the memory.
    Stuck,
}

// SAFETY: see `Device`: libibverbs may be called from any thread.
unsafe impl Send for RegistrationState {}

/// A registration attached to its memory.
pub struct AttachedRegistration {
    state: Mutex<RegistrationState>,
    start: u64,
    length: usize,
    local_key: u32,
    remote_key: u32,
    domain: Arc<ProtectionDomain>,
}

impl AttachedRegistration {
    /// Registers the first `length` bytes of a memory. The caller must keep the memory until [`DeviceRegistration::end`] returns true,
    /// best by [`Memory::attach`].
    ///
    /// # Errors
    /// As [`super::MemoryRegion::register`].
    pub(super) fn register(
        domain: &Arc<ProtectionDomain>,
        memory: &Memory,
        length: usize,
        access: RemoteAccess,
    ) -> Result<Arc<Self>, Error> {
        let device = domain.device();
        let limit = usize::try_from(device.limits().region_length).unwrap_or(usize::MAX).min(memory.length());
        if length > limit {
            return Err(Error::TooMuch { what: "bytes of a memory region", value: length, limit });
        }
        // The bytes of a transfer may land in any order: they are used only after a completion, which cannot overtake them.
        let ordering = if access.atomic { 0 } else { ACCESS_RELAXED_ORDERING };
        let (start, flags) = (memory.address(), (access.flags() | ordering) as c_int);
        // SAFETY: the mapping is valid for its length, and stays so until this registration has ended (see the module's invariant;
        // the callers, both in `adapter.rs`, attach it to the memory or end it at once).
        let raw = unsafe { (device.library().reg_mr)(domain.raw(), start.cast(), length, flags) };
        let raw = NonNull::new(raw).ok_or_else(|| device.registration_failed())?;
        // SAFETY: libibverbs initialised the `ibv_mr` and does not change it.
        let (local_key, remote_key) = unsafe { ((*raw.as_ptr()).lkey, (*raw.as_ptr()).rkey) };
        Ok(Arc::new(Self {
            state: Mutex::new(RegistrationState::Registered(raw)),
            start: start.addr() as u64,
            length,
            local_key,
            remote_key,
            domain: domain.clone(),
        }))
    }

    /// True until `end` is called.
    pub(super) fn is_registered(&self) -> bool {
        matches!(*self.state.lock(), RegistrationState::Registered(_))
    }

    /// The address and rkey for remote access.
    pub fn place(&self) -> (u64, u32) {
        (self.start, self.remote_key)
    }

    /// The scatter/gather entry of a span. Keep the span until the request has completed.
    ///
    /// # Errors
    /// `Outside` if the span is not within this registration.
    pub(super) fn segment<'a>(&'a self, span: &'a Span) -> Result<ScatterGatherEntry<'a>, Error> {
        let (address, length) = (span.address().addr() as u64, span.length());
        let offset = address.wrapping_sub(self.start);
        let inside = usize::try_from(offset).ok().and_then(|offset| offset.checked_add(length));
        let outside = || Error::Outside { offset: offset as usize, length, size: self.length };
        if inside.is_none_or(|end| end > self.length) {
            return Err(outside());
        }
        let length = u32::try_from(length).map_err(|_| outside())?;
        Ok(ScatterGatherEntry::of(Sge { addr: address, length, lkey: self.local_key }))
    }
}

impl DeviceRegistration for AttachedRegistration {
    fn end(&self) -> bool {
        // The lock is held until the kernel has confirmed: a second caller must not return earlier.
        let mut state = self.state.lock();
        let RegistrationState::Registered(raw) = *state else {
            return matches!(*state, RegistrationState::Ended);
        };
        let device = self.domain.device();
        // SAFETY: deregistered only once: the state changes below, whatever the result.
        let status = unsafe { (device.library().dereg_mr)(raw.as_ptr()) };
        let outcome = device.destroyed(status, "deregister memory");
        *state = if outcome.is_ok() { RegistrationState::Ended } else { RegistrationState::Stuck };
        if let Err(error) = &outcome {
            tracing::error!("{error}; its memory is never used again");
        }
        outcome.is_ok()
    }
}
