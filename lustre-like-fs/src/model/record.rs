//! The records of the metadata store and their keys. Integers in keys are big-endian, so that keys sort as numbers do.
//!
//! ```text
//!  'i' ino:8                                          -> Inode
//!  'd' directory:8 name                               -> DentryRecord     a name
//!  'c' directory:8 cookie:8                           -> ListingRecord    the same name, in the directory's order
//!  'x' ino:8 name                                     -> value            an extended attribute
//!  'b' ino:8                                          -> data crc32c:4    inline data
//!  'o' ino:8 node:4 incarnation:8 handle:8            -> "w" or empty     an open file; node 0: kept from time `handle`
//!  'q' ino:8                                          -> PurgeRecord      objects of a file that is gone, to be destroyed
//!  's' ino:8 stripe:4 store:4                         -> "e" or empty     a stale copy; e: its store was replaced
//!  'v' ino:8 stripe:4                                 -> ObjectHistory
//!  'e' ino:8 stripe:4                                 -> DamageRecord     damage that could not be repaired
//!  'u' ino:8                                          -> "c" or empty     written and not yet seen on disk; c: closed
//!  'l' ino:8                                          -> FileLocksRecord
//!  'n' store:8                                        -> NodeRecord
//!  'r' node:4 source:8 sequence:8                     -> MetaReply        what a change was answered with
//!  'm'                                                -> InodeCounters
//!  'g'                                                -> Settings
//!  'f'                                                -> varint           the format in effect; absent: 2
//!  'w'                                                -> ScrubRecord
//!  'W' store:8                                        -> StoreScrub
//!  'G'                                                -> StorageSettings
//!  'p' kind:1 number:4 ino:8                          -> empty            a file in a list of the store index
//!  'P' kind:1 number:4                                -> FileCounters     of such a list, a node, or all files
//!  'I'                                                -> StoreIndexState
//!  'Q' id:8 kind:1                                    -> QuotaRecord
//!  'O' directory:8                                    -> FormerTree       where a removed quota tree was
//!  'U' id:8 kind:1                                    -> Usage            of the inodes counted; a tree's own
//!  'A'                                                -> varint           the inodes below this number are counted
//!  'B'                                                -> varint           the inodes below have true block counts
//!  'C'                                                -> varint           how often the usage has been corrected
//!  't' removed:8 ino:8 serial:4                       -> TrashEntry       the trash, oldest first
//!  'T' directory:8 name 0 !removed:8 ino:8 serial:4   -> TrashEntry       the same entry, by its name
//!  'E'                                                -> varint           the number of the latest snapshot
//!  'S' snapshot:8                                     -> Snapshot
//!  'Y' directory:8                                    -> SnapshotPolicy
//!  'H' key 0 !after:8                                 -> SavedValue       a record as some snapshots have it
//!  'j' !until:8 key 0 !after:8                        -> varint           the same, by snapshot; its scope
//!  'J' scope:8 until:8 after:8 gaps                   -> varint           the bytes of data that such records keep
//!  'K' keeper:8 chunk:8                               -> empty            a chunk whose space is to be freed
//!  'Z' anchor:8                                       -> AnchorState
//!  'z' anchor:8 kind:1 ino:8 [region:8]               -> see undo::RowKind
//!  'R'                                                -> empty            restored from a dump, and not yet audited
//!  'a'                                                -> AppliedPosition  this member's place in the Raft log
//! ```

use super::layout::{Layout, StripePattern};
use super::quota::{Limits, Subject};
use super::{
    Attr, EntryName, Error, FileLock, Handle, InlineData, NamesVersion, ObjectId, ObjectMap, ObjectRef,
    OperationId, StoreNumber, SurveyCursor,
};
use bytes::Buf;
use prost::Message;

#[doc(hidden)]
pub use crate::compat::mds_record::*;

/// The inode number of the root directory.
pub const ROOT: u64 = 1;
/// Bits of a mode that tell the kind of file (S_IFMT).
pub const KIND_MASK: u32 = 0o170_000;
/// A directory.
pub const DIRECTORY: u32 = 0o040_000;
/// A regular file.
pub const REGULAR: u32 = 0o100_000;
/// A symbolic link.
pub const SYMLINK: u32 = 0o120_000;
/// The set-group-id bit; on a directory: new files take its group.
pub const SETGID: u32 = 0o2000;
/// The first cookie of a directory entry; `.` and `..` have 1 and 2.
pub const COOKIE_FIRST: u64 = 16;
/// What a directory says its size is.
const DIRECTORY_BYTES: u64 = 4096;

/// A file, directory, link or special file.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Inode {
    /// Its number; never used again. The top 16 bits are 0, reserved for the number of a metadata shard.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// Kind and permission bits.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// Names (a directory: 2 and one for each directory in it).
    #[prost(uint32, tag = "3")]
    pub nlink: u32,
    /// Owner.
    #[prost(uint32, tag = "4")]
    pub uid: u32,
    /// Group.
    #[prost(uint32, tag = "5")]
    pub gid: u32,
    /// Device number of a special file.
    #[prost(uint32, tag = "6")]
    pub rdev: u32,
    /// Access time in nanoseconds since 1970. Reads do not update it.
    #[prost(sint64, tag = "7")]
    pub atime: i64,
    /// Modification time; later writes may be known to the objects only.
    #[prost(sint64, tag = "8")]
    pub mtime: i64,
    /// Change time.
    #[prost(sint64, tag = "9")]
    pub ctime: i64,
    /// Target of a symbolic link.
    #[prost(bytes = "vec", tag = "10")]
    pub target: Vec<u8>,
    /// Where a regular file's bytes lie.
    #[prost(message, optional, tag = "11")]
    pub layout: Option<Layout>,
    /// How files made in this directory are laid out.
    #[prost(message, optional, tag = "12")]
    pub pattern: Option<StripePattern>,
    /// The directory above this directory.
    #[prost(uint64, tag = "13")]
    pub parent: u64,
    /// Names in this directory.
    #[prost(uint64, tag = "14")]
    pub entries: u64,
    /// The cookie of the next name.
    #[prost(uint64, tag = "15")]
    pub next_cookie: u64,
    /// Which objects of the layout may exist.
    #[prost(message, optional, tag = "16")]
    pub(crate) objects: Option<ObjectMap>,
    /// Open handles that may write.
    #[prost(uint32, tag = "18")]
    pub writers: u32,
    /// The inode's most recent name, for messages.
    #[prost(message, optional, tag = "19")]
    pub last_name: Option<EntryName>,
    /// Lets readers skip the search for extended attributes.
    #[prost(bool, tag = "20")]
    pub never_had_xattrs: bool,
    /// Made with O_TMPFILE and not linked yet.
    #[prost(bool, tag = "21")]
    pub awaits_name: bool,
    /// The number of copies of a file's data, or of new files in a directory; 0: as the filesystem's settings say.
    #[prost(uint32, tag = "22")]
    pub copies: u32,
    /// The nearest directory with a quota that contains it, or is it; 0: none.
    #[prost(uint64, tag = "23")]
    pub(crate) tree: u64,
    /// The size of its extended attributes when one was last set or removed.
    #[prost(uint64, tag = "24")]
    pub(crate) xattr_bytes: u64,
    /// Its entries in the trash. They keep it as its names do.
    #[prost(uint32, tag = "25")]
    pub(crate) trashed: u32,
    /// The directory has snapshots, so it cannot be removed.
    #[prost(bool, tag = "26")]
    pub(crate) has_snapshots: bool,
    /// It has or had a name outside its `tree`, so any snapshot may have it.
    #[prost(bool, tag = "27")]
    pub(crate) spans_trees: bool,
    /// The file is gone, but snapshots need its objects.
    #[prost(bool, tag = "28")]
    pub(crate) is_retained: bool,
    /// Not 0 for a *keeper*, which has the overwritten chunks of one object: how many saved records refer to it.
    #[prost(uint64, tag = "29")]
    pub(crate) keeps: u64,
    #[prost(message, optional, boxed, tag = "30")]
    pub(crate) undo: Option<Box<super::undo::UndoRecord>>,
    /// The run that has opened all of its handles with [`crate::rpc::undo::JOB_HANDLE`]; 0 if several have.
    #[prost(fixed64, tag = "31")]
    pub(crate) writing_run: u64,
    /// Only for a keeper, and only if all its chunks were recorded with the sequence numbers of their writes.
    #[prost(message, optional, tag = "32")]
    pub(crate) kept_writes: Option<KeptWrites>,
}

/// A keeper's inode has this for its recorded writes. A client sends one with the chunks that it has written.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct KeptWrites {
    /// The highest sequence number of the writes; 0 from a primary that does not tell it.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// How often the leader has given up the unrecorded writes. A client sends the count from before it wrote.
    #[prost(uint64, tag = "2")]
    pub round: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct QuotaRecord {
    #[prost(message, required, tag = "1")]
    pub limits: Limits,
    /// For a directory quota: the [`Inode::tree`] of the directory's parent.
    #[prost(uint64, tag = "2")]
    pub outer: u64,
    /// The inodes below the directory are still being assigned to their tree.
    #[prost(bool, tag = "3")]
    pub is_changing: bool,
    /// The quota is being removed: the inodes get the `outer` tree, and then this record is deleted.
    #[prost(bool, tag = "4")]
    pub is_removed: bool,
}

/// A directory quota that has been removed, alone or with its directory.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct FormerTree {
    /// Its [`QuotaRecord::outer`].
    #[prost(uint64, tag = "1")]
    pub outer: u64,
    /// The latest snapshot that was taken before its removal.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Its limits, while its directory is in the trash and has not been restored.
    #[prost(message, optional, tag = "3")]
    pub limits: Option<Limits>,
}

/// The copies that a removed file has left. Its first two fields are a [`Layout`], which is all that format 1 has.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PurgeRecord {
    #[prost(uint64, tag = "1")]
    pub stripe_size: u64,
    /// The store of each object's first copy; 0: there is no such object.
    #[prost(uint32, repeated, tag = "2")]
    pub osts: Vec<u32>,
    /// The other copies: stripe and store, in turn.
    #[prost(uint32, repeated, tag = "3")]
    pub replicas: Vec<u32>,
}

impl PurgeRecord {
    /// The stripe index and store of each copy to be destroyed.
    pub fn copies(&self) -> impl Iterator<Item = (u32, StoreNumber)> {
        let replicas = self.replicas.as_chunks().0.iter().map(|&[stripe, store]| (stripe, store));
        let copies = (0..).zip(self.osts.iter().copied()).chain(replicas).filter(|(_, store)| *store != 0);
        copies.map(|(stripe, store)| (stripe, StoreNumber(store)))
    }
}

/// The locks on one file.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct FileLocksRecord {
    #[prost(message, repeated, tag = "1")]
    pub granted: Vec<FileLock>,
}

/// What the metadata server knows of a store. The record of a node's first store also describes the node itself.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct NodeRecord {
    #[prost(bool, tag = "1")]
    pub accepts_objects: bool,
    /// The node's incarnation, if that may hold cache locks.
    #[prost(uint64, optional, tag = "4")]
    pub cache_user: Option<u64>,
    /// The request number of the node's latest flush.
    #[prost(uint64, tag = "5")]
    pub flushed: u64,
    /// The incarnation in which its object server last registered.
    #[prost(uint64, tag = "6")]
    pub registered: u64,
    /// The identity of its object store; 0 if it never had one.
    #[prost(fixed64, tag = "7")]
    pub store: u64,
    /// The node's object store is out of service.
    #[prost(bool, tag = "8")]
    pub has_failed: bool,
    /// The whole node is being drained.
    #[prost(bool, tag = "9")]
    pub draining: bool,
    /// This field and the next three are copied from the node's [`crate::rpc::Registration`].
    #[prost(uint32, tag = "10")]
    pub format: u32,
    #[prost(uint64, tag = "11")]
    pub run: u64,
    #[prost(bool, tag = "12")]
    pub has_lost_writes: bool,
    #[prost(bool, tag = "13")]
    pub is_stalled: bool,
    /// The greatest generation that the store has reported.
    #[prost(uint64, tag = "14")]
    pub generation: u64,
    /// The store has been rolled back, and its old copies are not all marked stale yet.
    #[prost(bool, tag = "15")]
    pub is_unverified: bool,
    /// The store's generation before the rollback; the next field has the time. A generation in between belongs to the
    /// original store.
    #[prost(uint64, tag = "16")]
    pub rolled_back_from: u64,
    #[prost(uint64, tag = "17")]
    pub rolled_back_at: u64,
    /// As in its [`crate::rpc::Registration`]. An older leader drops this field, and the next report restores it.
    #[prost(bool, tag = "18")]
    pub knows_delegations: bool,
    /// This store alone is being drained.
    #[prost(bool, tag = "19")]
    pub is_disk_draining: bool,
    /// As in its [`crate::rpc::Registration`].
    #[prost(bool, tag = "20")]
    pub is_unlisted: bool,
    /// The node has lost its vote in the cluster while it was away. It stays a member of the metadata's group all the
    /// same.
    #[prost(bool, tag = "21")]
    pub keeps_metadata: bool,
    /// How often the store has returned with older contents.
    #[prost(uint64, tag = "22")]
    pub rollbacks: u64,
    /// As in its last [`crate::rpc::Registration`] that was reviewed.
    #[prost(fixed64, tag = "23")]
    pub location: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DamageRecord {
    /// The damage lies between this offset and the `end`.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(string, tag = "2")]
    pub what: String,
    /// Not 0 if the file has changed since the dump that the metadata was restored from. The snapshots before this one
    /// have lost its data.
    #[prost(uint64, tag = "3")]
    pub lost_before: u64,
    #[prost(uint64, tag = "4")]
    pub end: u64,
}

/// The background scrub. Times are seconds since 1970.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ScrubRecord {
    /// Seconds between the starts of two scrubs; 0: never.
    #[prost(uint64, optional, tag = "1", default = "604800")]
    pub interval_s: Option<u64>,
    #[prost(uint64, tag = "2")]
    pub started_s: u64,
    #[prost(uint64, tag = "3")]
    pub finished_s: u64,
    /// Present while a scrub runs. An older leader goes through the inodes, and continues here.
    #[prost(message, optional, tag = "4")]
    pub next: Option<SurveyCursor>,
}

/// One store's part of the background scrub.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct StoreScrub {
    /// The [`ScrubRecord::started_s`] of the scrub that this is a part of.
    #[prost(uint64, tag = "1")]
    pub started_s: u64,
    /// Where it continues; absent at the end.
    #[prost(message, optional, tag = "2")]
    pub next: Option<SurveyCursor>,
}

/// The settings that came after [`crate::rpc::admin::Settings`], which cannot grow.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StorageSettings {
    #[prost(uint32, optional, tag = "1", default = "100")]
    pub store_rebuild_mib_s: Option<u32>,
    /// The operator has set the rate for the whole cluster. Older builds stored its default with any other setting, so
    /// the value alone does not tell.
    #[prost(bool, tag = "2")]
    pub is_rate_chosen: bool,
    /// The nodes that should hold the metadata.
    #[prost(uint32, repeated, tag = "3")]
    pub metadata_nodes: Vec<u32>,
    /// For how many seconds the trash keeps its entries; 0: it is off.
    #[prost(uint64, tag = "4")]
    pub trash_s: u64,
    /// The latest snapshot whose data may have changed, because the operator has chosen another copy.
    #[prost(uint64, tag = "5")]
    pub altered_epoch: u64,
}

/// How far the store index has been built, and what it assumes.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct StoreIndexState {
    /// The inodes below this number are in the index.
    #[prost(uint64, tag = "1")]
    pub next: u64,
    /// The [`InodeCounters::reserved`] that this build has last seen. Every leader raises that first, so a difference
    /// shows that an older build has led, which does not keep the index.
    #[prost(uint64, tag = "2")]
    pub reserved: u64,
    /// The default number of copies.
    #[prost(uint32, tag = "3")]
    pub copies: u32,
}

/// The inode that a directory entry refers to.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DentryRecord {
    /// The inode.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The inode's file type.
    #[prost(uint32, tag = "2")]
    pub kind: u32,
    /// The name's place in the order of the directory.
    #[prost(uint64, tag = "3")]
    pub cookie: u64,
}

/// A directory entry, stored under its cookie for listings.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ListingRecord {
    /// The inode.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The inode's file type.
    #[prost(uint32, tag = "2")]
    pub kind: u32,
    /// The name.
    #[prost(bytes = "vec", tag = "3")]
    pub name: Vec<u8>,
}

/// The inode counters of the whole filesystem.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InodeCounters {
    /// The inode number to be given out next.
    #[prost(uint64, tag = "1")]
    pub next_ino: u64,
    /// Inodes in use.
    #[prost(uint64, tag = "2")]
    pub inodes: u64,
    /// Numbers below this may have been given out, even if a forced recovery has set `next_ino` back.
    #[prost(uint64, tag = "3")]
    pub reserved: u64,
}

impl Inode {
    /// The file type bits of the mode.
    pub fn kind(&self) -> u32 {
        self.mode & KIND_MASK
    }

    /// Whether the inode is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind() == DIRECTORY
    }

    /// Whether the inode is a regular file.
    pub fn is_regular(&self) -> bool {
        self.kind() == REGULAR
    }

    /// Whether a user could miss its data, as opposed to a file that only a handle keeps.
    pub(crate) fn is_wanted(&self) -> bool {
        self.nlink > 0 || self.trashed > 0 || self.is_for_snapshots() || self.may_get_name_back()
    }

    /// Whether the recovery of a job would give it a name.
    pub(crate) fn may_get_name_back(&self) -> bool {
        self.undo.as_ref().is_some_and(|record| !record.removed.is_empty())
    }

    /// Whether it waits for a create to take it over.
    pub(crate) fn is_spare(&self) -> bool {
        !self.is_wanted() && self.last_name.is_none() && self.never_had_xattrs
    }

    /// Whether it only holds data of snapshots.
    pub(crate) fn is_for_snapshots(&self) -> bool {
        self.is_retained || self.keeps > 0
    }

    /// The length of an object, as last recorded.
    pub(crate) fn object_length(&self, stripe: u32) -> u64 {
        self.objects.as_ref().and_then(|map| map.get(stripe)).map_or(0, |object| object.stat.length)
    }

    /// The space that one copy of its data takes, as last recorded.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.objects.as_ref().map_or(0, |map| map.blocks() * 512)
    }

    pub(crate) fn names_version(&self) -> NamesVersion {
        NamesVersion { added: self.next_cookie, removed: self.next_cookie.saturating_sub(self.entries) }
    }

    pub(crate) fn inline(&self) -> InlineData {
        self.objects.as_ref().map(|map| map.inline).unwrap_or_default()
    }

    /// Its objects that may exist, with the stores of their copies, stale ones included.
    pub(crate) fn placed_objects(&self) -> impl Iterator<Item = (ObjectRef, Vec<StoreNumber>)> {
        self.objects.iter().zip(&self.layout).flat_map(|(map, layout)| {
            map.objects.iter().map(|object| (object.reference(self.ino), object.stores(layout)))
        })
    }

    pub(crate) fn object_ids(&self) -> impl Iterator<Item = ObjectId> {
        self.placed_objects().map(|(object, _)| object.into())
    }

    pub(crate) fn placed_object(&self, stripe: u32) -> Option<(ObjectRef, Vec<StoreNumber>)> {
        let object = self.objects.as_ref()?.get(stripe)?;
        Some((object.reference(self.ino), object.stores(self.layout.as_ref()?)))
    }

    /// Its attributes, as far as the metadata server knows them.
    pub fn attr(&self) -> Attr {
        let (size, blocks) = match self.kind() {
            DIRECTORY => (DIRECTORY_BYTES, DIRECTORY_BYTES / 512),
            SYMLINK => (self.target.len() as u64, 0),
            _ => self
                .objects
                .as_ref()
                .zip(self.layout.as_ref())
                .map_or((0, 0), |(map, layout)| (map.size(layout), map.blocks())),
        };
        Attr {
            ino: self.ino,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            blocks,
        }
    }
}

pub(crate) fn key(kind: u8, number: u64, rest: &[u8]) -> Vec<u8> {
    [&[kind], &number.to_be_bytes()[..], rest].concat()
}

/// Key of [`InodeCounters`].
pub const COUNTERS: &[u8] = b"m";
/// Prefix of all open files.
pub const OPENS: &[u8] = b"o";
/// Prefix of all files to be destroyed.
pub const PURGES: &[u8] = b"q";
/// Prefix of all kept replies.
pub const REPLIES: &[u8] = b"r";
pub(crate) const INODES: &[u8] = b"i";
pub(crate) const NAMES: &[u8] = b"d";
pub(crate) const LISTINGS: &[u8] = b"c";
pub(crate) const XATTRS: &[u8] = b"x";
pub(crate) const INLINE: &[u8] = b"b";
pub(crate) const APPLIED: &[u8] = b"a";
pub(crate) const SETTINGS: &[u8] = b"g";
pub(crate) const STALE: &[u8] = b"s";
pub(crate) const HISTORIES: &[u8] = b"v";
pub(crate) const DAMAGE: &[u8] = b"e";
pub(crate) const FORMAT: &[u8] = b"f";
pub(crate) const SCRUB: &[u8] = b"w";
pub(crate) const LOCKS: &[u8] = b"l";
pub(crate) const NODES: &[u8] = b"n";
pub(crate) const REFRESHES: &[u8] = b"u";
pub(crate) const QUOTAS: &[u8] = b"Q";
pub(crate) const FORMER_TREES: &[u8] = b"O";
pub(crate) const USAGE: &[u8] = b"U";
pub(crate) const COUNTED: &[u8] = b"A";
pub(crate) const BLOCK_COUNTS: &[u8] = b"B";
pub(crate) const CORRECTIONS: &[u8] = b"C";
pub(crate) const STORE_SCRUBS: &[u8] = b"W";
pub(crate) const STORAGE_SETTINGS: &[u8] = b"G";
pub(crate) const FILE_LISTS: &[u8] = b"p";
pub(crate) const FILE_COUNTERS: &[u8] = b"P";
pub(crate) const STORE_INDEX: &[u8] = b"I";
pub(crate) const EPOCH: &[u8] = b"E";
pub(crate) const SNAPSHOTS: &[u8] = b"S";
pub(crate) const SNAPSHOT_POLICIES: &[u8] = b"Y";
pub(crate) const SAVED: &[u8] = b"H";
pub(crate) const SAVED_BY_SNAPSHOT: &[u8] = b"j";
pub(crate) const KEPT_BYTES: &[u8] = b"J";
pub(crate) const UNUSED_CHUNKS: &[u8] = b"K";
pub(crate) const AUDIT: &[u8] = b"R";
pub(crate) const TRASH: &[u8] = b"t";
pub(crate) const TRASH_NAMES: &[u8] = b"T";
/// The value at a [`stale_key`] when nothing is left of the copy.
pub(crate) const EMPTIED: &[u8] = b"e";
/// The value at a [`refresh_key`] when the file has no writer.
pub(crate) const CLOSED: &[u8] = b"c";

/// The value in the record of a handle that is open for writing.
pub(crate) const WRITER: &[u8] = b"w";

/// A handle that the server closes a few seconds after `now`.
pub(crate) fn passing_handle(ino: u64, now: i64) -> Handle {
    Handle { ino, node: 0, incarnation: 0, handle: now.unsigned_abs() }
}

pub(crate) fn handle_value(writes: bool) -> Vec<u8> {
    if writes { WRITER.to_vec() } else { Vec::new() }
}

/// The inode whose cache lock covers the records with this key or prefix.
pub(crate) fn lock_of(key: &[u8]) -> Option<u64> {
    let (prefix, rest) = key.split_at_checked(1)?;
    let ino = u64::from_be_bytes(*rest.first_chunk()?);
    [INODES, NAMES, LISTINGS, XATTRS, INLINE, OPENS].contains(&prefix).then_some(ino)
}

pub(crate) fn inline_key(ino: u64) -> Vec<u8> {
    key(INLINE[0], ino, &[])
}

#[doc(hidden)]
pub fn opens_prefix(ino: u64) -> Vec<u8> {
    key(OPENS[0], ino, &[])
}

/// The cookie in a [`listing_key`].
pub(crate) fn cookie_of(key: &[u8]) -> u64 {
    key.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

pub(crate) fn refresh_key(ino: u64) -> Vec<u8> {
    key(REFRESHES[0], ino, &[])
}

pub(crate) fn object_key(prefix: &[u8], object: ObjectId) -> Vec<u8> {
    key(prefix[0], object.ino, &object.stripe.to_be_bytes())
}

pub(crate) fn marks_prefix(ino: u64) -> Vec<u8> {
    key(STALE[0], ino, &[])
}

pub(crate) fn store_scrub_key(store: StoreNumber) -> Vec<u8> {
    key(STORE_SCRUBS[0], store.0.into(), &[])
}

pub(crate) fn stale_prefix(object: ObjectId) -> Vec<u8> {
    object_key(STALE, object)
}

pub(crate) fn stale_key(object: ObjectId, store: StoreNumber) -> Vec<u8> {
    [&stale_prefix(object)[..], &store.0.to_be_bytes()].concat()
}

pub(crate) fn stale_of_key(key: &[u8]) -> Option<(ObjectId, StoreNumber)> {
    let mut rest = key.strip_prefix(STALE).filter(|rest| rest.len() == 8 + 4 + 4)?;
    Some((ObjectId { ino: rest.get_u64(), stripe: rest.get_u32() }, StoreNumber(rest.get_u32())))
}

pub(crate) fn subject_key(prefix: &[u8], subject: Subject) -> Vec<u8> {
    key(prefix[0], subject.id, &[subject.kind as u8])
}

pub(crate) fn former_tree_key(tree: u64) -> Vec<u8> {
    key(FORMER_TREES[0], tree, &[])
}

pub(crate) fn locks_key(ino: u64) -> Vec<u8> {
    key(LOCKS[0], ino, &[])
}

/// The value at a [`locks_key`]. A file without locks has no record.
pub(crate) fn locks_value(granted: Vec<FileLock>) -> Option<Vec<u8>> {
    (!granted.is_empty()).then(|| prost::Message::encode_to_vec(&FileLocksRecord { granted }))
}

pub(crate) fn store_key(store: StoreNumber) -> Vec<u8> {
    key(NODES[0], store.0.into(), &[])
}

/// Key of an [`Inode`].
pub fn inode_key(ino: u64) -> Vec<u8> {
    key(b'i', ino, &[])
}

/// Key of a [`DentryRecord`].
pub fn name_key(directory: u64, name: &[u8]) -> Vec<u8> {
    key(b'd', directory, name)
}

/// Key of a [`ListingRecord`]; all of a directory sort behind [`listing_prefix`].
pub fn listing_key(directory: u64, cookie: u64) -> Vec<u8> {
    key(b'c', directory, &cookie.to_be_bytes())
}

/// Prefix of a directory's [`ListingRecord`]s.
pub fn listing_prefix(directory: u64) -> Vec<u8> {
    key(b'c', directory, &[])
}

/// Key of an extended attribute; with an empty name the prefix of all of `ino`.
pub fn xattr_key(ino: u64, name: &[u8]) -> Vec<u8> {
    key(b'x', ino, name)
}

/// Key of a file that waits to be destroyed.
pub fn purge_key(ino: u64) -> Vec<u8> {
    key(b'q', ino, &[])
}

/// Key of an open handle.
pub fn open_key(open: &Handle) -> Vec<u8> {
    let rest = [&open.node.to_be_bytes()[..], &open.incarnation.to_be_bytes(), &open.handle.to_be_bytes()];
    key(b'o', open.ino, &rest.concat())
}

/// The handle whose key this is; `None` if it is none.
pub fn open_of_key(key: &[u8]) -> Option<Handle> {
    let mut rest = key.strip_prefix(OPENS).filter(|rest| rest.len() == 8 + 4 + 8 + 8)?;
    Some(Handle {
        ino: rest.get_u64(),
        node: rest.get_u32(),
        incarnation: rest.get_u64(),
        handle: rest.get_u64(),
    })
}

/// Key of a kept reply.
pub fn reply_key(operation: &OperationId) -> Vec<u8> {
    let OperationId { node, source, sequence } = operation;
    [REPLIES, &node.to_be_bytes(), &source.to_be_bytes(), &sequence.to_be_bytes()].concat()
}

/// The change whose reply's key this is; `None` if it is none.
pub fn operation_of_key(key: &[u8]) -> Option<OperationId> {
    let mut rest = key.strip_prefix(REPLIES).filter(|rest| rest.len() == 4 + 8 + 8)?;
    Some(OperationId { node: rest.get_u32(), source: rest.get_u64(), sequence: rest.get_u64() })
}

/// A record's value, or an error that names its key.
pub(crate) fn decode<M: Message + Default>(key: &[u8], value: &[u8]) -> Result<M, Error> {
    M::decode(value).map_err(|error| Error::Record { key: key.to_vec(), what: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use Handle;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_tell_what_they_were_made_from(ino in any::<u64>(), node in any::<u32>(), incarnation in any::<u64>(), handle in any::<u64>()) {
            let open = Handle { ino, node, incarnation, handle };
            prop_assert_eq!(open_of_key(&open_key(&open)), Some(open));
            let operation = OperationId { node, source: incarnation, sequence: handle };
            prop_assert_eq!(operation_of_key(&reply_key(&operation)), Some(operation));
            let object = ObjectId { ino, stripe: handle as u32 };
            prop_assert_eq!(stale_of_key(&stale_key(object, StoreNumber(node))), Some((object, StoreNumber(node))));
        }

        #[test]
        fn foreign_keys_are_nobodys(key in prop::collection::vec(any::<u8>(), 0..40)) {
            let _ = (open_of_key(&key), operation_of_key(&key), stale_of_key(&key));
        }
    }
}
