//! Tells the wait-for edges that a search may trust from those that may be left over from an ended request.
//!
//! A master queues a request until it learns that the owner has cancelled it or that the node has died, and the
//! callbacks for it last as long. Seeing such an edge twice therefore does not prove that anybody still waits.
//!
//! ```text
//!  owner --> Asker --> Holder --> owner      the edges out of an Asker or a Holder count only with such a path into it
//! ```
//!
//! Invariant: an edge that counts rests on a reply, in the same round, from the node of the owner that causes it.

use super::{AT_MASTER, PARKED};
use crate::deadlock::ObservedEdge;
use crate::event::WaitForActor::{self, Asker, Holder, Owner, Transaction};
use crate::table::Edge;
use base::NodeId;
use std::collections::BTreeSet;

/// True for an owner's wait for its node's request to the master.
fn causes_request(edge: &Edge) -> bool {
    matches!((edge.waiter, edge.blocker), (Owner(_) | Transaction(_), Asker(..)))
}

/// True for the wait of a node's request for another node's cached lock.
fn causes_callback(edge: &Edge) -> bool {
    matches!((edge.waiter, edge.blocker), (Asker(..), Holder(..)))
}

/// True if this is an edge between scoped locks, which only their master reports, and `node` may own one of them.
/// A transaction may have locks on any node.
pub fn depends_on(edge: &Edge, node: NodeId) -> bool {
    let may_own = |actor: WaitForActor| !matches!(actor, Owner(owner) if owner.node != node);
    edge.lock != PARKED && edge.lock.0 & AT_MASTER != 0 && (may_own(edge.waiter) || may_own(edge.blocker))
}

/// The edges of one round that count, given the nodes that have not replied in it.
pub fn trusted(mut seen: Vec<ObservedEdge>, silent: &BTreeSet<NodeId>) -> Vec<ObservedEdge> {
    let blockers = |seen: &[ObservedEdge], causes: fn(&Edge) -> bool| -> BTreeSet<WaitForActor> {
        seen.iter().filter(|one| causes(&one.edge)).map(|one| one.edge.blocker).collect()
    };
    seen.retain(|one| !silent.iter().any(|node| depends_on(&one.edge, *node)));
    let askers = blockers(&seen, causes_request);
    seen.retain(|one| !matches!(one.edge.waiter, Asker(..)) || askers.contains(&one.edge.waiter));
    let holders = blockers(&seen, causes_callback);
    seen.retain(|one| !matches!(one.edge.waiter, Holder(..)) || holders.contains(&one.edge.waiter));
    seen
}

/// Adds to `edges` those of `seen` that make them count.
pub fn with_causes(mut edges: BTreeSet<ObservedEdge>, seen: &[ObservedEdge]) -> BTreeSet<ObservedEdge> {
    for causes in [causes_callback, causes_request] {
        let waiters: BTreeSet<WaitForActor> = edges.iter().map(|one| one.edge.waiter).collect();
        edges.extend(seen.iter().filter(|one| causes(&one.edge) && waiters.contains(&one.edge.blocker)));
    }
    edges
}
