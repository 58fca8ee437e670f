//! What this server knows of its objects' placements, and the range locks by which a primary orders changes.
//!
//! A placement is valid until the metadata server invalidates it.

use super::ObjectError;
use crate::host::now_ns;
use crate::model::ObjectId;
use crate::peers::Peers;
use crate::rpc::{MISDIRECTED, MetadataCall, ObjectList, Placement, PlacementRequest};
use futures_util::FutureExt;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Notify;

const ENTRIES_MAX: usize = 1 << 16;

/// The metadata server sends invalidations only to the stores with a copy or a rebuild.
fn is_told(peers: &Peers, placement: &Placement) -> bool {
    placement.has(peers.local_store()) || placement.target() == Some(peers.local_store())
}

#[derive(Default)]
pub struct PlacementCache(Mutex<HashMap<ObjectId, Arc<PlacementEntry>>>);

impl PlacementCache {
    pub fn entry(&self, object: ObjectId) -> Arc<PlacementEntry> {
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX {
            entries.retain(|_, entry| Arc::strong_count(entry) > 1);
        }
        entries.entry(object).or_default().clone()
    }

    pub fn invalidate(&self, object: ObjectId) {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.remove(&object).filter(|entry| Arc::strong_count(entry) > 1) {
            let mut state = entry.state.lock();
            (state.placement, state.invalidations) = (None, state.invalidations + 1);
            drop(state);
            entry.unlocked.notify_waiters();
            entries.insert(object, entry);
        }
    }

    /// Has the next request fetch the placement again, unless one is under way.
    pub fn forget_if_idle(&self, object: ObjectId) {
        let mut entries = self.0.lock();
        if entries.get(&object).is_some_and(|entry| Arc::strong_count(entry) == 1) {
            entries.remove(&object);
        }
    }

    /// Fetches these placements with one request.
    pub async fn fetch_all(&self, peers: &Peers, list: &ObjectList) -> Result<(), ObjectError> {
        let entries = Vec::from_iter(list.objects.iter().map(|object| self.entry((*object).into())));
        let before = Vec::from_iter(entries.iter().map(|entry| entry.state.lock().invalidations));
        let placements = Box::pin(peers.metadata(MetadataCall::Placements(list.clone()))).await?.placements;
        for ((entry, before), placement) in entries.iter().zip(before).zip(placements) {
            let mut state = entry.state.lock();
            if state.invalidations == before && is_told(peers, &placement) {
                state.placement.get_or_insert(Arc::new(placement));
            }
        }
        Ok(())
    }

    pub fn invalidate_all(&self) {
        let objects: Vec<ObjectId> = self.0.lock().keys().copied().collect();
        objects.into_iter().for_each(|object| self.invalidate(object));
    }
}

#[derive(Default)]
pub struct PlacementEntry {
    state: Mutex<PlacementEntryState>,
    loading: tokio::sync::Mutex<()>,
    unlocked: Notify,
}

#[derive(Default)]
struct PlacementEntryState {
    placement: Option<Arc<Placement>>,
    invalidations: u64,
    /// The range locks, granted or waiting, in the order of arrival.
    locks: Vec<(u64, Range<u64>)>,
    last_lock: u64,
    last_time: i64,
    last_sequence: u64,
}

/// A placement, and how often the entry had been invalidated before it.
pub struct CachedPlacement {
    pub placement: Arc<Placement>,
    invalidations: u64,
}

impl PlacementEntry {
    /// The placement, from the metadata server unless a cached one `will_do`.
    pub async fn placement(
        &self,
        peers: &Peers,
        request: PlacementRequest,
        will_do: impl Fn(&Placement) -> bool,
    ) -> Result<CachedPlacement, ObjectError> {
        let cached = || {
            let state = self.state.lock();
            let placement = state
                .placement
                .clone()
                .filter(|known| known.assigned >= request.object.assigned && will_do(known));
            placement
                .map(|placement| CachedPlacement { placement, invalidations: state.invalidations })
                .ok_or(state.invalidations)
        };
        if let Ok(known) = cached() {
            return Ok(known);
        }
        let _alone = self.loading.lock().await;
        loop {
            let invalidations = match cached() {
                Ok(known) => return Ok(known),
                Err(invalidations) => invalidations,
            };
            let placement = Arc::new(peers.placement(request.clone()).await?);
            let mut state = self.state.lock();
            if state.invalidations == invalidations {
                state.placement = is_told(peers, &placement).then(|| placement.clone());
                return Ok(CachedPlacement { placement, invalidations });
            }
        }
    }

    pub fn invalidations(&self) -> u64 {
        self.state.lock().invalidations
    }

    pub fn is_valid(&self, known: &CachedPlacement) -> bool {
        self.state.lock().invalidations == known.invalidations
    }

    /// The time of a change, for all copies. `wanted` is that of a buffered write, or 0.
    pub fn next_time(&self, wanted: i64) -> i64 {
        let mut state = self.state.lock();
        state.last_time = match wanted {
            0 => now_ns().max(state.last_time.saturating_add(1)),
            _ => wanted.max(state.last_time),
        };
        state.last_time
    }

    /// The next change's sequence number, greater than this copy's `own`. It is based on the clock, so a number lost in a crash is not reused.
    pub fn next_sequence(&self, own: u64) -> u64 {
        let mut state = self.state.lock();
        state.last_sequence = (state.last_sequence.max(own) + 1).max(now_ns().unsigned_abs());
        state.last_sequence
    }

    /// Waits for the earlier locks that overlap `range`.
    pub async fn lock(&self, range: Range<u64>) -> RangeLock<'_> {
        self.lock_unless(range, || false).await
    }

    pub fn try_lock(&self, range: Range<u64>) -> Option<RangeLock<'_>> {
        self.lock(range).now_or_never()
    }

    /// Like `lock`, for a change from the primary of a `known` placement. It gives up when that is invalidated: this server
    /// may be the primary by then, and hold the lock while it waits for the sender's.
    pub async fn lock_under(
        &self,
        known: &CachedPlacement,
        range: Range<u64>,
    ) -> Result<RangeLock<'_>, Errno> {
        let lock = self.lock_unless(range, || !self.is_valid(known)).await;
        if self.is_valid(known) { Ok(lock) } else { Err(MISDIRECTED) }
    }

    async fn lock_unless(&self, range: Range<u64>, gives_up: impl Fn() -> bool) -> RangeLock<'_> {
        let lock = {
            let state = &mut *self.state.lock();
            state.last_lock += 1;
            state.locks.push((state.last_lock, range.clone()));
            RangeLock { entry: self, number: state.last_lock }
        };
        let blocks = |(number, other): &(u64, Range<u64>)| {
            *number < lock.number && other.start.max(range.start) < other.end.min(range.end)
        };
        loop {
            let unlocked = self.unlocked.notified();
            if !self.state.lock().locks.iter().any(blocks) || gives_up() {
                return lock;
            }
            unlocked.await;
        }
    }
}

pub struct RangeLock<'a> {
    entry: &'a PlacementEntry,
    number: u64,
}

impl Drop for RangeLock<'_> {
    fn drop(&mut self) {
        self.entry.state.lock().locks.retain(|(number, _)| *number != self.number);
        self.entry.unlocked.notify_waiters();
    }
}
