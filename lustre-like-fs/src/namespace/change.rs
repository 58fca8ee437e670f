//! One request's view of the store: it reads through its own writes, and all of them are committed together or dropped.

use super::{Batch, Row, Store, saved};
use crate::model::record::{self, COUNTERS};
use crate::model::undo::{Actor, RowKind};
use crate::model::{
    DentryRecord, EntryName, Error, Inode, InodeCounters, ListingRecord, PurgeRecord, SnapshotId, Topology,
    decode,
};
use crate::rpc::MetaReply;
use prost::Message;
use rustix::io::Errno;
use std::cell::RefCell;

#[doc(hidden)]
pub use crate::compat::mds_change::*;

/// The longest name of a directory entry or an extended attribute, in bytes (NAME_MAX).
pub const NAME_BYTES_MAX: usize = 255;

/// What a request has read from the store.
#[derive(Default)]
pub struct ReadSet {
    /// The inodes whose cache locks cover what was read.
    pub inos: Vec<u64>,
    /// The keys that were read one by one.
    pub keys: Vec<Vec<u8>>,
}

/// A request being carried out.
pub struct MetadataTransaction<'a, S> {
    store: &'a S,
    writes: Batch,
    /// What the request reads, if that is being recorded.
    pub(crate) reads: Option<RefCell<ReadSet>>,
    /// The time that the request is stamped with, nanoseconds since 1970.
    pub now: i64,
    /// The caller's user.
    pub uid: u32,
    /// The caller's group.
    pub gid: u32,
    /// Where objects of new files may go.
    pub topology: &'a Topology,
    /// The default number of copies of new files.
    pub(crate) copies: u32,
    /// Whether a file that a rename replaces stays for a few seconds; see [`super::Namespace::keep_replaced_files`].
    pub keeps_replaced: bool,
    /// Whether removed names go to the trash.
    pub(crate) has_trash: bool,
    /// The snapshot whose records are read instead of the present ones.
    pub(crate) snapshot: Option<SnapshotId>,
    /// A spare file that a create may take over.
    pub(crate) spare: Option<Inode>,
    /// The job that gets undo records of the changes.
    pub(crate) actor: Option<Actor>,
    /// The job's recovery has begun, so its changes fail.
    pub(crate) is_actor_fenced: bool,
}

impl<'a, S: Store> MetadataTransaction<'a, S> {
    /// A request without writes yet.
    pub fn new(
        store: &'a S,
        now: i64,
        caller: (u32, u32),
        topology: &'a Topology,
    ) -> MetadataTransaction<'a, S> {
        MetadataTransaction {
            store,
            writes: Batch::new(),
            reads: None,
            now,
            uid: caller.0,
            gid: caller.1,
            topology,
            copies: 1,
            keeps_replaced: false,
            has_trash: false,
            snapshot: None,
            spare: None,
            actor: None,
            is_actor_fenced: false,
        }
    }

    /// What the request wrote.
    pub fn into_batch(self) -> Batch {
        self.writes
    }

    pub(crate) fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.writes.get(key) {
            Some(written) => Ok(written.clone()),
            None => {
                self.note_read(key, true);
                self.snapshot.map_or_else(
                    || self.store.read(key),
                    |snapshot| saved::read_in(self.store, key, snapshot),
                )
            }
        }
    }

    fn note_read(&self, key: &[u8], is_single: bool) {
        if let Some((reads, ino)) = self.reads.as_ref().zip(record::lock_of(key)) {
            let reads = &mut *reads.borrow_mut();
            if !reads.inos.contains(&ino) {
                reads.inos.push(ino);
            }
            reads.keys.extend(is_single.then(|| key.to_vec()));
        }
    }

    /// Whether any handle keeps the inode alive, counting this request's changes.
    pub(crate) fn is_open(&self, ino: u64) -> Result<bool, Error> {
        let prefix = record::opens_prefix(ino);
        let mut written = self.writes.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
        Ok(written.any(|(_, value)| value.is_some())
            || self.scan(&prefix, &prefix, usize::MAX)?.iter().any(|(key, _)| !self.writes.contains_key(key)))
    }

    /// Rows of the store as it was before this request.
    pub(crate) fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        self.note_read(prefix, false);
        let Some(snapshot) = self.snapshot else { return self.store.scan(prefix, from, limit) };
        // The names that have come since would all have to be skipped.
        let directory =
            prefix.starts_with(record::LISTINGS).then(|| self.inode(saved::owner_of(prefix))).transpose()?;
        let end = directory.map(|directory| record::listing_key(directory.ino, directory.next_cookie));
        saved::scan_in(self.store, prefix, from, end.as_deref(), limit, snapshot)
    }

    /// A directory's names as they were before this request.
    pub(crate) fn names_after(
        &self,
        directory: &Inode,
        cookie: u64,
        limit: usize,
    ) -> Result<Vec<(u64, ListingRecord)>, Error> {
        self.note_read(&record::listing_prefix(directory.ino), false);
        match self.snapshot {
            None => self.store.names_after(directory.ino, cookie, limit),
            Some(_) => {
                super::store::scan_names(directory.ino, cookie, |prefix, from| self.scan(prefix, from, limit))
            }
        }
    }

    pub(crate) fn write(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.writes.insert(key, Some(value));
    }

    pub(crate) fn erase(&mut self, key: Vec<u8>) {
        self.writes.insert(key, None);
    }

    pub(crate) fn record<M: Message + Default>(&self, key: &[u8]) -> Result<Option<M>, Error> {
        self.read(key)?.map(|value| decode(key, &value)).transpose()
    }

    /// The inode `ino`, or ENOENT.
    pub fn inode(&self, ino: u64) -> Result<Inode, Error> {
        Ok(self.stored_inode(ino)?.filter(|inode| !inode.is_retained).ok_or(Errno::NOENT)?)
    }

    /// The inode `ino`, even if it is gone and only snapshots keep its objects.
    pub(crate) fn stored_inode(&self, ino: u64) -> Result<Option<Inode>, Error> {
        self.record(&record::inode_key(ino))
    }

    /// The directory `ino`, or ENOENT, ENOTDIR.
    pub fn directory(&self, ino: u64) -> Result<Inode, Error> {
        let inode = self.inode(ino)?;
        match inode.is_directory() {
            // It is in the trash.
            true if inode.nlink == 0 => Err(Errno::NOENT.into()),
            true => Ok(inode),
            false => Err(Errno::NOTDIR.into()),
        }
    }

    pub(crate) fn put(&mut self, inode: &Inode) {
        self.write(record::inode_key(inode.ino), inode.encode_to_vec());
    }

    /// What `name` stands for in `directory`.
    pub fn link_at(&self, directory: u64, name: &[u8]) -> Result<Option<DentryRecord>, Error> {
        self.record(&record::name_key(directory, name))
    }

    /// Counts a new inode and gives its number.
    pub(crate) fn allocate(&mut self) -> Result<u64, Error> {
        let mut counters = self.counters()?;
        let ino = counters.next_ino;
        counters.next_ino += 1;
        counters.inodes += 1;
        self.write(COUNTERS.to_vec(), counters.encode_to_vec());
        Ok(ino)
    }

    /// As [`MetadataTransaction::allocate`], for a change of the server's own. EAGAIN if others have used up the
    /// numbers since [`super::Namespace::provide_inos`].
    pub(crate) fn allocate_reserved(&mut self) -> Result<u64, Error> {
        let InodeCounters { next_ino, reserved, .. } = self.counters()?;
        if next_ino < reserved { self.allocate() } else { Err(Errno::AGAIN.into()) }
    }

    pub(crate) fn counters(&self) -> Result<InodeCounters, Error> {
        Ok(self.record(COUNTERS)?.unwrap_or(InodeCounters {
            next_ino: record::ROOT + 1,
            inodes: 1,
            reserved: 0,
        }))
    }

    /// Puts a name into `directory` and stamps the directory (in memory: the caller puts it).
    pub(crate) fn add_name(&mut self, directory: &mut Inode, name: &[u8], ino: u64, kind: u32) {
        directory.entries += 1;
        self.put_name(directory, name, DentryRecord { ino, kind, cookie: directory.next_cookie });
    }

    /// Takes a name out of `directory` and stamps the directory (in memory).
    pub(crate) fn remove_name(&mut self, directory: &mut Inode, name: &[u8], link: &DentryRecord) {
        directory.entries = directory.entries.saturating_sub(1);
        self.stamp(directory);
        self.erase(record::name_key(directory.ino, name));
        self.erase(record::listing_key(directory.ino, link.cookie));
    }

    /// Points a name at an inode. An existing name that is given its old cookie keeps its place in listings.
    pub(crate) fn put_name(&mut self, directory: &mut Inode, name: &[u8], link: DentryRecord) {
        self.note_entry(directory, name);
        // `next_cookie - entries` counts the names that were removed or replaced.
        directory.next_cookie += 1;
        self.stamp(directory);
        self.write(record::name_key(directory.ino, name), link.encode_to_vec());
        let listed = ListingRecord { ino: link.ino, kind: link.kind, name: name.to_vec() };
        self.write(record::listing_key(directory.ino, link.cookie), listed.encode_to_vec());
    }

    fn stamp(&self, directory: &mut Inode) {
        directory.mtime = self.now;
        directory.ctime = self.now;
    }

    /// Drops one link to `inode`, or both of a directory.
    pub(crate) fn drop_link(&mut self, mut inode: Inode) -> Result<(), Error> {
        inode.nlink = if inode.is_directory() { 0 } else { inode.nlink.saturating_sub(1) };
        inode.ctime = self.now;
        self.put_if_used(&inode)
    }

    /// Stores the inode, or destroys it if no name, entry of the trash or handle is left.
    pub(crate) fn put_if_used(&mut self, inode: &Inode) -> Result<(), Error> {
        if inode.is_wanted() || (!inode.is_directory() && self.is_open(inode.ino)?) {
            self.put(inode);
            return Ok(());
        }
        self.destroy(inode)
    }

    /// Removes the inode with all its records, and queues its objects for the purge.
    pub(crate) fn destroy(&mut self, inode: &Inode) -> Result<(), Error> {
        self.erase(record::inode_key(inode.ino));
        if let Some(record) = &inode.undo {
            self.erase(RowKind::Changed.key(record.actor.anchor, inode.ino));
        }
        for (key, _) in self.xattrs(inode)? {
            self.erase(key);
        }
        if inode.inline().length > 0 {
            self.erase(record::inline_key(inode.ino));
        }
        if let Some(layout) = inode.layout.as_ref().filter(|_| !inode.inline().growable) {
            let osts = vec![0; layout.osts.len()];
            let mut purge = PurgeRecord { stripe_size: layout.stripe_size, osts, replicas: Vec::new() };
            for (object, stores) in inode.placed_objects() {
                purge.osts[object.stripe as usize] = stores[0].0;
                purge.replicas.extend(stores[1..].iter().flat_map(|store| [object.stripe, store.0]));
            }
            if purge.osts.iter().any(|&server| server != 0) {
                self.write(record::purge_key(inode.ino), purge.encode_to_vec());
            }
            self.erase(record::refresh_key(inode.ino));
        }
        let mut counters = self.counters()?;
        counters.inodes = counters.inodes.saturating_sub((!inode.is_retained).into());
        self.write(COUNTERS.to_vec(), counters.encode_to_vec());
        Ok(())
    }

    pub(crate) fn reply(inode: &Inode) -> MetaReply {
        MetaReply {
            attr: Some(inode.attr()),
            layout: inode.layout.clone(),
            parent: inode.parent,
            pattern: inode.pattern.clone(),
            ..MetaReply::default()
        }
    }
}

/// The entry name in a request, once it is checked.
pub(crate) fn named(place: Option<&EntryName>) -> Result<&EntryName, Error> {
    let place = place.ok_or(Error::Errno(Errno::INVAL))?;
    check_name(&place.name)?;
    if matches!(&place.name[..], b"." | b"..") {
        return Err(Errno::INVAL.into());
    }
    Ok(place)
}

/// Fails unless `name` is a valid name of a directory entry.
pub(crate) fn check_name(name: &[u8]) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Errno::NAMETOOLONG.into());
    }
    if name.is_empty() || name.contains(&b'/') || name.contains(&0) {
        return Err(Errno::INVAL.into());
    }
    Ok(())
}
