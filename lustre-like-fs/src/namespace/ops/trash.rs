//! Names in the trash. An entry keeps its inode as a name does, under the same key, so that repair and scrub cover it.

use crate::model::record::{self, TRASH, TRASH_NAMES};
use crate::model::{
    EntryName, Error, FormerTree, Inode, QuotaRecord, Subject, SubjectKind, is_snapshots_name,
};
use crate::namespace::change::named;
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::TrashEntry;
use prost::Message;
use rustix::io::Errno;

impl TrashEntry {
    pub(crate) fn key(&self) -> Vec<u8> {
        self.key_after(TRASH, self.removed.unsigned_abs())
    }

    fn name_key(&self) -> Vec<u8> {
        self.key_after(&names_prefix(&self.place), !self.removed.unsigned_abs())
    }

    fn key_after(&self, prefix: &[u8], time: u64) -> Vec<u8> {
        [prefix, &time.to_be_bytes(), &self.ino.to_be_bytes(), &self.serial.to_be_bytes()].concat()
    }
}

/// The prefix of the entries with this name, or with an empty name of all in its directory.
pub fn names_prefix(EntryName { parent, name }: &EntryName) -> Vec<u8> {
    let end: &[u8] = if name.is_empty() { b"" } else { b"\0" };
    [TRASH_NAMES, &parent.to_be_bytes(), name, end].concat()
}

impl<S: Store> MetadataTransaction<'_, S> {
    /// Called before a name is removed or replaced. The caller stores the inode.
    pub(super) fn keep_in_trash(&mut self, directory: &Inode, name: &[u8], inode: &mut Inode) {
        if !self.has_trash {
            return;
        }
        inode.trashed += 1;
        let &mut Inode { ino, mode, uid, gid, trashed: serial, .. } = inode;
        let (place, parent_mtime) =
            (EntryName { parent: directory.ino, name: name.to_vec() }, directory.mtime);
        let entry = TrashEntry {
            removed: self.now,
            ino,
            serial,
            place,
            mode,
            uid,
            gid,
            parent_mtime,
            ..TrashEntry::default()
        };
        let value = entry.encode_to_vec();
        self.write(entry.key(), value.clone());
        self.write(entry.name_key(), value);
    }

    /// Removes an entry, and returns its inode for the caller to store. `None` if the entry is gone.
    fn take_from_trash(&mut self, entry: &TrashEntry) -> Result<Option<Inode>, Error> {
        let (stored, inode) = (self.record::<TrashEntry>(&entry.key()), self.stored_inode(entry.ino)?);
        let Some(stored) = stored? else { return Ok(None) };
        self.erase(stored.key());
        self.erase(stored.name_key());
        Ok(inode.map(|inode| Inode { trashed: inode.trashed.saturating_sub(1), ..inode }))
    }

    /// Removes an entry for good. Returns the bytes that this frees. Idempotent.
    pub(crate) fn discard(&mut self, entry: &TrashEntry) -> Result<u64, Error> {
        let Some(inode) = self.take_from_trash(entry)? else { return Ok(0) };
        self.put_if_used(&inode)?;
        Ok(if inode.is_wanted() { 0 } else { inode.data_bytes() })
    }

    /// Gives an entry's inode the name `to`. It writes nothing if it fails with an errno.
    pub(crate) fn restore(&mut self, entry: &TrashEntry, to: &EntryName) -> Result<(), Error> {
        let mut directory = self.directory(named(Some(to))?.parent)?;
        if let Some(link) = self.link_at(directory.ino, &to.name)? {
            return if link.ino == entry.ino { Ok(()) } else { Err(Errno::EXIST.into()) };
        }
        if directory.has_snapshots && is_snapshots_name(&to.name) {
            return Err(Errno::EXIST.into());
        }
        let mut inode = if entry.is_directory() {
            directory.nlink = directory.nlink.checked_add(1).ok_or(Errno::MLINK)?;
            let successor = self.successor_of(entry.ino)?;
            let tree = self.pass_on_quota(entry.ino, successor.ino, directory.tree)?;
            Inode { parent: directory.ino, tree, ..successor }
        } else {
            let stored = self.stored_inode(entry.ino)?.ok_or(Errno::NOENT)?;
            let tree = self.tree_after_restore(&stored, entry, directory.tree)?;
            (!self.is_being_restored(&stored)?).then_some(()).ok_or(Errno::BUSY)?;
            let mut inode = self.take_from_trash(entry)?.ok_or(Errno::NOENT)?;
            self.note_change(&mut inode)?;
            let spans_trees = inode.spans_trees || inode.tree != directory.tree;
            Inode { nlink: inode.nlink + 1, tree, spans_trees, ..inode }
        };
        (inode.last_name, inode.ctime) = (Some(to.clone()), self.now);
        self.add_name(&mut directory, &to.name, inode.ino, inode.kind());
        self.put(&directory);
        self.put(&inode);
        Ok(())
    }

    /// Gives a removed directory's quota to its first successor, which lies in the tree `outer`. Returns its tree.
    fn pass_on_quota(&mut self, removed: u64, successor: u64, outer: u64) -> Result<u64, Error> {
        let key = record::former_tree_key(removed);
        let Some(former @ FormerTree { limits: Some(limits), .. }) = self.record(&key)? else {
            return Ok(outer);
        };
        self.write(key, FormerTree { limits: None, ..former }.encode_to_vec());
        let key = record::subject_key(record::QUOTAS, Subject::new(SubjectKind::Directory, successor));
        self.write(key, QuotaRecord { limits, outer, ..QuotaRecord::default() }.encode_to_vec());
        Ok(successor)
    }

    /// As with link(2), a file that has another name gets none in a further quota tree: EXDEV. It may get back one that
    /// it had on the other side of a boundary, and then counts for the inner tree, so that both pay.
    fn tree_after_restore(&mut self, inode: &Inode, entry: &TrashEntry, target: u64) -> Result<u64, Error> {
        let (own, around_target) = (self.trees_from(inode.tree)?, self.trees_from(target)?);
        if inode.nlink == 0 || own == around_target {
            return Ok(target);
        }
        // The tree that has gone with its directory may have come back under another number.
        let has_lost_tree =
            inode.tree != 0 && own.first() != Some(&inode.tree) && around_target.ends_with(&own);
        let had_it = inode.spans_trees
            || has_lost_tree
            || self.stored_inode(entry.place.parent)?.is_some_and(|former| former.tree == target);
        match (had_it, own.ends_with(&around_target), around_target.ends_with(&own)) {
            (true, true, _) => Ok(inode.tree),
            (true, _, true) => Ok(target),
            _ => Err(Errno::XDEV.into()),
        }
    }

    /// A quota tree and those around it, as far as they still exist.
    fn trees_from(&mut self, mut tree: u64) -> Result<Vec<u64>, Error> {
        let (mut seen, mut present) = (Vec::new(), Vec::new());
        while tree != 0 && !seen.contains(&tree) {
            seen.push(tree);
            let key = record::subject_key(record::QUOTAS, Subject::new(SubjectKind::Directory, tree));
            tree = match self.record::<QuotaRecord>(&key)? {
                Some(quota) => {
                    present.push(tree);
                    quota.outer
                }
                None => {
                    let former = self.record::<FormerTree>(&record::former_tree_key(tree))?;
                    former.map_or(0, |former| former.outer)
                }
            };
        }
        Ok(present)
    }

    /// An empty directory with the attributes of a removed one. That one cannot return itself: a kernel in which a
    /// process still has it as its working directory refuses all new names in it.
    fn successor_of(&mut self, ino: u64) -> Result<Inode, Error> {
        let old = self.inode(ino)?;
        let (xattrs, prefix) = (self.xattrs(&old)?, record::xattr_key(ino, &[]).len());
        let ino = self.allocate_reserved()?;
        for (key, value) in xattrs {
            self.write(record::xattr_key(ino, &key[prefix..]), value);
        }
        Ok(Inode { ino, nlink: 2, trashed: 0, entries: 0, undo: None, ..old })
    }
}
