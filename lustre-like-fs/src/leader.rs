//! Finds the leader of the metadata's Raft group, by asking the nodes that are likely to be members.

use crate::peers::Peers;
use crate::rpc::GroupCall;
use base::NodeId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// How long a search waits for a node, and how long a request waits for the leader before a search begins.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
/// After so many searches in vain, one asks all nodes.
const NARROW_SEARCHES: u32 = 15;

#[derive(Default)]
pub struct Leader {
    known: Mutex<Option<NodeId>>,
    search: tokio::sync::Mutex<Search>,
}

#[derive(Default)]
struct Search {
    ended: Option<Instant>,
    members: BTreeSet<NodeId>,
    narrow_left: u32,
}

impl Leader {
    /// The best guess.
    pub fn node(&self, peers: &Peers) -> NodeId {
        self.known.lock().unwrap_or_else(|| NodeId(peers.view().mds))
    }

    /// Returns when another node than `node` leads. A leader that hangs or is cut off does not say so itself.
    pub async fn moves_from(&self, peers: &Peers, node: NodeId) {
        while self.node(peers) == node {
            tokio::time::sleep(SEARCH_TIMEOUT).await;
            self.search(peers, SEARCH_TIMEOUT).await;
        }
    }

    /// Updates the guess, unless a search has ended within `age`. Concurrent callers share one.
    pub async fn search(&self, peers: &Peers, age: Duration) {
        let called = Instant::now();
        let mut search = self.search.lock().await;
        if search.ended.is_some_and(|ended| ended + age >= called) {
            return;
        }
        let view = peers.view();
        let is_wide = search.narrow_left == 0 && search.ended.is_some();
        let nodes = view.lives().map(|(node, ..)| node);
        let nodes =
            nodes.filter(|node| is_wide || search.members.contains(node) || view.voters.contains(&node.0));
        let ask =
            |node| async move { (node, peers.group(node, GroupCall::Locate(()), SEARCH_TIMEOUT).await) };
        let mut replies: FuturesUnordered<_> = nodes.map(ask).collect();
        let (mut members, mut is_found) = (BTreeSet::new(), false);
        while !is_found && let Some((node, reply)) = replies.next().await {
            let reply = reply.unwrap_or_default();
            members.extend(reply.members.into_iter().map(NodeId));
            if reply.is_leader {
                (*self.known.lock(), is_found) = (Some(node), true);
            }
        }
        search.narrow_left = match members.is_empty() {
            _ if is_found || is_wide => NARROW_SEARCHES,
            true => 0,
            false => search.narrow_left.saturating_sub(1),
        };
        if !members.is_empty() {
            search.members = members;
        }
        search.ended = Some(Instant::now());
    }
}
