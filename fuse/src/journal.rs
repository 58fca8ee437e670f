//! The memory that requests are read into. It outlives the daemon, so the next one finds there what was taken and not answered.
//!
//! ```text
//!  memfd:  | slot 0: header, arguments ... hole | slot 1 ... |      as many as were in use at once
//!          0                              SLOT_BYTES
//! ```
//!
//! The end of slot 0's hole is the [`StateArea`].
//!
//! Nothing is copied, and nothing is struck out: which of the requests are still waited for the kernel knows.
//!
//! Invariant: a slot is read into again only when its request is answered and nobody has its bytes any more.
#![allow(unsafe_code)]

use crate::error::Error;
use crate::retained::Trailer;
use bytes::Bytes;
use memmap2::{MmapMut, MmapOptions, MmapRaw};
use parking_lot::{Condvar, Mutex};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use std::any::Any;
use std::io;
use std::sync::Arc;

/// From one slot to the next, in all builds. Only what a request has filled takes memory.
const SLOT_BYTES: u64 = 32 << 20;
/// Requests that are taken and not answered; more wait in the kernel. Each is a mapping, of which a process may have 65,530.
const SLOTS_MAX: u64 = 16_384;
/// The most that a request can fill.
const REQUEST_BYTES_MAX: u64 = 16 << 20;
/// Unused slots that keep their memory, unless the filesystem wants another number.
pub(crate) const WARM_MAX: usize = 16;
const PAGE_BYTES: usize = 4_096;
/// Payloads up to this many bytes are copied, so that a name that is kept does not hold a slot.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// An empty journal, for whoever holds a mount to keep beside it: see [`Config::journal`](crate::Config::journal).
///
/// # Errors
/// memfd_create(2) failed.
pub fn new_journal() -> io::Result<OwnedFd> {
    let memory = rustix::fs::memfd_create("fuse-journal", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    // Other processes can then map a slot without risking SIGBUS.
    rustix::fs::fcntl_add_seals(&memory, SealFlags::SHRINK)?;
    Ok(memory)
}

type Attachment = Arc<dyn Any + Send + Sync>;

/// The slots, as one session has them.
#[derive(Debug)]
pub(crate) struct Journal {
    memory: Arc<OwnedFd>,
    buffer_bytes: usize,
    warm_max: usize,
    stock: Mutex<Stock>,
    returned: Condvar,
}

#[derive(Debug, Default)]
struct Stock {
    /// Unused and mapped, the last used at the end.
    warm: Vec<(u64, MmapRaw, Option<Attachment>)>,
    /// Unused, and holes.
    cold: Vec<u64>,
    /// All that there are.
    count: u64,
}

impl Journal {
    /// Takes `memory` over, for requests of `buffer_bytes` at most; gives back every slot that is there, too, as the last session has left it.
    pub(crate) fn open(
        memory: Arc<OwnedFd>,
        buffer_bytes: usize,
        warm_max: usize,
    ) -> Result<(Arc<Journal>, Vec<Lease>), Error> {
        assert!(buffer_bytes as u64 <= REQUEST_BYTES_MAX, "a request fits into a slot");
        let count = rustix::fs::fstat(&memory).map_err(failed)?.st_size.cast_unsigned() / SLOT_BYTES;
        let stock = Mutex::new(Stock { count, ..Stock::default() });
        let journal = Arc::new(Journal { memory, buffer_bytes, warm_max, stock, returned: Condvar::new() });
        let left = (0..count).map(|slot| journal.map(slot)).collect::<Result<_, _>>()?;
        Ok((journal, left))
    }

    /// A slot to read into; waits while all are in use.
    pub(crate) fn lease(self: &Arc<Self>) -> Result<Lease, Error> {
        let mut stock = self.stock.lock();
        loop {
            if let Some((slot, buffer, attachment)) = stock.warm.pop() {
                return Ok(Lease {
                    slot,
                    buffer: Some(buffer),
                    attachment: Mutex::new(attachment),
                    journal: self.clone(),
                });
            }
            if let Some(slot) = stock.cold.pop() {
                return self.map(slot);
            }
            if stock.count < SLOTS_MAX {
                rustix::fs::ftruncate(&self.memory, (stock.count + 1) * SLOT_BYTES).map_err(failed)?;
                stock.count += 1;
                return self.map(stock.count - 1);
            }
            self.returned.wait(&mut stock);
        }
    }

    fn map(self: &Arc<Self>, slot: u64) -> Result<Lease, Error> {
        let mapped =
            MmapOptions::new().offset(slot * SLOT_BYTES).len(self.buffer_bytes).map_raw(&*self.memory);
        Ok(Lease {
            slot,
            buffer: Some(mapped.map_err(failed)?),
            attachment: Mutex::default(),
            journal: self.clone(),
        })
    }
}

/// 16 MiB of the journal in which a filesystem keeps what its next daemon must know. It starts as zeros.
#[derive(Debug)]
pub struct StateArea(MmapMut);

impl StateArea {
    /// To be called once for a journal.
    pub(crate) fn of(journal: &Arc<Journal>) -> Result<StateArea, Error> {
        // Makes sure that slot 0 exists.
        drop(journal.lease()?);
        let mut place = MmapOptions::new();
        place.offset(REQUEST_BYTES_MAX).len((SLOT_BYTES - REQUEST_BYTES_MAX) as usize);
        // SAFETY: no lease reaches these bytes, the file never shrinks, and a journal has one session at a time.
        unsafe { place.map_mut(&*journal.memory) }.map(StateArea).map_err(failed)
    }
}

impl AsRef<[u8]> for StateArea {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<[u8]> for StateArea {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

fn failed(error: impl Into<io::Error>) -> Error {
    Error::Journal(error.into())
}

/// A slot, which goes back to the journal when nobody needs it any more.
#[derive(Debug)]
pub(crate) struct Lease {
    slot: u64,
    /// There until it is dropped.
    buffer: Option<MmapRaw>,
    attachment: Mutex<Option<Attachment>>,
    journal: Arc<Journal>,
}

impl Lease {
    /// The bytes `start..end`, and what keeps the slot as it is.
    pub(crate) fn hand_on(self, start: usize, end: usize) -> (Bytes, Slot) {
        let slot = Slot::new(Arc::new(self), end);
        let body = match end - start <= COPIED_BYTES_MAX {
            true => Bytes::copy_from_slice(&slot.as_ref()[start..]),
            false => Bytes::from_owner(slot.clone()).slice(start..),
        };
        (body, slot)
    }

    pub(crate) fn start(&self) -> *mut u8 {
        self.buffer.as_ref().expect("taken only on drop").as_mut_ptr()
    }

    /// The longest WRITE.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        self.journal.buffer_bytes - PAGE_BYTES
    }

    pub(crate) fn trailer(&self) -> &Trailer {
        let at =
            self.journal.buffer_bytes / align_of::<Trailer>() * align_of::<Trailer>() - size_of::<Trailer>();
        // SAFETY: the place is aligned and inside the mapping, any bits are valid atomics, and nothing else accesses it while
        // the lease is shared.
        unsafe { &*self.start().add(at).cast() }
    }

    /// The first `length` bytes, which nobody changes while the lease is shared.
    pub(crate) fn bytes(&self, length: usize) -> &[u8] {
        assert!(length <= self.journal.buffer_bytes, "a request lies inside its slot");
        // SAFETY: the bytes are inside the mapping. A slot is in the stock or has one lease, the file never shrinks, and a
        // journal has one session at a time.
        unsafe { std::slice::from_raw_parts(self.start(), length) }
    }

    /// Drops the attachment and frees the pages from `offset` on.
    fn free_from(&self, offset: u64) {
        let attachment = self.attachment.lock().take();
        drop(attachment);
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        // On failure the slot only keeps its memory.
        let _ = rustix::fs::fallocate(
            &self.journal.memory,
            hole,
            self.slot * SLOT_BYTES + offset,
            REQUEST_BYTES_MAX - offset,
        );
    }
}

/// The journal slot that holds one request, header included. The data of a WRITE is its last bytes.
#[derive(Clone, Debug)]
pub struct Slot {
    lease: Arc<Lease>,
    length: usize,
}

impl Slot {
    pub(crate) fn new(lease: Arc<Lease>, length: usize) -> Slot {
        Slot { lease, length }
    }

    pub(crate) fn lease(&self) -> &Arc<Lease> {
        &self.lease
    }

    /// A value that stays with the slot from request to request until its pages are freed, such as a registration with an
    /// RDMA device. If there is none, `create` gets the journal's file and the slot's offset and capacity.
    pub fn attachment<T: Any + Send + Sync>(
        &self,
        create: impl FnOnce(BorrowedFd<'_>, u64, usize) -> Option<T>,
    ) -> Option<Arc<T>> {
        let Lease { slot, journal, attachment, .. } = &*self.lease;
        let mut attachment = attachment.lock();
        if attachment.is_none() {
            *attachment =
                Some(Arc::new(create(journal.memory.as_fd(), slot * SLOT_BYTES, journal.buffer_bytes)?));
        }
        attachment.clone()?.downcast().ok()
    }

    /// Drops the attachment and frees the pages behind the request. For requests that wait long.
    pub fn shrink(&self) {
        if !self.lease.trailer().is_retained() {
            self.lease.free_from(self.length as u64);
        }
    }
}

impl AsRef<[u8]> for Slot {
    fn as_ref(&self) -> &[u8] {
        self.lease.bytes(self.length)
    }
}

impl AsRef<[u8]> for Lease {
    fn as_ref(&self) -> &[u8] {
        self.bytes(self.journal.buffer_bytes)
    }
}

impl AsMut<[u8]> for Lease {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `bytes`, and the lease is not shared.
        unsafe { std::slice::from_raw_parts_mut(self.start(), self.journal.buffer_bytes) }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.trailer().is_retained() {
            return;
        }
        let Journal { stock, returned, warm_max, .. } = &*self.journal;
        let mut stock = stock.lock();
        if let Some(buffer) = self.buffer.take().filter(|_| stock.warm.len() < *warm_max) {
            stock.warm.push((self.slot, buffer, self.attachment.get_mut().take()));
        } else {
            // Dropping the attachment runs the filesystem's code, which may return other slots.
            parking_lot::MutexGuard::unlocked(&mut stock, || self.free_from(0));
            stock.cold.push(self.slot);
        }
        returned.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 128 << 10;

    fn journal() -> Arc<Journal> {
        Journal::open(Arc::new(new_journal().unwrap()), BYTES, WARM_MAX).unwrap().0
    }

    #[test]
    fn a_slot_is_kept_until_its_request_is_answered_and_a_long_payload_is_dropped() {
        for (length, holds) in [(10, false), (50 << 10, true)] {
            let journal = journal();
            let (payload, request) = journal.lease().unwrap().hand_on(0, length);
            assert_eq!((payload.len(), payload.as_ptr() == request.as_ref().as_ptr()), (length, holds));
            assert_ne!(journal.lease().unwrap().slot, 0);
            drop(request);
            assert_eq!(journal.lease().unwrap().slot != 0, holds);
            drop(payload);
            assert_eq!(journal.lease().unwrap().slot, 0);
        }
    }

    #[test]
    fn an_attachment_lasts_as_long_as_the_pages_of_its_slot() {
        let journal = journal();
        let attach = |slot: &Slot, value: u8| *slot.attachment(|_, _, _| Some(value)).unwrap();
        let mut lease = journal.lease().unwrap();
        lease.as_mut()[..BYTES - 100].fill(7);
        assert_eq!(attach(&lease.hand_on(0, BYTES).1, 1), 1);
        let (_, slot) = journal.lease().unwrap().hand_on(0, 100);
        assert_eq!(attach(&slot, 2), 1);
        slot.shrink();
        assert_eq!((attach(&slot, 3), slot.as_ref()), (3, &[7; 100][..]));
        assert!((rustix::fs::fstat(&journal.memory).unwrap().st_blocks as usize) < BYTES / 512);
    }

    #[test]
    fn retained_writes_and_the_state_area_reach_the_next_session() {
        let first = journal();
        StateArea::of(&first).unwrap().as_mut()[..5].copy_from_slice(b"state");
        let mut lease = first.lease().unwrap();
        lease.as_mut()[80..83].copy_from_slice(b"one");
        let (_, slot) = lease.hand_on(0, 83);
        slot.shrink();
        let mut write = crate::RetainedWrite::new(&slot, 2, 7, 100, 3);
        write.extend(4, b"two");
        slot.shrink();
        drop((slot, write));
        assert_eq!(first.lease().unwrap().slot, 1);

        let (second, mut left) = Journal::open(first.memory.clone(), BYTES, WARM_MAX).unwrap();
        assert_eq!(&StateArea::of(&second).unwrap().as_ref()[..5], b"state");
        let write = crate::RetainedWrite::inherit(left.remove(0));
        assert_eq!((write.ino(), write.range(), write.last_unique()), (7, 100..106, 4));
        assert_eq!(write.data().1, "onetwo");
        let write = write.roll_back();
        assert_eq!(write.data().1, "one");
        write.finish();
        assert_eq!(second.lease().unwrap().slot, 0);
    }

    #[test]
    fn the_memory_of_a_burst_is_given_back() {
        let journal = journal();
        let mut leases: Vec<Lease> = (0..100).map(|_| journal.lease().unwrap()).collect();
        leases.iter_mut().for_each(|lease| lease.as_mut()[..BYTES - 100].fill(7));
        let used = || rustix::fs::fstat(&journal.memory).unwrap().st_blocks as usize;
        let each = used() / leases.len();
        drop(leases);
        assert_eq!(used(), WARM_MAX * each);
    }
}
