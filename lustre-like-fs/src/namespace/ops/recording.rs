//! Keeps an inode's undo record while the inode is changed.
//!
//! Invariant: an inode has a job's record only if nobody else has changed it since that record was begun. Another
//! writer takes the record off, and leaves a conflict for the job in the same batch.

use crate::model::undo::{ChangedFile, Obstacle, OldAttributes, RowKind, UndoRecord};
use crate::model::{EntryName, Error, Handle, Inode, record};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::MetaReply;
use crate::rpc::undo::{UndoSummary, WillWrite, WriterKind, is_job_handle, is_write_only};
use prost::Message;
use rustix::io::Errno;

/// These three bound the size of an inode.
const NAMES_MAX: usize = 64;
const FOREIGN_NAMES_MAX: usize = 16;
const XATTR_BYTES_MAX: u64 = 2_048;

impl Inode {
    pub(crate) fn undo_summary(&self) -> Option<UndoSummary> {
        let record = self.undo.as_ref()?;
        let needs_no_data = record.is_new || record.obstacle.is_some();
        let old_size = if needs_no_data { Some(0) } else { record.contents.map(|old| old.size) };
        Some(UndoSummary { anchor: record.actor.anchor, old_size })
    }

    pub(crate) fn changed_file(&self, record: UndoRecord) -> ChangedFile {
        ChangedFile {
            ino: self.ino,
            record,
            last_name: self.last_name.clone(),
            entries: self.entries,
            links: if self.is_directory() { 0 } else { self.nlink },
        }
    }
}

/// Adds a name to `list`, unless it cancels one in `opposite`. False if the list is full.
fn note_name(list: &mut Vec<EntryName>, opposite: &mut Vec<EntryName>, name: &EntryName) -> bool {
    match opposite.iter().position(|other| other == name) {
        Some(at) => drop(opposite.remove(at)),
        None if list.len() == NAMES_MAX => return false,
        None => list.push(name.clone()),
    }
    true
}

/// The callers of the `note_` methods store the inode.
impl<S: Store> MetadataTransaction<'_, S> {
    /// To be called before any change. Returns the record if a job makes the change.
    pub(super) fn note_change<'i>(
        &mut self,
        inode: &'i mut Inode,
    ) -> Result<Option<&'i mut UndoRecord>, Error> {
        if self.is_actor_fenced {
            return Err(Errno::IO.into());
        }
        #[cfg(test)]
        if self.actor.is_none() && crate::sim::has(crate::sim::CanaryBug::OverlooksOtherWriter) {
            return Ok(None);
        }
        if self.is_being_restored(inode)? {
            return Err(Errno::BUSY.into());
        }
        // A run gets a new anchor only when the save of the old one has been replaced.
        if let Some(mut other) = inode.undo.take_if(|record| Some(record.actor) != self.actor)
            && self.actor.is_none_or(|actor| actor.run != other.actor.run)
            && !(other.is_new && inode.nlink == 0)
        {
            other.set_obstacle(Obstacle::OtherWriter);
            let key = RowKind::Conflict.key(other.actor.anchor, inode.ino);
            self.write(key, inode.changed_file(*other).encode_to_vec());
        }
        let Some(actor) = self.actor else { return Ok(None) };
        if inode.undo.is_none() {
            self.write(RowKind::Changed.key(actor.anchor, inode.ino), Vec::new());
        }
        let record = inode.undo.get_or_insert_with(|| UndoRecord { actor, ..UndoRecord::default() }.into());
        record.is_stream = false;
        Ok(Some(record))
    }

    pub(super) fn is_being_restored(&self, inode: &Inode) -> Result<bool, Error> {
        let Some(handle) = inode.undo.as_ref().and_then(|undo| undo.restorer.as_ref()) else {
            return Ok(false);
        };
        Ok(self.read(&record::open_key(handle))?.is_some())
    }

    /// The conflict lets a save warn without a look at every record.
    fn note_obstacle(&mut self, inode: &mut Inode, obstacle: Obstacle) {
        if let Some(record) = inode.undo.as_deref_mut().filter(|record| record.obstacle.is_none()) {
            record.set_obstacle(obstacle);
            let (key, record) = (RowKind::Conflict.key(record.actor.anchor, inode.ino), record.clone());
            self.write(key, inode.changed_file(record).encode_to_vec());
        }
    }

    pub(super) fn note_creation(&mut self, inode: &mut Inode, name: Option<&EntryName>) -> Result<(), Error> {
        if let Some(record) = self.note_change(inode)? {
            (record.is_new, record.added) = (true, Vec::from_iter(name.cloned()));
            inode.writing_run = record.actor.run;
        }
        Ok(())
    }

    /// The inode is about to lose the name `from`, and to get the name `to`.
    pub(super) fn note_names(
        &mut self,
        inode: &mut Inode,
        from: Option<&EntryName>,
        to: Option<&EntryName>,
    ) -> Result<(), Error> {
        let Some(UndoRecord { added, removed, .. }) = self.note_change(inode)? else { return Ok(()) };
        if !(from.is_none_or(|name| note_name(removed, added, name))
            && to.is_none_or(|name| note_name(added, removed, name)))
        {
            self.note_obstacle(inode, Obstacle::TooManyNames);
        } else if to.is_none() && inode.tree == inode.ino {
            self.note_obstacle(inode, Obstacle::QuotaDirectory);
        }
        Ok(())
    }

    /// The directory is about to get this name, or to have it replaced.
    pub(crate) fn note_entry(&mut self, directory: &mut Inode, name: &[u8]) {
        if let Some(record) = directory.undo.as_deref_mut()
            && (record.is_renamed() || record.is_carried)
            && self.actor.is_none_or(|actor| actor.run != record.actor.run)
            && !record.foreign_names.iter().any(|known| known == name)
        {
            match record.foreign_names.len() < FOREIGN_NAMES_MAX {
                true => record.foreign_names.push(name.into()),
                false => self.note_obstacle(directory, Obstacle::OtherWriter),
            }
        }
    }

    pub(super) fn note_attributes(&mut self, inode: &mut Inode) -> Result<(), Error> {
        if self.note_change(inode)?.is_none_or(|record| record.is_new || record.attributes.is_some()) {
            return Ok(());
        }
        let Inode { mode, uid, gid, atime, mtime, xattr_bytes, .. } = *inode;
        if xattr_bytes > XATTR_BYTES_MAX {
            self.note_obstacle(inode, Obstacle::LargeAttributes);
            return Ok(());
        }
        let (xattr_keys, xattr_values) = self.xattrs(inode)?.into_iter().unzip();
        if let Some(record) = &mut inode.undo {
            record.attributes =
                Some(OldAttributes { mode, uid, gid, atime, mtime, xattr_keys, xattr_values, xattr_bytes });
        }
        Ok(())
    }

    /// To be called before a handle is opened for writing.
    pub(super) fn note_writer(&mut self, inode: &mut Inode, handle: &Handle) -> Result<(), Error> {
        match self.actor {
            // A shell opens the job's output in this way before the recovery. Its mount reports the first write.
            None if is_write_only(handle.handle) => return Ok(()),
            Some(actor) if inode.writing_run != actor.run => {
                let is_mixed = self.writers_of(inode)?.iter().any(|other| is_job_handle(other.handle));
                inode.writing_run = if is_mixed { 0 } else { actor.run };
            }
            _ => {}
        }
        self.note_change(inode).map(drop)
    }

    pub(super) fn writers_of(&self, inode: &Inode) -> Result<Vec<Handle>, Error> {
        let prefix = record::opens_prefix(inode.ino);
        let rows = if inode.writers == 0 { Vec::new() } else { self.scan(&prefix, &prefix, usize::MAX)? };
        let writers = rows.iter().filter(|(_, value)| value == record::WRITER);
        Ok(writers.filter_map(|(key, _)| record::open_of_key(key)).collect())
    }

    pub(super) fn will_write(&mut self, call: &WillWrite) -> Result<MetaReply, Error> {
        let before = self.inode(call.ino)?;
        let own = before.undo.as_ref().filter(|record| Some(record.actor) == self.actor);
        let mut inode = before.clone();
        if before.is_regular()
            && let Some(record) = self.note_change(&mut inode)?
        {
            record.is_stream = call.kind() == WriterKind::Stream && own.is_none_or(|own| own.is_stream);
            if !record.is_new && record.contents.is_none() {
                record.contents = call.contents;
                let is_known = |writer: &Handle| match is_job_handle(writer.handle) {
                    true => before.writing_run == record.actor.run,
                    false => call.watcher == Some(writer.node) && is_write_only(writer.handle),
                };
                if !self.writers_of(&before)?.iter().all(is_known) {
                    self.note_obstacle(&mut inode, Obstacle::OtherWriter);
                }
            }
        } else if before.is_directory()
            && let Some(record) = self.note_change(&mut inode)?
        {
            record.is_carried = !record.is_new;
        }
        if inode != before {
            self.put(&inode);
        }
        Ok(Self::reply(&inode))
    }
}
