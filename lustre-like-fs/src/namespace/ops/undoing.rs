//! The leader's steps of a recovery.
//!
//! Names are put back by ordinary operations on the job's behalf, which cancel the entries of its record. So after any
//! step the records describe what is left to do, and no file that had a name is without one.

use super::rename::NOREPLACE;
use crate::model::record::xattr_key;
use crate::model::undo::{ChangedFile, Obstacle, RowKind, UndoRecord};
use crate::model::{EntryName, Error, Handle, Inode};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::undo::{Restored, is_job_handle};
use crate::rpc::{Rename, SetTime, SetTimes, Setattr};
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    /// The inode and its record, if that is still the anchor's. Further changes are then made on the job's behalf.
    fn recorded(&mut self, anchor: u64, ino: u64) -> Result<Option<(Inode, UndoRecord)>, Error> {
        let inode = self.stored_inode(ino)?;
        let record = inode.as_ref().and_then(|inode| inode.undo.as_deref().cloned());
        let record = record.filter(|record| record.actor.anchor == anchor);
        self.actor = record.as_ref().map(|record| record.actor);
        Ok(inode.zip(record))
    }

    /// EAGAIN while writes of the job, or of another recovery, may be on their way.
    pub(crate) fn inspect_change(&mut self, anchor: u64, ino: u64) -> Result<Option<ChangedFile>, Error> {
        let Some((inode, mut record)) = self.recorded(anchor, ino)? else { return Ok(None) };
        let writers = self.writers_of(&inode)?;
        #[cfg(test)]
        let writers =
            if crate::sim::has(crate::sim::CanaryBug::RecoversBesideOldRun) { Vec::new() } else { writers };
        let is_written =
            inode.writing_run == record.actor.run && writers.iter().any(|own| is_job_handle(own.handle));
        if is_written || self.is_being_restored(&inode)? {
            return Err(Errno::AGAIN.into());
        }
        if record.is_new && inode.nlink > 0 && !writers.is_empty() {
            record.set_obstacle(Obstacle::OtherWriter);
        } else if record.is_new && inode.tree == ino {
            record.set_obstacle(Obstacle::QuotaDirectory);
        } else if record.obstacle.is_none() && self.carries_foreign_entry(ino, &record)? {
            record.set_obstacle(Obstacle::CarriesForeignEntry);
        }
        Ok(Some(inode.changed_file(record)))
    }

    /// Whether a directory would take another program's file along to its old path.
    fn carries_foreign_entry(&self, ino: u64, record: &UndoRecord) -> Result<bool, Error> {
        for name in &record.foreign_names {
            if self.link_at(ino, name)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn claim_contents(
        &mut self,
        anchor: u64,
        handle: &Handle,
    ) -> Result<Option<ChangedFile>, Error> {
        let found = self.recorded(anchor, handle.ino)?.filter(|(_, record)| record.contents.is_some());
        let Some((mut inode, mut record)) = found else { return Ok(None) };
        if !self.is_being_restored(&inode)? {
            record.restorer = Some(handle.clone());
            inode.undo = Some(record.clone().into());
            self.add_handle(&mut inode, handle, true);
            self.put(&inode);
        } else if record.restorer.as_ref() != Some(handle) {
            return Err(Errno::AGAIN.into());
        }
        Ok(Some(inode.changed_file(record)))
    }

    pub(crate) fn finish_contents(
        &mut self,
        anchor: u64,
        Restored { handle, stats }: &Restored,
    ) -> Result<(), Error> {
        if let Some((inode, mut record)) = self.recorded(anchor, handle.ino)?
            && record.restorer.take().as_ref() == Some(handle)
        {
            let mtime = record.contents.take().map(|old| SetTime { now: false, at: old.mtime });
            self.put(&Inode { undo: Some(record.clone().into()), ..inode });
            let set = Setattr { ino: handle.ino, mtime, ..Setattr::default() };
            self.set_times(&SetTimes { set, stats: stats.clone() })?;
            // Setting the time is no change of the job's.
            self.put(&Inode { undo: Some(record.into()), ..self.inode(handle.ino)? });
        }
        self.close(handle).map(drop)
    }

    /// Undoes one change of a name. If none is left, it restores the attributes, drops the record, and returns true.
    pub(crate) fn revert_step(&mut self, anchor: u64, ino: u64) -> Result<bool, Error> {
        let Some((mut inode, mut record)) = self.recorded(anchor, ino)? else { return Ok(true) };
        if record.is_renamed() && self.carries_foreign_entry(ino, &record)? {
            return Err(Errno::NOTEMPTY.into());
        }
        match (record.added.pop(), record.removed.pop()) {
            (Some(from), Some(to)) => self.move_name(ino, from, to)?,
            // Another program has opened it since the check, and would write to a file without a name.
            (Some(_), None) if record.is_new && inode.writers > 0 => return Err(Errno::EXIST.into()),
            (Some(name), None) => {
                self.require_name(ino, &name)?;
                self.remove(&name, inode.is_directory())?;
            }
            (None, Some(name)) => self.give_name_back(inode, &name)?,
            (None, None) => {
                if let Some(mut old) = record.attributes {
                    // A recovery grants no privilege that its user could not.
                    let user = self.inode(anchor)?.uid;
                    if user != 0 && user != inode.uid {
                        old.mode &= inode.mode | !(libc::S_ISUID | libc::S_ISGID);
                    }
                    let may_set = |key: &Vec<u8>| user == 0 || *key != xattr_key(ino, b"security.capability");
                    self.xattrs(&inode)?
                        .into_iter()
                        .filter(|(key, _)| may_set(key))
                        .for_each(|(key, _)| self.erase(key));
                    old.xattr_keys
                        .into_iter()
                        .zip(old.xattr_values)
                        .filter(|(key, _)| may_set(key))
                        .for_each(|(key, value)| self.write(key, value));
                    (inode.mode, inode.uid, inode.gid) = (old.mode, old.uid, old.gid);
                    (inode.atime, inode.ctime, inode.xattr_bytes) = (old.atime, self.now, old.xattr_bytes);
                    inode.mtime = if inode.is_regular() { inode.mtime } else { old.mtime };
                    self.put(&inode);
                }
                return self.forget_change(anchor, ino).map(|()| true);
            }
        }
        Ok(false)
    }

    fn require_name(&self, ino: u64, place: &EntryName) -> Result<(), Error> {
        let link = self.link_at(place.parent, &place.name)?.filter(|link| link.ino == ino);
        Ok(link.map(drop).ok_or(Errno::NOENT)?)
    }

    fn move_name(&mut self, ino: u64, from: EntryName, to: EntryName) -> Result<(), Error> {
        self.require_name(ino, &from)?;
        self.rename(&Rename { from: Some(from), to: Some(to), flags: NOREPLACE }).map(drop)
    }

    fn give_name_back(&mut self, mut inode: Inode, place: &EntryName) -> Result<(), Error> {
        let mut directory = self.directory(place.parent)?;
        if self.link_at(directory.ino, &place.name)?.is_some() {
            return Err(Errno::EXIST.into());
        }
        self.note_names(&mut inode, None, Some(place))?;
        inode.spans_trees |= inode.tree != directory.tree;
        if inode.nlink == 0 {
            inode.tree = directory.tree;
        }
        if inode.is_directory() {
            (inode.nlink, inode.parent, directory.nlink) = (1, directory.ino, directory.nlink + 1);
        }
        (inode.nlink, inode.last_name, inode.ctime) = (inode.nlink + 1, Some(place.clone()), self.now);
        self.add_name(&mut directory, &place.name, inode.ino, inode.kind());
        self.put(&directory);
        self.put(&inode);
        Ok(())
    }

    /// Breaks a circle of inodes that wait for each other's names.
    pub(crate) fn set_aside(&mut self, anchor: u64, ino: u64) -> Result<(), Error> {
        for from in self.recorded(anchor, ino)?.into_iter().flat_map(|(_, record)| record.added) {
            let name = format!(".ssi-undo-{ino}-{}", self.directory(from.parent)?.next_cookie).into();
            self.move_name(ino, from.clone(), EntryName { name, ..from })?;
        }
        Ok(())
    }

    /// Drops an inode's record and its conflict, and the inode itself if only a record has kept it.
    pub(crate) fn forget_change(&mut self, anchor: u64, ino: u64) -> Result<(), Error> {
        if let Some(mut inode) = self.stored_inode(ino)?
            && (inode.undo.take_if(|record| record.actor.anchor == anchor).is_some() || !inode.is_wanted())
        {
            self.put_if_used(&inode)?;
        }
        [RowKind::Changed, RowKind::Conflict].into_iter().for_each(|kind| self.erase(kind.key(anchor, ino)));
        Ok(())
    }
}
