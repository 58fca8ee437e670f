//! Raw access to memory that another process uses concurrently; all unsafe code of this provider.
//!
//! Invariant: every access is bounds-checked here, control words are atomic, and everything else is copied. No reference into the
//! memory is handed out except to an atomic, so the other process's writes cannot cause undefined behaviour.
#![allow(unsafe_code)]

use crate::region::Span;
use bytes::BytesMut;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::io;
use std::os::fd::AsFd;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

/// A mapping of a memory file, shared with another process.
pub struct SharedMapping {
    start: NonNull<u8>,
    length: usize,
}

// SAFETY: the mapping belongs to this value until it is dropped, and is reached through atomics and raw copies only.
unsafe impl Send for SharedMapping {}
// SAFETY: as above; concurrent access by two threads is no different from that by two processes.
unsafe impl Sync for SharedMapping {}

impl SharedMapping {
    /// Maps the first `length` bytes of a file. The caller must have checked that it is long enough and sealed against shrinking:
    /// an access beyond the end would raise SIGBUS.
    ///
    /// # Errors
    /// mmap(2).
    pub fn map(file: impl AsFd, length: usize) -> io::Result<SharedMapping> {
        SharedMapping::map_as(file, length, ProtFlags::READ | ProtFlags::WRITE)
    }

    fn map_as(file: impl AsFd, length: usize, protection: ProtFlags) -> io::Result<SharedMapping> {
        // SAFETY: a fresh shared mapping at an address that the kernel chooses; it is unmapped once, in drop.
        let start = unsafe { mmap(std::ptr::null_mut(), length, protection, MapFlags::SHARED, file, 0) }?;
        let start = NonNull::new(start.cast()).ok_or_else(|| io::Error::other("mmap gave the null page"))?;
        Ok(SharedMapping { start, length })
    }

    #[inline]
    fn holds(&self, at: usize, length: usize) -> bool {
        at.checked_add(length).is_some_and(|end| end <= self.length)
    }

    #[inline]
    fn address(&self, at: usize, length: usize) -> *mut u8 {
        assert!(self.holds(at, length), "a part of shared memory lies inside it");
        // SAFETY: `at` is at most the length of the mapping, as was just checked.
        unsafe { self.start.as_ptr().add(at) }
    }

    /// The word at `at`, which is a multiple of 8.
    #[inline]
    pub fn word(&self, at: usize) -> &AtomicU64 {
        assert!(at.is_multiple_of(8), "a word lies at a multiple of its size");
        // SAFETY: eight bytes inside a writable mapping that lives as long as `self`, aligned (a mapping begins at a page); this
        // end reaches words through atomics only, and what the other process does there is outside of this program.
        unsafe { AtomicU64::from_ptr(self.address(at, 8).cast()) }
    }

    /// Copies bytes in.
    #[inline]
    pub fn write(&self, at: usize, bytes: &[u8]) {
        let to = self.address(at, bytes.len());
        // SAFETY: both are valid for the length; a Rust slice never lies inside shared memory, so they do not overlap.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
    }

    /// Copies in `length` bytes of a span, starting at its offset `from`.
    #[inline]
    pub fn write_span(&self, at: usize, span: &Span, from: usize, length: usize) {
        let to = self.address(at, length);
        assert!(from + length <= span.length(), "what is copied of a span lies inside it");
        // SAFETY: both are valid for the length (just checked); `copy` allows them to overlap.
        unsafe { std::ptr::copy(span.address().add(from), to, length) };
    }

    /// Copies bytes out.
    #[inline]
    pub fn read(&self, at: usize, bytes: &mut [u8]) {
        let from = self.address(at, bytes.len());
        // SAFETY: as in `write`, with source and destination swapped.
        unsafe { std::ptr::copy_nonoverlapping(from, bytes.as_mut_ptr(), bytes.len()) };
    }

    /// Appends `length` bytes to `out`, which must have room for them.
    #[inline]
    pub fn append_to(&self, at: usize, length: usize, out: &mut BytesMut) {
        let from = self.address(at, length);
        let spare = out.spare_capacity_mut();
        assert!(spare.len() >= length, "who appends has made room");
        // SAFETY: both are valid for the length (just checked) and lie in different memory.
        unsafe { std::ptr::copy_nonoverlapping(from, spare.as_mut_ptr().cast(), length) };
        let filled = out.len() + length;
        // SAFETY: the copy has initialised the bytes up to there, which the capacity includes.
        unsafe { out.set_len(filled) };
    }

    /// Copies `length` bytes into a span, from `to` on.
    #[inline]
    pub fn read_span(&self, at: usize, span: &Span, to: usize, length: usize) {
        let from = self.address(at, length);
        assert!(to + length <= span.length(), "what is copied into a span lies inside it");
        // SAFETY: both are valid for the length (just checked); `copy` allows them to overlap.
        unsafe { std::ptr::copy(from, span.address().add(to), length) };
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: mapped in `map_as` with this length; references to words do not outlive `self`.
        let unmapped = unsafe { munmap(self.start.as_ptr().cast(), self.length) };
        debug_assert!(unmapped.is_ok(), "a mapping of ours can be unmapped");
    }
}

/// Memory of another process, mapped for reading only.
pub struct ReadOnlyMapping(SharedMapping);

impl ReadOnlyMapping {
    /// Maps a file that the caller has checked to be long enough and sealed against shrinking.
    ///
    /// # Errors
    /// mmap(2).
    pub fn map(file: impl AsFd, length: usize) -> io::Result<ReadOnlyMapping> {
        SharedMapping::map_as(file, length, ProtFlags::READ).map(ReadOnlyMapping)
    }

    /// True if the range lies inside the mapping.
    pub fn holds(&self, at: usize, length: usize) -> bool {
        self.0.holds(at, length)
    }

    /// Fills a span from offset `at`. The range must lie inside the mapping.
    pub fn read_span(&self, at: usize, span: &Span) {
        self.0.read_span(at, span, 0, span.length());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::Memory;

    #[test]
    fn what_one_mapping_writes_another_reads() {
        let memory = Memory::new(4096).unwrap();
        let foreign = ReadOnlyMapping::map(memory.file(), 4096).unwrap();
        let span = |at, length| Span::of(&memory, at, length).unwrap();
        span(100, 3).fill(b"abc");
        foreign.read_span(100, &span(200, 3));
        let mut out = [0; 3];
        span(200, 3).copy_to(&mut out);
        assert_eq!(&out, b"abc");
        assert!(foreign.holds(4095, 1) && !foreign.holds(4095, 2) && !foreign.holds(usize::MAX, 2));
    }
}
