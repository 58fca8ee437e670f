//! Process control's copy of the membership view: the live nodes and their incarnations.

use base::{NodeId, Pid, PidRegions};
use membership::{IdRangeTable, View};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::wire::TaskFailure;

#[doc(hidden)]
pub use crate::compat::control_nodes::*;

/// One node's entry in the latest membership view.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeInfo {
    name: String,
    incarnation: u64,
    alive: bool,
}

/// The owner of an origin's location directory: the origin itself or, while it is DOWN, the next live node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryOwner {
    /// The node.
    pub node: NodeId,
    /// Changes whenever ownership does: the sum of the incarnations of all nodes from the origin to the owner.
    pub term: u64,
}

/// The nodes of the latest membership view.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    epoch: u64,
    known: BTreeMap<NodeId, NodeInfo>,
    /// Spare blocks of pids beyond the home regions.
    spare: IdRangeTable,
    is_large: bool,
}

/// The changes in a new membership view that matter to process control.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MembershipChanges {
    /// Nodes whose processes have ended: DOWN, removed, or in a new incarnation.
    pub ended: Vec<NodeId>,
    /// Nodes that have become alive, or are in a new incarnation.
    pub arrived: Vec<NodeId>,
}

impl Nodes {
    /// Applies a membership view, unless it is not newer.
    pub fn update(&mut self, view: &Arc<View>) -> MembershipChanges {
        if view.epoch <= self.epoch && self.epoch != 0 {
            return MembershipChanges::default();
        }
        let new: BTreeMap<NodeId, NodeInfo> = view
            .nodes
            .iter()
            .map(|node| {
                let known = NodeInfo {
                    name: node.name.clone(),
                    incarnation: node.incarnation,
                    alive: node.is_alive(),
                };
                (node.node_id(), known)
            })
            .collect();
        let lived = |nodes: &BTreeMap<NodeId, NodeInfo>, id: &NodeId| {
            nodes.get(id).filter(|known| known.alive).map(|known| known.incarnation)
        };
        let ended = self.known.keys().filter(|id| {
            let before = lived(&self.known, id);
            before.is_some() && before != lived(&new, id)
        });
        let arrived = new.keys().filter(|id| {
            let after = lived(&new, id);
            after.is_some() && after != lived(&self.known, id)
        });
        let changes =
            MembershipChanges { ended: ended.copied().collect(), arrived: arrived.copied().collect() };
        (self.epoch, self.known, self.spare) = (view.epoch, new, view.ranges.clone());
        self.is_large = view.is_large();
        changes
    }

    /// The node that allocates `pid`, from a spare block or its home region.
    pub fn origin(&self, regions: PidRegions, pid: u32) -> Option<NodeId> {
        self.spare.pid_holder(Pid(pid)).or_else(|| regions.origin(Pid(pid)))
    }

    /// The owner of the location directory of `origin`; `None` if that is not a member, or no node is alive.
    pub fn keeper(&self, origin: NodeId) -> Option<DirectoryOwner> {
        self.known.get(&origin)?;
        let ring = self.known.range(origin..).chain(self.known.range(..origin));
        let mut term = 0u64;
        for (node, known) in ring {
            term = term.wrapping_add(known.incarnation);
            if known.alive {
                return Some(DirectoryOwner { node: *node, term });
            }
        }
        None
    }

    /// All nodes of the cluster.
    pub fn all(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.known.keys().copied()
    }

    /// True while the node's processes live (UP or STALLED).
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.known.get(&node).is_some_and(|known| known.alive)
    }

    /// True for a member of a large cluster that has never started, so that none of its pids is in use.
    pub(super) fn needs_no_reports(&self, node: NodeId) -> bool {
        self.is_large && self.known.get(&node).is_some_and(|known| !known.alive && known.incarnation == 0)
    }

    /// All live nodes.
    pub fn alive(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.known.iter().filter(|(_, known)| known.alive).map(|(id, _)| *id)
    }

    /// The epoch of the applied view; 0 before the first.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The error for a spawn on `node`; `None` if the node is alive.
    pub fn refusal(&self, node: NodeId) -> Option<TaskFailure> {
        let (errno, what) = match self.known.get(&node) {
            Some(known) if known.alive => return None,
            Some(known) => (Errno::HOSTDOWN, format!("node {node} ({}) is DOWN", known.name)),
            None => (
                Errno::INVAL,
                format!("node {node}: no such node; the cluster has {}", self.describe_members()),
            ),
        };
        Some(super::home::node_failed(errno, what, node))
    }

    /// Lists the members for a message: "node 1", "nodes 1-3", "nodes 1-3, 5".
    fn describe_members(&self) -> String {
        let mut ranges: Vec<(u32, u32)> = Vec::new();
        for id in self.known.keys() {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == id.0 => *last = id.0,
                _ => ranges.push((id.0, id.0)),
            }
        }
        let spelled: Vec<String> = ranges
            .iter()
            .map(|(first, last)| if first == last { first.to_string() } else { format!("{first}-{last}") })
            .collect();
        match self.known.len() {
            0 => "no nodes yet".to_owned(),
            1 => format!("node {}", spelled[0]),
            _ => format!("nodes {}", spelled.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::{Node, NodeState};

    fn view(epoch: u64, nodes: &[(u32, NodeState, u64)]) -> Arc<View> {
        let nodes = nodes.iter().map(|(id, state, incarnation)| Node {
            id: *id,
            name: format!("n{id}"),
            state: *state as i32,
            incarnation: *incarnation,
            ..Node::default()
        });
        Arc::new(View { epoch, nodes: nodes.collect(), ..View::default() })
    }

    #[test]
    fn a_new_life_ends_the_processes_of_the_old_one_even_if_down_was_never_seen() {
        let mut nodes = Nodes::default();
        let first = nodes.update(&view(1, &[(1, NodeState::Up, 10), (2, NodeState::Up, 20)]));
        assert_eq!(first, MembershipChanges { ended: vec![], arrived: vec![NodeId(1), NodeId(2)] });
        let second = nodes.update(&view(3, &[(1, NodeState::Stalled, 10), (2, NodeState::Up, 21)]));
        assert_eq!(second, MembershipChanges { ended: vec![NodeId(2)], arrived: vec![NodeId(2)] });
        let third = nodes.update(&view(4, &[(2, NodeState::Down, 21)]));
        assert_eq!(third, MembershipChanges { ended: vec![NodeId(1), NodeId(2)], arrived: vec![] });
        assert_eq!(
            nodes.update(&view(2, &[(1, NodeState::Up, 10)])),
            MembershipChanges::default(),
            "an old view"
        );
    }

    #[test]
    fn the_living_node_that_follows_keeps_the_book_of_a_dead_one() {
        let mut nodes = Nodes::default();
        let mut keeper = |epoch, rows: &[(u32, NodeState, u64)], of| {
            nodes.update(&view(epoch, rows));
            nodes.keeper(NodeId(of)).map(|keeper| (keeper.node.0, keeper.term))
        };
        let (up, down) = (NodeState::Up, NodeState::Down);
        assert_eq!(keeper(1, &[(1, up, 10), (2, up, 20), (3, up, 30)], 2), Some((2, 20)));
        let first = keeper(2, &[(1, up, 10), (2, down, 20), (3, up, 30)], 2);
        assert_eq!(first, Some((3, 50)));
        assert_eq!(
            keeper(3, &[(1, up, 10), (2, down, 20), (3, down, 30)], 2),
            Some((1, 60)),
            "behind the last comes the first"
        );
        let again = keeper(4, &[(1, up, 10), (2, down, 21), (3, up, 30)], 2);
        assert!(
            again.is_some_and(|(node, _)| node == 3) && again != first,
            "node 2 has lived in between: another term"
        );
        assert_eq!(keeper(5, &[(1, down, 10), (2, down, 21)], 2), None);
        assert_eq!(keeper(6, &[(1, up, 10)], 2), None, "it is no node of the cluster");
    }

    #[test]
    fn a_refusal_says_what_there_is() {
        let mut nodes = Nodes::default();
        nodes.update(&view(
            1,
            &[(1, NodeState::Up, 1), (2, NodeState::Down, 1), (3, NodeState::Up, 1), (5, NodeState::Up, 1)],
        ));
        assert_eq!(
            nodes.refusal(NodeId(9)).unwrap().what,
            "node 9: no such node; the cluster has nodes 1-3, 5"
        );
        assert_eq!(nodes.refusal(NodeId(2)).unwrap().what, "node 2 (n2) is DOWN");
        assert_eq!(nodes.refusal(NodeId(3)), None);
    }
}
