//! The protobuf form of the cluster table, on the wire and on disk. Field numbers are stable.

use crate::Timeouts;
use crate::observers::timings::DIRECT_MAX;
use crate::quota::ProcessLimits;
use crate::ranges::IdRangeTable;
use crate::token::Tickets;
use base::regions::PID_LIMIT;
use base::{Epoch, Incarnation, NodeId, Pid, PidRegions};
use std::net::SocketAddr;

/// Observer mode needs at least this many voters.
const OBSERVER_MODE_VOTERS_MIN: usize = 3;

/// A node's state in a committed view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum NodeState {
    /// Both daemons are connected, and `ssi-init` sends heartbeats.
    Up = 0,
    /// A daemon is absent, but heartbeats continue. Lock grants are frozen, and nothing is torn down.
    Stalled = 1,
    /// The node has been silent past its lease, and all other nodes treat its processes as ended.
    Down = 2,
    /// DOWN, and known to be unable to access shared resources.
    Fenced = 3,
}

/// One row of the cluster table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Node {
    /// The node id, from 1.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// The node's name, unique in the cluster.
    #[prost(string, tag = "2")]
    pub name: String,
    /// `ip:port` of `ssid` on the fabric.
    #[prost(string, tag = "3")]
    pub control_address: String,
    /// `ip:port` of `ssid --data` on the fabric.
    #[prost(string, tag = "4")]
    pub data_address: String,
    /// Instruction set as uname(2) names it: `x86_64`, `aarch64`.
    #[prost(string, tag = "5")]
    pub arch: String,
    /// Cores that the node gives to the cluster.
    #[prost(uint32, tag = "6")]
    pub cpus: u32,
    /// Bytes of memory that the node gives to the cluster.
    #[prost(uint64, tag = "7")]
    pub memory_bytes: u64,
    /// Relative speed of one core; 100 is the reference.
    #[prost(uint32, tag = "8")]
    pub speed: u32,
    /// State in this view.
    #[prost(enumeration = "NodeState", tag = "9")]
    pub state: i32,
    /// The incarnation that this row describes.
    #[prost(uint64, tag = "10")]
    pub incarnation: u64,
    /// The id of the last known run of `ssid`. It changes with each restart, and is 0 before the first.
    #[prost(fixed64, tag = "20")]
    pub daemon: u64,
    /// The newest lock manager protocol version that this run supports; 0 is the first version.
    #[prost(uint32, tag = "21")]
    pub lock_version: u32,
    /// True if no new work may be placed on the node.
    #[prost(bool, tag = "11")]
    pub drained: bool,
    /// The node's properties, sorted by key.
    #[prost(message, repeated, tag = "12")]
    pub info: Vec<Property>,
    /// The result of the node's last fencing.
    #[prost(message, optional, tag = "13")]
    pub fencing: Option<FenceResult>,
    /// With a watchdog device: the milliseconds after its lease, on its own clock, by which the node is reset whatever its
    /// software does. 0 without one.
    #[prost(uint64, tag = "14")]
    pub harmless_ms: u64,
    /// True if the last incarnation ended at its own request.
    #[prost(bool, tag = "15")]
    pub left: bool,
}

/// The recorded result of fencing an incarnation.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct FenceResult {
    /// The incarnation concerned.
    #[prost(uint64, tag = "1")]
    pub life: u64,
    /// When the result was proposed, by the master's wall clock: milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// True if the incarnation is fenced; false if fencing has failed so far.
    #[prost(bool, tag = "3")]
    pub done: bool,
    /// What fenced the node, or failed last: agent names, `watchdog` or `operator`.
    #[prost(string, tag = "4")]
    pub by: String,
    /// The exit status of the last agent; `None`: it was killed, was never started, or there was none.
    #[prost(int32, optional, tag = "5")]
    pub status: Option<i32>,
    /// The agents' output.
    #[prost(string, tag = "6")]
    pub said: String,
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
    /// The property of a node whose state directory is in memory.
    pub const DISKLESS: &str = "ssi.diskless";

    /// True if the node forgets everything when it restarts, and so must not be a member of a Raft group.
    pub fn is_diskless(&self) -> bool {
        self.info.iter().any(|property| property.key == Node::DISKLESS)
    }

    /// The node id, as a `NodeId`.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// The incarnation that this row describes.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation)
    }

    /// Where `ssid` listens; `None` if the stored address is invalid.
    pub fn control_addr(&self) -> Option<SocketAddr> {
        self.control_address.parse().ok()
    }

    /// Where `ssid --data` listens.
    pub fn data_addr(&self) -> Option<SocketAddr> {
        self.data_address.parse().ok()
    }

    /// True while the node's processes live: UP or STALLED.
    pub fn is_alive(&self) -> bool {
        matches!(self.state(), NodeState::Up | NodeState::Stalled)
    }
}

/// A membership view: the committed table at one epoch, identical on every node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct View {
    /// The number of this view.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The cluster's name.
    #[prost(string, tag = "2")]
    pub cluster: String,
    /// The master when the view was committed.
    #[prost(uint32, tag = "3")]
    pub master: u32,
    /// All nodes that ever joined and were not removed, by id.
    #[prost(message, repeated, tag = "4")]
    pub nodes: Vec<Node>,
    /// The number of pids in each home region, the fixed pid range that a node gets with its id.
    #[prost(uint32, tag = "5")]
    pub pid_region: u32,
    /// The node that created the filesystem. Any replica of the metadata may lead it now.
    #[prost(uint32, tag = "6")]
    pub mds: u32,
    /// The highest node id ever allocated. Ids are never reused, even after a removal.
    #[prost(uint32, tag = "7")]
    pub last_id: u32,
    /// The last epoch in which an incarnation, or a run of an `ssid`, started or ended. A reader that skips views can still tell since when
    /// the set of live incarnations and runs is unchanged.
    #[prost(uint64, tag = "20")]
    pub era: u64,
    /// The Raft voters, by id; empty until a master has recorded them.
    #[prost(uint32, repeated, tag = "8")]
    pub voters: Vec<u32>,
    /// The desired number of voters: 1, 3, 5 or 7.
    #[prost(uint32, tag = "9")]
    pub voters_wanted: u32,
    /// The largest cluster size that uses direct mode. 0, in a table from an older version, means the default.
    #[prost(uint32, tag = "25")]
    pub direct_max: u32,
    /// The join tickets, which hold no secret.
    #[prost(message, required, tag = "21")]
    pub tickets: Tickets,
    /// The allocated spare pid blocks and object id ranges.
    #[prost(message, required, tag = "22")]
    pub ranges: IdRangeTable,
    /// Users' cluster-wide process limits, and the nodes' shares of them.
    #[prost(message, required, tag = "30")]
    pub quotas: ProcessLimits,
    /// The cluster's lease, failure timeout and I/O timeout. Read them with [`View::timeouts()`].
    #[prost(message, optional, tag = "130")]
    pub timeouts: Option<Timeouts>,
}

impl View {
    /// The cluster's lease, failure timeout and I/O timeout.
    pub fn timeouts(&self) -> Timeouts {
        self.timeouts.unwrap_or(Timeouts::FAST)
    }

    /// The number of this view.
    pub fn epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }

    /// The last epoch in which an incarnation, or a run of an `ssid`, started or ended.
    pub fn era(&self) -> Epoch {
        Epoch(self.era)
    }

    /// The node id, incarnation and `ssid` run of each live node.
    pub fn lives(&self) -> impl Iterator<Item = (NodeId, Incarnation, u64)> + '_ {
        let alive = self.nodes.iter().filter(|node| node.is_alive());
        alive.map(|node| (node.node_id(), node.incarnation(), node.daemon))
    }

    /// The largest cluster size that uses direct mode.
    pub fn direct_max(&self) -> u32 {
        if self.direct_max == 0 { DIRECT_MAX } else { self.direct_max }
    }

    /// True in observer mode, where nodes observe one another and a tree carries the leases. False in direct mode, where the
    /// master monitors and contacts every node. All nodes in the table count, alive or not, so failures never change the mode.
    /// Observer mode needs three voters: with fewer, a master could be left alone, with no observer to report failures.
    pub fn is_watched(&self) -> bool {
        is_observer_mode(self.nodes.len(), self.voters.len(), self.direct_max)
    }

    /// True if the table has too many nodes for each to contact all others whenever it likes.
    pub fn is_large(&self) -> bool {
        self.nodes.len() > DIRECT_MAX as usize
    }

    /// The row of `id`.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        // Ids count from 1, so this is the row unless an earlier node was removed.
        let expected = self.nodes.get((id.0 as usize).wrapping_sub(1));
        expected.into_iter().chain(&self.nodes).find(|node| node.id == id.0)
    }

    /// The row of the node with this name or decimal id.
    pub fn find(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name || node.id.to_string() == name)
    }

    /// The node that allocates `pid`; `None` for a node-local pid, or one in an unowned region or block.
    pub fn origin(&self, pid: Pid) -> Option<NodeId> {
        self.ranges.pid_holder(pid).or_else(|| self.regions().origin(pid))
    }

    /// The first pid after the home regions of all nodes that ever joined.
    pub fn homes_end(&self) -> u32 {
        let highest = self.nodes.iter().map(|node| node.id).max().unwrap_or(0).max(self.last_id);
        highest.saturating_add(1).saturating_mul(self.regions().size()).min(PID_LIMIT)
    }

    /// The number of unallocated spare pid blocks.
    pub fn pid_blocks_free(&self) -> u32 {
        let pool = IdRangeTable::pool(self.homes_end());
        let taken = self.ranges.pids.iter().filter(|grant| pool.contains(&grant.number)).count();
        (pool.len() - taken) as u32
    }

    /// The division of pids into home regions in this cluster.
    pub fn regions(&self) -> PidRegions {
        PidRegions::new(self.pid_region).unwrap_or_else(|| PidRegions::new(16_384).expect("a power of two"))
    }
}

/// Whether a cluster of this size runs in observer mode, which [`View::is_watched`] describes.
pub(crate) fn is_observer_mode(nodes: usize, voters: usize, direct_max: u32) -> bool {
    let most = if direct_max == 0 { DIRECT_MAX } else { direct_max };
    u32::try_from(nodes).is_ok_and(|nodes| nodes > most) && voters >= OBSERVER_MODE_VOTERS_MIN
}
