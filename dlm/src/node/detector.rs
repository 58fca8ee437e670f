//! Distributed deadlock detection. One node gathers the wait-for graph, and confirms each cycle before it refuses a victim.
//!
//! ```text
//!  a node with a long wait      the detector: the live node with the lowest id            every node
//!     --Wanted-->                  --Gather-->                                            its edges
//!                                  finds cycles <--Waits--
//!                                  --Confirm--> the sites of their edges                  those that still exist
//!                                  keeps the cycles that are whole <--StillWaits--
//!     <--Victim--                  the youngest wait of each (for a scoped lock, sent to its master, which has the wait)
//!
//!  edges of a two-node deadlock:   owner u on node A --> Asker(A, r)    in A's local table: the proxy lock blocks u
//!                                  Asker(A, r)  --> Holder(B, r)        in the master table
//!                                  Holder(B, r) --> owner v on node B   B got a callback, and v's grant blocks the release
//! ```
//!
//! Invariants: an edge is identified by its wait and its grant, whose ids are never reused. An edge seen in both rounds thus
//! existed in between, and a cycle of such edges existed as a whole at the end of the first. A node that does not reply can hide
//! a cycle but never create one: [`evidence`] discards the edges that others report on its behalf.

mod evidence;

use super::local_table::PROXY_NODE;
use super::values::ParkedRequest;
use super::{Node, canary::has_bug};
use crate::deadlock::{Cycle, ObservedEdge, cycles};
use crate::event::{Event, LockId, Owner, Refusal, WaitForActor};
use crate::message::{DeadlockMessage, Key, Message};
use crate::table::{Blocker, Edge};
use base::{NodeId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of edges that a node reports per search. With more, a cycle may be missed until some waits end.
const EDGES_MAX: usize = 16_384;
/// Marks a lock id as one of the master table, where scoped (bit-set or range) locks wait, rather than of the local table.
pub(crate) const AT_MASTER: u64 = 1 << 63;
/// The placeholder lock id in the wait-for edge of a parked request, which awaits the master's reply outside any table. Such an edge
/// identifies its wait by the request's tag, and its blocker by the tag of the node's request to the master.
const PARKED: LockId = LockId(u64::MAX);

/// A node's deadlock detection state.
#[derive(Clone, Debug, Default)]
pub struct DeadlockDetector {
    /// Waiting locks of the local table; `master_waits` has those of the master table.
    local_waits: BTreeSet<LockId>,
    master_waits: BTreeSet<LockId>,
    /// Resources with parked requests, which await the master's reply outside the local table.
    parked: BTreeSet<Key>,
    /// When to check for long waits next.
    check_at: Option<Time>,
    last_round: u64,
    search: Option<SearchRound>,
}

/// A search round in progress, on the detector node.
#[derive(Clone, Debug)]
struct SearchRound {
    number: u64,
    started: Time,
    missing: BTreeSet<NodeId>,
    seen: Vec<ObservedEdge>,
    /// The cycles to confirm; empty in the first round.
    cycles: Vec<Cycle>,
}

impl DeadlockDetector {
    /// When the next check is due.
    pub fn check_at(&self) -> Option<Time> {
        self.check_at
    }

    /// Abandons the deadlock search when a new membership era begins. Nodes that still wait will request another from that era's detector.
    pub fn forget_search(&mut self) {
        self.search = None;
    }
}

impl Node {
    /// Tracks a lock that was queued in the local table.
    pub(super) fn track_local_wait(&mut self, lock: LockId) {
        self.detector.local_waits.insert(lock);
        self.detector.check_at.get_or_insert(self.now + self.config.table.patience);
    }

    /// Tracks a request that is parked until the master replies.
    pub(super) fn track_parked(&mut self, key: Key) {
        self.detector.parked.insert(key);
        self.detector.check_at.get_or_insert(self.now + self.config.table.patience);
    }

    /// Stops tracking a local lock if it no longer waits.
    pub(super) fn untrack_local_wait(&mut self, lock: LockId) {
        if self.users.waits_since(lock).is_none() {
            self.detector.local_waits.remove(&lock);
        }
    }

    /// Tracks a lock that was queued in the master table.
    pub(super) fn track_master_wait(&mut self, lock: LockId) {
        self.detector.master_waits.insert(lock);
    }

    /// Stops tracking a lock of the master table if it no longer waits.
    pub(super) fn untrack_master_wait(&mut self, lock: LockId) {
        if self.master_table.waits_since(lock).is_none() {
            self.detector.master_waits.remove(&lock);
        }
    }

    /// Requests a search if a local wait has outlasted the deadlock timeout.
    pub(super) fn check_long_waits(&mut self) {
        if self.detector.check_at.is_none_or(|look_at| look_at > self.now) {
            return;
        }
        self.detector.check_at = None;
        let tokens = &self.cached_locks;
        self.detector.parked.retain(|key| tokens.get(key).is_some_and(|token| !token.parked.is_empty()));
        if self.detector.local_waits.is_empty() && self.detector.parked.is_empty() {
            return;
        }
        self.detector.check_at = Some(self.now + self.config.table.patience);
        let timeout = self.config.table.patience;
        let is_long = |since: Time| since + timeout <= self.now;
        let mut waits = self.detector.local_waits.iter();
        let is_long = waits.any(|lock| self.users.waits_since(*lock).is_some_and(is_long));
        if (is_long || !self.detector.parked.is_empty())
            && let Some(detector) = self.cluster.live().first()
        {
            self.send(*detector, Message::Search(DeadlockMessage::Wanted));
        }
    }

    /// Handles a deadlock message of the current membership era.
    pub(super) fn on_deadlock_message(&mut self, from: NodeId, search: DeadlockMessage) {
        match search {
            DeadlockMessage::Wanted => self.on_search_request(),
            DeadlockMessage::Gather { round } => {
                let edges = self.long_waits();
                self.send(from, Message::Search(DeadlockMessage::Waits { round, edges }));
            }
            DeadlockMessage::Confirm { round, mut edges } => {
                edges.retain(|edge| self.still_waits(edge));
                self.send(from, Message::Search(DeadlockMessage::StillWaits { round, edges }));
            }
            DeadlockMessage::Waits { round, edges } | DeadlockMessage::StillWaits { round, edges } => {
                self.on_edges(from, round, edges);
            }
            DeadlockMessage::Victim { lock: PARKED, wait } => {
                for key in self.detector.parked.iter().copied().collect::<Vec<_>>() {
                    self.refuse_parked(key, wait, Refusal::Deadlock);
                }
            }
            DeadlockMessage::Victim { lock, wait } if lock.0 & AT_MASTER != 0 => {
                let lock = LockId(lock.0 & !AT_MASTER);
                self.apply_at_master(Event::Victim { lock, wait, why: Refusal::Deadlock });
            }
            DeadlockMessage::Victim { lock, wait } => {
                self.on_local_event(Event::Victim { lock, wait, why: Refusal::Deadlock });
            }
        }
    }

    /// Starts a search. If the current round has timed out on a silent node, concludes it with the edges so far.
    fn on_search_request(&mut self) {
        match self.detector.search.take() {
            Some(round) if round.started + self.config.table.patience > self.now => {
                self.detector.search = Some(round);
            }
            Some(round) => self.conclude(round),
            None => {
                let live = self.cluster.live();
                let number = self.begin_round(live.iter().copied().collect(), Vec::new());
                for node in live {
                    self.send(node, Message::Search(DeadlockMessage::Gather { round: number }));
                }
            }
        }
    }

    fn begin_round(&mut self, missing: BTreeSet<NodeId>, found_cycles: Vec<Cycle>) -> u64 {
        self.detector.last_round += 1;
        let number = self.detector.last_round;
        self.detector.search =
            Some(SearchRound { number, started: self.now, missing, seen: Vec::new(), cycles: found_cycles });
        number
    }

    fn on_edges(&mut self, from: NodeId, number: u64, edges: Vec<Edge>) {
        let Some(mut round) = self.detector.search.take_if(|round| round.number == number) else { return };
        if round.missing.remove(&from) {
            round.seen.extend(edges.into_iter().map(|edge| ObservedEdge { site: from, edge }));
        }
        if round.missing.is_empty() {
            self.conclude(round);
        } else {
            self.detector.search = Some(round);
        }
    }

    /// Ends a search round: after the first round, confirms the cycles found; after the second, refuses the victims' waits.
    fn conclude(&mut self, round: SearchRound) {
        let seen = evidence::trusted(round.seen, &round.missing);
        if round.cycles.is_empty() {
            let found = cycles(&seen);
            if has_bug!(self, ConfirmsNothing) {
                return self.refuse_victims(&found, &seen);
            }
            return self.confirm(found, &seen);
        }
        self.refuse_victims(&round.cycles, &seen);
    }

    /// Starts the second round, which checks that the edges of these cycles, and the waits that cause them, still exist.
    fn confirm(&mut self, found: Vec<Cycle>, seen: &[ObservedEdge]) {
        if found.is_empty() {
            return;
        }
        let mut queries: BTreeMap<NodeId, BTreeSet<Edge>> = BTreeMap::new();
        let edges = found.iter().flat_map(|cycle| &cycle.edges).copied().collect();
        let edges = evidence::with_causes(edges, seen);
        for observed in &edges {
            queries.entry(observed.site).or_default().insert(observed.edge);
        }
        // The node of a scoped lock has no edge to confirm, but its reply shows that it still runs.
        for node in self.cluster.live() {
            if edges.iter().any(|observed| evidence::depends_on(&observed.edge, node)) {
                queries.entry(node).or_default();
            }
        }
        let round = self.begin_round(queries.keys().copied().collect(), found);
        for (site, edges) in queries {
            let edges = edges.into_iter().collect();
            self.send(site, Message::Search(DeadlockMessage::Confirm { round, edges }));
        }
    }

    fn refuse_victims(&mut self, found_cycles: &[Cycle], seen: &[ObservedEdge]) {
        let seen: BTreeSet<ObservedEdge> = seen.iter().copied().collect();
        for victim in found_cycles.iter().filter_map(|cycle| cycle.victim(&seen)) {
            if matches!(victim.actor, WaitForActor::Owner(_) | WaitForActor::Transaction(_)) {
                let (lock, wait) = (victim.lock, victim.wait);
                self.send(victim.site, Message::Search(DeadlockMessage::Victim { lock, wait }));
            }
        }
    }

    /// Up to `max` current wait-for edges of this node, including those of NODLCKWT waits.
    pub fn waits(&self, max: usize) -> Vec<Edge> {
        self.edges(|_| true, true, max)
    }

    /// The edges of waits older than half the deadlock timeout. Using half also catches waits that began just after the one that
    /// triggered the search.
    fn long_waits(&self) -> Vec<Edge> {
        self.edges(|since| since + self.config.table.patience / 2 <= self.now, false, EDGES_MAX)
    }

    /// The edges of waits whose start time passes `is_meant`. `all` includes NODLCKWT waits.
    fn edges(&self, is_meant: impl Fn(Time) -> bool, all: bool, max: usize) -> Vec<Edge> {
        let is_meant = |since: Option<Time>| since.is_some_and(&is_meant);
        let users = self.detector.local_waits.iter().filter(|lock| is_meant(self.users.waits_since(**lock)));
        let users = users.flat_map(|lock| self.local_edges(*lock, all));
        let tokens = self.detector.master_waits.iter();
        let tokens = tokens.filter(|lock| is_meant(self.master_table.waits_since(**lock)));
        let tokens = tokens.flat_map(|lock| self.master_edges(*lock));
        let called = self.cached_locks.entries_where(|_, token| token.callback_mode.is_some());
        let called = called.flat_map(|(key, _)| self.callback_edges(key));
        let parked = self.detector.parked.iter().flat_map(|key| self.parked_edges(key));
        users.chain(parked).chain(tokens).chain(called).take(max).collect()
    }

    fn still_waits(&self, edge: &Edge) -> bool {
        match edge.waiter {
            _ if edge.lock == PARKED => match edge.blocker {
                WaitForActor::Asker(_, key) => self.parked_edges(&key).contains(edge),
                _ => false,
            },
            WaitForActor::Asker(..) => self.master_edges(edge.lock).contains(edge),
            WaitForActor::Holder(_, key) => self.callback_edges(&key).contains(edge),
            _ if edge.lock.0 & AT_MASTER != 0 => {
                self.master_edges(LockId(edge.lock.0 & !AT_MASTER)).contains(edge)
            }
            WaitForActor::Owner(_) | WaitForActor::Transaction(_) => {
                self.local_edges(edge.lock, false).contains(edge)
            }
        }
    }

    /// The wait-for edges of a waiting local lock. If the proxy lock's granted mode blocks it, it waits for a mode that this node has
    /// not cached. If the proxy lock's pending conversion does, it waits for a mode that is being returned to the master; that blocks
    /// new requests only.
    fn local_edges(&self, lock: LockId, all: bool) -> Vec<Edge> {
        let Some(key) = self.users.key_of(lock) else { return Vec::new() };
        let me = self.me();
        let edges = self.users.edges_of_lock(lock, all).into_iter();
        let seen = |edge: Edge| match (edge.blocker, edge.held) {
            (WaitForActor::Owner(Owner { node: PROXY_NODE, .. }), Blocker::Grant { .. }) => {
                Edge { blocker: WaitForActor::Asker(me, key), ..edge }
            }
            (WaitForActor::Owner(Owner { node: PROXY_NODE, .. }), Blocker::Wait(_)) => {
                Edge { blocker: WaitForActor::Holder(me, key), ..edge }
            }
            _ => edge,
        };
        edges.map(seen).collect()
    }

    /// The wait-for edges from local requests that await the master's reply to this node's outstanding request.
    fn parked_edges(&self, key: &Key) -> Vec<Edge> {
        let Some(token) = self.cached_locks.get(key) else { return Vec::new() };
        let Some(asked) = &token.outstanding else { return Vec::new() };
        let (blocker, held) =
            (WaitForActor::Asker(self.me(), *key), Blocker::Grant { lock: PARKED, token: asked.request.tag });
        let edge = |parked: &ParkedRequest| {
            let (waiter, wait) = (self.parked_actor(&parked.event)?, Self::parked_tag(&parked.event)?);
            Some(Edge { waiter, lock: PARKED, wait, blocker, held })
        };
        token.parked.iter().filter_map(edge).collect()
    }

    /// The edges of a lock that waits in the master table: a node's request, or an owner's scoped (bit-set or range) lock.
    fn master_edges(&self, lock: LockId) -> Vec<Edge> {
        if self.scoped_locks.contains_key(&lock) {
            let edges = self.master_table.edges_of_lock(lock, false).into_iter();
            return edges.map(|edge| Edge { lock: LockId(edge.lock.0 | AT_MASTER), ..edge }).collect();
        }
        let Some(key) = self.node_lock_keys.get(&lock).copied() else { return Vec::new() };
        let node = |actor: WaitForActor| {
            if let WaitForActor::Owner(owner) = actor { owner.node } else { PROXY_NODE }
        };
        let seen = |edge: Edge| {
            let waiter = WaitForActor::Asker(node(edge.waiter), key);
            let blocker = match edge.held {
                Blocker::Grant { .. } => WaitForActor::Holder(node(edge.blocker), key),
                Blocker::Wait(_) => WaitForActor::Asker(node(edge.blocker), key),
            };
            Edge { waiter, blocker, ..edge }
        };
        self.master_table.edges_of_lock(lock, true).into_iter().map(seen).collect()
    }

    /// The edges from a cached lock with a pending callback to the local grants that keep it from being released.
    fn callback_edges(&self, key: &Key) -> Vec<Edge> {
        let Some(token) = self.cached_locks.get(key) else { return Vec::new() };
        let Some(called) = token.callback_mode else { return Vec::new() };
        let waiter = WaitForActor::Holder(self.me(), *key);
        let users = self.users.in_the_way(token.proxy, called).into_iter();
        users.map(|(blocker, held)| Edge { waiter, lock: token.proxy, wait: 0, blocker, held }).collect()
    }
}
