//! Which copies of an object are current. The inode lists all copies; stale ones have a record of their own, which no
//! cache lock covers, so that a writer can have a copy marked while its lock is being revoked.
//!
//! Invariant: every object has a current copy.

use super::file_groups::StaleMarks;
use super::{Batch, Namespace, Store, read_record};
use crate::model::{DamageRecord, Error, Inode, ObjectHistory, ObjectId, ObjectRef, StoreNumber, record};
use prost::Message;
use std::ops::Range;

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
    /// The copies that the inode is to list.
    pub listed: Vec<StoreNumber>,
    /// The current copies that are not among them.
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

    /// Marks the copies on `stores`, listed or not, unless no other is current. True if they are stale now.
    pub(crate) fn mark_stale(&mut self, object: ObjectId, stores: &[StoreNumber]) -> Result<bool, Error> {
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
        if let Some(store) = stores.iter().find(|store| current.contains(store)) {
            let unchanged_on = (!self.index.unsynced.contains(object.ino)).then_some(store.0);
            self.update_history(object, |history| history.unchanged_on = unchanged_on)?;
        }
        let marks = self.marks_of(object.ino)?;
        let new = stores.iter().filter(|store| !marks.contains_key(&(object, **store)));
        self.commit(new.map(|store| (record::stale_key(object, *store), Some(Vec::new()))).collect())
            .map(|()| true)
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
            if let Some(store) = lost.first() {
                let history = ObjectHistory { unchanged_on: Some(store.0), ..self.history(object)? };
                rows.insert(record::object_key(record::HISTORIES, object), Some(history.encode_to_vec()));
            }
        }
        self.commit(rows)
    }

    /// Makes the copies current. No client may cache their inodes.
    pub(crate) fn end_copies(&mut self, now: i64, copies: &[RebuiltCopy]) -> Result<(), Error> {
        self.change(now, |change| {
            for &RebuiltCopy { object, target, ref listed, ref dropped, history } in copies {
                change.relist(object, |stores| stores.clone_from(listed))?;
                change.erase(record::stale_key(object, target));
                dropped.iter().for_each(|store| change.write(record::stale_key(object, *store), Vec::new()));
                if history.is_contested {
                    let history = ObjectHistory { is_contested: false, ..history };
                    change.write(record::object_key(record::HISTORIES, object), history.encode_to_vec());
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
            self.set_damage(object, 0, "its only copy was in a store that has been replaced")?;
        }
        Ok(())
    }

    /// Removes the stale mark of a copy that is current again, or gone.
    pub(crate) fn unmark(&mut self, object: ObjectId, store: StoreNumber) -> Result<(), Error> {
        self.commit(Batch::from([(record::stale_key(object, store), None)]))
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
        let mut new = old;
        update(&mut new);
        if new == old || self.copies_of(object)?.is_none() {
            return Ok(());
        }
        self.put(&record::object_key(record::HISTORIES, object), &new)
    }

    pub(crate) fn set_damage(&mut self, object: ObjectId, offset: u64, what: &str) -> Result<(), Error> {
        let damage = DamageRecord { offset, what: what.into(), lost_before: 0 };
        if self.index.damaged.get(&object).is_some_and(|known| *known == damage || known.lost_before != 0)
            || self.copies_of(object)?.is_none()
        {
            return Ok(());
        }
        self.put(&record::object_key(record::DAMAGE, object), &damage)
    }

    /// Clears the object's damage record if it lies in the intact range `whole`. The record holds the last damage that a
    /// scrub found, so damage elsewhere would have replaced it by now.
    pub(crate) fn clear_damage(&mut self, object: ObjectId, whole: Range<u64>) -> Result<(), Error> {
        let is_gone = self.index.damaged.get(&object).is_some_and(|damage| whole.contains(&damage.offset));
        self.commit(is_gone.then(|| (record::object_key(record::DAMAGE, object), None)).into_iter().collect())
    }
}
