//! Requests to the object servers, and their responses.

use super::{
    ExtentSummary, GrantRequest, MarkLost, RebuildAttempt, Registration, Response, SenderInfo, StoreSpace,
    Summarize, VersionStamp, WriteVerifier,
};
use crate::model::{DiskSpace, Extent, ObjectRef, ObjectStat, OperationId};
use fabric::payload::{Cipher, Seal};
use rustix::io::Errno;

/// The answer of a server whose copy is not current, or that is not the primary for a change. Nothing is promised.
pub const MISDIRECTED: Errno = Errno::REMOTE;
/// The answer to a write whose [`Appender`] has ended.
pub const APPENDER_ENDED: Errno = Errno::OWNERDEAD;
/// The most objects that one store copies at a time.
pub const COPIES_PER_STORE: usize = 8;
/// The largest payload of one read, and of a write that was not gathered from several.
pub const TRANSFER_BYTES_MAX: usize = 1 << 20;
/// The largest payload of a gathered write.
pub const WRITE_BYTES_MAX: usize = base::limits::BULK_BYTES_MAX;
/// The largest read. A store of release 0.4 refuses more than [`TRANSFER_BYTES_MAX`].
pub const READ_BYTES_MAX: usize = WRITE_BYTES_MAX;

#[derive(Clone, PartialEq, prost::Message)]
pub struct ObjectRequest {
    #[prost(message, required, tag = "32")]
    pub sender: SenderInfo,
    /// Unused by the calls on a list or on the whole store.
    #[prost(message, required, tag = "33")]
    pub object: ObjectRef,
    /// Where the payload is, or is to be placed. Without it the payload is the bulk of the message.
    #[prost(message, optional, tag = "34")]
    pub buffer: Option<RemoteBuffer>,
    /// The checksums of the payload: see [`crate::model::checksum::of_range`].
    #[prost(fixed32, repeated, tag = "35")]
    pub checksums: Vec<u32>,
    /// When a buffered write happened, in nanoseconds since 1970; 0: now.
    #[prost(sint64, tag = "64")]
    pub time: i64,
    /// Sent by the primary or the metadata server: the request is about this copy alone, current or not.
    #[prost(bool, tag = "65")]
    pub is_direct: bool,
    /// From the primary: the number of this change.
    #[prost(uint64, tag = "66")]
    pub sequence: u64,
    #[prost(message, optional, tag = "67")]
    pub grant: Option<GrantRequest>,
    /// A write of whole blocks that are bad or stale. If a crash tears it, they are repaired again.
    #[prost(bool, tag = "68")]
    pub is_repair: bool,
    /// Sync the object after this write, for which space was granted unless it `may_lack_room`. A server of format 2
    /// ignores this.
    #[prost(bool, tag = "69")]
    pub syncs: bool,
    /// The disk of the store that is called.
    #[prost(uint32, tag = "70")]
    pub disk: u32,
    /// The disk of the sender's own store, if it is an object server.
    #[prost(uint32, tag = "71")]
    pub sender_disk: u32,
    /// What the change overwrites has been kept for all snapshots up to this one.
    #[prost(uint64, optional, tag = "72")]
    pub epoch: Option<u64>,
    /// The write `syncs`, but its client has no grant of space from all the copies.
    #[prost(bool, tag = "74")]
    pub may_lack_room: bool,
    /// If a store is full, the sender of this append moves the file and sends it again. So the trash need not give way.
    #[prost(bool, tag = "75")]
    pub may_move: bool,
    /// An earlier attempt may have reached a server.
    #[prost(bool, tag = "100")]
    pub is_resent: bool,
    /// With a read: the store need not ask whether its copy is current. An older store ignores this.
    #[prost(message, optional, tag = "101")]
    pub voucher: Option<CopyVoucher>,
    /// From the leader: further calls of the same kind, each with only its `object`. An older store ignores them.
    #[prost(message, repeated, tag = "102")]
    pub more: Vec<ObjectRequest>,
    /// With a write that is a part of an append. An older store ignores this.
    #[prost(message, optional, tag = "104")]
    pub appender: Option<Appender>,
    /// From the primary: [`super::Placement::lives`]. A copy whose life has begun later refuses the request.
    #[prost(uint64, optional, tag = "105")]
    pub lives: Option<u64>,
    /// From the primary, with a repair.
    #[prost(message, optional, boxed, tag = "106")]
    pub basis: Option<Box<super::RepairBasis>>,
    /// From the primary, with a sync: the copy's new [`VersionStamp::sync_tag`], unless it is 0.
    #[prost(uint32, tag = "107")]
    pub sync_tag: u32,
    /// In place of `buffer`. An older store ignores this, and so cannot take ciphertext for data.
    #[prost(message, optional, boxed, tag = "108")]
    pub sealed: Option<Box<SealedBuffer>>,
    #[prost(
        oneof = "ObjectCall",
        tags = "36, 37, 38, 39, 40, 41, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51, 52, 53, 54, 55, 56, 57, 58, 59, 60, 61, 62, 63, 73, 76, 77, 78, 103"
    )]
    pub call: Option<ObjectCall>,
}

/// The client that has sent an append. Only its lock keeps others from writing to the append's place.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Appender {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    #[prost(message, required, tag = "2")]
    pub sender: SenderInfo,
}

/// What a copy must have to serve a read under a [`super::FileVoucher`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct CopyVoucher {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(uint64, tag = "2")]
    pub length: u64,
}

impl ObjectRequest {
    /// The sender's memory for the payload, be it plain or sealed.
    pub fn remote_buffer(&self) -> Option<&RemoteBuffer> {
        self.sealed.as_ref().map(|sealed| &sealed.buffer).or(self.buffer.as_ref())
    }

    /// The offset for which the payload's checksums are computed.
    pub fn payload_offset(&self) -> u64 {
        if let Some(ObjectCall::Write(offset)) = self.call { offset } else { 0 }
    }

    pub fn new(object: ObjectRef, call: ObjectCall) -> ObjectRequest {
        ObjectRequest { object, call: Some(call), ..ObjectRequest::default() }
    }

    /// A primary's order to repair a copy.
    pub fn repair(object: ObjectRef, basis: super::RepairBasis, call: ObjectCall) -> ObjectRequest {
        ObjectRequest { basis: Some(Box::new(basis)), ..ObjectRequest::new(object, call) }
    }

    pub fn empties(&self) -> bool {
        self.call == Some(ObjectCall::Truncate(0))
    }

    /// The bytes of the object that it replaces, with a payload of this length.
    pub fn overwritten(&self, length: u64) -> Option<std::ops::Range<u64>> {
        let Extent { offset, length } = match self.call {
            Some(ObjectCall::Write(offset)) => Extent { offset, length },
            Some(ObjectCall::Truncate(offset)) => Extent { offset, length: u64::MAX },
            Some(ObjectCall::Allocate(allocate)) if allocate.mode() == AllocateMode::PunchHole => {
                allocate.extent
            }
            _ => return None,
        };
        Some(offset..offset.saturating_add(length))
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ObjectCall {
    /// Returns fewer bytes where the object ends.
    #[prost(message, tag = "36")]
    Read(Extent),
    /// Write the payload at this offset.
    #[prost(uint64, tag = "37")]
    Write(u64),
    /// Write the payload at the end of the file. Sent to the primary of object 0, which orders all appends.
    #[prost(message, tag = "38")]
    Append(OperationId),
    #[prost(uint64, tag = "39")]
    Truncate(u64),
    #[prost(message, tag = "40")]
    Allocate(Allocate),
    #[prost(uint64, tag = "41")]
    SeekData(u64),
    #[prost(uint64, tag = "42")]
    SeekHole(u64),
    #[prost(message, tag = "43")]
    Sync(()),
    #[prost(message, tag = "44")]
    Stat(ObjectList),
    /// Sync the objects, then reply as to `Stat`.
    #[prost(message, tag = "45")]
    SyncAndStat(ObjectList),
    #[prost(message, tag = "46")]
    Destroy(ObjectList),
    /// ENODEV on a node without storage, as all calls.
    #[prost(message, tag = "47")]
    Statfs(()),
    /// Sync all stores of the node.
    #[prost(message, tag = "48")]
    SyncStore(()),
    /// The offset that this append was given, if it is recorded.
    #[prost(message, tag = "49")]
    FindAppend(OperationId),
    /// Replaces the record of the latest appends.
    #[prost(bytes, tag = "50")]
    RecordAppends(Vec<u8>),
    /// Drop the cached placements of these objects, which are about to change.
    #[prost(message, tag = "51")]
    Invalidate(ObjectList),
    /// Returns the server's registration. It also echoes the bulk, which tests the path for large messages.
    #[prost(message, tag = "52")]
    Identify(()),
    /// To the primary: copy some data to the stale copy. Returns the next offset, unless it is complete.
    #[prost(message, tag = "53")]
    Rebuild(RebuildStep),
    /// Compare some data of all copies. Returns the next offset, unless the object has ended.
    #[prost(message, tag = "54")]
    Scrub(Scrub),
    /// Create empty stores in place of the node's missing ones.
    #[prost(message, tag = "55")]
    ReplaceStores(()),
    #[prost(message, tag = "56")]
    Summarize(Summarize),
    /// Prepare a damaged copy for repair: make sure that it can be opened, and give it this length.
    #[prost(uint64, tag = "57")]
    Prepare(u64),
    #[prost(message, tag = "58")]
    MarkLost(MarkLost),
    /// A hint: fetch the placements of these objects, which will soon be written.
    #[prost(message, tag = "59")]
    Prefetch(ObjectList),
    /// Returns the space of all stores of the node.
    #[prost(message, tag = "60")]
    Spaces(()),
    /// Create an empty store in place of the missing one on this disk.
    #[prost(uint32, tag = "61")]
    ReplaceDisk(u32),
    /// Check with a synced write that the disk works.
    #[prost(message, tag = "103")]
    Probe(()),
    /// For all stores of the node.
    #[prost(message, tag = "62")]
    Fence(super::Fence),
    /// Returns the store's objects whose inode numbers have this low byte.
    #[prost(uint32, tag = "63")]
    Inventory(u32),
    /// Move these objects, which no inode knows, to the store's directory `orphans`.
    #[prost(message, tag = "73")]
    SetAside(ObjectList),
    /// Returns how many of these bytes have no blocks yet.
    #[prost(message, tag = "76")]
    Unallocated(Extent),
    /// Returns the next extents that have space, from this offset on.
    #[prost(uint64, tag = "77")]
    Allocation(u64),
    /// To the target of a rebuild: free the space of the zeros in these extents. No byte changes.
    #[prost(message, tag = "78")]
    Release(super::ExtentList),
}

impl ObjectCall {
    /// Whether any current copy can answer this call.
    pub fn is_read_only(&self) -> bool {
        use ObjectCall::{Allocation, FindAppend, Read, SeekData, SeekHole, Stat, Unallocated};
        matches!(
            self,
            Read(_) | SeekData(_) | SeekHole(_) | Stat(_) | FindAppend(_) | Unallocated(_) | Allocation(_)
        )
    }

    /// Whether a client's call changes the object. A sync does not, but goes to all copies.
    pub fn is_change(&self) -> bool {
        !self.is_read_only() && *self != ObjectCall::Sync(())
    }
}

impl RebuildAttempt {
    /// An order that the target obeys only during this attempt, and unless it has a change after `sequence`.
    pub fn order(self, object: crate::model::ObjectId, sequence: u64, call: ObjectCall) -> ObjectRequest {
        ObjectRequest::repair(
            object.into(),
            super::RepairBasis { rebuild: Some(self), sequence, blocks: None },
            call,
        )
    }
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RebuildStep {
    #[prost(message, required, tag = "1")]
    pub rebuild: RebuildAttempt,
    /// Where to continue copying; absent in the first step.
    #[prost(uint64, optional, tag = "2")]
    pub offset: Option<u64>,
    /// Fail if the target has no room for the object's reserved space. Otherwise such a copy is better than none.
    #[prost(bool, tag = "3")]
    pub requires_space: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Scrub {
    /// The range to compare. Holes do not count towards its length.
    #[prost(message, required, tag = "1")]
    pub extent: Extent,
    #[prost(bool, tag = "2")]
    pub repairs: bool,
    /// Copies that differ do so by changes that were never acknowledged, so the primary's will do.
    #[prost(bool, tag = "3")]
    pub primary_wins: bool,
}

/// What a scrub found in one copy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Damage {
    #[prost(uint32, tag = "1")]
    pub store: u32,
    #[prost(string, tag = "2")]
    pub what: String,
    #[prost(bool, tag = "3")]
    pub repaired: bool,
    /// The copy differs from another one, and either may be right.
    #[prost(bool, tag = "4")]
    pub is_conflict: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ObjectList {
    #[prost(message, repeated, tag = "1")]
    pub objects: Vec<ObjectRef>,
    /// If not 0, the store refuses the call unless this is its current [`Registration::run`].
    #[prost(uint64, tag = "2")]
    pub run: u64,
    /// For `SyncAndStat`, if not 0: the [`VersionStamp::version`] to give the objects.
    #[prost(uint64, tag = "3")]
    pub new_version: u64,
    /// With a new version: each object's [`super::Placement::lives`] when the leader chose its copy.
    #[prost(uint64, repeated, tag = "4")]
    pub lives: Vec<u64>,
}

impl ObjectList {
    pub fn of(objects: impl IntoIterator<Item = ObjectRef>) -> ObjectList {
        ObjectList { objects: objects.into_iter().collect(), ..ObjectList::default() }
    }
}

/// A range of a client's registered memory.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoteBuffer {
    /// An encoded [`fabric::RemoteKey`].
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    #[prost(uint32, tag = "3")]
    pub length: u32,
}

/// Memory for the ciphertext of a payload.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SealedBuffer {
    #[prost(message, required, tag = "1")]
    pub buffer: RemoteBuffer,
    /// With a write.
    #[prost(message, optional, tag = "2")]
    pub seal: Option<Seal>,
    /// With a read: the cipher that the reader prefers.
    #[prost(enumeration = "Cipher", tag = "3")]
    pub cipher: i32,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Allocate {
    #[prost(enumeration = "AllocateMode", tag = "1")]
    pub mode: i32,
    #[prost(message, required, tag = "2")]
    pub extent: Extent,
    /// The range to be punched is allocated, and gets that space back even on a full store. 0.3.0 ignores this.
    #[prost(bool, tag = "3")]
    pub keeps_space: bool,
}

/// The supported modes of fallocate(2), with the kernel's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum AllocateMode {
    Extend = 0,
    KeepSize = 1,
    PunchHole = 3,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ObjectResponse {
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    #[prost(uint32, tag = "32")]
    pub protocol: u32,
    /// The cause of an EIO, for the client's log.
    #[prost(string, tag = "33")]
    pub cause: String,
    /// Bytes read or written.
    #[prost(uint64, tag = "34")]
    pub length: u64,
    #[prost(fixed32, repeated, tag = "35")]
    pub checksums: Vec<u32>,
    /// The request's buffer could not be reached. Read data is in the bulk; a write must be sent again, inline.
    #[prost(bool, tag = "36")]
    pub transfer_failed: bool,
    /// The objects' stats, in the order of the request.
    #[prost(message, repeated, tag = "37")]
    pub stats: Vec<ObjectStat>,
    /// What a seek found.
    #[prost(uint64, optional, tag = "38")]
    pub offset: Option<u64>,
    #[prost(message, optional, tag = "39")]
    pub space: Option<DiskSpace>,
    /// After a write: there is so much space that further writes may be buffered.
    #[prost(bool, tag = "40")]
    pub has_room: bool,
    #[prost(message, repeated, tag = "41")]
    pub damage: Vec<Damage>,
    #[prost(message, optional, tag = "42")]
    pub registration: Option<Registration>,
    /// The `cause` is about the whole store, which may return.
    #[prost(bool, tag = "43")]
    pub is_out_of_service: bool,
    /// The object's verifier; after an append, those of all objects that it wrote.
    #[prost(message, repeated, tag = "44")]
    pub verifiers: Vec<WriteVerifier>,
    #[prost(message, optional, tag = "45")]
    pub summary: Option<ExtentSummary>,
    /// After `Stat`, in the same order. Unlike the stats they are not stored in the inode.
    #[prost(message, repeated, tag = "46")]
    pub stamps: Vec<VersionStamp>,
    /// The store's generation, after it has given out a version.
    #[prost(uint64, tag = "47")]
    pub generation: u64,
    /// After `Statfs`: what objects may still take.
    #[prost(uint64, optional, tag = "48")]
    pub room: Option<u64>,
    /// The write is durable in all copies.
    #[prost(bool, tag = "49")]
    pub is_synced: bool,
    /// The primary's number of a write that it was asked to sync.
    #[prost(uint64, tag = "60")]
    pub sequence: u64,
    #[prost(message, repeated, tag = "50")]
    pub spaces: Vec<StoreSpace>,
    /// For a request with `more` calls: the responses to all, in order.
    #[prost(message, repeated, tag = "100")]
    pub page: Vec<ObjectResponse>,
    /// After `Inventory`.
    #[prost(message, repeated, tag = "51")]
    pub objects: Vec<ObjectRef>,
    /// After `Unallocated`.
    #[prost(uint64, tag = "52")]
    pub unallocated: u64,
    /// The append has to be sent again, but no attempt at it has got a place. So the next does not count as resent.
    #[prost(bool, tag = "101")]
    pub is_unplaced: bool,
    /// After `Scrub` or `Rebuild`: a current copy could not be reached. An older store does not tell.
    #[prost(bool, tag = "102")]
    pub omits_copy: bool,
    /// After `Allocation`.
    #[prost(message, repeated, tag = "103")]
    pub extents: Vec<Extent>,
    /// The cipher for payloads that the node prefers. An older one knows no sealed payloads.
    #[prost(enumeration = "Cipher", optional, tag = "104")]
    pub cipher: Option<i32>,
    /// Opens what a read has placed in its [`SealedBuffer`].
    #[prost(message, optional, boxed, tag = "105")]
    pub seal: Option<Box<Seal>>,
}

impl Response for ObjectResponse {
    fn protocol(&self) -> u32 {
        self.protocol
    }

    fn errno(&self) -> u32 {
        self.errno
    }

    fn transfer_failed(&self) -> bool {
        self.transfer_failed
    }
}
