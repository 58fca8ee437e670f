//! Local events deferred while the node has no lease or is still reclaiming locks.
//!
//! Invariant: they are admitted in order. A deadline still fires, and a trylock waits no longer than it would for a peer's reply.

use super::{LEASE_POLL_INTERVAL, RuntimeState};
use crate::event::{Convert, Effect, Event, Refusal, Request};
use crate::flags::Flags;
use crate::node::Event as NodeEvent;
use base::Time;
use std::collections::VecDeque;

/// With this many events deferred, new requests are refused.
const DEFERRED_MAX: usize = 65_536;

/// A FIFO queue of deferred events.
#[derive(Default)]
pub struct DeferredQueue {
    events: VecDeque<DeferredEvent>,
    /// The earliest deadline. It may belong to an event that was already admitted.
    due: Option<Time>,
}

#[derive(Clone, Copy)]
struct DeferredEvent {
    event: Event,
    /// The deadline, and the refusal to report then.
    until: Option<(Time, Refusal)>,
}

impl DeferredEvent {
    fn is_expired(&self, now: Time) -> bool {
        self.until.is_some_and(|(until, _)| until <= now)
    }
}

fn deadline(event: &Event) -> Option<Time> {
    match event {
        Event::Request(Request { deadline, .. }) | Event::Convert(Convert { deadline, .. }) => *deadline,
        _ => None,
    }
}

impl DeferredQueue {
    /// The number of deferred events.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Appends an event. A trylock is refused at `try_until`.
    pub fn push(&mut self, event: Event, try_until: Option<Time>) {
        let late = deadline(&event).map(|deadline| (deadline, Refusal::TimedOut));
        let until = try_until.map(|until| (until, Refusal::Again)).or(late);
        self.due = self.due.into_iter().chain(until.map(|(until, _)| until)).min();
        self.events.push_back(DeferredEvent { event, until });
    }

    /// Removes the oldest event.
    pub fn pop(&mut self) -> Option<Event> {
        let event = self.events.pop_front();
        if self.events.is_empty() {
            // A stale deadline would make the timer thread spin.
            self.due = None;
        }
        event.map(|waiting| waiting.event)
    }

    /// When the next deferred event may expire.
    pub fn next_deadline(&self) -> Option<Time> {
        self.due
    }

    /// Removes the expired events and returns them with their refusals.
    pub fn take_expired(&mut self, now: Time) -> Vec<(Event, Refusal)> {
        if self.due.is_none_or(|due| due > now) {
            return Vec::new();
        }
        let (late, rest): (Vec<_>, Vec<_>) =
            self.events.drain(..).partition(|waiting| waiting.is_expired(now));
        self.due = rest.iter().filter_map(|waiting| waiting.until).map(|(until, _)| until).min();
        self.events = rest.into();
        late.into_iter().filter_map(|waiting| Some((waiting.event, waiting.until?.1))).collect()
    }
}

impl RuntimeState {
    /// Applies a local owner's event, or defers it without a lease or while reclaiming. Reclaims are never deferred.
    pub(crate) fn submit(&mut self, now: Time, event: Event) {
        if matches!(event, Event::Declare(_) | Event::Declared) {
            self.apply(now, NodeEvent::User(event));
            return self.admit_deferred(now);
        }
        self.begin_use(now);
        if self.may_serve() {
            self.admit_deferred(now);
            return self.apply(now, NodeEvent::User(event));
        }
        let has_right = self.holds_lease();
        if !has_right {
            self.lease_check_at = Some(now + LEASE_POLL_INTERVAL);
        }
        let is_full = self.deferred.len() >= DEFERRED_MAX && matches!(event, Event::Request(_));
        if !has_right && self.is_trylock(&event) {
            self.refuse(&event, Refusal::Again);
        } else if is_full {
            let why = "of requests queued while the node has no lease or is reclaiming locks";
            self.refuse(&event, Refusal::Limit(why));
        } else {
            let try_until = self.is_trylock(&event).then(|| now + self.core.try_within());
            self.deferred.push(event, try_until);
        }
    }

    /// True for a NOQUEUE request, or a NOQUEUE conversion to a mode that the lock does not cover.
    fn is_trylock(&self, event: &Event) -> bool {
        match event {
            Event::Request(request) => request.flags.has(Flags::NOQUEUE),
            Event::Convert(convert) => {
                let granted = self.core.users().mode_of(convert.lock);
                convert.flags.has(Flags::NOQUEUE) && !granted.is_some_and(|mode| mode.covers(convert.mode))
            }
            _ => false,
        }
    }

    /// Refuses a request or conversion that the core has not seen.
    fn refuse(&mut self, event: &Event, why: Refusal) {
        let (tag, owner, lock) = match event {
            Event::Request(request) => (request.tag, request.owner, None),
            Event::Convert(convert) => (convert.tag, convert.owner, Some(convert.lock)),
            _ => return,
        };
        let mode = lock.and_then(|lock| self.core.users().mode_of(lock));
        self.owners.deliver(Effect::Refused { tag, lock, owner, mode, why }, &mut self.follow_up);
    }

    /// While requests are not admitted, refuses those that have expired.
    pub(super) fn expire(&mut self, now: Time) {
        if self.may_serve() {
            return;
        }
        for (event, why) in self.deferred.take_expired(now) {
            self.refuse(&event, why);
        }
        if !self.holds_lease() && self.core.next_expiry().is_some_and(|due| due <= now) {
            self.apply(now, NodeEvent::Expire);
        }
    }

    pub(super) fn waits_for_lease(&self) -> bool {
        self.deferred.len() > 0 || !self.withheld_effects.is_empty()
    }

    /// Delivers the withheld effects and applies the deferred events, if the lease is held.
    pub(super) fn admit_deferred(&mut self, now: Time) {
        self.lease_check_at = None;
        if !self.withheld_effects.is_empty() && self.holds_lease() {
            for effect in std::mem::take(&mut self.withheld_effects) {
                self.owners.deliver(effect, &mut self.follow_up);
            }
            self.apply_follow_ups(now);
        }
        while self.may_serve()
            && let Some(event) = self.deferred.pop()
        {
            self.apply(now, NodeEvent::User(event));
        }
        if self.waits_for_lease() && self.has_lease && !self.holds_lease() {
            self.lease_check_at = Some(now + LEASE_POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{Lockspace, Owner, Transaction};
    use crate::mode::Mode;
    use crate::name::Name;
    use crate::policy::Scope;
    use base::NodeId;

    /// Regression: an event admitted before its deadline left that deadline behind, and the timer thread spun.
    #[test]
    fn who_is_let_in_leaves_no_deadline_behind() {
        let mut held = DeferredQueue::default();
        held.push(
            Event::Request(Request {
                tag: 1,
                owner: Owner { node: NodeId(1), holder: 1 },
                transaction: Transaction(0),
                lockspace: Lockspace(1),
                parent: None,
                name: Name::new(b"x").unwrap(),
                mode: Mode::EX,
                scope: Scope::Plain,
                flags: Flags::NONE,
                deadline: Some(Time(5)),
            }),
            None,
        );
        assert_eq!(held.next_deadline(), Some(Time(5)));
        assert!(held.pop().is_some());
        assert_eq!(held.next_deadline(), None);
    }
}
