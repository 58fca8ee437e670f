//! The last steps of remastering: the directory records the new master, the old one forgets the tree, and holders learn their new
//! lock ids.
//!
//! Invariant: the old master forgets a tree only after the directory has recorded the new one.

use super::FORGOTTEN;
use crate::event::LockId;
use crate::message::{Key, Message, Placed};
use crate::node::Node;
use base::NodeId;

impl Node {
    /// At the directory: records a tree's new master.
    pub(in crate::node) fn took(&mut self, from: NodeId, root: Key) {
        if self.cluster.owner(crate::node::partition(&root)) != Some(self.me()) {
            // The new master will resend `Took` to the partition's new owner.
            return;
        }
        self.directory.entries.insert(root, from);
        self.recovery.lost.remove(&root);
        self.post(from, Message::Confirmed { key: root });
    }

    /// The directory has recorded this master, so lets the old master forget the tree.
    pub(in crate::node) fn confirmed(&mut self, root: Key) {
        let Some(tree) = self.trees.get_mut(&root) else { return };
        match tree.taken_from {
            // Keep `taken_from` until the old master has forgotten. If the tree were released earlier, it would report this node
            // as master of a tree that no longer exists.
            Some(former) if self.cluster.is_live(former) => self.post(former, Message::Taken { key: root }),
            _ => {
                tree.taken_from = None;
                self.note_empty(root);
            }
        }
    }

    pub(in crate::node) fn taken(&mut self, from: NodeId, root: Key) {
        if self.trees.get(&root).is_some_and(|tree| tree.handed.is_some_and(|hand| hand.to == from)) {
            self.remove_tree(&root);
        }
        self.post(from, Message::Noted { key: root, number: FORGOTTEN });
    }

    /// Rebinds this node's locks on a moved tree to the sender's lock ids.
    pub(in crate::node) fn moved(&mut self, from: NodeId, tokens: &[(Key, LockId)], scoped: &[Placed]) {
        for (key, lock) in tokens {
            self.token_placed(from, *key, *lock);
        }
        self.scoped_recovered(from, self.cluster.era(), scoped, false);
    }

    pub(in crate::node) fn ask_new_master(&mut self, from: NodeId, root: Key) {
        for key in self.tokens.of_tree(root) {
            let Some(token) = self.tokens.get_mut(&key) else { continue };
            token.moving = None;
            if token.asked.as_ref().is_some_and(|asked| asked.to.is_none()) && token.mode.is_none() {
                token.master = Some(from);
            }
            if token.asked.as_ref().is_some_and(|asked| asked.to.is_none()) && token.master == Some(from) {
                self.send_ask(key);
            }
            self.settle(key);
        }
        self.ask_new_scoped_master(from, root);
    }
}
