//! The operations on records, for the leader and the cache alike: requests in, replies out, over a [`Store`]. Pure.
//!
//! Invariants: each request is one batch, so a crash leaves all of it or nothing; a change that carries an
//! [`OperationId`] happens once, however often it is asked, because its reply is kept in the same batch.

mod accounting;
pub mod change;
mod copies;
mod damage;
mod decoded;
pub mod file_groups;
mod flushes;
mod index;
pub(crate) mod outage;
mod queue;
pub mod reads;
pub(crate) mod recount;
mod removals;
mod replies;
pub mod saved;
mod saving;
mod snapshots;
mod store;
mod store_index;
mod usage;

pub(crate) mod ops {
    pub mod acl;
    mod attributes;
    mod copies;
    mod create;
    mod execute;
    mod inline;
    pub mod locks;
    mod lookup;
    mod objects;
    mod open;
    mod recording;
    mod remove;
    pub mod rename;
    mod spare;
    pub mod trash;
    mod undoing;
    mod xattr;
}

pub use change::MetadataTransaction;
pub(crate) use copies::{ObjectCopies, RebuiltCopy};
pub(crate) use flushes::FlushedRows;
pub(crate) use index::Index;
pub use reads::read_all;
pub use store::{Batch, MemoryStore, Row, Store, put_or_remove, read_record};

use crate::model::undo::{AnchorState, anchor_key};
use crate::model::{
    DIRECTORY, Error, Extent, FileLock, Handle, Inode, Layout, NodeRecord, ObjectId, OperationId,
    PurgeRecord, ROOT, StoreNumber, Topology, record,
};
use crate::rpc::{MetaReply, MetaRequest, MetadataCall, MetadataResponse, MovedDirectory};
use base::NodeId;
use change::ReadSet;
use prost::Message;
use std::collections::HashMap;

/// Replies kept for each source of changes. A mount has far fewer requests under way.
pub const REPLIES_PER_SOURCE_MAX: usize = 4_096;
const INOS_RESERVED: u64 = 1 << 16;
/// How many inode numbers a client gets at a time.
const INOS_PER_CLIENT: u64 = 4_096;
const REPLACED_KEPT_NS: u64 = 3_000_000_000;

struct BatchChanges {
    inodes: Vec<ChangedInode>,
    files: Vec<store_index::ChangedFile>,
    savings: saving::Savings,
}

/// An inode before and after a batch.
struct ChangedInode {
    ino: u64,
    old: Option<Inode>,
    new: Option<Inode>,
}

/// The inodes in a batch, each with the `old` one that it replaces.
fn changed_inodes(
    batch: &Batch,
    old: impl Fn(u64) -> Result<Option<Inode>, Error>,
) -> Result<Vec<ChangedInode>, Error> {
    read_all(batch.range(record::inode_key(0)..=record::inode_key(u64::MAX)).map(|(key, value)| {
        let (ino, new) = (saved::owner_of(key), value.as_ref().map(|value| record::decode(key, value)));
        Ok(ChangedInode { ino, old: old(ino)?, new: new.transpose()? })
    }))
}

/// The namespace of the filesystem.
pub struct Namespace<S> {
    store: S,
    topology: Topology,
    topology_digest: u64,
    scan: Option<outage::OutageScan>,
    /// The kept replies of each source.
    kept: HashMap<(u32, u64), replies::KeptReplies>,
    pub(crate) index: Index,
    keeps_replaced: bool,
    /// The directories that batches have renamed, if those are being recorded.
    pub(crate) moved: Option<Vec<MovedDirectory>>,
    removals: removals::RemovalLog,
    decoded: decoded::DecodedInodes,
}

impl<S: Store> Namespace<S> {
    /// The namespace in `store`; an empty store becomes an empty filesystem, its root open to everybody (mode 1777).
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub fn open(mut store: S, now: i64) -> Result<Namespace<S>, Error> {
        if !Self::exists_in(&store)? {
            let root = Inode {
                ino: ROOT,
                mode: DIRECTORY | 0o1777,
                nlink: 2,
                atime: now,
                mtime: now,
                ctime: now,
                parent: ROOT,
                next_cookie: record::COOKIE_FIRST,
                ..Inode::default()
            };
            store.commit(Batch::from([(record::inode_key(ROOT), Some(root.encode_to_vec()))]))?;
        }
        let kept = replies::load(&store)?;
        let mut index = Index::default();
        for prefix in Index::PREFIXES {
            store
                .scan(prefix, prefix, usize::MAX)?
                .iter()
                .for_each(|(key, value)| index.follow(key, Some(value)));
        }
        let mut namespace = Namespace {
            store,
            topology: Topology::default(),
            topology_digest: Topology::default().digest(),
            scan: None,
            kept,
            index,
            keeps_replaced: false,
            moved: None,
            removals: Default::default(),
            decoded: Default::default(),
        };
        let reserved = namespace.change(0, |change| change.counters())?.reserved;
        namespace.commit(namespace.rows_to_renew_index(reserved, namespace.index.settings.copies()))?;
        namespace.reserve_inos()?;
        namespace.index_more()?;
        Ok(namespace)
    }

    pub(crate) fn exists_in(store: &S) -> Result<bool, Error> {
        Ok(store.read(&record::inode_key(ROOT))?.is_some())
    }

    /// Moves on to a fresh block of inode numbers. Objects are named by them, so none is used twice.
    fn reserve_inos(&mut self) -> Result<(), Error> {
        let index = self.index.store_index;
        self.change(0, |change| {
            let mut counters = change.counters()?;
            // Format 1 reserved no inode numbers.
            counters.next_ino =
                if counters.reserved == 0 { counters.next_ino + INOS_RESERVED } else { counters.reserved };
            counters.reserved = counters.next_ino + INOS_RESERVED;
            let index = record::StoreIndexState { reserved: counters.reserved, ..index };
            change.write(record::STORE_INDEX.to_vec(), index.encode_to_vec());
            change.write(record::COUNTERS.to_vec(), counters.encode_to_vec());
            Ok(())
        })
    }

    /// Makes sure that some thousand inode numbers are reserved.
    pub(crate) fn provide_inos(&mut self) -> Result<(), Error> {
        if self.index.unused_inos.end < self.index.unused_inos.start + INOS_PER_CLIENT {
            self.reserve_inos()
        } else {
            Ok(())
        }
    }

    /// Inode numbers for a client's own use.
    pub(crate) fn take_inos(&mut self) -> Result<Extent, Error> {
        self.provide_inos()?;
        self.change(0, |change| {
            let mut counters = change.counters()?;
            let inos = Extent { offset: counters.next_ino, length: INOS_PER_CLIENT };
            counters.next_ino += INOS_PER_CLIENT;
            change.write(record::COUNTERS.to_vec(), counters.encode_to_vec());
            Ok(inos)
        })
    }

    /// From now on a file that a rename replaces stays for a few seconds, without a name. The kernel opens a path in several
    /// requests, and one that has looked the name up must still find the inode.
    pub(crate) fn keep_replaced_files(&mut self) {
        self.keeps_replaced = true;
    }

    /// A power cut may have shortened the files that were not synced, so their sizes are fetched from the objects again.
    pub(crate) fn forget_unsynced_sizes(&mut self, now: i64) -> Result<(), Error> {
        for ino in self.index.closed.clone() {
            let inode = self.inode(ino)?.filter(|inode| inode.objects.as_ref().is_some_and(|map| !map.stale));
            let Some(mut inode) = inode else { continue };
            self.change(now, |change| {
                change.mark_stale(&mut inode);
                change.put(&inode);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// The handles that have kept replaced files for long enough.
    pub(crate) fn expired_handles(&self, now: i64) -> Vec<Handle> {
        let replaced = self.index.replaced.iter();
        let expired = replaced.filter(|(time, _)| time.abs_diff(now.unsigned_abs()) >= REPLACED_KEPT_NS);
        expired.map(|&(handle, ino)| Handle { ino, node: 0, incarnation: 0, handle }).collect()
    }

    pub(crate) fn store(&self) -> &S {
        &self.store
    }

    /// Do not commit through this: the index would miss the batch.
    pub(crate) fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// The stores that new objects may go to, and the digest of that.
    pub(crate) fn topology(&self) -> (&Topology, u64) {
        (&self.topology, self.topology_digest)
    }

    pub(crate) fn set_topology(&mut self, topology: Topology) {
        (self.topology_digest, self.topology) = (topology.digest(), topology);
    }

    /// Carries out one request at time `now` (nanoseconds since 1970).
    pub fn handle(&mut self, now: i64, request: MetaRequest) -> MetaReply {
        self.try_handle(now, request).unwrap_or_else(|error| {
            if !matches!(error, Error::Errno(_)) {
                tracing::error!(%error, "metadata request failed");
            }
            MetaReply { errno: error.errno().raw_os_error().unsigned_abs(), ..MetaReply::default() }
        })
    }

    fn try_handle(&mut self, now: i64, request: MetaRequest) -> Result<MetaReply, Error> {
        let call = MetadataCall::Namespace(request);
        if let Some(response) = self.prepare(&call)? {
            return Ok(response.reply);
        }
        let (result, _, writes) = self.attempt(now, |change| change.execute(&call));
        let reply = result?.reply;
        self.finish(&call, &reply, writes).map(|()| reply)
    }

    /// To be called before a request is attempted. Returns the response if it has been executed already.
    pub(crate) fn prepare(&mut self, call: &MetadataCall) -> Result<Option<MetadataResponse>, Error> {
        if let Some(reply) = self.remembered(call.operation())? {
            return self.change(0, |change| change.respond(reply)).map(Some);
        }
        if self.index.unused_inos.is_empty() && call.creates() {
            self.reserve_inos()?;
        }
        Ok(None)
    }

    /// Runs `work` without committing it. Returns its result, what it read, and what it wrote if it succeeded.
    pub(crate) fn attempt<T>(
        &self,
        now: i64,
        work: impl FnOnce(&mut MetadataTransaction<'_, S>) -> Result<T, Error>,
    ) -> (Result<T, Error>, ReadSet, Batch) {
        let mut change = MetadataTransaction::new(&self.store, now, (0, 0), &self.topology);
        (change.keeps_replaced, change.reads) = (self.keeps_replaced, Some(Default::default()));
        (change.copies, change.has_trash) = (self.index.settings.copies(), self.index.storage.trash_s > 0);
        let result = work(&mut change);
        let reads = change.reads.take().unwrap_or_default().into_inner();
        let writes = if result.is_ok() { change.into_batch() } else { Batch::new() };
        (result, reads, writes)
    }

    /// Commits an attempt at `call`.
    pub(crate) fn finish(
        &mut self,
        call: &MetadataCall,
        reply: &MetaReply,
        mut writes: Batch,
    ) -> Result<(), Error> {
        let mut changes = self.changes_of(&writes)?;
        if let Some(operation) = call.operation().filter(|_| !writes.is_empty()) {
            self.keep(operation, reply, &mut writes);
        }
        self.commit_with(writes, &mut changes)
    }

    /// Runs an idempotent operation as one batch.
    pub(crate) fn change<T>(
        &mut self,
        now: i64,
        work: impl FnOnce(&mut MetadataTransaction<'_, S>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut change = MetadataTransaction::new(&self.store, now, (0, 0), &self.topology);
        change.copies = self.index.settings.copies();
        let result = work(&mut change)?;
        let batch = change.into_batch();
        self.commit(batch).map(|()| result)
    }

    pub(crate) fn inode(&self, ino: u64) -> Result<Option<Inode>, Error> {
        read_record(&self.store, &record::inode_key(ino))
    }

    /// The inodes with these numbers, skipping those that do not exist.
    pub(crate) fn inodes(&self, inos: &[u64]) -> Result<Vec<Inode>, Error> {
        read_all(inos.iter().filter_map(|&ino| self.inode(ino).transpose()))
    }

    /// Some inodes from this number on, in order.
    pub(crate) fn inodes_from(&self, first: u64) -> Result<Vec<Inode>, Error> {
        let rows = self.store.scan(record::INODES, &record::inode_key(first), 1_024)?;
        rows.iter().map(|(key, value)| record::decode(key, value)).collect()
    }

    pub(crate) fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        if batch.is_empty() {
            return Ok(());
        }
        let mut changes = self.changes_of(&batch)?;
        self.commit_with(batch, &mut changes)
    }

    pub(crate) fn put(&mut self, key: &[u8], record: &impl Message) -> Result<(), Error> {
        self.commit(Batch::from([(key.to_vec(), Some(record.encode_to_vec()))]))
    }

    /// Reads all that a commit needs. It comes before any change, so that an error leaves nothing half done.
    fn changes_of(&self, batch: &Batch) -> Result<BatchChanges, Error> {
        let old = |ino| if self.index.unused_inos.contains(&ino) { Ok(None) } else { self.inode(ino) };
        self.changes_with(batch, changed_inodes(batch, old)?)
    }

    fn changes_with(&self, batch: &Batch, mut inodes: Vec<ChangedInode>) -> Result<BatchChanges, Error> {
        let savings = self.savings_of(batch, &mut inodes)?;
        Ok(BatchChanges { files: self.changed_files(batch, &inodes)?, inodes, savings })
    }

    fn commit_with(
        &mut self,
        mut batch: Batch,
        BatchChanges { inodes, files, savings }: &mut BatchChanges,
    ) -> Result<(), Error> {
        if batch.is_empty() {
            return Ok(());
        }
        self.commit_savings(std::mem::take(savings), &mut batch)?;
        self.follow_inodes(inodes, &mut batch);
        self.write_indexed(batch, self.index_rows(files))?;
        self.scan.iter_mut().for_each(|scan| scan.follow(files));
        Ok(())
    }

    /// Commits a batch to which nothing has to be added.
    fn write(&mut self, batch: Batch) -> Result<(), Error> {
        let indexed = batch.iter().filter(|(key, _)| Index::follows(key));
        let indexed: Vec<_> = indexed.map(|(key, value)| (key.clone(), value.clone())).collect();
        self.store.commit(batch)?;
        indexed.iter().for_each(|(key, value)| self.index.follow(key, value.as_deref()));
        self.scan.take_if(|_| self.index.store_index.next < u64::MAX);
        Ok(())
    }

    /// Compares the inodes in a batch with those that it replaces, for their usage, removed names and renamed directories.
    fn follow_inodes(&mut self, inodes: &[ChangedInode], batch: &mut Batch) {
        for ChangedInode { ino, old, new } in inodes {
            // A hard link may keep an anchor, so the launcher also writes to one that it removes.
            if self.index.anchors.contains_key(ino)
                && new.as_ref().is_none_or(|new| new.nlink == 0 || new.attr().size > 0)
            {
                batch.insert(anchor_key(*ino), Some(AnchorState::Removed.value()));
            }
            let Some((old, new)) = old.as_ref().zip(new.as_ref().filter(|new| new.is_directory())) else {
                continue;
            };
            self.removals.follow(old, new, batch);
            let renamed = new.last_name.as_ref().filter(|_| new.last_name != old.last_name);
            if let Some((moved, place)) = self.moved.as_mut().zip(renamed) {
                moved.push(MovedDirectory { ino: *ino, place: place.clone() });
            }
        }
        let counted = inodes.iter().filter(|inode| inode.ino < self.index.counted);
        self.account(counted.map(|inode| [inode.old.as_ref(), inode.new.as_ref()]), batch);
    }

    /// Drops the handles, locks and stored replies of node incarnations that have ended (`is_over(node, incarnation)`).
    /// Unlinked files that only those held open are destroyed.
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub fn drop_lives(&mut self, now: i64, is_over: impl Fn(NodeId, u64) -> bool) -> Result<(), Error> {
        let ended = self.ended_handles(&is_over);
        self.change(now, |change| ended.iter().try_for_each(|handle| change.close(handle).map(drop)))?;
        self.forget_ended(is_over)
    }

    pub(crate) fn ended_handles(&self, is_over: impl Fn(NodeId, u64) -> bool) -> Vec<Handle> {
        let handles = self.index.handles.keys().filter_map(|key| record::open_of_key(key));
        handles
            .filter(|handle| handle.node != 0 && is_over(NodeId(handle.node), handle.incarnation))
            .collect()
    }

    /// Drops the file locks and stored replies of incarnations that have ended.
    pub(crate) fn forget_ended(&mut self, is_over: impl Fn(NodeId, u64) -> bool) -> Result<(), Error> {
        let ended = self.kept.extract_if(|&(node, source), _| is_over(NodeId(node), incarnation_of(source)));
        for ((node, source), kept) in ended.collect::<Vec<_>>() {
            let keys = kept
                .sequences
                .into_iter()
                .map(|sequence| record::reply_key(&OperationId { node, source, sequence }));
            self.commit(keys.map(|key| (key, None)).collect())?;
        }
        let ends = |lock: &FileLock| is_over(NodeId(lock.owner.node), lock.owner.incarnation);
        self.index
            .locked
            .clone()
            .into_iter()
            .try_for_each(|ino| self.change(0, |change| change.drop_locks(ino, ends)))
    }

    /// Drops the file locks that the owner's NFS gateway has taken in earlier epochs.
    pub(crate) fn expire_locks(&mut self, owner: crate::model::LockOwner) -> Result<(), Error> {
        self.forget_ended(|node, epoch| node.0 == owner.node && epoch < owner.incarnation)
    }

    /// The file locks of a node.
    pub(crate) fn locks_of(&mut self, node: NodeId) -> Result<Vec<FileLock>, Error> {
        let locked = self.index.locked.clone();
        let all: Vec<Vec<FileLock>> =
            self.change(0, |change| locked.into_iter().map(|ino| change.locks(ino)).collect())?;
        Ok(all.into_iter().flatten().filter(|lock| lock.owner.node == node.0).collect())
    }

    pub(crate) fn node(&self, node: NodeId) -> NodeRecord {
        self.store_record(StoreNumber::first_of(node))
    }

    pub(crate) fn put_node(&mut self, node: NodeId, record: NodeRecord) -> Result<(), Error> {
        self.put_store_record(StoreNumber::first_of(node), record)
    }

    pub(crate) fn store_record(&self, store: StoreNumber) -> NodeRecord {
        self.index.stores.get(&store).copied().unwrap_or_default()
    }

    pub(crate) fn put_store_record(&mut self, store: StoreNumber, record: NodeRecord) -> Result<(), Error> {
        if record == self.store_record(store) { Ok(()) } else { self.put(&record::store_key(store), &record) }
    }

    /// The stores of a node that have ever registered, and always its first.
    pub(crate) fn stores_of(&self, node: NodeId) -> Vec<StoreNumber> {
        let first = StoreNumber::first_of(node);
        let others =
            self.index.stores.keys().copied().filter(|store| store.node() == node && *store != first);
        [first].into_iter().chain(others).collect()
    }

    /// Whether the store is being emptied, alone or with its node.
    pub(crate) fn is_draining(&self, store: StoreNumber) -> bool {
        self.store_record(store).is_disk_draining || self.node(store.node()).draining
    }

    /// At most `limit` files whose objects are to be destroyed. They are not returned again before
    /// [`Namespace::retry_background_work`].
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn take_purges(&mut self, limit: usize) -> Result<Vec<(u64, Layout)>, Error> {
        let layout = |(ino, PurgeRecord { stripe_size, osts, .. })| (ino, Layout { stripe_size, osts });
        let inos = self.index.purges.take(limit);
        Ok(self.purges_of(&inos)?.into_iter().map(layout).collect())
    }

    pub(crate) fn purges_of(&self, inos: &[u64]) -> Result<Vec<(u64, PurgeRecord)>, Error> {
        let read = |ino| read_record(&self.store, &record::purge_key(ino));
        read_all(inos.iter().map(|&ino| Ok((ino, read(ino)?.unwrap_or_default()))))
    }

    /// Work that was taken and not finished is due again.
    pub fn retry_background_work(&mut self) {
        self.index.purges.retry();
        self.index.unsynced.retry();
    }

    /// Removes files whose objects have been destroyed from the purge queue.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn purged(&mut self, inos: &[u64]) -> Result<(), Error> {
        self.purged_except(inos, &[])
    }

    /// As [`Namespace::purged`], but these copies are `left`. They get stale marks, and go when their stores are back.
    pub(crate) fn purged_except(
        &mut self,
        inos: &[u64],
        left: &[(ObjectId, StoreNumber)],
    ) -> Result<(), Error> {
        let mut batch: Batch = left
            .iter()
            .map(|(object, store)| (record::stale_key(*object, *store), Some(Vec::new())))
            .collect();
        for (ino, purge) in self.purges_of(inos)? {
            batch.insert(record::purge_key(ino), None);
            for object in purge.copies().map(|(stripe, _)| ObjectId { ino, stripe }) {
                batch.insert(record::object_key(record::HISTORIES, object), None);
                if self.index.damaged.contains_key(&object) {
                    batch.insert(record::object_key(record::DAMAGE, object), None);
                }
            }
        }
        self.commit(batch)
    }
}

/// The incarnation in an [`OperationId::source`]: a mount uses its node's incarnation, and the daemon itself the bitwise complement.
fn incarnation_of(source: u64) -> u64 {
    if source >> 63 == 1 { !source } else { source }
}
