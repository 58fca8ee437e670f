//! The requests about a job's undo records.

use super::{CACHING_HANDLE, READING_HANDLE, WRITING_HANDLE, own_operation_of};
use crate::model::undo::{Actor, ChangedFile, OldContents, Region};
use crate::model::{Handle, Inode, ObjectStat};
use prost::{Enumeration, Message, Oneof};

/// A node of an earlier format would drop the undo record of an inode that it changes.
pub const UNDO_FORMAT: u32 = 6;
/// Set in the number of a mount's handle that a job with undo records has opened for writing.
pub const JOB_HANDLE: u64 = 1 << 57;

tokio::task_local! {
    /// The job that a task of the mount works for.
    pub static ACTOR: Actor;
}

pub fn actor() -> Option<Actor> {
    ACTOR.try_with(|actor| *actor).ok()
}

pub fn is_job_handle(number: u64) -> bool {
    own_operation_of(number).is_none() && number & JOB_HANDLE != 0
}

/// Whether a handle is a mount's, and cannot be mapped. The mount then sees each write before it takes effect.
pub fn is_write_only(number: u64) -> bool {
    own_operation_of(number).is_none()
        && number & (CACHING_HANDLE | WRITING_HANDLE | READING_HANDLE) == CACHING_HANDLE | WRITING_HANDLE
}

/// Who writes through one of a job's handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum WriterKind {
    Rank = 0,
    /// The launcher, to a file of `-o`.
    Output = 1,
    /// The launcher, to its standard output or error.
    Stream = 2,
}

/// Says that the sender is about to change a file's contents, or a directory's path. Idempotent.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct WillWrite {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// What a job has measured after an earlier call without this. The first measurement stays.
    #[prost(message, optional, tag = "2")]
    pub contents: Option<OldContents>,
    #[prost(enumeration = "WriterKind", tag = "3")]
    pub kind: i32,
    /// This node reports the writes through its write-only handles, so those need not count as other writers.
    #[prost(uint32, optional, tag = "4")]
    pub watcher: Option<u32>,
}

/// What a response tells of a file's undo record.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct UndoSummary {
    #[prost(uint64, tag = "1")]
    pub anchor: u64,
    /// The bytes before this offset must be kept before they are overwritten. `None`: it is not measured yet.
    #[prost(uint64, optional, tag = "2")]
    pub old_size: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct UndoRequest {
    #[prost(uint64, tag = "1")]
    pub anchor: u64,
    #[prost(oneof = "UndoCall", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16")]
    pub call: Option<UndoCall>,
}

/// All are idempotent. Those from `Claim` on need a sealed anchor.
#[derive(Clone, PartialEq, Oneof)]
pub enum UndoCall {
    /// Make the file an anchor. EMEDIUMTYPE if files beside it get only one copy.
    #[prost(message, tag = "2")]
    Begin(()),
    /// Open the keeper of a region. This call and the next two never wait for a cache lock.
    #[prost(message, tag = "3")]
    OpenKeeper(OldChunks),
    /// Record chunks, and close the keeper.
    #[prost(message, tag = "4")]
    Kept(OldChunks),
    /// This file's old data cannot be kept.
    #[prost(uint64, tag = "5")]
    GiveUp(u64),
    /// A page of the files with conflicts, from this inode on.
    #[prost(uint64, tag = "6")]
    Conflicts(u64),
    /// End the job's changes. EAGAIN while one of its members is left, and EIDRM if the file is no anchor.
    #[prost(message, tag = "7")]
    Seal(()),
    /// A page of the files with records, from this inode on. EAGAIN while the job has one open for writing.
    #[prost(uint64, tag = "8")]
    Changes(u64),
    /// Open a file to restore its contents. The reply lacks it if there is nothing to restore.
    #[prost(message, tag = "9")]
    Claim(Handle),
    /// The file's first region from this one on, and its keeper.
    #[prost(message, tag = "10")]
    NextRegion(OldChunks),
    #[prost(message, tag = "11")]
    Restored(Restored),
    /// Undo the names and attributes of these inodes. The reply has those that must wait for others.
    #[prost(message, tag = "12")]
    Revert(InodeList),
    /// Move the names that the job has given these inodes out of the way.
    #[prost(message, tag = "13")]
    SetAside(InodeList),
    /// Leave these inodes as they are.
    #[prost(message, tag = "14")]
    Forget(InodeList),
    /// The recovery is refused.
    #[prost(message, tag = "15")]
    Refuse(()),
    /// The recovery has passed its check, and is about to change files.
    #[prost(message, tag = "16")]
    Proceed(()),
}

#[derive(Clone, PartialEq, Message)]
pub struct OldChunks {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(message, required, tag = "2")]
    pub region: Region,
    /// The sender's handle on the keeper, whose inode the leader fills in.
    #[prost(message, optional, tag = "3")]
    pub handle: Option<Handle>,
    /// With `Kept`: the writes that have brought the copied chunks to the keeper.
    #[prost(message, optional, tag = "4")]
    pub receipt: Option<crate::model::KeptWrites>,
}

/// A claimed file has its old contents durably.
#[derive(Clone, PartialEq, Message)]
pub struct Restored {
    #[prost(message, required, tag = "1")]
    pub handle: Handle,
    #[prost(message, repeated, tag = "2")]
    pub stats: Vec<ObjectStat>,
}

#[derive(Clone, PartialEq, Message)]
pub struct InodeList {
    #[prost(uint64, repeated, tag = "1")]
    pub inos: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct UndoResponse {
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<ChangedFile>,
    /// Where the next page begins.
    #[prost(uint64, optional, tag = "2")]
    pub next: Option<u64>,
    #[prost(message, optional, tag = "3")]
    pub region: Option<Region>,
    #[prost(message, optional, tag = "4")]
    pub keeper: Option<Inode>,
    /// Of `Seal`: an earlier recovery has proceeded.
    #[prost(bool, tag = "5")]
    pub is_undoing: bool,
}
