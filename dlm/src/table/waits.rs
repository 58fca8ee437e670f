//! Read-only queries of a table: its locks and its wait-for edges.
//!
//! Invariant: an edge identifies its wait and its blocker by ids that are never reused, so an edge seen twice existed all the
//! time between.

use super::Table;
use crate::event::{LockId, Lockspace, Owner, Transaction, WaitForActor};
use crate::flags::Flags;
use crate::lock::{Lock, LockState, PendingRequest, RequestedMode};
use crate::mode::Mode;
use crate::name::Name;
use crate::policy::{Scope, ScopeKind};
use base::Time;

/// A snapshot of one lock, for listings and tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockInfo {
    /// The lock's id.
    pub lock: LockId,
    /// The lock's owner.
    pub owner: Owner,
    /// The resource's lockspace.
    pub lockspace: Lockspace,
    /// The resource's name.
    pub name: Name,
    /// The queue that the lock is in.
    pub state: LockState,
    /// The granted mode.
    pub granted: Option<Mode>,
    /// The requested mode, while the lock waits or converts.
    pub wanted: Option<Mode>,
    /// The granted scope, or the required one while the lock waits.
    pub scope: Scope,
    /// The fencing token of the last grant.
    pub token: u64,
    /// Retained because its node is DOWN and may still access storage.
    pub held_over: bool,
    /// The owner has exited and the lock has not been adopted.
    pub orphan: bool,
}

/// The grant or the earlier wait that blocks a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Blocker {
    /// A conflicting grant.
    Grant {
        /// The blocking lock.
        lock: LockId,
        /// The grant's fencing token.
        token: u64,
    },
    /// The sequence number of a wait that is ahead in the queue.
    Wait(u64),
}

/// An edge of the wait-for graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Edge {
    /// The waiting actor.
    pub waiter: WaitForActor,
    /// The waiting lock.
    pub lock: LockId,
    /// The wait's sequence number, unique in its table.
    pub wait: u64,
    /// The blocking actor.
    pub blocker: WaitForActor,
    /// The blocker's grant or wait.
    pub held: Blocker,
}

/// A wait that is blocked by one lock only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockedWait {
    /// The lock that waits.
    pub lock: LockId,
    /// The wait's sequence number.
    pub wait: u64,
    /// The requested mode.
    pub mode: Mode,
    /// True for a conversion.
    pub converts: bool,
}

impl Table {
    /// The lockspace and name of a lock's resource.
    pub fn place_of(&self, lock: LockId) -> Option<(Lockspace, Name)> {
        let resource = &self.resources[self.locks[self.locks.find(lock.0)?].resource];
        Some((resource.lockspace, resource.name))
    }

    /// The owner of a lock.
    pub fn owner_of(&self, lock: LockId) -> Option<Owner> {
        Some(self.locks[self.locks.find(lock.0)?].owner)
    }

    /// The transaction of a lock.
    pub fn transaction_of(&self, lock: LockId) -> Option<Transaction> {
        Some(self.locks[self.locks.find(lock.0)?].transaction)
    }

    /// The scope of a lock.
    pub fn scope_of(&self, lock: LockId) -> Option<Scope> {
        Some(self.locks[self.locks.find(lock.0)?].scope)
    }

    /// The first wait on the resource of `lock` that only `lock` blocks.
    pub fn held_up_by(&self, lock: LockId) -> Option<BlockedWait> {
        let index = self.locks.find(lock.0)?;
        let resource = self.locks[index].resource;
        let held = &self.resources[resource];
        let waits = held.converting.iter(&self.locks).chain(held.waiting.iter(&self.locks));
        let mut ahead: Vec<&RequestedMode> = Vec::new();
        for other in waits.filter(|other| *other != index) {
            let waiter = &self.locks[other];
            let Some(pending) = &waiter.pending else { continue };
            let requested = &pending.request;
            let stops = |first: &&RequestedMode| {
                held.policy == ScopeKind::Plain
                    || !first.mode.goes_with(requested.mode) && first.scope.meets(requested.scope)
            };
            let blocks = |holder: u32| {
                let holds = &self.locks[holder];
                holds.granted.is_some_and(|mode| !mode.goes_with(requested.mode))
                    && holds.scope.meets(requested.scope)
            };
            let mut holders = held.granted.iter(&self.locks).chain(held.converting.iter(&self.locks));
            let is_stopped = !requested.flags.has(Flags::NOORDER) && ahead.iter().any(stops);
            if !is_stopped
                && blocks(index)
                && !holders.any(|holder| holder != index && holder != other && blocks(holder))
            {
                let (lock, converts) = (self.id(other), waiter.state == LockState::Converting);
                return Some(BlockedWait { lock, wait: pending.number, mode: requested.mode, converts });
            }
            ahead.push(requested);
            if held.policy == ScopeKind::Plain && held.noorder_count == 0 {
                return None;
            }
        }
        None
    }

    /// The weakest mode that covers all other granted locks on the resource of `lock`; `None` if there are none.
    pub fn joined_besides(&self, lock: LockId) -> Option<Mode> {
        let index = self.locks.find(lock.0)?;
        let held = &self.resources[self.locks[index].resource];
        let holders = held.granted.iter(&self.locks).chain(held.converting.iter(&self.locks));
        let modes = holders.filter(|holder| *holder != index).filter_map(|holder| self.locks[holder].granted);
        modes.reduce(Mode::join)
    }

    /// True if any lock on the resource of `lock` is granted in PW or EX.
    pub fn has_writer(&self, lock: LockId) -> bool {
        let index = self.locks.find(lock.0);
        let modes = index.map(|index| self.resources[self.locks[index].resource].granted_count.modes());
        modes.is_some_and(|modes| modes.has(Mode::PW) || modes.has(Mode::EX))
    }

    /// The sequence number of this table's latest wait.
    pub fn last_wait(&self) -> u64 {
        self.last_wait
    }

    /// The sequence number of the latest wait on the resource of `lock` that will read the value block in NL or CR, concurrently
    /// with a possible writer.
    pub fn last_read_wait(&self, lock: LockId) -> Option<u64> {
        let held = &self.resources[self.locks[self.locks.find(lock.0)?].resource];
        let waits = held.converting.iter(&self.locks).chain(held.waiting.iter(&self.locks));
        let pending = waits.filter_map(|other| self.locks[other].pending);
        let reads = pending.filter(|p| p.request.mode < Mode::CW && p.request.flags.has(Flags::VALBLK));
        reads.map(|pending| pending.number).max()
    }

    /// True if a request for `mode` is queued on the resource of `lock`.
    pub fn is_wanted(&self, lock: LockId, mode: Mode) -> bool {
        let index = self.locks.find(lock.0);
        index.is_some_and(|index| self.resources[self.locks[index].resource].wanted_count.modes().has(mode))
    }

    /// True if any lock is waiting or converting on the resource of `lock`.
    pub fn has_pending(&self, lock: LockId) -> bool {
        let index = self.locks.find(lock.0);
        index.is_some_and(|index| self.resources[self.locks[index].resource].has_pending())
    }

    /// True if `lock` is the only lock on its resource.
    pub fn is_alone(&self, lock: LockId) -> bool {
        self.locks.find(lock.0).is_some_and(|index| {
            let held = &self.resources[self.locks[index].resource];
            held.granted.len() + held.converting.len() + held.waiting.len() == 1
        })
    }

    /// All locks.
    pub fn locks(&self) -> impl Iterator<Item = LockInfo> {
        self.locks.iter().map(|(index, lock)| {
            let resource = &self.resources[lock.resource];
            LockInfo {
                lock: self.id(index),
                owner: lock.owner,
                lockspace: resource.lockspace,
                name: resource.name,
                state: lock.state,
                granted: lock.granted,
                wanted: lock.pending.map(|pending| pending.request.mode),
                scope: lock.scope,
                token: lock.token,
                held_over: lock.held_over,
                orphan: lock.orphan,
            }
        })
    }

    /// The edges of the waits that began before `since_before`, excluding NODLCKWT waits and NODLCKBLK holders.
    pub fn edges(&self, since_before: Time) -> Vec<Edge> {
        let mut edges = Vec::new();
        for (index, lock) in self.locks.iter() {
            let Some(pending) = &lock.pending else { continue };
            let left_out =
                (pending.request.flags | lock.sticky_flags).has_any(Flags::NODLCKWT | Flags::AWAIT);
            if pending.since < since_before && !left_out {
                self.edges_of(index, lock, pending, &mut edges);
            }
        }
        edges
    }

    /// The edges of one lock's wait. `all` includes a NODLCKWT or AWAIT wait.
    pub fn edges_of_lock(&self, lock: LockId, all: bool) -> Vec<Edge> {
        let mut edges = Vec::new();
        let Some(index) = self.locks.find(lock.0) else { return edges };
        let lock = &self.locks[index];
        let Some(pending) = &lock.pending else { return edges };
        if all || !(pending.request.flags | lock.sticky_flags).has_any(Flags::NODLCKWT | Flags::AWAIT) {
            self.edges_of(index, lock, pending, &mut edges);
        }
        edges
    }

    /// When a lock began to wait; `None` if it is not waiting.
    pub fn waits_since(&self, lock: LockId) -> Option<Time> {
        self.locks[self.locks.find(lock.0)?].pending.map(|pending| pending.since)
    }

    /// A lock's vertex in the wait-for graph.
    pub fn actor_of(&self, lock: LockId) -> Option<WaitForActor> {
        Some(self.locks[self.locks.find(lock.0)?].actor())
    }

    /// The granted mode of a lock.
    pub fn mode_of(&self, lock: LockId) -> Option<Mode> {
        self.locks[self.locks.find(lock.0)?].granted
    }

    /// The other grants on the resource of `lock` that conflict with `mode`, excluding NODLCKBLK holders.
    pub fn in_the_way(&self, lock: LockId, mode: Mode) -> Vec<(WaitForActor, Blocker)> {
        let Some(index) = self.locks.find(lock.0) else { return Vec::new() };
        let held = &self.resources[self.locks[index].resource];
        let holders = held.granted.iter(&self.locks).chain(held.converting.iter(&self.locks));
        let blocks = |holder: &u32| {
            let lock = &self.locks[*holder];
            *holder != index
                && !lock.sticky_flags.has(Flags::NODLCKBLK)
                && lock.granted.is_some_and(|granted| !granted.goes_with(mode))
        };
        let named = |holder: u32| {
            let lock = &self.locks[holder];
            (lock.actor(), Blocker::Grant { lock: self.id(holder), token: lock.token })
        };
        holders.filter(blocks).map(named).collect()
    }

    fn edges_of(&self, index: u32, lock: &Lock, pending: &PendingRequest, edges: &mut Vec<Edge>) {
        let held = &self.resources[lock.resource];
        let requested = &pending.request;
        let mut edge = |other: &Lock, held: Blocker| {
            let (waiter, blocker) = (lock.actor(), other.actor());
            edges.push(Edge { waiter, lock: self.id(index), wait: pending.number, blocker, held });
        };
        let rank = (lock.state == LockState::Waiting, pending.position);
        let queues = [held.granted, held.converting, held.waiting];
        for other in queues.iter().flat_map(|queue| queue.iter(&self.locks)).filter(|other| *other != index) {
            let (id, other) = (self.id(other), &self.locks[other]);
            let blocks = other.granted.is_some_and(|mode| !mode.goes_with(requested.mode));
            if blocks && other.scope.meets(requested.scope) && !other.sticky_flags.has(Flags::NODLCKBLK) {
                edge(other, Blocker::Grant { lock: id, token: other.token });
            }
            let Some(ahead) = other.pending else { continue };
            let is_ahead = (other.state == LockState::Waiting, ahead.position) < rank;
            let in_the_way = held.policy == ScopeKind::Plain
                || !ahead.request.mode.goes_with(requested.mode)
                    && ahead.request.scope.meets(requested.scope);
            let is_passed = lock.state == LockState::Converting && ahead.request.flags.has(Flags::YIELD);
            if is_ahead && in_the_way && !is_passed && !requested.flags.has(Flags::NOORDER) {
                edge(other, Blocker::Wait(ahead.number));
            }
        }
    }
}
