//! Serves a resource's queues after a release: conversions first, then new requests, each in FIFO order.
//!
//! ```text
//!  converting:  A  B  C       the first blocked request stops those behind it: all (PLAIN), or the conflicting ones (IBITS, EXTENT)
//!  waiting:     D  E  F       only requests that no remaining conversion stops
//! ```
//!
//! Invariant: afterwards no request waits that the ordering rules allow to be granted.

use super::Table;
use crate::event::Effect;
use crate::extents::RangeKind;
use crate::flags::Flags;
use crate::lock::{LockState, PendingRequest, RequestedMode};
use crate::mode::{Mode, ModeSet};
use crate::policy::{Scope, ScopeKind, Span};
use crate::queue::{LockList, QUEUE};

/// A summary of the blocked requests that a queue scan has passed so far, for whole-resource (PLAIN) and bit-set (IBITS) locks.
#[derive(Default)]
struct BlockedRequestSummary {
    bits: [u64; 6],
    any: bool,
    /// YIELD conversions, which stop only new requests.
    yielding: Vec<RequestedMode>,
}

impl BlockedRequestSummary {
    fn add(&mut self, requested: &RequestedMode) {
        self.any = true;
        if let Scope::Bits(bits) = requested.scope {
            self.bits[requested.mode as usize] |= bits;
        }
    }

    fn stops(&self, requested: &RequestedMode) -> bool {
        match requested.scope {
            Scope::Bits(bits) => {
                requested.mode.conflicts().strongest_first().any(|mode| self.bits[mode as usize] & bits != 0)
            }
            _ => self.any,
        }
    }
}

impl Table {
    /// Grants every grantable request. `freed` is the scope that was released or is no longer requested; `None` means any.
    pub(super) fn serve(&mut self, resource: u32, freed: Option<Scope>, effects: &mut Vec<Effect>) {
        if !self.resources[resource].has_pending() {
            return;
        }
        if self.resources[resource].policy != ScopeKind::Extent {
            return self.serve_queues(resource, effects);
        }
        let mut freed = freed.map_or(Span::ALL, Scope::span);
        while let Some(more) = self.serve_ranges(resource, freed, effects) {
            freed = freed.hull(more);
        }
    }

    fn serve_queues(&mut self, resource: u32, effects: &mut Vec<Effect>) {
        let mut ahead = BlockedRequestSummary::default();
        while self.serve_queue(resource, LockState::Converting, &mut ahead, effects) {
            ahead = BlockedRequestSummary::default();
        }
        for requested in std::mem::take(&mut ahead.yielding) {
            ahead.add(&requested);
        }
        self.serve_queue(resource, LockState::Waiting, &mut ahead, effects);
    }

    /// Serves one queue from its head. Returns true if a conversion gave up access, so that the queue must be rescanned.
    fn serve_queue(
        &mut self,
        resource: u32,
        state: LockState,
        ahead: &mut BlockedRequestSummary,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let is_plain = self.resources[resource].policy == ScopeKind::Plain;
        let mut next = self.resources[resource].queue(state).head();
        while let Some(lock) = next {
            if is_plain && ahead.any && self.resources[resource].noorder_count == 0 {
                break;
            }
            next = LockList::<QUEUE>::after(&self.locks, lock);
            let Some(PendingRequest { request: requested, .. }) = self.locks[lock].pending else { continue };
            let passes = requested.flags.has(Flags::NOORDER) || !ahead.stops(&requested);
            match self.grantable_mode(resource, lock, &requested).filter(|_| passes) {
                Some(mode) if self.grant_waiting(resource, lock, &requested, mode, effects) => return true,
                Some(_) => {}
                None if requested.flags.has(Flags::YIELD) => ahead.yielding.push(requested),
                None => ahead.add(&requested),
            }
        }
        false
    }

    /// Grants a queued request. Returns true if the new mode does not cover the old one.
    fn grant_waiting(
        &mut self,
        resource: u32,
        lock: u32,
        requested: &RequestedMode,
        mode: Mode,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let old = self.locks[lock].granted;
        self.grant(resource, lock, requested, mode, None, effects);
        old.is_some_and(|old| !mode.covers(old))
    }

    /// Serves extent requests; only those that overlap `freed` can have become grantable. Returns a further range to rescan, if a
    /// conversion gave up access or a grant may have unblocked a request with an alternate mode.
    fn serve_ranges(&mut self, resource: u32, freed: Span, effects: &mut Vec<Effect>) -> Option<Span> {
        let mut candidates = Vec::new();
        self.resources[resource].extents.as_ref()?.any(
            RangeKind::Wanted,
            ModeSet::of(&Mode::ALL),
            freed,
            |lock| {
                candidates.push((self.rank(lock), lock));
                false
            },
        );
        candidates.sort_unstable();
        for (rank, lock) in candidates {
            let Some(PendingRequest { request: requested, .. }) = self.locks[lock].pending else { continue };
            if !requested.flags.has(Flags::NOORDER) && self.is_stopped(resource, rank, &requested) {
                continue;
            }
            let Some(mode) = self.grantable_mode(resource, lock, &requested) else { continue };
            let gave_up = self.grant_waiting(resource, lock, &requested, mode, effects);
            if gave_up || self.resources[resource].alt_mode_count > 0 {
                return Some(requested.scope.span());
            }
        }
        None
    }

    /// The sort key of queue order; smaller is served first.
    fn rank(&self, lock: u32) -> (bool, i64) {
        let lock = &self.locks[lock];
        (lock.state == LockState::Waiting, lock.pending.map_or(0, |pending| pending.position))
    }

    /// True if other conversions may overtake this lock's (YIELD).
    fn yields(&self, lock: u32) -> bool {
        self.locks[lock].pending.is_some_and(|pending| pending.request.flags.has(Flags::YIELD))
    }

    /// True if a conflicting request is still queued ahead.
    fn is_stopped(&self, resource: u32, rank: (bool, i64), requested: &RequestedMode) -> bool {
        self.resources[resource].extents.as_ref().is_some_and(|extents| {
            extents.any(RangeKind::Wanted, requested.mode.conflicts(), requested.scope.span(), |other| {
                self.rank(other) < rank && (rank.0 || !self.yields(other))
            })
        })
    }
}
