//! Allocating and returning id ranges and limit shares, on the draft of the next view.
//!
//! Invariant: only a live incarnation can do either, so a late or duplicate command of an earlier one has no effect.

use crate::command::{NodeIncarnation, ReturnPids, SetLimitShare};
use crate::ranges::{OBJECT_RANGES_MAX, PID_BLOCKS_MAX, RangeChange, RangeGrant, object_ids};
use crate::wire::View;
use base::{NodeId, PidBlock};

/// Allocates a spare pid block to an incarnation's node.
///
/// # Errors
/// The reason for the refusal.
pub fn take_pids(view: &mut View, incarnation: NodeIncarnation) -> Result<PidBlock, String> {
    let node = live_node(view, incarnation)?;
    if view.ranges.pids_of(node).count() >= PID_BLOCKS_MAX {
        return Err(format!("node {node} already has the maximum of {PID_BLOCKS_MAX} spare pid blocks"));
    }
    let block =
        view.ranges.free_block(view.homes_end()).ok_or("no spare block of pids is left in the cluster")?;
    view.ranges.set(&RangeChange { number: block.0, objects: false, before: 0, after: node.0 });
    Ok(block)
}

/// Frees a node's pid block. Freeing an unallocated block does nothing.
///
/// # Errors
/// The incarnation has ended, or another node has the block.
pub fn return_pids(view: &mut View, back: ReturnPids) -> Result<(), String> {
    let node = live_node(view, back.life)?;
    let ids = PidBlock(back.block).ids();
    match view.ranges.pids.iter().find(|grant| grant.number == back.block) {
        Some(grant) if grant.node != node.0 => {
            Err(format!("node {}, not node {node}, has the pids {}-{}", grant.node, ids.start, ids.end - 1))
        }
        held => {
            let before = held.map_or(0, |grant| grant.node);
            view.ranges.set(&RangeChange { number: back.block, objects: false, before, after: 0 });
            Ok(())
        }
    }
}

/// Allocates the next object id range to a node, and returns its number.
///
/// # Errors
/// The reason for the refusal.
pub fn take_objects(view: &mut View, incarnation: NodeIncarnation) -> Result<u32, String> {
    let node = live_node(view, incarnation)?;
    let number = view.ranges.objects.last().map_or(0, |grant| grant.number + 1);
    if view.ranges.objects.len() >= OBJECT_RANGES_MAX {
        return Err(format!("all {OBJECT_RANGES_MAX} ranges of object ids are allocated"));
    }
    base::dev_assert!(object_ids(number).start < u64::MAX, "4,096 ranges of 2^40 ids");
    view.ranges.objects.push(RangeGrant { number, node: node.0 });
    Ok(number)
}

/// Sets a node's share of a user's limit to the requested amount, or to as much as is free, and returns it.
///
/// # Errors
/// The incarnation has ended.
pub fn hold_share(view: &mut View, wanted: SetLimitShare) -> Result<u32, String> {
    let node = live_node(view, wanted.life)?;
    Ok(view.quotas.hold(wanted.uid, node, wanted.processes))
}

fn live_node(view: &View, incarnation: NodeIncarnation) -> Result<NodeId, String> {
    let incarnations = |row: &&crate::Node| {
        row.id == incarnation.node && row.incarnation == incarnation.life && row.is_alive()
    };
    match view.nodes.iter().find(incarnations) {
        Some(row) => Ok(row.node_id()),
        None => Err(format!(
            "incarnation {} of node {} has ended or does not exist",
            incarnation.life, incarnation.node
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::rules::{initial_view, join, remove, set_states, start_incarnation};
    use super::*;
    use crate::wire::{Node, NodeState};

    fn machine(n: u16) -> Node {
        Node {
            name: format!("n{n}"),
            control_address: format!("127.0.0.1:{}", 1000 + n),
            data_address: format!("127.0.0.1:{}", 3000 + n),
            cpus: 1,
            ..Node::default()
        }
    }

    fn up(view: &mut View, id: u32, incarnation: u64) -> NodeIncarnation {
        start_incarnation(view, &Node { id, incarnation, ..machine(id as u16) }).unwrap();
        NodeIncarnation { node: id, life: incarnation }
    }

    /// Nodes 1 and 2 are UP, in incarnation 5.
    fn two(region: u32) -> (View, NodeIncarnation, NodeIncarnation) {
        let mut view = initial_view("blue", &machine(1), region);
        join(&mut view, &machine(2)).unwrap();
        let (one, two) = (up(&mut view, 1, 5), up(&mut view, 2, 5));
        (view, one, two)
    }

    #[test]
    fn blocks_are_given_from_the_top_and_to_one_node_each() {
        let (mut view, one, two) = two(16_384);
        assert_eq!(take_pids(&mut view, one), Ok(PidBlock(4_095)));
        assert_eq!(take_pids(&mut view, two), Ok(PidBlock(4_094)));
        assert_eq!(view.origin(base::Pid(4_194_000)), Some(NodeId(1)));
        assert_eq!(view.origin(base::Pid(4_193_000)), Some(NodeId(2)));
        assert_eq!(view.origin(base::Pid(16_385)), Some(NodeId(1)));
        let theirs = return_pids(&mut view, ReturnPids { life: one, block: 4_094 }).unwrap_err();
        assert!(theirs.contains("node 2, not node 1, has the pids 4192256-4193279"), "{theirs}");
        return_pids(&mut view, ReturnPids { life: one, block: 4_095 }).unwrap();
        let after = view.clone();
        return_pids(&mut view, ReturnPids { life: one, block: 4_095 }).unwrap();
        assert_eq!(view, after, "given back already");
        assert_eq!(take_pids(&mut view, two), Ok(PidBlock(4_095)));
    }

    #[test]
    fn a_dead_nodes_blocks_wait_for_its_later_life_and_a_removed_ones_go_to_nobody() {
        let (mut view, one, two) = two(16_384);
        let block = take_pids(&mut view, two).unwrap();
        set_states(&mut view, &[two], &[NodeState::Up], NodeState::Down);
        assert!(take_pids(&mut view, two).unwrap_err().contains("has ended"));
        assert!(return_pids(&mut view, ReturnPids { life: two, block: block.0 }).is_err());
        assert_ne!(take_pids(&mut view, one), Ok(block), "processes with such pids may live");
        let later = up(&mut view, 2, 6);
        assert!(
            return_pids(&mut view, ReturnPids { life: two, block: block.0 }).is_err(),
            "an earlier life's"
        );
        assert_eq!(view.ranges.pids_of(NodeId(2)).collect::<Vec<_>>(), [block]);
        set_states(&mut view, &[later], &[NodeState::Up], NodeState::Fenced);
        remove(&mut view, NodeId(2)).unwrap();
        assert_ne!(take_pids(&mut view, one), Ok(block));
        assert_eq!(view.origin(base::Pid(block.ids().start)), Some(NodeId(2)), "nobody else");
    }

    #[test]
    fn a_node_may_have_so_many_and_the_pool_ends() {
        let (mut view, one, two) = two(1 << 20);
        // Allocate pid blocks where a third node's home region would lie, so that its join is refused.
        for _ in 0..PID_BLOCKS_MAX {
            take_pids(&mut view, one).unwrap();
        }
        assert!(take_pids(&mut view, one).unwrap_err().contains("already has the maximum"));
        let refused = join(&mut view, &machine(3)).unwrap_err();
        assert!(refused.contains("spare blocks"), "{refused}");
        view.ranges.pids = (3_072..4_096).map(|number| RangeGrant { number, node: 1 }).collect();
        assert!(take_pids(&mut view, two).unwrap_err().contains("no spare block"));
    }

    #[test]
    fn object_ids_are_given_upwards_and_for_good() {
        let (mut view, one, two) = two(16_384);
        assert_eq!(view.ranges.objects_of(NodeId(1)).collect::<Vec<_>>(), [0], "the metadata server's");
        assert_eq!(take_objects(&mut view, two), Ok(1));
        assert_eq!(take_objects(&mut view, one), Ok(2));
        assert_eq!(view.ranges.objects_of(NodeId(1)).collect::<Vec<_>>(), [0, 2]);
        assert!(take_objects(&mut view, NodeIncarnation { node: 1, life: 4 }).is_err());
        view.ranges.objects = vec![RangeGrant { number: 4_095, node: 1 }; OBJECT_RANGES_MAX];
        assert!(take_objects(&mut view, one).unwrap_err().contains("are allocated"));
    }
}
