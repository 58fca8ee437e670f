//! Deadlines of parked requests (local requests that await the master's reply), including trylocks (NOQUEUE).
//!
//! ```text
//!  trylock --> parked --Granted, InUse--> completed    a STALLED holder, master or directory does not reply: the trylock is
//!                 |                                    refused at once if the view shows that, else after `try_within`
//!                 +--deadline, try_within--> refused   also without a lease, since a refusal is always safe
//! ```
//!
//! Invariant: every parked trylock, and every parked request with a deadline, is in `until` and completes by that time.

use super::{Member, MemberState, Node, partition};
use crate::event::{Convert, Event, Refusal, Request};
use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use base::{NodeId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The refusal for an expired wait: `Again` for a trylock, else `TimedOut`.
pub fn timeout_refusal(tries: bool) -> Refusal {
    if tries { Refusal::Again } else { Refusal::TimedOut }
}

/// Parked requests, ordered by deadline.
#[derive(Clone, Debug, Default)]
pub struct ParkedDeadlines {
    until: BTreeMap<(Time, u64), Key>,
    last: u64,
    /// The time at which waits timed out while the node had no lease. The next tick must update the cached locks that they were waiting for.
    pub expired_at: Option<Time>,
}

impl ParkedDeadlines {
    /// Removes the deadline of a request that is no longer parked.
    pub fn forget(&mut self, until: Option<(Time, u64)>) {
        if let Some(until) = until {
            self.until.remove(&until);
        }
    }
}

impl Node {
    /// When the next local wait times out, with or without a lease.
    pub fn next_expiry(&self) -> Option<Time> {
        let parked = self.trylocks.until.keys().next().map(|(due, _)| *due);
        let scoped = self.scoped_deadlines.first().map(|(due, _)| *due);
        [self.users.next_expiry(), parked, scoped].into_iter().flatten().min()
    }

    /// Refuses the expired local waits without granting anything.
    pub(super) fn expire(&mut self) {
        let mut effects = Vec::new();
        self.users.handle(self.now, Event::Expire, &mut effects);
        self.deliver_local_effects(effects);
        self.scoped_tick();
        self.refuse_parked_expired();
        self.trylocks.expired_at = Some(self.now);
    }

    /// Registers the deadline of a request being parked, if it has one.
    pub(super) fn register_deadline(&mut self, key: Key, event: &Event) -> Option<(Time, u64)> {
        let (flags, deadline) = match event {
            Event::Request(Request { flags, deadline, .. })
            | Event::Convert(Convert { flags, deadline, .. }) => (*flags, *deadline),
            _ => return None,
        };
        let until = [deadline, self.trylock_deadline(flags)].into_iter().flatten().min()?;
        self.trylocks.last += 1;
        self.trylocks.until.insert((until, self.trylocks.last), key);
        Some((until, self.trylocks.last))
    }

    /// The time until which a trylock waits for other nodes' replies.
    pub(super) fn trylock_deadline(&self, flags: Flags) -> Option<Time> {
        flags.has(Flags::NOQUEUE).then(|| self.now + self.config.table.try_within)
    }

    /// Refuses the parked requests that have expired.
    pub(super) fn refuse_expired(&mut self) {
        for key in self.refuse_parked_expired() {
            self.reconcile(key);
        }
    }

    fn refuse_parked_expired(&mut self) -> Vec<Key> {
        let mut keys = Vec::new();
        while let Some(((due, number), key)) = self.trylocks.until.pop_first() {
            if due > self.now {
                self.trylocks.until.insert((due, number), key);
                break;
            }
            let Some(token) = self.cached_locks.get_mut(&key) else { continue };
            let Some(at) = token.parked.iter().position(|parked| parked.until == Some((due, number))) else {
                continue;
            };
            let late = token.parked.remove(at);
            let (_, tries) = Self::parked_mode(&late.event);
            self.refuse(&late.event, timeout_refusal(tries));
            keys.push(key);
        }
        keys
    }

    /// Refuses parked trylocks whose master or directory node is STALLED.
    pub(super) fn refuse_stalled_trylocks(&mut self, key: Key) {
        if !self.cluster.has_stalled() {
            return;
        }
        let Some(asked) = self.cached_locks.get(&key).and_then(|token| token.outstanding.as_ref()) else {
            return;
        };
        let answers = asked.to.or(self.cluster.owner(partition(&key)));
        if answers.is_some_and(|node| self.cluster.is_stalled(node)) {
            self.unpark(key, Some(Mode::NL), None);
        }
    }

    /// Updates the set of STALLED nodes and fails the trylocks that wait for them.
    pub(super) fn update_stalled(&mut self, members: &[Member]) {
        let stalled = members.iter().filter(|member| member.state == MemberState::Stalled);
        let stalled: BTreeSet<NodeId> = stalled.map(|member| member.node).collect();
        if !self.cluster.set_stalled(stalled) {
            return;
        }
        for key in
            self.cached_locks.keys_where(|_, token| token.outstanding.is_some() && !token.parked.is_empty())
        {
            self.refuse_stalled_trylocks(key);
        }
        let tries = |(_, tries): (Mode, bool)| tries;
        let has_tries = |resource: &super::MasterResource| {
            resource.holders.values().any(|held| held.wants.is_some_and(tries))
        };
        for key in self.master_resources.keys_where(|_, resource| has_tries(resource)) {
            self.deny_stalled_trylocks(key);
        }
    }

    /// At the master: denies trylocks blocked by a STALLED holder. Those on a moving resource tree are resent after the move.
    pub(super) fn deny_stalled_trylocks(&mut self, key: Key) {
        let moves = self.trees.get(&key.root()).is_some_and(|tree| tree.moving.is_some());
        let Some(resource) = self.master_resources.get(&key).filter(|_| !moves && self.cluster.has_stalled())
        else {
            return;
        };
        let mut vain = Vec::new();
        for (node, trying) in resource.holders.iter() {
            let Some((wanted, true)) = trying.wants else { continue };
            let is_in_vain = resource.holders.iter().any(|(other, held)| {
                let blocks = other != node && held.mode.is_some_and(|mode| !mode.goes_with(wanted));
                blocks && self.cluster.is_stalled(*other)
            });
            vain.extend(is_in_vain.then_some(*node));
        }
        for node in vain {
            self.cancel_trylock(key, node);
        }
    }
}
