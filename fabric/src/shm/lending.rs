//! Lending: the receiver maps the sender's region, so that bulk data is copied only once.
//!
//! The sender passes a memory's file over the socket when it first sends from it, and afterwards refers to it by number: 0, 1,
//! 2... The receiver reads file n from the socket at the first record that refers to n. Both keep the latest [`LENT_MAX`]
//! numbers: n replaces n - [`LENT_MAX`], and since records are read in order, no later record refers to the older one.
//!
//! Lent memory is read-only, and sealed against shrinking (an access beyond the end would raise SIGBUS).
//!
//! Invariant: neither table is longer than [`LENT_MAX`]; the sender's does not keep memory alive; nothing is mapped that could
//! shrink.

use super::messages;
use super::sys::ReadOnlyMapping;
use crate::frame::WireError;
use crate::provider::LinkError;
use crate::region::Memory;
use rustix::fs::{SealFlags, fcntl_get_seals, fstat};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};

/// The most memories that are lent at a time, in each direction.
pub const LENT_MAX: usize = 64;
/// Bytes of the message that passes a memory's file: number and length.
const MESSAGE_BYTES: usize = 16;

/// The sender's table of lent memory.
#[derive(Default)]
pub struct LentMemoryTable {
    /// The memory files passed to the receiver, with their numbers. Indexed by number modulo [`LENT_MAX`].
    entries: Vec<(u64, Weak<Memory>)>,
    next: u64,
    /// Index of the most recently used entry.
    latest: usize,
}

impl LentMemoryTable {
    /// This memory's number; its file is sent first if it has none. `None` if that fails.
    pub fn number(&mut self, memory: &Arc<Memory>, socket: impl AsFd) -> Option<u64> {
        let same = |entry: &(u64, Weak<Memory>)| std::ptr::eq(entry.1.as_ptr(), Arc::as_ptr(memory));
        if !self.entries.get(self.latest).is_some_and(same) {
            self.latest = match self.entries.iter().position(same) {
                Some(index) => index,
                None => self.pass(memory, socket)?,
            };
        }
        Some(self.entries[self.latest].0)
    }

    fn pass(&mut self, memory: &Arc<Memory>, socket: impl AsFd) -> Option<usize> {
        let mut message = [0; MESSAGE_BYTES];
        message[..8].copy_from_slice(&self.next.to_le_bytes());
        // The other end maps the file from its start.
        let end = memory.file_offset().unwrap_or(0) + memory.length() as u64;
        message[8..].copy_from_slice(&end.to_le_bytes());
        // If the socket is full or broken, the data goes through the ring instead; the receive path detects a dead link.
        messages::send(socket, &message, &[memory.file()]).ok()?;
        let index = (self.next % LENT_MAX as u64) as usize;
        let entry = (self.next, Arc::downgrade(memory));
        match self.entries.get_mut(index) {
            Some(place) => *place = entry,
            None => self.entries.push(entry),
        }
        self.next += 1;
        Some(index)
    }

    /// The number of a lent memory that has been freed, so that the other end can unmap it.
    pub fn ended(&self) -> Option<u64> {
        self.entries
            .iter()
            .find(|(number, memory)| *number != FORGOTTEN && memory.strong_count() == 0)
            .map(|(number, _)| *number)
    }

    /// Removes an entry once the other end has been notified.
    pub fn forget(&mut self, number: u64) {
        if let Some(entry) = self.entries.get_mut((number % LENT_MAX as u64) as usize) {
            *entry = (FORGOTTEN, Weak::new());
        }
    }
}

/// Marks an unused entry.
const FORGOTTEN: u64 = u64::MAX;

/// The receiver's mappings of lent memory.
#[derive(Default)]
pub struct BorrowedMappings {
    /// The mappings of the sender's memory files, with their numbers. Indexed by number modulo [`LENT_MAX`].
    entries: Vec<(u64, Option<ReadOnlyMapping>)>,
    next: u64,
}

impl BorrowedMappings {
    /// The mapping with this number; a new file is read from the socket.
    ///
    /// # Errors
    /// The number is unknown, or the file cannot be mapped.
    pub fn memory(&mut self, number: u64, socket: impl AsFd) -> Result<&ReadOnlyMapping, LinkError> {
        // Read at most one new file from the socket: the sender passes each file directly before the first ring record that refers to it.
        if number == self.next {
            self.take(socket)?;
        }
        let entry = self.entries.get((number % LENT_MAX as u64) as usize).filter(|entry| entry.0 == number);
        entry.and_then(|entry| entry.1.as_ref()).ok_or(LinkError::Wire(WireError("unknown shared buffer")))
    }

    fn take(&mut self, socket: impl AsFd) -> Result<(), LinkError> {
        let (message, descriptors) = messages::receive::<MESSAGE_BYTES>(socket)?
            .ok_or(LinkError::Wire(WireError("a shared buffer was not received")))?;
        let [file]: [OwnedFd; 1] = descriptors
            .try_into()
            .map_err(|_| LinkError::Wire(WireError("a shared buffer needs exactly one descriptor")))?;
        let word =
            |at: usize| message[at..at + 8].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let (number, length) = (word(0), word(8));
        if number != self.next {
            return Err(WireError("shared buffer id out of order").into());
        }
        let length = usize::try_from(length).map_err(|_| WireError("shared buffer too large"))?;
        check_sealed(&file, length)?;
        let entry = (number, Some(ReadOnlyMapping::map(&file, length)?));
        match self.entries.get_mut((number % LENT_MAX as u64) as usize) {
            Some(place) => *place = entry,
            None => self.entries.push(entry),
        }
        self.next += 1;
        Ok(())
    }

    /// Unmaps a memory that the other end has freed.
    pub fn forget(&mut self, number: u64) {
        let entry = self.entries.get_mut((number % LENT_MAX as u64) as usize);
        if let Some(entry) = entry.filter(|entry| entry.0 == number) {
            entry.1 = None;
        }
    }
}

/// Checks that the file has at least `length` bytes and cannot shrink.
///
/// # Errors
/// It is too short, or not sealed.
pub fn check_sealed(file: &OwnedFd, length: usize) -> io::Result<()> {
    let bad = |what| Err(io::Error::new(io::ErrorKind::InvalidData, what));
    // Only memory files have seals; for all others this fails.
    if !fcntl_get_seals(file)?.contains(SealFlags::SHRINK) {
        return bad("the other end passed memory that could shrink");
    }
    match u64::try_from(fstat(file)?.st_size) {
        Ok(size) if length > 0 && size >= length as u64 => Ok(()),
        _ => bad("the other end passed memory that is shorter than it said"),
    }
}
