//! The cluster table and its transitions in the admin protocol. These messages stay stable when the membership crate's own
//! messages change.

use base::{NodeId, PidRegions};

/// A node's agreed state in a membership view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum NodeState {
    /// The node is running.
    Up = 0,
    /// A daemon is down or unresponsive; the node's processes are still alive.
    Stalled = 1,
    /// The node has ended, and its processes with it.
    Down = 2,
    /// DOWN, and known to be unable to access shared resources.
    Fenced = 3,
}

/// One row of the cluster table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Node {
    /// The node's number, from 1.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// Its name, unique in the cluster.
    #[prost(string, tag = "2")]
    pub name: String,
    /// `ip:port` of `ssid`.
    #[prost(string, tag = "3")]
    pub control_address: String,
    /// `ip:port` of `ssid --data`.
    #[prost(string, tag = "4")]
    pub data_address: String,
    /// Instruction set as uname(2) names it.
    #[prost(string, tag = "5")]
    pub arch: String,
    /// The number of cores that the node offers.
    #[prost(uint32, tag = "6")]
    pub cpus: u32,
    /// Bytes of memory that the node offers.
    #[prost(uint64, tag = "7")]
    pub memory_bytes: u64,
    /// Relative speed of a core; 100 is the reference.
    #[prost(uint32, tag = "8")]
    pub speed: u32,
    /// State in this view.
    #[prost(enumeration = "NodeState", tag = "9")]
    pub state: i32,
    /// The node's incarnation; 0 if it has joined but never started.
    #[prost(uint64, tag = "10")]
    pub incarnation: u64,
    /// The node is drained: it gets no new work.
    #[prost(bool, tag = "11")]
    pub draining: bool,
    /// The node is a Raft voter for the cluster table.
    #[prost(bool, tag = "12")]
    pub voter: bool,
    /// The node's key-value properties.
    #[prost(message, repeated, tag = "13")]
    pub info: Vec<Property>,
    /// The result of the node's last fencing.
    #[prost(message, optional, tag = "14")]
    pub fencing: Option<FenceResult>,
    /// The node's watchdog resets it at most this many milliseconds after its lease expires; 0: it has no watchdog.
    #[prost(uint64, tag = "15")]
    pub harmless_ms: u64,
}

/// The result of fencing a node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct FenceResult {
    /// The incarnation that was fenced.
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// When the master recorded the result, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// True if that incarnation can no longer access shared resources; false if fencing has failed so far.
    #[prost(bool, tag = "3")]
    pub done: bool,
    /// The method that succeeded or failed last: agents, `watchdog` or `operator`.
    #[prost(string, tag = "4")]
    pub by: String,
    /// The exit status of the last agent, if it had one.
    #[prost(int32, optional, tag = "5")]
    pub status: Option<i32>,
    /// The output of the fence agents.
    #[prost(string, tag = "6")]
    pub said: String,
}

/// A range of ids allocated to a node.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct IdRange {
    /// The node; it may have been removed since.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The first id of the range.
    #[prost(uint64, tag = "2")]
    pub first: u64,
    /// The last id of the range.
    #[prost(uint64, tag = "3")]
    pub last: u64,
}

/// A key-value property of a node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Property {
    /// The property's name.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The property's value.
    #[prost(string, tag = "2")]
    pub value: String,
}

impl Node {
    /// The node's number as a `NodeId`.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// The state in capitals, for display.
    pub fn state_name(&self) -> &'static str {
        match self.state() {
            NodeState::Up => "UP",
            NodeState::Stalled => "STALLED",
            NodeState::Down => "DOWN",
            NodeState::Fenced => "FENCED",
        }
    }
}

/// A membership view: the agreed cluster table after one transition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct View {
    /// The number of the transition that produced this view.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The cluster's name.
    #[prost(string, tag = "2")]
    pub cluster: String,
    /// The master of the cluster membership service (CLMS); 0: none is known.
    #[prost(uint32, tag = "3")]
    pub master: u32,
    /// All nodes, by number.
    #[prost(message, repeated, tag = "4")]
    pub nodes: Vec<Node>,
    /// The number of pids in each node's home region, its own range of the pid space.
    #[prost(uint32, tag = "5")]
    pub pid_region: u32,
    /// The configured number of voters; 0: never set.
    #[prost(uint32, tag = "6")]
    pub voters_wanted: u32,
    /// The node that runs the metadata server.
    #[prost(uint32, tag = "7")]
    pub mds: u32,
    /// Spare blocks of pids that nodes have beyond their home regions.
    #[prost(message, repeated, tag = "8")]
    pub pid_blocks: Vec<IdRange>,
    /// The number of unallocated spare pid blocks.
    #[prost(uint32, tag = "9")]
    pub pid_blocks_free: u32,
    /// Ranges of object ids that nodes have.
    #[prost(message, repeated, tag = "10")]
    pub object_ranges: Vec<IdRange>,
    /// The largest cluster size at which the master exchanges heartbeats with every node directly; 0: never set.
    #[prost(uint32, tag = "25")]
    pub direct_max: u32,
    /// The cluster is larger than `direct_max`, so the nodes monitor one another.
    #[prost(bool, tag = "26")]
    pub watched: bool,
    /// Users' cluster-wide process limits.
    #[prost(message, repeated, tag = "30")]
    pub user_limits: Vec<UserLimit>,
    /// The lease, milliseconds; 0 from an older daemon.
    #[prost(uint32, tag = "130")]
    pub lease_ms: u32,
    /// The failure timeout, milliseconds; 0 from an older daemon.
    #[prost(uint32, tag = "131")]
    pub failure_timeout_ms: u32,
    /// The I/O timeout, milliseconds; 0: none.
    #[prost(uint32, tag = "132")]
    pub io_timeout_ms: u32,
    /// Set while there is no quorum: the nodes that were alive in the last agreed cluster table but may have failed since.
    #[prost(uint32, repeated, tag = "133")]
    pub unconfirmed: Vec<u32>,
}

/// A user's cluster-wide process limit.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UserLimit {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Processes and threads.
    #[prost(uint32, tag = "2")]
    pub processes: u32,
    /// The shares allocated to nodes; the rest is free.
    #[prost(message, repeated, tag = "3")]
    pub shares: Vec<UserShare>,
}

/// One node's share of a user's process limit.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct UserShare {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Processes and threads.
    #[prost(uint32, tag = "2")]
    pub processes: u32,
}

impl View {
    /// The row of `id`.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id.0)
    }

    /// The row of the node with this name or number.
    pub fn find(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name || node.id.to_string() == name)
    }

    /// The cluster's division of pids into home regions.
    pub fn regions(&self) -> PidRegions {
        PidRegions::new(self.pid_region).unwrap_or_else(|| PidRegions::new(16_384).expect("a power of two"))
    }

    /// The name of a node, or its number where the table does not have it any more.
    pub fn name_of(&self, id: u32) -> String {
        self.node(NodeId(id)).map_or_else(|| format!("node {id}"), |node| node.name.clone())
    }
}

/// One agreed change of the cluster table: every node sees the same ones in the same order.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Transition {
    /// The transition's number, which is the epoch of the view that it produced.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// When the master proposed it, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// The changes that this transition made atomically.
    #[prost(message, repeated, tag = "3")]
    pub changes: Vec<Change>,
}

/// One change within a transition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Change {
    /// The node; 0: the cluster as a whole.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The node's state before.
    #[prost(enumeration = "ApiNodeState", tag = "2")]
    pub from: i32,
    /// The node's state after the change; equal to `from` if the change was not one of state.
    #[prost(enumeration = "ApiNodeState", tag = "3")]
    pub to: i32,
    /// What happened.
    #[prost(enumeration = "ChangeCause", tag = "4")]
    pub cause: i32,
    /// Human-readable detail, such as the new name or the voters.
    #[prost(string, tag = "5")]
    pub text: String,
    /// The node's name at that time (before it was renamed or removed); empty if no row changed.
    #[prost(string, tag = "6")]
    pub name: String,
}

/// A node's state in the cluster API: [`NodeState`] plus OpenSSI's transitional states. The numbers are those of
/// `<ssi/cluster.h>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ApiNodeState {
    /// No such node.
    None = 0,
    /// The node has joined, but was never started.
    NeverUp = 1,
    /// The node is starting, and cannot be used yet.
    ComingUp = 2,
    /// The node is running.
    Up = 3,
    /// The node is drained: running, but given no new work.
    Shutdown = 4,
    /// The node is shutting down cleanly.
    GoingDown = 5,
    /// The node is down, and the system is cleaning up after it.
    KernelCleanup = 6,
    /// The node is down, and services are cleaning up after it.
    UserCleanup = 7,
    /// The node has failed or was stopped.
    Down = 8,
    /// One of the node's daemons is down or unresponsive; its processes are still alive.
    Stalled = 9,
    /// The node is down, and is known to be unable to access shared resources.
    Fenced = 10,
}

impl ApiNodeState {
    /// The name, as in command output and `<ssi/cluster.h>`.
    pub fn name(self) -> &'static str {
        match self {
            ApiNodeState::None => "NONE",
            ApiNodeState::NeverUp => "NEVERUP",
            ApiNodeState::ComingUp => "COMINGUP",
            ApiNodeState::Up => "UP",
            ApiNodeState::Shutdown => "SHUTDOWN",
            ApiNodeState::GoingDown => "GOINGDOWN",
            ApiNodeState::KernelCleanup => "KCLEANUP",
            ApiNodeState::UserCleanup => "UCLEANUP",
            ApiNodeState::Down => "DOWN",
            ApiNodeState::Stalled => "STALLED",
            ApiNodeState::Fenced => "FENCED",
        }
    }

    /// Parses a state's name, ignoring case.
    pub fn of_name(name: &str) -> Option<ApiNodeState> {
        (0..=10)
            .filter_map(|n| ApiNodeState::try_from(n).ok())
            .find(|state| state.name().eq_ignore_ascii_case(name))
    }
}

/// Why something changed. The numbers are those of `<ssi/cluster.h>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ChangeCause {
    /// A cause added by a newer version.
    Unknown = 0,
    /// The node joined the cluster.
    Joined = 1,
    /// The node started a new incarnation, or recovered.
    Started = 2,
    /// One of the node's daemons exited or stopped responding.
    Stalled = 3,
    /// The node exceeded the failure timeout.
    Failed = 4,
    /// The node was stopped cleanly.
    Left = 5,
    /// The node was fenced.
    Fenced = 6,
    /// The node was removed from the table.
    Removed = 7,
    /// The node was renamed.
    Renamed = 8,
    /// The node was drained or undrained.
    Drained = 9,
    /// The node's resources or properties changed.
    Described = 10,
    /// The set of voters changed.
    Voters = 11,
    /// The master changed.
    Master = 12,
    /// A cluster setting changed.
    Setting = 13,
}

impl ChangeCause {
    /// The name, as `<ssi/cluster.h>` writes it.
    pub fn name(self) -> &'static str {
        match self {
            ChangeCause::Unknown => "UNKNOWN",
            ChangeCause::Joined => "JOINED",
            ChangeCause::Started => "STARTED",
            ChangeCause::Stalled => "STALLED",
            ChangeCause::Failed => "FAILED",
            ChangeCause::Left => "LEFT",
            ChangeCause::Fenced => "FENCED",
            ChangeCause::Removed => "REMOVED",
            ChangeCause::Renamed => "RENAMED",
            ChangeCause::Drained => "DRAINED",
            ChangeCause::Described => "DESCRIBED",
            ChangeCause::Voters => "VOTERS",
            ChangeCause::Master => "MASTER",
            ChangeCause::Setting => "SETTING",
        }
    }
}
