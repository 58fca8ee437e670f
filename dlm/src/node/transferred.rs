//! Trees transferred to a new master that the directory has not confirmed, and their recovery if that master dies.
//!
//! ```text
//!  serving --Tree--> transferred: requests are forwarded --Taken--> (none)
//!                      | the new master's incarnation ends
//!                      v
//!                    transferred, ended: requests wait; listed in each report --Recovered--> (none): they get NotMaster
//! ```
//!
//! Invariant: while a tree is in no table, its old master reports that to each owner of its partition, until one has rebuilt it.

use super::master::{MasterTreeState, TransferTarget};
use super::{Node, partition};
use crate::message::{Key, Message, RecoveryReport, TransferReport};
use base::NodeId;
use std::collections::BTreeMap;

impl Node {
    /// Marks transfers to ended incarnations as lost, and drops partial transfers from them.
    pub(super) fn mark_lost_transfers(&mut self, ended: &[NodeId]) {
        let era = self.cluster.era();
        self.incoming_trees.retain(|(from, _), _| !ended.contains(from));
        self.trees.for_each(|tree| {
            if let Some(hand) = tree.transferred.as_mut().filter(|hand| ended.contains(&hand.to)) {
                hand.ended.get_or_insert(era);
            }
        });
    }

    /// At a new membership era, resends `Took` for unconfirmed incoming resource trees and returns the outgoing transfers to report.
    /// This repeats until the directory has learnt of them in an era whose recovery completed.
    pub(super) fn report_transfers(&mut self) -> Vec<TransferReport> {
        for key in self.trees.keys_where(|_, tree| tree.taken_from.is_some()) {
            self.send_took(key);
        }
        let handed = self.trees.entries_where(|_, tree| tree.transferred.is_some()).into_iter();
        let output = handed.filter_map(|(key, tree)| {
            tree.transferred.map(|TransferTarget { to, ended }| TransferReport { key: *key, to, ended })
        });
        output.collect()
    }

    /// Forgets lost transfers in `owner`'s directory partitions, which it has now rebuilt.
    pub(super) fn forget_lost_transfers(&mut self, owner: NodeId) {
        let is_lost = |tree: &MasterTreeState| tree.transferred.is_some_and(|hand| hand.ended.is_some());
        for key in self.trees.keys_where(|_, tree| is_lost(tree)) {
            if self.cluster.owner(partition(&key)) == Some(owner) {
                self.forget_transfer(key);
                self.remove_tree(&key);
            }
        }
    }

    /// Clears the transfer record of a resource tree that is mastered anew or returns here. Requests that waited get `NotMaster` and are resent.
    pub(super) fn forget_transfer(&mut self, root: Key) {
        let Some(tree) = self.trees.get_mut(&root) else { return };
        if tree.transferred.take().is_some() {
            for (from, request) in std::mem::take(&mut tree.waiting) {
                self.send(from, Message::NotMaster { tag: request.tag, key: request.key });
            }
        }
    }

    /// Sets the directory entries of resource trees in transfer. The old master forwards requests until the new one sends `Took`. If
    /// the new one is dead, the tree has no master.
    pub(super) fn resolve_transfers(&mut self, reports: &BTreeMap<NodeId, RecoveryReport>) {
        let (frozen, last) = (&self.recovery.frozen, self.recovery.last_done);
        let mut handed: BTreeMap<Key, BTreeMap<NodeId, Option<NodeId>>> = BTreeMap::new();
        for (from, report) in reports {
            for TransferReport { key, to, ended } in &report.handed {
                // If this directory partition owner has rebuilt the resource tree since, its state is newer than the report.
                let is_settled =
                    ended.is_some_and(|ended| ended <= last) && !frozen.contains(&partition(key));
                if !is_settled {
                    let alive = ended.is_none().then_some(*to);
                    handed.entry(*key).or_default().insert(*from, alive);
                }
            }
        }
        for (key, hands) in handed {
            let is_last = |to: &Option<NodeId>| to.is_none_or(|to| !hands.contains_key(&to));
            let Some((from, to)) = hands.iter().find(|(_, to)| is_last(to)) else { continue };
            let entry = self.directory.entries.get(&key);
            if entry.is_some_and(|master| !hands.contains_key(master)) {
                continue;
            }
            if to.is_some() {
                // In an unfrozen directory partition the existing entry is newer.
                if frozen.contains(&partition(&key)) {
                    self.directory.entries.insert(key, *from);
                }
            } else {
                self.directory.entries.remove(&key);
                self.recovery.guarded_keys.insert(key);
            }
        }
    }
}
