//! Decides which copy serves when the current ones cannot, or when a stale one turns out to be newer.
//!
//! A copy that is known to have missed nothing serves again by itself. If that cannot be known, all copies are kept,
//! and the operator chooses.

mod choice;

use super::leader::Leader;
use super::placements::Placements;
use super::stores::{CopyObservation, Stores};
use crate::host::now_ns;
use crate::model::{
    Error, Fork, Lack, ObjectHistory, ObjectId, ObjectRef, ObjectState, StorageSettings, StoreNumber, record,
};
use crate::namespace::{Namespace, ObjectCopies, Store};
use crate::rpc::{ObjectCall, ObjectList};
use futures_util::future::join_all;
use rustix::io::Errno;
use std::sync::Arc;

pub struct Recovery {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    placements: Arc<Placements>,
}

/// The records on which a decision rests. It is dropped if they change.
struct Records {
    copies: ObjectCopies,
    /// The stale copies, listed or not.
    marked: Vec<StoreNumber>,
    history: ObjectHistory,
    is_unsynced: bool,
}

/// A copy that a store has, whatever its version.
#[derive(Clone, Copy)]
struct FoundCopy {
    store: StoreNumber,
    run: u64,
    seen: CopyObservation,
}

/// Why a copy becomes the only current one.
#[derive(Clone, Copy, Debug)]
enum Reason<'a> {
    LastCopy(Lack),
    Newer,
    /// The operator prefers it to the copies on these stores.
    Chosen(&'a [StoreNumber]),
}

/// Whether to wait for a current copy that is expected back, when the stale one may lack unsynced writes.
#[derive(Clone, Copy, PartialEq)]
pub enum AbsentCopy {
    Await,
    Skip,
}

impl Records {
    fn of(namespace: &Namespace<impl Store>, object: ObjectId) -> Result<Option<Records>, Error> {
        let (history, copies) = (namespace.history(object), namespace.copies_of(object)?);
        let (history, marked) = (history?, namespace.marked_stores(object)?);
        let is_unsynced = namespace.index.unsynced.contains(object.ino);
        Ok(copies.map(|copies| Records { copies, marked, history, is_unsynced }))
    }

    fn object(&self) -> ObjectId {
        self.copies.object.into()
    }

    fn serves(&self, copy: &FoundCopy) -> bool {
        self.copies.current.contains(&copy.store) && copy.seen.stamp.version >= self.history.version
    }

    /// `None` unless this stale copy is known to have all that was synced.
    fn lack(&self, copy: &FoundCopy, rollbacks: u64) -> Option<Lack> {
        let (history, stamp) = (&self.history, copy.seen.stamp);
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::ReinstatesChanged) {
            return Some(Lack::Nothing);
        }
        let is_unchanged = history.unchanged_on == Some(copy.store.0)
            && !self.is_unsynced
            && (1..=stamp.version).contains(&history.version);
        is_unchanged
            .then_some(Lack::Nothing)
            .or_else(|| history.note(copy.store).intact?.lack(stamp, rollbacks))
    }
}

impl Recovery {
    pub fn new(leader: Arc<Leader>, stores: Arc<Stores>, placements: Arc<Placements>) -> Recovery {
        Recovery { leader, stores, placements }
    }

    async fn records(&self, object: ObjectId) -> Result<Option<Records>, Error> {
        self.leader.read(|namespace| Records::of(namespace, object)).await
    }

    /// Does all that needs no operator. True if another copy serves now. The caller holds the lock of the copies.
    pub async fn recover(&self, object: ObjectId, absent: AbsentCopy) -> Result<bool, Error> {
        let mut has_switched = false;
        loop {
            let read = self.leader.read(|namespace| {
                let is_plain = namespace.marks_of(object.ino)?.is_empty();
                Ok((
                    if is_plain { None } else { Records::of(namespace, object)? },
                    namespace.has_damage(object),
                ))
            });
            let (Some(records), has_damage) = read.await? else { return Ok(has_switched) };
            let states = self.stores.latest();
            let is_due =
                |store: &&StoreNumber| records.history.note(**store).fork.is_some() && states.serves(**store);
            if let Some(store) = records.marked.iter().find(is_due) {
                has_switched |= self.examine_fork(&records, *store).await?;
                continue;
            }
            let may_be_lost = has_damage || states.serving(&records.copies) == 0;
            return Ok((may_be_lost && self.reinstate(&records, absent).await?) || has_switched);
        }
    }

    /// `None` if the store has no copy.
    async fn look(&self, object: ObjectRef, store: StoreNumber) -> Result<Option<FoundCopy>, Error> {
        let run = self.leader.store_record(store)?.run;
        let list = ObjectList { run, ..ObjectList::of([object]) };
        let mut response = self.leader.peers.store(store, ObjectCall::Stat(list)).await?;
        let (stat, stamp) = (response.stats.pop(), response.stamps.pop().unwrap_or_default());
        let stat = stat.filter(|stat| stat.state() == ObjectState::Present || stamp.is_unreadable);
        Ok(stat.map(|stat| FoundCopy { store, run, seen: CopyObservation { stat, stamp } }))
    }

    /// The copies that open, on those of the stores that are in service and answer.
    async fn look_at_all(&self, object: ObjectId, mut stores: Vec<StoreNumber>) -> Vec<FoundCopy> {
        stores.retain(|store| self.stores.is_up(*store));
        let object = ObjectRef { must_exist: true, ..object.into() };
        let found = join_all(stores.into_iter().map(|store| self.look(object, store))).await;
        found
            .into_iter()
            .flatten()
            .flatten()
            .filter(|copy| copy.seen.stat.state() == ObjectState::Present)
            .collect()
    }

    /// Looks at a stale copy that the current ones have never been compared with.
    async fn examine_fork(&self, records: &Records, store: StoreNumber) -> Result<bool, Error> {
        let (object, note) = (records.object(), records.history.note(store));
        let had_version = note.fork.is_some_and(|fork| fork.had_version);
        // Unless both of its files must exist, a copy opens without its checksums, and has no stamp then.
        let mut found = self.look(ObjectRef { must_exist: !had_version, ..object.into() }, store).await?;
        if let Some(FoundCopy { seen, .. }) = &mut found {
            seen.stamp.is_unreadable |=
                had_version && seen.stat.length > 0 && (seen.stamp.version, seen.stamp.sequence) == (0, 0);
        }
        let newer = found.filter(|copy| note.fork.is_some_and(|fork| fork.is_behind(copy.seen.stamp)));
        if let (Some(copy), Some(intact), Some(fork)) = (newer, note.intact, note.fork)
            && copy.seen.stamp.version >= intact.version
            && !copy.seen.stamp.is_unreadable
            && !self.leader.read(|namespace| has_gone_on(namespace, object, fork)).await?
        {
            return self.switch(records, copy, Reason::Newer).await.map(|()| true);
        }
        let newer = newer
            .or(found.filter(|copy| copy.seen.stat.blocks > 0 && note.has_newer_source(copy.seen.stamp)));
        self.leader.namespace(|namespace| {
            (namespace.history(object)?.note(store).fork == note.fork).then_some(()).ok_or(Errno::AGAIN)?;
            if newer.is_some() {
                let what = choice::describe_conflict(store, records.copies.current[0]);
                tracing::error!(object.ino, object.stripe, "{what}");
                namespace.set_damage(object, 0..0, &what)?;
            }
            namespace.update_history(object, |history| {
                history.edit(store, |note| {
                    note.fork = None;
                    note.is_conflicting |= newer.is_some();
                })
            })
        })?;
        Ok(false)
    }

    async fn reinstate(&self, records: &Records, absent: AbsentCopy) -> Result<bool, Error> {
        let current = &records.copies.current;
        let found = self.look_at_all(records.object(), [&current[..], &records.marked].concat()).await;
        if found.iter().any(|copy| records.serves(copy)) {
            return Ok(false);
        }
        let away = Vec::from_iter(current.iter().copied().filter(|store| !self.stores.is_up(*store)));
        let best = self.leader.namespace(|namespace| {
            let is_expected = away.iter().any(|store| self.stores.is_expected_in(namespace, *store));
            let is_stale = |copy: &&FoundCopy| {
                !current.contains(&copy.store) && !records.history.note(copy.store).is_conflicting
            };
            let judged = found.iter().filter(is_stale).filter_map(|copy| {
                Some((records.lack(copy, namespace.store_record(copy.store).rollbacks)?, *copy))
            });
            let best = judged.min_by_key(|(lack, _)| *lack);
            Ok(best.filter(|(lack, _)| *lack == Lack::Nothing || !is_expected || absent == AbsentCopy::Skip))
        })?;
        let Some((lack, copy)) = best else { return Ok(false) };
        self.switch(records, copy, Reason::LastCopy(lack)).await.map(|()| true)
    }

    /// With version 0, it only syncs the copy.
    async fn give_version(&self, records: &Records, copy: FoundCopy, version: u64) -> Result<(), Error> {
        let FoundCopy { store, run, .. } = copy;
        let list = ObjectList::of([ObjectRef { must_exist: true, ..records.object().into() }]);
        let list = ObjectList { run, new_version: version, lives: vec![records.history.lives], ..list };
        let stamped = self.leader.peers.store(store, ObjectCall::SyncAndStat(list)).await?;
        stamped.stats.iter().find(|stat| stat.state() == ObjectState::Present).ok_or(Errno::AGAIN)?;
        self.stores.note_generation(store, run, stamped.generation)
    }

    /// Makes a copy the only current one. The others stay as they are, until a rebuild compares them with it.
    async fn switch(&self, records: &Records, copy: FoundCopy, reason: Reason<'_>) -> Result<(), Error> {
        let (object, FoundCopy { store, run, .. }) = (records.object(), copy);
        if !records.copies.listed.contains(&store) {
            self.leader.run(|change| change.add_stale_copy(object, store)).await?;
        }
        let placement = self.placements.lock_placement(object).await?;
        // This stops a removal that an earlier leader has permitted.
        self.leader.peers.store(store, ObjectCall::Invalidate(ObjectList::of([object.into()]))).await?;
        let is_unchanged = |namespace: &mut Namespace<_>| {
            let now = Records::of(namespace, object)?.ok_or(Errno::NOENT)?;
            let is_same = (&now.copies.current, &now.history) == (&records.copies.current, &records.history)
                && now.is_unsynced == records.is_unsynced
                && namespace.store_record(store).run == run;
            Ok(is_same.then_some(()).ok_or(Errno::AGAIN)?)
        };
        self.leader.read(is_unchanged).await?;
        // The version would let a rolled-back copy serve, so a chosen one gets it only once the choice is on record.
        let is_chosen = matches!(reason, Reason::Chosen(_));
        self.give_version(records, copy, if is_chosen { 0 } else { records.history.version }).await?;
        self.leader.namespace(|namespace| {
            is_unchanged(namespace)?;
            if is_chosen {
                let (altered_epoch, storage) =
                    (namespace.index.snapshots.epoch.0, namespace.index.storage.clone());
                namespace.put(record::STORAGE_SETTINGS, &StorageSettings { altered_epoch, ..storage })?;
            }
            let is_complete = matches!(reason, Reason::LastCopy(Lack::UnsyncedWrites) | Reason::Newer)
                && namespace.give_up_unrecorded(object, copy.seen.stamp, now_ns())?;
            let note = |history: &mut ObjectHistory| note_switch(history, records, copy, reason, is_complete);
            namespace.make_only_current(object, store, note)
        })?;
        let mut stamped = Ok(());
        if is_chosen {
            self.leader.sync().await?;
            stamped = self.give_version(records, copy, records.history.version).await;
        }
        drop(placement);
        tracing::warn!(object.ino, object.stripe, %store, ?reason, "this copy is now the current one");
        self.leader.due.suspects.add(object);
        self.leader.due.repairs.add(object.ino);
        // The recorded length, and the pages that clients cache, may be those of another copy.
        self.leader.run(|change| change.forget_size(object.ino)).await.and(stamped)
    }
}

/// Whether anything may rely on the older copy of an object that has not been written since the fork: the operator's
/// choice, a snapshot, or a later write to another part of its file. No answer costs a synced write.
fn has_gone_on(namespace: &Namespace<impl Store>, object: ObjectId, fork: Fork) -> Result<bool, Error> {
    let inode = namespace.inode(object.ino)?.ok_or(Errno::NOENT)?;
    let is_written = inode.objects.is_some_and(|map| {
        let mut others = map.objects.iter().filter(|other| other.stat.stripe != object.stripe);
        map.inline.written > fork.time || others.any(|other| map.stale || other.stat.mtime > fork.time)
    });
    Ok(fork.is_chosen || is_written || namespace.sharing_snapshot(object)?.0 != 0)
}

/// Records how the other copies relate to the one that has become current. `is_complete`: it has all recorded writes
/// of a keeper.
fn note_switch(
    history: &mut ObjectHistory,
    before: &Records,
    copy: FoundCopy,
    reason: Reason<'_>,
    is_complete: bool,
) {
    let (current, fork) = (&before.copies.current, Fork::at(copy.seen.stamp, now_ns()));
    let has_served = before.serves(&copy);
    history.was_chosen |= matches!(reason, Reason::Chosen(_));
    history.losses += u64::from(!has_served && !matches!(reason, Reason::LastCopy(Lack::Nothing)));
    for &other in current.iter().chain(&before.marked).filter(|other| **other != copy.store) {
        match reason {
            Reason::LastCopy(Lack::Nothing) => {}
            Reason::LastCopy(Lack::UnsyncedWrites) if is_complete => {}
            Reason::LastCopy(Lack::UnsyncedWrites) => history.note_fork(other, false, fork),
            Reason::Newer if is_complete => history.distrust(&[other]),
            Reason::Newer => {
                history.note_fork(other, false, fork);
                history.distrust(&[other]);
            }
            Reason::Chosen(rejected) if rejected.contains(&other) => history.settle(other),
            Reason::Chosen(_) if has_served => {}
            Reason::Chosen(_) => history.note_fork(other, false, Fork { is_chosen: true, ..fork }),
        }
    }
    if !matches!(reason, Reason::LastCopy(_)) {
        history.unchanged_on = None;
    }
}
