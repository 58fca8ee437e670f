//! The receiving half of a peer channel: reorders and deduplicates the batches of one incarnation.
//!
//! Invariant: batches are delivered once and in order. At most `REORDER_MAX` wait for an earlier one.

use base::Epoch;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The size of the reorder buffer. No sender has more batches in flight.
const REORDER_MAX: u64 = 64;
/// After this many unacknowledged batches, send an acknowledgement even without other traffic.
const UNACKED_MAX: u32 = 32;

/// The receive state for one peer incarnation.
#[derive(Debug, Default)]
pub struct BatchReceiver {
    /// The sequence number of the last delivered batch.
    last: u64,
    out_of_order: BTreeMap<u64, Bytes>,
    unacked: u32,
    at_once: bool,
    /// An acknowledgement was already due at the last tick.
    is_late: bool,
    /// The latest membership era in the peer's batches.
    pub era: Epoch,
}

impl BatchReceiver {
    /// Accepts a batch and returns those that are now deliverable, in order.
    pub fn take(&mut self, number: u64, is_urgent: bool, batch: Bytes) -> Vec<Bytes> {
        self.unacked += 1;
        self.at_once |= is_urgent || number <= self.last || self.unacked >= UNACKED_MAX;
        if number <= self.last || number > self.last + REORDER_MAX {
            return Vec::new();
        }
        if number == self.last + 1 && self.out_of_order.is_empty() {
            self.last = number;
            return vec![batch];
        }
        self.out_of_order.insert(number, batch);
        let mut ready = Vec::new();
        while let Some(batch) = self.out_of_order.remove(&(self.last + 1)) {
            self.last += 1;
            ready.push(batch);
        }
        ready
    }

    /// Marks everything as acknowledged and returns the cumulative acknowledgement number.
    pub fn acknowledge(&mut self) -> u64 {
        (self.unacked, self.at_once, self.is_late) = (0, false, false);
        self.last
    }

    /// True if the acknowledgement must not wait for outgoing traffic.
    pub fn needs_immediate_ack(&self) -> bool {
        self.at_once
    }

    pub fn has_unacked(&self) -> bool {
        self.unacked > 0
    }

    /// The delayed-ack timer. Returns true if an acknowledgement has been due for a whole tick without traffic to carry it.
    pub fn tick(&mut self) -> bool {
        let was_late = self.is_late;
        self.is_late = self.has_unacked();
        was_late && self.is_late
    }
}
