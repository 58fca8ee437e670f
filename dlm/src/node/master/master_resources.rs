//! The master's per-resource records of holders.
//!
//! Invariant: a `MasterResource` exists while any node holds or requests a lock on it.

use super::{MasterResource, NO_REPLY, NodeLock};
use crate::event::{Event, Grant, LockId};
use crate::message::Key;
use crate::mode::Mode;
use crate::node::Node;
use crate::resource::ValueBlock;
use base::NodeId;

impl Node {
    pub(super) fn wanted_mode(&self, event: &Event) -> Option<Mode> {
        match event {
            Event::Request(request) => Some(request.mode),
            Event::Convert(convert) => Some(convert.mode),
            _ => None,
        }
    }

    pub(super) fn key_of(&self, about: Option<Key>, lock: LockId) -> Option<Key> {
        self.node_lock_keys.get(&lock).copied().or(about)
    }

    pub(super) fn record_holder(
        &mut self,
        key: Key,
        node: NodeId,
        lock: LockId,
        tag: Option<u64>,
    ) -> &mut NodeLock {
        self.node_lock_keys.insert(lock, key);
        let resource = self.ensure_resource(key);
        let new = NodeLock { lock, tag: NO_REPLY, mode: None, wants: None, is_frozen: false };
        let holder = resource.holders.or_insert(node, new);
        holder.tag = tag.unwrap_or(holder.tag);
        holder
    }

    /// The record of a resource, created if missing.
    pub(in crate::node) fn ensure_resource(&mut self, key: Key) -> &mut MasterResource {
        if !self.master_resources.contains_key(&key) {
            self.trees.or_default(key.root()).resource_count += 1;
            self.master_resources.insert(key, MasterResource::default());
        }
        self.master_resources.get_mut(&key).expect("it was just put there")
    }

    /// Records a lock that was rebuilt from its holder's report.
    pub(in crate::node) fn restore_holder(&mut self, key: Key, grant: &Grant) {
        self.record_holder(key, grant.owner.node, grant.lock, None).mode = Some(grant.mode);
    }

    pub(super) fn forget_holder(&mut self, key: Key, node: NodeId, lock: LockId) {
        self.node_lock_keys.remove(&lock);
        let Some(resource) = self.master_resources.get_mut(&key) else { return };
        if resource.holders.get(&node).is_some_and(|holder| holder.lock == lock) {
            resource.holders.remove(&node);
        }
    }

    /// The master's record of one node's lock.
    pub(in crate::node) fn holder(&self, key: &Key, node: NodeId) -> Option<NodeLock> {
        self.master_resources.get(key)?.holders.get(&node).copied()
    }

    /// Sets a resource's value block in the master table.
    pub(in crate::node) fn set_master_value(&mut self, key: Key, value: ValueBlock) {
        let (lockspace, name) = key.flat();
        self.apply_at_master(Event::Value { lockspace, name, value });
    }

    /// Removes a resource's record if it has no locks or requests left.
    pub(in crate::node) fn remove_unused_resource(&mut self, key: Key) {
        let is_void = |resource: &MasterResource| {
            let has_tokens = !(resource.holders.is_empty() && resource.early_requests.is_empty());
            !has_tokens && resource.readers.is_empty() && resource.scoped.is_empty()
        };
        if self.master_resources.get(&key).is_some_and(is_void) {
            self.master_resources.remove(&key);
            if let Some(tree) = self.trees.get_mut(&key.root()) {
                tree.resource_count -= 1;
            }
        }
    }
}
