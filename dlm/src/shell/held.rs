//! What programs want while the node has no lease, or its life has not settled.
//!
//! Invariant: it is let in in its order; what has a deadline does not outstay it, and a try waits no longer than for another node's answer.

use super::{LOOK_AGAIN, State};
use crate::event::{Convert, Effect, Event, Refusal, Request};
use crate::flags::Flags;
use crate::node::Event as NodeEvent;
use base::Time;
use std::collections::VecDeque;

/// What waits, at most; more is refused.
const HELD_MAX: usize = 65_536;

/// What waits for the lease.
#[derive(Default)]
pub struct Held {
    events: VecDeque<Waiting>,
    /// The first deadline, or one that was.
    due: Option<Time>,
}

/// One of them.
#[derive(Clone, Copy)]
struct Waiting {
    event: Event,
    /// When it is refused, and how.
    until: Option<(Time, Refusal)>,
}

impl Waiting {
    fn is_late(&self, now: Time) -> bool {
        self.until.is_some_and(|(until, _)| until <= now)
    }
}

fn deadline(event: &Event) -> Option<Time> {
    match event {
        Event::Request(Request { deadline, .. }) | Event::Convert(Convert { deadline, .. }) => *deadline,
        _ => None,
    }
}

impl Held {
    /// How much waits.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// One more; a try is refused at `try_until`.
    pub fn push(&mut self, event: Event, try_until: Option<Time>) {
        let late = deadline(&event).map(|deadline| (deadline, Refusal::TimedOut));
        let until = try_until.map(|until| (until, Refusal::Again)).or(late);
        self.due = self.due.into_iter().chain(until.map(|(until, _)| until)).min();
        self.events.push_back(Waiting { event, until });
    }

    /// The first one.
    pub fn pop(&mut self) -> Option<Event> {
        let event = self.events.pop_front();
        if self.events.is_empty() {
            // Else the clock would be looked at again and again for somebody who waits no more.
            self.due = None;
        }
        event.map(|waiting| waiting.event)
    }

    /// When one of them has waited long enough.
    pub fn next_deadline(&self) -> Option<Time> {
        self.due
    }

    /// Those that have, and why they are refused.
    pub fn take_late(&mut self, now: Time) -> Vec<(Event, Refusal)> {
        if self.due.is_none_or(|due| due > now) {
            return Vec::new();
        }
        let (late, rest): (Vec<_>, Vec<_>) = self.events.drain(..).partition(|waiting| waiting.is_late(now));
        self.due = rest.iter().filter_map(|waiting| waiting.until).map(|(until, _)| until).min();
        self.events = rest.into();
        late.into_iter().filter_map(|waiting| Some((waiting.event, waiting.until?.1))).collect()
    }
}

impl State {
    /// A user's event; without a lease, and before this life has settled, it waits. What is declared does not.
    pub(crate) fn submit(&mut self, now: Time, event: Event) {
        if matches!(event, Event::Declare(_) | Event::Declared) {
            self.apply(now, NodeEvent::User(event));
            return self.let_in(now);
        }
        if self.may_serve() {
            self.let_in(now);
            return self.apply(now, NodeEvent::User(event));
        }
        let has_right = self.has_right();
        if !has_right {
            self.look_at = Some(now + LOOK_AGAIN);
        }
        let is_full = self.held.len() >= HELD_MAX && matches!(event, Event::Request(_));
        if !has_right && self.tries(&event) {
            self.refuse(&event, Refusal::Again);
        } else if is_full {
            let why = "of requests queued while the node has no lease or is reclaiming locks";
            self.refuse(&event, Refusal::Limit(why));
        } else {
            let try_until = self.tries(&event).then(|| now + self.core.try_within());
            self.held.push(event, try_until);
        }
    }

    /// True if it does not want to wait for anything more than it has.
    fn tries(&self, event: &Event) -> bool {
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
        self.owners.tell(Effect::Refused { tag, lock, owner, mode, why }, &mut self.told);
    }

    /// Before anybody is let in: what has waited long enough is refused.
    pub(super) fn expire(&mut self, now: Time) {
        if self.may_serve() {
            return;
        }
        for (event, why) in self.held.take_late(now) {
            self.refuse(&event, why);
        }
        if !self.has_right() && self.core.next_expiry().is_some_and(|due| due <= now) {
            self.apply(now, NodeEvent::Expire);
        }
    }

    pub(super) fn waits_for_lease(&self) -> bool {
        self.held.len() > 0 || !self.late.is_empty()
    }

    /// What has waited for the lease, if it is there.
    pub(super) fn let_in(&mut self, now: Time) {
        self.look_at = None;
        if !self.late.is_empty() && self.has_right() {
            for effect in std::mem::take(&mut self.late) {
                self.owners.tell(effect, &mut self.told);
            }
            self.follow(now);
        }
        while self.may_serve()
            && let Some(event) = self.held.pop()
        {
            self.apply(now, NodeEvent::User(event));
        }
        if self.waits_for_lease() && self.has_lease && !self.has_right() {
            self.look_at = Some(now + LOOK_AGAIN);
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

    /// Whoever was let in before his deadline left it behind: from then on the timer's thread never slept.
    #[test]
    fn who_is_let_in_leaves_no_deadline_behind() {
        let mut held = Held::default();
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
