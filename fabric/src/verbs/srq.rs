//! Shared receive queues: buffers into which any of a device's queue pairs receives.
//!
//! Owns the queue and the memory of its buffers (slots). Invariant: a slot is posted to the device, awaits reposting, or belongs
//! to exactly one `ReceivedMessage`; peers have no key to it. So a received message may hand out a reference to its bytes, and
//! its slot is reposted only after it is dropped.
#![allow(unsafe_code)]

use super::completion::{Completion, CompletionError, WorkId, immediate_of};
use super::ffi::{self, RecvWr, Sge, Srq, SrqInitAttr};
use super::memory::{MemoryRegion, ProtectionDomain, RemoteAccess};
use super::{Device, Error};
use parking_lot::Mutex;
use std::fmt;
use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Slots are reposted in batches of this size, so up to `REPOST_BATCH - 1` free slots may be unposted.
pub const REPOST_BATCH: usize = 16;

/// The next queue's id, which distinguishes the completions of queues that share a completion queue.
static NEXT_IDENTITY: AtomicU32 = AtomicU32::new(0);

/// A shared receive queue and its slots.
pub struct SharedReceiveQueue {
    raw: NonNull<Srq>,
    identity: u32,
    slot_length: u32,
    /// Which slots are posted.
    posted: Box<[AtomicBool]>,
    /// Slots that await reposting; never more than there are slots.
    idle: Mutex<Vec<u32>>,
    region: MemoryRegion,
    domain: Arc<ProtectionDomain>,
}

// SAFETY: see `Device`: libibverbs and a context's operations may be called from any thread.
unsafe impl Send for SharedReceiveQueue {}
// SAFETY: as above.
unsafe impl Sync for SharedReceiveQueue {}

impl SharedReceiveQueue {
    /// Creates a queue of `slots` buffers of `slot_length` bytes each, and posts them all.
    ///
    /// # Errors
    /// `TooMuch` if `slots` exceeds the device's limit, `Device` if the queue or its memory cannot be allocated.
    pub fn create(domain: &Arc<ProtectionDomain>, slots: u32, slot_length: u32) -> Result<Arc<Self>, Error> {
        let device = domain.device();
        let limit = device.limits().shared_queue_depth as usize;
        if slots as usize > limit {
            let what = "buffers of a shared receive queue";
            return Err(Error::TooMuch { what, value: slots as usize, limit });
        }
        let length = slots as usize * slot_length as usize;
        let region = MemoryRegion::allocate(domain, length, RemoteAccess::LOCAL)?;
        let mut attr =
            SrqInitAttr { srq_context: std::ptr::null_mut(), max_wr: slots, max_sge: 1, srq_limit: 0 };
        // SAFETY: a live domain and a structure of the header's size.
        let raw = NonNull::new(unsafe { (device.library().create_srq)(domain.raw(), &mut attr) })
            .ok_or_else(|| device.failed("make a shared receive queue"))?;
        let queue = Self {
            raw,
            identity: NEXT_IDENTITY.fetch_add(1, Ordering::Relaxed) & 0x7fff_ffff,
            slot_length,
            posted: (0..slots).map(|_| AtomicBool::new(false)).collect(),
            idle: Mutex::new((0..slots).rev().collect()),
            region,
            domain: Arc::clone(domain),
        };
        queue.post_idle(&mut queue.idle.lock())?;
        Ok(Arc::new(queue))
    }

    /// The queue's id, as reported in its receive completions.
    pub fn identity(&self) -> u32 {
        self.identity
    }

    /// The number of slots. A credit scheme must not promise the last `REPOST_BATCH - 1` of them.
    pub fn slots(&self) -> u32 {
        u32::try_from(self.posted.len()).unwrap_or(u32::MAX)
    }

    /// Bytes of one slot.
    pub fn slot_length(&self) -> u32 {
        self.slot_length
    }

    #[cfg(test)]
    pub(super) fn idle_slots(&self) -> usize {
        self.idle.lock().len()
    }

    pub(super) fn raw(&self) -> *mut Srq {
        self.raw.as_ptr()
    }

    /// The message of a receive completion. Dropping it returns its slot to the device.
    ///
    /// # Errors
    /// The receive failed; or `Foreign` if the completion is not of this queue, in which case no slot is returned.
    pub fn take(self: &Arc<Self>, completion: Completion) -> Result<ReceivedMessage, CompletionError> {
        let WorkId::Receive { queue, slot } = completion.work() else { return Err(CompletionError::Foreign) };
        let state = self.posted.get(slot as usize).filter(|_| queue == self.identity);
        // A second completion for a slot means a faulty device; the slot must not get two owners.
        if !state.is_some_and(|posted| posted.swap(false, Ordering::AcqRel)) {
            return Err(CompletionError::Foreign);
        }
        let written = completion.raw.opcode == ffi::WC_RECV_RDMA_WITH_IMM;
        let mut received = ReceivedMessage {
            queue: Arc::clone(self),
            slot,
            length: 0,
            written: None,
            immediate: None,
            queue_pair: completion.queue_pair(),
        };
        completion.outcome()?;
        received.immediate = immediate_of(&completion.raw);
        match written {
            true => received.written = Some(completion.raw.byte_len),
            false => received.length = completion.raw.byte_len.min(self.slot_length),
        }
        Ok(received)
    }

    fn give_back(&self, slot: u32) {
        let mut idle = self.idle.lock();
        idle.push(slot);
        if idle.len() < REPOST_BATCH.min(self.posted.len()) {
            return;
        }
        // On failure the slots stay idle, and are retried when the next slot is returned.
        if let Err(error) = self.post_idle(&mut idle) {
            tracing::warn!("{error}");
        }
    }

    /// Reposts idle slots until none is left or the device takes no more.
    fn post_idle(&self, idle: &mut Vec<u32>) -> Result<(), Error> {
        while !idle.is_empty() {
            let batch = idle.len().saturating_sub(REPOST_BATCH);
            let taken = self.post(&idle[batch..]);
            idle.drain(batch..batch + taken);
            if taken == 0 {
                return Err(self.device().failed("give receive buffers back"));
            }
        }
        Ok(())
    }

    /// Posts slots in order, and returns how many the device took.
    fn post(&self, slots: &[u32]) -> usize {
        let Some(post) = self.device().ops().post_srq_recv else { return 0 };
        let mut segments = [Sge { addr: 0, length: self.slot_length, lkey: 0 }; REPOST_BATCH];
        let mut requests: [RecvWr; REPOST_BATCH] = std::array::from_fn(|_| RecvWr {
            wr_id: 0,
            next: std::ptr::null_mut(),
            sg_list: std::ptr::null_mut(),
            num_sge: 1,
        });
        let (first, first_segment) = (requests.as_mut_ptr(), segments.as_mut_ptr());
        for (place, slot) in slots.iter().enumerate().take(REPOST_BATCH) {
            let offset = *slot as usize * self.slot_length as usize;
            let Ok(segment) = self.region.segment(offset, self.slot_length as usize) else { return 0 };
            // SAFETY: the index is within both arrays. They are reached through these pointers only from here on.
            unsafe {
                *first_segment.add(place) = segment.raw;
                let request = &mut *first.add(place);
                request.wr_id = WorkId::Receive { queue: self.identity, slot: *slot }.wr_id();
                request.sg_list = first_segment.add(place);
                if place > 0 {
                    (*first.add(place - 1)).next = first.add(place);
                }
            }
            // Mark the slot as posted first: the completion may arrive before `post` returns.
            self.posted[*slot as usize].store(true, Ordering::Release);
        }
        let mut refused = std::ptr::null_mut();
        // SAFETY: a live queue and a terminated chain of requests, over slots that have no other owner.
        let status = unsafe { post(self.raw.as_ptr(), first, &mut refused) };
        if status == 0 {
            return slots.len();
        }
        let taken = (0..slots.len()).find(|place| refused == first.wrapping_add(*place)).unwrap_or(0);
        slots[taken..].iter().for_each(|slot| self.posted[*slot as usize].store(false, Ordering::Release));
        taken
    }

    fn device(&self) -> &Arc<Device> {
        self.domain.device()
    }
}

impl Drop for SharedReceiveQueue {
    fn drop(&mut self) {
        // SAFETY: queue pairs hold an `Arc` of `self`, so none still uses the queue. The buffers' memory region is dropped afterwards.
        let status = unsafe { (self.device().library().destroy_srq)(self.raw.as_ptr()) };
        if let Err(error) = self.device().destroyed(status, "destroy a shared receive queue") {
            tracing::warn!("{error}");
        }
    }
}

/// A received message, or the notification of a write with immediate data. Its bytes stay in the receive buffer.
pub struct ReceivedMessage {
    queue: Arc<SharedReceiveQueue>,
    slot: u32,
    length: u32,
    written: Option<u32>,
    immediate: Option<u32>,
    queue_pair: u32,
}

impl ReceivedMessage {
    /// The number of the local queue pair that received the message.
    pub fn queue_pair(&self) -> u32 {
        self.queue_pair
    }

    /// The immediate data, if any.
    pub fn immediate(&self) -> Option<u32> {
        self.immediate
    }

    /// For a write with immediate data, the bytes written to the region; `None` for a message.
    pub fn written(&self) -> Option<u32> {
        self.written
    }

    /// The message's bytes, for decrypting them in place.
    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        let offset = self.slot as usize * self.queue.slot_length as usize;
        let start = self.queue.region.memory().address();
        // SAFETY: as in `deref`, and `self` is borrowed mutably.
        unsafe { std::slice::from_raw_parts_mut(start.add(offset), self.length as usize) }
    }
}

impl Deref for ReceivedMessage {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let offset = self.slot as usize * self.queue.slot_length as usize;
        let start = self.queue.region.memory().address();
        // SAFETY: the slot lies within the memory and belongs to `self` alone; `length` is at most the slot's.
        unsafe { std::slice::from_raw_parts(start.add(offset), self.length as usize) }
    }
}

impl fmt::Debug for ReceivedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (length, written) = (self.length, self.written);
        write!(f, "Received({length} bytes, written {written:?}, immediate {:?})", self.immediate)
    }
}

impl AsRef<[u8]> for ReceivedMessage {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for ReceivedMessage {
    fn drop(&mut self) {
        self.queue.give_back(self.slot);
    }
}
