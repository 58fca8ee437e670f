//! Finds the leader of a Raft group, by asking the nodes that are likely to be members.

use base::NodeId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use membership::View;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// After this many failed searches among the likely members, the next search asks all nodes.
const NARROW_SEARCHES: u32 = 15;
/// In a large cluster that takes this many searches, so that a slow leader does not make every node connect to every other at once.
const WIDE_PARTS: u32 = 16;

/// One node's reply to a leader search. The default value stands for no reply.
#[derive(Debug, Default)]
pub struct LeaderSearchReply {
    /// True if the replying node is the leader.
    pub is_leader: bool,
    /// The group's members, if the replying node is one of them.
    pub members: Vec<NodeId>,
}

/// A client's best guess of a group's leader.
#[derive(Default)]
pub struct LeaderSearch {
    known: Mutex<Option<NodeId>>,
    search: tokio::sync::Mutex<SearchState>,
}

#[derive(Default)]
struct SearchState {
    ended: Option<Instant>,
    members: BTreeSet<NodeId>,
    narrow_left: u32,
    /// The part of the nodes that the next wide search asks.
    part: u32,
}

impl LeaderSearch {
    /// The timeout of each probe in a search. Also how long a request waits for the presumed leader before a search starts.
    pub const TIMEOUT: Duration = Duration::from_millis(500);

    /// The node that was last seen to lead.
    pub fn known(&self) -> Option<NodeId> {
        *self.known.lock()
    }

    pub(crate) fn remember(&self, leader: NodeId) {
        *self.known.lock() = Some(leader);
    }

    /// Searches for the leader, unless the last search ended less than `age` ago. Concurrent callers share one search.
    pub async fn run<Locating: Future<Output = LeaderSearchReply>>(
        &self,
        age: Duration,
        view: impl FnOnce() -> Arc<View>,
        locate: impl Fn(NodeId) -> Locating,
    ) {
        let called = Instant::now();
        let mut search = self.search.lock().await;
        if search.ended.is_some_and(|ended| ended + age >= called) {
            return;
        }
        let (view, is_wide) = (view(), search.narrow_left == 0 && search.ended.is_some());
        let parts = if view.is_large() { WIDE_PARTS } else { 1 };
        let mut replies = FuturesUnordered::new();
        for (node, ..) in view.lives() {
            let is_in_turn = is_wide && node.0 % parts == search.part % parts;
            if is_in_turn || search.members.contains(&node) || view.voters.contains(&node.0) {
                let location = locate(node);
                replies.push(async move { (node, location.await) });
            }
        }
        let (mut members, mut is_found) = (BTreeSet::new(), false);
        while !is_found && let Some((node, location)) = replies.next().await {
            members.extend(location.members);
            if location.is_leader {
                self.remember(node);
                is_found = true;
            }
        }
        search.part = if is_wide && !is_found { (search.part + 1) % parts } else { 0 };
        search.narrow_left = match members.is_empty() {
            _ if search.part > 0 => 0,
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
