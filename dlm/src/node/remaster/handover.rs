//! The last steps of remastering: the directory records the new master, the old one forgets the tree, and holders learn their new
//! lock ids.
//!
//! Invariant: the old master forgets a tree only after the directory has recorded the new one.

use super::FORGOTTEN;
use crate::event::LockId;
use crate::message::{Key, Message, ScopedLockIdUpdate};
use crate::node::Node;
use base::NodeId;

impl Node {
    /// At the directory: records a resource tree's new master.
    pub(in crate::node) fn on_took(&mut self, from: NodeId, root: Key) {
        if self.cluster.owner(crate::node::partition(&root)) != Some(self.me()) {
            // The new master will resend `Took` to the directory partition's new owner.
            return;
        }
        self.directory.entries.insert(root, from);
        self.recovery.lost.remove(&root);
        self.send(from, Message::Confirmed { key: root });
    }

    /// Handles `Confirmed`: the directory has recorded this node as master, so the old master may forget the resource tree.
    pub(in crate::node) fn on_confirmed(&mut self, root: Key) {
        let Some(tree) = self.trees.get_mut(&root) else { return };
        match tree.taken_from {
            // Keep `taken_from` until the old master has forgotten the resource tree. If the tree were released earlier, the old
            // master would report this node as master of a tree that no longer exists.
            Some(former) if self.cluster.is_live(former) => self.send(former, Message::Taken { key: root }),
            _ => {
                tree.taken_from = None;
                self.update_empty(root);
            }
        }
    }

    pub(in crate::node) fn on_taken(&mut self, from: NodeId, root: Key) {
        if self.trees.get(&root).is_some_and(|tree| tree.transferred.is_some_and(|hand| hand.to == from)) {
            self.remove_tree(&root);
        }
        self.send(from, Message::Noted { key: root, number: FORGOTTEN });
    }

    /// Rebinds this node's locks on a moved resource tree to the sender's lock ids.
    pub(in crate::node) fn on_moved(
        &mut self,
        from: NodeId,
        tokens: &[(Key, LockId)],
        scoped: &[ScopedLockIdUpdate],
    ) {
        for (key, lock) in tokens {
            self.rebind_cached_lock(from, *key, *lock);
        }
        self.scoped_recovered(from, self.cluster.era(), scoped, false);
    }

    pub(in crate::node) fn resend_to_new_master(&mut self, from: NodeId, root: Key) {
        for key in self.cached_locks.of_tree(root) {
            let Some(token) = self.cached_locks.get_mut(&key) else { continue };
            token.moving = None;
            if token.outstanding.as_ref().is_some_and(|asked| asked.to.is_none()) && token.mode.is_none() {
                token.master = Some(from);
            }
            if token.outstanding.as_ref().is_some_and(|asked| asked.to.is_none())
                && token.master == Some(from)
            {
                self.send_request(key);
            }
            self.reconcile(key);
        }
        self.resend_scoped_to_new_master(from, root);
    }
}
