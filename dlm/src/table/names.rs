//! Lookup, creation and removal of resources by name.
//!
//! Invariant: `names` indexes exactly the resources of the slab, by (lockspace, parent, name).

use super::Table;
use super::timers::TimerKind;
use crate::event::{LockId, Lockspace};
use crate::key::{Key, PathDigest};
use crate::mode::ModeSet;
use crate::name::Name;
use crate::policy::ScopeKind;
use crate::queue::LockList;
use crate::resource::{ModeCounts, Resource, ValueBlock};
use crate::slab::NONE;
use std::hash::BuildHasher;

/// A resource's full name within a table.
#[derive(Clone, Copy)]
pub struct ResourceName {
    pub lockspace: Lockspace,
    /// The parent resource, or `NONE`.
    pub parent: u32,
    pub name: Name,
}

impl Table {
    fn name_hash(&self, place: &ResourceName) -> u64 {
        self.hasher.hash_one((place.lockspace, place.parent, place.name))
    }

    fn find_by_hash(&self, hash: u64, place: &ResourceName) -> Option<u32> {
        let same = |index: &u32| {
            let resource = &self.resources[*index];
            resource.name == place.name
                && resource.lockspace == place.lockspace
                && resource.parent == place.parent
        };
        self.names.find(hash, same).copied()
    }

    pub(super) fn find_resource(&self, place: &ResourceName) -> Option<u32> {
        self.find_by_hash(self.name_hash(place), place)
    }

    /// Finds a resource, or creates it with `policy`. Returns `None` at the resource limit.
    pub(super) fn resource(&mut self, place: &ResourceName, policy: ScopeKind) -> Option<u32> {
        let hash = self.name_hash(place);
        if let Some(found) = self.find_by_hash(hash, place) {
            return Some(found);
        }
        if self.resources.count() >= self.config.resources_max {
            return None;
        }
        let (mut depth, mut branch) = (1, PathDigest::ROOT);
        if place.parent != NONE {
            branch = self.resources[place.parent].branch.step(self.root_of(place.parent), place.name);
            self.resources[place.parent].children += 1;
            depth += self.resources[place.parent].depth;
        }
        let index = self.resources.insert(Resource {
            lockspace: place.lockspace,
            name: place.name,
            hash,
            parent: place.parent,
            children: 0,
            depth,
            branch,
            policy,
            granted: LockList::EMPTY,
            converting: LockList::EMPTY,
            waiting: LockList::EMPTY,
            granted_count: ModeCounts::default(),
            wanted_count: ModeCounts::default(),
            noorder_count: 0,
            alt_mode_count: 0,
            value: ValueBlock::NEW,
            invalid_until: None,
            extents: (policy == ScopeKind::Extent).then(Box::default),
        });
        let resources = &self.resources;
        self.names.insert_unique(hash, index, |other| resources[*other].hash);
        Some(index)
    }

    /// The value of a root resource.
    pub fn value(&self, lockspace: Lockspace, name: Name) -> Option<ValueBlock> {
        let index = self.find_resource(&ResourceName { lockspace, parent: NONE, name })?;
        Some(self.resources[index].value)
    }

    /// The value of a lock's resource.
    pub fn value_of(&self, lock: LockId) -> Option<ValueBlock> {
        Some(self.resources[self.locks[self.locks.find(lock.0)?].resource].value)
    }

    /// The key of a lock's resource.
    pub fn key_of(&self, lock: LockId) -> Option<Key> {
        let index = self.locks[self.locks.find(lock.0)?].resource;
        let resource = &self.resources[index];
        Some(Key { lockspace: resource.lockspace, name: self.root_of(index), branch: resource.branch })
    }

    fn root_of(&self, mut index: u32) -> Name {
        while self.resources[index].parent != NONE {
            index = self.resources[index].parent;
        }
        self.resources[index].name
    }

    pub(super) fn set_value(&mut self, lockspace: Lockspace, name: Name, value: ValueBlock) {
        let Some(index) = self.find_resource(&ResourceName { lockspace, parent: NONE, name }) else { return };
        self.resources[index].value = value;
        if value.is_valid {
            self.cancel_invalid_timer(index);
            self.drop_if_idle(index);
        }
    }

    /// The value block is valid again, so an empty resource no longer has to be kept to report it.
    pub(super) fn cancel_invalid_timer(&mut self, index: u32) {
        if let Some(until) = self.resources[index].invalid_until.take() {
            self.timers.remove(&(until, TimerKind::InvalidValue(self.resources.id(index))));
        }
    }

    pub(super) fn set_value_of(&mut self, lock: LockId, value: ValueBlock) {
        if let Some(lock) = self.locks.find(lock.0) {
            let resource = self.locks[lock].resource;
            self.resources[resource].value = value;
        }
    }

    /// Drops a resource that has no locks, children or invalid value to report, then likewise its ancestors.
    pub(super) fn drop_if_idle(&mut self, mut index: u32) {
        while index != NONE {
            let resource = &self.resources[index];
            let has_loss = resource.invalid_until.is_some_and(|until| until > self.now);
            if !resource.has_no_lock() || resource.children > 0 || has_loss {
                return;
            }
            base::dev_assert!(resource.granted_count.modes() == ModeSet::default());
            if let Ok(entry) = self.names.find_entry(resource.hash, |other| *other == index) {
                entry.remove();
            }
            let parent = resource.parent;
            self.resources.remove(index);
            if parent != NONE {
                self.resources[parent].children -= 1;
            }
            index = parent;
        }
    }
}
