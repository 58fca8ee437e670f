//! Which nodes get a node's samples.
//!
//! A changed sample goes to many nodes at once. An unchanged one only has to stay fresh, so in a cluster of medium size it
//! is relayed along a de Bruijn graph, which reaches all nodes in four hops with three messages per node.
//! In a large cluster each node sends its sample to the master alone, which replies with all that it has.

use crate::runtime::PEERS_DIRECT;
use crate::wire::{SAMPLES_MAX, Sample};
use base::{NodeId, Prng};
use membership::View;

/// Up to this many nodes, each sends its own sample to all others.
pub const DIRECT_NODES_MAX: usize = 8;
const DEGREE: usize = 3;
/// One message must hold every sample. Four hops take at most 2 s, which is less than [`crate::STALE_AFTER`].
const RELAYED_NODES_MAX: usize = SAMPLES_MAX;

/// The node that collects and returns all samples, if they are too many to relay.
pub fn collector(view: &View) -> Option<NodeId> {
    (view.nodes.len() > RELAYED_NODES_MAX && view.supports_scaling()).then_some(NodeId(view.master))
}

/// Whether `new` differs from `old` by enough to affect placement.
pub fn has_changed(old: &Sample, new: &Sample) -> bool {
    old.runnable != new.runnable
        || old.busy_millicores().abs_diff(new.busy_millicores()) > 50
        || old.demand_millicores.abs_diff(new.demand_millicores) > 50
        || old.memory_used.abs_diff(new.memory_used) > new.memory_total / 100
}

/// Whether to send in this interval. An unchanged sample that needs no relay stays fresh if it is sent in every other one.
pub fn is_due(nodes_up: usize, has_changed: bool, was_sent_last: bool) -> bool {
    has_changed || !was_sent_last || nodes_up > DIRECT_NODES_MAX
}

/// The nodes to which `me` sends its samples. `up` lists the nodes that are UP, in the same order everywhere.
pub fn receivers(up: &[NodeId], me: NodeId, has_changed: bool, prng: &mut Prng) -> Vec<NodeId> {
    let is_relayed = (DIRECT_NODES_MAX + 1..=RELAYED_NODES_MAX).contains(&up.len());
    let rank = up.iter().position(|node| *node == me).filter(|_| is_relayed);
    let successors = |rank| (0..DEGREE).map(move |digit| up[(rank * DEGREE + digit) % up.len()]);
    let mut chosen: Vec<NodeId> = rank.into_iter().flat_map(successors).filter(|node| *node != me).collect();
    if has_changed || rank.is_none() {
        let mut others: Vec<NodeId> =
            up.iter().copied().filter(|node| *node != me && !chosen.contains(node)).collect();
        while chosen.len() < PEERS_DIRECT && !others.is_empty() {
            chosen.push(others.swap_remove(prng.below(others.len() as u64) as usize));
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn nodes(count: usize) -> Vec<NodeId> {
        (1..=count as u32).map(|id| NodeId(2 * id)).collect()
    }

    #[test]
    fn an_unchanged_sample_reaches_every_node_in_four_hops() {
        let prng = &mut Prng::new(1);
        for up in (1..=RELAYED_NODES_MAX).map(nodes) {
            for origin in &up {
                let mut reached = BTreeSet::from([*origin]);
                for _ in 0..4 {
                    let next = reached.iter().flat_map(|node| receivers(&up, *node, false, prng));
                    reached.extend(next.collect::<Vec<_>>());
                }
                assert_eq!(reached.len(), up.len());
            }
        }
    }

    #[test]
    fn only_an_unchanged_sample_of_a_small_cluster_skips_an_interval() {
        let due =
            [is_due(8, false, true), is_due(8, false, false), is_due(8, true, true), is_due(9, false, true)];
        assert_eq!(due, [false, true, true, true]);
    }

    #[test]
    fn only_changes_and_large_clusters_cost_many_messages() {
        let count = |size, changed| receivers(&nodes(size), NodeId(6), changed, &mut Prng::new(1)).len();
        assert_eq!([8, 12, 30, 200].map(|size| count(size, false)), [7, 3, 3, 16]);
        assert_eq!([8, 12, 30, 200].map(|size| count(size, true)), [7, 11, 16, 16]);
    }
}
