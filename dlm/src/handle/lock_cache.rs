//! The per-process lock cache: locks that threads hold, and released locks kept for reuse.
//!
//! ```text
//!  (none) --granted--> used --put_back--> idle --take, without entering the core--> used
//!                        |                  |  blocking callback, or eviction
//!                        | wanted           v
//!                        +--put_back--> (unlocked in the core)
//! ```
//!
//! Each entry is a lock granted by the core, used by one thread at a time. An idle entry that covers a requested mode is
//! therefore as good as a new grant: the core guarantees that no other owner holds an incompatible mode.
//!
//! Invariants: an entry that blocks another request is not reused. The core's mutex is never acquired while a shard's is held.

use crate::event::LockId;
use crate::message::Key;
use crate::mode::Mode;
use crate::slab::Slab;
use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashTable};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::task::Waker;

/// Sharding keeps threads that use different names from contending.
const SHARDS: usize = 16;
/// Maximum number of idle entries per shard.
const IDLE_MAX: usize = 2_048;

/// A lock that the lock manager core has granted to this process.
#[derive(Debug)]
pub struct CacheEntry {
    key: Key,
    lock: LockId,
    mode: Mode,
    token: u64,
    /// The mode in which a thread is using the lock; `None` if idle.
    used_mode: Option<Mode>,
    /// The weakest mode that covers all blocking callbacks since the last grant.
    wanted: Option<Mode>,
    waker: Option<Waker>,
    /// Unlock on release instead of caching.
    is_uncached: bool,
    /// The reference bit of clock eviction.
    was_used: bool,
    is_on_clock: bool,
}

/// Refers to a cache entry in use, with its lock id and fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheSlot {
    pub(super) shard: u32,
    pub(super) id: u64,
    /// The lock's id in the lock manager core.
    pub lock: LockId,
    /// The fencing token of the last grant.
    pub token: u64,
}

#[derive(Default)]
struct Shard {
    entries: Slab<CacheEntry>,
    names: HashTable<u32>,
    clock: VecDeque<u64>,
}

/// An operation that the caller must submit to the lock manager core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoreAction {
    Unlock(LockId),
    /// Convert the lock down to this mode.
    Downconvert(LockId, Mode),
}

/// The sharded cache.
pub struct LockCache {
    shards: [Mutex<Shard>; SHARDS],
    /// Maps lock ids to (shard, entry id). Lock order: a shard first, then this map.
    slots: Mutex<HashMap<LockId, (u32, u64), FixedState>>,
    hasher: FixedState,
}

impl LockCache {
    /// An empty cache. Keep the hash `seed` secret from clients that choose names.
    pub fn new(seed: u64) -> LockCache {
        let shards = std::array::from_fn(|_| Mutex::default());
        LockCache { shards, slots: Mutex::default(), hasher: FixedState::with_seed(seed) }
    }

    fn shard(&self, hash: u64) -> (u32, &Mutex<Shard>) {
        // Pick the shard by the high bits, because the shard's hash table indexes by the low bits.
        let shard = (hash >> 48) as usize % SHARDS;
        (shard as u32, &self.shards[shard])
    }

    /// Takes an idle entry that covers `mode` and marks it as used.
    pub fn take(&self, key: &Key, mode: Mode) -> Option<CacheSlot> {
        let hash = self.hasher.hash_one(key);
        let (number, shard) = self.shard(hash);
        let mut shard = shard.lock();
        let Shard { entries, names, .. } = &mut *shard;
        let fits = |index: &u32| {
            let hold = &entries[*index];
            hold.used_mode.is_none() && hold.mode.covers(mode) && hold.key == *key
        };
        let index = *names.find(hash, fits)?;
        let id = entries.id(index);
        let hold = &mut entries[index];
        hold.used_mode = Some(mode);
        hold.was_used = true;
        Some(CacheSlot { shard: number, id, lock: hold.lock, token: hold.token })
    }

    /// Adds a newly granted lock, in use by the caller. `is_uncached`: do not cache it on release.
    pub fn granted(&self, key: Key, lock: LockId, mode: Mode, token: u64, is_uncached: bool) -> CacheSlot {
        let hash = self.hasher.hash_one(key);
        let (number, shard) = self.shard(hash);
        let mut shard = shard.lock();
        let Shard { entries, names, .. } = &mut *shard;
        let index = entries.insert(CacheEntry {
            key,
            lock,
            mode,
            token,
            used_mode: Some(mode),
            wanted: None,
            waker: None,
            is_uncached,
            was_used: true,
            is_on_clock: false,
        });
        let id = entries.id(index);
        names.insert_unique(hash, index, |index| self.hasher.hash_one(entries[*index].key));
        self.slots.lock().insert(lock, (number, id));
        CacheSlot { shard: number, id, lock, token }
    }

    fn remove(&self, shard: &mut Shard, index: u32) {
        let (hash, lock) = (self.hasher.hash_one(shard.entries[index].key), shard.entries[index].lock);
        if let Ok(entry) = shard.names.find_entry(hash, |other| *other == index) {
            entry.remove();
        }
        shard.entries.remove(index);
        self.slots.lock().remove(&lock);
    }

    /// Releases an entry. It stays cached unless it blocks another request or is marked uncached.
    pub fn put_back(&self, place: CacheSlot) -> Option<CoreAction> {
        let mut shard = self.shards[place.shard as usize].lock();
        let index = shard.entries.find(place.id)?;
        let hold = &mut shard.entries[index];
        hold.used_mode = None;
        hold.waker = None;
        if hold.wanted.is_some() || hold.is_uncached {
            self.remove(&mut shard, index);
            return Some(CoreAction::Unlock(place.lock));
        }
        if !std::mem::replace(&mut hold.is_on_clock, true) {
            shard.clock.push_back(place.id);
        }
        if shard.clock.len() > IDLE_MAX {
            return self.evict(&mut shard);
        }
        None
    }

    /// Evicts one idle entry, chosen by the clock (second-chance) algorithm.
    fn evict(&self, shard: &mut Shard) -> Option<CoreAction> {
        // Two sweeps: the first may only clear reference bits.
        for _ in 0..2 * shard.clock.len() {
            let id = shard.clock.pop_front()?;
            let Some(index) = shard.entries.find(id) else { continue };
            let hold = &mut shard.entries[index];
            if hold.used_mode.is_some() {
                hold.is_on_clock = false;
                continue;
            }
            if std::mem::take(&mut hold.was_used) {
                shard.clock.push_back(id);
                continue;
            }
            let lock = hold.lock;
            self.remove(shard, index);
            return Some(CoreAction::Unlock(lock));
        }
        None
    }

    /// Removes an entry. The caller is then responsible for unlocking in the lock manager core.
    pub fn take_out(&self, place: CacheSlot) {
        let mut shard = self.shards[place.shard as usize].lock();
        if let Some(index) = shard.entries.find(place.id) {
            self.remove(&mut shard, index);
        }
    }

    /// Records a granted conversion.
    pub fn converted(&self, place: CacheSlot, mode: Mode, token: u64) {
        let mut shard = self.shards[place.shard as usize].lock();
        if let Some(index) = shard.entries.find(place.id) {
            let hold = &mut shard.entries[index];
            (hold.mode, hold.used_mode, hold.token, hold.wanted) = (mode, Some(mode), token, None);
        }
    }

    /// Handles a blocking callback for `mode`. Returns the operation for the lock manager core and the task to wake.
    pub fn on_blocking(&self, lock: LockId, mode: Mode) -> (Option<CoreAction>, Option<Waker>) {
        let Some((shard, id)) = self.slots.lock().get(&lock).copied() else { return (None, None) };
        let mut shard = self.shards[shard as usize].lock();
        let Some(index) = shard.entries.find(id) else { return (None, None) };
        let hold = &mut shard.entries[index];
        let Some(user) = hold.used_mode else {
            self.remove(&mut shard, index);
            return (Some(CoreAction::Unlock(lock)), None);
        };
        let lower = (hold.mode != user && hold.mode.covers(user)).then(|| {
            hold.mode = user;
            CoreAction::Downconvert(lock, user)
        });
        if lower.is_some() && user.goes_with(mode) {
            return (lower, None);
        }
        hold.wanted = Some(hold.wanted.map_or(mode, |wanted| wanted.join(mode)));
        (lower, hold.waker.take())
    }

    /// The mode of a blocked request, if any. Otherwise registers `waker` for the next blocking callback.
    pub fn poll_wanted(&self, place: CacheSlot, waker: &Waker) -> Option<Mode> {
        let mut shard = self.shards[place.shard as usize].lock();
        let index = shard.entries.find(place.id)?;
        let hold = &mut shard.entries[index];
        if hold.wanted.is_none() {
            hold.waker = Some(waker.clone());
        }
        hold.wanted
    }

    /// Marks an entry to be unlocked on release instead of cached.
    pub fn set_uncached(&self, place: CacheSlot) {
        let mut shard = self.shards[place.shard as usize].lock();
        if let Some(index) = shard.entries.find(place.id) {
            shard.entries[index].is_uncached = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Lockspace;
    use crate::name::Name;

    fn key(k: u32) -> Key {
        Key::new(Lockspace(1), Name::new(&k.to_le_bytes()).unwrap())
    }

    #[test]
    fn an_idle_hold_has_one_user_at_a_time_and_goes_when_it_is_wanted() {
        let holds = LockCache::new(7);
        let place = holds.granted(key(1), LockId(10), Mode::EX, 5, false);
        assert_eq!(holds.take(&key(1), Mode::EX), None, "it is used");
        assert_eq!(holds.put_back(place), None);
        let again = holds.take(&key(1), Mode::PR).unwrap();
        assert_eq!((again.lock, again.token), (LockId(10), 5));
        assert_eq!(holds.take(&key(1), Mode::PR), None);
        // The EX lock is used in PR: a down-conversion admits readers, but a writer must wait for the release.
        assert_eq!(
            holds.on_blocking(LockId(10), Mode::PR).0,
            Some(CoreAction::Downconvert(LockId(10), Mode::PR))
        );
        assert_eq!(holds.poll_wanted(again, Waker::noop()), None);
        assert_eq!(holds.on_blocking(LockId(10), Mode::EX).0, None);
        assert_eq!(holds.poll_wanted(again, Waker::noop()), Some(Mode::EX));
        assert_eq!(holds.put_back(again), Some(CoreAction::Unlock(LockId(10))));
        assert_eq!(holds.take(&key(1), Mode::PR), None, "it is gone");
    }

    #[test]
    fn idle_holds_are_bounded() {
        let holds = LockCache::new(7);
        let all = (2 * SHARDS * IDLE_MAX) as u32;
        let mut gone = 0;
        for k in 0..all {
            let place = holds.granted(key(k), LockId(u64::from(k)), Mode::EX, 1, false);
            gone += usize::from(holds.put_back(place).is_some());
            // Reuse key 0 in every round, so that one entry is always recently used.
            let again = holds.take(&key(0), Mode::EX);
            gone += usize::from(again.and_then(|place| holds.put_back(place)).is_some());
        }
        let kept: usize = holds.shards.iter().map(|shard| shard.lock().entries.count() as usize).sum();
        assert_eq!(kept + gone, all as usize);
        assert!(kept <= SHARDS * (IDLE_MAX + 1), "{kept}");
    }
}
