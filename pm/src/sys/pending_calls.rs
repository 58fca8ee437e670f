//! The table of trapped calls that the control daemon has received from the kernel and not yet completed.
//!
//! It lives in a memfd held by `ssi-init`, so that a restarted daemon can complete its predecessor's calls: the kernel delivers a
//! notification once, and the caller would block for ever. The table has a fixed size, and only the current control daemon writes
//! it:
//!
//! ```text
//!  slot: 0        8       12      16                                 64
//!        | id u64 | nr u32 | pid  | six arguments, u64 each          |   id 0: the slot is free
//! ```
//!
//! All numbers are little-endian. Invariant: a slot is written whole by one pwrite.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

#[doc(hidden)]
pub use crate::compat::sys_pending_calls::*;

/// How many trapped calls may be in flight at once.
pub const SLOTS: usize = 4_096;
const SLOT_BYTES: usize = 64;
pub(super) const TABLE_BYTES: usize = SLOTS * SLOT_BYTES;

/// A trapped call that was received and not yet completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingCall {
    /// The call's index in the table, once recorded.
    pub slot: u32,
    /// The kernel's id of the notification; never 0.
    pub id: u64,
    /// System call number.
    pub nr: u32,
    /// The caller's thread id, in the pid namespace of the reader of the listener.
    pub pid: u32,
    /// The call's arguments.
    pub args: [u64; 6],
}

impl PendingCall {
    fn encode(&self) -> [u8; SLOT_BYTES] {
        let mut slot = [0; SLOT_BYTES];
        slot[..8].copy_from_slice(&self.id.to_le_bytes());
        slot[8..12].copy_from_slice(&self.nr.to_le_bytes());
        slot[12..16].copy_from_slice(&self.pid.to_le_bytes());
        for (place, arg) in slot[16..].as_chunks_mut::<8>().0.iter_mut().zip(self.args) {
            *place = arg.to_le_bytes();
        }
        slot
    }

    fn decode(place: u32, slot: &[u8]) -> Option<PendingCall> {
        let u64_at = |at: usize| Some(u64::from_le_bytes(*slot.get(at..)?.first_chunk()?));
        let u32_at = |at: usize| Some(u32::from_le_bytes(*slot.get(at..)?.first_chunk()?));
        let id = u64_at(0).filter(|id| *id != 0)?;
        let mut args = [0; 6];
        for (n, arg) in args.iter_mut().enumerate() {
            *arg = u64_at(16 + 8 * n)?;
        }
        Some(PendingCall { slot: place, id, nr: u32_at(8)?, pid: u32_at(12)?, args })
    }
}

/// The open table. Its only writer is the control daemon that `ssi-init` accepted last.
#[derive(Debug)]
pub struct PendingCalls {
    memory: OwnedFd,
    taken: Vec<u64>,
}

impl PendingCalls {
    /// A new, empty table in anonymous memory.
    ///
    /// # Errors
    /// memfd_create(2) or ftruncate(2) failed.
    pub fn create() -> io::Result<OwnedFd> {
        let memory = rustix::fs::memfd_create("ssi-ledger", rustix::fs::MemfdFlags::CLOEXEC)?;
        rustix::fs::ftruncate(&memory, TABLE_BYTES as u64)?;
        Ok(memory)
    }

    /// Opens the table that a predecessor may have left entries in.
    ///
    /// # Errors
    /// The descriptor cannot be read.
    pub fn open(memory: OwnedFd) -> io::Result<PendingCalls> {
        let mut pending_calls = PendingCalls { memory, taken: vec![0; SLOTS] };
        for entry in pending_calls.scan()? {
            pending_calls.taken[entry.slot as usize] = entry.id;
        }
        Ok(pending_calls)
    }

    fn scan(&self) -> io::Result<Vec<PendingCall>> {
        let mut table = vec![0; TABLE_BYTES];
        let mut filled = 0;
        while filled < table.len() {
            let n = rustix::io::pread(self.memory.as_fd(), &mut table[filled..], filled as u64)?;
            if n == 0 {
                break;
            }
            filled += n;
        }
        let slots = (0..).zip(table[..filled].as_chunks::<SLOT_BYTES>().0);
        Ok(slots.filter_map(|(place, slot)| PendingCall::decode(place, slot)).collect())
    }

    /// Records `entry` as pending and sets its `slot`.
    ///
    /// # Errors
    /// The table is full (`StorageFull`: fail the call with EAGAIN at once), or it cannot be written.
    pub fn record(&mut self, entry: &mut PendingCall) -> io::Result<()> {
        let free = self.taken.iter().position(|id| *id == 0).ok_or(io::ErrorKind::StorageFull)?;
        rustix::io::pwrite(&self.memory, &entry.encode(), (free * SLOT_BYTES) as u64)?;
        self.taken[free] = entry.id;
        entry.slot = free as u32;
        Ok(())
    }

    /// Removes the call with this id, once it is completed or its caller is gone.
    ///
    /// # Errors
    /// The table cannot be written.
    pub fn clear(&mut self, id: u64) -> io::Result<()> {
        if let Some(slot) = self.taken.iter().position(|taken| *taken == id) {
            rustix::io::pwrite(&self.memory, &[0; SLOT_BYTES], (slot * SLOT_BYTES) as u64)?;
            self.taken[slot] = 0;
        }
        Ok(())
    }

    /// Every pending call, including a previous daemon's.
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn pending(&self) -> io::Result<Vec<PendingCall>> {
        self.scan()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_finds_exactly_what_was_not_answered() {
        let memory = PendingCalls::create().unwrap();
        let mut first = PendingCalls::open(memory.try_clone().unwrap()).unwrap();
        let entry =
            |id| PendingCall { slot: id as u32 - 1, id, nr: 62, pid: 7, args: [id, 2, 3, 4, 5, u64::MAX] };
        for id in 1..=3 {
            first.record(&mut entry(id)).unwrap();
        }
        first.clear(2).unwrap();
        drop(first);
        let mut second = PendingCalls::open(memory).unwrap();
        assert_eq!(second.pending().unwrap(), [entry(1), entry(3)]);
        second.clear(1).unwrap();
        second.clear(3).unwrap();
        assert_eq!(second.pending().unwrap(), []);
    }

    #[test]
    fn a_full_table_says_so() {
        let mut pending_calls = PendingCalls::open(PendingCalls::create().unwrap()).unwrap();
        for id in 1..=SLOTS as u64 {
            pending_calls.record(&mut PendingCall { id, ..PendingCall::default() }).unwrap();
        }
        let error =
            pending_calls.record(&mut PendingCall { id: 1 << 40, ..PendingCall::default() }).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
