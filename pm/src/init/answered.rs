//! The reply cache for forwarded calls, which are retried when a daemon on their path restarts. Pure.
//!
//! A caller blocks until its call completes, and only then frees its slot. So only each slot's latest call can be retried, and
//! only its result is kept.
//!
//! Invariant: this node executes each part of a call with a `CallId` once.

use super::watch::WATCHES_MAX;
use crate::sys::ledger::SLOTS;
use crate::wire::call::{CallId, Called};
use std::collections::BTreeMap;

/// Slots per node: those of its pending calls, and one for each pidfd proxy.
const PLACES_EACH: usize = SLOTS + WATCHES_MAX;
/// Most cached slots over all nodes. Nodes use the lowest free slot, so each has as many as its peak of concurrent callers.
const PLACES_MAX: usize = 64 << 10;
/// Longer results come from read-only calls, which may safely be repeated.
const OUTPUT_BYTES_MAX: usize = 16;
/// A slot's ids increase, by one per call or by the nanoseconds between calls. An id at most this far below the latest is a
/// delayed duplicate whose caller has moved on. A node's new incarnation starts at an arbitrary id.
const LATE_MAX: u64 = 1 << 36;
/// The result for a delayed duplicate, which has no waiting caller.
static LATE: Called = Called { errno: 0, value: 0, output: Vec::new() };
/// Most cached parts per call; a part is a local group that counts as the target group.
const PARTS_MAX: usize = 256;

#[derive(Debug, Default)]
struct Last {
    id: u64,
    parts: BTreeMap<u32, Called>,
}

/// The latest results of each slot.
#[derive(Debug, Default)]
pub struct Answered {
    places: BTreeMap<(u32, u32), Last>,
}

impl Answered {
    /// The call's cached result; `None` if it has not been executed.
    pub fn known(&self, call: &CallId) -> Option<&Called> {
        let last = self.places.get(&(call.node, call.slot))?;
        match last.id.wrapping_sub(call.id) {
            0 => last.parts.get(&call.part),
            1..=LATE_MAX => Some(&LATE),
            _ => None,
        }
    }

    /// Caches the result of an executed call.
    pub fn remember(&mut self, call: &CallId, called: &Called) {
        let place = (call.node, call.slot);
        let full = self.places.len() >= PLACES_MAX && !self.places.contains_key(&place);
        if full || call.slot as usize >= PLACES_EACH || called.output.len() > OUTPUT_BYTES_MAX {
            return;
        }
        let last = self.places.entry(place).or_default();
        if last.id != call.id {
            *last = Last { id: call.id, parts: BTreeMap::new() };
        }
        if last.parts.len() < PARTS_MAX {
            last.parts.insert(call.part, called.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALL: CallId = CallId { node: 3, slot: 5, id: 77, part: 0 };

    #[test]
    fn a_repeated_call_gets_its_answer_until_its_place_is_used_again() {
        let mut answered = Answered::default();
        assert_eq!(answered.known(&CALL), None);
        answered.remember(&CALL, &Called::failed(1));
        assert_eq!(answered.known(&CALL), Some(&Called::failed(1)));
        for other in [CallId { node: 4, ..CALL }, CallId { slot: 6, ..CALL }, CallId { id: 78, ..CALL }] {
            assert_eq!(answered.known(&other), None);
        }
        answered.remember(&CallId { part: 9, ..CALL }, &Called::default());
        assert_eq!(answered.known(&CALL), Some(&Called::failed(1)), "each part has its own");
        answered.remember(&CallId { id: 78, ..CALL }, &Called::failed(2));
        assert_eq!(answered.known(&CALL), Some(&LATE), "a late copy is not carried out again");
        let another_life = CallId { id: 1 << 60, ..CALL };
        assert_eq!(answered.known(&another_life), None);
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let mut answered = Answered::default();
        for node in 0..100 {
            for slot in 0..PLACES_EACH as u32 + 10 {
                answered.remember(&CallId { node, slot, ..CALL }, &Called::default());
            }
        }
        for part in 0..10 * PARTS_MAX as u32 {
            answered.remember(&CallId { node: 0, part, ..CALL }, &Called::default());
        }
        assert_eq!(answered.places.len(), PLACES_MAX);
        assert!(answered.places.values().all(|last| last.parts.len() <= PARTS_MAX));
        let long = Called { output: vec![0; 128], ..Called::default() };
        answered.remember(&CallId { node: 0, id: 99, ..CALL }, &long);
        assert_eq!(answered.known(&CallId { node: 0, id: 99, ..CALL }), None);
    }
}
