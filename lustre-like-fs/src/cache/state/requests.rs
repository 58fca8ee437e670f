//! The requests to the leader that are under way, and what the next one has to tell it.

use crate::rpc::{CacheRequest, LockRef, RequestNumber};
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

const RELEASES_PER_REQUEST: usize = 32_768;

/// The grants in a reply that must be ignored.
#[derive(Default)]
pub struct VoidedGrants {
    pub all: bool,
    inos: HashSet<u64>,
}

impl VoidedGrants {
    pub fn contains(&self, ino: u64) -> bool {
        self.all || self.inos.contains(&ino)
    }
}

#[derive(Default)]
pub struct Requests {
    under_way: BTreeMap<RequestNumber, VoidedGrants>,
    last_number: RequestNumber,
    released: Vec<LockRef>,
    pub(super) lowered: Vec<LockRef>,
}

impl Requests {
    pub(super) fn begin(&mut self, now: Duration) -> CacheRequest {
        self.last_number = (self.last_number + 1).max(now.as_nanos() as u64);
        self.under_way.insert(self.last_number, VoidedGrants::default());
        let take =
            |locks: &mut Vec<LockRef>| locks.split_off(locks.len().saturating_sub(RELEASES_PER_REQUEST));
        let (released, lowered) = (take(&mut self.released), take(&mut self.lowered));
        CacheRequest { number: self.last_number, released, lowered, ..CacheRequest::default() }
    }

    pub(super) fn end(&mut self, number: RequestNumber) -> Option<VoidedGrants> {
        self.under_way.remove(&number)
    }

    pub fn is_under_way(&self, number: RequestNumber) -> bool {
        self.under_way.contains_key(&number)
    }

    pub(super) fn oldest(&self) -> Option<RequestNumber> {
        self.under_way.keys().next().copied()
    }

    /// Names the lock that the requests so far have got.
    pub(super) fn lock(&self, ino: u64) -> LockRef {
        LockRef { ino, number: self.last_number }
    }

    pub(super) fn void(&mut self, lock: LockRef) {
        self.under_way.range_mut(..=lock.number).for_each(|(_, voided)| _ = voided.inos.insert(lock.ino));
    }

    pub(super) fn void_all(&mut self) {
        self.under_way.values_mut().for_each(|voided| voided.all = true);
    }

    pub(super) fn release(&mut self, ino: u64) {
        self.released.push(self.lock(ino));
    }

    pub fn has_releases(&self) -> bool {
        !(self.released.is_empty() && self.lowered.is_empty())
    }
}
