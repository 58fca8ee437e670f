//! Cycles that close only through a request that the master still queues, although its owner has died or cancelled it.
//!
//! Invariant: such a cycle has no victim, and the same cycle has one while the request's owner waits.

use super::manual_cluster::{ManualCluster, ONE, THREE, TWO};
use crate::node::CanaryBug;
use crate::{Mode, Owner};
use base::NodeId;

/// What happens to a request of node 3 before the cycle closes. Its master, node 2, does not learn of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Waits,
    Dies,
    Cancels,
}

/// Node 2 holds a resource in PR, and node 3 waits for it in EX. A second owner, on node `behind`, queues behind that request,
/// and the first then requests a resource that the second holds. Returns the number of victims.
fn victims(behind: NodeId, fate: Fate) -> usize {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (shared, _) = stage.tree(TWO, TWO);
    let (other, held) = stage.tree(ONE, ONE);
    stage.unlock(ONE, held.lock, 0);
    let second = Owner { node: behind, holder: 100 };
    let taken = stage.request_by(second, other, Mode::EX);
    let ahead = stage.request_by(ManualCluster::owner(THREE), shared, Mode::EX);
    stage.settle();
    assert!(stage.grant(taken).is_some());
    match fate {
        Fate::Waits => {}
        Fate::Dies => stage.dies(THREE, false),
        Fate::Cancels => stage.cancel(ManualCluster::owner(THREE), stage.waiting(ahead)),
    }
    let slow: &[_] = if fate == Fate::Cancels { &[(THREE, TWO)] } else { &[] };
    let reads = stage.request_by(second, shared, Mode::PR);
    let closes = stage.request_by(ManualCluster::owner(TWO), other, Mode::EX);
    stage.settle_but(slow);
    for _ in 0..6 {
        stage.advance_time_but(crate::Config::default().patience, slow);
    }
    let victims = [ahead, reads, closes].into_iter().filter_map(|tag| stage.refusal(tag));
    let victims = victims.filter(|why| *why == crate::Refusal::Deadlock).count();
    if fate != Fate::Waits && victims == 0 {
        assert!(stage.grant(reads).is_none(), "the stale request must have been in the way");
        stage.next_epoch();
        [ONE, TWO, THREE].into_iter().for_each(|node| stage.view(node));
        stage.settle();
        assert!(stage.grant(reads).is_some(), "the wait ends once the master knows");
    }
    victims
}

const FATES: [Fate; 3] = [Fate::Waits, Fate::Dies, Fate::Cancels];

#[test]
fn a_stale_request_ahead_in_the_masters_queue_causes_no_victim() {
    assert_eq!(FATES.map(|fate| victims(ONE, fate)), [1, 0, 0]);
}

#[test]
fn the_callback_for_a_stale_request_causes_no_victim() {
    assert_eq!(FATES.map(|fate| victims(TWO, fate)), [1, 0, 0]);
}
