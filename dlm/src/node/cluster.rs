//! One node's view of the cluster: the live nodes, and the owner of each directory partition.
//!
//! Invariant: a partition's owner depends only on the partition and the set of live nodes, so nodes with the same view agree.

use crate::message::Key;
use base::{Epoch, Incarnation, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The number of directory partitions.
pub const PARTITIONS: u32 = 1_024;

/// A node's state in a membership view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// UP: the node keeps its locks.
    Alive,
    /// STALLED: the node keeps its locks but does not respond.
    Stalled,
    /// DOWN: the node has lost its locks, but may still access storage.
    Down,
    /// FENCED: the node can no longer access storage.
    Fenced,
}

impl MemberState {
    /// True for UP and STALLED, in which a node keeps its locks.
    pub fn lives(self) -> bool {
        matches!(self, MemberState::Alive | MemberState::Stalled)
    }
}

/// A node in a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's id.
    pub node: NodeId,
    /// The node's incarnation in this view.
    pub life: Incarnation,
    /// The node's state in this view.
    pub state: MemberState,
    /// The newest protocol version that this incarnation supports ([`crate::wire::versions`]); 0 means the oldest.
    pub speaks: u8,
}

/// The directory partition of a resource tree: FNV-1a over lockspace and name, with a finalizer. Part of the protocol.
pub fn partition(key: &Key) -> u32 {
    let lockspace = key.lockspace.0.to_le_bytes();
    let bytes = lockspace.iter().chain(key.name.as_bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    (mix(hash) % u64::from(PARTITIONS)) as u32
}

fn mix(number: u64) -> u64 {
    base::Prng::new(number).next_u64()
}

/// The live nodes, and the owner of each directory partition.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    era: Epoch,
    live: BTreeMap<NodeId, Incarnation>,
    stalled: BTreeSet<NodeId>,
    /// Indexed by directory partition; empty before the first view.
    owners: Vec<RendezvousScore>,
    moved: Vec<Epoch>,
}

/// A node's rendezvous hash for a directory partition. The highest score owns it, so few partitions move when a node joins or leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RendezvousScore {
    score: u64,
    node: NodeId,
}

impl RendezvousScore {
    fn of(node: NodeId, partition: u32) -> RendezvousScore {
        RendezvousScore { score: mix(u64::from(node.0) << 32 | u64::from(partition)), node }
    }
}

impl Cluster {
    pub fn era(&self) -> Epoch {
        self.era
    }

    /// True if this incarnation of the node is UP or STALLED.
    pub fn is_live_incarnation(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.live.get(&node) == Some(&incarnation)
    }

    /// True if any incarnation of the node is UP or STALLED.
    pub fn is_live(&self, node: NodeId) -> bool {
        self.live.contains_key(&node)
    }

    pub fn is_stalled(&self, node: NodeId) -> bool {
        self.stalled.contains(&node)
    }

    /// True if any node is STALLED.
    pub fn has_stalled(&self) -> bool {
        !self.stalled.is_empty()
    }

    /// Replaces the set of STALLED nodes. Returns true if a node was added.
    pub fn set_stalled(&mut self, stalled: BTreeSet<NodeId>) -> bool {
        let is_more = !stalled.is_subset(&self.stalled);
        self.stalled = stalled;
        is_more
    }

    /// The incarnation of a node that is UP or STALLED.
    pub fn incarnation(&self, node: NodeId) -> Option<Incarnation> {
        self.live.get(&node).copied()
    }

    /// The nodes that are UP or STALLED.
    pub fn live(&self) -> Vec<NodeId> {
        self.live.keys().copied().collect()
    }

    pub fn live_count(&self) -> usize {
        self.live.len()
    }

    /// The owner of a directory partition; `None` before the first view.
    pub fn owner(&self, partition: u32) -> Option<NodeId> {
        self.owners.get(partition as usize).map(|drawn| drawn.node)
    }

    /// True if the directory partition changed owner after `era`.
    pub fn moved_since(&self, partition: u32, era: Epoch) -> bool {
        self.moved.get(partition as usize).is_none_or(|moved| *moved > era)
    }

    /// Replaces the set of live incarnations. If it changed, returns the nodes whose incarnation ended.
    pub fn change(&mut self, era: Epoch, live: BTreeMap<NodeId, Incarnation>) -> Option<Vec<NodeId>> {
        if live == self.live {
            return None;
        }
        let old = std::mem::replace(&mut self.live, live);
        let ended = old.iter().filter(|(node, incarnation)| !self.is_live_incarnation(**node, **incarnation));
        let ended: Vec<NodeId> = ended.map(|(node, _)| *node).collect();
        self.era = era;
        let begun = |node: &&NodeId| self.live.get(node) != old.get(node);
        let begun: Vec<NodeId> = self.live.keys().filter(begun).copied().collect();
        self.moved.resize(PARTITIONS as usize, era);
        for partition in 0..PARTITIONS {
            self.assign_owner(partition, &ended, &begun);
        }
        Some(ended)
    }

    /// Updates a directory partition's owner. It changes only if the owner left or a new node scores higher.
    fn assign_owner(&mut self, partition: u32, ended: &[NodeId], begun: &[NodeId]) {
        let at = partition as usize;
        let owner = self.owners.get(at).copied().filter(|owner| !ended.contains(&owner.node));
        let drawn = |node: &NodeId| RendezvousScore::of(*node, partition);
        let best = match owner {
            Some(owner) => begun.iter().map(drawn).max().max(Some(owner)),
            None => self.live.keys().map(drawn).max(),
        };
        if best != owner {
            self.moved[at] = self.era;
        }
        match best {
            Some(best) if at < self.owners.len() => self.owners[at] = best,
            Some(best) => self.owners.push(best),
            None => self.owners.clear(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lives(nodes: &[u32]) -> BTreeMap<NodeId, Incarnation> {
        nodes.iter().map(|node| (NodeId(*node), Incarnation(1))).collect()
    }

    #[test]
    fn only_what_a_dead_node_owned_moves() {
        let mut cluster = Cluster::default();
        cluster.change(Epoch(1), lives(&[1, 2, 3, 4]));
        let before = cluster.owners.clone();
        assert_eq!(cluster.change(Epoch(2), lives(&[1, 2, 4])), Some(vec![NodeId(3)]));
        for (partition, owner) in before.iter().enumerate() {
            let moved = cluster.moved_since(partition as u32, Epoch(1));
            assert_eq!(moved, owner.node == NodeId(3));
            assert_eq!(cluster.owners[partition] == *owner, !moved);
        }
        let share = |node| before.iter().filter(|owner| owner.node == NodeId(node)).count();
        assert!((1..=4).all(|node| share(node) > 150), "{:?}", (1..=4).map(share).collect::<Vec<_>>());
        assert_eq!(cluster.change(Epoch(3), lives(&[1, 2, 4])), None);
    }

    /// Owners are updated incrementally, yet must match those that a newly joined node computes from scratch.
    #[test]
    fn whoever_knows_a_view_agrees_whatever_it_has_seen_before() {
        let mut old = Cluster::default();
        let views: [&[u32]; 6] =
            [&[1, 2, 3], &[2, 3], &[2, 3, 7, 8], &[1, 8], &[1, 2, 3, 4, 5, 6, 7, 8], &[5]];
        for (epoch, view) in (1..).map(Epoch).zip(views) {
            old.change(epoch, lives(view));
            let mut new = Cluster::default();
            new.change(epoch, lives(view));
            assert_eq!(old.owners, new.owners, "{view:?}");
        }
    }
}
