//! Recovery of scoped locks: their nodes report them, and the new master restores them.
//!
//! It is unknown whether the dead master granted a pending conversion, whose holder relies only on the meet of both modes. So
//! locks without a conversion are restored first. Each converting lock then gets its old mode if that is compatible. Otherwise it
//! gets its new mode: another lock conflicts with the old one, which the dead master can have granted only after the conversion.
//!
//! Invariant: the restored locks are compatible, and cover what each holder relies on.

use super::ScopedLock;
use crate::event::{Effect, Event, LockId, Refusal};
use crate::flags::Flags;
use crate::message::{
    Key, LockRelease, LockRequest, Message, ScopedLockIdUpdate, ScopedLockReport, ScopedRequest,
};
use crate::mode::Mode;
use crate::node::cached_locks::MasterGrant;
use crate::node::master::NO_REPLY;
use crate::node::{Node, partition};
use crate::resource::ValueBlock;
use base::{Epoch, NodeId};
use std::collections::BTreeMap;

impl Node {
    /// Clears the master of scoped locks and requests whose master died.
    pub(in crate::node) fn forget_scoped_masters(&mut self, ended: &[NodeId]) {
        let is_dead = |node: Option<NodeId>| node.is_some_and(|node| ended.contains(&node));
        self.master_hints.retain(|_, master| !ended.contains(master));
        self.deferred_unlocks
            .retain(|_, ghost| !ended.contains(&ghost.between.0) && !ended.contains(&ghost.between.1));
        self.scoped_by_master_id.retain(|(master, _), _| !ended.contains(master));
        for entry in self.scoped.values_mut() {
            if is_dead(entry.master) {
                (entry.master, entry.at_master) = (None, None);
            }
            entry.moving.take_if(|(one, other)| is_dead(Some(*one)) || is_dead(Some(*other)));
            if let Some(wait) = entry.wait.as_mut().filter(|wait| is_dead(wait.to)) {
                wait.to = None;
            }
        }
    }

    /// Reports of this node's scoped locks whose master died.
    pub(in crate::node) fn masterless_scoped_locks(&self) -> Vec<ScopedLockReport> {
        let orphan = |(lock, entry): (&LockId, &ScopedLock)| {
            let mode = entry.mode.filter(|_| entry.master.is_none() && entry.moving.is_none())?;
            Some(ScopedLockReport {
                key: entry.key,
                lock: *lock,
                holder: entry.owner.holder,
                transaction: entry.transaction,
                mode,
                scope: self.users.scope_of(*lock)?,
                wanted: entry.wait.map(|wait| wait.request.mode),
                value: self.users.value_of(*lock)?,
            })
        };
        self.scoped.iter().filter_map(orphan).collect()
    }

    /// Rebuilds a resource with scoped locks and becomes its master.
    pub(in crate::node) fn rebuild_scoped(
        &mut self,
        key: Key,
        copies: &[(NodeId, ScopedLockReport)],
        output: &mut BTreeMap<NodeId, Vec<ScopedLockIdUpdate>>,
    ) {
        self.take_tree(key);
        let is_certain = |(_, copy): &&(NodeId, ScopedLockReport)| copy.wanted.is_none();
        let certain = copies.iter().filter(is_certain);
        let converting = copies.iter().filter(|copy| !is_certain(copy));
        for (node, copy) in certain.chain(converting) {
            let modes = [Some(copy.mode), copy.wanted];
            let placed = modes.into_iter().flatten().find_map(|mode| self.restore_scoped(*node, copy, mode));
            base::dev_assert!(placed.is_some(), "what survivors rely on is compatible: {copies:?}");
            output.entry(*node).or_default().extend(placed);
        }
        // Several holders may have been writing concurrently, so the last value is unknown.
        let newest = copies.iter().map(|(_, copy)| copy.value).max_by_key(|value| value.serial);
        if let Some(value) = newest.filter(|value| *value != ValueBlock::NEW) {
            self.set_master_value(key, ValueBlock { is_valid: false, ..value });
        }
        self.update_empty(key);
    }

    pub(in crate::node) fn restore_scoped(
        &mut self,
        node: NodeId,
        copy: &ScopedLockReport,
        mode: Mode,
    ) -> Option<ScopedLockIdUpdate> {
        let ScopedLockReport { key, lock, holder, transaction, scope, .. } = *copy;
        let scoped = ScopedRequest { lock, holder, transaction, flags: Flags::NOQUEUE, scope };
        let ask = LockRequest {
            tag: NO_REPLY,
            key,
            mode,
            holds: None,
            tries: false,
            reads: false,
            scoped: Some(scoped),
        };
        let request = self.scoped_request(node, &ask, &scoped);
        let mut effects = Vec::new();
        self.master_table.handle(self.now, Event::Request(request), &mut effects);
        let Some(Effect::Granted(grant)) = effects.first() else { return None };
        self.record_scoped(key, (node, lock), grant.lock, NO_REPLY);
        Some(ScopedLockIdUpdate { key, lock, at_master: grant.lock, mode })
    }

    /// Rebinds scoped locks to their new master, and resends requests once recovery is done.
    pub(in crate::node) fn scoped_recovered(
        &mut self,
        from: NodeId,
        era: Epoch,
        placed: &[ScopedLockIdUpdate],
        done: bool,
    ) {
        for placed in placed {
            self.rebind_scoped(from, placed);
        }
        if done && era == self.cluster.era() {
            let again = |(lock, entry): (&LockId, &ScopedLock)| {
                let waits = entry.mode.is_none() && entry.wait.is_some_and(|wait| wait.to.is_none());
                (waits && self.cluster.owner(partition(&entry.key)) == Some(from)).then_some(*lock)
            };
            for lock in self.scoped.iter().filter_map(again).collect::<Vec<_>>() {
                self.send_scoped(lock);
            }
        }
    }

    /// Handles `Moving` for this node's scoped locks on the resource tree.
    pub(in crate::node) fn on_scoped_moving(&mut self, from: NodeId, root: Key, to: NodeId) {
        self.master_hints.remove(&root);
        for entry in self.scoped.values_mut().filter(|entry| entry.key.root() == root) {
            if entry.master == Some(from) {
                if let Some(at_master) = entry.at_master.take() {
                    self.scoped_by_master_id.remove(&(from, at_master));
                }
                (entry.master, entry.moving) = (None, entry.mode.map(|_| (from, to)));
            }
            if let Some(wait) = entry.wait.as_mut().filter(|wait| wait.to == Some(from)) {
                wait.to = None;
            }
        }
    }

    /// Resends waiting requests to the resource tree's current master.
    pub(in crate::node) fn resend_scoped_to_new_master(&mut self, from: NodeId, root: Key) {
        let waits = |entry: &ScopedLock| {
            let is_here = entry.key.root() == root && entry.mode.is_none();
            is_here && entry.wait.is_some_and(|wait| wait.to.is_none())
        };
        let waiting = self.scoped.iter().filter(|(_, entry)| waits(entry)).map(|(lock, _)| *lock);
        for lock in waiting.collect::<Vec<_>>() {
            self.set_master_hint(&root, from);
            self.send_scoped(lock);
        }
    }

    /// Builds a scoped lock's report from the master table, for the next master.
    pub(in crate::node) fn scoped_report(
        &self,
        key: Key,
        lock: LockId,
        at_master: LockId,
        value: ValueBlock,
    ) -> Option<ScopedLockReport> {
        let holder = self.master_table.owner_of(at_master)?.holder;
        let transaction = self.master_table.transaction_of(at_master)?;
        let (mode, scope) = (self.master_table.mode_of(at_master)?, self.master_table.scope_of(at_master)?);
        Some(ScopedLockReport { key, lock, holder, transaction, mode, scope, wanted: None, value })
    }

    fn rebind_scoped(&mut self, from: NodeId, placed: &ScopedLockIdUpdate) {
        let ScopedLockIdUpdate { key, lock, at_master, mode } = *placed;
        let floor = self.users.last_token();
        let is_lost = |entry: &&mut ScopedLock| entry.mode.is_some() && entry.master.is_none();
        let Some(entry) = self.scoped.get_mut(&lock).filter(is_lost) else {
            let (mode, scope, value) =
                (None, None, self.deferred_unlocks.remove(&lock).and_then(|ghost| ghost.written));
            return self
                .send(from, Message::Drop(LockRelease { key, lock: at_master, mode, scope, value, floor }));
        };
        (entry.master, entry.at_master, entry.moving) = (Some(from), Some(at_master), None);
        let (behind, wait, had) = (entry.unsent_release.take(), entry.wait, entry.mode);
        self.scoped_by_master_id.insert((from, at_master), lock);
        let scope = self.users.scope_of(lock);
        if let (Some(written), Some(had), Some(scope)) = (behind, had, scope) {
            self.scoped_lowered(lock, had, scope, written);
        }
        let Some(wait) = wait else { return };
        match scope {
            // The new master reports the requested mode, so the pending conversion was granted. The exception is a lock down-converted
            // while it had no master (`behind`): its conversion was never sent, and `mode` is one that it held earlier.
            Some(scope) if behind.is_none() && had != Some(mode) && wait.request.mode == mode => {
                self.scoped_by_tag.remove(&wait.request.tag);
                let value = self.users.value_of(lock).unwrap_or(ValueBlock::NEW);
                let value = ValueBlock { is_valid: false, ..value };
                let given = MasterGrant { lock: at_master, mode, scope, token: 0, value };
                self.scoped_granted(from, lock, given);
            }
            _ if wait.abort_reason.is_some() => {
                self.scoped_by_tag.remove(&wait.request.tag);
                self.scoped_denied(lock, Refusal::Cancelled);
            }
            _ => self.send_scoped(lock),
        }
    }
}
