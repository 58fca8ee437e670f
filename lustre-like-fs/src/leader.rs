//! Follows the leader of the metadata's Raft group.

use crate::peers::Peers;
use crate::rpc::GroupCall;
use base::NodeId;
use service::{LeaderSearch, LeaderSearchReply};
use std::time::Duration;

#[derive(Default)]
pub struct Leader(LeaderSearch);

impl Leader {
    /// The node that most likely leads.
    pub fn node(&self, peers: &Peers) -> NodeId {
        self.0.known().unwrap_or_else(|| NodeId(peers.view().mds))
    }

    /// Returns when another node than `node` leads. A leader that hangs or is cut off does not say so itself.
    pub async fn moves_from(&self, peers: &Peers, node: NodeId) {
        while self.node(peers) == node {
            tokio::time::sleep(LeaderSearch::TIMEOUT).await;
            self.search(peers, LeaderSearch::TIMEOUT).await;
        }
    }

    /// Updates the guess, unless a search has ended within `age`.
    pub async fn search(&self, peers: &Peers, age: Duration) {
        let locate = |node| async move {
            let reply =
                peers.group(node, GroupCall::Locate(()), LeaderSearch::TIMEOUT).await.unwrap_or_default();
            LeaderSearchReply {
                is_leader: reply.is_leader,
                members: reply.members.into_iter().map(NodeId).collect(),
            }
        };
        self.0.run(age, || peers.view(), locate).await;
    }
}
