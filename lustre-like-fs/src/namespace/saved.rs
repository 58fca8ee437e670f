//! The records as snapshots have them. Pure.
//!
//! A snapshot copies nothing. The first change of a record after a snapshot *saves* its old value, for the snapshots
//! *after* those of the previous saved value and *until* the latest. A snapshot reads the saved value whose interval
//! holds it, and else the present one. File data is saved in the same way, under four kinds of key that have no
//! present value:
//!
//! ```text
//!  'z' ino:8 stripe:4 chunk:8   a `KeptChunk`, for a chunk that was overwritten; absent: it was zeros
//!  'X' ino:8 stripe:4 chunk:8   a *cut*: from this chunk on, those without a saved value of their own were holes
//!  'y' ino:8 stripe:4           the keeper that takes the object's chunks for the latest snapshot
//!  'Z' ino:8                    keeps the objects of a file that is gone
//! ```

use super::{Row, Store, read_all};
use crate::model::record::{self, SAVED, SAVED_BY_SNAPSHOT};
use crate::model::{Error, Inode, ObjectId, SnapshotId, decode};
use prost::Message;
use std::collections::BTreeMap;

pub const CHUNKS: &[u8] = b"z";
pub const CUTS: &[u8] = b"X";
pub const KEEPERS: &[u8] = b"y";
pub const OBJECTS: &[u8] = b"Z";
const ROWS_PER_SCAN: usize = 256;
/// A zero byte, which no name has, and the start of the interval.
const SUFFIX_BYTES: usize = 9;

/// An inode's quota tree. It tells who pays for old data, and which snapshots have the inode: those of the tree, of the
/// trees around that, and of the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope(pub u64);

impl Scope {
    /// Format 4 set all other bits with this one, which names no tree.
    const SPANS_TREES: u64 = 1 << 63;

    pub fn of(inode: &Inode) -> Scope {
        Scope(inode.tree | if inode.spans_trees { Scope::SPANS_TREES } else { 0 })
    }

    /// For old data of this scope's inode, which was in `tree` when the snapshot was taken. A restore from the trash may
    /// have moved it since, and that tree still pays.
    pub fn as_it_was_in(self, tree: u64) -> Scope {
        if self.spans_trees() { Scope(tree | Scope::SPANS_TREES) } else { self }
    }

    pub fn tree(self) -> u64 {
        self.0 & !Scope::SPANS_TREES
    }

    /// Whether any other snapshot may have the inode too.
    pub fn spans_trees(self) -> bool {
        self.0 & Scope::SPANS_TREES != 0
    }
}

#[derive(Clone, PartialEq, Message)]
struct SavedValue {
    #[prost(uint64, tag = "1")]
    until: u64,
    #[prost(uint64, tag = "2")]
    scope: u64,
    #[prost(uint64, tag = "3")]
    bytes: u64,
    #[prost(bytes = "vec", optional, tag = "4")]
    value: Option<Vec<u8>>,
    #[prost(bytes = "vec", tag = "5")]
    gaps: Vec<u8>,
}

/// The snapshots within an interval that do not need its data, because the file was in the trash. Each gap reaches from
/// after one snapshot until another.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gaps(Vec<[SnapshotId; 2]>);

impl Gaps {
    /// By the saved values of the inode to which `saved` belongs.
    pub fn within(store: &impl Store, saved: &Saved) -> Result<Gaps, Error> {
        let mut gaps = Vec::new();
        let most = saved.until.0.saturating_sub(saved.after.0) as usize;
        if most > 1 {
            let key = record::inode_key(owner_of(&saved.key));
            let from = stored_key(&key, saved.until.previous());
            for inode in scan_saved(store, &versions_prefix(&key), &from, most)? {
                if inode.until > saved.after && inode.decoded::<Inode>()?.is_some_and(|then| then.nlink == 0)
                {
                    gaps.push([inode.after, inode.until]);
                }
            }
        }
        Ok(Gaps(gaps))
    }

    pub fn contain(&self, snapshot: SnapshotId) -> bool {
        self.0.iter().any(|[after, until]| *after < snapshot && snapshot <= *until)
    }

    pub fn encode(&self) -> Vec<u8> {
        self.0.as_flattened().iter().flat_map(|id| id.0.to_be_bytes()).collect()
    }

    pub fn decode(bytes: &[u8]) -> Gaps {
        let pairs = bytes.as_chunks::<8>().0.as_chunks::<2>().0.iter();
        Gaps(pairs.map(|pair| pair.map(|id| SnapshotId(u64::from_be_bytes(id)))).collect())
    }
}

/// The value at a [`chunk_key`]. Format 4 has only the first field.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct KeptChunk {
    /// The inode that has the chunk; 0: it was zeros.
    #[prost(uint64, tag = "1")]
    pub keeper: u64,
    /// See [`crate::rpc::Chunks::lost_blocks`].
    #[prost(fixed64, tag = "2")]
    pub lost_blocks: u64,
}

/// The cuts of one object.
pub struct Cuts(Vec<Saved>);

impl Cuts {
    pub fn of(store: &impl Store, object: ObjectId) -> Result<Cuts, Error> {
        let prefix = [SAVED, &record::object_key(CUTS, object)].concat();
        scan_saved(store, &prefix, &prefix, usize::MAX).map(Cuts)
    }

    /// The chunk from which a snapshot has nothing of the present object.
    pub fn first_in(&self, snapshot: SnapshotId) -> Option<u64> {
        let own = self.0.iter().filter(|cut| cut.after < snapshot && snapshot <= cut.until);
        own.map(|cut| record::cookie_of(&cut.key)).min()
    }

    /// The last snapshot for which a chunk has been cut off.
    pub fn last_without(&self, chunk: u64) -> SnapshotId {
        let before = self.0.iter().filter(|cut| record::cookie_of(&cut.key) <= chunk);
        before.map(|cut| cut.until).max().unwrap_or(SnapshotId::NONE)
    }
}

/// A record's value, or its absence, in some snapshots.
#[derive(Clone)]
pub struct Saved {
    pub key: Vec<u8>,
    pub after: SnapshotId,
    pub until: SnapshotId,
    pub gaps: Gaps,
    pub scope: Scope,
    /// The file data that it keeps.
    pub bytes: u64,
    pub value: Option<Vec<u8>>,
}

impl Saved {
    /// A saved record that has no value and keeps no file data.
    pub fn empty(key: Vec<u8>, after: SnapshotId, until: SnapshotId, scope: Scope) -> Saved {
        Saved { key, after, until, gaps: Gaps::default(), scope, bytes: 0, value: None }
    }

    pub fn decode(stored_key: &[u8], value: &[u8]) -> Result<Saved, Error> {
        let SavedValue { until, scope, bytes, value, gaps } = decode(stored_key, value)?;
        let after = SnapshotId(!record::cookie_of(stored_key));
        let key = plain_key(&stored_key[SAVED.len()..]).to_vec();
        Ok(Saved {
            key,
            after,
            until: SnapshotId(until),
            gaps: Gaps::decode(&gaps),
            scope: Scope(scope),
            bytes,
            value,
        })
    }

    /// The keys under which it is stored and listed.
    pub fn keys(&self) -> [Vec<u8>; 2] {
        let stored = stored_key(&self.key, self.after);
        let listed = [&list_prefix(self.until)[..], &stored[SAVED.len()..]].concat();
        [stored, listed]
    }

    /// The values at its [`Saved::keys`].
    pub fn values(&self) -> [Vec<u8>; 2] {
        let (until, scope) = (self.until.0, self.scope.0);
        [
            SavedValue {
                until,
                scope,
                bytes: self.bytes,
                value: self.value.clone(),
                gaps: self.gaps.encode(),
            }
            .encode_to_vec(),
            scope.encode_to_vec(),
        ]
    }

    pub fn decoded<M: Message + Default>(&self) -> Result<Option<M>, Error> {
        self.value.as_ref().map(|value| decode(&self.key, value)).transpose()
    }
}

fn plain_key(suffixed: &[u8]) -> &[u8] {
    &suffixed[..suffixed.len().saturating_sub(SUFFIX_BYTES)]
}

fn versions_prefix(key: &[u8]) -> Vec<u8> {
    [SAVED, key, &[0]].concat()
}

/// The latest interval sorts first, because the store scans only forwards.
fn stored_key(key: &[u8], after: SnapshotId) -> Vec<u8> {
    [&versions_prefix(key)[..], &(!after.0).to_be_bytes()].concat()
}

/// The prefix of the list of what is saved until this snapshot. A removal moves entries to earlier snapshots, which
/// sort later, so a scan of several lists misses none.
pub fn list_prefix(until: SnapshotId) -> Vec<u8> {
    record::key(SAVED_BY_SNAPSHOT[0], !until.0, &[])
}

/// For the key of an entry in such a list: its snapshot, the key of the record, and that of its [`Saved`].
pub fn parse_listed(listed: &[u8]) -> Option<(SnapshotId, &[u8], Vec<u8>)> {
    let (until, suffixed) = listed.strip_prefix(SAVED_BY_SNAPSHOT)?.split_first_chunk()?;
    Some((SnapshotId(!u64::from_be_bytes(*until)), plain_key(suffixed), [SAVED, suffixed].concat()))
}

/// The inode that a key belongs to.
pub fn owner_of(key: &[u8]) -> u64 {
    key.get(1..).and_then(<[u8]>::first_chunk).copied().map_or(0, u64::from_be_bytes)
}

pub fn chunk_key(object: ObjectId, chunk: u64) -> Vec<u8> {
    [&record::object_key(CHUNKS, object)[..], &chunk.to_be_bytes()].concat()
}

pub fn cut_key(object: ObjectId, chunk: u64) -> Vec<u8> {
    [&record::object_key(CUTS, object)[..], &chunk.to_be_bytes()].concat()
}

pub fn objects_key(ino: u64) -> Vec<u8> {
    record::key(OBJECTS[0], ino, &[])
}

fn scan_saved(store: &impl Store, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Saved>, Error> {
    store.scan(prefix, from, limit)?.iter().map(|(key, value)| Saved::decode(key, value)).collect()
}

/// The first chunk of an object from `number` on that has a saved value, for any snapshot.
pub fn first_kept_chunk(store: &impl Store, object: ObjectId, number: u64) -> Result<Option<u64>, Error> {
    let [prefix, from] =
        [record::object_key(CHUNKS, object), chunk_key(object, number)].map(|key| [SAVED, &key].concat());
    Ok(scan_saved(store, &prefix, &from, 1)?.pop().map(|saved| record::cookie_of(&saved.key)))
}

/// Some saved values of a record, the latest first.
pub fn versions(store: &impl Store, key: &[u8], limit: usize) -> Result<Vec<Saved>, Error> {
    let prefix = versions_prefix(key);
    scan_saved(store, &prefix, &prefix, limit)
}

/// The saved value whose interval begins after exactly this snapshot.
pub fn version_after(store: &impl Store, key: &[u8], after: SnapshotId) -> Result<Option<Saved>, Error> {
    let key = stored_key(key, after);
    store.read(&key)?.map(|value| Saved::decode(&key, &value)).transpose()
}

/// The saved value that a snapshot has; `None` if it has the present one.
pub fn version_in(store: &impl Store, key: &[u8], snapshot: SnapshotId) -> Result<Option<Saved>, Error> {
    let saved = scan_saved(store, &versions_prefix(key), &stored_key(key, snapshot.previous()), 1)?.pop();
    Ok(saved.filter(|saved| saved.until >= snapshot))
}

/// The latest snapshot that was taken before an inode was created, as far as that still matters.
pub fn born_after(store: &impl Store, ino: u64) -> Result<SnapshotId, Error> {
    let first = version_after(store, &record::inode_key(ino), SnapshotId::NONE)?;
    Ok(first.filter(|first| first.value.is_none()).map_or(SnapshotId::NONE, |first| first.until))
}

/// [`Store::read`] in a snapshot.
pub fn read_in(store: &impl Store, key: &[u8], snapshot: SnapshotId) -> Result<Option<Vec<u8>>, Error> {
    let (saved, present) = (version_in(store, key, snapshot), store.read(key));
    saved?.map_or(present, |saved| Ok(saved.value))
}

/// [`Store::scan`] in a snapshot, which has no key from `end` on.
pub fn scan_in(
    store: &impl Store,
    prefix: &[u8],
    from: &[u8],
    end: Option<&[u8]>,
    limit: usize,
    snapshot: SnapshotId,
) -> Result<Vec<Row>, Error> {
    let (mut from, mut rows) = (from.to_vec(), Vec::new());
    let mut saved_from = [SAVED, &from].concat();
    while rows.len() < limit {
        let saved = store.scan(&[SAVED, prefix].concat(), &saved_from, ROWS_PER_SCAN);
        let (present, saved) = (store.scan(prefix, &from, ROWS_PER_SCAN)?, saved?);
        let saved: Vec<&[u8]> = saved.iter().map(|(key, _)| plain_key(&key[SAVED.len()..])).collect();
        // Both pages are complete up to this key.
        let ends =
            [present.get(ROWS_PER_SCAN - 1).map(|(key, _)| &key[..]), saved.get(ROWS_PER_SCAN - 1).copied()];
        let last = ends.into_iter().flatten().min().map(<[u8]>::to_vec);
        let mut page: BTreeMap<Vec<u8>, Option<Vec<u8>>> =
            present.into_iter().map(|(key, value)| (key, Some(value))).collect();
        let is_wanted =
            |key: &[u8]| last.as_deref().is_none_or(|last| key <= last) && end.is_none_or(|end| key < end);
        let changed =
            saved.chunk_by(|one, other| one == other).map(|same| same[0]).filter(|key| is_wanted(key));
        for saved in read_all(changed.map(|key| version_in(store, key, snapshot)))?.into_iter().flatten() {
            page.insert(saved.key, saved.value);
        }
        rows.extend(
            page.into_iter().filter(|(key, _)| is_wanted(key)).filter_map(|(key, value)| Some((key, value?))),
        );
        let Some(last) = last.filter(|last| end.is_none_or(|end| &last[..] < end)) else { break };
        (from, saved_from) = ([&last[..], &[0]].concat(), [SAVED, &last, &[1]].concat());
    }
    rows.truncate(limit);
    Ok(rows)
}
