//! The cache locks: which client holds which inode in which [`Mode`], and which inodes are contended. Pure.
//!
//! | mode | the holder may |
//! |---|---|
//! | CR | read the file's objects |
//! | CW | also write them |
//! | PR | cache the inode's records and pages |
//! | EX | also change them, and buffer writes |

use crate::rpc::{ClientId, LockRef, RequestNumber};
use dlm::Mode;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// An inode counts as contended after this many revocations within the time window.
const REVOCATIONS_MAX: u32 = 4;
const WINDOW: Duration = Duration::from_millis(500);
/// An inode stays contended for this long after the last change that followed another client's access.
const CONTENDED_FOR: Duration = Duration::from_millis(100);
/// With more locked inodes, only the locks that I/O needs are granted.
const INODES_MAX: usize = 2_000_000;

#[derive(Clone, Copy)]
pub struct Holder {
    pub client: ClientId,
    pub mode: Mode,
    /// The latest request that relies on the lock.
    number: RequestNumber,
    pub is_being_revoked: bool,
}

#[derive(Default)]
struct Contention {
    window_start: Duration,
    revocations: u32,
    until: Duration,
    last_user: Option<ClientId>,
    is_shared: bool,
}

#[derive(Default)]
pub struct LockTable {
    holders: HashMap<u64, Vec<Holder>>,
    contention: HashMap<u64, Contention>,
    /// Revocations to be sent.
    outbox: BTreeMap<ClientId, Vec<LockRef>>,
}

impl LockTable {
    pub fn holder(&self, ino: u64, client: ClientId) -> Option<&Holder> {
        self.holders.get(&ino)?.iter().find(|holder| holder.client == client)
    }

    pub fn is_being_revoked(&self, ino: u64) -> bool {
        self.holders.get(&ino).is_some_and(|holders| holders.iter().any(|holder| holder.is_being_revoked))
    }

    /// Whether caching `ino` is worthwhile and there is room.
    pub fn may_cache(&self, now: Duration, ino: u64) -> bool {
        (self.holders.len() < INODES_MAX || self.holders.contains_key(&ino))
            && self.contention.get(&ino).is_none_or(|contention| contention.until <= now)
    }

    /// Starts to revoke the locks on `ino` that `conflict`. True if there are none.
    pub fn clear(&mut self, now: Duration, ino: u64, conflict: impl Fn(&Holder) -> bool) -> bool {
        let (mut is_clear, mut started) = (true, false);
        for holder in self.holders.get_mut(&ino).into_iter().flatten().filter(|holder| conflict(holder)) {
            is_clear = false;
            if !std::mem::replace(&mut holder.is_being_revoked, true) {
                self.outbox.entry(holder.client).or_default().push(LockRef { ino, number: holder.number });
                started = true;
            }
        }
        if started {
            self.count_revocation(now, ino);
        }
        is_clear
    }

    fn count_revocation(&mut self, now: Duration, ino: u64) {
        if self.contention.len() == self.contention.capacity() {
            self.contention.retain(|_, old| now < old.until.max(old.window_start + WINDOW));
        }
        let contention = self.contention.entry(ino).or_default();
        if contention.revocations == 0 || now >= contention.window_start + WINDOW {
            (contention.window_start, contention.revocations) = (now, 0);
        }
        contention.revocations += 1;
        if contention.revocations >= REVOCATIONS_MAX {
            contention.until = now + CONTENDED_FOR;
        }
    }

    /// Records an access that the server executed.
    pub fn note_use(&mut self, now: Duration, ino: u64, client: ClientId, writes: bool) {
        if let Some(contention) = self.contention.get_mut(&ino).filter(|contention| now < contention.until) {
            contention.is_shared |= contention.last_user.replace(client) != Some(client);
            if writes && std::mem::take(&mut contention.is_shared) {
                contention.until = now + CONTENDED_FOR;
            }
        }
    }

    /// Records a lock. The caller has revoked all conflicting ones.
    pub fn grant(&mut self, ino: u64, client: ClientId, mode: Mode, number: RequestNumber) {
        let holders = self.holders.entry(ino).or_insert_with(|| Vec::with_capacity(1));
        match holders.iter_mut().find(|holder| holder.client == client) {
            Some(held) => (held.mode, held.number) = (mode, held.number.max(number)),
            None => holders.push(Holder { client, mode, number, is_being_revoked: false }),
        }
    }

    /// The client gave a lock up by itself. One that is being revoked stays until that is confirmed.
    pub fn release(&mut self, client: ClientId, lock: LockRef) {
        self.remove(lock.ino, |held| {
            held.client == client && held.number <= lock.number && !held.is_being_revoked
        });
    }

    pub fn revoked(&mut self, client: ClientId, ino: u64) {
        self.remove(ino, |held| held.client == client);
    }

    fn remove(&mut self, ino: u64, ends: impl Fn(&Holder) -> bool) {
        if let Some(holders) = self.holders.get_mut(&ino) {
            holders.retain(|holder| !ends(holder));
            if holders.is_empty() {
                self.holders.remove(&ino);
            }
        }
    }

    /// As [`LockTable::release`], for all of a client's locks.
    pub fn release_all(&mut self, client: ClientId, number: RequestNumber) {
        let inos: Vec<u64> = self.holders.keys().copied().collect();
        inos.into_iter().for_each(|ino| self.release(client, LockRef { ino, number }));
    }

    pub fn remove_client(&mut self, client: ClientId) {
        self.outbox.remove(&client);
        self.holders.retain(|_, holders| {
            holders.retain(|holder| holder.client != client);
            !holders.is_empty()
        });
    }

    pub fn take_revocations(&mut self) -> BTreeMap<ClientId, Vec<LockRef>> {
        std::mem::take(&mut self.outbox)
    }
}
