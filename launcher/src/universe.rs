//! The slots that a job may use for the ranks that it spawns. Pure.

use crate::hosts::Host;
use base::NodeId;
use std::collections::BTreeMap;

/// Where `MPI_Comm_spawn` puts ranks. Start from [`Universe::default`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Universe {
    /// The job's host list. Empty: the batch allocation, or without one, any node by load.
    pub hosts: Vec<Host>,
    /// `MPI_UNIVERSE_SIZE`, unless the job starts with more ranks than that.
    pub size: u32,
    /// Slot limits may be exceeded.
    pub oversubscribe: bool,
}

/// Rank counts by node.
pub(crate) type RanksByNode = BTreeMap<NodeId, u32>;

/// The nodes of `ranks` more ranks, which are added to `running`. They take the free slots of `hosts` in order, and then
/// go where the fewest ranks share a slot. `None` if that would exceed `limits`. `others` are the slots that other launches
/// use; they do not count against the limits.
pub(crate) fn fill(
    hosts: &[Host],
    limits: &RanksByNode,
    others: &RanksByNode,
    running: &mut RanksByNode,
    ranks: u32,
) -> Option<Vec<NodeId>> {
    let (mut order, mut slots) = (Vec::new(), RanksByNode::new());
    for host in hosts {
        let sum = slots.entry(host.node).or_insert_with(|| {
            order.push(host.node);
            0
        });
        *sum = sum.saturating_add(host.slots.unwrap_or(1).max(1));
    }
    let mut place = |_| {
        let count = |node: &NodeId| running.get(node).copied().unwrap_or(0);
        let open = order.iter().filter(|node| limits.get(node).is_none_or(|limit| count(node) < *limit));
        let node = *open.min_by_key(|node| {
            count(node).saturating_add(others.get(node).copied().unwrap_or(0)) / slots[node]
        })?;
        *running.entry(node).or_default() += 1;
        Some(node)
    };
    (0..ranks).map(&mut place).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_slots_come_first_and_limits_hold() {
        let host = |node, slots| Host { node: NodeId(node), spelling: String::new(), slots, max_slots: None };
        let hosts = [host(1, Some(2)), host(2, None), host(3, None), host(2, None)];
        let place = |limits: &[u32], ranks| {
            let limits = (1..).map(NodeId).zip(limits.iter().copied()).collect();
            let nodes = fill(&hosts, &limits, &RanksByNode::new(), &mut [(NodeId(1), 1)].into(), ranks)?;
            Some(nodes.iter().map(|node| node.0).collect::<Vec<_>>())
        };
        assert_eq!(place(&[], 7), Some(vec![1, 2, 2, 3, 1, 1, 2]));
        assert_eq!(place(&[2, 2, 2], 5), Some(vec![1, 2, 2, 3, 3]));
        assert_eq!(place(&[2, 2, 2], 6), None);
    }
}
