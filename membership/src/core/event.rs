//! The membership core's settings, inputs and outputs.

use crate::command::FenceReport;
use crate::heartbeat::{Heartbeat, LeaseReply};
use crate::rpc::{DataDaemonState, Request, RpcReply};
use crate::table::{Table, TableUpdate};
use crate::timings::Timings;
use crate::wire::{Node, View};
use base::{Epoch, NodeId, Time};
use bytes::Bytes;
use replog::{DiskOp, Envelope, Member, RecoveredState, SnapshotMeta, WriteId};
use std::time::Duration;

/// The settings of a membership core.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's row as it should appear in the table, with its id and current incarnation.
    pub row: Node,
    /// The id of this run of `ssid`, which changes with each start.
    pub daemon: u64,
    /// The protocol's intervals and timeouts.
    pub timings: Timings,
    /// This node's Raft identity.
    pub member: Member,
    /// Whether DOWN nodes are fenced, where a fence device or watchdog exists.
    pub fencing: bool,
    /// The Raft log size, in bytes, that triggers a snapshot.
    pub snapshot_after_bytes: usize,
}

/// The state that a node reads from its disk at start-up.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredState {
    /// The recovered Raft state.
    pub log: RecoveredState,
    /// The last saved table.
    pub table: Table,
}

/// Identifies a request until its reply is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An input to the core.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A timer tick.
    Tick {
        /// The wall clock in milliseconds since 1970, for timestamps only.
        wall_ms: u64,
    },
    /// The heartbeat socket was drained of everything that arrived before `at`.
    Heard {
        /// Authenticated heartbeats, in order of arrival.
        beats: Vec<Heartbeat>,
        /// The time just before the socket was read.
        at: Time,
    },
    /// The link to a peer's `ssid` came up or was lost.
    Link {
        /// The peer's node.
        peer: NodeId,
        /// True if the link is up.
        linked: bool,
    },
    /// A request from an authenticated peer, or from this node.
    Request {
        /// The id to reply to.
        id: RequestId,
        /// The sender, as authenticated by the fabric.
        from: NodeId,
        /// The decoded request.
        request: Request,
    },
    /// The reply to an [`Effect::Ask`].
    Answered {
        /// The replying node.
        from: NodeId,
        /// The decoded reply.
        answer: RpcReply,
    },
    /// This node's `ssid --data` became available or unavailable.
    DataUp(bool),
    /// The data daemon's state, as its heartbeats show it.
    DataDaemon(DataDaemonState),
    /// A Raft message from an authenticated sender.
    Log(Envelope),
    /// This write and all earlier ones are durable.
    Stored(WriteId),
    /// The store has failed permanently, for the given reason.
    StoreFailed(String),
    /// The result of `DiskOp::ReadSnapshot`.
    SnapshotRead(Bytes),
    /// The requested snapshot is durable.
    SnapshotMade(SnapshotMeta),
    /// The snapshot could not be written; the core retries later.
    SnapshotFailed,
    /// The result of an [`Effect::Fence`].
    Fenced(FenceReport),
}

/// An output of the core. Effects must be executed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Queue this disk operation. Later effects need not wait for it.
    Store(DiskOp),
    /// Send this Raft message.
    Log(Envelope),
    /// Publish these committed transitions.
    Publish(TableUpdate),
    /// Set this node's lease expiry; `None` if it has no lease.
    Lease(Option<Time>),
    /// Send this lease reply to the `ssi-init` that sent the heartbeat.
    Echo(LeaseReply),
    /// Make calls to this peer fail at once, or allow them again.
    Down {
        /// The peer's node.
        peer: NodeId,
        /// True if calls must fail.
        down: bool,
    },
    /// Connect to a rejoining node at the addresses in this row, which are not in any committed view yet.
    Reach(Node),
    /// Send a request. Its reply, if any, arrives as [`Event::Answered`].
    Ask {
        /// The receiver.
        to: NodeId,
        /// The request to send.
        request: Request,
    },
    /// Send a one-way request: a `RequestBody::Note`.
    Tell {
        /// The receiver.
        to: NodeId,
        /// The request to send.
        request: Request,
    },
    /// Reply to a request.
    Answer {
        /// The request's id.
        id: RequestId,
        /// The reply to send.
        answer: RpcReply,
    },
    /// Fence this DOWN incarnation, then report [`Event::Fenced`].
    Fence {
        /// The node to fence.
        node: NodeId,
        /// The incarnation to fence.
        life: u64,
    },
    /// This view declares this incarnation DOWN. Its processes must be killed; the node may rejoin as a new incarnation.
    Evicted(View),
    /// A later version wrote a log entry that this version does not know. This node cannot be master until it is upgraded.
    Outdated,
    /// This node's disk has failed, so it cannot keep Raft's guarantees and its membership must stop.
    Failed(String),
}

/// The membership status, for operators.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    /// True if this node has a lease: a master with a quorum exists and knows this node.
    pub quorum: bool,
    /// The master, if it was heard from recently.
    pub master: Option<NodeId>,
    /// The newest known term.
    pub term: u64,
    /// The epoch of the newest committed view.
    pub epoch: Epoch,
    /// The time left on this node's lease; `None` if it has none.
    pub lease: Option<Duration>,
    /// This node's observations of each node, by id.
    pub nodes: Vec<NodeStatus>,
}

/// This node's observations of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The observed node.
    pub node: NodeId,
    /// The age of the node's last UDP heartbeat; `None` for this node itself.
    pub heartbeat_age: Option<Duration>,
    /// True if the link to the node's `ssid` is up.
    pub linked: bool,
}
