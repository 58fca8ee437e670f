//! The buffer into which the kernel writes a received notification. It follows the table of pending calls in a memfd that
//! outlives the daemon.
//!
//! The kernel delivers a notification once. If the daemon is killed in that very system call, before it can record the call, its
//! successor finds it here.
//!
//! Invariant: a call stays here until the next is received, by which time it is recorded or completed.
#![allow(unsafe_code)]

use super::notify::{Listener, Notification, RawNotification};
use super::pending_calls::TABLE_BYTES;
use memmap2::{MmapMut, MmapOptions};
use std::io;
use std::os::fd::OwnedFd;

#[doc(hidden)]
pub use crate::compat::sys_receive_slot::*;

/// A persistent buffer for one notification.
#[derive(Debug)]
pub struct ReceiveSlot(MmapMut);

impl ReceiveSlot {
    /// Maps the slot in `memory`, as the previous daemon left it.
    ///
    /// # Errors
    /// The memory cannot be extended or mapped.
    pub fn open(memory: &OwnedFd) -> io::Result<ReceiveSlot> {
        let (start, length) = (TABLE_BYTES as u64, size_of::<RawNotification>());
        rustix::fs::fallocate(memory, rustix::fs::FallocateFlags::empty(), start, length as u64)?;
        // SAFETY: no other process touches these bytes: a node has one control daemon at a time, and `ssi-init` only holds the descriptor.
        Ok(ReceiveSlot(unsafe { MmapOptions::new().offset(start).len(length).map_mut(memory) }?))
    }

    /// The last call received, which may have been completed since.
    pub fn last(&self) -> Option<Notification> {
        self.0.first_chunk().map(Notification::decode).filter(|taken| taken.id != 0)
    }

    /// As [`Listener::receive`].
    ///
    /// # Errors
    /// The errors of [`Listener::receive`].
    pub fn receive(&mut self, listener: &Listener) -> io::Result<Option<Notification>> {
        listener.receive_into(self.0.first_chunk_mut().expect("so much was mapped"))
    }
}
