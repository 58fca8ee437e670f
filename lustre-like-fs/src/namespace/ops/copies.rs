//! Changing where a file's data is: the number of copies, the stores that have them, and the whole layout.

use crate::model::retention::Permit;
use crate::model::{Error, Inode, ObjectHistory, ObjectId, StoreNumber, record};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::admin::COPIES_MAX;
use crate::rpc::{MetaReply, ReplaceFile, SetCopies};
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    pub(crate) fn set_copies(&mut self, set: &SetCopies) -> Result<MetaReply, Error> {
        let mut inode = self.inode(set.ino)?;
        if set.uid != 0 && set.uid != inode.uid {
            return Err(Errno::PERM.into());
        }
        if set.copies > COPIES_MAX || !(inode.is_regular() || inode.is_directory()) {
            return Err(Errno::INVAL.into());
        }
        inode.copies = set.copies;
        self.put(&inode);
        Ok(Self::reply(&inode))
    }

    /// Lists a stale copy on `store` as the object's last. EAGAIN if the store has a current one.
    pub(crate) fn add_stale_copy(&mut self, object: ObjectId, store: StoreNumber) -> Result<(), Error> {
        let (mark, marks) = (record::stale_key(object, store), record::marks_prefix(object.ino));
        if self.scan(&marks, &marks, usize::MAX)?.iter().all(|(key, _)| *key != mark) {
            let placed = self.stored_inode(object.ino)?.and_then(|inode| inode.placed_object(object.stripe));
            if placed.ok_or(Errno::NOENT)?.1.contains(&store) {
                return Err(Errno::AGAIN.into());
            }
            self.write(mark, Vec::new());
        }
        self.relist(object, Some(store), &[])
    }

    /// Takes a stale copy out of the list.
    pub(crate) fn unlist_copy(&mut self, permit: &Permit) -> Result<(), Error> {
        self.relist(permit.object(), None, std::slice::from_ref(permit))
    }

    /// Has the size and mtime of a file fetched from its objects again.
    pub(crate) fn forget_size(&mut self, ino: u64) -> Result<(), Error> {
        if let Some(mut inode) = self.stored_inode(ino)? {
            self.mark_stale(&mut inode);
            self.put(&inode);
        }
        Ok(())
    }

    /// Changes the list of an object's copies. The `last` goes to its end, so the primary never changes when a copy
    /// becomes current.
    pub(crate) fn relist(
        &mut self,
        object: ObjectId,
        last: Option<StoreNumber>,
        leaving: &[Permit],
    ) -> Result<(), Error> {
        let before = self.stored_inode(object.ino)?.ok_or(Errno::NOENT)?;
        let mut inode = before.clone();
        let (layout, map) = inode.layout.as_mut().zip(inode.objects.as_mut()).ok_or(Errno::NOENT)?;
        let record = map.get_mut(object.stripe).ok_or(Errno::NOENT)?;
        let mut stores = record.stores(layout);
        stores.retain(|store| Some(*store) != last && leaving.iter().all(|permit| permit.store() != *store));
        stores.extend(last);
        let mut stores = stores.into_iter().map(|store| store.0);
        layout.osts[object.stripe as usize] = stores.next().ok_or(Errno::INVAL)?;
        record.replicas = stores.collect();
        if inode != before {
            self.put(&inode);
        }
        Ok(())
    }

    /// Replaces a file by its restriped copy. EBUSY if the old file is open or has changed, EMLINK if it has several names.
    /// EUCLEAN if either is damaged, or a stale copy may be newer than what was read. Idempotent.
    pub(crate) fn substitute(&mut self, substitute: &ReplaceFile) -> Result<MetaReply, Error> {
        let ReplaceFile { place, version, .. } = substitute;
        let link = self.link_at(place.parent, &place.name)?.ok_or(Errno::NOENT)?;
        if link.ino == substitute.new {
            return Ok(MetaReply::default());
        }
        let (old, new) = (self.inode(link.ino)?, self.inode(substitute.new)?);
        let is_unchanged =
            old.ino == substitute.old && old.objects.as_ref().is_some_and(|map| map.version == *version);
        if !is_unchanged || !new.awaits_name || old.undo.is_some() || self.is_open(old.ino)? {
            return Err(Errno::BUSY.into());
        }
        if old.nlink > 1 {
            return Err(Errno::MLINK.into());
        }
        for object in old.object_ids().chain(new.object_ids()) {
            let key = record::object_key(record::HISTORIES, object);
            let history: ObjectHistory = record::decode(&key, &self.read(&key)?.unwrap_or_default())?;
            if history.notes.iter().any(|note| note.may_be_newer())
                || self.read(&record::object_key(record::DAMAGE, object))?.is_some()
            {
                return Err(Errno::UCLEAN.into());
            }
            // Its only copy has been through a crash since it was written, and may have been rolled back.
            if object.ino == new.ino && history.losses > 0 {
                return Err(Errno::IO.into());
            }
        }
        self.xattrs(&new)?.into_iter().for_each(|(key, _)| self.erase(key));
        let prefix = record::xattr_key(old.ino, &[]).len();
        for (key, value) in self.xattrs(&old)? {
            self.write(record::xattr_key(new.ino, &key[prefix..]), value);
        }
        let mut directory = self.directory(place.parent)?;
        let (mtime, ctime) = (directory.mtime, directory.ctime);
        self.put_name(&mut directory, &place.name, record::DentryRecord { ino: new.ino, ..link });
        self.put(&Inode { mtime, ctime, ..directory });
        self.put_if_used(&Inode { nlink: 0, ..old.clone() })?;
        let Inode { ino, layout, objects, writers, .. } = new;
        let mtime =
            if old.objects.as_ref().is_some_and(|map| map.stale) { substitute.mtime } else { old.mtime };
        let last_name = Some(place.clone());
        self.put(&Inode {
            ino,
            layout,
            objects,
            writers,
            mtime,
            ctime: self.now,
            last_name,
            trashed: 0,
            ..old
        });
        Ok(MetaReply::default())
    }
}
