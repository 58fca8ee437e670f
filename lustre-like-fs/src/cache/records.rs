//! The metadata records that a client holds under locks. They are a [`Store`] that fails with [`Error::Uncached`] where it
//! does not know, so the server's operations run on them unchanged.

mod rows;
mod summary;

use super::turn::Turn;
use crate::host::has_canary;
use crate::model::{
    Attr, DentryRecord, Error, FileEvent, FileState, Handle, Inode, InodeCounters, ListingRecord, record,
};
use crate::namespace::{Batch, Row, Store};
use crate::rpc::{self, CACHING_HANDLE, END_OF_LISTING, LockGrant, StridedRange};
use prost::Message;
use rows::Rows;
use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

/// The estimated memory of a cached inode, besides its keys and values.
const ENTRY_BYTES: usize = 900;

/// Size, blocks and time of last change of a file, where they are newer than its inode.
#[derive(Clone, Copy)]
pub struct SizeAndMtime {
    pub size: u64,
    pub blocks: u64,
    pub mtime: i64,
    /// Differs from `mtime` if that was set.
    pub ctime: i64,
}

impl SizeAndMtime {
    pub fn of(&Attr { size, blocks, mtime, ctime, .. }: &Attr) -> SizeAndMtime {
        SizeAndMtime { size, blocks, mtime, ctime }
    }
}

/// Differs each time that a lock is granted anew.
#[derive(Clone, Copy, PartialEq)]
pub struct LockGeneration(u64);

/// What the count of blocks in a cached extent is worth.
#[derive(Clone, Copy, PartialEq)]
pub enum BlockCount {
    /// It is right, except for the rounding of the last block.
    Counted,
    Guessed,
    /// It is guessed, and the file has been synced or closed since.
    Due,
}

/// The cache lock on one inode, and the records cached under it.
pub struct CachedInode {
    /// Only [`CachedInode::apply`] changes it.
    state: FileState,
    /// In the state `Ranges`, the bytes that may be written.
    pub ranges: Vec<StridedRange>,
    rows: Rows,
    /// The directory's names are all cached up to this cookie.
    pub listed: u64,
    all_xattrs: bool,
    pub last_used: Duration,
    pub is_being_revoked: bool,
    /// I/O and write-back buffers that rely on the lock.
    pub users: u32,
    /// Where the kernel may have pages, or a listing.
    pub pages: Option<Range<u64>>,
    /// Invalidations of pages that are under way, and how many this lock has seen.
    pub invalidations: (u32, u32),
    pub turn: Turn,
    /// When the latest write-back of a page began.
    pub written_back_at: Duration,
    /// One I/O request waits to use the lock alone, so no new request is admitted.
    pub is_reserved: bool,
    /// A descriptor or a mapping has used the page cache while the file was open for writing. Later descriptors then
    /// use it too: a direct one would drop its pages with each write, and when it is mapped.
    pub has_paged_users: bool,
    pub fills: Option<RecentFills>,
    /// Until when the kernel may use the attributes.
    pub valid_until: Duration,
    pub extent: Option<SizeAndMtime>,
    pub block_count: BlockCount,
    /// Changes whenever `extent` does, and is never the same for two entries.
    pub extent_version: u64,
    /// The file has taken over a spare under this lock, and no store has been sent a change of it.
    pub is_blank: bool,
    pub generation: LockGeneration,
    /// The request that has got the lock; for an inode that was created here, the latest one before that.
    pub since: rpc::RequestNumber,
    /// The version of the object map whose sync is recorded. What was seen before that may still arrive.
    pub synced_version: u64,
    pub voucher: Option<rpc::FileVoucher>,
    /// The count at the start of the last sync of all objects under this lock in exclusive mode.
    pub full_sync: Option<UntrackedChanges>,
    /// Direct writes since the last fsync, and between that and the one before.
    pub direct_writes: (u8, u8),
}

impl CachedInode {
    pub fn new(now: Duration, extent_version: u64) -> CachedInode {
        CachedInode {
            state: FileState::Unlocked,
            ranges: Vec::new(),
            rows: Rows::default(),
            listed: 0,
            all_xattrs: false,
            last_used: now,
            is_being_revoked: false,
            users: 0,
            pages: None,
            invalidations: (0, 0),
            turn: Turn::default(),
            written_back_at: Duration::ZERO,
            is_reserved: false,
            has_paged_users: false,
            fills: None,
            valid_until: Duration::ZERO,
            extent: None,
            block_count: BlockCount::Counted,
            extent_version,
            generation: LockGeneration(extent_version),
            since: 0,
            synced_version: 0,
            voucher: None,
            is_blank: false,
            full_sync: None,
            direct_writes: (0, 0),
        }
    }

    /// For an inode that this client has created: it owns the inode, and has all its records.
    pub fn complete(mut self) -> CachedInode {
        self.apply(FileEvent::Own);
        CachedInode { listed: END_OF_LISTING, all_xattrs: true, ..self }
    }

    pub fn state(&self) -> FileState {
        self.state
    }

    pub fn apply(&mut self, event: FileEvent) {
        self.state = self.state.after(event);
    }

    pub fn is_exclusive(&self) -> bool {
        self.state == FileState::Exclusive
    }

    /// Whether it keeps the records, and with `changes` may also change them.
    pub fn covers(&self, changes: bool) -> bool {
        self.state.allows(if changes { FileEvent::Own } else { FileEvent::Fill })
    }

    /// A revocation forgets the pages when it begins, and may need seconds to write them back.
    pub fn may_have_pages(&self) -> bool {
        self.pages.is_some() || (self.invalidations.0 > 0 && !has_canary!(ForgetsRevokedPages))
    }

    /// Whether a mapping may have stored into the file's pages under this lock.
    pub fn may_be_stored_into(&self) -> bool {
        self.state != FileState::Caching && self.summary().is_none_or(|inode| inode.writers > 0)
    }

    /// Whether this node has not changed the file's data under the lock.
    pub fn is_unwritten(&self) -> bool {
        self.generation == LockGeneration(self.extent_version)
    }

    /// The inode now has the results of all writes, as if the lock were new.
    pub fn settle(&mut self, synced_version: u64) {
        (self.extent, self.generation, self.synced_version) =
            (None, LockGeneration(self.extent_version), synced_version);
    }

    pub fn bytes(&self) -> usize {
        ENTRY_BYTES + self.rows.bytes()
    }

    pub fn caches(&self) -> bool {
        self.covers(false)
    }

    /// Whether a record with this key would be here if it existed.
    fn has_all(&self, key: &[u8]) -> bool {
        match &key[..1] {
            record::NAMES | record::LISTINGS => self.listed == END_OF_LISTING,
            record::XATTRS => self.all_xattrs,
            record::OPENS => true,
            _ => false,
        }
    }

    /// The cached record or its known absence; `None` if the cache cannot tell.
    pub fn get(&self, key: &[u8]) -> Option<Option<Cow<'_, [u8]>>> {
        let is_unknown =
            self.rows.has_damaged_names() && matches!(&key[..1], record::NAMES | record::LISTINGS);
        self.rows.get(key).or(self.has_all(key).then_some(None)).filter(|_| !is_unknown)
    }

    pub fn decoded<M: Message + Default>(&self, key: &[u8]) -> Option<M> {
        M::decode(&*self.get(key)??).ok()
    }

    pub fn inode(&self, ino: u64) -> Option<Inode> {
        self.decoded(&record::inode_key(ino))
    }

    pub fn summary(&self) -> Option<&summary::InodeSummary> {
        self.rows.summary()
    }

    /// The inode's attributes; `None` unless all of them are here.
    pub fn attributes(&self) -> Option<Attr> {
        let summary::InodeSummary { attr, is_stale, .. } = self.summary()?;
        match self.extent {
            Some(SizeAndMtime { size, blocks, mtime, ctime }) => {
                Some(Attr { size, blocks, mtime, ctime: attr.ctime.max(ctime), ..*attr })
            }
            None => (!is_stale).then(|| attr.clone()),
        }
    }

    pub fn has_writers(&self) -> bool {
        self.summary().is_some_and(|inode| inode.writers > 0)
    }

    pub fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        if value.is_none() && self.has_all(&key) { self.rows.forget(&key) } else { self.rows.set(key, value) }
    }

    /// Drops all records but the names that are listed without a gap. The directory's cookies end at `last_cookie`.
    pub fn keep_listing(&mut self, last_cookie: u64) {
        self.listed = self.listed.min(last_cookie);
        self.rows.keep_names(self.listed);
    }

    /// Applies the present record of a name to what [`CachedInode::keep_listing`] has left.
    pub fn update_listed_name(&mut self, directory: u64, rpc::MetadataRow { key, value }: rpc::MetadataRow) {
        let Some(DentryRecord { cookie, .. }) = self.decoded(&key) else { return };
        let listing = record::listing_key(directory, cookie);
        let link = value.as_deref().and_then(|value| DentryRecord::decode(value).ok());
        // A name that was removed and created again has a later cookie, and comes with the rest of the listing.
        match link.filter(|link| link.cookie == cookie).zip(self.decoded::<ListingRecord>(&listing)) {
            Some((DentryRecord { ino, kind, .. }, old)) => {
                self.set(listing, Some(ListingRecord { ino, kind, ..old }.encode_to_vec()));
                self.set(key, value);
            }
            None => [key, listing].iter().for_each(|key| self.rows.forget(key)),
        }
    }

    /// Adds a listing of the same version of the directory.
    pub fn add_listing(&mut self, names: CachedInode) {
        self.rows.add_names(names.rows);
        self.listed = self.listed.max(names.listed);
    }

    pub fn is_open(&self, ino: u64) -> bool {
        self.opening_nodes(ino).next().is_some()
    }

    /// The node of each handle. Only an exclusive lock comes with those of other nodes.
    pub fn opening_nodes(&self, ino: u64) -> impl Iterator<Item = u32> {
        let prefix = record::opens_prefix(ino);
        self.rows.range(prefix.clone(), &prefix).filter_map(|(key, _)| Some(record::open_of_key(key)?.node))
    }

    /// For one of this cache's writers: whether the lock is exclusive although another client has the file open for
    /// writing too.
    pub fn excludes_other_writer(&self, ino: u64, own_node: u32) -> bool {
        if !self.is_exclusive() || self.summary().is_some_and(|inode| inode.writers <= 1) {
            return false;
        }
        let prefix = record::opens_prefix(ino);
        let writers = self.rows.range(prefix.clone(), &prefix).filter(|(_, kind)| *kind == record::WRITER);
        writers.filter_map(|(key, _)| record::open_of_key(key)).any(|handle| !is_own(&handle, own_node))
    }

    /// Adds what a grant has and this entry lacks. What is here already may have been changed since the server read it.
    pub fn merge(&mut self, grant: LockGrant, own_node: u32) {
        let (had_records, was_exclusive) = (self.caches(), self.is_exclusive());
        self.apply(FileEvent::Granted(FileState::of(rpc::mode_of(grant.mode), grant.range.is_some())));
        self.ranges.extend(grant.range);
        for rpc::MetadataRow { key, value } in grant.rows {
            let is_new = match record::open_of_key(&key) {
                Some(handle) if is_own(&handle, own_node) => !had_records,
                Some(_) => self.is_exclusive() && !was_exclusive,
                None if self.has_all(&key) => false,
                None => {
                    self.rows.add(key, value);
                    continue;
                }
            };
            if is_new {
                self.set(key, value);
            }
        }
        self.voucher = grant.voucher.or(self.voucher);
        self.all_xattrs |= grant.all_xattrs;
        if grant.listed_after <= self.listed {
            self.listed = self.listed.max(grant.listed);
        }
    }
}

fn is_own(handle: &Handle, own_node: u32) -> bool {
    handle.node == own_node && handle.handle & CACHING_HANDLE != 0
}

#[derive(Default)]
pub struct InodeCache {
    /// Boxed, because a table under constant change grows to several slots for each entry.
    pub entries: HashMap<u64, Box<CachedInode>, foldhash::fast::FixedState>,
    /// The numbers for new inodes.
    pub inos: Range<u64>,
    pub spare_inos: Option<crate::model::Extent>,
    /// The sum of the entries' sizes.
    pub bytes: usize,
    pub extent_versions: u64,
}

impl InodeCache {
    pub fn insert(&mut self, lock: rpc::LockRef, now: Duration, prepare: fn(CachedInode) -> CachedInode) {
        self.extent_versions += 1;
        let entry = prepare(CachedInode::new(now, self.extent_versions));
        self.bytes += entry.bytes();
        self.entries.insert(lock.ino, Box::new(CachedInode { since: lock.number, ..entry }));
    }

    pub fn cached(&self, ino: u64) -> Option<&CachedInode> {
        self.entries.get(&ino).map(Box::as_ref).filter(|entry| entry.caches())
    }

    pub fn exclusive(&self, ino: u64) -> Option<&CachedInode> {
        self.cached(ino).filter(|entry| entry.is_exclusive())
    }

    fn covering(&self, key: &[u8]) -> Result<&CachedInode, Error> {
        record::lock_of(key).and_then(|ino| self.cached(ino)).ok_or(Error::Uncached)
    }
}

impl Store for InodeCache {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if key == record::COUNTERS {
            return Ok(Some(
                InodeCounters { next_ino: self.inos.start, ..InodeCounters::default() }.encode_to_vec(),
            ));
        }
        Ok(self.covering(key)?.get(key).ok_or(Error::Uncached)?.map(Cow::into_owned))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let entry = self.covering(prefix)?;
        let is_known = match &prefix[..1] {
            record::OPENS => entry.is_exclusive(),
            record::XATTRS => entry.all_xattrs,
            _ => false,
        };
        let rows =
            entry.rows.range(prefix.into(), from).take(limit).map(|(key, value)| (key.into(), value.into()));
        if is_known { Ok(rows.collect()) } else { Err(Error::Uncached) }
    }

    /// A listing may end early, as a server's does.
    fn names_after(
        &self,
        directory: u64,
        cookie: u64,
        limit: usize,
    ) -> Result<Vec<(u64, ListingRecord)>, Error> {
        let entry =
            self.cached(directory).filter(|entry| !entry.rows.has_damaged_names()).ok_or(Error::Uncached)?;
        let names =
            entry.rows.names_after(cookie).take_while(|(cookie, _)| *cookie <= entry.listed).take(limit);
        let names = Vec::from_iter(names.map(|(cookie, listed)| (cookie, listed.clone())));
        if entry.listed == END_OF_LISTING || !names.is_empty() { Ok(names) } else { Err(Error::Uncached) }
    }

    /// Changes go through [`super::state::CacheState`], which logs them.
    fn commit(&mut self, _: Batch) -> Result<(), Error> {
        Err(Error::Uncached)
    }
}

/// Changes whenever a file's data may have changed: with each write on this node, and with each new lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DataVersion(pub u64);

/// The pages that have been filled since the last write through the page cache.
pub struct RecentFills {
    /// `None` if several threads have asked for them, or an unknown one.
    pub thread: Option<u32>,
    pub range: Range<u64>,
}

impl RecentFills {
    pub const UNKNOWN: RecentFills = RecentFills { thread: None, range: 0..u64::MAX };
}

/// Counts the changes that may be unsynced and are not in the client's table of unsynced writes.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct UntrackedChanges(pub u64);
