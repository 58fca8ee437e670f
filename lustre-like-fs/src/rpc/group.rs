//! To and from the members of the metadata's Raft group. Every node answers.

use super::{MetadataRow, Response, SenderInfo};
use fabric::ServiceId;

pub const GROUP: ServiceId = service::numbers::METADATA_GROUP;

#[derive(Clone, PartialEq, prost::Message)]
pub struct GroupRequest {
    #[prost(message, required, tag = "32")]
    pub sender: SenderInfo,
    #[prost(oneof = "GroupCall", tags = "33, 34, 35, 36")]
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
}

impl Response for GroupResponse {
    fn protocol(&self) -> u32 {
        self.protocol
    }

    fn errno(&self) -> u32 {
        self.errno
    }
}
