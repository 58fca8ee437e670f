//! The core of the metadata server: requests in, replies out, over a [`Store`].
//!
//! Invariants: each request is one batch, so a crash leaves all of it or nothing; a change that carries an
//! [`Operation`] happens once, however often it is asked, because its reply is kept in the same batch.

mod index;

use super::change::Change;
use super::record::{self, DIRECTORY, Inode, NodeRecord, ROOT};
use super::store::{Batch, Store};
use crate::error::Error;
use crate::layout::Layout;
use crate::rpc::{FileLock, LockOwner, MetadataResponse, Reclaim};
use crate::wire::{Handle, MetaReply, MetaRequest, MetaVerb, Operation};
use base::{Incarnation, NodeId};
use index::Index;
use prost::Message;
use rustix::io::Errno;
use std::collections::{HashMap, VecDeque};

/// Replies kept for each source of changes. A mount has far fewer requests under way.
pub const REPLIES_PER_SOURCE_MAX: usize = 4_096;
const INOS_RESERVED: u64 = 1 << 16;
const REPLACED_KEPT_NS: u64 = 3_000_000_000;

/// The namespace of the filesystem.
pub struct Namespace<S> {
    store: S,
    servers: Vec<NodeId>,
    /// The kept replies of each source, oldest first.
    kept: HashMap<(u32, u64), VecDeque<u64>>,
    pub(super) index: Index,
    commits: u64,
    keeps_replaced: bool,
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
        let mut kept: HashMap<(u32, u64), VecDeque<u64>> = HashMap::new();
        for (key, _) in store.scan(record::REPLIES, record::REPLIES, usize::MAX)? {
            if let Some(operation) = record::operation_of_key(&key) {
                let source = (operation.node, operation.source);
                kept.entry(source).or_default().push_back(operation.sequence);
            }
        }
        let mut index = Index::default();
        for prefix in Index::PREFIXES {
            store
                .scan(prefix, prefix, usize::MAX)?
                .iter()
                .for_each(|(key, value)| index.follow(key, Some(value)));
        }
        let mut namespace =
            Namespace { store, servers: Vec::new(), kept, index, commits: 0, keeps_replaced: false };
        namespace.reserve_inos()?;
        Ok(namespace)
    }

    pub(super) fn exists_in(store: &S) -> Result<bool, Error> {
        Ok(store.read(&record::inode_key(ROOT))?.is_some())
    }

    /// Moves on to a fresh, durably reserved block of inode numbers. Objects are named by these numbers, and may survive a
    /// power cut that their inodes do not.
    fn reserve_inos(&mut self) -> Result<(), Error> {
        self.change(0, |change| {
            let mut counters = change.counters()?;
            // Format 1 reserved nothing.
            counters.next_ino =
                if counters.reserved == 0 { counters.next_ino + INOS_RESERVED } else { counters.reserved };
            counters.reserved = counters.next_ino + INOS_RESERVED;
            change.write(record::COUNTERS.to_vec(), counters.encode_to_vec());
            Ok(())
        })?;
        self.store.sync().inspect_err(|_| self.index.inos_left = 0)
    }

    /// From now on a file that a rename replaces stays for a few seconds, without a name. The kernel opens a path in several
    /// requests, and one that has looked the name up must still find the inode.
    pub(super) fn keep_replaced_files(&mut self) {
        self.keeps_replaced = true;
    }

    pub(super) fn expire_replaced_files(&mut self, now: i64) -> Result<(), Error> {
        let expired = self
            .index
            .replaced
            .iter()
            .filter(|(time, _)| time.abs_diff(now.unsigned_abs()) >= REPLACED_KEPT_NS);
        let handles: Vec<Handle> =
            expired.map(|&(handle, ino)| Handle { ino, node: 0, incarnation: 0, handle }).collect();
        self.change(now, |change| handles.iter().try_for_each(|handle| change.release(handle).map(drop)))
    }

    /// Batches committed since it was opened.
    pub(super) fn commits(&self) -> u64 {
        self.commits
    }

    pub(super) fn servers(&self) -> &[NodeId] {
        &self.servers
    }

    /// The object servers that new files may be laid out over, ordered by node number.
    pub fn set_servers(&mut self, servers: Vec<NodeId>) {
        self.servers = servers;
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

    pub(super) fn try_handle(&mut self, now: i64, request: MetaRequest) -> Result<MetaReply, Error> {
        if let Some(reply) = self.remembered(request.operation.as_ref())? {
            return Ok(reply);
        }
        if self.index.inos_left == 0 && matches!(request.verb, Some(MetaVerb::Create(_))) {
            self.reserve_inos()?;
        }
        let mut change = Change::new(&self.store, now, (request.uid, request.gid), &self.servers);
        change.keeps_replaced = self.keeps_replaced;
        let reply = answer(&mut change, request.verb.ok_or(Errno::NOSYS)?)?;
        let mut batch = change.into_batch();
        if !batch.is_empty() {
            if let Some(operation) = &request.operation {
                self.keep(operation, &reply, &mut batch);
            }
            self.commit(batch)?;
        }
        Ok(reply)
    }

    /// Runs an idempotent operation as one batch.
    pub(super) fn change<T>(
        &mut self,
        now: i64,
        work: impl FnOnce(&mut Change<'_, S>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut change = Change::new(&self.store, now, (0, 0), &self.servers);
        let result = work(&mut change)?;
        let batch = change.into_batch();
        self.commit(batch).map(|()| result)
    }

    /// Adds the object map to a reply about a regular file. A stored reply is brought up to date, to match it.
    pub(super) fn respond(&mut self, reply: MetaReply) -> Result<MetadataResponse, Error> {
        let ino = reply.layout.as_ref().and(reply.attr.as_ref()).map(|attr| attr.ino);
        Ok(match self.inodes(ino.as_slice())?.pop() {
            Some(inode) => MetadataResponse {
                reply: Change::<S>::reply(&inode),
                objects: inode.objects,
                ..MetadataResponse::default()
            },
            None => reply.into(),
        })
    }

    /// Those of them that exist.
    pub(super) fn inodes(&mut self, inos: &[u64]) -> Result<Vec<Inode>, Error> {
        self.change(0, |change| {
            inos.iter().filter_map(|&ino| change.record(&record::inode_key(ino)).transpose()).collect()
        })
    }

    /// Some inodes from this number on, in order.
    pub(super) fn inodes_from(&self, first: u64) -> Result<Vec<Inode>, Error> {
        let rows = self.store.scan(record::INODES, &record::inode_key(first), 1_024)?;
        rows.iter().map(|(key, value)| super::change::decode(key, value)).collect()
    }

    fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        if batch.is_empty() {
            return Ok(());
        }
        let indexed = batch.iter().filter(|(key, _)| Index::PREFIXES.contains(&&key[..1]));
        let indexed: Vec<_> = indexed.map(|(key, value)| (key.clone(), value.clone())).collect();
        self.store.commit(batch)?;
        self.commits += 1;
        indexed.iter().for_each(|(key, value)| self.index.follow(key, value.as_deref()));
        Ok(())
    }

    fn remembered(&self, operation: Option<&Operation>) -> Result<Option<MetaReply>, Error> {
        let Some(operation) = operation else { return Ok(None) };
        let key = record::reply_key(operation);
        let reply = self.store.read(&key)?;
        reply.map(|value| super::change::decode(&key, &value)).transpose()
    }

    /// Adds the reply to the batch of its change, and drops the source's oldest beyond the maximum.
    fn keep(&mut self, operation: &Operation, reply: &MetaReply, batch: &mut Batch) {
        batch.insert(record::reply_key(operation), Some(reply.encode_to_vec()));
        let kept = self.kept.entry((operation.node, operation.source)).or_default();
        kept.push_back(operation.sequence);
        if kept.len() > REPLIES_PER_SOURCE_MAX
            && let Some(sequence) = kept.pop_front()
        {
            batch.insert(record::reply_key(&Operation { sequence, ..*operation }), None);
        }
    }

    /// Drops every handle and lock whose node's life has ended (`is_over(node, incarnation)`), and forgets what was kept for
    /// those lives. Files without a name that only they held go too.
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub fn drop_lives(&mut self, now: i64, is_over: impl Fn(NodeId, u64) -> bool) -> Result<(), Error> {
        let mut batch = Batch::new();
        self.kept.retain(|&(node, source), sequences| {
            let over = is_over(NodeId(node), incarnation_of(source));
            for &sequence in sequences.iter().filter(|_| over) {
                batch.insert(record::reply_key(&Operation { node, source, sequence }), None);
            }
            !over
        });
        self.commit(batch)?;
        let handles = self.index.handles.iter().filter_map(|key| record::open_of_key(key));
        let ended: Vec<Handle> =
            handles.filter(|handle| is_over(NodeId(handle.node), handle.incarnation)).collect();
        self.change(now, |change| ended.iter().try_for_each(|handle| change.release(handle).map(drop)))?;
        for (node, record) in self.index.nodes.clone() {
            if record.lock_user.is_some_and(|incarnation| is_over(node, incarnation)) {
                self.put_node(node, NodeRecord { lock_user: None, ..record })?;
            }
        }
        self.drop_locks(|lock| is_over(NodeId(lock.owner.node), lock.owner.incarnation))
    }

    fn drop_locks(&mut self, ends: impl Fn(&FileLock) -> bool) -> Result<(), Error> {
        let locked = self.index.locked.clone();
        self.change(0, |change| locked.into_iter().try_for_each(|ino| change.drop_locks(ino, &ends)))
    }

    pub(super) fn node(&self, node: NodeId) -> NodeRecord {
        self.index.nodes.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn put_node(&mut self, node: NodeId, record: NodeRecord) -> Result<(), Error> {
        let changed =
            (record != self.node(node)).then(|| (record::node_key(node), Some(record.encode_to_vec())));
        self.commit(changed.into_iter().collect())
    }

    /// Records that the owner's node has to reclaim its locks when the `server`'s node restarts. True if that is new.
    pub(super) fn note_lock_user(&mut self, owner: LockOwner, server: Incarnation) -> Result<bool, Error> {
        let (node, lock_user) = (NodeId(owner.node), Some(owner.incarnation));
        let is_new = self.node(node).lock_user < lock_user;
        if is_new {
            self.put_node(node, NodeRecord { lock_user, locks_known_in: server.0, ..self.node(node) })?;
        }
        Ok(is_new)
    }

    /// The grace period: a power cut may have lost lock records, and some live node has not sent its own yet.
    pub(super) fn awaits_reclaims(&self, server: Incarnation) -> bool {
        self.index.nodes.values().any(|node| node.lock_user.is_some() && node.locks_known_in != server.0)
    }

    /// Returns the locks that `node` holds.
    pub(super) fn reclaim(
        &mut self,
        node: NodeId,
        server: Incarnation,
        reclaim: &Reclaim,
    ) -> Result<Vec<FileLock>, Error> {
        let record = self.node(node);
        if record.lock_user.is_some() && record.locks_known_in != server.0 {
            if reclaim.known {
                self.drop_locks(|lock| lock.owner.node == node.0)?;
                let mut files = reclaim.held.chunk_by(|one, other| one.ino == other.ino);
                self.change(0, |change| files.try_for_each(|held| change.restore_locks(held[0].ino, held)))?;
            }
            self.put_node(node, NodeRecord { locks_known_in: server.0, ..record })?;
        }
        let locked = self.index.locked.clone();
        let all: Vec<Vec<FileLock>> =
            self.change(0, |change| locked.into_iter().map(|ino| change.locks(ino)).collect())?;
        Ok(all.into_iter().flatten().filter(|lock| lock.owner.node == node.0).collect())
    }

    /// At most `limit` files whose objects are to be destroyed. They are not returned again before
    /// [`Namespace::retry_background_work`].
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn take_purges(&mut self, limit: usize) -> Result<Vec<(u64, Layout)>, Error> {
        let inos = self.index.purges.take(limit);
        self.change(0, |change| {
            inos.into_iter()
                .map(|ino| Ok((ino, change.record(&record::purge_key(ino))?.unwrap_or_default())))
                .collect()
        })
    }

    /// Work that was taken and not finished is due again.
    pub fn retry_background_work(&mut self) {
        self.index.purges.retry();
        self.index.unsynced.retry();
    }

    /// The objects of these files are gone.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn purged(&mut self, inos: &[u64]) -> Result<(), Error> {
        self.commit(inos.iter().map(|&ino| (record::purge_key(ino), None)).collect())
    }
}

/// A mount's source of changes is its node's incarnation, and the daemon's own source is the complement.
fn incarnation_of(source: u64) -> u64 {
    if source >> 63 == 1 { !source } else { source }
}

/// One verb, one method; see `ops/`.
fn answer<S: Store>(change: &mut Change<'_, S>, verb: MetaVerb) -> Result<MetaReply, Error> {
    match verb {
        MetaVerb::Lookup(place) => change.lookup(&place),
        MetaVerb::Getattr(ino) => change.getattr(ino),
        MetaVerb::Setattr(setattr) => change.setattr(&setattr),
        MetaVerb::Readlink(ino) => change.readlink(ino),
        MetaVerb::Create(create) => change.create(create),
        MetaVerb::Unlink(place) => change.unlink(&place),
        MetaVerb::Rmdir(place) => change.rmdir(&place),
        MetaVerb::Rename(rename) => change.rename(&rename),
        MetaVerb::Link(link) => change.link(&link),
        MetaVerb::Open(handle) => change.open(&handle, false),
        MetaVerb::Release(handle) => change.release(&handle),
        MetaVerb::Readdir(readdir) => change.readdir(&readdir),
        MetaVerb::Setxattr(setxattr) => change.setxattr(setxattr),
        MetaVerb::Getxattr(place) => change.getxattr(&place),
        MetaVerb::Listxattr(ino) => change.listxattr(ino),
        MetaVerb::Removexattr(place) => change.removexattr(&place),
        MetaVerb::Sync(()) => Ok(MetaReply::default()),
        MetaVerb::SetPattern(set) => change.set_pattern(set),
        MetaVerb::Statfs(()) => change.statfs(),
    }
}
