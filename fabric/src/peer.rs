//! The basic API types: peers, priorities, messages and services.

use base::NodeId;
use bytes::Bytes;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

/// The node id of a machine that has authenticated with a joining key only (a machine that has the cluster key joins as 0). It
/// may call the service [`MEMBERSHIP`](service::MEMBERSHIP) only.
pub const NEWCOMER: NodeId = NodeId(u32::MAX);

/// Which daemon of a node an endpoint belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// `ssid`: membership, processes, jobs.
    Control,
    /// `ssid --data`: filesystem servers and client.
    Data,
}

/// An endpoint's name: the node and which of its daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    /// The node. 0 is a machine that is joining.
    pub node: NodeId,
    /// The daemon.
    pub role: Role,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.node, self.role) {
            (NEWCOMER, _) => f.write_str("a machine with a join token"),
            (NodeId(0), Role::Control) => write!(f, "a joining node"),
            (NodeId(0), Role::Data) => write!(f, "a joining node (data)"),
            (node, Role::Control) => write!(f, "node {node}"),
            (node, Role::Data) => write!(f, "node {node} (data)"),
        }
    }
}

/// The order in which waiting messages are sent: a heartbeat is never behind bulk data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// Membership, signals, spawns.
    Control,
    /// Lock requests and revokes.
    Lock,
    /// Metadata.
    Meta,
    /// File data, the output of processes.
    Data,
}

/// The number of a service that an endpoint offers. Each crate that serves owns one (see [`service`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ServiceId(pub u16);

/// The well-known service numbers.
pub mod service {
    use super::ServiceId;
    /// The fabric's own service, which forwards broadcasts.
    pub const TREE: ServiceId = ServiceId(0);
    /// Cluster membership.
    pub const MEMBERSHIP: ServiceId = ServiceId(1);
    /// Process management (`pm`).
    pub const PROCESSES: ServiceId = ServiceId(2);
    /// Load levelling.
    pub const LOAD: ServiceId = ServiceId(3);
    /// The filesystem's metadata server.
    pub const METADATA: ServiceId = ServiceId(4);
    /// The filesystem's object server.
    pub const OBJECTS: ServiceId = ServiceId(5);
    /// Requests between daemons on behalf of an operator's command.
    pub const ADMIN: ServiceId = ServiceId(6);
    /// Raft messages between the members of replicated logs.
    pub const REPLOG: ServiceId = ServiceId(7);
    /// Messages between the nodes' lock managers.
    pub const LOCKS: ServiceId = ServiceId(8);
}

/// A request or a reply: an encoded message, and a bulk payload that is kept apart to avoid a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The encoded message, at most `limits::HEAD_BYTES_MAX`.
    pub head: Bytes,
    /// The bulk payload, at most `limits::BULK_BYTES_MAX`; often empty.
    pub bulk: Bytes,
}

/// A service's reply to a request.
pub enum Reply {
    /// An immediate reply.
    Now(Message),
    /// A reply that this future will produce.
    Later(Pin<Box<dyn Future<Output = Message> + Send>>),
}

impl Reply {
    /// A reply that `work` will produce.
    pub fn later(work: impl Future<Output = Message> + Send + 'static) -> Reply {
        Reply::Later(Box::pin(work))
    }
}

/// A request handler. It may be called from several threads at once; requests of one peer and priority are started in the order
/// in which they were sent.
///
/// "Started" means that `handle` is called and its future polled once, on the task that drives the endpoint, before the next
/// request is started. From then on it runs concurrently. So nothing before its first await may block.
pub trait Service: Send + Sync + 'static {
    /// Handles one request of an authenticated peer. A service reports its own errors inside the reply. The handler runs to
    /// completion even if the caller has cancelled or is gone, so it must terminate by itself.
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply;

    /// Called after a batch of requests has been started, so that a service can defer the messages they cause and send them
    /// together.
    fn all_started(&self) {}
}

/// A change in the connectivity to a peer, seen from this end. A link is up while this endpoint has an authenticated connection
/// for [`Priority::Control`] to the peer; events of one peer alternate, `Connected` first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkEvent {
    /// An authenticated connection to the peer is up.
    Connected(Peer),
    /// The connection is gone: the other process ended or closed it, or the network did.
    Lost(Peer),
}
