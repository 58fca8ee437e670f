//! The resource directory for this node's partitions: it maps each tree to its master.
//!
//! Invariant: in an unfrozen partition a tree has at most one entry, and only the node in that entry may be its master.

use super::sorted_hash_map::SortedHashMap;
use super::{Node, partition};
use crate::message::{Key, LockRequest, Message};
use base::{Incarnation, NodeId};

/// Directory entries, and lookups that wait for recovery or fencing.
#[derive(Clone, Debug)]
pub struct Directory {
    pub entries: SortedHashMap<Key, NodeId>,
    /// The largest fencing token of any resource tree released to this directory.
    pub floor: u64,
    pub waiting: Vec<(NodeId, Incarnation, LockRequest)>,
}

impl Directory {
    /// An empty directory with the given hash seed.
    pub fn new(seed: u64) -> Directory {
        Directory { entries: SortedHashMap::new(seed), floor: 0, waiting: Vec::new() }
    }
}

impl Node {
    /// Forwards a request to the resource tree's master, or makes the requester the master.
    pub(super) fn lookup(&mut self, from: NodeId, incarnation: Incarnation, request: LockRequest) {
        if self.cluster.owner(partition(&request.key)) != Some(self.me()) {
            // The requester has an older membership view, and will resend the lookup after its next view.
            return;
        }
        let root = request.key.root();
        let master = self.directory.entries.get(&root).copied();
        let is_orphan = self.recovery.lost.contains(&root);
        if self.is_frozen(partition(&request.key))
            || is_orphan
            || (master.is_none() && self.awaits_fencing(&request.key))
        {
            self.directory.waiting.push((from, incarnation, request));
            return;
        }
        match master {
            Some(master) => self.send(master, Message::Forward { from, life: incarnation, ask: request }),
            None => {
                self.directory.entries.insert(root, from);
                self.send(from, Message::Yours { key: request.key, floor: self.directory.floor });
            }
        }
    }

    /// Removes the entry of a resource tree that its master released.
    pub(super) fn on_tree_release(&mut self, from: NodeId, key: Key, floor: u64) {
        if self.cluster.owner(partition(&key)) != Some(self.me()) {
            // The directory partition has another owner now, to which the master will report the resource tree.
            return;
        }
        if self.is_frozen(partition(&key)) {
            self.recovery.releases.push((from, key, floor));
            return;
        }
        if self.directory.entries.get(&key) == Some(&from) {
            self.directory.entries.remove(&key);
            self.directory.floor = self.directory.floor.max(floor);
        }
        self.send(from, Message::Released { key });
    }
}
