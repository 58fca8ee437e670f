//! Queries between nodes about each other's clients, and their results.

use crate::client::wire::LockRow;
use crate::deadlock::ObservedEdge;
use base::NodeId;

/// The locks of the clients on other nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RemoteLockListing {
    /// One row per lock.
    pub rows: Vec<LockRow>,
    /// Nodes that did not reply.
    pub silent: Vec<NodeId>,
}

/// A consistent snapshot of the cluster's wait-for graph.
#[derive(Clone, Debug, Default)]
pub struct WaitSnapshot {
    /// Edges that all existed at one instant.
    pub sightings: Vec<ObservedEdge>,
    /// The locks of remote clients that the edges refer to.
    pub elsewhere: RemoteLockListing,
}

/// A request to purge those orphans of a lockspace that a user may purge.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PurgeRequest {
    /// The lockspace name.
    #[prost(bytes = "vec", tag = "1")]
    pub space: Vec<u8>,
    /// The process that left the orphans; 0 for any.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// The requesting user.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
}

/// Handles other nodes' queries about this node's clients.
pub trait LocalClients: Send + Sync {
    /// Lists the local clients' locks.
    fn rows(&self) -> Vec<LockRow>;

    /// Purges orphans and returns a code from [`crate::client::status`].
    fn purge(&self, order: &PurgeRequest) -> u32;
}
