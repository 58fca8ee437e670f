//! Names in the trash. An entry keeps its inode as a name does, under the same key, so that repair and scrub cover it.

use crate::client::snapshots::is_snapshots_name;
use crate::error::Error;
use crate::mds::change::{MetadataTransaction, named};
use crate::mds::record::{self, Inode, TRASH, TRASH_NAMES};
use crate::mds::store::Store;
use crate::rpc::TrashEntry;
use crate::wire::EntryName;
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
        let (stored, inode) =
            (self.record::<TrashEntry>(&entry.key()), self.record::<Inode>(&record::inode_key(entry.ino))?);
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
            Inode { parent: directory.ino, tree: directory.tree, ..self.successor_of(entry.ino)? }
        } else {
            // As with link(2), a file that has another name stays in its quota tree, and gets no name in a further one.
            let is_elsewhere =
                |inode: Inode| inode.nlink > 0 && !inode.spans_trees && inode.tree != directory.tree;
            if self.record(&record::inode_key(entry.ino))?.is_some_and(is_elsewhere)
                && self.stored_inode(entry.place.parent)?.is_none_or(|former| former.tree != directory.tree)
            {
                return Err(Errno::XDEV.into());
            }
            let inode = self.take_from_trash(entry)?.ok_or(Errno::NOENT)?;
            Inode {
                nlink: inode.nlink + 1,
                tree: if inode.nlink > 0 { inode.tree } else { directory.tree },
                spans_trees: inode.spans_trees || inode.tree != directory.tree,
                ..inode
            }
        };
        (inode.last_name, inode.ctime) = (Some(to.clone()), self.now);
        self.add_name(&mut directory, &to.name, inode.ino, inode.kind());
        self.put(&directory);
        self.put(&inode);
        Ok(())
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
        Ok(Inode { ino, nlink: 2, trashed: 0, ..old })
    }
}
