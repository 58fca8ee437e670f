//! The link parameters: the dialling end's `OpenRequest` and the accepting end's `OpenReply`. They are protobuf, so that versions can add
//! fields.

use prost::Message;

/// How a TCP or RDMA link's data is protected after the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Security {
    /// The ends are authenticated, but frames are neither encrypted nor carry a MAC. For trusted networks.
    Authenticated,
    /// Encrypted and integrity-protected.
    #[default]
    Encrypted,
}

/// The parameters that a peer needs to connect to an RDMA queue pair.
#[derive(Clone, PartialEq, Message)]
pub struct QueuePairParams {
    /// The queue pair number (QPN).
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The initial packet sequence number (PSN), in the low 24 bits. Bit 24: this end discards the bytes of the path test.
    /// Bit 25: this end can encrypt the link.
    #[prost(uint32, tag = "2")]
    pub first_packet: u32,
    /// The port's global identifier (GID), 16 bytes.
    #[prost(bytes = "vec", tag = "3")]
    pub gid: Vec<u8>,
    /// The port's local identifier (LID) on InfiniBand, 0 on Ethernet.
    #[prost(uint32, tag = "4")]
    pub lid: u32,
    /// The path MTU, as `enum ibv_mtu` (1: 256 bytes .. 5: 4096).
    #[prost(uint32, tag = "5")]
    pub mtu: u32,
    /// Receive buffers kept posted, and so the most messages that may be in flight to this end.
    #[prost(uint32, tag = "6")]
    pub receives: u32,
    /// This end's rail number, as used in its device keys.
    #[prost(uint32, tag = "7")]
    pub rail: u32,
    /// Concurrent RDMA READs that this end serves.
    #[prost(uint32, tag = "8")]
    pub reads: u32,
}

/// The handshake message in which the dialling end requests a link and its parameters.
#[derive(Clone, PartialEq, Message)]
pub struct OpenRequest {
    /// The link's session id: a random number that the dialling endpoint chose for this peer.
    #[prost(uint64, tag = "1")]
    pub session: u64,
    /// 0 urgent, 1 bulk.
    #[prost(uint32, tag = "2")]
    pub lane: u32,
    /// The transport: 1 shm, 2 verbs, 3 tcp.
    #[prost(uint32, tag = "3")]
    pub provider: u32,
    /// True if the frames must be encrypted.
    #[prost(bool, tag = "4")]
    pub encrypted: bool,
    /// The host that the dialling end runs on (its boot id).
    #[prost(bytes = "vec", tag = "5")]
    pub host: Vec<u8>,
    /// For verbs: the dialling end's queue pair.
    #[prost(message, optional, tag = "6")]
    pub queue_pair: Option<QueuePairParams>,
    /// The number of the dialling end's rail, in the low 16 bits. The others name a route, from 1.
    #[prost(uint32, tag = "7")]
    pub rail: u32,
}

/// A network address of the accepting endpoint.
#[derive(Clone, PartialEq, Message)]
pub struct RailAddress {
    /// The listening address, such as `10.0.0.2:7000`.
    #[prost(string, tag = "1")]
    pub address: String,
    /// True if the address has an RDMA device.
    #[prost(bool, tag = "2")]
    pub verbs: bool,
}

/// The handshake's last message, the reply to [`OpenRequest`]: the accepting end's flow control limits and link parameters.
#[derive(Clone, PartialEq, Message)]
pub struct OpenReply {
    /// True if the accepting end already had the session, with all its state.
    #[prost(bool, tag = "1")]
    pub resumed: bool,
    /// Concurrent calls, for each channel. A fifth entry is the number of the accepting end's shards.
    #[prost(uint32, repeated, tag = "2")]
    pub slots: Vec<u32>,
    /// KiB of requests, for each channel.
    #[prost(uint32, repeated, tag = "3")]
    pub window_kib: Vec<u32>,
    /// True if the frames are encrypted.
    #[prost(bool, tag = "4")]
    pub encrypted: bool,
    /// The host that the accepting end runs on (its boot id).
    #[prost(bytes = "vec", tag = "5")]
    pub host: Vec<u8>,
    /// The Unix socket at which processes of that host can set up shared memory links; empty if it offers none.
    #[prost(string, tag = "6")]
    pub shm: String,
    /// For verbs: the accepting end's queue pair.
    #[prost(message, optional, tag = "7")]
    pub queue_pair: Option<QueuePairParams>,
    /// The accepting end's rails.
    #[prost(message, repeated, tag = "8")]
    pub rails: Vec<RailAddress>,
    /// If not empty, the reason why the accepting end cannot carry this link.
    #[prost(string, tag = "9")]
    pub refused: String,
    /// The session's incarnation at the accepting end. A different number means that the session's state was lost. 0: not
    /// reported.
    #[prost(uint64, tag = "10")]
    pub life: u64,
}
