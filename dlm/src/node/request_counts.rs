//! Per-node request counts of a tree, which decide when to remaster it without ping-pong.
//!
//! Invariant: a move is due only after one node has made most of the requests for all of `watched`, and the cooldown has passed.

use super::small_map::SmallMap;
use base::{NodeId, Time};
use std::time::Duration;

/// Thresholds for moving a resource tree to the node that uses it most.
#[derive(Clone, Copy, Debug)]
pub struct RemasterPolicy {
    /// Minimum number of counted requests.
    pub asks_min: u32,
    /// The counts' half-life.
    pub halved: Duration,
    /// How long one node must have made more than three quarters of the requests.
    pub watched: Duration,
    /// The cooldown after a move, during which the resource tree keeps its new master.
    pub rests: Duration,
}

impl Default for RemasterPolicy {
    fn default() -> RemasterPolicy {
        let [halved, watched, rests] = [1, 2, 10].map(Duration::from_secs);
        RemasterPolicy { asks_min: 256, halved, watched, rests }
    }
}

/// Decaying request counts of one resource tree, by node.
#[derive(Clone, Debug, Default)]
pub struct RequestCounts {
    counts: SmallMap<NodeId, u32>,
    counted: Time,
    /// The node with most of the requests, and since when.
    dominant: Option<(NodeId, Time)>,
    cooldown_until: Time,
}

impl RequestCounts {
    /// Empty counts, with no move before the given time.
    pub fn with_cooldown(cooldown_until: Time) -> RequestCounts {
        RequestCounts { cooldown_until, ..RequestCounts::default() }
    }

    /// Counts a request. Returns the node that should master the resource tree, if a move is due.
    pub fn count(&mut self, now: Time, from: NodeId, rule: &RemasterPolicy) -> Option<NodeId> {
        while !self.counts.is_empty() && now.since(self.counted) >= rule.halved {
            self.counts.values_mut().for_each(|count| *count /= 2);
            self.counts.retain(|_, count| *count > 0);
            self.counted = self.counted + rule.halved;
        }
        if self.counts.is_empty() {
            self.counted = now;
        }
        *self.counts.or_insert(from, 0) += 1;
        let all: u32 = self.counts.values().sum();
        let has_most = |(node, count): (&NodeId, &u32)| (*count > all / 4 * 3).then_some(*node);
        let most = self.counts.iter().find_map(has_most).filter(|_| all >= rule.asks_min);
        let since = self.dominant.filter(|(node, _)| Some(*node) == most).map_or(now, |(_, since)| since);
        self.dominant = most.map(|node| (node, since));
        let is_due = now.since(since) >= rule.watched && now >= self.cooldown_until;
        most.filter(|_| is_due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Time {
        Time::default() + Duration::from_secs(count)
    }

    #[test]
    fn a_tree_is_due_after_one_node_has_asked_most_for_long() {
        let (rule, mut asks) = (RemasterPolicy::default(), RequestCounts::default());
        let mut at = |second: u64, node: u32, count: u32| {
            let count = (0..count).map(|_| asks.count(seconds(second), NodeId(node), &rule));
            count.last().flatten()
        };
        assert_eq!(at(0, 1, 1_000), None);
        assert_eq!(at(1, 1, 1_000), None);
        assert_eq!(at(2, 1, 1), Some(NodeId(1)));
        // A second node requests as often, so neither dominates.
        assert_eq!(at(2, 2, 1_500), None);
        assert_eq!(at(3, 1, 1), None);
    }

    #[test]
    fn a_tree_that_has_moved_rests() {
        let (rule, mut asks) = (RemasterPolicy::default(), RequestCounts::with_cooldown(seconds(10)));
        let last = |asks: &mut RequestCounts, second: u64| {
            let all = (0..600).map(|_| asks.count(seconds(second), NodeId(1), &rule));
            all.last().flatten()
        };
        let due: Vec<_> = (0..=10).map(|second| last(&mut asks, second)).collect();
        assert_eq!(due.iter().position(Option::is_some), Some(10));
    }
}
