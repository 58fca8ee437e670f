//! Messages for a daemon's fabric status, and for rotating the cluster key.

use std::collections::BTreeMap;

/// The status of one daemon's endpoint. Counters are cumulative since its start; rates need two samples.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FabricStatus {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// `ssid` or `ssid-data`.
    #[prost(string, tag = "2")]
    pub daemon: String,
    /// The daemon's primary listening address.
    #[prost(string, tag = "3")]
    pub address: String,
    /// Microseconds since the endpoint started, by the monotonic clock.
    #[prost(uint64, tag = "4")]
    pub age_us: u64,
    /// The endpoint's outbound peers.
    #[prost(message, repeated, tag = "5")]
    pub peers: Vec<FabricPeer>,
    /// Inbound connections that are authenticated.
    #[prost(uint64, tag = "6")]
    pub accepted: u64,
    /// Inbound connections that are not authenticated yet.
    #[prost(uint64, tag = "7")]
    pub half_open: u64,
    /// Connections refused since the start, by cause.
    #[prost(message, repeated, tag = "8")]
    pub refused: Vec<RefusalCount>,
    /// The daemon's use of RDMA; an older daemon sends none.
    #[prost(message, optional, tag = "130")]
    pub rdma: Option<RdmaReport>,
}

/// Where a daemon uses RDMA, and why not elsewhere.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct RdmaReport {
    /// The port (`mlx5_0:1`) of each listening address that has one.
    #[prost(btree_map = "string, string", tag = "1")]
    pub ports: BTreeMap<String, String>,
    /// Local reasons why RDMA is off, or limited.
    #[prost(string, repeated, tag = "2")]
    pub problems: Vec<String>,
    /// For each peer that RDMA does not reach, the reason.
    #[prost(btree_map = "string, string", tag = "3")]
    pub fallbacks: BTreeMap<String, String>,
    /// Bytes of completed RDMA READs that this daemon posted.
    #[prost(uint64, tag = "4")]
    pub read_bytes: u64,
    /// Bytes of completed RDMA WRITEs that this daemon posted.
    #[prost(uint64, tag = "5")]
    pub write_bytes: u64,
    /// How often this daemon has registered a buffer with a device.
    #[prost(uint64, tag = "6")]
    pub registrations: u64,
    /// True if this daemon encrypts its links, so that only ciphertext moves one-sidedly.
    #[prost(bool, tag = "7")]
    pub encrypted: bool,
}

/// One peer of the fabric.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FabricPeer {
    /// The peer's display name, such as `node 2 (data)`.
    #[prost(string, tag = "1")]
    pub peer: String,
    /// The peer's first address.
    #[prost(string, tag = "2")]
    pub address: String,
    /// `up`, `connecting`, `not reached`, `idle` (not in use) or `declared down`.
    #[prost(string, tag = "3")]
    pub state: String,
    /// Calls in flight.
    #[prost(uint64, tag = "4")]
    pub in_flight: u64,
    /// Calls made.
    #[prost(uint64, tag = "5")]
    pub calls: u64,
    /// Bytes sent on links that this daemon opened.
    #[prost(uint64, tag = "6")]
    pub sent: u64,
    /// Bytes received on links that this daemon opened.
    #[prost(uint64, tag = "7")]
    pub received: u64,
    /// One entry for each traffic lane (urgent or bulk) of each network path to the peer.
    #[prost(message, repeated, tag = "8")]
    pub rails: Vec<FabricRail>,
    /// The flow-control credit currently granted by the peer.
    #[prost(message, repeated, tag = "9")]
    pub channels: Vec<FabricChannel>,
}

/// The status of one traffic lane (urgent or bulk) on one network path to a peer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FabricRail {
    /// `shm`, `verbs` or `tcp`.
    #[prost(string, tag = "1")]
    pub provider: String,
    /// The remote address, or a socket's path.
    #[prost(string, tag = "2")]
    pub place: String,
    /// `urgent` or `bulk`.
    #[prost(string, tag = "3")]
    pub lane: String,
    /// `idle`, `connecting`, `failed`, `standby`, `bulk` or `calls`.
    #[prost(string, tag = "4")]
    pub state: String,
    /// Bytes sent on the present link.
    #[prost(uint64, tag = "5")]
    pub sent: u64,
    /// Bytes received on the present link.
    #[prost(uint64, tag = "6")]
    pub received: u64,
    /// Frames sent on the present link.
    #[prost(uint64, tag = "7")]
    pub frames_sent: u64,
    /// Frames received on the present link.
    #[prost(uint64, tag = "8")]
    pub frames_received: u64,
}

/// The flow-control credit that a peer grants on one channel.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FabricChannel {
    /// `control`, `lock`, `meta` or `data`.
    #[prost(string, tag = "1")]
    pub channel: String,
    /// Calls that may still be sent at once.
    #[prost(uint32, tag = "2")]
    pub slots: u32,
    /// KiB of requests that may still be sent.
    #[prost(uint32, tag = "3")]
    pub credit_kib: u32,
}

/// Refused connections of one cause.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RefusalCount {
    /// The reason for the refusals.
    #[prost(string, tag = "1")]
    pub cause: String,
    /// The number of refused connections.
    #[prost(uint64, tag = "2")]
    pub count: u64,
}

/// A request to rotate the cluster key.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RekeyRequest {
    /// The new key, 32 bytes; if empty, generate one or complete the rotation in progress.
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
}
