//! The network as the lock manager sees it: between two incarnations each message arrives once and in order, after any delay.
//!
//! A lost packet is retransmitted, so it only delays its message and those behind it. Only the end of an incarnation, or a
//! partition that lasts until then, loses messages, and always a suffix. A message to one incarnation never reaches the next.

use base::{Incarnation, NodeId, Prng, Time};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Network {
    last_arrival: BTreeMap<(NodeId, NodeId), Time>,
    /// Messages from an ended incarnation arrive only before this time.
    silent_from: BTreeMap<(NodeId, Incarnation, NodeId), Time>,
}

impl Network {
    /// The arrival time of a message sent now.
    pub fn arrival(&mut self, prng: &mut Prng, now: Time, from: NodeId, to: NodeId) -> Time {
        let delay = 1 + if prng.one_in(20) { prng.below(2_000) } else { prng.below(60) };
        let last = self.last_arrival.get(&(from, to)).copied().unwrap_or_default();
        let when = Time((now.0 + delay).max(last.0 + 1));
        self.last_arrival.insert((from, to), when);
        when
    }

    /// Delays all further messages from `from` to `to` until `until`.
    pub fn stall(&mut self, from: NodeId, to: NodeId, until: Time) {
        let last = self.last_arrival.entry((from, to)).or_default();
        *last = until.max(*last);
    }

    /// Cuts off an incarnation. Each node receives some prefix of its messages in flight.
    pub fn silence(&mut self, prng: &mut Prng, now: Time, from: (NodeId, Incarnation), nodes: u32) {
        for to in (1..=nodes).map(NodeId) {
            let still = if prng.one_in(2) { prng.below(100) } else { 0 };
            self.silent_from.entry((from.0, from.1, to)).or_insert(Time(now.0 + still));
        }
    }

    pub fn is_delivered(&self, now: Time, from: (NodeId, Incarnation), to: NodeId) -> bool {
        self.silent_from.get(&(from.0, from.1, to)).is_none_or(|until| now < *until)
    }
}
