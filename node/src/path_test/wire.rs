//! The messages of `ssi fabric test`, between the command and its node and between nodes.

use super::{PATHS_MAX, STEP_TIMEOUT};
use serde::Serialize;
use std::net::SocketAddr;
use std::time::Duration;

/// The longest time for one measurement.
pub const DURATION_MAX: Duration = Duration::from_secs(10);

/// Asks for a test of the paths from one node to another.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct PairRequest {
    #[prost(uint32, tag = "1")]
    pub from: u32,
    #[prost(uint32, tag = "2")]
    pub to: u32,
    /// How long each of a path's three measurements runs.
    #[prost(uint32, tag = "3")]
    pub duration_ms: u32,
}

impl PairRequest {
    pub fn duration(&self) -> Duration {
        Duration::from_millis(self.duration_ms.into()).min(DURATION_MAX)
    }

    /// The longest that the test of one path can take.
    pub fn path_timeout(&self) -> Duration {
        3 * self.duration() + 6 * STEP_TIMEOUT
    }

    /// The longest that the whole test can take.
    pub fn timeout(&self) -> Duration {
        PATHS_MAX * self.path_timeout()
    }
}

/// A request from one node to another.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerRequest {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5")]
    pub operation: Option<Operation>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    /// The reply is a [`PairReport`].
    #[prost(message, tag = "1")]
    Test(PairRequest),
    /// The reply is a [`NodeReport`].
    #[prost(message, tag = "2")]
    Describe(()),
    /// The reply is empty.
    #[prost(message, tag = "3")]
    Ping(()),
    /// Lends a buffer for at most this many seconds. The reply is a [`Loan`].
    #[prost(uint64, tag = "4")]
    Lend(u64),
    /// Ends the loan with this number. The reply is empty.
    #[prost(uint64, tag = "5")]
    Return(u64),
}

/// A buffer that the caller may read and write.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Loan {
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// The encoded `fabric::RemoteKey`.
    #[prost(bytes = "vec", tag = "3")]
    pub key: Vec<u8>,
}

/// What a bug report needs to know about a node.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct NodeReport {
    #[prost(string, tag = "1")]
    pub version: String,
    #[prost(string, tag = "2")]
    pub kernel: String,
    #[prost(bool, tag = "3")]
    pub encrypted: bool,
    /// `None` if it is unlimited.
    #[prost(uint64, optional, tag = "4")]
    pub memlock_bytes: Option<u64>,
    #[prost(message, repeated, tag = "5")]
    pub ports: Vec<Port>,
    /// All RDMA devices of the machine, whether or not they are in use.
    #[prost(string, repeated, tag = "6")]
    pub rdma_devices: Vec<String>,
    /// Why RDMA is off or limited.
    #[prost(string, repeated, tag = "7")]
    pub rdma_problems: Vec<String>,
}

impl NodeReport {
    /// The port at which a path to this node ends.
    pub fn port_at(&self, provider: &str, place: &str) -> Option<&Port> {
        let ip = place.parse::<SocketAddr>().ok()?.ip().to_canonical().to_string();
        self.ports.iter().find(|port| port.provider == provider && port.address == ip)
    }
}

/// The network interface or the RDMA port of one of a node's addresses.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct Port {
    /// `tcp` or `verbs`.
    #[prost(string, tag = "1")]
    pub provider: String,
    #[prost(string, tag = "2")]
    pub address: String,
    /// Such as `eth0` or `mlx5_0:1`; `None` if no interface lists the address.
    #[prost(string, optional, tag = "3")]
    pub name: Option<String>,
    /// The nominal rate, if the driver reports one.
    #[prost(uint64, optional, tag = "4")]
    pub bytes_per_s: Option<u64>,
    /// Further facts, such as the MTU, the state or the firmware's version.
    #[prost(btree_map = "string, string", tag = "5")]
    pub details: std::collections::BTreeMap<String, String>,
}

/// The result of a [`PairRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct PairReport {
    /// Why the command's own node does not serve it.
    #[prost(string, tag = "1")]
    pub refusal: String,
    /// Why no path could be tested.
    #[prost(string, tag = "5")]
    pub error: String,
    #[prost(message, optional, tag = "2")]
    pub from: Option<NodeReport>,
    #[prost(message, optional, tag = "3")]
    pub to: Option<NodeReport>,
    #[prost(message, repeated, tag = "4")]
    pub paths: Vec<PathReport>,
}

/// The result for one provider on one rail.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PathReport {
    #[prost(string, tag = "1")]
    pub provider: String,
    /// The address that the path dials.
    #[prost(string, tag = "2")]
    pub place: String,
    /// `None` if the path failed.
    #[prost(message, optional, tag = "3")]
    pub measured: Option<Measurement>,
    /// Why the path failed.
    #[prost(string, tag = "4")]
    pub cause: String,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Measurement {
    /// The median round trip of a small call.
    #[prost(uint64, tag = "1")]
    pub round_trip_ns: u64,
    #[prost(uint64, tag = "2")]
    pub write_bytes_per_s: u64,
    #[prost(uint64, tag = "3")]
    pub read_bytes_per_s: u64,
    /// The threads that carried the transfers; 0 from release 0.3.0, which has one.
    #[prost(uint32, tag = "4")]
    pub threads: u32,
}
