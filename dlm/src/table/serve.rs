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
use crate::extents::Interest;
use crate::flags::Flags;
use crate::lock::{Pending, State, Wish};
use crate::mode::{Mode, ModeSet};
use crate::policy::{Policy, Scope, Span};
use crate::queue::{Chain, QUEUE};

/// A summary of the blocked requests passed so far, for PLAIN and IBITS.
#[derive(Default)]
struct Ahead {
    bits: [u64; 6],
    any: bool,
    /// YIELD conversions, which stop only new requests.
    yielding: Vec<Wish>,
}

impl Ahead {
    fn add(&mut self, wish: &Wish) {
        self.any = true;
        if let Scope::Bits(bits) = wish.scope {
            self.bits[wish.mode as usize] |= bits;
        }
    }

    fn stops(&self, wish: &Wish) -> bool {
        match wish.scope {
            Scope::Bits(bits) => {
                wish.mode.conflicts().strongest_first().any(|mode| self.bits[mode as usize] & bits != 0)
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
        if self.resources[resource].policy != Policy::Extent {
            return self.serve_queues(resource, effects);
        }
        let mut freed = freed.map_or(Span::ALL, Scope::span);
        while let Some(more) = self.serve_ranges(resource, freed, effects) {
            freed = freed.hull(more);
        }
    }

    fn serve_queues(&mut self, resource: u32, effects: &mut Vec<Effect>) {
        let mut ahead = Ahead::default();
        while self.serve_queue(resource, State::Converting, &mut ahead, effects) {
            ahead = Ahead::default();
        }
        for wish in std::mem::take(&mut ahead.yielding) {
            ahead.add(&wish);
        }
        self.serve_queue(resource, State::Waiting, &mut ahead, effects);
    }

    /// Serves one queue from its head. Returns true if a conversion gave up access, so that the queue must be rescanned.
    fn serve_queue(
        &mut self,
        resource: u32,
        state: State,
        ahead: &mut Ahead,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let is_plain = self.resources[resource].policy == Policy::Plain;
        let mut next = self.resources[resource].queue(state).head();
        while let Some(lock) = next {
            if is_plain && ahead.any && self.resources[resource].passing == 0 {
                break;
            }
            next = Chain::<QUEUE>::after(&self.locks, lock);
            let Some(Pending { wish, .. }) = self.locks[lock].pending else { continue };
            let passes = wish.flags.has(Flags::NOORDER) || !ahead.stops(&wish);
            match self.free_mode(resource, lock, &wish).filter(|_| passes) {
                Some(mode) if self.grant_waiting(resource, lock, &wish, mode, effects) => return true,
                Some(_) => {}
                None if wish.flags.has(Flags::YIELD) => ahead.yielding.push(wish),
                None => ahead.add(&wish),
            }
        }
        false
    }

    /// Grants a queued request. Returns true if the new mode does not cover the old one.
    fn grant_waiting(
        &mut self,
        resource: u32,
        lock: u32,
        wish: &Wish,
        mode: Mode,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let old = self.locks[lock].granted;
        self.grant(resource, lock, wish, mode, None, effects);
        old.is_some_and(|old| !mode.covers(old))
    }

    /// Serves extent requests; only those that overlap `freed` can have become grantable. Returns a further range to rescan, if a
    /// conversion gave up access or a grant may have unblocked a request with an alternate mode.
    fn serve_ranges(&mut self, resource: u32, freed: Span, effects: &mut Vec<Effect>) -> Option<Span> {
        let mut candidates = Vec::new();
        self.resources[resource].extents.as_ref()?.any(
            Interest::Wanted,
            ModeSet::of(&Mode::ALL),
            freed,
            |lock| {
                candidates.push((self.rank(lock), lock));
                false
            },
        );
        candidates.sort_unstable();
        for (rank, lock) in candidates {
            let Some(Pending { wish, .. }) = self.locks[lock].pending else { continue };
            if !wish.flags.has(Flags::NOORDER) && self.is_stopped(resource, rank, &wish) {
                continue;
            }
            let Some(mode) = self.free_mode(resource, lock, &wish) else { continue };
            let gave_up = self.grant_waiting(resource, lock, &wish, mode, effects);
            if gave_up || self.resources[resource].flexible > 0 {
                return Some(wish.scope.span());
            }
        }
        None
    }

    /// The sort key of queue order; smaller is served first.
    fn rank(&self, lock: u32) -> (bool, i64) {
        let lock = &self.locks[lock];
        (lock.state == State::Waiting, lock.pending.map_or(0, |pending| pending.place))
    }

    /// True if other conversions may overtake this lock's (YIELD).
    fn yields(&self, lock: u32) -> bool {
        self.locks[lock].pending.is_some_and(|pending| pending.wish.flags.has(Flags::YIELD))
    }

    /// True if a conflicting request is still queued ahead.
    fn is_stopped(&self, resource: u32, rank: (bool, i64), wish: &Wish) -> bool {
        self.resources[resource].extents.as_ref().is_some_and(|extents| {
            extents.any(Interest::Wanted, wish.mode.conflicts(), wish.scope.span(), |other| {
                self.rank(other) < rank && (rank.0 || !self.yields(other))
            })
        })
    }
}
