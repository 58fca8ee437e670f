//! Requests to the metadata server, and its responses.

use super::health::{Health, RebalanceProgress};
use super::quota::{QuotaCall, QuotaRequest, QuotaResponse};
use super::{
    Acquire, CacheRequest, CacheResponse, Flush, InlineIo, MetaReply, MetaRequest, MountCreate, NamespaceOp,
    ObjectList, RebuildAttempt, Registration, RegistrationStatus, RemovedSince, Response, ResumeLocks,
    SenderInfo, Setattr, StoreReport, StoresRequest, WriteOutcome, WriteVerifier, admin,
};
use crate::model::{
    EntryName, FileLock, Handle, NamesVersion, ObjectMap, ObjectRef, ObjectStat, OperationId, StoreNumber,
};

#[derive(Clone, PartialEq, prost::Message)]
pub struct MetadataRequest {
    #[prost(message, required, tag = "32")]
    pub sender: SenderInfo,
    #[prost(
        oneof = "MetadataCall",
        tags = "33, 34, 35, 36, 37, 38, 39, 40, 41, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51, 52, 53, 54, 55, 56, 57, 58, 59, 60, 61, 62, 63, 65, 66, 70, 75, 76, 77, 78, 79, 80, 81, 82, 83, 84, 85, 90, 95, 96"
    )]
    pub call: Option<MetadataCall>,
    /// The cache protocol's part of a request from a caching client.
    #[prost(message, optional, tag = "64")]
    pub cache: Option<CacheRequest>,
    /// An earlier attempt may have reached a server.
    #[prost(bool, tag = "100")]
    pub is_resent: bool,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum MetadataCall {
    /// An operation on names, attributes or handles.
    #[prost(message, tag = "33")]
    Namespace(MetaRequest),
    /// Until this handle is released, size and mtime come from the objects.
    #[prost(message, tag = "34")]
    OpenForWriting(Handle),
    /// Give an object a server, durably, before its first write.
    #[prost(message, tag = "35")]
    Assign(ObjectRef),
    #[prost(message, tag = "36")]
    SetTimes(SetTimes),
    /// Make all metadata durable and return this file's inode.
    #[prost(uint64, tag = "37")]
    SyncFile(u64),
    #[prost(message, tag = "38")]
    Lock(LockRequest),
    /// The file locks of the sender's node.
    #[prost(message, tag = "39")]
    HeldLocks(()),
    /// Drop the file locks that this owner's NFS gateway has taken in earlier epochs.
    #[prost(message, tag = "90")]
    ExpireLocks(crate::model::LockOwner),
    /// Register an object store. Its server serves only after this call.
    #[prost(message, tag = "40")]
    Register(Registration),
    /// The live nodes that accept new objects.
    #[prost(message, tag = "41")]
    Servers(()),
    #[prost(message, tag = "42")]
    Admin(admin::Request),
    /// A path of an inode, for messages.
    #[prost(uint64, tag = "43")]
    Path(u64),
    #[prost(message, tag = "44")]
    Make(MountCreate),
    /// `Release` without the file locks.
    #[prost(message, tag = "45")]
    Close(Handle),
    #[prost(message, tag = "46")]
    ReadInline(InlineIo),
    #[prost(message, tag = "47")]
    WriteInline(InlineIo),
    #[prost(message, tag = "48")]
    ResizeInline(InlineIo),
    #[prost(message, tag = "49")]
    Acquire(Acquire),
    #[prost(message, tag = "50")]
    Flush(Flush),
    #[prost(message, tag = "51")]
    Resume(ResumeLocks),
    /// The client holds no cache lock of an earlier request.
    #[prost(message, tag = "52")]
    ReleaseAll(()),
    /// The client holds no cache lock and is stopping.
    #[prost(message, tag = "53")]
    Leave(()),
    /// Have all clients send what they hold back.
    #[prost(message, tag = "54")]
    FlushClients(()),
    /// Get or change an object's placement. Never waits for a cache lock.
    #[prost(message, tag = "55")]
    Placement(PlacementRequest),
    #[prost(message, tag = "56")]
    SetCopies(SetCopies),
    #[prost(message, tag = "57")]
    Substitute(ReplaceFile),
    #[prost(message, tag = "58")]
    Report(StoreReport),
    /// The sender cannot exchange large messages with this node's object server.
    #[prost(uint32, tag = "59")]
    Accuse(u32),
    #[prost(message, tag = "60")]
    Health(()),
    /// Move the file's copies off full stores. ENOSPC if none could be moved.
    #[prost(uint64, tag = "61")]
    MakeRoom(u64),
    /// Even out the stores, with some files from this inode on.
    #[prost(uint64, tag = "62")]
    Rebalance(u64),
    /// Set the interval of the background scrub, in seconds; 0: never.
    #[prost(uint64, tag = "63")]
    SetScrubInterval(u64),
    /// A quota request. It never waits for a cache lock, unless it sets a directory's quota.
    #[prost(message, tag = "65")]
    Quota(QuotaRequest),
    /// ENODATA if the names are not known.
    #[prost(message, tag = "66")]
    RemovedSince(RemovedSince),
    #[prost(message, tag = "70")]
    SetHost(SetHost),
    /// What has become of the writes to these objects. Never waits for a cache lock.
    #[prost(message, tag = "75")]
    WriteOutcomes(ObjectList),
    /// `Register` and `Report` for a node's further disks. EAGAIN until format 4 is in effect.
    #[prost(message, tag = "76")]
    RegisterDisk(Registration),
    #[prost(message, tag = "77")]
    ReportDisk(StoreReport),
    #[prost(message, tag = "78")]
    Stores(StoresRequest),
    #[prost(message, tag = "79")]
    Trash(super::TrashRequest),
    /// An inode's record, as far as it has been flushed. Never waits for a cache lock.
    #[prost(uint64, tag = "80")]
    Describe(u64),
    #[prost(message, tag = "81")]
    Snapshot(super::SnapshotRequest),
    /// Close the handles that daemons of the sender's node have opened for operations of their own below this number.
    #[prost(uint64, tag = "82")]
    CloseAbandoned(u64),
    /// The placements of these objects; an empty one for each that is about to change.
    #[prost(message, tag = "83")]
    Placements(ObjectList),
    /// A store asks whether it may remove these copies, which it has locked.
    #[prost(message, tag = "84")]
    MayRemove(RemovalRequest),
    /// Have all clients send the pages that mappings have changed.
    #[prost(message, tag = "85")]
    WriteBackClients(()),
    #[prost(message, tag = "95")]
    Undo(super::undo::UndoRequest),
    #[prost(message, tag = "96")]
    WillWrite(super::undo::WillWrite),
}

/// Gives a FIFO the host `to` if its host is `from`. The reply has the attributes either way.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetHost {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint32, tag = "2")]
    pub from: u32,
    #[prost(uint32, tag = "3")]
    pub to: u32,
}

impl MetadataCall {
    pub fn request(&self) -> Option<&MetaRequest> {
        match self {
            MetadataCall::Namespace(request) | MetadataCall::Make(MountCreate { request, .. }) => {
                Some(request)
            }
            _ => None,
        }
    }

    pub fn verb(&self) -> Option<&NamespaceOp> {
        self.request()?.verb.as_ref()
    }

    /// The operation id, for a change that must happen once.
    pub fn operation(&self) -> Option<&OperationId> {
        match self {
            MetadataCall::WriteInline(write) => write.operation.as_ref(),
            _ => self.request()?.operation.as_ref(),
        }
    }

    /// The inode that the call is about, or the directory of its name; 0 unless it is an operation on cached records.
    pub fn subject(&self) -> u64 {
        use NamespaceOp::*;
        match (self, self.verb()) {
            (MetadataCall::OpenForWriting(handle) | MetadataCall::Close(handle), _)
            | (_, Some(Open(handle))) => handle.ino,
            (
                MetadataCall::ReadInline(io) | MetadataCall::WriteInline(io) | MetadataCall::ResizeInline(io),
                _,
            ) => io.ino,
            (MetadataCall::SetTimes(SetTimes { set, .. }), _) | (_, Some(Setattr(set))) => set.ino,
            (MetadataCall::Assign(ObjectRef { ino, .. }) | MetadataCall::SyncFile(ino), _)
            | (MetadataCall::Acquire(Acquire { ino, .. }), _)
            | (_, Some(Getattr(ino) | Readlink(ino) | Listxattr(ino))) => *ino,
            (MetadataCall::SetHost(set), _) => set.ino,
            (MetadataCall::WillWrite(write), _) => write.ino,
            (_, Some(Readdir(readdir))) => readdir.ino,
            (_, Some(SetPattern(set))) => set.ino,
            (
                _,
                Some(Lookup(place) | Unlink(place) | Rmdir(place) | Getxattr(place) | Removexattr(place)),
            ) => place.parent,
            (
                _,
                Some(Create(crate::rpc::Create { place, .. }) | Setxattr(crate::rpc::Setxattr { place, .. })),
            )
            | (
                _,
                Some(
                    Rename(crate::rpc::Rename { from: place, .. }) | Link(crate::rpc::Link { to: place, .. }),
                ),
            ) => place.as_ref().map_or(0, |place| place.parent),
            _ => 0,
        }
    }

    pub fn is_cacheable(&self) -> bool {
        self.subject() != 0 && !crate::model::is_in_snapshot(self.subject())
    }

    /// Whether it may lower the usage of a user, group or directory.
    pub fn may_free_quota(&self) -> bool {
        use NamespaceOp::{Removexattr, Rename, Rmdir, Setattr, Setxattr, Unlink};
        matches!(self, MetadataCall::Close(_) | MetadataCall::SetTimes(_) | MetadataCall::ResizeInline(_))
            || matches!(
                self.verb(),
                Some(Unlink(_) | Rmdir(_) | Rename(_) | Setattr(_) | Setxattr(_) | Removexattr(_))
            )
    }

    /// Whether the call uses up an inode number.
    pub fn creates(&self) -> bool {
        match self.verb() {
            Some(NamespaceOp::Rename(rename)) => rename.flags & WHITEOUT != 0,
            verb => matches!(verb, Some(NamespaceOp::Create(_))),
        }
    }

    pub fn is_read_only(&self) -> bool {
        use NamespaceOp::{Getattr, Getxattr, Listxattr, Lookup, Readdir, Readlink, Statfs};
        matches!(self, MetadataCall::ReadInline(_) | MetadataCall::Acquire(_))
            || matches!(
                self.verb(),
                Some(
                    Lookup(_)
                        | Getattr(_)
                        | Readlink(_)
                        | Readdir(_)
                        | Getxattr(_)
                        | Listxattr(_)
                        | Statfs(())
                )
            )
    }

    /// Whether the call adds lasting metadata. Removing must go on when the disk is full.
    pub fn grows(&self) -> bool {
        use NamespaceOp::{Create, Link, Rename, Setxattr};
        matches!(self, MetadataCall::WriteInline(_))
            || matches!(self.verb(), Some(Create(_) | Link(_) | Setxattr(_) | Rename(_)))
    }

    /// Whether a client that has executed it must flush before it goes on. The server has to know which objects are being
    /// written, because a crash can lose those writes, or leave the copies different.
    pub fn is_durable(&self) -> bool {
        matches!(self, MetadataCall::Assign(_) | MetadataCall::SyncFile(_) | MetadataCall::SetHost(_))
    }
}

/// Asks for an object's current copies. The server of one of them can have others marked stale first; the last never is.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlacementRequest {
    #[prost(message, required, tag = "1")]
    pub object: ObjectRef,
    /// The stores whose copies have missed a change, or are damaged.
    #[prost(uint32, repeated, tag = "2")]
    pub failed: Vec<u32>,
    /// Also mark the copies on stores that are out of service, so that the sender becomes the primary.
    #[prost(bool, tag = "3")]
    pub takes_over: bool,
    /// A client has found the object damaged.
    #[prost(bool, tag = "4")]
    pub is_suspect: bool,
    /// The disk of the sender's store.
    #[prost(uint32, tag = "5")]
    pub disk: u32,
    /// The primary is about to change an object whose placement [`Placement::is_watched`].
    #[prost(bool, tag = "6")]
    pub will_change: bool,
    /// The same for a sync of the changes up to this sequence number.
    #[prost(uint64, optional, tag = "7")]
    pub will_sync: Option<u64>,
    /// The change truncates the object to nothing, so no copy has anything more that is wanted.
    #[prost(bool, tag = "8")]
    pub will_empty: bool,
}

impl From<ObjectRef> for PlacementRequest {
    fn from(object: ObjectRef) -> PlacementRequest {
        PlacementRequest { object, ..PlacementRequest::default() }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct RemovalRequest {
    /// The disk of the sender's store.
    #[prost(uint32, tag = "1")]
    pub disk: u32,
    #[prost(message, required, tag = "2")]
    pub list: ObjectList,
}

/// The stores that have the current copies of an object.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Placement {
    /// The stores whose copies have every acknowledged write. The first is the primary. Empty: there is no such object.
    #[prost(uint32, repeated, tag = "1")]
    pub current: Vec<u32>,
    /// A stale copy that gets all changes too.
    #[prost(message, optional, tag = "2")]
    pub rebuild: Option<RebuildAttempt>,
    /// The version of the file's object map that added the object.
    #[prost(uint64, tag = "3")]
    pub assigned: u64,
    /// Every current copy has at least this [`super::Stamp::version`], unless it has been rolled back.
    #[prost(uint64, tag = "4")]
    pub version: u64,
    /// How often all copies may have lost writes that were not synced.
    #[prost(uint64, tag = "5")]
    pub losses: u64,
    /// The stale copies. They may have a block that the current ones have lost.
    #[prost(uint32, repeated, tag = "6")]
    pub stale: Vec<u32>,
    /// A current copy is in service, or expected back.
    #[prost(bool, tag = "7")]
    pub is_expected: bool,
    /// The latest snapshot that may need the object's data; 0: none.
    #[prost(uint64, tag = "8")]
    pub snapshot: u64,
    /// The latest snapshot of the filesystem when this was sent.
    #[prost(uint64, tag = "9")]
    pub epoch: u64,
    /// How often a copy has begun a new life; absent before format 6.
    #[prost(uint64, optional, tag = "10")]
    pub lives: Option<u64>,
    #[prost(message, repeated, tag = "11")]
    pub notes: Vec<crate::model::CopyNote>,
    /// A scrub may make copies that differ like the primary. An older leader does not tell.
    #[prost(bool, optional, tag = "12")]
    pub primary_wins: Option<bool>,
}

impl Placement {
    /// Whether the leader has to hear of a change before it is made, because a note on some copy would become untrue.
    pub fn is_watched(&self, will_empty: bool) -> bool {
        self.notes.iter().any(|note| {
            note.intact.is_some()
                || (note.fork.is_some() && self.current.contains(&note.store))
                || (will_empty && note.may_be_newer())
        })
    }

    /// Whether a request with this count of `lives` is meant for the present life of the copy on `store`.
    pub fn is_present_life(&self, store: StoreNumber, lives: u64) -> bool {
        self.notes.iter().all(|note| note.store != store.0 || note.born <= lives)
    }

    pub fn stores(&self) -> impl Iterator<Item = StoreNumber> {
        self.current.iter().copied().map(StoreNumber)
    }

    pub fn primary(&self) -> Option<StoreNumber> {
        self.stores().next()
    }

    pub fn has(&self, store: StoreNumber) -> bool {
        self.current.contains(&store.0)
    }

    /// `object` with the minimum version that a current copy must have.
    pub fn reference(&self, object: ObjectRef) -> ObjectRef {
        ObjectRef { version: self.version, ..object }
    }

    pub fn verifiers(&self, object: ObjectRef) -> Vec<WriteVerifier> {
        vec![WriteVerifier { stripe: object.stripe, losses: self.losses }]
    }

    pub fn target(&self) -> Option<StoreNumber> {
        self.rebuild.map(|rebuild| StoreNumber(rebuild.target))
    }
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetCopies {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The number of copies; 0: as the filesystem's settings say.
    #[prost(uint32, tag = "2")]
    pub copies: u32,
    #[prost(uint32, tag = "3")]
    pub uid: u32,
}

/// Replaces a file by an unnamed copy of its data, which takes over the old file's name and attributes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplaceFile {
    #[prost(message, required, tag = "1")]
    pub place: EntryName,
    #[prost(uint64, tag = "2")]
    pub old: u64,
    /// The version of the old file's [`ObjectMap`] before its data was read.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    #[prost(uint64, tag = "4")]
    pub new: u64,
    /// The old file's mtime, if its inode does not have it yet.
    #[prost(sint64, tag = "5")]
    pub mtime: i64,
}

/// A setattr that sets mtime, with the objects as they were before: only later writes override that time.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetTimes {
    #[prost(message, required, tag = "1")]
    pub set: Setattr,
    #[prost(message, repeated, tag = "2")]
    pub stats: Vec<ObjectStat>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct MetadataResponse {
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    #[prost(uint32, tag = "32")]
    pub protocol: u32,
    #[prost(message, required, tag = "33")]
    pub reply: MetaReply,
    /// The objects of the regular file in `reply`.
    #[prost(message, optional, tag = "34")]
    pub objects: Option<ObjectMap>,
    /// The lock that prevents the requested one.
    #[prost(message, optional, tag = "35")]
    pub conflict: Option<FileLock>,
    /// The conflicting lock's holder has just closed a descriptor, so its release may be on the way.
    #[prost(bool, tag = "36")]
    pub closing: bool,
    /// What the sender's node holds now: on this file, or after `HeldLocks` on all.
    #[prost(message, repeated, tag = "37")]
    pub held: Vec<FileLock>,
    /// After `SyncFile` and `Close`: the other nodes that have the file open for reading.
    #[prost(uint32, repeated, tag = "38")]
    pub servers: Vec<u32>,
    /// Bytes that `WriteInline` took.
    #[prost(uint64, tag = "39")]
    pub length: u64,
    #[prost(message, optional, tag = "40")]
    pub cache: Option<CacheResponse>,
    /// The version of a directory's names, after `Getattr` or `Readdir`.
    #[prost(message, required, tag = "41")]
    pub names: NamesVersion,
    /// The response comes from the client's own cache.
    #[prost(bool, tag = "42")]
    pub is_local: bool,
    #[prost(message, optional, tag = "43")]
    pub placement: Option<Placement>,
    #[prost(message, optional, tag = "44")]
    pub admin: Option<admin::Response>,
    /// After `Getattr`: see [`SetCopies::copies`].
    #[prost(uint32, tag = "45")]
    pub copies: u32,
    #[prost(message, optional, tag = "46")]
    pub standing: Option<RegistrationStatus>,
    #[prost(message, optional, boxed, tag = "47")]
    pub health: Option<Box<Health>>,
    #[prost(message, optional, tag = "48")]
    pub rebalanced: Option<RebalanceProgress>,
    /// This field and the next describe the inode after `Getattr`, and a regular file in `reply`.
    #[prost(uint64, tag = "49")]
    pub tree: u64,
    #[prost(bool, tag = "50")]
    pub may_have_xattrs: bool,
    #[prost(message, optional, boxed, tag = "51")]
    pub quota: Option<Box<QuotaResponse>>,
    #[prost(bytes = "vec", repeated, tag = "52")]
    pub removed_names: Vec<Vec<u8>>,
    /// The nodes that may have buffered writes to the file in `reply`, under range locks.
    #[prost(uint32, repeated, tag = "53")]
    pub buffering: Vec<u32>,
    /// After `WriteOutcomes`: one for each object, in order.
    #[prost(message, repeated, tag = "60")]
    pub outcomes: Vec<WriteOutcome>,
    /// After a `Getattr` that bypasses the cache: the nodes whose mounts have the file open for writing.
    #[prost(uint32, repeated, tag = "61")]
    pub writers: Vec<u32>,
    #[prost(message, optional, boxed, tag = "62")]
    pub trash: Option<Box<super::TrashResponse>>,
    #[prost(message, optional, boxed, tag = "64")]
    pub snapshot: Option<Box<super::SnapshotResponse>>,
    /// After `Getattr`: the directory has snapshots.
    #[prost(bool, tag = "65")]
    pub has_snapshots: bool,
    /// After `Placements`, in order.
    #[prost(message, repeated, tag = "66")]
    pub placements: Vec<Placement>,
    /// After `MayRemove`, in the same order.
    #[prost(bool, repeated, tag = "67")]
    pub permitted: Vec<bool>,
    /// For a file in a snapshot: its data may have changed, so no node keeps its pages from one open to the next.
    #[prost(bool, tag = "68")]
    pub may_be_altered: bool,
    /// After `Describe`.
    #[prost(message, optional, boxed, tag = "63")]
    pub inode: Option<Box<crate::model::Inode>>,
    #[prost(message, optional, boxed, tag = "75")]
    pub undo: Option<Box<super::undo::UndoResponse>>,
    /// For a regular file in `reply` that has an undo record.
    #[prost(message, optional, tag = "76")]
    pub undo_summary: Option<super::undo::UndoSummary>,
}

impl From<MetaReply> for MetadataResponse {
    fn from(reply: MetaReply) -> MetadataResponse {
        MetadataResponse { reply, ..MetadataResponse::default() }
    }
}

impl Response for MetadataResponse {
    fn protocol(&self) -> u32 {
        self.protocol
    }

    fn errno(&self) -> u32 {
        self.errno
    }
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LockRequest {
    #[prost(enumeration = "LockAction", tag = "1")]
    pub action: i32,
    #[prost(message, required, tag = "2")]
    pub lock: FileLock,
}

impl LockRequest {
    /// Whether the result depends on the locks of other owners.
    pub fn may_conflict(&self) -> bool {
        matches!(self.action(), LockAction::Test | LockAction::Try | LockAction::Wait)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum LockAction {
    Test = 0,
    /// Grant the lock now, or report the conflict.
    Try = 1,
    Unlock = 2,
    /// Unlock, because a descriptor was closed.
    Close = 3,
    /// Reply when another `Try` is worthwhile. It grants nothing, so it can be abandoned at any time.
    Wait = 4,
    CancelWait = 5,
    /// Unlock all that was taken through the handle.
    Release = 6,
    /// Set the heir of all that was taken through the handle.
    SetHeir = 7,
}

/// `renameat2` flag: swap the two names.
pub(crate) const EXCHANGE: u32 = 2;
/// `renameat2` flag: leave a whiteout, which is the character device 0, under the old name.
pub(crate) const WHITEOUT: u32 = 4;

impl From<QuotaCall> for MetadataCall {
    fn from(call: QuotaCall) -> MetadataCall {
        MetadataCall::Quota(QuotaRequest { call: Some(call) })
    }
}

impl StoreReport {
    /// As [`Registration::into_call`].
    pub fn into_call(self) -> MetadataCall {
        if self.disk == 0 { MetadataCall::Report(self) } else { MetadataCall::ReportDisk(self) }
    }
}

impl Registration {
    /// An older leader would take any store for the node's only one, so it must not understand the call of another
    /// disk.
    pub fn into_call(self) -> MetadataCall {
        if self.disk == 0 { MetadataCall::Register(self) } else { MetadataCall::RegisterDisk(self) }
    }
}

pub(crate) fn idempotent(verb: NamespaceOp) -> MetadataCall {
    MetadataCall::Namespace(MetaRequest { verb: Some(verb), ..MetaRequest::default() })
}
