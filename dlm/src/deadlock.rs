//! Cycle search and victim selection in a wait-for graph that spans resources and nodes.
//!
//! ```text
//!  gather:   every site's edges       --> cycles()  candidates only: edges sampled at different times can form a phantom cycle
//!  confirm:  every site's edges again --> victim()  an edge seen twice existed all the time between, so if all are seen again,
//!                                                   the whole cycle existed at the end of the first round: a real deadlock
//! ```
//!
//! Invariant: an edge is one wait plus one grant (or one wait ahead in the queue), identified by ids that are never reused. A
//! waiting actor does nothing else, so a cycle lasts until one of its waits is refused.

use crate::event::{LockId, WaitForActor};
use crate::table::{Blocker, Edge};
use base::NodeId;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[doc(hidden)]
pub use crate::compat::deadlock::*;

/// A wait-for edge and the node that reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObservedEdge {
    /// The node whose table has the edge.
    pub site: NodeId,
    /// The wait and its blocker.
    pub edge: Edge,
}

/// A wait-for cycle, starting at the youngest actor's wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cycle {
    /// Each edge's blocker is the next edge's waiter.
    pub edges: Vec<ObservedEdge>,
}

/// The wait to refuse in order to break a deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadlockVictim {
    /// The node whose table has the wait.
    pub site: NodeId,
    /// The waiting actor.
    pub actor: WaitForActor,
    /// The waiting lock.
    pub lock: LockId,
    /// The wait's sequence number in its table.
    pub wait: u64,
}

impl Cycle {
    /// The youngest actor's wait, if every edge of the cycle is also in `again`.
    pub fn victim(&self, again: &BTreeSet<ObservedEdge>) -> Option<DeadlockVictim> {
        let youngest = self.edges.first()?;
        let edge = youngest.edge;
        let victim =
            DeadlockVictim { site: youngest.site, actor: edge.waiter, lock: edge.lock, wait: edge.wait };
        self.edges.iter().all(|edge| again.contains(edge)).then_some(victim)
    }
}

/// The cycles to break: refusing the youngest actor's wait in each leaves the graph acyclic.
///
/// Cycles of grant edges come first. An actor that is merely queued ahead would be a useless victim, since the waiter behind it
/// is blocked by the grant too.
pub fn cycles(observed_edges: &[ObservedEdge]) -> Vec<Cycle> {
    let is_grant = |observed: &&ObservedEdge| matches!(observed.edge.held, Blocker::Grant { .. });
    let grants: Vec<ObservedEdge> = observed_edges.iter().filter(is_grant).copied().collect();
    let mut found = extract_cycles(WaitForGraph::new(&grants));
    let mut all = WaitForGraph::new(observed_edges);
    for cycle in &found {
        all.remove_waiter(cycle.edges[0].edge.waiter);
    }
    found.extend(extract_cycles(all));
    found
}

fn extract_cycles(mut graph: WaitForGraph) -> Vec<Cycle> {
    let mut found = Vec::new();
    graph.trim();
    // Visit the youngest actor first, so that each actor is the youngest in any remaining cycle that contains it.
    for actor in graph.edges.keys().rev().copied().collect::<Vec<_>>() {
        if let Some(edges) = graph.shortest_cycle(actor) {
            found.push(Cycle { edges });
            graph.remove_waiter(actor);
            graph.trim();
        }
    }
    found
}

struct WaitForGraph {
    edges: BTreeMap<WaitForActor, BTreeSet<ObservedEdge>>,
}

impl WaitForGraph {
    fn new(observed_edges: &[ObservedEdge]) -> WaitForGraph {
        let mut edges: BTreeMap<WaitForActor, BTreeSet<ObservedEdge>> = BTreeMap::new();
        for observed in observed_edges {
            edges.entry(observed.edge.waiter).or_default().insert(*observed);
        }
        WaitForGraph { edges }
    }

    /// Removes an actor's outgoing edges, and those of each node-level request (`WaitForActor::Asker`) that no remaining owner or transaction waits for.
    fn remove_waiter(&mut self, actor: WaitForActor) {
        self.edges.remove(&actor);
        let is_user =
            |waiter: &WaitForActor| matches!(waiter, WaitForActor::Owner(_) | WaitForActor::Transaction(_));
        let users = self.edges.iter().filter(|(waiter, _)| is_user(waiter)).flat_map(|(_, waits)| waits);
        let asked_for: BTreeSet<WaitForActor> = users.map(|observed| observed.edge.blocker).collect();
        self.edges
            .retain(|waiter, _| !matches!(waiter, WaitForActor::Asker(..)) || asked_for.contains(waiter));
    }

    /// Repeatedly removes actors whose blockers do not wait. Every remaining actor leads into a cycle.
    fn trim(&mut self) {
        let mut waiters: BTreeMap<WaitForActor, Vec<WaitForActor>> = BTreeMap::new();
        for observed in self.edges.values().flatten() {
            waiters.entry(observed.edge.blocker).or_default().push(observed.edge.waiter);
        }
        let mut free: Vec<WaitForActor> =
            waiters.keys().filter(|actor| !self.edges.contains_key(actor)).copied().collect();
        while let Some(actor) = free.pop() {
            for waiter in waiters.remove(&actor).unwrap_or_default() {
                let Some(waits) = self.edges.get_mut(&waiter) else { continue };
                waits.retain(|observed| observed.edge.blocker != actor);
                if waits.is_empty() {
                    self.edges.remove(&waiter);
                    free.push(waiter);
                }
            }
        }
    }

    /// The shortest cycle through `start`, by breadth-first search.
    fn shortest_cycle(&self, start: WaitForActor) -> Option<Vec<ObservedEdge>> {
        let mut reached_by: BTreeMap<WaitForActor, ObservedEdge> = BTreeMap::new();
        let mut next = VecDeque::from([start]);
        while let Some(actor) = next.pop_front() {
            for observed in self.edges.get(&actor).into_iter().flatten() {
                let blocker = observed.edge.blocker;
                if blocker == start {
                    return Some(Self::trace_path(&reached_by, start, *observed));
                }
                if let Entry::Vacant(place) = reached_by.entry(blocker) {
                    place.insert(*observed);
                    next.push_back(blocker);
                }
            }
        }
        None
    }

    fn trace_path(
        reached_by: &BTreeMap<WaitForActor, ObservedEdge>,
        start: WaitForActor,
        last: ObservedEdge,
    ) -> Vec<ObservedEdge> {
        let mut path = vec![last];
        let mut actor = last.edge.waiter;
        while actor != start {
            let Some(observed) = reached_by.get(&actor) else { break };
            path.push(*observed);
            actor = observed.edge.waiter;
        }
        path.reverse();
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Transaction;
    use proptest::prelude::*;

    fn edge(waiter: u64, blocker: u64) -> ObservedEdge {
        let actor = |number| WaitForActor::Transaction(Transaction(number));
        let edge = Edge {
            waiter: actor(waiter),
            lock: LockId(waiter),
            wait: waiter,
            blocker: actor(blocker),
            held: Blocker::Grant { lock: LockId(blocker), token: blocker },
        };
        ObservedEdge { site: NodeId((waiter % 3 + 1) as u32), edge }
    }

    #[test]
    fn a_chain_is_no_circle() {
        assert!(cycles(&[edge(1, 2), edge(2, 3), edge(1, 3)]).is_empty());
    }

    #[test]
    fn the_youngest_of_a_circle_is_the_victim() {
        let observed_edges = [edge(1, 2), edge(2, 3), edge(3, 1), edge(4, 1)];
        let found = cycles(&observed_edges);
        assert_eq!(found.len(), 1);
        let again: BTreeSet<_> = observed_edges.into_iter().collect();
        let victim = found[0].victim(&again).unwrap();
        assert_eq!((victim.actor, victim.site), (WaitForActor::Transaction(Transaction(3)), NodeId(1)));
    }

    #[test]
    fn who_waits_for_himself_is_a_circle() {
        assert_eq!(cycles(&[edge(7, 7)]).len(), 1);
    }

    #[test]
    fn a_circle_of_which_an_edge_is_gone_has_no_victim() {
        let observed_edges = [edge(1, 2), edge(2, 1)];
        let found = cycles(&observed_edges);
        let mut later = edge(2, 1);
        later.edge.held = Blocker::Grant { lock: LockId(1), token: 9 };
        assert_eq!(found[0].victim(&[edge(1, 2), later].into_iter().collect()), None);
    }

    #[test]
    fn two_circles_with_one_common_actor_cost_one_victim_if_it_is_the_youngest() {
        assert_eq!(cycles(&[edge(9, 1), edge(1, 9), edge(9, 2), edge(2, 9)]).len(), 1);
        assert_eq!(cycles(&[edge(1, 8), edge(8, 1), edge(1, 9), edge(9, 1)]).len(), 2);
    }

    #[test]
    fn who_is_only_ahead_in_a_queue_does_not_give_up_for_others() {
        let mut ahead = edge(1, 9);
        ahead.edge.held = Blocker::Wait(9);
        let found = cycles(&[edge(1, 2), edge(2, 1), ahead, edge(9, 2)]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].edges[0].edge.waiter, WaitForActor::Transaction(Transaction(2)));
        assert_eq!(cycles(&[ahead, edge(9, 2), edge(2, 1)]).len(), 1);
    }

    proptest! {
        #[test]
        fn without_the_victims_no_circle_is_left(pairs in prop::collection::vec((0u64..12, 0u64..12), 0..40)) {
            let observed_edges: Vec<_> = pairs.iter().map(|(waiter, blocker)| edge(*waiter, *blocker)).collect();
            let again: BTreeSet<_> = observed_edges.iter().copied().collect();
            let found = cycles(&observed_edges);
            let victims: Vec<_> = found.iter().map(|cycle| cycle.victim(&again).unwrap().actor).collect();
            let left: Vec<_> = observed_edges.iter().filter(|s| !victims.contains(&s.edge.waiter)).copied().collect();
            prop_assert!(cycles(&left).is_empty());
            for cycle in &found {
                for (one, next) in cycle.edges.iter().zip(cycle.edges.iter().cycle().skip(1)) {
                    prop_assert_eq!(one.edge.blocker, next.edge.waiter);
                }
                prop_assert!(cycle.edges.iter().all(|s| s.edge.waiter <= cycle.edges[0].edge.waiter));
            }
        }
    }
}
