//! Brings every object to its number of copies, in the background and on all stores at once: after a failure, for a
//! drain, and when the number has changed. Files stay in use meanwhile.

mod balance;
mod garbage;
mod gathering;
mod moves;
mod pages;
mod progress;
mod schedule;

pub use schedule::run;

use super::leader::{InodeSet, Leader};
use super::placements::Placements;
use super::recovery::{AbsentCopy, Recovery};
use super::removals::Removals;
use super::scrubber::Scrubber;
use super::stores::{RebuildAction, StoreStates, Stores};
use crate::host::FileMutex;
use crate::model::retention::Comparison;
use crate::model::{CopyNote, Error, ObjectId, StoreNumber};
use crate::namespace::ObjectCopies;
use crate::namespace::file_groups::{FileCounters, FileGroup};
use crate::rpc::{ObjectCall, ObjectList, RebuildStep};
use gathering::PageQueue;
use parking_lot::Mutex;
use progress::RepairProgress;
use rustix::io::Errno;
use schedule::{Delivery, Job};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};

/// Failures of one object before it waits for the next retry.
const FAILURES_MAX: usize = 2;
/// A write that the target refuses cancels the rebuild, and is sent again. It has this long to succeed before the next attempt.
const CANCELLED_PAUSE: Duration = Duration::from_secs(1);

pub struct Rebuilder {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    placements: Arc<Placements>,
    scrubber: Arc<Scrubber>,
    recovery: Arc<Recovery>,
    removals: Arc<Removals>,
    /// The files that wait for the next retry.
    failed: Mutex<InodeSet>,
    /// The objects that are under way, each with its next job if it has become due again.
    running: Mutex<BTreeMap<ObjectId, Option<Job>>>,
    /// Changes when the lists are about to be walked for other states of the stores.
    plan: watch::Sender<()>,
    progress: RepairProgress,
    /// Held while a file is moved off full stores. Half of a move would look as if no other store were left.
    making_room: FileMutex,
    small_copies: PageQueue<pages::PagedCopy>,
    garbage: PageQueue<garbage::GarbageCopy>,
}

/// A copy's place among those that its stores have under way.
struct Admission {
    stores: BTreeSet<StoreNumber>,
    _permits: Vec<OwnedSemaphorePermit>,
}

impl Rebuilder {
    pub fn new(
        leader: Arc<Leader>,
        stores: Arc<Stores>,
        placements: Arc<Placements>,
        scrubber: Arc<Scrubber>,
        recovery: Arc<Recovery>,
        removals: Arc<Removals>,
    ) -> Rebuilder {
        let (failed, running, plan, progress, making_room, small_copies, garbage) = Default::default();
        Rebuilder {
            leader,
            stores,
            placements,
            scrubber,
            recovery,
            removals,
            failed,
            running,
            plan,
            progress,
            making_room,
            small_copies,
            garbage,
        }
    }

    /// The bytes that are left to copy, and those that are copied in a second.
    pub fn progress(&self, groups: &BTreeMap<FileGroup, FileCounters>, stores: &StoreStates) -> (u64, u64) {
        (self.progress.bytes_left(groups, stores), self.progress.bytes_per_second())
    }

    /// Does all that can be done for one object. False if something has failed, and should be tried again.
    async fn repair(&self, job: Job) -> Result<bool, Error> {
        let Job { object, delivery, .. } = job;
        let (_turn, mut comparison) = (self.placements.lock_copies(object).await, None);
        let is_recovered = match Box::pin(self.recovery.recover(object, AbsentCopy::Await)).await {
            Err(Error::Stopped) => return Err(Error::Stopped),
            Err(error) => {
                tracing::warn!(object.ino, object.stripe, %error, "cannot examine a stale copy yet");
                false
            }
            Ok(_) => true,
        };
        let is_rebuilt = self.rebuild(job, &mut comparison).await?;
        Ok(self.remove_garbage(delivery, object, &mut comparison).await? && is_recovered && is_rebuilt)
    }

    async fn rebuild(&self, job: Job, comparison: &mut Option<Comparison>) -> Result<bool, Error> {
        let Job { object, mut delivery, bytes, mut plan } = job;
        let (mut failed, mut has_begun) = (Vec::new(), false);
        let mut too_small = Vec::new();
        while failed.len() < FAILURES_MAX {
            let read = self.leader.read(|namespace| {
                let (history, found) = (namespace.history(object), namespace.copies_and_wanted(object)?);
                Ok((found, history?.stores_with(CopyNote::may_be_newer)))
            });
            let (Some((copies, wanted)), rivals) = read.await? else { break };
            let excluded = [&failed[..], &too_small, &rivals].concat();
            let (store, result) = match self.stores.latest().next_step(&copies, wanted, &excluded) {
                None => break,
                Some(RebuildAction::CopyTo(store)) => {
                    *comparison = None;
                    let admission = tokio::select! {
                        biased;
                        // The object is still in its lists, so the new walk finds it if it is still due.
                        _ = plan.changed(), if !has_begun => break,
                        admission = self.admit(delivery, &copies, store, bytes) => admission?,
                    };
                    let stores = self.stores.latest();
                    let is_move = stores.serving(&copies) >= stores.possible(wanted);
                    let copied = match delivery {
                        Delivery::AtOnce => {
                            Box::pin(self.copy(object, store, Some(admission), is_move)).await
                        }
                        Delivery::InPage if self.copy_in_page(copies, store).await? => {
                            Ok(Comparison { whole: vec![store], runs: stores.runs.clone() })
                        }
                        Delivery::InPage => {
                            delivery = Delivery::AtOnce;
                            continue;
                        }
                    };
                    (store, copied.map(|compared| *comparison = Some(compared)))
                }
                Some(RebuildAction::Remove(store)) => {
                    (store, Box::pin(self.unlist(object, store, comparison)).await)
                }
            };
            has_begun = true;
            match result {
                Ok(()) | Err(Error::Errno(Errno::NOENT)) => {}
                Err(Error::Errno(Errno::UCLEAN)) => break,
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(error) => {
                    tracing::warn!(object.ino, object.stripe, %store, %error, "cannot rebuild a copy; it is tried again later");
                    failed.push(store);
                    if matches!(error, Error::Errno(Errno::NOSPC)) {
                        too_small = Box::pin(self.stores_without_room(object)).await?;
                    }
                    if matches!(error, Error::Errno(crate::rpc::MISDIRECTED)) {
                        tokio::time::sleep(CANCELLED_PAUSE).await;
                    }
                }
            }
        }
        Ok(failed.is_empty())
    }

    async fn stores_without_room(&self, object: ObjectId) -> Result<Vec<StoreNumber>, Error> {
        let bytes = self.allocated_bytes(object).await?;
        let rooms = self.spaces().await?.rooms.into_iter();
        Ok(rooms.filter(|(_, room)| room.available < bytes).map(|(store, _)| store).collect())
    }

    /// The space that a copy takes, as last recorded.
    async fn allocated_bytes(&self, object: ObjectId) -> Result<u64, Error> {
        let inode = self.leader.read(|namespace| namespace.inode(object.ino)).await?;
        let map = inode.and_then(|inode| inode.objects).unwrap_or_default();
        Ok(map.get(object.stripe).map_or(0, |object| object.stat.blocks * 512))
    }

    /// Waits until an object of this size may be copied to `target`. It changes no record, so it can be given up.
    async fn admit(
        &self,
        delivery: Delivery,
        copies: &ObjectCopies,
        target: StoreNumber,
        bytes: u64,
    ) -> Result<Admission, Error> {
        let states = self.stores.latest();
        let stores =
            copies.current.iter().copied().filter(|store| states.serves(*store)).chain([target]).collect();
        let _permits = self.stores.admit(delivery.weight(bytes), &stores).await;
        if delivery == Delivery::InPage {
            // So many are under way that paying afterwards would allow a long burst.
            self.stores.pay_for(&stores, bytes).await?;
        }
        Ok(Admission { stores, _permits })
    }

    /// Makes the first copy that can be read the primary, in place of one that is out of service.
    async fn replace_primary(&self, copies: &ObjectCopies, stores: &StoreStates) -> Result<(), Error> {
        let (object, current) = (ObjectId::from(copies.object), &copies.current);
        let serving = current.iter().copied().filter(|store| stores.serves(*store));
        let answers = self.stores.stat(serving.map(|store| (store, copies.object)).collect()).await?;
        // A store that has not answered may have a good copy.
        let is_useless = |store: StoreNumber| {
            !stores.serves(store) || (answers.get(object, store).is_some() && !answers.has(object, store))
        };
        let first = current.iter().position(|store| !is_useless(*store));
        if let Some(first) = first.filter(|first| answers.has(object, current[*first])) {
            let is_primary = self.placements.mark_stale(object, &current[..first]).await?;
            return Ok(is_primary.then_some(()).ok_or(Errno::AGAIN)?);
        }
        self.leader.due.suspects.add(object);
        Err(Errno::AGAIN.into())
    }

    /// Records how new the source is, unless the object's version tells that. If the source is then rolled back, the
    /// half-built copy may be the last with a synced change.
    async fn note_source(
        &self,
        object: ObjectId,
        source: StoreNumber,
        target: StoreNumber,
    ) -> Result<(), Error> {
        if !self.leader.namespace(|namespace| {
            Ok(namespace.keeps_notes() && namespace.index.unsynced.contains(object.ino))
        })? {
            return Ok(());
        }
        let stat = ObjectCall::Stat(ObjectList::of([object.into()]));
        let stamp = self.leader.peers.store(source, stat).await?.stamps.pop().unwrap_or_default();
        self.leader.namespace(|namespace| match namespace.marked_stores(object)?.contains(&target) {
            true => namespace.update_history(object, |history| history.note_source(target, stamp)),
            false => Err(Errno::NOENT.into()),
        })?;
        self.leader.sync().await
    }

    /// Copies an object to `target`, at any rate if it has no `admission`.
    async fn copy(
        &self,
        object: ObjectId,
        target: StoreNumber,
        admission: Option<Admission>,
        requires_space: bool,
    ) -> Result<Comparison, Error> {
        let bytes = self.allocated_bytes(object).await?;
        // The wait may have been long.
        let now = self.leader.load_copies(object).await?.ok_or(Errno::NOENT)?;
        let (copies, stores) = (&now, self.stores.latest());
        if copies.current.first().is_some_and(|primary| !stores.serves(*primary)) {
            self.replace_primary(copies, &stores).await?;
        }
        self.leader.run(|change| change.add_stale_copy(object, target)).await?;
        self.leader.revoke_vouchers(object.ino).await?;
        let (source, rebuild) = self.placements.begin_rebuild(object, target).await?;
        let running = self.progress.begin(copies, target, bytes);
        let (mut step, mut whole) = (RebuildStep { rebuild, offset: None, requires_space }, vec![target]);
        let copied = async {
            let source = source.ok_or(Errno::NOENT)?;
            Box::pin(self.note_source(object, source, target)).await?;
            loop {
                let response =
                    self.leader.peers.copy(source, copies.object, ObjectCall::Rebuild(step)).await?;
                self.scrubber.note_damage(object, step.offset.unwrap_or(0), &response)?;
                if response.damage.iter().any(|damage| damage.is_conflict) {
                    self.leader.due.suspects.add(object);
                }
                whole.retain(|_| response.damage.iter().all(|damage| damage.repaired));
                if let Some(admission) = &admission {
                    self.stores.pay_for(&admission.stores, response.length).await?;
                }
                running.advance(response.length);
                step.offset = response.offset;
                if step.offset.is_none() {
                    return Ok::<(), Error>(());
                }
            }
        };
        let copied = copied.await;
        let ended = self.placements.end_rebuild(object, rebuild, copied.is_ok()).await;
        // The source copy may be the one at fault.
        if let Err(Error::Directory { .. }) = copied {
            self.leader.due.suspects.add(object);
        }
        copied.and(ended).map(|()| Comparison { whole, runs: stores.runs.clone() })
    }
}
