//! The doorbell that wakes a sleeping end: an eventfd in its reactor, which the other end signals.
//!
//! It is edge-triggered, so each signal is reported once and the counter is never read. Flags in the shared memory
//! ([`super::ring`]) decide whether to signal; a spurious signal is harmless.
//!
//! Invariant: ringing never blocks.

use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{OFlags, fcntl_getfl};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// One end's doorbell.
pub struct Doorbell(OwnedFd);

impl Doorbell {
    /// Creates a doorbell.
    ///
    /// # Errors
    /// A file descriptor cannot be created.
    pub fn new() -> io::Result<Doorbell> {
        Ok(Doorbell(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
    }

    /// Wraps a descriptor received from the other end.
    ///
    /// # Errors
    /// Writing to it could block.
    pub fn from_peer(descriptor: OwnedFd) -> io::Result<Doorbell> {
        let flags = fcntl_getfl(&descriptor)?;
        let fits = flags.contains(OFlags::NONBLOCK) && flags.contains(OFlags::RDWR);
        fits.then_some(Doorbell(descriptor)).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, "the peer passed an invalid doorbell descriptor")
        })
    }

    /// Wakes the end that polls this doorbell.
    pub fn ring(&self) {
        // An eventfd write fails only if the counter is full, which also signals. A peer that passed some other descriptor only
        // loses its own wake-up.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
