//! The cluster table as it travels and rests: tagged messages, stable field numbers.

use crate::Timeouts;
use crate::quota::Quotas;
use crate::ranges::Ranges;
use crate::token::Tickets;
use crate::watch::pace::DIRECT_MAX;
use base::regions::PID_LIMIT;
use base::{Epoch, Incarnation, NodeId, Pid, PidRegions};
use std::net::SocketAddr;

/// Nodes are watched by one another only where there are so many voters.
const WATCHED_VOTERS_MIN: usize = 3;

/// What a node is believed to be by everybody, in one view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum NodeState {
    /// Both daemons are connected and the supervisor heartbeats.
    Up = 0,
    /// A daemon is away, the supervisor still heartbeats: grants are frozen, nothing is torn down.
    Stalled = 1,
    /// The supervisor has been silent past its lease: its processes have ended for everybody else.
    Down = 2,
    /// DOWN, and known to be unable to touch anything shared.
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
    /// The life of the node that this row speaks of.
    #[prost(uint64, tag = "10")]
    pub incarnation: u64,
    /// The run of `ssid` in it that was last heard of: another number after each restart; 0 before the first.
    #[prost(fixed64, tag = "20")]
    pub daemon: u64,
    /// The newest version of lock managers' messages that this run speaks; 0: the first that there was.
    #[prost(uint32, tag = "21")]
    pub lock_version: u32,
    /// Nothing new shall be placed on it.
    #[prost(bool, tag = "11")]
    pub drained: bool,
    /// What its owner has written down about it, by key.
    #[prost(message, repeated, tag = "12")]
    pub info: Vec<Property>,
    /// What the last fencing of it has come to.
    #[prost(message, optional, tag = "13")]
    pub fencing: Option<FenceResult>,
    /// It has a watchdog device: so long after its lease it can touch nothing shared, whatever its software does. Milliseconds by its own
    /// clock; 0: it has none.
    #[prost(uint64, tag = "14")]
    pub harmless_ms: u64,
    /// Its last life ended at its own wish.
    #[prost(bool, tag = "15")]
    pub left: bool,
}

/// What fencing of a life has come to.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct FenceResult {
    /// Which life.
    #[prost(uint64, tag = "1")]
    pub life: u64,
    /// When it was proposed, by the master's wall clock: milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// That life can touch nothing shared any more; otherwise fencing has failed so far.
    #[prost(bool, tag = "3")]
    pub done: bool,
    /// What did it, or failed last: agents, `watchdog`, `operator`.
    #[prost(string, tag = "4")]
    pub by: String,
    /// The exit status of the last agent; `None`: it was killed, was never started, or there was none.
    #[prost(int32, optional, tag = "5")]
    pub status: Option<i32>,
    /// What the agents said.
    #[prost(string, tag = "6")]
    pub said: String,
}

/// One thing that is written down about a node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Property {
    /// Under which name.
    #[prost(string, tag = "1")]
    pub key: String,
    /// What.
    #[prost(string, tag = "2")]
    pub value: String,
}

impl Node {
    /// The node's number as an identity.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// The life that this row speaks of.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation)
    }

    /// Where `ssid` listens; `None` if the table holds something that is no address.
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

/// The agreed table of one epoch: every node that is told of this epoch is told exactly this.
#[derive(Clone, PartialEq, prost::Message)]
pub struct View {
    /// The number of this view.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The cluster's name.
    #[prost(string, tag = "2")]
    pub cluster: String,
    /// The CLMS master when the view was agreed.
    #[prost(uint32, tag = "3")]
    pub master: u32,
    /// All nodes that ever joined and were not removed, by id.
    #[prost(message, repeated, tag = "4")]
    pub nodes: Vec<Node>,
    /// Ids in each home region.
    #[prost(uint32, tag = "5")]
    pub pid_region: u32,
    /// The node that created the filesystem. Any replica of the metadata may lead it now.
    #[prost(uint32, tag = "6")]
    pub mds: u32,
    /// The largest id ever given out: ids are not used twice, also not after a removal.
    #[prost(uint32, tag = "7")]
    pub last_id: u32,
    /// The number of the last view in which a life of a node, or a run of its `ssid`, began or ended: who misses views still knows since when
    /// those who live do.
    #[prost(uint64, tag = "20")]
    pub era: u64,
    /// The nodes that keep the log of the table, by id; empty before the first of them has said so.
    #[prost(uint32, repeated, tag = "8")]
    pub voters: Vec<u32>,
    /// How many of them there shall be: 1, 3, 5 or 7.
    #[prost(uint32, tag = "9")]
    pub voters_wanted: u32,
    /// Up to so many nodes the master hears and reaches every node itself; 0, in a table of an older version: the default.
    #[prost(uint32, tag = "25")]
    pub direct_max: u32,
    /// Tickets for machines that may join. No secret is in them.
    #[prost(message, required, tag = "21")]
    pub tickets: Tickets,
    /// Spare blocks of pids and ranges of object ids that nodes have.
    #[prost(message, required, tag = "22")]
    pub ranges: Ranges,
    /// What users may have in the whole cluster, and how nodes share it.
    #[prost(message, required, tag = "30")]
    pub quotas: Quotas,
    /// See [`View::timeouts()`].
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

    /// The number of the last view in which a life, or a run of an `ssid`, began or ended.
    pub fn era(&self) -> Epoch {
        Epoch(self.era)
    }

    /// Who lives in this view: node, life, run of its `ssid`.
    pub fn lives(&self) -> impl Iterator<Item = (NodeId, Incarnation, u64)> + '_ {
        let alive = self.nodes.iter().filter(|node| node.is_alive());
        alive.map(|node| (node.node_id(), node.incarnation(), node.daemon))
    }

    /// Up to so many nodes the master hears and reaches every node itself.
    pub fn direct_max(&self) -> u32 {
        if self.direct_max == 0 { DIRECT_MAX } else { self.direct_max }
    }

    /// True if the nodes of this view are watched by one another and reached by a tree ([`crate::watch`]), false if the master hears and
    /// reaches each itself. It goes by the nodes in the table, whether they live or not: so only who joins or is removed
    /// changes it. With fewer than three voters a master could be alone, and nobody left to tell it whom it does not hear.
    pub fn is_watched(&self) -> bool {
        is_watched(self.nodes.len(), self.voters.len(), self.direct_max)
    }

    /// The row of `id`.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id.0)
    }

    /// The row of the node called `name`, or whose number `name` spells.
    pub fn find(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name || node.id.to_string() == name)
    }

    /// The node that hands out `pid`; `None` for a node-local id, and for one of a region or block that nobody has.
    pub fn origin(&self, pid: Pid) -> Option<NodeId> {
        self.ranges.pid_holder(pid).or_else(|| self.regions().origin(pid))
    }

    /// Where the home regions of all nodes that ever joined end.
    pub fn homes_end(&self) -> u32 {
        let highest = self.nodes.iter().map(|node| node.id).max().unwrap_or(0).max(self.last_id);
        highest.saturating_add(1).saturating_mul(self.regions().size()).min(PID_LIMIT)
    }

    /// Spare blocks of pids that may be taken still.
    pub fn pid_blocks_free(&self) -> u32 {
        let pool = Ranges::pool(self.homes_end());
        let taken = self.ranges.pids.iter().filter(|grant| pool.contains(&grant.number)).count();
        (pool.len() - taken) as u32
    }

    /// How pids are cut into home regions in this cluster.
    pub fn regions(&self) -> PidRegions {
        PidRegions::new(self.pid_region).unwrap_or_else(|| PidRegions::new(16_384).expect("a power of two"))
    }
}

/// See [`View::is_watched`].
pub(crate) fn is_watched(nodes: usize, voters: usize, direct_max: u32) -> bool {
    let most = if direct_max == 0 { DIRECT_MAX } else { direct_max };
    u32::try_from(nodes).is_ok_and(|nodes| nodes > most) && voters >= WATCHED_VOTERS_MIN
}
