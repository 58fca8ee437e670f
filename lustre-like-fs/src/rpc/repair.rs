//! Between the servers of an object's copies, while they compare and repair them.

use crate::model::Extent;
pub use crate::model::VersionStamp;
use rustix::io::Errno;

/// The answer to a repair whose [`RepairBasis`] no longer holds.
pub const OVERTAKEN: Errno = Errno::STALE;
/// The most extents in one message.
pub const EXTENTS_MAX: usize = 256;

/// Asks for an [`ExtentSummary`] of whole blocks.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Summarize {
    #[prost(message, required, tag = "1")]
    pub extent: Extent,
    /// A digest of the sender's own blocks. If the copy has the same, they are left out of the reply.
    #[prost(bytes = "vec", tag = "2")]
    pub digest: Vec<u8>,
}

/// A piece of one copy, without its data.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExtentSummary {
    /// The length of the whole copy. A server of format 2 does not send it.
    #[prost(uint64, optional, tag = "1")]
    pub length: Option<u64>,
    /// Where its next data is, after the piece.
    #[prost(uint64, optional, tag = "2")]
    pub next_data: Option<u64>,
    #[prost(message, required, tag = "3")]
    pub stamp: VersionStamp,
    /// The copy's blocks equal the requester's, and are left out.
    #[prost(bool, tag = "4")]
    pub is_same: bool,
    /// The piece's blocks, up to the end of the copy.
    #[prost(message, repeated, tag = "5")]
    pub blocks: Vec<BlockChecksums>,
}

/// The checksums and hash of one block. The default describes a hole.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct BlockChecksums {
    /// The block's stored checksum; the next field has that of its actual contents.
    #[prost(fixed32, tag = "1")]
    pub stored: u32,
    #[prost(fixed32, tag = "2")]
    pub actual: u32,
    /// The halves of a 128-bit hash; 0 for zeros. A CRC is too weak to tell that two blocks are the same.
    #[prost(fixed64, tag = "3")]
    pub high: u64,
    #[prost(fixed64, tag = "4")]
    pub low: u64,
    #[prost(bool, tag = "5")]
    pub is_unreadable: bool,
}

/// The state of a copy for which a repair is meant. The copy refuses it with [`OVERTAKEN`] if it has changed since.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RepairBasis {
    /// The rebuild of which the copy is the target; absent for a current copy.
    #[prost(message, optional, tag = "1")]
    pub rebuild: Option<RebuildAttempt>,
    /// The latest change that the copy had.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// The blocks that are replaced. With these, changes elsewhere in the object do not matter.
    #[prost(message, optional, tag = "3")]
    pub blocks: Option<Summarize>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ExtentList {
    #[prost(message, repeated, tag = "1")]
    pub extents: Vec<Extent>,
}

/// Blocks that no copy has. They get these checksums, so that reading them fails, and keep their bytes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MarkLost {
    #[prost(uint64, tag = "1")]
    pub first_block: u64,
    #[prost(fixed32, repeated, tag = "2")]
    pub checksums: Vec<u32>,
}

/// One attempt to bring a copy up to date.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RebuildAttempt {
    #[prost(uint32, tag = "1")]
    pub target: u32,
    #[prost(sint64, tag = "2")]
    pub started: i64,
}
