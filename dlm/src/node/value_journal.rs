//! The journal of value blocks that only this run of the daemon knows, kept for its next run.
//!
//! ```text
//!  an owner releases PW or EX --> journaled --an owner is granted PW or EX, or the cached lock drops below PW--> removed
//!                                   \--the daemon exits--> recovered --> reclaimed at the master by the next run, in PW
//! ```
//!
//! Invariant: a value is journaled only while this node caches the lock in PW or EX and no local owner holds such a mode, so no
//! newer value can exist. The runtime writes the journal before it carries out the event's other effects.

use super::Node;
use super::cached_locks::proxy_mode_for;
use crate::event::{LockId, Request, Transaction, VALUE_BYTES};
use crate::flags::Flags;
use crate::key::{Key, PathDigest};
use crate::mode::Mode;
use crate::policy::Scope;
use crate::resource::ValueBlock;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of journaled values. Any others are lost when the daemon exits.
pub const JOURNAL_ENTRIES_MAX: usize = 65_536;

/// A change to the value journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalEntry {
    /// The resource.
    pub key: Key,
    /// The value block; `None` removes the resource's entry.
    pub value: Option<[u8; VALUE_BYTES]>,
}

/// The in-memory state of the value journal.
#[derive(Clone, Debug, Default)]
pub struct ValueJournal {
    journaled: BTreeSet<Key>,
    /// Changes that the runtime has not written yet.
    unwritten: Vec<JournalEntry>,
    /// Values read from the previous run's journal.
    recovered: BTreeMap<Key, [u8; VALUE_BYTES]>,
}

impl ValueJournal {
    fn forget(&mut self, key: &Key) {
        if self.journaled.remove(key) {
            self.unwritten.push(JournalEntry { key: *key, value: None });
        }
    }
}

impl Node {
    /// Drains the journal changes since the last call. Write them before carrying out the effects of the same event.
    pub fn notes(&mut self) -> std::vec::Drain<'_, JournalEntry> {
        self.notes.unwritten.drain(..)
    }

    /// Loads the values that a previous run in this node incarnation journaled. Call together with [`Node::resume`].
    pub fn remember(&mut self, left: impl IntoIterator<Item = (Key, [u8; VALUE_BYTES])>) {
        self.notes.recovered = left.into_iter().collect();
        self.notes.journaled = self.notes.recovered.keys().copied().collect();
    }

    /// Journals a resource's value after a local owner released PW or EX.
    pub(super) fn journal_value(&mut self, key: Key) {
        let Some(token) = self.cached_locks.get(&key).filter(|token| token.covers(Mode::PW)) else { return };
        // Most value blocks are never written.
        let Some(value) = self.users.value_of(token.proxy).filter(|value| *value != ValueBlock::NEW) else {
            return;
        };
        if !value.is_valid || self.users.has_writer(token.proxy) {
            return;
        }
        if self.notes.journaled.contains(&key) || self.notes.journaled.len() < JOURNAL_ENTRIES_MAX {
            self.notes.journaled.insert(key);
            self.notes.unwritten.push(JournalEntry { key, value: Some(value.bytes) });
        }
    }

    /// Removes a resource's entry, because its value may now change.
    pub(super) fn unjournal_value(&mut self, key: &Key) {
        self.notes.forget(key);
    }

    /// Removes the entry of a resource on which a local owner was granted PW or EX.
    pub(super) fn on_writer_granted(&mut self, lock: LockId) {
        if !self.notes.journaled.is_empty()
            && let Some(key) = self.users.key_of(lock)
        {
            self.notes.forget(&key);
        }
    }

    /// True if the previous run journaled this value and it is not reclaimed yet. That run cached the lock in at least PW.
    pub(super) fn has_recovered_value(&self, key: &Key) -> bool {
        self.notes.recovered.contains_key(key)
    }

    /// Removes and returns the value that the previous run journaled.
    pub(super) fn take_recovered_value(&mut self, key: &Key) -> Option<[u8; VALUE_BYTES]> {
        self.notes.recovered.remove(key)
    }

    /// Reclaims the journaled values on which no client holds a lock. Those of child resources are dropped, as they have no
    /// parent lock.
    pub(super) fn reclaim_recovered_values(&mut self) {
        for (key, bytes) in std::mem::take(&mut self.notes.recovered) {
            let is_had = key.branch == PathDigest::ROOT && self.reclaim_value(key, bytes);
            if !is_had {
                self.notes.forget(&key);
            }
        }
    }

    fn reclaim_value(&mut self, key: Key, bytes: [u8; VALUE_BYTES]) -> bool {
        let request = Request {
            tag: 0,
            owner: crate::event::Owner { node: self.me(), holder: 0 },
            transaction: Transaction(0),
            lockspace: key.lockspace,
            parent: None,
            name: key.name,
            mode: Mode::PW,
            scope: Scope::Plain,
            flags: Flags::NONE,
            deadline: None,
        };
        if self.cached_locks.contains_key(&key) || self.ensure_cached_lock(key, None, &request).is_err() {
            return false;
        }
        self.convert_proxy(key, proxy_mode_for(Some(Mode::PW)));
        self.reclaim_cached_lock(key, Mode::PW, ValueBlock { bytes, serial: 0, is_valid: true });
        true
    }
}
