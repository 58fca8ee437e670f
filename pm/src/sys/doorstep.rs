//! Where the kernel puts a trapped call that is taken: memory behind the [`ledger`](super::ledger), which outlives the daemon.
//!
//! The kernel hands a call over once. A daemon may be killed in that very system call, before it can write anything down; its successor finds the
//! call here.
//!
//! Invariant: a call lies here until the next one is taken, and by then it is in the ledger or answered.
#![allow(unsafe_code)]

use super::ledger::TABLE_BYTES;
use super::notify::{Listener, Notification, Received};
use memmap2::{MmapMut, MmapOptions};
use std::io;
use std::os::fd::OwnedFd;

/// The place of one call.
#[derive(Debug)]
pub struct Doorstep(MmapMut);

impl Doorstep {
    /// That of the ledger in `memory`, as the last daemon has left it.
    ///
    /// # Errors
    /// The memory cannot be extended or mapped.
    pub fn open(memory: &OwnedFd) -> io::Result<Doorstep> {
        let (start, length) = (TABLE_BYTES as u64, size_of::<Received>());
        rustix::fs::fallocate(memory, rustix::fs::FallocateFlags::empty(), start, length as u64)?;
        // SAFETY: nobody else touches these bytes: a node has one control daemon at a time, and `ssi-init` only holds the descriptor.
        Ok(Doorstep(unsafe { MmapOptions::new().offset(start).len(length).map_mut(memory) }?))
    }

    /// The call that was taken last, which may have been answered since.
    pub fn last(&self) -> Option<Notification> {
        self.0.first_chunk().map(Notification::decode).filter(|taken| taken.id != 0)
    }

    /// As [`Listener::receive`].
    ///
    /// # Errors
    /// The same.
    pub fn receive(&mut self, listener: &Listener) -> io::Result<Option<Notification>> {
        listener.receive_into(self.0.first_chunk_mut().expect("so much was mapped"))
    }
}
