//! The memory of a region.
#![allow(unsafe_code)]

use super::attachment::{AttachedRegistrations, DeviceRegistration, RegistrationId};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::fmt;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::Arc;

/// Memory that devices and other processes may read and write at any time, so it is never lent as a Rust slice: bytes are copied in
/// and out. It lives in a memory file, which another process of the host can map.
pub struct Memory {
    start: NonNull<u8>,
    length: usize,
    backing: Backing,
    /// Set for the memory of a pool.
    pooled: Option<Contents>,
    /// Where the mapping starts in a file that the caller supplied; `None` in a file of its own.
    file_offset: Option<u64>,
    attachments: AttachedRegistrations,
}

enum Backing {
    /// The memory has its own mapping of this file.
    File(OwnedFd),
    PartOf(Arc<Memory>),
}

/// What a memory holds, for all of its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// An encrypted link encrypts it, and an encrypting endpoint lets no device access it.
    Plaintext,
    /// Only sealed payloads: see [`crate::payload`]. No link protects it.
    Ciphertext,
}

// SAFETY: the mapping belongs to this value alone and is only accessed by raw copies, which assume no exclusive access;
// torn bytes are the caller's concern, as with any remote write.
unsafe impl Send for Memory {}
// SAFETY: as above; no reference into the mapping is ever handed out.
unsafe impl Sync for Memory {}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Memory({} bytes)", self.length)
    }
}

impl Memory {
    /// New memory, all zeroes, of at least one byte.
    ///
    /// # Errors
    /// The memory file cannot be created or mapped.
    pub fn new(length: usize) -> io::Result<Arc<Memory>> {
        Memory::in_new_file(length, None)
    }

    /// As [`Memory::new`], in huge pages if there are any. A socket is lent these pages instead of a copy, so a
    /// transfer that has failed may still deliver what they hold later.
    ///
    /// # Errors
    /// As [`Memory::new`].
    #[doc(hidden)]
    pub fn for_pool(length: usize, contents: Contents) -> io::Result<Arc<Memory>> {
        Memory::in_new_file(length, Some(contents))
    }

    /// A part of this memory that has registrations of its own; `None` if it is out of bounds.
    #[doc(hidden)]
    pub fn part(self: &Arc<Memory>, offset: usize, length: usize) -> Option<Arc<Memory>> {
        Some(Arc::new(Memory {
            start: NonNull::new(Span::of(self, offset, length)?.address())?,
            length,
            backing: Backing::PartOf(self.clone()),
            pooled: self.pooled,
            file_offset: Some(self.file_offset.unwrap_or(0) + offset as u64),
            attachments: AttachedRegistrations::default(),
        }))
    }

    pub(crate) fn is_pooled(&self) -> bool {
        self.pooled.is_some()
    }

    pub(crate) fn contents(&self) -> Contents {
        self.pooled.unwrap_or(Contents::Plaintext)
    }

    fn in_new_file(length: usize, pooled: Option<Contents>) -> io::Result<Arc<Memory>> {
        let file = memfd_create("ssi-region", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&file, length as u64)?;
        let memory = Memory::map(file, None, length, pooled)?;
        // Another process that maps the file relies on its length, and must only read it.
        fcntl_add_seals(memory.file(), SealFlags::SHRINK | SealFlags::GROW | SealFlags::FUTURE_WRITE)?;
        Ok(memory)
    }

    /// A part of an existing memory file, from a page boundary on. The file must be sealed against shrinking. While the memory
    /// is registered, punch no hole into that part: a device would keep using the old pages.
    ///
    /// # Errors
    /// The file is not sealed, is too short, or cannot be mapped.
    pub fn in_file(file: OwnedFd, offset: u64, length: usize) -> io::Result<Arc<Memory>> {
        let sealed = rustix::fs::fcntl_get_seals(&file)?.contains(SealFlags::SHRINK);
        let size = rustix::fs::fstat(&file)?.st_size.unsigned_abs();
        if !sealed || offset.saturating_add(length as u64) > size {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the memory file is too short or may shrink",
            ));
        }
        Memory::map(file, Some(offset), length, None)
    }

    /// Where the memory starts in the file given to [`Memory::in_file`].
    pub(crate) fn file_offset(&self) -> Option<u64> {
        self.file_offset
    }

    fn map(
        file: OwnedFd,
        file_offset: Option<u64>,
        length: usize,
        pooled: Option<Contents>,
    ) -> io::Result<Arc<Memory>> {
        let offset = file_offset.unwrap_or(0);
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let start = match pooled {
            Some(_) => super::huge_pages::map(&file, length)?,
            // SAFETY: a fresh shared mapping at an address that the kernel chooses; it is unmapped once, in drop.
            None => unsafe {
                mmap(std::ptr::null_mut(), length, protection, MapFlags::SHARED, &file, offset)?.cast()
            },
        };
        let start = NonNull::new(start).ok_or_else(|| io::Error::other("mmap gave the null page"))?;
        Ok(Arc::new(Memory {
            start,
            length,
            backing: Backing::File(file),
            pooled,
            file_offset,
            attachments: AttachedRegistrations::default(),
        }))
    }

    /// The length in bytes.
    pub fn length(&self) -> usize {
        self.length
    }

    /// The memory file.
    pub fn file(&self) -> BorrowedFd<'_> {
        match &self.backing {
            Backing::File(file) => file.as_fd(),
            Backing::PartOf(whole) => whole.file(),
        }
    }

    /// The start address, for devices and system calls.
    pub fn address(&self) -> *mut u8 {
        self.start.as_ptr()
    }

    /// This memory's RDMA registration for the given device and kind of access.
    pub fn attached(&self, which: RegistrationId) -> Option<Arc<dyn DeviceRegistration>> {
        self.attachments.find(which)
    }

    /// Keeps a device's registration of this memory for as long as the memory lives or until [`Memory::conceal`]. False (and the
    /// registration is not kept, so the caller ends it) if there is one for this use already, or too many.
    pub fn attach(&self, which: RegistrationId, attachment: Arc<dyn DeviceRegistration>) -> bool {
        self.attachments.add(which, attachment)
    }

    /// Ends all registrations for remote access. If this returns true, no peer's device touches the memory any more; if false,
    /// that is unknown, and the memory must not be reused.
    pub fn conceal(&self) -> bool {
        self.attachments.end_remote_access()
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        let has_ended = self.attachments.end_all();
        if let Backing::PartOf(whole) = &self.backing {
            return std::mem::forget((!has_ended).then(|| whole.clone()));
        }
        if !has_ended {
            // A device may still write here: leak the mapping, so that its address is never reused.
            return;
        }
        // SAFETY: mapped in `map` with this length; no Span exists any more, since each holds an Arc of this; no device uses it
        // any more, since all attachments have ended.
        let unmapped = unsafe { munmap(self.start.as_ptr().cast(), self.length) };
        debug_assert!(unmapped.is_ok(), "a mapping of ours can be unmapped");
    }
}

/// A part of a [`Memory`], which it keeps alive.
#[derive(Clone)]
pub struct Span {
    memory: Arc<Memory>,
    offset: usize,
    length: usize,
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Span({}..{} of {})", self.offset, self.offset + self.length, self.memory.length)
    }
}

impl Span {
    /// A subrange of the memory; `None` if it is out of bounds.
    pub fn of(memory: &Arc<Memory>, offset: usize, length: usize) -> Option<Span> {
        let fits = offset.checked_add(length).is_some_and(|end| end <= memory.length);
        fits.then(|| Span { memory: memory.clone(), offset, length })
    }

    /// A subrange of this span; `None` if it is out of bounds.
    pub fn part(&self, offset: usize, length: usize) -> Option<Span> {
        let fits = offset.checked_add(length).is_some_and(|end| end <= self.length);
        fits.then(|| Span { memory: self.memory.clone(), offset: self.offset + offset, length })
    }

    /// The length in bytes.
    pub fn length(&self) -> usize {
        self.length
    }

    pub(crate) fn contents(&self) -> Contents {
        self.memory.contents()
    }

    /// The underlying memory, and the span's offset in it.
    pub fn memory(&self) -> (&Arc<Memory>, usize) {
        (&self.memory, self.offset)
    }

    /// The start address, for devices and system calls; valid while the span lives.
    pub fn address(&self) -> *mut u8 {
        // SAFETY: offset <= length of the mapping (checked when the span was made).
        unsafe { self.memory.start.as_ptr().add(self.offset) }
    }

    /// Copies `bytes`, which must have the span's length, into the span.
    pub fn fill(&self, bytes: &[u8]) {
        assert_eq!(bytes.len(), self.length, "a span is filled whole");
        // SAFETY: both are valid for `length` bytes; a Rust slice never lies inside a Memory, so they do not overlap.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.address(), self.length) };
    }

    /// Copies the span into `bytes`, which must have the span's length.
    pub fn copy_to(&self, bytes: &mut [u8]) {
        assert_eq!(bytes.len(), self.length, "a span is copied whole");
        // SAFETY: as in `fill`.
        unsafe { std::ptr::copy_nonoverlapping(self.address(), bytes.as_mut_ptr(), self.length) };
    }

    /// Copies another span of the same length into this one. They may overlap.
    pub fn copy_from(&self, other: &Span) {
        assert_eq!(other.length, self.length, "a span is copied whole");
        // SAFETY: both are valid for `length` bytes; `copy` allows overlap.
        unsafe { std::ptr::copy(other.address(), self.address(), self.length) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    #[test]
    fn what_is_filled_in_comes_out_and_stays_inside() {
        let memory = Memory::new(10).unwrap();
        let span = Span::of(&memory, 4, 6).unwrap();
        span.part(1, 3).unwrap().fill(b"abc");
        let mut out = [9; 6];
        span.copy_to(&mut out);
        assert_eq!(&out, b"\0abc\0\0");
        assert!(Span::of(&memory, 5, 6).is_none());
        assert!(span.part(6, 1).is_none());
        assert!(Span::of(&memory, usize::MAX, 2).is_none());
    }

    #[test]
    fn a_part_of_a_file_is_mapped_only_if_it_cannot_vanish() {
        let file = memfd_create("test", MemfdFlags::ALLOW_SEALING).unwrap();
        rustix::io::pwrite(&file, b"abc", 1 << 16).unwrap();
        let part = |length| Memory::in_file(file.try_clone().unwrap(), 1 << 16, length);
        assert!(part(3).is_err());
        fcntl_add_seals(&file, SealFlags::SHRINK).unwrap();
        assert!(part(4).is_err());
        let mut out = [0; 3];
        Span::of(&part(3).unwrap(), 0, 3).unwrap().copy_to(&mut out);
        assert_eq!(&out, b"abc");
    }

    struct FakeRegistration(AtomicBool, AtomicBool);

    impl DeviceRegistration for FakeRegistration {
        fn end(&self) -> bool {
            self.0.store(true, Relaxed);
            self.1.load(Relaxed)
        }
    }

    #[test]
    fn what_peers_reach_ends_with_conceal_and_the_rest_with_the_memory() {
        let memory = Memory::new(1).unwrap();
        let both: [Arc<FakeRegistration>; 2] =
            std::array::from_fn(|_| Arc::new(FakeRegistration(false.into(), true.into())));
        let [own, exposed] = [false, true].map(|exposed| RegistrationId { device: 3, exposed });
        assert!(memory.attach(own, both[0].clone()) && memory.attach(exposed, both[1].clone()));
        assert!(!memory.attach(own, both[1].clone()), "one for each use");
        both[1].1.store(false, Relaxed);
        assert!(!memory.conceal(), "the device did not confirm");
        both[1].1.store(true, Relaxed);
        assert!(memory.conceal() && memory.attached(exposed).is_none());
        assert!(!both[0].0.load(Relaxed) && memory.attached(own).is_some());
        drop(memory);
        assert!(both[0].0.load(Relaxed));
    }

    #[test]
    fn memory_lives_as_long_as_a_span_of_it() {
        let span = Span::of(&Memory::new(4096).unwrap(), 0, 3).unwrap();
        span.fill(b"xyz");
        let mut out = [0; 3];
        span.copy_to(&mut out);
        assert_eq!(&out, b"xyz");
    }
}
