//! Snapshots: managing them, reading their files, and keeping their data before it is overwritten. Fields that name a
//! snapshot hold a [`crate::model::SnapshotId`]. The sender has checked the user's rights.

use crate::model::{Extent, Handle, Inode, ObjectRef};
use rustix::io::Errno;

/// The answer of a primary to a change that may overwrite data which a snapshot needs. Nothing has been changed.
pub const SHARED: Errno = Errno::XFULL;
/// Old data is kept in whole chunks of an object.
pub const CHUNK_BYTES: u64 = 256 << 10;
/// The most snapshots of the whole filesystem.
pub const SNAPSHOTS_MAX: usize = 4_096;
/// The most snapshots of a directory whose owner may take them. As many are kept free for the other directories.
pub const OWNER_SNAPSHOTS_MAX: usize = 1_024;

#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotRequest {
    #[prost(oneof = "SnapshotCall", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub call: Option<SnapshotCall>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum SnapshotCall {
    /// Takes the snapshot of this `root`, `name` and `request`.
    #[prost(message, tag = "1")]
    Create(Snapshot),
    /// Idempotent. The snapshot is gone at once, and its space is freed in the background.
    #[prost(uint64, tag = "2")]
    Remove(u64),
    /// The snapshots and the policy of this directory; 0: of all.
    #[prost(uint64, tag = "3")]
    List(u64),
    /// Changes the fields that are present.
    #[prost(message, tag = "4")]
    SetPolicy(SnapshotPolicy),
    #[prost(message, tag = "5")]
    Changes(ChangesCursor),
    /// Where a range of a file in a snapshot is stored now.
    #[prost(message, tag = "6")]
    Locate(FileRange),
    /// Release 0.4 asks whether a file is as in a snapshot. The empty reply makes it take the file for all data.
    #[prost(uint64, tag = "7")]
    Unchanged(u64),
    /// Which of these chunks have to be kept. This and the next two fail with EAGAIN while a snapshot is being taken.
    #[prost(message, tag = "8")]
    Unkept(Chunks),
    /// Opens the keeper for these chunks. EAGAIN unless all are still unkept, which proves that they have not changed.
    #[prost(message, tag = "9")]
    OpenKeeper(Chunks),
    /// Records that the keeper has these chunks durably, or without a handle that they are zeros. Closes the handle.
    #[prost(message, tag = "10")]
    Kept(Chunks),
    /// The reply is that of `Unkept`. EAGAIN if the object has a later snapshot. This and the next need format 5.
    #[prost(message, tag = "11")]
    Cut(Cut),
    /// EIO unless every copy of the object is current and in service, so that what none can read is lost for good.
    #[prost(message, tag = "12")]
    HasAllCopies(ObjectRef),
    /// For an offset in an object of a file in a snapshot: one run from there, and the present file if that has it.
    #[prost(message, tag = "13")]
    RunFrom(SourceRun),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum SnapshotState {
    /// The snapshot is being taken. A new leader removes it.
    Pending = 0,
    /// The snapshot can be read.
    Ready = 1,
    /// Its space is being freed.
    Removed = 2,
}

/// A snapshot, as it is stored and listed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Snapshot {
    /// Its number.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The directory that it is of.
    #[prost(uint64, tag = "2")]
    pub root: u64,
    /// Its name in that directory's list.
    #[prost(string, tag = "3")]
    pub name: String,
    /// Its instant, in nanoseconds since 1970.
    #[prost(sint64, tag = "4")]
    pub created: i64,
    /// How far it has come.
    #[prost(enumeration = "SnapshotState", tag = "5")]
    pub state: i32,
    /// A schedule has taken it, and removes it in time.
    #[prost(bool, tag = "6")]
    pub is_scheduled: bool,
    /// Tells a request that is sent again from another one for the same name.
    #[prost(fixed64, tag = "7")]
    pub request: u64,
    /// In a listing: the space of one copy that its removal would free.
    #[prost(uint64, tag = "8")]
    pub own_bytes: u64,
    /// In a listing for a user: the path of the root.
    #[prost(bytes = "vec", tag = "9")]
    pub path: Vec<u8>,
}

/// Who takes a directory's snapshots, and when.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotPolicy {
    /// The directory.
    #[prost(uint64, tag = "1")]
    pub root: u64,
    /// The directory's owner may take, remove and schedule its snapshots.
    #[prost(bool, optional, tag = "2")]
    pub owner_may: Option<bool>,
    /// The seconds between scheduled snapshots; 0: there is no schedule.
    #[prost(uint64, optional, tag = "3")]
    pub every_s: Option<u64>,
    /// How many scheduled snapshots are kept.
    #[prost(uint32, optional, tag = "4")]
    pub keep: Option<u32>,
    /// In a listing for a user: the path of the root.
    #[prost(bytes = "vec", tag = "5")]
    pub path: Vec<u8>,
}

/// Asks for the keys of the records that have changed after one snapshot and before another.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangesCursor {
    #[prost(uint64, tag = "1")]
    pub since: u64,
    /// Absent: until now.
    #[prost(uint64, optional, tag = "2")]
    pub to: Option<u64>,
    /// The [`SnapshotResponse::next`] of the previous page.
    #[prost(bytes = "vec", tag = "3")]
    pub from: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct FileRange {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(message, required, tag = "2")]
    pub extent: Extent,
}

/// Some chunks of an object.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Chunks {
    #[prost(message, required, tag = "1")]
    pub object: ObjectRef,
    #[prost(uint64, repeated, tag = "2")]
    pub numbers: Vec<u64>,
    /// The snapshot that `Unkept` has named.
    #[prost(uint64, tag = "3")]
    pub snapshot: u64,
    /// The sender's handle of the keeper.
    #[prost(message, optional, tag = "4")]
    pub handle: Option<Handle>,
    /// The change can no longer report an error to its program, so no quota may refuse its old data.
    #[prost(bool, tag = "5")]
    pub is_accepted: bool,
    /// For a single chunk: a bit for each block that no copy had. It reads as an error in the snapshots.
    #[prost(fixed64, tag = "6")]
    pub lost_blocks: u64,
    /// With `Kept`: the write that has brought them to the keeper.
    #[prost(message, optional, tag = "7")]
    pub receipt: Option<crate::model::KeptWrites>,
}

/// Says that an object's chunks from `first` on are holes, unless they have been kept.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Cut {
    #[prost(message, required, tag = "1")]
    pub object: ObjectRef,
    #[prost(uint64, tag = "2")]
    pub first: u64,
    /// It holds for the snapshots up to this one.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
}

/// A run of a file's bytes in a snapshot.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SourceRun {
    /// The inode whose object has the bytes; 0: they are zeros.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint32, tag = "2")]
    pub stripe: u32,
    /// Where they are in that object.
    #[prost(message, required, tag = "3")]
    pub extent: Extent,
}

#[allow(missing_docs, reason = "only the `ssi` command uses it")]
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotResponse {
    #[prost(message, repeated, tag = "1")]
    pub snapshots: Vec<Snapshot>,
    #[prost(message, repeated, tag = "2")]
    pub policies: Vec<SnapshotPolicy>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub keys: Vec<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "4")]
    pub next: Option<Vec<u8>>,
    /// After `Locate`: the inline data in the range, and then the runs that follow it up to the file's end.
    #[prost(bytes = "vec", tag = "5")]
    pub head: Vec<u8>,
    #[prost(message, repeated, tag = "6")]
    pub runs: Vec<SourceRun>,
    /// The inodes that the reply refers to.
    #[prost(message, repeated, tag = "7")]
    pub inodes: Vec<Inode>,
    /// After `Unkept`: the chunks, and the latest snapshot of the object.
    #[prost(message, required, tag = "8")]
    pub unkept: Chunks,
    /// The object's length in that snapshot. Nothing beyond it has to be kept.
    #[prost(uint64, tag = "9")]
    pub length: u64,
    /// The answer holds for all snapshots up to this one.
    #[prost(uint64, tag = "10")]
    pub epoch: u64,
    /// After `Create`: why it has failed, if no errno tells that.
    #[prost(string, tag = "11")]
    pub failure: String,
    /// After `Unkept`: how much more old data the quotas allow in the file's tree, if the leader knows the file.
    #[prost(uint64, optional, tag = "12")]
    pub room: Option<u64>,
    /// After `Unkept`: the same for only those quotas that are sure to be charged for the object's old data.
    #[prost(uint64, optional, tag = "13")]
    pub charged_room: Option<u64>,
}

/// Has a mount hold back its programs' changes, once those that have begun are with the servers.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Freeze {
    #[prost(uint64, tag = "1")]
    pub attempt: u64,
    /// EAGAIN if that takes longer.
    #[prost(uint64, tag = "2")]
    pub timeout_ms: u64,
}

/// Returns when all changes that were admitted before a snapshot have ended, and no more of them will be.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Fence {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The changes from primaries instead of those from clients.
    #[prost(bool, tag = "2")]
    pub is_for_followers: bool,
}
