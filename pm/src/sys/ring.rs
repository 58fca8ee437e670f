//! The calls of io_uring(7), and access to the memory that a ring shares with the kernel.
#![allow(unsafe_code)]

use super::native;
use rustix::io::{Errno, Result};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};

/// The words of `struct io_uring_params` from `sq_off` on, which say where this kernel keeps each part of a ring.
pub type Offsets = [u32; 20];

/// Makes a ring without any option.
pub fn create(entries: u32) -> Result<(OwnedFd, Offsets)> {
    let mut parameters = [0u32; 30];
    // SAFETY: the kernel reads and writes one `io_uring_params`, and the new descriptor has no other owner.
    let ring = unsafe {
        native::call(libc::SYS_io_uring_setup, [entries.into(), parameters.as_mut_ptr() as u64, 0, 0, 0])
            .map(|fd| OwnedFd::from_raw_fd(fd as i32))
    };
    Ok((ring.map_err(Errno::from_raw_os_error)?, std::array::from_fn(|index| parameters[10 + index])))
}

/// Submits up to `count` requests, and returns how many the kernel took.
pub fn submit(ring: &OwnedFd, count: u32) -> Result<u32> {
    // SAFETY: plain numbers. Without a signal mask, the kernel ignores the sixth argument.
    unsafe { native::call(libc::SYS_io_uring_enter, [ring.as_raw_fd() as u64, count.into(), 0, 0, 0]) }
        .map(|taken| taken as u32)
        .map_err(Errno::from_raw_os_error)
}

/// False if the ring has an eventfd or restrictions, or belongs to one thread.
pub fn would_take_eventfd(ring: &OwnedFd) -> bool {
    const REGISTER_EVENTFD: u64 = 4;
    // SAFETY: the argument is null. The kernel reads it after all other checks, so nothing is registered.
    unsafe {
        native::call(libc::SYS_io_uring_register, [ring.as_raw_fd() as u64, REGISTER_EVENTFD, 0, 1, 0])
            == Err(libc::EFAULT)
    }
}

/// A part of a ring, mapped into this process.
#[derive(Debug)]
pub struct RingMemory {
    start: *mut AtomicU32,
    bytes: usize,
}

impl RingMemory {
    /// The kernel refuses a length that exceeds the part, or else leaves the excess without pages. So `bytes` must not.
    pub fn map(ring: &OwnedFd, offset: u64, bytes: usize) -> Result<RingMemory> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses the address, so the mapping replaces nothing.
        let start = unsafe { mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, ring, offset) }?;
        Ok(RingMemory { start: start.cast(), bytes })
    }

    fn words(&self) -> &[AtomicU32] {
        // SAFETY: the mapping is aligned and lives as long as `self`. Others may change it, which atomics allow.
        unsafe { std::slice::from_raw_parts(self.start, self.bytes / 4) }
    }

    pub fn load(&self, offset: u32) -> u32 {
        self.words()[offset as usize / 4].load(Ordering::Acquire)
    }

    pub fn store(&self, offset: u32, value: u32) {
        self.words()[offset as usize / 4].store(value, Ordering::Release);
    }

    pub fn read(&self) -> Vec<u32> {
        self.words().iter().map(|word| word.load(Ordering::Acquire)).collect()
    }

    /// Overwrites the first words.
    pub fn write(&self, values: &[u32]) {
        self.words().iter().zip(values).for_each(|(word, value)| word.store(*value, Ordering::Release));
    }
}

impl Drop for RingMemory {
    fn drop(&mut self) {
        // SAFETY: `map` has made this mapping, and no reference into it outlives `self`.
        let _ = unsafe { munmap(self.start.cast(), self.bytes) };
    }
}
