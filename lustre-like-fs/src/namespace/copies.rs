//! Which copies of an object are current. The inode lists all copies; stale ones have a record of their own, which no
//! cache lock covers, so that a writer can have a copy marked while its lock is being revoked.
//!
//! Invariant: every object has a current copy.

use super::file_groups::StaleMarks;
use super::{Batch, Namespace, Store, read_all, read_record};
use crate::model::retention::Permit;
use crate::model::{
    Error, Fork, Inode, Intact, ObjectHistory, ObjectId, ObjectRef, StoreNumber, VersionStamp, record,
};
use crate::rpc::LIVES_FORMAT;
use prost::Message;
use rustix::io::Errno;

/// An object with its copies, in order.
#[derive(Clone, PartialEq)]
pub struct ObjectCopies {
    pub object: ObjectRef,
    pub listed: Vec<StoreNumber>,
    pub current: Vec<StoreNumber>,
    /// The stale copies whose stores have been replaced, so that nothing is left of them.
    pub emptied: Vec<StoreNumber>,
}

/// A closed file's copy on `target` that is complete.
pub struct RebuiltCopy {
    pub object: ObjectId,
    pub target: StoreNumber,
    /// The copies that leave the inode's list.
    pub unlisted: Vec<Permit>,
    /// The current copies among them.
    pub dropped: Vec<StoreNumber>,
    pub history: ObjectHistory,
}

impl ObjectCopies {
    pub(crate) fn of((object, listed): (ObjectRef, Vec<StoreNumber>), marks: &StaleMarks) -> ObjectCopies {
        let with = |mark| {
            listed.iter().copied().filter(|store| marks.get(&(object.into(), *store)) == mark).collect()
        };
        ObjectCopies { object, current: with(None), emptied: with(Some(&true)), listed }
    }
}

impl<S: Store> Namespace<S> {
    pub(crate) fn copies_in(&self, inode: &Inode) -> Result<Vec<ObjectCopies>, Error> {
        let placed: Vec<_> = inode.placed_objects().collect();
        let marks = if placed.is_empty() { StaleMarks::new() } else { self.marks_of(inode.ino)? };
        Ok(placed.into_iter().map(|placed| ObjectCopies::of(placed, &marks)).collect())
    }

    pub(crate) fn copies_of(&self, object: ObjectId) -> Result<Option<ObjectCopies>, Error> {
        Ok(self.copies_and_wanted(object)?.map(|(copies, _)| copies))
    }

    /// The object's copies, and how many it should have.
    pub(crate) fn copies_and_wanted(&self, object: ObjectId) -> Result<Option<(ObjectCopies, usize)>, Error> {
        let (marks, inode) = (self.marks_of(object.ino), self.shared_inode(object.ino)?);
        let placed =
            inode.and_then(|inode| Some((inode.placed_object(object.stripe)?, self.wanted_copies(&inode))));
        marks.map(|marks| placed.map(|(placed, wanted)| (ObjectCopies::of(placed, &marks), wanted)))
    }

    pub(crate) fn wanted_copies(&self, inode: &Inode) -> usize {
        (if inode.copies == 0 { self.index.settings.copies() } else { inode.copies }) as usize
    }

    /// The stores with a stale copy of the object, listed or not.
    pub(crate) fn marked_stores(&self, object: ObjectId) -> Result<Vec<StoreNumber>, Error> {
        let marks = self.marks_of(object.ino)?.into_keys();
        Ok(marks.filter(|(marked, _)| *marked == object).map(|(_, store)| store).collect())
    }

    /// Whether every leader keeps the notes on copies, and every primary announces its changes.
    pub(crate) fn keeps_notes(&self) -> bool {
        self.index.format >= LIVES_FORMAT
    }

    /// Notes that these copies, which become stale, have had every acknowledged change so far.
    fn note_intact(&self, history: &mut ObjectHistory, object: ObjectId, stores: &[StoreNumber]) {
        let (is_unsynced, version) = (self.index.unsynced.contains(object.ino), history.version);
        if let Some(store) = stores.first() {
            history.unchanged_on = (!is_unsynced).then_some(store.0);
        }
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::DistrustsTouchedCopy) {
            return;
        }
        for &store in stores.iter().filter(|_| self.keeps_notes()) {
            if self.store_record(store).is_unverified {
                history.note_exchange(store);
            }
            let rollbacks = is_unsynced.then(|| self.store_record(store).rollbacks);
            history
                .edit(store, |note| note.intact = Some(Intact { version, rollbacks, ..Intact::default() }));
        }
    }

    /// Outdates the orders for the copy on `store`, and drops the notes on copies that are gone.
    fn note_life(
        &self,
        history: &mut ObjectHistory,
        copies: &ObjectCopies,
        store: StoreNumber,
    ) -> Result<(), Error> {
        if !history.notes.is_empty() {
            let known = [&copies.listed[..], &self.marked_stores(copies.object.into())?].concat();
            history.notes.retain(|note| known.contains(&StoreNumber(note.store)));
        }
        history.lives += u64::from(self.keeps_notes());
        history.unchanged_on.take_if(|unchanged| *unchanged == store.0 && self.keeps_notes());
        let born = history.lives;
        history.edit(store, |note| {
            note.born = born;
            // Only a version tells an intact copy from one that is half made.
            note.intact.take_if(|intact| intact.version == 0);
        });
        Ok(())
    }

    /// To be called before a rebuild overwrites the stale copy on `target`. EAGAIN if that may be the newer one.
    pub(crate) fn begin_life(&mut self, object: ObjectId, target: StoreNumber) -> Result<(), Error> {
        let (copies, mut history) = (self.copies_of(object)?.ok_or(Errno::NOENT)?, self.history(object)?);
        (!history.note(target).may_be_newer()).then_some(()).ok_or(Errno::AGAIN)?;
        self.note_life(&mut history, &copies, target)?;
        self.update_history(object, |stored| *stored = history)
    }

    /// To be called before the copy with this stamp goes on without a look at the others. True if it is a keeper's and
    /// has all recorded writes. No earlier write can be recorded from now on, so the others have nothing to protect.
    pub(crate) fn give_up_unrecorded(
        &mut self,
        object: ObjectId,
        stamp: VersionStamp,
        now: i64,
    ) -> Result<bool, Error> {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::ProtectsUnrecordedWrite) {
            return Ok(false);
        }
        let Some(mut inode) = self.inode(object.ino)?.filter(|_| self.keeps_notes()) else {
            return Ok(false);
        };
        if !inode.give_up_unrecorded(stamp) {
            return Ok(false);
        }
        self.change(now, |change| {
            change.put(&inode);
            Ok(true)
        })
    }

    /// The copy on `store` goes on serving from `stamp`, and has not been compared with the others.
    pub(crate) fn note_fork(
        &mut self,
        object: ObjectId,
        store: StoreNumber,
        stamp: VersionStamp,
        now: i64,
    ) -> Result<(), Error> {
        let Some(copies) = self.copies_of(object)?.filter(|_| self.keeps_notes()) else { return Ok(()) };
        let (marked, fork) = (self.marked_stores(object)?, Fork::at(stamp, now));
        let is_complete = self.give_up_unrecorded(object, stamp, now)?;
        self.update_history(object, |history| {
            for other in copies.current.iter().chain(&marked).filter(|_| !is_complete) {
                history.note_fork(*other, copies.current.contains(other), fork);
            }
            history.edit(store, |note| note.fork = None);
        })
    }

    /// Marks all copies stale but the listed one on `store`, and makes an `update` of the history in the same batch.
    pub(crate) fn make_only_current(
        &mut self,
        object: ObjectId,
        store: StoreNumber,
        update: impl FnOnce(&mut ObjectHistory),
    ) -> Result<(), Error> {
        let copies =
            self.copies_of(object)?.filter(|copies| copies.listed.contains(&store)).ok_or(Errno::AGAIN)?;
        let mut history =
            ObjectHistory { former_version: None, is_contested: false, ..self.history(object)? };
        let others = Vec::from_iter(copies.current.iter().copied().filter(|other| *other != store));
        self.note_intact(&mut history, object, &others);
        self.note_life(&mut history, &copies, store)?;
        history.settle(store);
        update(&mut history);
        let mut rows = Batch::from_iter(
            others.iter().map(|other| (record::stale_key(object, *other), Some(Vec::new()))),
        );
        rows.insert(record::stale_key(object, store), None);
        rows.insert(record::object_key(record::HISTORIES, object), Some(history.encode_to_vec()));
        // A later leader then fetches the size, even if this one does not get to it.
        if !self.index.unsynced.contains(object.ino) {
            rows.insert(record::refresh_key(object.ino), Some(record::CLOSED.into()));
        }
        self.commit(rows)
    }

    /// Marks the copies on `stores`, listed or not, unless no other is current. True if they are stale now.
    pub(crate) fn mark_stale(&mut self, object: ObjectId, stores: &[StoreNumber]) -> Result<bool, Error> {
        self.mark_stale_noting(object, stores, &|_| {})
    }

    /// The `note` is in the same batch, so that no later leader finds the marks without it.
    pub(crate) fn mark_stale_noting(
        &mut self,
        object: ObjectId,
        stores: &[StoreNumber],
        note: &dyn Fn(&mut ObjectHistory),
    ) -> Result<bool, Error> {
        let current = self.copies_of(object)?.map(|copies| copies.current).unwrap_or_default();
        if current.iter().all(|store| stores.contains(store)) {
            return Ok(false);
        }
        // If the primary is marked stale, the remaining copies may differ, because only it makes sure that a change reaches all of them.
        let is_orphaned = stores.contains(&current[0])
            && current.iter().filter(|store| !stores.contains(store)).count() > 1;
        if is_orphaned && self.index.unsynced.contains(object.ino) {
            self.update_history(object, |history| history.doubt_if(true))?;
        }
        let mut history = self.history(object)?;
        let leaving = Vec::from_iter(stores.iter().copied().filter(|store| current.contains(store)));
        let old = history.clone();
        self.note_intact(&mut history, object, &leaving);
        note(&mut history);
        let marks = self.marks_of(object.ino)?;
        let new = stores.iter().filter(|store| !marks.contains_key(&(object, **store)));
        let mut rows =
            Batch::from_iter(new.map(|store| (record::stale_key(object, *store), Some(Vec::new()))));
        if !leaving.is_empty() || history != old {
            rows.insert(record::object_key(record::HISTORIES, object), Some(history.encode_to_vec()));
        }
        self.commit(rows).map(|()| true)
    }

    /// For objects of closed files, marks some of their current copies, which are lost, and the target of a rebuild. A
    /// new target is not listed yet, so it is destroyed if the rebuild is given up.
    pub(crate) fn begin_copies<'a>(
        &mut self,
        copies: impl Iterator<Item = (&'a ObjectCopies, &'a [StoreNumber], StoreNumber)>,
    ) -> Result<(), Error> {
        let mut rows = Batch::new();
        for (copies, lost, target) in copies {
            let (object, new) = (copies.object.into(), (!copies.listed.contains(&target)).then_some(&target));
            rows.extend(
                lost.iter().chain(new).map(|store| (record::stale_key(object, *store), Some(Vec::new()))),
            );
            let mut history = self.history(object)?;
            self.note_life(&mut history, copies, target)?;
            self.note_intact(&mut history, object, lost);
            rows.insert(record::object_key(record::HISTORIES, object), Some(history.encode_to_vec()));
        }
        self.commit(rows)
    }

    /// Makes the copies current. No client may cache their inodes.
    pub(crate) fn end_copies(&mut self, now: i64, copies: &[RebuiltCopy]) -> Result<(), Error> {
        let after = |copy: &RebuiltCopy| {
            let mut history = ObjectHistory { is_contested: false, ..copy.history.clone() };
            history.settle(copy.target);
            self.note_intact(&mut history, copy.object, &copy.dropped);
            (history != copy.history).then(|| history.encode_to_vec())
        };
        let histories = Vec::from_iter(copies.iter().map(after));
        self.change(now, |change| {
            for (&RebuiltCopy { object, target, ref unlisted, ref dropped, .. }, history) in
                copies.iter().zip(histories)
            {
                change.relist(object, Some(target), unlisted)?;
                change.erase(record::stale_key(object, target));
                dropped.iter().for_each(|store| change.write(record::stale_key(object, *store), Vec::new()));
                if let Some(history) = history {
                    change.write(record::object_key(record::HISTORIES, object), history);
                }
            }
            Ok(())
        })
    }

    /// Marks a copy whose store has been replaced. If no other is current, the object is recorded as lost: without a
    /// version, it would pass for one that was never written.
    pub(crate) fn mark_emptied(&mut self, object: ObjectId, store: StoreNumber) -> Result<(), Error> {
        if self.mark_stale(object, &[store])? {
            return self
                .commit(Batch::from([(record::stale_key(object, store), Some(record::EMPTIED.into()))]));
        }
        // A spare file, which has no name yet, has no data that a program could miss.
        if self.inode(object.ino)?.is_some_and(|inode| inode.is_wanted()) {
            self.update_history(object, |history| history.version = history.version.max(1))?;
            self.set_damage(object, 0..0, "its only copy was in a store that has been replaced")?;
        }
        Ok(())
    }

    /// Removes the stale mark of a copy that has been rebuilt.
    pub(crate) fn unmark(&mut self, object: ObjectId, store: StoreNumber) -> Result<(), Error> {
        self.update_history(object, |history| history.settle(store))?;
        self.commit(Batch::from([(record::stale_key(object, store), None)]))
    }

    /// Removes the stale marks of copies that are gone. Returns the objects whose damage may have gone with them.
    pub(crate) fn forget_copies(&mut self, gone: &[Permit]) -> Result<Vec<ObjectId>, Error> {
        let (histories, mut rows) =
            (read_all(gone.iter().map(|copy| self.history(copy.object())))?, Batch::new());
        for (copy, mut history) in gone.iter().zip(histories) {
            rows.insert(record::stale_key(copy.object(), copy.store()), None);
            // Any other note stays true, and goes with the next change of the history.
            if history.note(copy.store()).may_be_newer() {
                history.settle(copy.store());
                rows.insert(
                    record::object_key(record::HISTORIES, copy.object()),
                    Some(history.encode_to_vec()),
                );
            }
        }
        self.commit(rows)?;
        Ok(gone.iter().map(Permit::object).filter(|object| self.has_damage(*object)).collect())
    }

    pub(crate) fn history(&self, object: ObjectId) -> Result<ObjectHistory, Error> {
        Ok(read_record(&self.store, &record::object_key(record::HISTORIES, object))?.unwrap_or_default())
    }

    /// Changes the object's history record. Does nothing if the object is gone.
    pub(crate) fn update_history(
        &mut self,
        object: ObjectId,
        update: impl FnOnce(&mut ObjectHistory),
    ) -> Result<(), Error> {
        let old = self.history(object)?;
        let mut new = old.clone();
        update(&mut new);
        if new == old || self.copies_of(object)?.is_none() {
            return Ok(());
        }
        self.put(&record::object_key(record::HISTORIES, object), &new)
    }
}
