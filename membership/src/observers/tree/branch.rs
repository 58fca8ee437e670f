//! A branch: one node's span in one round, the children that it delegates to, and their acknowledgements.
//!
//! A span is an interval of hashed node positions (`line_position`). Its first node is its leader, and splits the rest into `fan_out` spans. So parent
//! and child need not have the same view: the child is responsible for the nodes in its span in its own view.
//!
//! Invariant: every member of the span (in the heartbeat's view) is this node, belongs to a child, was bypassed, or is in
//! `uncovered`, so no node wrongly counts as having acknowledged. There are at most [`CHILDREN_MAX`] children.

use crate::observers::roster::{Roster, line_position};
use crate::observers::wire::{HashRange, SPANS_MAX, TreeHeartbeat};
use base::{NodeId, Time};
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::observers_tree_branch::*;

/// The number of attempts before a child's span is reassigned.
const ATTEMPTS_BEFORE_BYPASS: u32 = 2;
/// The total number of attempts in a round for a silent child.
const ATTEMPTS_MAX: u32 = 5;
/// The maximum number of children of a branch, including those that replace silent ones.
pub const CHILDREN_MAX: usize = 256;

/// The state of a child's acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChildReply {
    /// No reply yet.
    Waiting,
    /// A partial acknowledgement: the spans still missing, and the oldest epoch so far.
    Partial(Vec<HashRange>, u64),
    /// The final acknowledgement: the missing spans, and the oldest epoch.
    Complete(Vec<HashRange>, u64),
    /// The child was silent, and its span was reassigned.
    PassedOver,
}

/// One child of a branch.
#[derive(Clone, Debug)]
pub struct Child {
    /// The child's node.
    pub node: NodeId,
    /// The span delegated to the child.
    pub span: HashRange,
    /// When the child was last contacted, or last replied.
    pub touched: Time,
    /// The number of attempts so far.
    pub asked: u32,
    /// The child was sent the transitions that it lacked.
    pub helped: bool,
    /// The state of the child's acknowledgement.
    pub answer: ChildReply,
}

/// One node's state for one round.
#[derive(Clone, Debug)]
pub struct RoundState {
    /// The round's heartbeat as this node received it, without its transitions.
    pub beat: TreeHeartbeat,
    /// The spans that this node is responsible for. There are several if a span's leader was bypassed although it is alive, so that two
    /// parents delegate to this node.
    pub spans: Vec<HashRange>,
    /// The nodes that expect an acknowledgement.
    pub parents: Vec<NodeId>,
    /// The nodes that spans were delegated to.
    pub children: Vec<Child>,
    /// Spans that no child covers, which always count as missing.
    pub uncovered: Vec<HashRange>,
    /// When the branch was opened.
    pub opened: Time,
    /// When the last acknowledgement was sent.
    pub reported: Option<Time>,
    /// True if there is unreported progress.
    pub news: bool,
}

/// The span that covers all nodes.
pub const WHOLE: HashRange = HashRange { low: 0, high: None };

/// The span that holds exactly one position.
fn point(position: u64) -> HashRange {
    HashRange { low: position, high: position.checked_add(1) }
}

/// Splits the part of `span` after `leader` into at most `fan_out` spans, each with its own leader.
pub fn parts(
    roster: &Roster,
    span: HashRange,
    leader: Option<NodeId>,
    fan_out: u64,
) -> Vec<(NodeId, HashRange)> {
    let low = leader.map_or(span.low, |leader| line_position(leader).saturating_add(1).max(span.low));
    let inside = roster.between(low, span.high);
    if inside.len() as u64 <= fan_out {
        return inside.iter().map(|(position, node)| (*node, point(*position))).collect();
    }
    let end = span.high.map_or(1 << 64, u128::from);
    let length = end - u128::from(low);
    let edge = |at: u64| u128::from(low) + length * u128::from(at) / u128::from(fan_out);
    let cut =
        (0..fan_out).map(|at| HashRange { low: edge(at) as u64, high: u64::try_from(edge(at + 1)).ok() });
    cut.filter_map(|part| roster.between(part.low, part.high).first().map(|(_, node)| (*node, part)))
        .collect()
}

/// What to do about a child that may be silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAction {
    /// Do nothing.
    Leave,
    /// Resend the heartbeat.
    AskAgain,
    /// Resend the heartbeat, and reassign the child's span.
    TakeOver,
}

impl Child {
    /// What to do about this child, which should reply within `hop`.
    pub fn care(&self, now: Time, hop: Duration) -> RetryAction {
        let quiet = now.since(self.touched);
        match self.answer {
            ChildReply::Waiting if quiet < hop => RetryAction::Leave,
            ChildReply::Waiting if self.asked < ATTEMPTS_BEFORE_BYPASS => RetryAction::AskAgain,
            ChildReply::Waiting => RetryAction::TakeOver,
            // A bypassed child may be alive and have lost only messages, so keep retrying it, at growing intervals.
            ChildReply::PassedOver if self.asked < ATTEMPTS_MAX && quiet >= hop * self.asked => {
                RetryAction::AskAgain
            }
            ChildReply::Partial(..) if quiet >= hop * 3 => RetryAction::AskAgain,
            _ => RetryAction::Leave,
        }
    }
}

/// The node that takes over `span` when its leader `node` is bypassed, and the remaining span.
pub fn rest(roster: &Roster, node: NodeId, span: HashRange) -> Option<(NodeId, HashRange)> {
    let rest = HashRange { low: line_position(node).checked_add(1)?, high: span.high };
    roster.between(rest.low, rest.high).first().map(|(_, next)| (*next, rest))
}

impl RoundState {
    /// Opens a branch with no children yet.
    pub fn new(heartbeat: TreeHeartbeat, parents: Vec<NodeId>, now: Time) -> RoundState {
        let spans = heartbeat.span.into_iter().collect();
        RoundState {
            beat: heartbeat,
            spans,
            parents,
            children: Vec::new(),
            uncovered: Vec::new(),
            opened: now,
            reported: None,
            news: false,
        }
    }

    /// Makes the leaders of `parts` children, and returns the nodes to contact with their spans. A `silent` leader is bypassed at
    /// once: it is still contacted, but the next node gets its span too.
    pub fn hand_on(
        &mut self,
        roster: &Roster,
        parts: Vec<(NodeId, HashRange)>,
        silent: impl Fn(NodeId) -> bool,
        now: Time,
    ) -> Vec<(NodeId, HashRange)> {
        let mut asked = Vec::new();
        let mut open = parts;
        while let Some((node, span)) = open.pop() {
            if self.children.len() == CHILDREN_MAX {
                self.uncovered.push(span);
                continue;
            }
            let passed = silent(node);
            if passed {
                open.extend(rest(roster, node, span));
            }
            // A node that was silent in the last round gets one attempt in this one.
            let (reply, asks) =
                if passed { (ChildReply::PassedOver, ATTEMPTS_MAX) } else { (ChildReply::Waiting, 1) };
            // Replace an existing entry: a child gets a larger span when the leader of the span before it is bypassed.
            self.children.retain(|child| child.node != node);
            self.children.push(Child { node, span, touched: now, asked: asks, helped: false, answer: reply });
            asked.push((node, span));
        }
        asked
    }

    /// True if `span` lies within this branch's spans.
    pub fn covers(&self, span: HashRange) -> bool {
        let end = |span: &HashRange| span.high.unwrap_or(u64::MAX);
        self.spans.iter().any(|own| own.low <= span.low && end(&span) <= end(own))
    }

    /// Marks all of `span` except `leader` as missing. A leader that lacks the heartbeat's view cannot know that it reached every
    /// node.
    pub fn cover_only(&mut self, leader: NodeId, span: HashRange) {
        let position = line_position(leader);
        self.uncovered.push(HashRange { low: span.low, high: Some(position) });
        self.uncovered.extend(position.checked_add(1).map(|low| HashRange { low, high: span.high }));
    }

    /// True if no acknowledgement is outstanding.
    pub fn is_complete(&self) -> bool {
        let waited = |child: &Child| matches!(child.answer, ChildReply::Waiting | ChildReply::Partial(..));
        !self.children.iter().any(waited)
    }

    /// The spans that have not acknowledged, as far as is known.
    pub fn missing(&self) -> Vec<HashRange> {
        let mut missing = self.uncovered.clone();
        for child in &self.children {
            match &child.answer {
                ChildReply::Waiting => missing.push(child.span),
                ChildReply::PassedOver => missing.push(point(line_position(child.node))),
                ChildReply::Partial(spans, _) | ChildReply::Complete(spans, _) => missing.extend(spans),
            }
        }
        // Too many to list, so report everything as missing, which is safe.
        if missing.len() > SPANS_MAX { self.spans.clone() } else { missing }
    }

    /// The oldest epoch among the acknowledgements and `own`.
    pub fn oldest(&self, own: u64) -> u64 {
        let views = self.children.iter().filter_map(|child| match child.answer {
            ChildReply::Partial(_, oldest) | ChildReply::Complete(_, oldest) => Some(oldest),
            ChildReply::Waiting | ChildReply::PassedOver => None,
        });
        views.min().unwrap_or(own).min(own)
    }
}

/// The members of `spans`, ascending.
pub fn members(roster: &Roster, spans: &[HashRange]) -> Vec<NodeId> {
    let all = spans.iter().flat_map(|span| roster.between(span.low, span.high));
    let mut nodes: Vec<_> = all.map(|(_, node)| *node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observers::ObserverTimings;
    use base::{Epoch, Incarnation};
    use proptest::prelude::*;

    fn roster(ids: impl IntoIterator<Item = u32>) -> Roster {
        let alive = ids.into_iter().map(|id| (NodeId(id), Incarnation(1)));
        Roster::new(Epoch(1), NodeId(100_000), alive, &ObserverTimings::default())
    }

    /// The nodes that the subtree reaches, and its depth.
    fn reached(roster: &Roster, span: HashRange, leader: Option<NodeId>, depth: u32) -> (Vec<NodeId>, u32) {
        let (mut all, mut deepest): (Vec<_>, _) = (leader.into_iter().collect(), depth);
        for (node, part) in parts(roster, span, leader, 8) {
            let (below, deep) = reached(roster, part, Some(node), depth + 1);
            all.extend(below);
            deepest = deepest.max(deep);
        }
        (all, deepest)
    }

    #[test]
    fn ten_thousand_nodes_are_reached_in_a_few_hops() {
        let (all, depth) = reached(&roster(1..=10_000), WHOLE, None, 0);
        assert_eq!(all.len(), 10_000);
        assert!(depth <= 6, "{depth}");
    }

    #[test]
    fn who_leaves_moves_only_those_beneath_or_beside_it() {
        let parents = |roster: &Roster| {
            let mut parents = std::collections::BTreeMap::new();
            let mut open = vec![(None, WHOLE)];
            while let Some((leader, span)) = open.pop() {
                for (node, part) in parts(roster, span, leader, 8) {
                    parents.insert(node, leader);
                    open.push((Some(node), part));
                }
            }
            parents
        };
        let (before, after) =
            (parents(&roster(1..=2_000)), parents(&roster((1..=2_000).filter(|id| *id != 77))));
        let moved = after.iter().filter(|(node, parent)| before[node] != **parent).count();
        assert!(moved < 60, "{moved} have another parent");
    }

    #[test]
    fn what_nobody_answered_is_missing() {
        let roster = roster(1..=100);
        let mut branch = RoundState::new(TreeHeartbeat::default(), Vec::new(), Time(0));
        let all = parts(&roster, WHOLE, None, 8);
        let (first, span) = all[0];
        let asked = branch.hand_on(&roster, all, |node| node == first, Time(0));
        assert!(asked.contains(&(first, span)), "a silent one is asked all the same");
        assert_eq!(asked.len(), 9, "and one more for it");
        assert_eq!(members(&roster, &branch.missing()).len(), 100);
        for child in &mut branch.children {
            if child.node != first {
                child.answer = ChildReply::Complete(Vec::new(), 1);
            }
        }
        assert!(branch.is_complete());
        assert_eq!(members(&roster, &branch.missing()), [first]);
        assert_eq!((branch.oldest(4), branch.oldest(0)), (1, 0));
    }

    proptest! {
        #[test]
        fn everybody_is_reached_once(ids in prop::collection::btree_set(1u32..10_000, 0..200)) {
            let roster = roster(ids.iter().copied());
            let (mut all, _) = reached(&roster, WHOLE, None, 0);
            all.sort_unstable();
            prop_assert_eq!(all, ids.into_iter().map(NodeId).collect::<Vec<_>>());
        }

        /// Spans come from other nodes, so any value must be handled safely.
        #[test]
        fn any_span_is_cut(low in any::<u64>(), high in any::<Option<u64>>(), leader in prop::option::of(1u32..50)) {
            let roster = roster(1..=50);
            let span = HashRange { low, high };
            for (_, part) in parts(&roster, span, leader.map(NodeId), 8) {
                prop_assert!(part.low >= low && (high.is_none() || part.high <= high));
            }
        }
    }
}
