//! To and from the members of the metadata's Raft group. Every node answers.

use super::{MetadataRow, Response, SenderInfo};
use fabric::ServiceId;

pub const GROUP: ServiceId = service::numbers::METADATA_GROUP;
/// In a [`SnapshotCursor`] of a dump, whose reader is no member. No group has this generation.
pub const ANY_GENERATION: u64 = u64::MAX;

#[derive(Clone, PartialEq, prost::Message)]
pub struct GroupRequest {
    #[prost(message, required, tag = "32")]
    pub sender: SenderInfo,
    #[prost(oneof = "GroupCall", tags = "33, 34, 35, 36, 37, 38")]
    pub call: Option<GroupCall>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum GroupCall {
    /// Ask which node leads the group.
    #[prost(message, tag = "33")]
    Locate(()),
    /// Become a member of this generation of the group.
    #[prost(uint64, tag = "34")]
    Join(u64),
    #[prost(message, tag = "35")]
    ReadSnapshot(SnapshotCursor),
    /// The receiver has applied entries that the log of this generation has lost.
    #[prost(uint64, tag = "36")]
    Diverged(u64),
    /// The receiver's position, and the archived entries that follow an index.
    #[prost(message, tag = "37")]
    ReadArchive(ArchiveCursor),
    /// The first records of a range, as they are now. The receiver keeps no state.
    #[prost(message, tag = "38")]
    ReadRange(RangeCursor),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ArchiveCursor {
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// Absent to ask for the position alone.
    #[prost(uint64, optional, tag = "2")]
    pub after: Option<u64>,
}

/// A log entry that a member has applied, with the position that it had before.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ArchivedEntry {
    #[prost(uint64, tag = "1")]
    pub prior_index: u64,
    #[prost(fixed32, optional, tag = "2")]
    pub prior_checksum: Option<u32>,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub entry: bytes::Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct KeyRange {
    #[prost(bytes = "vec", tag = "1")]
    pub from: Vec<u8>,
    /// The first key after the range; absent if it has no end.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub end: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct RangeCursor {
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The least log index that will do.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    #[prost(message, required, tag = "3")]
    pub range: KeyRange,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotCursor {
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The log index of the snapshot; in the first request, the least that will do.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The first key wanted. Empty in the first request.
    #[prost(bytes = "vec", tag = "3")]
    pub from: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct GroupResponse {
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    #[prost(uint32, tag = "32")]
    pub protocol: u32,
    #[prost(bool, tag = "33")]
    pub is_leader: bool,
    /// The nodes of the group, as far as this one knows.
    #[prost(uint32, repeated, tag = "34")]
    pub members: Vec<u32>,
    /// The identity of this member's log.
    #[prost(bytes = "vec", tag = "35")]
    pub disk: Vec<u8>,
    /// The log index of its records, or of the snapshot. Absent while it has no complete copy.
    #[prost(uint64, optional, tag = "36")]
    pub index: Option<u64>,
    /// The next records of the snapshot; empty at its end.
    #[prost(message, repeated, tag = "37")]
    pub rows: Vec<MetadataRow>,
    /// How many bytes of records its store may still take. Absent from an older daemon.
    #[prost(uint64, optional, tag = "38")]
    pub spare_bytes: Option<u64>,
    /// The checksum of the entry at `index`.
    #[prost(fixed32, optional, tag = "39")]
    pub checksum: Option<u32>,
    #[prost(message, repeated, tag = "40")]
    pub entries: Vec<ArchivedEntry>,
    /// The last key of the range, if `rows` do not reach it.
    #[prost(bytes = "vec", optional, tag = "41")]
    pub last_key: Option<Vec<u8>>,
}

impl Response for GroupResponse {
    fn protocol(&self) -> u32 {
        self.protocol
    }

    fn errno(&self) -> u32 {
        self.errno
    }
}
