//! Locks the placements of a page of objects, with one invalidation for each store.

use super::Placements;
use crate::mds::leader::is_answered;
use crate::mds::stores::{PAGE_PATIENCE, by_store};
use crate::model::{ObjectId, StoreNumber};
use crate::rpc::{ObjectCall, ObjectList, RebuildAttempt};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// Placements that are not given out until this is dropped.
pub struct LockedPlacements<'a> {
    placements: &'a Placements,
    files: BTreeMap<u64, OwnedMutexGuard<()>>,
    unanswered: HashSet<ObjectId>,
}

impl Placements {
    /// As [`Placements::lock_placement`], on the given `holders`. The caller checks afterwards that these are all.
    ///
    /// Programs may be waiting for the other placements, so it leaves out an object whose lock or store takes long.
    pub async fn lock_page(&self, holders: Vec<(StoreNumber, ObjectId)>) -> LockedPlacements<'_> {
        let (mut files, deadline) = (BTreeMap::new(), Instant::now() + PAGE_PATIENCE);
        for ino in BTreeSet::from_iter(holders.iter().map(|(_, object)| object.ino)) {
            files.extend(timeout_at(deadline, self.files.lock(ino)).await.map(|file| (ino, file)));
        }
        let invalidate = async |(store, objects): (StoreNumber, Vec<ObjectId>)| {
            let call = ObjectCall::Invalidate(ObjectList::of(objects.iter().copied().map(Into::into)));
            let is_invalid = is_answered(PAGE_PATIENCE, self.leader.peers.store(store, call)).await;
            if is_invalid { Vec::new() } else { objects }
        };
        let unanswered = join_all(by_store(holders).into_iter().map(invalidate)).await;
        LockedPlacements { placements: self, files, unanswered: unanswered.into_iter().flatten().collect() }
    }

    /// Ends the rebuild of an object that has left its page, if that had begun.
    pub async fn cancel_rebuild(&self, object: ObjectId) {
        let _file = self.lock_placement(object).await;
        self.rebuilds.lock().remove(&object);
    }
}

impl LockedPlacements<'_> {
    /// Whether the object's placement may be changed.
    pub fn covers(&self, object: ObjectId) -> bool {
        self.files.contains_key(&object.ino) && !self.unanswered.contains(&object)
    }

    /// As [`Placements::begin_rebuild`], with the `stores` that take part.
    pub fn begin_rebuild(&self, object: ObjectId, rebuild: RebuildAttempt, stores: Vec<StoreNumber>) {
        self.placements.rebuilds.lock().insert(object, (rebuild, stores));
    }

    pub fn end_rebuild(&self, object: ObjectId) {
        self.placements.rebuilds.lock().remove(&object);
    }
}
