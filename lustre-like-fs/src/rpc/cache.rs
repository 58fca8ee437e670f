//! The cache protocol: what a caching client adds to its metadata requests, the locks it gets, and the server's callbacks.

use super::{MetaRequest, Response, SenderInfo, StridedRange};
use crate::model::{EntryName, Extent, NamesVersion, OperationId};
use base::NodeId;
use dlm::Mode;
use fabric::ServiceId;
use std::time::Duration;

/// The service of a client's cache.
pub const CALLBACKS: ServiceId = service::numbers::FILE_CALLBACKS;
/// Set in the numbers of a caching client's handles. Other handles take no cache locks for their I/O.
pub const CACHING_HANDLE: u64 = 1 << 63;
/// Set in the numbers of the handles that a mount has opened for writing. The numbers of FUSE requests are even.
pub const WRITING_HANDLE: u64 = 1;
/// Set in the number of a caching client's handle, open for reading, if the file runs as a program.
pub const EXECUTING_HANDLE: u64 = 1 << 61;
/// Set in the number of a caching client's handle that is open for reading, if its node takes [`Callback::Grown`] also while it
/// writes the file. Older builds do not, since they would overwrite the last byte of a mapping.
pub const READING_HANDLE: u64 = 1 << 58;

/// The number of the operation for which a daemon has opened this handle itself; `None` if the kernel has asked for it.
/// A daemon's numbers are nanoseconds since 1970, and the kernel counts its requests from zero.
pub(crate) fn own_operation_of(handle: u64) -> Option<u64> {
    Some(handle & (EXECUTING_HANDLE - 1)).filter(|number| *number >= 2 * READING_HANDLE)
}

/// How long the kernel may use a name or attributes without asking.
pub const KERNEL_VALID: Duration = Duration::from_secs(2);
/// The kernel starts [`KERNEL_VALID`] only when the calling thread next runs. This much is allowed for that delay.
pub const KERNEL_DELAY: Duration = Duration::from_millis(500);
/// A listing's last cookie when nothing follows.
pub const END_OF_LISTING: u64 = u64::MAX;
/// The longest delay between the return of close(2) and the kernel's background release of the file.
pub const CLOSING: Duration = Duration::from_millis(200);
/// The server executes the requests of a node that has this many locks on the file, because a client logs all of them
/// at each change.
pub const DELEGATED_LOCKS_MAX: usize = 32;
const DELEGATION: u64 = 1 << 63;

/// Takes the place of the inode number in the cache lock that delegates the file's flock, fcntl and OFD locks.
pub fn delegation_of(ino: u64) -> u64 {
    ino | DELEGATION
}

/// The inverse of [`delegation_of`]; `None` for the lock on an inode.
pub fn delegated_file(lock: u64) -> Option<u64> {
    (lock & DELEGATION != 0).then_some(lock & !DELEGATION)
}

/// One incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClientId {
    pub node: NodeId,
    pub incarnation: u64,
}

/// The number of a client's request. It grows, also across restarts of the daemon.
pub type RequestNumber = u64;

#[derive(Clone, PartialEq, prost::Message)]
pub struct CacheRequest {
    #[prost(uint64, tag = "1")]
    pub number: RequestNumber,
    /// Locks that the client has given up.
    #[prost(message, repeated, tag = "2")]
    pub released: Vec<LockRef>,
    /// The server must execute a change itself.
    #[prost(bool, tag = "3")]
    pub execute: bool,
    /// The client has cached the names of the request's directory up to this cookie.
    #[prost(uint64, tag = "4")]
    pub listed: u64,
    #[prost(bool, tag = "5")]
    pub wants_inos: bool,
    /// The inodes of the listed names are wanted too.
    #[prost(bool, tag = "6")]
    pub plus: bool,
    /// The client has more of that directory's names from an earlier lock.
    #[prost(message, optional, tag = "7")]
    pub retained: Option<RetainedListing>,
    /// The client is about to remove what it looks up or asks the attributes of, or probably what it lists, and wants
    /// the locks for that. An older leader ignores this.
    #[prost(bool, tag = "8")]
    pub removes: bool,
    /// The digest of the client's topology. An older client sends none, and gets the list of `servers`.
    #[prost(fixed64, optional, tag = "9")]
    pub topology: Option<u64>,
    /// The user whose program waits for the request. It is only counted.
    #[prost(uint32, optional, tag = "10")]
    pub user: Option<u32>,
    /// The client has listed a directory and opened or created nothing since, so it probably wants only attributes.
    #[prost(bool, tag = "11")]
    pub walks: bool,
    #[prost(message, optional, tag = "12")]
    pub actor: Option<crate::model::undo::Actor>,
    /// Exclusive locks that the client now holds only for reading. An older leader goes on revoking them.
    #[prost(message, repeated, tag = "13")]
    pub lowered: Vec<LockRef>,
    /// The client has asked for several names without opening or creating anything, as `rsync` and `make` do.
    #[prost(bool, tag = "14")]
    pub only_stats: bool,
}

/// A directory's names up to the cookie `listed`, as they were after `removed` removals.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RetainedListing {
    #[prost(uint64, tag = "1")]
    pub removed: u64,
    #[prost(uint64, tag = "2")]
    pub listed: u64,
}

/// Brings a retained listing up to date.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ListingUpdate {
    #[prost(message, required, tag = "1")]
    pub from: RetainedListing,
    #[prost(message, required, tag = "2")]
    pub to: NamesVersion,
    /// The present records of all names that were removed or replaced in between.
    #[prost(message, repeated, tag = "3")]
    pub names: Vec<MetadataRow>,
}

/// Asks for the names that a directory has lost since its count of removals was `removed`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RemovedSince {
    #[prost(uint64, tag = "1")]
    pub directory: u64,
    #[prost(uint64, tag = "2")]
    pub removed: u64,
}

/// Names the client's lock on `ino`, as granted to its requests up to `number`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LockRef {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint64, tag = "2")]
    pub number: RequestNumber,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct CacheResponse {
    #[prost(message, repeated, tag = "1")]
    pub grants: Vec<LockGrant>,
    /// The server executed nothing, and granted the locks with which the client can execute the request.
    #[prost(bool, tag = "2")]
    pub delegated: bool,
    /// The default number of copies; 0 in a reply that does not list the `servers` either.
    #[prost(uint32, tag = "3")]
    pub copies: u32,
    /// Bytes of changes that the client may hold back; 0 if the disk is full.
    #[prost(uint64, tag = "4")]
    pub credit: u64,
    /// The nodes that accept new objects.
    #[prost(uint32, repeated, tag = "5")]
    pub servers: Vec<u32>,
    /// Inode numbers for the client's new files.
    #[prost(message, optional, tag = "6")]
    pub inos: Option<Extent>,
    /// The racks of the `servers`.
    #[prost(message, optional, tag = "7")]
    pub racks: Option<crate::model::Racks>,
    /// The digest of the leader's topology, which stands for the `servers` and `racks`.
    #[prost(fixed64, optional, tag = "8")]
    pub topology_digest: Option<u64>,
    /// The topology, unless the client has it.
    #[prost(message, optional, boxed, tag = "9")]
    pub topology: Option<Box<crate::model::Topology>>,
    /// Removed names go to the trash. It is valid where `copies` is.
    #[prost(bool, tag = "10")]
    pub has_trash: bool,
    /// The filesystem has a snapshot, or is taking one.
    #[prost(bool, tag = "11")]
    pub has_snapshots: bool,
}

/// A lock on one inode. PR and EX come with records.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LockGrant {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(message, repeated, tag = "3")]
    pub rows: Vec<MetadataRow>,
    /// The rows include all extended attributes.
    #[prost(bool, tag = "4")]
    pub all_xattrs: bool,
    /// The rows include all names with cookies after the first number, up to the second.
    #[prost(uint64, tag = "5")]
    pub listed_after: u64,
    #[prost(uint64, tag = "6")]
    pub listed: u64,
    #[prost(message, optional, tag = "7")]
    pub update: Option<ListingUpdate>,
    /// With CW: the lock allows only writes to this range and those granted before, and they may be buffered.
    #[prost(message, optional, tag = "8")]
    pub range: Option<StridedRange>,
    #[prost(message, optional, tag = "9")]
    pub voucher: Option<FileVoucher>,
}

/// While the lock lasts and the file's object map has `map_version`, any copy that has `version` may be read.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct FileVoucher {
    #[prost(uint64, tag = "1")]
    pub map_version: u64,
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

/// The mode with this number; NL, which allows nothing, if there is none.
pub fn mode_of(number: u32) -> Mode {
    Mode::from_number(number).unwrap_or(Mode::NL)
}

/// A record of the metadata store, or its absence.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MetadataRow {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub value: Option<Vec<u8>>,
}

/// Changes that a client made under its locks.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Flush {
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<MetadataRow>,
    /// The handles with file locks of which a descriptor has been closed within [`CLOSING`].
    #[prost(uint64, repeated, tag = "2")]
    pub closing: Vec<u64>,
}

/// A lock for I/O on a regular file.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Acquire {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(enumeration = "IoAccessMode", tag = "2")]
    pub access: i32,
    /// With `Write`: a range lock on these bytes is preferred to CW on the whole file.
    #[prost(message, optional, tag = "3")]
    pub range: Option<StridedRange>,
    /// With `Write`: EX is wanted if no other node has the file open for writing. An older leader grants CW.
    /// With `Read`: PR is wanted even if other nodes have it open for writing. An older leader grants CR.
    #[prost(bool, tag = "4")]
    pub prefers_caching: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum IoAccessMode {
    /// Reading, which needs lock mode CR (concurrent read) or stronger.
    Read = 0,
    /// Writing, which needs lock mode CW (concurrent write) or stronger.
    Write = 1,
    /// Filling the kernel's page cache: PR, or EX where the file is open for writing.
    Pages = 2,
    /// EX, whoever has the file open. A leader of format 2 takes it for `Read`.
    Exclusive = 3,
}

/// The locks under which a dead daemon left pages or data. Those of files that are still open are granted again.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResumeLocks {
    #[prost(message, repeated, tag = "1")]
    pub locks: Vec<LockGrant>,
}

/// A create from a mount.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MountCreate {
    #[prost(message, required, tag = "1")]
    pub request: MetaRequest,
    /// Applies unless the directory has a default ACL.
    #[prost(uint32, tag = "2")]
    pub umask: u32,
    /// O_TMPFILE: the name is ignored.
    #[prost(bool, tag = "3")]
    pub unnamed: bool,
    /// Create a spare file. Only executed in a cache.
    #[prost(bool, tag = "4")]
    pub is_spare: bool,
}

/// A read, write or resize of the bytes that are stored with the inode.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InlineIo {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The length of a read, or the new size.
    #[prost(uint64, tag = "3")]
    pub length: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
    /// When a buffered write happened; 0: now.
    #[prost(sint64, tag = "5")]
    pub time: i64,
    /// The id of an append, which must not be repeated.
    #[prost(message, optional, tag = "6")]
    pub operation: Option<OperationId>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct CallbackRequest {
    #[prost(message, required, tag = "32")]
    pub sender: SenderInfo,
    /// The incarnation of the client that the callback is for.
    #[prost(uint64, tag = "33")]
    pub incarnation: u64,
    #[prost(oneof = "Callback", tags = "34, 35, 36, 37, 38, 39, 40, 41, 42, 43, 44, 45, 46")]
    pub call: Option<Callback>,
    /// The sender understands [`CallbackResponse::kept`].
    #[prost(bool, tag = "64")]
    pub accepts_kept: bool,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Callback {
    /// Give these locks up.
    #[prost(message, tag = "34")]
    Revoke(Revoke),
    /// Give all locks up: a new leader does not know them.
    #[prost(message, tag = "35")]
    RevokeAll(()),
    /// Send all held-back data and changes to the servers.
    #[prost(message, tag = "36")]
    Flush(()),
    /// This file, which is open for reading, may have grown.
    #[prost(uint64, tag = "37")]
    Grown(u64),
    /// Sent before `RevokeAll`: give up the locks that cache records. I/O under the other locks may need the server in order to finish.
    #[prost(message, tag = "38")]
    RevokeCaching(()),
    #[prost(message, tag = "39")]
    Moved(MovedDirectories),
    /// Give up all quota credit from before this [`super::Round`], and then as `Flush`.
    #[prost(uint64, tag = "40")]
    Settle(super::Round),
    /// Send this file's buffered writes to the servers, and fetch its mode again before the next write.
    #[prost(uint64, tag = "41")]
    FlushFile(u64),
    /// As `Flush`, with the pages that mappings have changed.
    #[prost(message, tag = "42")]
    WriteBack(()),
    #[prost(message, tag = "43")]
    Freeze(super::Freeze),
    /// Ends the `Freeze` of this attempt. EAGAIN unless it has held until now.
    #[prost(uint64, tag = "44")]
    Thaw(u64),
    /// As `Flush`, but without the buffered writes, which may be waiting for the sender.
    #[prost(message, tag = "45")]
    FlushMetadata(()),
    /// Record these under their exclusive locks, and flush. The reply lists the locks of those that are recorded.
    #[prost(message, tag = "46")]
    Confirm(Confirmations),
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Confirmations {
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<Confirmation>,
}

/// What the leader has seen of a file's objects.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Confirmation {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The version of the object map before the stores were asked.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    #[prost(message, repeated, tag = "3")]
    pub stats: Vec<crate::model::ObjectStat>,
    #[prost(bool, tag = "4")]
    pub is_synced: bool,
    /// As [`LockRef::number`]. A lock from a later request may be from a later leader, which knows better.
    #[prost(uint64, tag = "5")]
    pub number: RequestNumber,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct MovedDirectories {
    #[prost(message, repeated, tag = "1")]
    pub directories: Vec<MovedDirectory>,
}

/// A directory that has been renamed, and its new name.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MovedDirectory {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(message, required, tag = "2")]
    pub place: EntryName,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Revoke {
    #[prost(message, repeated, tag = "1")]
    pub locks: Vec<LockRef>,
    /// Reply when the client's turn in this directory is over. Its lock stays until it is revoked.
    #[prost(uint64, optional, tag = "2")]
    pub turn: Option<u64>,
    /// The leader needs room: release this many idle locks before the reply. An older client ignores this.
    #[prost(uint32, optional, tag = "3")]
    pub idle: Option<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct CallbackResponse {
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    #[prost(uint32, tag = "32")]
    pub protocol: u32,
    /// The locks that the client could not give up with all others, because I/O under them is waiting for a store.
    /// See also [`Callback::Confirm`].
    #[prost(message, repeated, tag = "33")]
    pub kept: Vec<KeptLock>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct KeptLock {
    #[prost(message, required, tag = "1")]
    pub lock: LockRef,
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(bool, tag = "3")]
    pub has_ranges: bool,
}

impl Response for CallbackResponse {
    fn protocol(&self) -> u32 {
        self.protocol
    }

    fn errno(&self) -> u32 {
        self.errno
    }
}
