//! Tells object servers which copies are current, and changes that.
//!
//! A server uses its copy only while it has the object's placement from here. So a placement changes like a cached record:
//! it is first invalidated on the live servers that may have it, and a dead one has lost its lease.

mod pages;

pub use pages::LockedPlacements;

use super::leader::{Leader, LeaderStore};
use super::overlay::BatchNumber;
use super::stores::Stores;
use crate::host::{FileMutex, now_ns};
use crate::model::{DiskNumber, Error, ObjectHistory, ObjectId, ObjectRef, StoreNumber, record};
use crate::namespace::{Namespace, read_all};
use crate::rpc::{
    ClientId, ObjectCall, ObjectList, Placement, PlacementRequest, RebuildAttempt, WriteOutcome,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

/// The records that tell which snapshots have a file.
const SNAPSHOT_RULES: [&[u8]; 4] = [record::EPOCH, record::SNAPSHOTS, record::QUOTAS, record::FORMER_TREES];

pub struct Placements {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    /// A per-file lock, held from invalidating a placement until it has changed, and while a placement is sent to a server.
    files: FileMutex,
    copies: FileMutex,
    /// The rebuilds that are under way, each with the stores that take part. Any change of an object's placement ends
    /// its rebuild.
    rebuilds: Mutex<HashMap<ObjectId, (RebuildAttempt, Vec<StoreNumber>)>>,
}

impl Placements {
    pub fn new(leader: Arc<Leader>, stores: Arc<Stores>) -> Placements {
        let (files, copies, rebuilds) = Default::default();
        Placements { leader, stores, files, copies, rebuilds }
    }

    /// Held while an object's copies are added, removed or made current. The top bits of an inode number are free for
    /// the stripe.
    pub async fn lock_copies(&self, object: ObjectId) -> OwnedMutexGuard<()> {
        self.copies.lock(object.ino ^ u64::from(object.stripe) << 48).await
    }

    fn rebuild_of(&self, object: ObjectId) -> Option<RebuildAttempt> {
        self.rebuilds.lock().get(&object).map(|(rebuild, _)| *rebuild)
    }

    /// False if the rebuild has been cancelled, so that its target may lack a change.
    pub fn is_running(&self, object: ObjectId, rebuild: RebuildAttempt) -> bool {
        self.rebuild_of(object) == Some(rebuild)
    }

    /// Cancels the rebuilds that a store takes part in, because it may have lost what they have read or written.
    pub fn cancel_rebuilds_on(&self, store: StoreNumber) {
        self.rebuilds.lock().retain(|_, (_, stores)| !stores.contains(&store));
    }

    fn current_stores(&self, object: ObjectId) -> Result<Vec<StoreNumber>, Error> {
        let copies = self.leader.namespace(|namespace| namespace.copies_of(object))?;
        Ok(copies.map(|copies| copies.current).unwrap_or_default())
    }

    /// It depends on the file's records and on the snapshots. Of the stores' records it has only the hint
    /// `is_expected`.
    fn placement(&self, namespace: &Namespace<LeaderStore>, object: ObjectId) -> Result<Placement, Error> {
        namespace.store().depend_on(&SNAPSHOT_RULES);
        let (history, copies) = (namespace.history(object), namespace.copies_of(object)?);
        let (history, snapshot, epoch) =
            (history?, namespace.sharing_snapshot(object)?.0, namespace.index.snapshots.epoch.0);
        let Some(copies) = copies else { return Ok(Placement { snapshot, epoch, ..Placement::default() }) };
        let stale = namespace.marked_stores(object)?.into_iter();
        let has_rival = copies.current.iter().any(|store| history.note(*store).may_be_newer());
        Ok(Placement {
            current: copies.current.iter().map(|store| store.0).collect(),
            rebuild: self.rebuild_of(object),
            assigned: copies.object.assigned,
            version: history.version,
            losses: history.losses,
            stale: stale.map(|store| store.0).collect(),
            is_expected: copies.current.iter().any(|store| self.stores.is_expected_in(namespace, *store)),
            snapshot,
            epoch,
            lives: namespace.keeps_notes().then_some(history.lives),
            primary_wins: Some(history.may_differ && !has_rival),
            notes: history.notes,
        })
    }

    /// The placement as an object server gets it, and the batch that it depends on.
    pub async fn placement_for(
        &self,
        from: ClientId,
        request: PlacementRequest,
    ) -> Result<(Placement, BatchNumber), Error> {
        let object = ObjectId::from(request.object);
        let _file = self.files.lock(object.ino).await;
        let read = || self.leader.read_with_batch(|namespace| self.placement(namespace, object));
        let before = read().await?;
        self.leader.require_alive(from)?;
        if request.is_suspect {
            self.leader.due.suspects.add(object);
        }
        let asker = StoreNumber::of(from.node, DiskNumber::of_field(request.disk));
        if (request.will_change || request.will_sync.is_some()) && before.0.primary() == Some(asker) {
            self.part_rivals_locked(object).await?;
            let note = |history: &mut ObjectHistory| match request.will_sync {
                Some(sequence) => history.note_sync(sequence, true),
                None if request.will_empty && before.0.snapshot == 0 => {
                    history.stores_with(|_| true).iter().for_each(|store| history.settle(*store))
                }
                None => history.note_change(),
            };
            self.leader.namespace(|namespace| namespace.update_history(object, note))?;
            return read().await;
        }
        let failed = self.blamed(from, request, &before.0);
        if failed.is_empty() {
            return Ok(before);
        }
        self.mark_locked(object, &failed, &|_| {}).await?;
        read().await
    }

    /// A change would hide which of two current copies is newer, if one has returned without being compared with the
    /// other. So only those on the primary's side stay current.
    pub async fn part_rivals(&self, object: ObjectId) -> Result<(), Error> {
        let _file = self.files.lock(object.ino).await;
        self.part_rivals_locked(object).await
    }

    async fn part_rivals_locked(&self, object: ObjectId) -> Result<(), Error> {
        let (current, history) = (self.current_stores(object)?, self.leader.history(object)?);
        let is_unseen = |store: &StoreNumber| history.note(*store).fork.is_some();
        let (staying, others): (Vec<_>, Vec<_>) =
            current.iter().partition(|store| is_unseen(store) == is_unseen(&current[0]));
        // A primary that serves without having registered since has lost nothing, so it is the newer one.
        let clear = |history: &mut ObjectHistory| {
            staying.iter().for_each(|store| history.edit(*store, |note| note.fork = None));
            history.distrust(&Vec::from_iter(others.iter().copied().filter(|store| !is_unseen(store))));
        };
        if !others.is_empty() && self.mark_locked(object, &others, &clear).await? {
            return Ok(());
        }
        self.leader.namespace(|namespace| namespace.update_history(object, clear))
    }

    /// It leaves out the files whose placements may have been invalidated already for a change that is still to come.
    pub async fn placements_for(
        &self,
        from: ClientId,
        list: &ObjectList,
    ) -> Result<(Vec<Placement>, BatchNumber), Error> {
        let placements = self.leader.read_with_batch(|namespace| {
            self.leader.require_alive(from)?;
            read_all(list.objects.iter().map(|object| match self.files.is_locked(object.ino) {
                true => Ok(Placement::default()),
                false => self.placement(namespace, (*object).into()),
            }))
        });
        placements.await
    }

    /// A restart of a store counts as a loss only for files that are unsynced. So for any other file, the count is final
    /// for all writes so far.
    pub async fn write_outcomes(&self, list: &ObjectList) -> Result<Vec<WriteOutcome>, Error> {
        let outcomes = self.leader.read(|namespace| {
            let outcome = |object: &ObjectRef| {
                let Some(inode) = namespace.inode(object.ino)? else {
                    return Ok(WriteOutcome { losses: None, is_removed: true });
                };
                let is_durable = !namespace.index.unsynced.contains(object.ino)
                    && inode.placed_object(object.stripe).is_some();
                let history = is_durable.then(|| namespace.history((*object).into())).transpose()?;
                Ok(WriteOutcome { losses: history.map(|history| history.losses), is_removed: false })
            };
            read_all(list.objects.iter().map(outcome))
        });
        outcomes.await
    }

    /// The copies that a request wants to have marked stale.
    fn blamed(&self, from: ClientId, request: PlacementRequest, placement: &Placement) -> Vec<StoreNumber> {
        let asker = StoreNumber::of(from.node, DiskNumber::of_field(request.disk));
        let mut failed: Vec<StoreNumber> = request.failed.into_iter().map(StoreNumber).collect();
        if request.takes_over {
            let before: Vec<StoreNumber> = placement.stores().take_while(|store| *store != asker).collect();
            if before.iter().all(|store| !self.stores.is_up(*store)) {
                failed.extend(before);
            }
        }
        if failed.is_empty() || !placement.has(asker) {
            return Vec::new();
        }
        // If a store that is out of service blames a copy on one in service, the accuser's copy is marked stale instead.
        let is_up = |store: &StoreNumber| self.stores.is_up(*store);
        if !is_up(&asker) && failed.iter().any(|store| placement.has(*store) && is_up(store)) {
            failed = vec![asker];
        }
        failed
    }

    /// Marks the copies on `stores` stale. False if that would leave no current copy.
    pub async fn mark_stale(&self, object: ObjectId, stores: &[StoreNumber]) -> Result<bool, Error> {
        self.mark_stale_distrusting(object, stores, &[]).await
    }

    /// Like [`Placements::mark_stale`], and the copies that are `behind` by a synced change will not serve again.
    pub async fn mark_stale_distrusting(
        &self,
        object: ObjectId,
        stores: &[StoreNumber],
        behind: &[StoreNumber],
    ) -> Result<bool, Error> {
        let _file = self.files.lock(object.ino).await;
        self.mark_locked(object, stores, &|history| history.distrust(behind)).await
    }

    async fn mark_locked(
        &self,
        object: ObjectId,
        stores: &[StoreNumber],
        note: &(dyn Fn(&mut ObjectHistory) + Sync),
    ) -> Result<bool, Error> {
        self.invalidate(object).await?;
        self.rebuilds.lock().remove(&object);
        if stores.iter().any(|store| self.leader.peers.is_alive(store.node())) {
            self.leader.due.repairs.add(object.ino);
        }
        self.leader.namespace(|namespace| namespace.mark_stale_noting(object, stores, note))
    }

    /// Invalidates the object's placement, and gives out no new one until the guard is dropped.
    pub async fn lock_placement(&self, object: ObjectId) -> Result<OwnedMutexGuard<()>, Error> {
        let file = self.files.lock(object.ino).await;
        self.invalidate(object).await.map(|()| file)
    }

    async fn invalidate(&self, object: ObjectId) -> Result<(), Error> {
        let call = || ObjectCall::Invalidate(ObjectList::of([object.into()]));
        let mut stores = self.current_stores(object)?;
        stores.extend(self.rebuild_of(object).map(|rebuild| StoreNumber(rebuild.target)));
        let results = join_all(stores.into_iter().map(|store| self.leader.peers.store(store, call()))).await;
        let mut errors = results.into_iter().filter_map(Result::err);
        errors.find(|error| !matches!(error, Error::Down { .. })).map_or(Ok(()), Err)
    }

    /// From now on the primary, which is returned, sends all changes to the stale copy on `target` too.
    pub async fn begin_rebuild(
        &self,
        object: ObjectId,
        target: StoreNumber,
    ) -> Result<(Option<StoreNumber>, RebuildAttempt), Error> {
        let _file = self.lock_placement(object).await?;
        self.leader.namespace(|namespace| namespace.begin_life(object, target))?;
        let rebuild = RebuildAttempt { target: target.0, started: now_ns() };
        let current = self.current_stores(object)?;
        self.rebuilds.lock().insert(object, (rebuild, [&current[..], &[target]].concat()));
        Ok((current.first().copied(), rebuild))
    }

    /// Makes the rebuilt copy current if it `is_complete` and the placement has not changed meanwhile.
    pub async fn end_rebuild(
        &self,
        object: ObjectId,
        rebuild: RebuildAttempt,
        is_complete: bool,
    ) -> Result<(), Error> {
        let target = StoreNumber(rebuild.target);
        let stands = || self.is_running(object, rebuild);
        loop {
            // Unless the rebuild was cancelled, its target has every acknowledged change, and so can be given the object's version.
            let ObjectHistory { version: new_version, lives, .. } = self.leader.history(object)?;
            let mut is_stamped = is_complete && stands();
            if is_stamped && new_version != 0 {
                let run = self.leader.store_record(target)?.run;
                let list = ObjectList { run, new_version, objects: vec![object.into()], lives: vec![lives] };
                let stamped =
                    self.leader.peers.store(target, ObjectCall::SyncAndStat(list)).await.unwrap_or_default();
                is_stamped = stamped.stamps.iter().any(|stamp| stamp.version >= new_version);
                self.stores.note_generation(target, run, stamped.generation)?;
            }
            let _file = self.files.lock(object.ino).await;
            let invalidated = self.invalidate(object).await;
            // One hold of the lock, or the other copies could get a new version between the check and the change.
            let has_ended = self.leader.namespace(|namespace| {
                let is_done = is_stamped && invalidated.is_ok() && stands();
                if is_done && namespace.history(object)?.version != new_version {
                    return Ok(false);
                }
                let was_running = self.rebuilds.lock().remove(&object).is_some();
                (is_done && was_running).then_some(()).ok_or(Errno::AGAIN)?;
                namespace.update_history(object, |history| history.is_contested = false)?;
                namespace.unmark(object, target).map(|()| true)
            });
            if has_ended? {
                return Ok(());
            }
        }
    }
}
