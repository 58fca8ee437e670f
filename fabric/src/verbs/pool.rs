//! Receive buffers that the links of one device address share.
//!
//! A pool is a shared receive queue. Each link reserves slots of one pool and advertises that many to its peer, so every message
//! finds a buffer. Pools are created on demand and destroyed with their last link.
//!
//! Invariant: a pool's reservations never exceed the slots that are certainly posted: all slots, less those that await reposting,
//! less those that closed links may have lost.

use super::memory::ProtectionDomain;
use super::srq::{REPOST_BATCH, SharedReceiveQueue};
use super::{Error, SLOT_BYTES};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// Slots of one pool: 4 MiB.
const SLOTS: u32 = 512;
/// Maximum of pools per device address. 1,000 peers need about 110.
const POOLS_MAX: usize = 256;

/// One shared receive queue and its unreserved slots.
struct ReceivePool {
    queue: Arc<SharedReceiveQueue>,
    free: Mutex<u32>,
}

/// The pools of one address.
#[derive(Default)]
pub struct ReceivePools(Mutex<Vec<Weak<ReceivePool>>>);

/// Slots reserved for one link. They return to the pool on drop.
pub struct SlotReservation {
    pool: Arc<ReceivePool>,
    slots: u32,
}

impl ReceivePools {
    /// The number of live pools.
    pub fn count(&self) -> usize {
        self.0.lock().iter().filter(|pool| pool.strong_count() > 0).count()
    }

    /// Reserves slots of an existing pool, or of a new one.
    ///
    /// # Errors
    /// `TooMuch` if there are too many links, `Device` if there is no memory for buffers.
    pub fn reserve(&self, domain: &Arc<ProtectionDomain>, slots: u32) -> Result<SlotReservation, Error> {
        let mut pools = self.0.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        if let Some(found) = pools.iter().filter_map(Weak::upgrade).find_map(|pool| pool.reserve(slots)) {
            return Ok(found);
        }
        if pools.len() >= POOLS_MAX {
            return Err(Error::TooMuch { what: "receive pools", value: POOLS_MAX + 1, limit: POOLS_MAX });
        }
        let all = SLOTS.min(domain.device().limits().shared_queue_depth);
        let queue = SharedReceiveQueue::create(domain, all, SLOT_BYTES as u32)?;
        let free = all.saturating_sub(REPOST_BATCH as u32 - 1);
        let pool = Arc::new(ReceivePool { queue, free: Mutex::new(free) });
        pools.push(Arc::downgrade(&pool));
        let (value, limit) = (slots as usize, free as usize);
        pool.reserve(slots).ok_or(Error::TooMuch { what: "receive buffers of a link", value, limit })
    }
}

impl ReceivePool {
    fn reserve(self: Arc<ReceivePool>, slots: u32) -> Option<SlotReservation> {
        let mut free = self.free.lock();
        *free = free.checked_sub(slots)?;
        drop(free);
        Some(SlotReservation { pool: self, slots })
    }
}

impl SlotReservation {
    /// The queue that the slots belong to.
    pub fn queue(&self) -> &Arc<SharedReceiveQueue> {
        &self.pool.queue
    }

    /// The number of reserved slots.
    pub fn slots(&self) -> u32 {
        self.slots
    }

    /// Removes from the reservation slots that the device may never complete, so that they do not return to the pool.
    pub fn forfeit(&mut self, slots: u32) {
        self.slots = self.slots.saturating_sub(slots);
    }
}

impl Drop for SlotReservation {
    fn drop(&mut self) {
        *self.pool.free.lock() += self.slots;
    }
}
