//! Leases in observer mode: until when a node may serve, and when the master may declare it DOWN.
//!
//! ```text
//!   node     acknowledges round n at t ----------------------> may serve until t + lease          (its own clock)
//!   master   receives that at a >= t, and confirms it later    may declare from a + lease + drift (its own clock)
//! ```
//!
//! The holder counts from when it *sent* the acknowledgement, the master from when it *received* it. So whatever the message
//! delay, the lease expires before the declaration, provided the clocks drift by less than `drift` within one lease.
//!
//! Invariant: [`LeaseTable::is_over`] is false while the node may still serve.

use super::timings::ObserverTimings;
use base::{NodeId, Time};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::observers_lease::*;

/// The number of acknowledgements that a node remembers; no more rounds are ever in flight.
const ACKS_KEPT: usize = 8;

/// The lease of this node.
#[derive(Clone, Debug)]
pub struct NodeLease {
    timings: ObserverTimings,
    /// The term, round and first send time of each recent acknowledgement.
    answered: Vec<(u64, u64, Time)>,
    until: Time,
}

impl NodeLease {
    /// Starts without a lease.
    pub fn new(timings: ObserverTimings) -> NodeLease {
        NodeLease { timings, answered: Vec::new(), until: Time(0) }
    }

    /// Records that this node acknowledges a round now.
    pub fn answered(&mut self, term: u64, round: u64, now: Time) {
        if self.answered.iter().any(|(t, r, _)| (*t, *r) == (term, round)) {
            return;
        }
        if self.answered.len() == ACKS_KEPT {
            self.answered.remove(0);
        }
        self.answered.push((term, round, now));
    }

    /// Records that the master received this node's acknowledgement of a round. Returns the new expiry, if it is later.
    pub fn acknowledged(&mut self, term: u64, round: u64) -> Option<Time> {
        let (_, _, sent) = self.answered.iter().find(|(t, r, _)| (*t, *r) == (term, round))?;
        let until = *sent + self.timings.lease;
        (until > self.until).then(|| {
            self.until = until;
            until
        })
    }

    /// Until when this node may serve.
    pub fn until(&self) -> Time {
        self.until
    }
}

/// The master's record of all leases.
#[derive(Clone, Debug)]
pub struct LeaseTable {
    timings: ObserverTimings,
    /// When the last acknowledgement of the last round arrived. All nodes except `others` had acknowledged by then.
    latest: Time,
    others: BTreeMap<NodeId, Time>,
    /// At least one round has been closed.
    began: bool,
}

impl LeaseTable {
    /// Creates the table of a new master. Any live node may hold a lease that another master, or direct mode, renewed as late as
    /// `inherited`.
    pub fn new(timings: ObserverTimings, inherited: Time) -> LeaseTable {
        LeaseTable { timings, latest: inherited, others: BTreeMap::new(), began: false }
    }

    /// Records a closed round, whose last acknowledgement arrived at `at`, and which `unheard` did not acknowledge.
    pub fn round(&mut self, at: Time, unheard: &[NodeId]) {
        let mut others = BTreeMap::new();
        for node in unheard {
            others.insert(*node, self.last(*node));
        }
        self.others = others;
        self.began = true;
        self.latest = self.latest.max(at);
    }

    /// Takes the silent nodes' last renewals from `earlier`. No lease may have been granted since that table was in use.
    pub(crate) fn resume(&mut self, earlier: LeaseTable) {
        self.others = earlier.others;
    }

    /// The latest time at which `node` may have renewed its lease.
    pub fn last(&self, node: NodeId) -> Time {
        self.others.get(&node).copied().unwrap_or(self.latest)
    }

    /// True if `node` acknowledged the last round.
    pub fn answers(&self, node: NodeId) -> bool {
        self.began && !self.others.contains_key(&node)
    }

    /// True if the lease of `node` has expired.
    pub fn is_over(&self, node: NodeId, now: Time) -> bool {
        now >= self.end(node)
    }

    /// When the lease of `node` ends at the latest, not counting `Timeouts::lease_extension`.
    pub(super) fn end(&self, node: NodeId) -> Time {
        self.last(node) + self.timings.lease + self.timings.drift
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::time::Duration;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u32) -> Time {
        Time(0) + MS * ms
    }

    #[test]
    fn a_lease_counts_from_the_answer_that_was_acknowledged() {
        let mut lease = NodeLease::new(ObserverTimings::default());
        lease.answered(1, 4, at(100));
        lease.answered(1, 4, at(150));
        lease.answered(1, 5, at(400));
        assert_eq!(lease.acknowledged(1, 3), None, "it never answered that one");
        assert_eq!(lease.acknowledged(2, 4), None, "another master's round");
        assert_eq!(lease.acknowledged(1, 4), Some(at(1_400)), "the first answer counts");
        assert_eq!(lease.acknowledged(1, 4), None);
        assert_eq!(lease.acknowledged(1, 5), Some(at(1_700)));
        assert_eq!(lease.acknowledged(1, 4), None, "no lease grows shorter");
        assert_eq!(lease.until(), at(1_700));
    }

    #[test]
    fn a_new_master_waits_for_leases_that_it_knows_nothing_of() {
        let leases = LeaseTable::new(ObserverTimings::default(), at(5_000));
        assert!(!leases.is_over(NodeId(3), at(6_359)));
        assert!(leases.is_over(NodeId(3), at(6_360)));
    }

    #[test]
    fn who_does_not_answer_loses_its_lease_and_has_it_again_when_it_answers() {
        let mut leases = LeaseTable::new(ObserverTimings::default(), at(0));
        leases.round(at(300), &[]);
        leases.round(at(600), &[NodeId(3)]);
        leases.round(at(900), &[NodeId(3), NodeId(4)]);
        assert_eq!((leases.last(NodeId(3)), leases.last(NodeId(4))), (at(300), at(600)));
        assert!(leases.is_over(NodeId(3), at(1_660)) && !leases.is_over(NodeId(4), at(1_660)));
        assert!(leases.answers(NodeId(5)) && !leases.answers(NodeId(3)));
        leases.round(at(1_200), &[]);
        assert!(!leases.is_over(NodeId(3), at(1_660)));
    }

    proptest! {
        /// For any delays and losses, the master never considers a lease expired while the node may serve.
        #[test]
        fn a_lease_is_over_before_the_master_says_so(rounds in prop::collection::vec((1u32..400, 0u32..900, 0u32..900), 1..30)) {
            let timings = ObserverTimings::default();
            let (mut lease, mut leases) = (NodeLease::new(timings), LeaseTable::new(timings, at(0)));
            let node = NodeId(2);
            let mut now = at(0);
            let mut acks: Vec<Time> = Vec::new();
            let mut closed = 0usize;
            for (number, (gap, down, up)) in rounds.iter().enumerate() {
                // The master closes the previous round, if any, and sends the next heartbeat.
                now = now + MS * *gap;
                if let Some(arrives) = acks.get(number.wrapping_sub(1)) {
                    let heard = *arrives <= now;
                    leases.round((*arrives).min(now), if heard { &[] } else { &[NodeId(2)] });
                    closed = if heard { number } else { 0 };
                }
                let received = now + MS * *down;
                lease.answered(1, number as u64 + 1, received);
                if closed > 0 {
                    lease.acknowledged(1, closed as u64);
                }
                acks.push(received + MS * *up);
                for ms in (0..2_500).step_by(10) {
                    let moment = now + MS * ms;
                    prop_assert!(!leases.is_over(node, moment) || lease.until() <= moment);
                }
            }
        }
    }
}
