//! The journal: shared memory that requests are read into. It outlives the daemon, so a restarted daemon finds the unanswered
//! requests there.
//!
//! ```text
//!  memfd:  | slot 0: header, arguments ... hole | slot 1 ... |      as many as were in use at once
//!          0                              SLOT_BYTES
//! ```
//!
//! The unused end of slot 0 is the [`StateArea`].
//!
//! Requests are not marked as answered: the kernel knows which of them it still waits for.
//!
//! A session that can have a successor reads requests only into *resident* slots, all of whose pages it has mapped. The
//! kernel takes no page fault for a reader that is being killed, and fails the request with EIO instead.
//!
//! Invariant: a slot is reused only when its request is answered and no reference to its bytes remains.
#![allow(unsafe_code)]

use crate::abi;
use crate::error::Error;
use crate::retained::SlotTrailer;
use bytes::Bytes;
use memmap2::{Advice, MmapMut, MmapOptions, MmapRaw};
use parking_lot::{Condvar, Mutex};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use rustix::io::Errno;
use std::any::Any;
use std::io;
use std::mem::offset_of;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// The distance between slots, which must be the same in all builds. Only its first pages use memory.
const SLOT_BYTES: u64 = 32 << 20;
/// Maximum requests read and not yet answered; more wait in the kernel. Each is a mapping, of which a process may have 65,530.
const SLOTS_MAX: u64 = 16_384;
/// The maximum size of a request.
const REQUEST_BYTES_MAX: u64 = 16 << 20;
/// The default number of unused slots that keep their memory.
pub(crate) const WARM_MAX: usize = 16;
const PAGE_BYTES: usize = 4_096;
/// Where a request's header has its id.
const ID_OFFSET: usize = offset_of!(abi::InHeader, unique);
/// Payloads up to this many bytes are copied, so that a file name that the filesystem keeps does not pin a slot.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// Creates an empty journal. The process that holds the mount keeps it too: see [`Config::journal`](crate::Config::journal).
///
/// # Errors
/// memfd_create(2) failed.
pub fn new_journal() -> io::Result<OwnedFd> {
    let memory = rustix::fs::memfd_create("fuse-journal", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    // Seal the file against shrinking, so that other processes can map a slot without risking SIGBUS.
    rustix::fs::fcntl_add_seals(&memory, SealFlags::SHRINK)?;
    Ok(memory)
}

type SlotAttachment = Arc<dyn Any + Send + Sync>;
/// Picks one of the warm slots, by its index.
type ChooseSlot = fn(&[WarmSlot]) -> Option<usize>;

/// One session's access to the journal and its pool of slots.
#[derive(Debug)]
pub(crate) struct Journal {
    memory: Arc<OwnedFd>,
    buffer_bytes: usize,
    warm_max: usize,
    pool: Mutex<SlotPool>,
    returned: Condvar,
    /// [`Slot::prepare_idle_slots`] has been called.
    is_prepared: AtomicBool,
    /// The number of resident slots, free or in use.
    residents: AtomicUsize,
}

/// A free slot that is still mapped.
#[derive(Debug)]
struct WarmSlot {
    slot: u64,
    buffer: MmapRaw,
    attachment: Option<SlotAttachment>,
    is_resident: bool,
}

#[derive(Debug, Default)]
struct SlotPool {
    /// Free slots that are still mapped, most recently used last.
    warm: Vec<WarmSlot>,
    /// Free slots that are unmapped and whose pages were released.
    cold: Vec<u64>,
    /// The total number of slots, free or in use.
    count: u64,
}

impl Journal {
    /// Opens the journal in `memory`, for requests of up to `buffer_bytes`. Also returns every existing slot, as the previous
    /// session left it.
    pub(crate) fn open(
        memory: Arc<OwnedFd>,
        buffer_bytes: usize,
        warm_max: usize,
    ) -> Result<(Arc<Journal>, Vec<SlotLease>), Error> {
        assert!(buffer_bytes as u64 <= REQUEST_BYTES_MAX, "a request fits into a slot");
        let count = rustix::fs::fstat(&memory).map_err(failed)?.st_size.cast_unsigned() / SLOT_BYTES;
        let pool = Mutex::new(SlotPool { count, ..SlotPool::default() });
        let journal = Arc::new(Journal {
            memory,
            buffer_bytes,
            warm_max,
            pool,
            returned: Condvar::new(),
            is_prepared: false.into(),
            residents: 0.into(),
        });
        let left = (0..count).map(|slot| journal.map(slot)).collect::<Result<_, _>>()?;
        Ok((journal, left))
    }

    /// Takes a free slot. Blocks while all slots are in use.
    pub(crate) fn lease(self: &Arc<Self>) -> Result<SlotLease, Error> {
        self.lease_by(|warm| warm.len().checked_sub(1))
    }

    /// Takes a resident slot to read a request into.
    pub(crate) fn lease_resident(self: &Arc<Self>) -> Result<SlotLease, Error> {
        let choose =
            |warm: &[WarmSlot]| warm.iter().rposition(|free| free.is_resident).or(warm.len().checked_sub(1));
        let mut lease = self.lease_by(choose)?;
        if !std::mem::replace(lease.is_resident.get_mut(), true) {
            self.residents.fetch_add(1, Relaxed);
            // If this fails, as before Linux 5.14, the read faults the pages in.
            let _ = lease.buffer.as_ref().map(|buffer| buffer.advise(Advice::PopulateWrite));
        }
        Ok(lease)
    }

    /// Returns the slot in which a request of `length` bytes is to stay. In a burst, one that leaves most of its slot
    /// empty moves to a slot that is not resident, so that the memory stays bounded.
    pub(crate) fn settle(self: &Arc<Self>, mut read: SlotLease, length: usize) -> SlotLease {
        const ID_END: usize = ID_OFFSET + size_of::<u64>();
        if self.residents.load(Relaxed) <= self.warm_max || !(ID_END..self.buffer_bytes / 2).contains(&length)
        {
            return read;
        }
        // It must not wait for a slot: this request may be the one that frees the others.
        let free = self.take(&mut self.pool.lock(), |warm| warm.iter().rposition(|free| !free.is_resident));
        let Ok(Some(mut moved)) = free else { return read };
        // The next session finds a request by its id, so a slot has one only while its request is whole.
        moved.id().store(0, SeqCst);
        for part in [0..ID_OFFSET, ID_END..length] {
            moved.as_mut()[part.clone()].copy_from_slice(&read.as_ref()[part]);
        }
        moved.id().store(read.id().load(SeqCst), SeqCst);
        read.id().store(0, SeqCst);
        moved
    }

    fn lease_by(self: &Arc<Self>, choose: ChooseSlot) -> Result<SlotLease, Error> {
        let mut pool = self.pool.lock();
        loop {
            if let Some(lease) = self.take(&mut pool, choose)? {
                return Ok(lease);
            }
            self.returned.wait(&mut pool);
        }
    }

    /// Takes the warm slot that `choose` names, or else one without pages. `None` if there is neither.
    fn take(self: &Arc<Self>, pool: &mut SlotPool, choose: ChooseSlot) -> Result<Option<SlotLease>, Error> {
        if let Some(at) = choose(&pool.warm) {
            let WarmSlot { slot, buffer, attachment, is_resident } = pool.warm.remove(at);
            return Ok(Some(SlotLease {
                slot,
                buffer: Some(buffer),
                attachment: Mutex::new(attachment),
                is_resident: is_resident.into(),
                journal: self.clone(),
            }));
        }
        if pool.cold.is_empty() && pool.count < SLOTS_MAX {
            rustix::fs::ftruncate(&self.memory, (pool.count + 1) * SLOT_BYTES).map_err(failed)?;
            pool.cold.push(pool.count);
            pool.count += 1;
        }
        pool.cold.pop().map(|slot| self.map(slot)).transpose()
    }

    fn map(self: &Arc<Self>, slot: u64) -> Result<SlotLease, Error> {
        let mapped =
            MmapOptions::new().offset(slot * SLOT_BYTES).len(self.buffer_bytes).map_raw(&*self.memory);
        Ok(SlotLease {
            slot,
            buffer: Some(mapped.map_err(failed)?),
            attachment: Mutex::default(),
            is_resident: false.into(),
            journal: self.clone(),
        })
    }
}

/// 16 MiB of the journal in which a filesystem keeps state across daemon restarts. It starts as zeros.
#[derive(Debug)]
pub struct StateArea(MmapMut);

impl StateArea {
    /// Maps the journal's state area. Call once per journal.
    pub(crate) fn of(journal: &Arc<Journal>) -> Result<StateArea, Error> {
        // Makes sure that slot 0 exists.
        drop(journal.lease()?);
        let mut place = MmapOptions::new();
        place.offset(REQUEST_BYTES_MAX).len((SLOT_BYTES - REQUEST_BYTES_MAX) as usize);
        // SAFETY: these bytes lie beyond the largest request, so no `SlotLease` maps them; the file never shrinks; and a journal has one session at a
        // time.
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

/// Exclusive use of one journal slot, which returns to the pool on drop.
#[derive(Debug)]
pub(crate) struct SlotLease {
    slot: u64,
    /// The slot's mapping; `None` only during drop.
    buffer: Option<MmapRaw>,
    attachment: Mutex<Option<SlotAttachment>>,
    is_resident: AtomicBool,
    journal: Arc<Journal>,
}

impl SlotLease {
    /// Returns the bytes `start..end`, and a `Slot` that keeps the slot from being reused.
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

    /// The id of the slot's request, for changes that the death of this process cannot tear.
    fn id(&mut self) -> &AtomicU64 {
        // SAFETY: the address is aligned and inside the mapping, and the lease is not shared.
        unsafe { AtomicU64::from_ptr(self.start().add(ID_OFFSET).cast()) }
    }

    /// The maximum size of a WRITE's data.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        self.journal.buffer_bytes - PAGE_BYTES
    }

    pub(crate) fn trailer(&self) -> &SlotTrailer {
        let at = self.journal.buffer_bytes / align_of::<SlotTrailer>() * align_of::<SlotTrailer>()
            - size_of::<SlotTrailer>();
        // SAFETY: the trailer's address is aligned and inside the mapping, any bits are valid atomics, and nothing else accesses it while the lease
        // is shared.
        unsafe { &*self.start().add(at).cast() }
    }

    /// The first `length` bytes, which nobody changes while the lease is shared.
    pub(crate) fn bytes(&self, length: usize) -> &[u8] {
        assert!(length <= self.journal.buffer_bytes, "a request lies inside its slot");
        // SAFETY: the bytes are inside the mapping. A slot is in the pool or has one lease, the file never shrinks, and a journal
        // has one session at a time.
        unsafe { std::slice::from_raw_parts(self.start(), length) }
    }

    /// Drops the value stored by [`Slot::attachment`], and frees the slot's pages from `offset` on.
    fn free_from(&self, offset: u64) {
        let attachment = self.attachment.lock().take();
        drop(attachment);
        self.journal.residents.fetch_sub(self.is_resident.swap(false, Relaxed).into(), Relaxed);
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        // A failure is harmless: the slot just keeps its memory.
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
    lease: Arc<SlotLease>,
    length: usize,
}

impl Slot {
    pub(crate) fn new(lease: Arc<SlotLease>, length: usize) -> Slot {
        Slot { lease, length }
    }

    pub(crate) fn lease(&self) -> &Arc<SlotLease> {
        &self.lease
    }

    /// A value that stays with the slot from request to request until its pages are freed, such as a registration with an
    /// RDMA device. If there is none, `create` gets the journal's file and the slot's offset and capacity.
    pub fn attachment<T: Any + Send + Sync>(
        &self,
        create: impl FnOnce(BorrowedFd<'_>, u64, usize) -> Option<T>,
    ) -> Option<Arc<T>> {
        let SlotLease { slot, journal, attachment, .. } = &*self.lease;
        let mut attachment = attachment.lock();
        if attachment.is_none() {
            *attachment =
                Some(Arc::new(create(journal.memory.as_fd(), slot * SLOT_BYTES, journal.buffer_bytes)?));
        }
        attachment.clone()?.downcast().ok()
    }

    /// Calls `prepare` with as many free slots as keep their memory, or until it returns false, so that it can give
    /// each its [`Slot::attachment`] before a request needs it. This runs on a new thread, and only once for a session.
    #[doc(hidden)]
    pub fn prepare_idle_slots(&self, prepare: impl FnMut(&Slot) -> bool + Send + 'static) {
        let journal = self.lease.journal.clone();
        if journal.is_prepared.swap(true, Relaxed) {
            return;
        }
        let run = move || {
            let slots = std::iter::from_fn(|| Some(Slot::new(Arc::new(journal.lease().ok()?), 0)));
            // All are held at once, because a returned slot would be the next to be leased.
            drop(Vec::from_iter(slots.take(journal.warm_max).take_while(prepare)));
        };
        // Without the thread, each slot gets its attachment at its first use.
        let _ = std::thread::Builder::new().name("fuse-prepare".into()).spawn(run);
    }

    /// Drops the value stored by [`Slot::attachment`], and frees the slot's pages after the end of the request. For requests that stay unanswered for
    /// long.
    pub fn shrink(&self) {
        if !self.lease.trailer().is_retained() {
            self.lease.free_from(self.length as u64);
        }
    }

    /// Frees the data of a WRITE that has been executed, but is not to be answered yet. The next session gets the
    /// request with zeros in it. Returns false, and does nothing, if anything but this value and the request's reply
    /// refers to the slot.
    #[doc(hidden)]
    pub fn discard_payload(&self) -> bool {
        let is_unused = self.is_unused();
        if is_unused {
            self.lease.free_from(PAGE_BYTES as u64);
        }
        is_unused
    }

    /// Replaces the data of a WRITE by as many other bytes, also for the next session.
    ///
    /// # Errors
    /// `EIO` if anything but this value and the request's reply refers to the slot.
    #[doc(hidden)]
    pub fn replace_payload(&self, data: &[u8]) -> Result<(), Errno> {
        let start = self.length.checked_sub(data.len()).filter(|_| self.is_unused()).ok_or(Errno::IO)?;
        let at = self.lease.slot * SLOT_BYTES + start as u64;
        let written = rustix::io::pwrite(&self.lease.journal.memory, data, at)?;
        (written == data.len()).then_some(()).ok_or(Errno::IO)
    }

    fn is_unused(&self) -> bool {
        Arc::strong_count(&self.lease) <= 2 && !self.lease.trailer().is_retained()
    }
}

impl AsRef<[u8]> for Slot {
    fn as_ref(&self) -> &[u8] {
        self.lease.bytes(self.length)
    }
}

impl AsRef<[u8]> for SlotLease {
    fn as_ref(&self) -> &[u8] {
        self.bytes(self.journal.buffer_bytes)
    }
}

impl AsMut<[u8]> for SlotLease {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `bytes`, and the lease is not shared.
        unsafe { std::slice::from_raw_parts_mut(self.start(), self.journal.buffer_bytes) }
    }
}

impl Drop for SlotLease {
    fn drop(&mut self) {
        if self.trailer().is_retained() {
            return;
        }
        let Journal { pool, returned, warm_max, .. } = &*self.journal;
        let mut pool = pool.lock();
        if let Some(buffer) = self.buffer.take().filter(|_| pool.warm.len() < *warm_max) {
            let (attachment, is_resident) = (self.attachment.get_mut().take(), *self.is_resident.get_mut());
            pool.warm.push(WarmSlot { slot: self.slot, buffer, attachment, is_resident });
        } else {
            // Dropping the attachment runs the filesystem's code, which may return other slots.
            parking_lot::MutexGuard::unlocked(&mut pool, || self.free_from(0));
            pool.cold.push(self.slot);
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
    fn the_idle_slots_are_prepared_once() {
        let (journal, (sender, prepared)) = (journal(), std::sync::mpsc::channel());
        let (_, request) = journal.lease().unwrap().hand_on(0, 0);
        for sender in [sender.clone(), sender] {
            request.prepare_idle_slots(move |slot| sender.send(slot.lease.slot).is_ok());
        }
        assert_eq!(Vec::from_iter(prepared), Vec::from_iter(1..=WARM_MAX as u64));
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

    fn is_mapped(lease: &SlotLease) -> bool {
        use std::os::unix::fs::FileExt;
        let (page, map) = (rustix::param::page_size(), std::fs::File::open("/proc/self/pagemap").unwrap());
        let mut entries = vec![0; BYTES / page * 8];
        map.read_exact_at(&mut entries, (lease.start().addr() / page * 8) as u64).unwrap();
        entries.chunks(8).all(|entry| u64::from_ne_bytes(entry.try_into().unwrap()) >> 63 == 1)
    }

    #[test]
    fn every_request_is_read_into_mapped_pages_and_a_burst_of_small_ones_takes_little_memory() {
        let journal = journal();
        let read = |number: u8| {
            let mut lease = journal.lease_resident().unwrap();
            assert!(is_mapped(&lease), "request {number}");
            lease.as_mut()[..100].fill(number);
            journal.settle(lease, 100).hand_on(0, 100).1
        };
        for _ in 0..2 {
            let burst = Vec::from_iter((1..=200).map(read));
            assert!((1..=200).zip(&burst).all(|(number, slot)| slot.as_ref() == [number; 100]));
            assert_eq!(journal.residents.load(Relaxed), WARM_MAX + 1);
            burst[..3].iter().for_each(Slot::shrink);
        }
    }

    #[test]
    fn the_memory_of_a_burst_is_given_back() {
        let journal = journal();
        let mut leases: Vec<SlotLease> = (0..100).map(|_| journal.lease().unwrap()).collect();
        leases.iter_mut().for_each(|lease| lease.as_mut()[..BYTES - 100].fill(7));
        let used = || rustix::fs::fstat(&journal.memory).unwrap().st_blocks as usize;
        let each = used() / leases.len();
        drop(leases);
        assert_eq!(used(), WARM_MAX * each);
    }
}
