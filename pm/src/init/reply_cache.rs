//! The reply cache for forwarded calls, which are retried when a daemon on their path restarts. Pure.
//!
//! A caller blocks until its call completes, and only then frees its slot. So only each slot's latest call can be retried, and
//! only its result is kept. Nodes use the lowest free slot, so each has as many as its peak of concurrent callers. A part
//! is a local group that counts as the target group. The cache has no other bound: a call that it forgot would run twice.
//!
//! Invariant: this node executes each part of a call with a `CallId` once.

use super::placeholders::pidfd_proxies::PROXIES_MAX;
use crate::sys::pending_calls::SLOTS;
use crate::wire::call::{CallId, CallResult};
use std::collections::BTreeMap;

/// Slots per node: those of its pending calls, and one for each pidfd proxy.
const SLOTS_PER_NODE: usize = SLOTS + PROXIES_MAX;
/// Longer results come from read-only calls, which may safely be repeated.
const OUTPUT_BYTES_MAX: usize = 16;
/// A slot's ids increase, by one per call or by the nanoseconds between calls. An id at most this far below the latest is a
/// delayed duplicate whose caller has moved on. A node's new incarnation starts at an arbitrary id.
const LATE_MAX: u64 = 1 << 36;
/// The result for a delayed duplicate, which has no waiting caller.
static LATE: CallResult = CallResult { errno: 0, value: 0, output: Vec::new() };

#[derive(Debug, Default)]
struct CachedCall {
    id: u64,
    parts: BTreeMap<u32, CallResult>,
}

/// The latest results of each slot.
#[derive(Debug, Default)]
pub struct ReplyCache {
    slots: BTreeMap<(u32, u32), CachedCall>,
}

impl ReplyCache {
    /// The call's cached result; `None` if it has not been executed.
    pub fn known(&self, call: &CallId) -> Option<&CallResult> {
        let last = self.slots.get(&(call.node, call.slot))?;
        match last.id.wrapping_sub(call.id) {
            0 => last.parts.get(&call.part),
            1..=LATE_MAX => Some(&LATE),
            _ => None,
        }
    }

    /// Caches the result of an executed call.
    pub fn remember(&mut self, call: &CallId, called: &CallResult) {
        let place = (call.node, call.slot);
        if call.slot as usize >= SLOTS_PER_NODE || called.output.len() > OUTPUT_BYTES_MAX {
            return;
        }
        let last = self.slots.entry(place).or_default();
        if last.id != call.id {
            *last = CachedCall { id: call.id, parts: BTreeMap::new() };
        }
        last.parts.insert(call.part, called.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALL: CallId = CallId { node: 3, slot: 5, id: 77, part: 0 };

    #[test]
    fn a_repeated_call_gets_its_answer_until_its_place_is_used_again() {
        let mut answered = ReplyCache::default();
        assert_eq!(answered.known(&CALL), None);
        answered.remember(&CALL, &CallResult::failed(1));
        assert_eq!(answered.known(&CALL), Some(&CallResult::failed(1)));
        for other in [CallId { node: 4, ..CALL }, CallId { slot: 6, ..CALL }, CallId { id: 78, ..CALL }] {
            assert_eq!(answered.known(&other), None);
        }
        answered.remember(&CallId { part: 9, ..CALL }, &CallResult::default());
        assert_eq!(answered.known(&CALL), Some(&CallResult::failed(1)), "each part has its own");
        answered.remember(&CallId { id: 78, ..CALL }, &CallResult::failed(2));
        assert_eq!(answered.known(&CALL), Some(&LATE), "a late copy is not carried out again");
        let another_life = CallId { id: 1 << 60, ..CALL };
        assert_eq!(answered.known(&another_life), None);
    }

    #[test]
    fn no_call_that_may_be_retried_is_forgotten() {
        let mut answered = ReplyCache::default();
        for node in 0..100 {
            for slot in 0..SLOTS_PER_NODE as u32 + 10 {
                answered.remember(&CallId { node, slot, ..CALL }, &CallResult::default());
            }
        }
        for part in 0..3_000 {
            answered.remember(&CallId { node: 0, part, ..CALL }, &CallResult::default());
        }
        assert_eq!(answered.slots.len(), 100 * SLOTS_PER_NODE);
        for call in [CallId { node: 99, ..CALL }, CallId { node: 0, part: 2_999, ..CALL }] {
            assert_eq!(answered.known(&call), Some(&CallResult::default()));
        }
        let long = CallResult { output: vec![0; 128], ..CallResult::default() };
        answered.remember(&CallId { node: 0, id: 99, ..CALL }, &long);
        assert_eq!(answered.known(&CallId { node: 0, id: 99, ..CALL }), None);
    }
}
