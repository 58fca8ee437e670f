//! The sending half of a peer channel: batches messages, and keeps each batch until it is acknowledged.
//!
//! ```text
//!  push --> open batch --(full, or a new era)--> sealed --next, up to WINDOW--> in flight --acked--> dropped
//!                                                                                  |  not acked in time: resent
//! ```
//!
//! Invariant: batches are numbered from 1 in message order, and at most [`WINDOW`] are in flight. Messages accumulate while the
//! window is full, so a busy channel sends few large batches.

use crate::message::Message;
use crate::wire::{self, BATCH_BYTES, HEADER_BYTES, Header, RECORDS_MAX};
use base::{Epoch, Incarnation, Time};
use bytes::Bytes;
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of batches in flight.
pub const WINDOW: usize = 4;
/// The retransmission timeout. It can be long, because the fabric loses nothing while the peers are connected.
pub const RESEND_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct UnsentBatch {
    era: Epoch,
    count: u32,
    /// The encoded records, after space reserved for the batch header.
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct InFlightBatch {
    number: u64,
    bytes: Bytes,
    sent: Time,
    timeout: Duration,
}

/// The send state from this incarnation to one peer incarnation.
#[derive(Debug)]
pub struct BatchSender {
    /// The protocol version of the batches.
    version: u8,
    incarnation: Incarnation,
    to: Incarnation,
    open: Option<UnsentBatch>,
    sealed: VecDeque<UnsentBatch>,
    in_flight: VecDeque<InFlightBatch>,
    last_number: u64,
}

impl BatchSender {
    pub fn new(version: u8, incarnation: Incarnation, to: Incarnation) -> BatchSender {
        let (sealed, in_flight) = (VecDeque::new(), VecDeque::new());
        BatchSender { version, incarnation, to, open: None, sealed, in_flight, last_number: 0 }
    }

    pub fn version(&self) -> u8 {
        self.version
    }

    /// The receiver's incarnation.
    pub fn to(&self) -> Incarnation {
        self.to
    }

    /// Appends a message to the open batch.
    pub fn push(&mut self, era: Epoch, message: &Message) {
        let is_full = |open: &UnsentBatch| {
            open.era != era || open.bytes.len() >= BATCH_BYTES || open.count >= RECORDS_MAX
        };
        if let Some(open) = self.open.take_if(|open| is_full(open)) {
            self.sealed.push_back(open);
        }
        let open = self.open.get_or_insert_with(|| {
            let mut bytes = Vec::with_capacity(128);
            bytes.resize(HEADER_BYTES, 0);
            UnsentBatch { era, count: 0, bytes }
        });
        wire::put(message, &mut open.bytes);
        open.count += 1;
    }

    /// True if `next` would return a batch.
    pub fn is_ready(&self) -> bool {
        self.in_flight.len() < WINDOW && (self.open.is_some() || !self.sealed.is_empty())
    }

    /// The next batch to send, carrying the acknowledgement `ack`.
    pub fn next(&mut self, now: Time, ack: u64) -> Option<Bytes> {
        if self.in_flight.len() >= WINDOW {
            return None;
        }
        let UnsentBatch { era, count, mut bytes } = self.sealed.pop_front().or_else(|| self.open.take())?;
        self.last_number += 1;
        let (number, is_urgent) = (self.last_number, self.in_flight.len() + 1 == WINDOW);
        let (version, incarnation, to) = (self.version, self.incarnation, self.to);
        let header = Header { version, life: incarnation, to, era, number, ack, is_urgent };
        header.write(count, &mut bytes);
        let bytes = Bytes::from(bytes);
        self.in_flight.push_back(InFlightBatch {
            number,
            bytes: bytes.clone(),
            sent: now,
            timeout: RESEND_AFTER,
        });
        Some(bytes)
    }

    /// Handles a cumulative acknowledgement.
    pub fn acked(&mut self, number: u64) {
        while self.in_flight.front().is_some_and(|flying| flying.number <= number) {
            self.in_flight.pop_front();
        }
    }

    /// True while any batch is unacknowledged.
    pub fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// The batches whose retransmission timeout has passed. Their timeouts restart, doubled up to `longest`.
    pub fn retransmissions(&mut self, now: Time, longest: Duration) -> Vec<Bytes> {
        let late = self.in_flight.iter_mut().filter(|flying| flying.sent + flying.timeout <= now);
        late.map(|flying| {
            (flying.sent, flying.timeout) = (now, longest.min(flying.timeout * 2));
            flying.bytes.clone()
        })
        .collect()
    }
}
