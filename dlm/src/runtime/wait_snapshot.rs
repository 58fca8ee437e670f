//! A snapshot of the cluster's wait-for graph, for diagnostics. It is the deadlock detector's graph, but no victim is chosen.
//!
//! ```text
//!  | 1 | 2 | reserved (2) |   --->   a protobuf WaitsReply: a `Waits` record of edges, and the rows of their locks
//! ```
//!
//! Each node is queried twice. An edge in both replies existed in between, so all such edges existed together between the two
//! rounds.
//!
//! Invariant: a cycle among the reported edges existed as a whole. A node that does not reply can hide a cycle but never create
//! one.

use super::Runtime;
use super::listing::QUERY_TIMEOUT;
use crate::client::wire::LockRow;
use crate::deadlock::ObservedEdge;
use crate::event::LockId;
use crate::message::{DeadlockMessage, Message};
use crate::server::{RemoteLockListing, WaitSnapshot};
use crate::table::{Blocker, Edge};
use crate::wire::{self, QUERY_MARKER};
use base::NodeId;
use bytes::Bytes;
use fabric::{Peer, Priority, service};
use futures_util::future::join_all;
use prost::Message as _;
use std::collections::BTreeSet;

const KIND_WAITS: u8 = 2;
/// Maximum edges per reply, so that they fit in one message with their rows. With more, a cycle may be missed.
const EDGES_MAX: usize = 4_096;

/// True if `head` is a query for wait-for edges.
pub fn is_request(head: &[u8]) -> bool {
    matches!(head, [QUERY_MARKER, KIND_WAITS, _, _])
}

/// One node's wait-for edges.
#[derive(Debug, Default)]
pub struct NodeWaits {
    edges: Vec<Edge>,
    /// The node's client locks that wait or block others.
    rows: Vec<LockRow>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WaitsReply {
    /// The node's wait-for edges, encoded as one `DeadlockMessage::Waits` record.
    #[prost(bytes = "bytes", tag = "1")]
    edges: Bytes,
    #[prost(message, repeated, tag = "2")]
    rows: Vec<LockRow>,
}

impl NodeWaits {
    /// Encodes the reply.
    pub fn encoded(self) -> Bytes {
        let mut edges = Vec::new();
        wire::put(&Message::Search(DeadlockMessage::Waits { round: 0, edges: self.edges }), &mut edges);
        WaitsReply { edges: edges.into(), rows: self.rows }.encode_to_vec().into()
    }

    /// Decodes the reply of `node`; `None` if it is malformed.
    fn decoded(reply: Bytes, node: NodeId) -> Option<NodeWaits> {
        let WaitsReply { edges, rows } = WaitsReply::decode(reply).ok()?;
        let Ok(Message::Search(DeadlockMessage::Waits { edges, .. })) = wire::message(&edges) else {
            return None;
        };
        // A node may report only its own clients, so overwrite the node id.
        let rows = rows.into_iter().map(|row| LockRow { node: node.0, ..row }).collect();
        Some(NodeWaits { edges, rows })
    }
}

impl Runtime {
    /// This node's current wait-for edges.
    pub(crate) fn local_waits(&self) -> NodeWaits {
        let edges = self.inspect(|state| state.core().waits(EDGES_MAX));
        let held = |edge: &Edge| if let Blocker::Grant { lock, .. } = edge.held { Some(lock) } else { None };
        let named: BTreeSet<LockId> =
            edges.iter().flat_map(|edge| [Some(edge.lock), held(edge)]).flatten().collect();
        let mut rows = self.lists.rows();
        rows.retain(|row| named.contains(&LockId(row.lock)));
        NodeWaits { edges, rows }
    }

    /// Collects the cluster's wait-for graph in two rounds.
    pub(crate) async fn wait_snapshot(&self) -> WaitSnapshot {
        let nodes = self.inspect(|state| state.core().live());
        let (first, _) = self.collect_waits(&nodes).await;
        let first: BTreeSet<ObservedEdge> = sightings(&first).collect();
        let (second, silent) = self.collect_waits(&nodes).await;
        let observed_edges = sightings(&second).filter(|seen| first.contains(seen)).collect();
        let elsewhere = second.into_iter().filter(|(node, _)| *node != self.node);
        let rows = elsewhere.flat_map(|(_, seen)| seen.rows).collect();
        WaitSnapshot { sightings: observed_edges, elsewhere: RemoteLockListing { rows, silent } }
    }

    /// One round: each node's edges, and the nodes that did not reply.
    async fn collect_waits(&self, nodes: &[NodeId]) -> (Vec<(NodeId, NodeWaits)>, Vec<NodeId>) {
        let asked =
            join_all(nodes.iter().map(|node| async move { (*node, self.waits_at(*node).await) })).await;
        let silent = asked.iter().filter(|(_, seen)| seen.is_none()).map(|(node, _)| *node).collect();
        (asked.into_iter().filter_map(|(node, seen)| Some((node, seen?))).collect(), silent)
    }

    async fn waits_at(&self, node: NodeId) -> Option<NodeWaits> {
        if node == self.node {
            return Some(self.local_waits());
        }
        let peer = Peer { node, role: self.endpoint.local().role };
        let message =
            fabric::Message { head: vec![QUERY_MARKER, KIND_WAITS, 0, 0].into(), bulk: Bytes::new() };
        let reply = self.endpoint.call(peer, service::LOCKS, Priority::Meta, message, QUERY_TIMEOUT).await;
        NodeWaits::decoded(reply.ok()?.head, node)
    }
}

fn sightings(seen: &[(NodeId, NodeWaits)]) -> impl Iterator<Item = ObservedEdge> {
    seen.iter()
        .flat_map(|(site, seen)| seen.edges.iter().map(|edge| ObservedEdge { site: *site, edge: *edge }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{Transaction, WaitForActor};
    use proptest::collection::vec;
    use proptest::prelude::*;

    #[test]
    fn what_is_told_is_heard_and_nothing_else() {
        let edge = Edge {
            waiter: WaitForActor::Transaction(Transaction(1)),
            lock: LockId(2),
            wait: 3,
            blocker: WaitForActor::Transaction(Transaction(4)),
            held: Blocker::Wait(5),
        };
        let row = LockRow { node: 9, lock: 2, ..LockRow::default() };
        let reply = NodeWaits { edges: vec![edge], rows: vec![row] }.encoded();
        let heard = NodeWaits::decoded(reply.clone(), NodeId(7)).unwrap();
        assert_eq!((heard.edges, heard.rows[0].node), (vec![edge], 7));
        for cut in 0..reply.len() {
            assert!(
                NodeWaits::decoded(reply.slice(..cut), NodeId(7)).is_none_or(|seen| seen.edges.len() == 1)
            );
        }
        assert!(NodeWaits::decoded(Bytes::new(), NodeId(7)).is_none(), "an older node answers nothing");
    }

    proptest! {
        #[test]
        fn no_answer_is_a_panic(edges in vec(any::<u8>(), 0..300), bytes in vec(any::<u8>(), 0..300)) {
            let reply = WaitsReply { edges: edges.into(), rows: Vec::new() }.encode_to_vec();
            let edges = NodeWaits::decoded(reply.into(), NodeId(1)).map_or(0, |seen| seen.edges.len());
            // An encoded edge takes at least 34 bytes, so 300 bytes of input hold at most 8.
            prop_assert!(edges < 9);
            let _ = NodeWaits::decoded(bytes.into(), NodeId(1));
        }
    }
}
