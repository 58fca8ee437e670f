//! Follows the leader of the metadata's Raft group.

use super::Peers;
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
            tokio::time::sleep(probe_timeout(peers)).await;
            self.search(peers, probe_timeout(peers)).await;
        }
    }

    /// Updates the guess, unless a search has ended within `age`.
    pub async fn search(&self, peers: &Peers, age: Duration) {
        let locate = |node| async move {
            let reply =
                peers.group(node, GroupCall::Locate(()), probe_timeout(peers)).await.unwrap_or_default();
            LeaderSearchReply {
                is_leader: reply.is_leader,
                members: reply.members.into_iter().map(NodeId).collect(),
            }
        };
        self.0.run(age, || peers.view(), locate).await;
    }
}

/// Probes that time out widen the search. In a large cluster that would add to the load that has slowed them, until every
/// node connects to every other.
fn probe_timeout(peers: &Peers) -> Duration {
    let view = peers.view();
    let share = if view.is_large() { view.timeouts().failure_ms / 8 } else { 0 };
    LeaderSearch::TIMEOUT.max(Duration::from_millis(share.into()))
}
