//! Reading a value block in NL or CR while another node holds PW or EX and may change it without a message.
//!
//! ```text
//!  reader's node --Ask{reads}--> master --Fetch--> the one node with PW or EX
//!         ^                        |   <--Fetched--
//!         +-------- Granted -------+                also after its Drop, or its death (then the value is not valid)
//! ```
//!
//! Invariant: the value read was current at some time between the owner's request and its grant. A fetch that began before a
//! request cannot serve it, so each reading request to the master has its own fetch, and a later local request sends another.

use super::master::NodeLock;
use super::{Node, cached_locks::CachedLock};
use crate::event::{Event as TableEvent, LockId, VALUE_BYTES};
use crate::flags::Flags;
use crate::message::{Key, LockRequest, Message};
use crate::mode::Mode;
use crate::resource::ValueBlock;
use base::{NodeId, Time};

/// A request at the master that waits for a fetched value block.
#[derive(Clone, Copy, Debug)]
pub struct PendingValueRead {
    pub from: NodeId,
    pub request: LockRequest,
    /// The node that the `Fetch` went to.
    pub writer: NodeId,
    pub number: u64,
}

/// A local request that is kept out of the local table until the master replies.
#[derive(Clone, Copy, Debug)]
pub struct ParkedRequest {
    pub event: TableEvent,
    /// The tag of the last request that this node had sent to the master when this one was parked. The value block in the reply to
    /// that earlier request is too old for this one.
    pub after: u64,
    /// The deadline, and a sequence number that makes it unique.
    pub until: Option<(Time, u64)>,
}

impl ParkedRequest {
    /// True if the request reads the value block.
    pub fn reads(&self) -> bool {
        match &self.event {
            TableEvent::Request(request) => request.flags.has(Flags::VALBLK),
            TableEvent::Convert(convert) => convert.flags.has(Flags::VALBLK),
            _ => false,
        }
    }

    /// True if the local table's value is still too old for this request after the reply to `answered`.
    pub fn would_read_stale(&self, token: &CachedLock, answered: Option<LockRequest>) -> bool {
        let is_weak = token.mode.is_none_or(|mode| mode < Mode::CW);
        let is_fresh = answered.is_some_and(|request| request.reads && request.tag > self.after);
        self.reads() && is_weak && !is_fresh
    }
}

impl Node {
    /// If another node holds PW or EX, fetches the value block from it. Returns true if the request must wait for the fetch.
    pub(super) fn fetch_first(&mut self, from: NodeId, request: LockRequest) -> bool {
        let Some((writer, holder)) = self.writer_of(&request.key, from) else { return false };
        if !self.cluster.is_live(writer) {
            // A view may resume a request before it purges this lock, which would invalidate the value too late.
            let (lockspace, name) = request.key.flat();
            if let Some(value) = self.master_table.value(lockspace, name).filter(|value| value.is_valid) {
                let lost = ValueBlock { serial: value.serial + 1, is_valid: false, ..value };
                self.set_master_value(request.key, lost);
            }
            return false;
        }
        self.last_fetch += 1;
        let number = self.last_fetch;
        if let Some(resource) = self.master_resources.get_mut(&request.key) {
            resource.readers.push(PendingValueRead { from, request, writer, number });
        }
        // A frozen lock's holder is sent the `Fetch` only after it has reclaimed the lock.
        if !holder.is_frozen {
            self.send(writer, Message::Fetch { key: request.key, lock: holder.lock, number });
        }
        true
    }

    /// The PW or EX holder other than `besides`.
    fn writer_of(&self, key: &Key, besides: NodeId) -> Option<(NodeId, NodeLock)> {
        let holders = self.master_resources.get(key)?.holders.iter();
        let writers =
            holders.filter(|(node, holder)| **node != besides && holder.mode.is_some_and(Mode::writes_value));
        writers.max_by_key(|(node, _)| self.cluster.is_live(**node)).map(|(node, holder)| (*node, *holder))
    }

    /// Replies to the master's `Fetch`.
    pub(super) fn on_fetch(&mut self, from: NodeId, key: Key, lock: LockId, number: u64) {
        let is_mine = |token: &CachedLock| token.lock == Some(lock) && token.master == Some(from);
        let value = match self.cached_locks.get(&key).is_some_and(is_mine) {
            true => self.changed_value(key),
            // This node has already sent the value in a `Drop`, which arrives before this reply.
            false => None,
        };
        self.send(from, Message::Fetched { key, number, value });
    }

    /// Returns the value block if it changed since the master last saw it, and marks it as synchronized.
    pub(super) fn changed_value(&mut self, key: Key) -> Option<([u8; VALUE_BYTES], bool)> {
        let local = self.cached_value(&key);
        let token = self.cached_locks.get_mut(&key)?;
        let is_changed = local.serial != token.synced;
        token.serial += u64::from(is_changed);
        token.synced = local.serial;
        is_changed.then_some((local.bytes, local.is_valid))
    }

    /// Stores a fetched value block and resumes the request that waited for it.
    pub(super) fn on_fetched(
        &mut self,
        from: NodeId,
        key: Key,
        number: u64,
        value: Option<([u8; VALUE_BYTES], bool)>,
    ) {
        if self.defer_if_moving(from, &key, Message::Fetched { key, number, value }) {
            return;
        }
        let Some(resource) = self.master_resources.get_mut(&key) else { return };
        let is_asked = |reader: &PendingValueRead| reader.number == number && reader.writer == from;
        let reader = resource.readers.iter().position(is_asked).map(|at| resource.readers.remove(at));
        if let Some((bytes, is_valid)) = value {
            let (lockspace, name) = key.flat();
            let serial = self.master_table.value(lockspace, name).map_or(0, |value| value.serial) + 1;
            self.set_master_value(key, ValueBlock { bytes, serial, is_valid });
        }
        if let Some(PendingValueRead { from, request, .. }) = reader {
            self.on_request(from, LockRequest { reads: false, ..request });
        }
    }

    /// Resumes the readers whose writer has released or died. The master then has the value, or knows that it is invalid.
    pub(super) fn release_readers(&mut self, key: Key) {
        let Some(resource) =
            self.master_resources.get_mut(&key).filter(|resource| !resource.readers.is_empty())
        else {
            return;
        };
        let cluster = &self.cluster;
        let holders = &resource.holders;
        let may_write = |reader: &PendingValueRead| {
            let writer = holders.get(&reader.writer);
            writer.is_some_and(|held| held.mode.is_some_and(Mode::writes_value))
                && cluster.is_live(reader.writer)
        };
        let (waiting, ready): (Vec<_>, Vec<_>) = resource.readers.drain(..).partition(may_write);
        resource.readers = waiting;
        for PendingValueRead { from, request, .. } in ready {
            self.on_request(from, request);
        }
    }
}
