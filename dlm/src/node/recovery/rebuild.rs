//! Rebuilds trees from the survivors' reports, and rebinds cached locks to their new master.
//!
//! Invariant: the survivors' locks are compatible, so each is granted immediately, in report order.

use super::super::canary::has_bug;
use super::REPORT_MAX;
use crate::event::{Effect, Event, LockId};
use crate::message::{Key, LockReport, Message, ScopedLockIdUpdate, ScopedLockReport};
use crate::mode::Mode;
use crate::node::Node;
use crate::resource::ValueBlock;
use base::NodeId;
use std::collections::BTreeMap;

/// A cached lock that a live node reported.
#[derive(Clone, Copy, Debug)]
pub struct SurvivingLock {
    pub node: NodeId,
    pub report: LockReport,
    /// The node is reclaiming this lock after a daemon restart.
    pub is_reclaimed: bool,
}

/// The new lock ids to send to each node.
#[derive(Debug, Default)]
pub struct RebuildResults {
    trees: BTreeMap<NodeId, Vec<(Key, LockId)>>,
    scoped: BTreeMap<NodeId, Vec<ScopedLockIdUpdate>>,
    restored: BTreeMap<NodeId, Vec<(Key, Option<LockId>)>>,
}

impl Node {
    /// Makes this node the master of a resource tree.
    pub(in crate::node) fn take_tree(&mut self, key: Key) {
        self.directory.entries.insert(key.root(), self.me());
        if self.guards(key.lockspace) {
            self.recovery.guarded_keys.insert(key.root());
        }
        self.trees.or_default(key.root());
        self.forget_transfer(key.root());
    }

    /// Returns the reports of resource trees that need rebuilding. Reclaims on trees with a live master are forwarded to that master.
    pub(super) fn without_mastered(&mut self, copies: Vec<SurvivingLock>) -> Vec<SurvivingLock> {
        let mut declared: BTreeMap<(NodeId, NodeId), Vec<LockReport>> = BTreeMap::new();
        let mut rest = Vec::new();
        for survivor in copies {
            match self.directory.entries.get(&survivor.report.key.root()) {
                None => rest.push(survivor),
                // A live node claims to master this resource tree, which overrides reports that its locks have no master.
                Some(_) if !survivor.is_reclaimed => {}
                Some(master) => {
                    declared.entry((*master, survivor.node)).or_default().push(survivor.report);
                }
            }
        }
        for ((master, node), copies) in declared {
            let Some(incarnation) = self.cluster.incarnation(node) else { continue };
            for tokens in copies.chunks(REPORT_MAX).map(<[_]>::to_vec) {
                self.send(master, Message::Declared { node, life: incarnation, tokens });
            }
        }
        rest
    }

    /// Rebuilds all these resource trees with this node as their master.
    pub(super) fn rebuild_all(
        &mut self,
        mut copies: Vec<SurvivingLock>,
        scoped: BTreeMap<Key, Vec<(NodeId, ScopedLockReport)>>,
    ) -> RebuildResults {
        let mut output = RebuildResults::default();
        // Each node's reports are already sorted, so this merges them. The sort is stable: a resource's reports stay in node
        // order, with reclaims last.
        copies.sort_by_key(|survivor| (survivor.report.key, survivor.is_reclaimed));
        for copies in copies.chunk_by(|one, next| one.report.key == next.report.key) {
            self.rebuild(copies[0].report.key, copies, &mut output);
        }
        for (key, copies) in scoped {
            self.rebuild_scoped(key, &copies, &mut output.scoped);
        }
        output
    }

    /// Sends `Recovered` to every live node, with the new ids of its locks.
    pub(super) fn send_recovered(&mut self, live: &[NodeId], mut output: RebuildResults) {
        for node in live {
            self.send_restored(*node, &output.restored.remove(node).unwrap_or_default());
            let trees = output.trees.remove(node).unwrap_or_default();
            let scoped = output.scoped.remove(node).unwrap_or_default();
            let mut scoped = scoped.chunks(REPORT_MAX).map(<[_]>::to_vec).peekable();
            let mut parts = trees.chunks(REPORT_MAX).peekable();
            while let Some(part) = parts.next_if(|part| part.len() == REPORT_MAX) {
                let (trees, scoped) = (part.to_vec(), Vec::new());
                self.send(*node, Message::Recovered { trees, scoped, done: false });
            }
            let trees = parts.next().map(<[_]>::to_vec).unwrap_or_default();
            while let Some(part) = scoped.next_if(|part| part.len() == REPORT_MAX) {
                self.send(*node, Message::Recovered { trees: Vec::new(), scoped: part, done: false });
            }
            let scoped = scoped.next().unwrap_or_default();
            self.send(*node, Message::Recovered { trees, scoped, done: true });
        }
    }

    /// Rebuilds one resource from the survivors' reports and becomes its master.
    fn rebuild(&mut self, key: Key, copies: &[SurvivingLock], output: &mut RebuildResults) {
        self.take_tree(key);
        let forgets = usize::from(has_bug!(self, ForgetsALock));
        for SurvivingLock { node, report, is_reclaimed } in copies.iter().skip(forgets) {
            match is_reclaimed {
                false => self.restore_node_lock(*node, report, &mut output.trees),
                true => self.restore_reclaimed(*node, report, output.restored.entry(*node).or_default()),
            }
        }
        // A value block reclaimed after a daemon restart has no comparable serial number, so it counts only if its holder marked it valid.
        let is_current = |held: &&SurvivingLock| {
            held.report.mode >= Mode::CW && (!held.is_reclaimed || held.report.value.is_valid)
        };
        let known = copies.iter().filter(is_current);
        let best = known.map(|held| held.report.value).max_by_key(|value| value.serial);
        let newest = copies.iter().map(|held| held.report.value).max_by_key(|value| value.serial);
        let is_valid = has_bug!(self, TrustsAnyValue);
        let last = newest.map_or(0, |value| value.serial);
        let best = best.map(|value| ValueBlock { serial: value.serial.max(last), ..value });
        let value = best.or(newest.map(|value| ValueBlock { is_valid, ..value }));
        if let Some(value) = value {
            self.set_master_value(key, value);
        }
        self.update_empty(key);
    }

    /// Grants a reported cached lock in the master table.
    pub(in crate::node) fn restore_node_lock(
        &mut self,
        node: NodeId,
        copy: &LockReport,
        output: &mut BTreeMap<NodeId, Vec<(Key, LockId)>>,
    ) {
        let key = copy.key;
        let request = self.node_lock_request(node, super::super::master::NO_REPLY, key, copy.mode);
        let mut effects = Vec::new();
        self.master_table.handle(self.now, Event::Request(request), &mut effects);
        if let Some(Effect::Granted(grant)) = effects.first() {
            self.restore_holder(key, grant);
            output.entry(node).or_default().push((key, grant.lock));
        } else {
            // Only an injected bug mixes reports of two membership eras, which may conflict.
            base::dev_assert!(has_bug!(self, CountsOldReports), "what nodes have is compatible: {copy:?}");
        }
    }

    /// Binds a cached lock to its new master and lock id.
    pub(in crate::node) fn rebind_cached_lock(&mut self, from: NodeId, key: Key, lock: LockId) {
        // Ignore the new id for a lock being reclaimed after a daemon restart: it refers to the previous run's lock, and `Restored`
        // brings the right one.
        if self.cached_locks.get(&key).is_some_and(|token| token.reclaimed_value.is_some()) {
            return;
        }
        let is_lost = |token: &&mut super::super::CachedLock| token.mode.is_some() && token.master.is_none();
        let Some(token) = self.cached_locks.get_mut(&key).filter(is_lost) else {
            let (mode, scope, value, floor) = (None, None, None, 0);
            let drop = crate::message::LockRelease { key, lock, mode, scope, value, floor };
            return self.send(from, Message::Drop(drop));
        };
        (token.master, token.lock, token.moving) = (Some(from), Some(lock), None);
        // The new master has sent no callback yet.
        self.clear_callback(key);
        let Some(token) = self.cached_locks.get(&key) else { return };
        // Resend the request with the new lock id. The copy sent to the directory had no id, so the master would wait for a release
        // (`Drop`) that never comes.
        if token.outstanding.as_ref().is_some_and(|asked| asked.to.is_none()) {
            self.send_request(key);
        }
    }
}
