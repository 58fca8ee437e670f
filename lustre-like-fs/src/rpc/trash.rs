//! The trash: its entries, and the requests about them. The sender has checked the user's rights.

use crate::model::{EntryName, ObjectRef};

/// A name that was removed or replaced while the trash was on.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TrashEntry {
    /// When it was removed, in nanoseconds since 1970.
    #[prost(sint64, tag = "1")]
    pub removed: i64,
    #[prost(uint64, tag = "2")]
    pub ino: u64,
    /// Tells apart the names of one inode that were removed at the same time.
    #[prost(uint32, tag = "3")]
    pub serial: u32,
    #[prost(message, required, tag = "4")]
    pub place: EntryName,
    /// This field and the next two are those of the inode at that time.
    #[prost(uint32, tag = "5")]
    pub mode: u32,
    #[prost(uint32, tag = "6")]
    pub uid: u32,
    #[prost(uint32, tag = "7")]
    pub gid: u32,
    /// The directory's mtime before the removal, which a restored directory gets back.
    #[prost(sint64, tag = "8")]
    pub parent_mtime: i64,
    /// The space of one copy. It is not stored, but filled in for a listing.
    #[prost(uint64, tag = "9")]
    pub bytes: u64,
    /// The file has another name, so its space counts already. It is filled in for a listing too.
    #[prost(bool, tag = "10")]
    pub has_name: bool,
    /// The file is being written or has just been, so `bytes` may be too low. It is filled in for a listing too.
    #[prost(bool, tag = "11")]
    pub is_written: bool,
}

impl TrashEntry {
    pub fn is_directory(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct TrashRequest {
    #[prost(oneof = "TrashCall", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub call: Option<TrashCall>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TrashCall {
    /// Only returns the retention.
    #[prost(message, tag = "1")]
    Retention(()),
    /// Keep removed files for so many seconds; 0: not at all.
    #[prost(uint64, tag = "2")]
    SetRetention(u64),
    #[prost(message, tag = "3")]
    List(TrashCursor),
    /// Idempotent. A directory is created anew and empty, and its entry stays for the sake of those below it.
    #[prost(message, tag = "4")]
    Restore(TrashEntries),
    #[prost(message, tag = "5")]
    Discard(TrashEntries),
    /// As `GiveWayTo`, from a release that names only the bytes.
    #[prost(uint64, tag = "6")]
    GiveWay(u64),
    /// ENOSPC if the trash cannot make that room, and EAGAIN if the stores have it already.
    #[prost(message, tag = "7")]
    GiveWayTo(Shortage),
}

/// A change of this object needs so many bytes, and has found one of its stores full.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Shortage {
    #[prost(message, required, tag = "1")]
    pub object: ObjectRef,
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct TrashCursor {
    /// Only the entries of this directory, by name and then newest first; and of this name, unless it is empty. Without
    /// it, all entries come oldest first.
    #[prost(message, optional, tag = "1")]
    pub place: Option<EntryName>,
    /// The [`TrashResponse::next`] of the previous page.
    #[prost(bytes = "vec", tag = "2")]
    pub from: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct TrashEntries {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<TrashEntry>,
    /// For `Restore`: the new name of each entry.
    #[prost(message, repeated, tag = "2")]
    pub targets: Vec<EntryName>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct TrashResponse {
    #[prost(uint64, tag = "1")]
    pub retention_s: u64,
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<TrashEntry>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub next: Option<Vec<u8>>,
    /// After `Restore`: the errno of each entry, or 0.
    #[prost(uint32, repeated, tag = "4")]
    pub errnos: Vec<u32>,
}
