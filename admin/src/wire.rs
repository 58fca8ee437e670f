//! Requests and replies of the `admin` service.
//!
//! They are protobuf messages: unknown fields are skipped, and an unknown operation is refused with `ErrorKind::Unknown`. So the
//! two ends may be of different versions, as during an upgrade.

mod cluster;
mod error_kind;
mod fabric;
mod files;
mod processes;
mod tokens;
mod usage;

pub use cluster::{
    ApiNodeState, Change, ChangeCause, FenceResult, IdRange, Node, NodeState, Property, Transition,
    UserLimit, UserShare, View,
};
pub use error_kind::ErrorKind;
pub use fabric::{
    FabricChannel, FabricPeer, FabricRail, FabricStatus, RdmaReport, RefusalCount, RekeyRequest,
};
pub use files::{Layout, ObjectServerSpace, SetStripe};
pub use processes::{COMMAND_BYTES_MAX, PROCESSES_MAX, Process, ProcessList, ProcessesRequest};
pub use tokens::{JoinToken, TokenRequest};
pub use usage::{FinishedCommand, UsageRequest};

#[doc(hidden)]
pub use crate::compat::wire::*;

/// The service name in a client's hello.
pub const SERVICE: &str = "admin";
/// The protocol version in the hello. Version 2 added transitions and error kinds.
pub const VERSION: u32 = 2;
/// The oldest version that a daemon still accepts.
pub const VERSION_OLDEST: u32 = 1;
/// Maximum number of transitions in one reply.
pub const TRANSITIONS_MAX: u32 = 256;
/// The longest long poll for transitions, milliseconds.
pub const WAIT_MS_MAX: u32 = 30_000;

/// A request to a daemon.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// The operation; `None` if this version does not know it.
    #[prost(oneof = "RequestKind", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 17, 30, 40")]
    pub ask: Option<RequestKind>,
}

/// The operations of the `admin` service.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum RequestKind {
    /// The cluster table, and this node's quorum and lease.
    #[prost(message, tag = "1")]
    Nodes(()),
    /// The load of every node.
    #[prost(message, tag = "2")]
    Loads(()),
    /// The node on which a process runs.
    #[prost(uint32, tag = "3")]
    WherePid(u32),
    /// Chooses the nodes for a job's ranks.
    #[prost(message, tag = "4")]
    Placement(PlacementRequest),
    /// Stop this node: its process view, then its daemons. For the owner of the daemon only.
    #[prost(message, tag = "5")]
    Stop(()),
    /// The daemon's fabric status: links, traffic counters and refused connections. Both `ssid` and `ssid --data` serve it.
    #[prost(message, tag = "6")]
    Fabric(()),
    /// To `ssid --data`: the layout of a file, by its path below the mount.
    #[prost(bytes = "vec", tag = "7")]
    Stripe(Vec<u8>),
    /// To `ssid --data`: set a layout.
    #[prost(message, tag = "8")]
    SetStripe(SetStripe),
    /// To `ssid --data`: space on every object server.
    #[prost(message, tag = "9")]
    Space(()),
    /// Change the cluster's key on every node. For the owner of the daemon only.
    #[prost(message, tag = "10")]
    Rekey(RekeyRequest),
    /// To `ssid --data`: the key file has changed. For the owner of the daemon only.
    #[prost(message, tag = "11")]
    ReadKeys(()),
    /// Transitions, in their order.
    #[prost(message, tag = "12")]
    Transitions(TransitionsRequest),
    /// Change the cluster table. For the owner of the daemon only.
    #[prost(message, tag = "13")]
    Change(ChangeRequest),
    /// The join tokens that have not expired. For the owner of the daemon only.
    #[prost(message, tag = "17")]
    Tokens(()),
    /// The processes of all nodes.
    #[prost(message, tag = "30")]
    Processes(ProcessesRequest),
    /// The resource usage of finished commands.
    #[prost(message, tag = "40")]
    Usage(UsageRequest),
}

impl RequestKind {
    /// True if the operation changes state, and so must not be retried automatically.
    pub fn changes(&self) -> bool {
        matches!(
            self,
            RequestKind::Stop(())
                | RequestKind::SetStripe(_)
                | RequestKind::Rekey(_)
                | RequestKind::ReadKeys(())
                | RequestKind::Change(_)
        )
    }
}

/// Selects a range of transitions.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TransitionsRequest {
    /// Start after this transition; 0: at the oldest retained one.
    #[prost(uint64, tag = "1")]
    pub after: u64,
    /// The most to return. 0, or a larger value, means [`TRANSITIONS_MAX`].
    #[prost(uint32, tag = "2")]
    pub max: u32,
    /// If no such transition exists yet, wait this many milliseconds; at most [`WAIT_MS_MAX`].
    #[prost(uint32, tag = "3")]
    pub wait_ms: u32,
    /// If nonzero, return the latest transitions below this number instead.
    #[prost(uint64, tag = "4")]
    pub before: u64,
}

/// A request to change the cluster table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangeRequest {
    /// The change; `None` if this version does not know it.
    #[prost(oneof = "TableChange", tags = "1, 2, 3, 4, 5, 7, 8, 12, 25, 30")]
    pub wish: Option<TableChange>,
}

/// The changes of the cluster table.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TableChange {
    /// Remove a node that is DOWN.
    #[prost(uint32, tag = "1")]
    Remove(u32),
    /// Rename a node.
    #[prost(message, tag = "2")]
    Rename(RenameRequest),
    /// Drain or undrain a node.
    #[prost(message, tag = "3")]
    Drain(DrainRequest),
    /// Set the number of voters.
    #[prost(uint32, tag = "4")]
    Voters(u32),
    /// Replace one voter with another node.
    #[prost(message, tag = "5")]
    ReplaceVoter(ReplaceRequest),
    /// Set a property of a node.
    #[prost(message, tag = "7")]
    Describe(DescribeRequest),
    /// Create a join token. (Tag 6 is retired; no ssid ever implemented it.)
    #[prost(message, tag = "8")]
    Token(TokenRequest),
    /// Revoke the token with this id.
    #[prost(string, tag = "12")]
    Revoke(String),
    /// Set the largest cluster size at which the membership master exchanges heartbeats with every node directly.
    #[prost(uint32, tag = "25")]
    DirectMax(u32),
    /// Set a user's cluster-wide process limit.
    #[prost(message, tag = "30")]
    LimitUser(LimitRequest),
}

/// A request to set a user's process limit.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LimitRequest {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Processes and threads; 0: unlimited.
    #[prost(uint32, tag = "2")]
    pub processes: u32,
}

/// A node's new name.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RenameRequest {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The name.
    #[prost(string, tag = "2")]
    pub name: String,
}

/// A request to drain or undrain a node.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct DrainRequest {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// True to drain, false to undrain.
    #[prost(bool, tag = "2")]
    pub drain: bool,
}

/// A request to set a node's property.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DescribeRequest {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The property; an empty value deletes the key.
    #[prost(message, optional, tag = "2")]
    pub property: Option<Property>,
}

/// A request to replace a voter.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ReplaceRequest {
    /// The current voter.
    #[prost(uint32, tag = "1")]
    pub old: u32,
    /// Its replacement.
    #[prost(uint32, tag = "2")]
    pub new: u32,
}

/// A request to place a job's ranks.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlacementRequest {
    /// The number of ranks.
    #[prost(uint32, tag = "1")]
    pub ranks: u32,
    /// The most ranks per node; 0: decided by load.
    #[prost(uint32, tag = "2")]
    pub per_node: u32,
    /// Only these nodes (names or numbers); empty: all.
    #[prost(string, repeated, tag = "3")]
    pub hosts: Vec<String>,
}

/// A daemon's reply. Each field names the operations that set it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// The error message; empty on success.
    #[prost(string, tag = "1")]
    pub error: String,
    /// `Nodes`: the table.
    #[prost(message, optional, tag = "2")]
    pub view: Option<View>,
    /// `Nodes`: the replying node.
    #[prost(uint32, tag = "3")]
    pub local: u32,
    /// `Nodes`: false while no majority of voters can be reached.
    #[prost(bool, tag = "4")]
    pub quorum: bool,
    /// `Loads`: one entry per node.
    #[prost(message, repeated, tag = "5")]
    pub loads: Vec<Load>,
    /// `WherePid`, `Placement`: nodes. `RekeyRequest`: the nodes that have the new key.
    #[prost(uint32, repeated, tag = "6")]
    pub nodes: Vec<u32>,
    /// `Stripe`: the layout of the file or directory.
    #[prost(message, optional, tag = "8")]
    pub layout: Option<Layout>,
    /// `ObjectServerSpace`: one entry per object server.
    #[prost(message, repeated, tag = "9")]
    pub space: Vec<ObjectServerSpace>,
    /// `Loads`: the least loaded node.
    #[prost(uint32, tag = "11")]
    pub fastest: u32,
    /// `FabricStatus`: the endpoint's status. Tags 7 and 10 are retired.
    #[prost(message, optional, tag = "12")]
    pub fabric: Option<FabricStatus>,
    /// The kind of error, if `error` is set.
    #[prost(enumeration = "ErrorKind", tag = "13")]
    pub why: i32,
    /// `Transitions`: oldest first.
    #[prost(message, repeated, tag = "14")]
    pub transitions: Vec<Transition>,
    /// `Change`: the newly created join token.
    #[prost(string, tag = "15")]
    pub token: String,
    /// `Nodes`: milliseconds left of this node's lease, during which it may serve without contact with a majority; 0: no lease.
    #[prost(uint64, tag = "16")]
    pub lease_ms: u64,
    /// `Tokens`: the join tokens that have not expired.
    #[prost(message, repeated, tag = "21")]
    pub tokens: Vec<JoinToken>,
    /// `ProcessList`: one page of the list.
    #[prost(message, optional, tag = "30")]
    pub processes: Option<ProcessList>,
    /// `Usage`: oldest first.
    #[prost(message, repeated, tag = "40")]
    pub finished: Vec<FinishedCommand>,
}

/// The load of one node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Load {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Cores in use by the view's processes, in thousandths of the node's cores.
    #[prost(uint32, tag = "2")]
    pub busy_permille: u32,
    /// Memory in use by the view's processes, bytes.
    #[prost(uint64, tag = "3")]
    pub memory_used: u64,
    /// Memory that the node offers, bytes.
    #[prost(uint64, tag = "4")]
    pub memory_total: u64,
    /// Cores that the node offers.
    #[prost(uint32, tag = "5")]
    pub cpus: u32,
    /// The relative speed of the node's cores.
    #[prost(uint32, tag = "6")]
    pub speed: u32,
    /// Age of the sample, milliseconds.
    #[prost(uint64, tag = "7")]
    pub age_ms: u64,
    /// The estimated cost of running one more process on this node; the node with the lowest cost counts as the fastest.
    #[prost(uint64, tag = "8")]
    pub cost: u64,
    /// Runnable processes in the node view.
    #[prost(uint32, tag = "9")]
    pub runnable: u32,
}
