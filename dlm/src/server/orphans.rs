//! Orphans, the PERSISTENT locks of exited clients, indexed for listings and purges.
//!
//! Invariant: an orphan stays here until it is adopted or purged.

use crate::client::wire::LockRow;
use crate::event::{LockId, Owner};
use base::Time;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
struct OrphanLock {
    owner: Owner,
    row: LockRow,
    since: Time,
}

/// This node's orphans.
#[derive(Debug, Default)]
pub struct OrphanLocks {
    by_name: BTreeMap<LockId, OrphanLock>,
    /// The lock ids that clients know them by.
    lkids: BTreeSet<u32>,
    /// The number of orphans per uid.
    of_users: BTreeMap<u32, usize>,
}

impl OrphanLocks {
    /// Adds the locks of `owner`, which exited at `now`.
    pub fn add(&mut self, owner: Owner, rows: Vec<(LockId, LockRow)>, now: Time) {
        for (lock, row) in rows {
            self.lkids.insert(row.lkid);
            *self.of_users.entry(row.uid).or_default() += 1;
            self.by_name.insert(lock, OrphanLock { owner, row, since: now });
        }
    }

    fn remove(&mut self, lock: LockId) -> Option<OrphanLock> {
        let orphan = self.by_name.remove(&lock)?;
        self.lkids.remove(&orphan.row.lkid);
        match self.of_users.get_mut(&orphan.row.uid) {
            Some(more @ 2..) => *more -= 1,
            _ => drop(self.of_users.remove(&orphan.row.uid)),
        }
        Some(orphan)
    }

    /// Removes an adopted lock. Returns its client lock id if it was an orphan.
    pub fn adopted(&mut self, lock: LockId) -> Option<u32> {
        Some(self.remove(lock)?.row.lkid)
    }

    /// Removes the orphans that match `wanted`, and returns their owners and client lock ids.
    pub fn take(&mut self, wanted: impl Fn(&LockRow) -> bool) -> (Vec<Owner>, Vec<u32>) {
        let taken = self.by_name.iter().filter(|(_, orphan)| wanted(&orphan.row)).map(|(lock, _)| *lock);
        let taken: Vec<LockId> = taken.collect();
        let taken: Vec<OrphanLock> = taken.into_iter().filter_map(|lock| self.remove(lock)).collect();
        let mut owners: Vec<Owner> = taken.iter().map(|orphan| orphan.owner).collect();
        owners.dedup();
        (owners, taken.iter().map(|orphan| orphan.row.lkid).collect())
    }

    /// True if any orphan matches `wanted`.
    pub fn any(&self, wanted: impl Fn(&LockRow) -> bool) -> bool {
        self.by_name.values().any(|orphan| wanted(&orphan.row))
    }

    /// True if an orphan has this client lock id.
    pub fn has_lock(&self, lkid: u32) -> bool {
        self.lkids.contains(&lkid)
    }

    /// The number of this user's orphans.
    pub fn count_for(&self, uid: u32) -> usize {
        self.of_users.get(&uid).copied().unwrap_or_default()
    }

    fn row(orphan: &OrphanLock, now: Time) -> LockRow {
        let longer = u64::try_from(now.since(orphan.since).as_millis()).unwrap_or(u64::MAX);
        LockRow { since_ms: orphan.row.since_ms.saturating_add(longer), ..orphan.row.clone() }
    }

    /// A listing row for each orphan.
    pub fn rows(&self, now: Time) -> impl Iterator<Item = LockRow> {
        self.by_name.values().map(move |orphan| Self::row(orphan, now))
    }
}
