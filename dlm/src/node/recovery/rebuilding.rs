//! Rebuilds trees from the survivors' reports, and rebinds cached locks to their new master.
//!
//! Invariant: the survivors' locks are compatible, so each is granted immediately, in report order.

use super::super::canary::sings;
use super::REPORT_MAX;
use crate::event::{Effect, Event, LockId};
use crate::message::{Copy, Key, Message, Placed, ScopedCopy};
use crate::mode::Mode;
use crate::node::Node;
use crate::resource::Value;
use base::NodeId;
use std::collections::BTreeMap;

/// A cached lock that a live node reported.
#[derive(Clone, Copy, Debug)]
pub struct Survivor {
    pub node: NodeId,
    pub copy: Copy,
    /// The node reclaims it after a daemon restart.
    pub is_declared: bool,
}

/// The new lock ids to send to each node.
#[derive(Debug, Default)]
pub struct Told {
    trees: BTreeMap<NodeId, Vec<(Key, LockId)>>,
    scoped: BTreeMap<NodeId, Vec<Placed>>,
    restored: BTreeMap<NodeId, Vec<(Key, Option<LockId>)>>,
}

impl Node {
    /// Makes this node the master of a tree.
    pub(in crate::node) fn take_tree(&mut self, key: Key) {
        self.directory.entries.insert(key.root(), self.me());
        if self.guards(key.lockspace) {
            self.recovery.held_keys.insert(key.root());
        }
        self.trees.or_default(key.root());
        self.forget_hand(key.root());
    }

    /// Returns the reports of trees that need rebuilding. Reclaims on trees with a live master are forwarded to that master.
    pub(super) fn without_mastered(&mut self, copies: Vec<Survivor>) -> Vec<Survivor> {
        let mut declared: BTreeMap<(NodeId, NodeId), Vec<Copy>> = BTreeMap::new();
        let mut rest = Vec::new();
        for survivor in copies {
            match self.directory.entries.get(&survivor.copy.key.root()) {
                None => rest.push(survivor),
                // A live master's claim wins.
                Some(_) if !survivor.is_declared => {}
                Some(master) => {
                    declared.entry((*master, survivor.node)).or_default().push(survivor.copy);
                }
            }
        }
        for ((master, node), copies) in declared {
            let Some(life) = self.cluster.life(node) else { continue };
            for tokens in copies.chunks(REPORT_MAX).map(<[_]>::to_vec) {
                self.post(master, Message::Declared { node, life, tokens });
            }
        }
        rest
    }

    /// Rebuilds all these trees with this node as their master.
    pub(super) fn rebuild_all(
        &mut self,
        mut copies: Vec<Survivor>,
        scoped: BTreeMap<Key, Vec<(NodeId, ScopedCopy)>>,
    ) -> Told {
        let mut told = Told::default();
        // Each node's reports are already sorted, so this merges them. The sort is stable: a resource's reports stay in node
        // order, with reclaims last.
        copies.sort_by_key(|survivor| (survivor.copy.key, survivor.is_declared));
        for copies in copies.chunk_by(|one, next| one.copy.key == next.copy.key) {
            self.rebuild(copies[0].copy.key, copies, &mut told);
        }
        for (key, copies) in scoped {
            self.rebuild_scoped(key, &copies, &mut told.scoped);
        }
        told
    }

    /// Sends `Recovered` to every live node, with the new ids of its locks.
    pub(super) fn tell_recovered(&mut self, live: &[NodeId], mut told: Told) {
        for node in live {
            self.say_restored(*node, &told.restored.remove(node).unwrap_or_default());
            let trees = told.trees.remove(node).unwrap_or_default();
            let scoped = told.scoped.remove(node).unwrap_or_default();
            let mut scoped = scoped.chunks(REPORT_MAX).map(<[_]>::to_vec).peekable();
            let mut parts = trees.chunks(REPORT_MAX).peekable();
            while let Some(part) = parts.next_if(|part| part.len() == REPORT_MAX) {
                let (trees, scoped) = (part.to_vec(), Vec::new());
                self.post(*node, Message::Recovered { trees, scoped, done: false });
            }
            let trees = parts.next().map(<[_]>::to_vec).unwrap_or_default();
            while let Some(part) = scoped.next_if(|part| part.len() == REPORT_MAX) {
                self.post(*node, Message::Recovered { trees: Vec::new(), scoped: part, done: false });
            }
            let scoped = scoped.next().unwrap_or_default();
            self.post(*node, Message::Recovered { trees, scoped, done: true });
        }
    }

    /// Rebuilds one resource from the survivors' reports and becomes its master.
    fn rebuild(&mut self, key: Key, copies: &[Survivor], told: &mut Told) {
        self.take_tree(key);
        let forgets = usize::from(sings!(self, ForgetsACopy));
        for Survivor { node, copy, is_declared } in copies.iter().skip(forgets) {
            match is_declared {
                false => self.place_token(*node, copy, &mut told.trees),
                true => self.place_declared(*node, copy, told.restored.entry(*node).or_default()),
            }
        }
        // A reclaimed value has no serial number comparable with the others.
        let is_current =
            |held: &&Survivor| held.copy.mode >= Mode::CW && (!held.is_declared || held.copy.value.is_valid);
        let known = copies.iter().filter(is_current);
        let best = known.map(|held| held.copy.value).max_by_key(|value| value.serial);
        let newest = copies.iter().map(|held| held.copy.value).max_by_key(|value| value.serial);
        let is_valid = sings!(self, TrustsAnyValue);
        let last = newest.map_or(0, |value| value.serial);
        let best = best.map(|value| Value { serial: value.serial.max(last), ..value });
        let value = best.or(newest.map(|value| Value { is_valid, ..value }));
        if let Some(value) = value {
            self.set_master_value(key, value);
        }
        self.note_empty(key);
    }

    /// Grants a reported cached lock in the master table.
    pub(in crate::node) fn place_token(
        &mut self,
        node: NodeId,
        copy: &Copy,
        told: &mut BTreeMap<NodeId, Vec<(Key, LockId)>>,
    ) {
        let key = copy.key;
        let request = self.token_request(node, super::super::master::NO_ANSWER, key, copy.mode);
        let mut effects = Vec::new();
        self.table.handle(self.now, Event::Request(request), &mut effects);
        if let Some(Effect::Granted(grant)) = effects.first() {
            self.place_holder(key, grant);
            told.entry(node).or_default().push((key, grant.lock));
        } else {
            // Only an injected bug mixes reports of two eras, which may conflict.
            debug_assert!(sings!(self, CountsOldReports), "what nodes have is compatible: {copy:?}");
        }
    }

    /// Binds a cached lock to its new master and lock id.
    pub(in crate::node) fn token_placed(&mut self, from: NodeId, key: Key, lock: LockId) {
        // A reclaimed lock is confirmed by `Restored`. This message refers to the previous incarnation's lock.
        if self.tokens.get(&key).is_some_and(|token| token.declared.is_some()) {
            return;
        }
        let is_lost = |token: &&mut super::super::Token| token.mode.is_some() && token.master.is_none();
        let Some(token) = self.tokens.get_mut(&key).filter(is_lost) else {
            let (mode, scope, value, floor) = (None, None, None, 0);
            let drop = crate::message::Drop { key, lock, mode, scope, value, floor };
            return self.post(from, Message::Drop(drop));
        };
        (token.master, token.lock, token.moving) = (Some(from), Some(lock), None);
        // The new master has sent no callback yet.
        self.forget_call(key);
        let Some(token) = self.tokens.get(&key) else { return };
        // Resend with the new lock id. A request sent to the directory named none, so the master would think that it overtook a
        // `Drop`.
        if token.asked.as_ref().is_some_and(|asked| asked.to.is_none()) {
            self.send_ask(key);
        }
    }
}
