//! Protection domains and memory regions: registering memory, its keys, and revoking it.
//!
//! Invariant: **a device accesses memory only through a registration, which keeps the memory alive until the kernel has confirmed
//! deregistration.** So whatever either side posts, and in whatever order things are dropped or revoked, no freed byte is
//! touched: a late operation meets an invalid key and completes with an error. If the kernel does not confirm, the memory is
//! leaked. A region's bytes may change at any time, so no reference to them is handed out, only copies (`Span`) and atomic words;
//! races between operations on live memory are the poster's concern.
#![allow(unsafe_code)]

use super::ffi::{self, Mr, Pd};
use super::{Device, Error};
use crate::region::{Memory, Span};
use parking_lot::Mutex;
use std::ffi::c_int;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// A protection domain: a queue pair can use only the regions of its own.
pub struct ProtectionDomain {
    raw: NonNull<Pd>,
    device: Arc<Device>,
}

// SAFETY: see `Device`: libibverbs may be called from any thread.
unsafe impl Send for ProtectionDomain {}
// SAFETY: as above.
unsafe impl Sync for ProtectionDomain {}

impl ProtectionDomain {
    /// Allocates a protection domain.
    ///
    /// # Errors
    /// `Device` if there are too many.
    pub fn create(device: &Arc<Device>) -> Result<Arc<Self>, Error> {
        // SAFETY: an open context.
        let raw = NonNull::new(unsafe { (device.library().alloc_pd)(device.context()) })
            .ok_or_else(|| device.failed("make a protection domain"))?;
        Ok(Arc::new(Self { raw, device: Arc::clone(device) }))
    }

    /// The domain's device.
    pub fn device(&self) -> &Arc<Device> {
        &self.device
    }

    pub(super) fn raw(&self) -> *mut Pd {
        self.raw.as_ptr()
    }
}

impl Drop for ProtectionDomain {
    fn drop(&mut self) {
        // SAFETY: regions and queues of the domain hold an `Arc` of it, so none is left.
        let status = unsafe { (self.device.library().dealloc_pd)(self.raw.as_ptr()) };
        if let Err(error) = self.device.destroyed(status, "free a protection domain") {
            tracing::warn!("{error}");
        }
    }
}

/// The remote access rights of a region. The local device may always read and write it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteAccess {
    /// Peers may read the region.
    pub read: bool,
    /// Peers may write the region.
    pub write: bool,
    /// Peers may run atomic operations on the region's words.
    pub atomic: bool,
}

impl RemoteAccess {
    /// No remote access.
    pub const LOCAL: Self = Self { read: false, write: false, atomic: false };
    /// Remote reads and writes, but no atomics.
    pub const READ_WRITE: Self = Self { read: true, write: true, atomic: false };
    /// Remote reads, writes and atomics.
    pub const ALL: Self = Self { read: true, write: true, atomic: true };

    pub(super) fn flags(self) -> u32 {
        let flag = |wanted: bool, flag: u32| if wanted { flag } else { 0 };
        ffi::ACCESS_LOCAL_WRITE
            | flag(self.read, ffi::ACCESS_REMOTE_READ)
            | flag(self.write, ffi::ACCESS_REMOTE_WRITE)
            | flag(self.atomic, ffi::ACCESS_REMOTE_ATOMIC)
    }
}

/// An address in a peer's registered memory, with the region's rkey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteAddress {
    /// Address in the peer's process.
    pub address: u64,
    /// Key of the peer's region.
    pub key: u32,
}

impl RemoteAddress {
    /// The address `offset` bytes further on.
    pub fn further(self, offset: u64) -> Self {
        Self { address: self.address.wrapping_add(offset), key: self.key }
    }
}

/// A scatter/gather entry: the part of a region that a request reads or writes.
#[derive(Clone, Copy)]
pub struct ScatterGatherEntry<'a> {
    pub(super) raw: ffi::Sge,
    /// Keeps the region borrowed until the request is posted; after that the registration protects the memory.
    _region: std::marker::PhantomData<&'a MemoryRegion>,
}

impl ScatterGatherEntry<'_> {
    /// Wraps an entry whose memory the caller keeps registered.
    pub(super) fn of(raw: ffi::Sge) -> Self {
        Self { raw, _region: std::marker::PhantomData }
    }

    /// The length in bytes.
    pub fn length(&self) -> u32 {
        self.raw.length
    }
}

/// Registered memory.
pub struct MemoryRegion {
    /// `None` once the region is revoked.
    registration: Mutex<Option<Registration>>,
    local_key: u32,
    remote_key: u32,
    /// The registered memory, for computing addresses and for atomic access. The registration holds a reference of its own.
    memory: Arc<Memory>,
}

impl MemoryRegion {
    /// Registers memory with a device.
    ///
    /// # Errors
    /// `TooMuch` if it is longer than the device allows; `Device` if there are too many regions, or the memory may not be pinned
    /// (RLIMIT_MEMLOCK).
    pub fn register(
        domain: &Arc<ProtectionDomain>,
        memory: &Arc<Memory>,
        access: RemoteAccess,
    ) -> Result<Self, Error> {
        let limit = domain.device().limits().region_length;
        if u64::try_from(memory.length()).unwrap_or(u64::MAX) > limit {
            let limit = usize::try_from(limit).unwrap_or(usize::MAX);
            return Err(Error::TooMuch { what: "bytes of a memory region", value: memory.length(), limit });
        }
        let registration = Registration::new(domain, memory, access)?;
        let (local_key, remote_key) = registration.keys();
        let registration = Mutex::new(Some(registration));
        Ok(Self { registration, local_key, remote_key, memory: Arc::clone(memory) })
    }

    /// Registers `length` bytes of new memory, all zeroes.
    ///
    /// # Errors
    /// As `register`, and `Device` if there is no memory.
    pub fn allocate(
        domain: &Arc<ProtectionDomain>,
        length: usize,
        access: RemoteAccess,
    ) -> Result<Self, Error> {
        let memory = Memory::new(length).map_err(|source| Error::Device {
            device: domain.device().name().to_owned(),
            action: "find memory for a region",
            source,
        })?;
        Self::register(domain, &memory, access)
    }

    /// The memory that is registered.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// The length in bytes.
    pub fn length(&self) -> usize {
        self.memory.length()
    }

    /// The remote address and rkey of the first byte. Send them only over an authenticated channel.
    pub fn place(&self) -> RemoteAddress {
        RemoteAddress { address: self.memory.address().addr() as u64, key: self.remote_key }
    }

    /// The scatter/gather entry of a span of this region's memory.
    ///
    /// # Errors
    /// `Outside` if the span belongs to other memory, `Revoked` if the region has been revoked.
    pub fn segment_of(&self, span: &Span) -> Result<ScatterGatherEntry<'_>, Error> {
        let (memory, offset) = span.memory();
        match Arc::ptr_eq(memory, &self.memory) {
            true => self.segment(offset, span.length()),
            false => Err(self.outside(offset, span.length())),
        }
    }

    /// The scatter/gather entry of a range of this region.
    ///
    /// # Errors
    /// `Outside` if it is out of bounds, `Revoked` if the region has been revoked.
    pub fn segment(&self, offset: usize, length: usize) -> Result<ScatterGatherEntry<'_>, Error> {
        let start = self.part(offset, length)?;
        if self.registration.lock().is_none() {
            return Err(Error::Revoked);
        }
        let length = u32::try_from(length).map_err(|_| self.outside(offset, length))?;
        let raw = ffi::Sge { addr: start.as_ptr().addr() as u64, length, lkey: self.local_key };
        Ok(ScatterGatherEntry { raw, _region: std::marker::PhantomData })
    }

    /// Deregisters the region. On return no local or remote operation can touch the memory. Later operations fail; those in
    /// flight fail or, on a faulty device (Soft-RoCE under load), never complete, so their poster needs a deadline after which it
    /// ends the connection. Idempotent.
    ///
    /// # Errors
    /// `Device` if the kernel does not confirm; the memory is then never freed.
    pub fn revoke(&self) -> Result<(), Error> {
        // The lock is held until the kernel has confirmed: a second caller must not return earlier.
        match self.registration.lock().take() {
            Some(registration) => registration.end(),
            None => Ok(()),
        }
    }

    /// The aligned 64-bit word at `offset`.
    ///
    /// # Errors
    /// `Outside` if it is out of bounds or misaligned.
    pub fn word(&self, offset: usize) -> Result<&AtomicU64, Error> {
        let at = self.part(offset, size_of::<u64>())?.cast::<AtomicU64>();
        if !at.is_aligned() {
            return Err(self.outside(offset, size_of::<u64>()));
        }
        // SAFETY: aligned, within memory that lives as long as `self`; an atomic may change under its reader.
        Ok(unsafe { at.as_ref() })
    }

    /// The address of a range, after a bounds check.
    fn part(&self, offset: usize, length: usize) -> Result<NonNull<u8>, Error> {
        let span = Span::of(&self.memory, offset, length).ok_or_else(|| self.outside(offset, length))?;
        NonNull::new(span.address()).ok_or_else(|| self.outside(offset, length))
    }

    fn outside(&self, offset: usize, length: usize) -> Error {
        Error::Outside { offset, length, size: self.memory.length() }
    }
}

/// An `ibv_mr` and the memory that it keeps alive.
struct Registration {
    raw: NonNull<Mr>,
    domain: Arc<ProtectionDomain>,
    /// Keeps the memory alive until it is deregistered.
    memory: Arc<Memory>,
    ended: bool,
}

// SAFETY: see `Device`: libibverbs may be called from any thread.
unsafe impl Send for Registration {}

impl Registration {
    fn new(
        domain: &Arc<ProtectionDomain>,
        memory: &Arc<Memory>,
        access: RemoteAccess,
    ) -> Result<Self, Error> {
        let (start, length) = (memory.address().cast(), memory.length());
        let device = domain.device();
        // A message is used only after its completion, which cannot overtake its bytes.
        let ordering = if access == RemoteAccess::LOCAL { ffi::ACCESS_RELAXED_ORDERING } else { 0 };
        let flags = (access.flags() | ordering) as c_int;
        // SAFETY: `Memory` is mapped as long as it lives, and it is held until the registration has ended.
        let raw = unsafe { (device.library().reg_mr)(domain.raw(), start, length, flags) };
        let raw = NonNull::new(raw).ok_or_else(|| device.registration_failed())?;
        Ok(Self { raw, domain: Arc::clone(domain), memory: Arc::clone(memory), ended: false })
    }

    fn keys(&self) -> (u32, u32) {
        // SAFETY: libibverbs initialised the `ibv_mr` and does not change it.
        unsafe { ((*self.raw.as_ptr()).lkey, (*self.raw.as_ptr()).rkey) }
    }

    fn end(mut self) -> Result<(), Error> {
        self.deregister()
    }

    fn deregister(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.ended, true) {
            return Ok(());
        }
        let device = self.domain.device();
        // SAFETY: deregistered once: `ended` was false.
        let status = unsafe { (device.library().dereg_mr)(self.raw.as_ptr()) };
        let outcome = device.destroyed(status, "deregister memory");
        if outcome.is_err() {
            // The memory may still be registered, so leak it.
            std::mem::forget(Arc::clone(&self.memory));
        }
        outcome
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Err(error) = self.deregister() {
            tracing::warn!("{error}; its memory is never freed");
        }
    }
}
