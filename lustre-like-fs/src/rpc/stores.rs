//! What object servers tell the metadata server about their stores.

use crate::model::{DiskNumber, DiskSpace, StoreNumber};
use base::NodeId;

/// The on-disk format that this build can keep. It takes effect once every node has registered with it.
pub const FORMAT: u32 = 6;
/// The format that brought versions of objects, range locks, quotas and the scrub.
pub const VERSIONS_FORMAT: u32 = 3;
/// The format that brought several disks on a node.
pub const DISKS_FORMAT: u32 = 4;
/// The format that brought former quota trees, and records of the holes and the damage in snapshots.
pub const CUTS_FORMAT: u32 = 5;
/// The format that brought the lives of copies, the notes on them, and the tags of syncs.
pub const LIVES_FORMAT: u32 = 6;
/// From this format on, old data is not kept for the snapshots that were taken while its file was in the trash.
pub const GAPS_FORMAT: u32 = 6;
/// From this format on, a striping pattern names its first node by number.
pub const FIRST_NODE_FORMAT: u32 = 6;

/// An object server and its store.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Registration {
    /// The identity of the store; 0 without one that opens.
    #[prost(fixed64, tag = "1")]
    pub store: u64,
    #[prost(bool, tag = "2")]
    pub accepts_objects: bool,
    /// The node should have a store in service, and has none.
    #[prost(bool, tag = "3")]
    pub has_failed: bool,
    /// The node's incarnation.
    #[prost(uint64, tag = "4")]
    pub incarnation: u64,
    /// The newest on-disk format that the server supports; 0 from a server of format 2, which sends none of the following fields.
    #[prost(uint32, tag = "5")]
    pub format: u32,
    /// Names one uninterrupted period of service.
    #[prost(uint64, tag = "6")]
    pub run: u64,
    /// The store's generation, which grows while it is written and so reveals a rollback; see `ost::superblock`.
    #[prost(uint64, tag = "7")]
    pub generation: u64,
    /// An earlier daemon had not synced all of its changes.
    #[prost(bool, tag = "8")]
    pub was_dirty: bool,
    /// A sync has failed since the last registration.
    #[prost(bool, tag = "9")]
    pub has_lost_writes: bool,
    /// The store `has_failed` because it hangs or cannot be reached, so it is worth waiting for.
    #[prost(bool, tag = "10")]
    pub is_stalled: bool,
    /// As the leader, this daemon would recall delegated file locks before it grants any.
    #[prost(bool, tag = "11")]
    pub knows_delegations: bool,
    /// The store's [`DiskNumber`].
    #[prost(uint32, tag = "12")]
    pub disk: u32,
    /// The store `has_failed` because the node's configuration no longer lists its directory.
    #[prost(bool, tag = "13")]
    pub is_unlisted: bool,
    /// Tells the store from a copy or snapshot of it, until its machine restarts. It is 0 if unknown.
    #[prost(fixed64, tag = "14")]
    pub location: u64,
}

impl Registration {
    pub fn store_on(&self, node: NodeId) -> StoreNumber {
        StoreNumber::of(node, DiskNumber::of_field(self.disk))
    }
}

/// A store's status, sent every few seconds.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoreReport {
    #[prost(uint64, tag = "1")]
    pub run: u64,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// `available` is what objects may still take.
    #[prost(message, optional, tag = "3")]
    pub space: Option<DiskSpace>,
    /// Why the store is out of service.
    #[prost(string, tag = "4")]
    pub trouble: String,
    #[prost(message, repeated, tag = "5")]
    pub slow: Vec<SlowRequest>,
    /// As in the [`Registration`], which an older leader may have taken.
    #[prost(bool, tag = "6")]
    pub knows_delegations: bool,
    /// The store's [`DiskNumber`].
    #[prost(uint32, tag = "7")]
    pub disk: u32,
    #[prost(string, tag = "8")]
    pub directory: String,
    /// The same for all stores under one running kernel; 0 if that is not known, or is intended.
    #[prost(fixed64, tag = "9")]
    pub machine: u64,
    /// Programs keep the store busy, so repairs should yield.
    #[prost(bool, tag = "10")]
    pub is_busy: bool,
}

/// The space of one store, as its node tells it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoreSpace {
    /// The [`StoreNumber`].
    #[prost(uint32, tag = "1")]
    pub store: u32,
    /// The store's directory; empty if its node has not told it.
    #[prost(string, tag = "2")]
    pub directory: String,
    /// Absent if there is an `error`.
    #[prost(message, optional, tag = "3")]
    pub space: Option<DiskSpace>,
    /// Why the store is out of service.
    #[prost(string, tag = "4")]
    pub error: String,
}

/// A request that has waited for too long.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SlowRequest {
    /// The file; 0 if the request is about none.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint64, tag = "2")]
    pub seconds: u64,
    #[prost(string, tag = "3")]
    pub waits_for: String,
}

/// The reply to a [`Registration`] or a [`StoreReport`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct RegistrationStatus {
    /// The format that is in effect.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The greatest generation that the store has ever reported.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// The store is not in service under this run.
    #[prost(bool, tag = "3")]
    pub must_register: bool,
    /// The store may register only once it can exchange large messages with these nodes.
    #[prost(uint32, repeated, tag = "4")]
    pub must_reach: Vec<u32>,
}

/// A client's request for space, sent with a write from its write-back cache.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct GrantRequest {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The most bytes that the client buffers.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// This write has been answered already.
    #[prost(bool, tag = "3")]
    pub is_buffered: bool,
}

/// What has become of the writes to an object. With neither field set, only a sync of the object can tell.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct WriteOutcome {
    /// As [`WriteVerifier::losses`], if all copies have been synced since the file's last writer closed it.
    #[prost(uint64, optional, tag = "1")]
    pub losses: Option<u64>,
    /// The file no longer exists.
    #[prost(bool, tag = "2")]
    pub is_removed: bool,
}

/// Comes with every reply about an object. If `losses` grows between a write and its sync, that write may be lost.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct WriteVerifier {
    #[prost(uint32, tag = "1")]
    pub stripe: u32,
    /// How often all copies of the object may have lost writes that were not synced.
    #[prost(uint64, tag = "2")]
    pub losses: u64,
}
