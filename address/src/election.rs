//! Elects the director of one address by a quorum lease. It is pure.
//!
//! A node that grants a claim promises to grant no other node's for [`PROMISE`]. A node directs until [`LEASE`] after it *sent*
//! claims that a majority of the voters have granted. A candidate first asks without claiming, so that one which cannot win binds
//! nobody.
//!
//! Invariant: two majorities share a voter, whose promise outlasts the lease while clocks drift by less than 25%.

#[cfg(test)]
mod sim;

use base::{NodeId, Time};
use std::collections::BTreeMap;
use std::time::Duration;

const LEASE: Duration = Duration::from_secs(2);
const PROMISE: Duration = Duration::from_millis(2_500);
/// The time between two claims of a director.
pub const RENEWAL_INTERVAL: Duration = Duration::from_millis(400);
/// The time between two questions of a candidate.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// Candidates take turns at this distance, up to a maximum.
const STAGGER: Duration = Duration::from_millis(300);
const RANK_MAX: usize = 5;
/// How long an answer to a question counts, and how long a candidate then claims.
const CAMPAIGN_TIMEOUT: Duration = Duration::from_millis(500);

/// What a node asks of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ballot {
    /// Would you grant my claim?
    Query,
    Claim,
}

/// One node's part in the election.
#[derive(Debug)]
pub struct Election {
    node: NodeId,
    /// The last node that was promised, and until when.
    promise: Option<(NodeId, Time)>,
    /// When this node sent the latest query, and the latest claim, that each node has granted.
    willing: BTreeMap<NodeId, Time>,
    granted: BTreeMap<NodeId, Time>,
    claims_until: Time,
    started: Time,
    sent: Option<(Ballot, Time)>,
}

/// The latest time that a majority of the voters have reached.
fn majority(times: &BTreeMap<NodeId, Time>, voters: &[NodeId]) -> Option<Time> {
    let mut reached: Vec<Time> = voters.iter().filter_map(|voter| times.get(voter).copied()).collect();
    reached.sort_by(|one, other| other.cmp(one));
    reached.get(voters.len() / 2).copied()
}

impl Election {
    /// `promised` is the last node that an earlier run of this daemon has promised, which may have been just now.
    pub fn new(node: NodeId, now: Time, promised: Option<NodeId>) -> Election {
        Election {
            node,
            promise: promised.map(|promised| (promised, now + PROMISE)),
            willing: BTreeMap::new(),
            granted: BTreeMap::new(),
            claims_until: Time(0),
            started: now,
            sent: None,
        }
    }

    /// The last node that was promised. The caller must store a change of it before it replies.
    pub fn promised(&self) -> Option<NodeId> {
        self.promise.map(|(node, _)| node)
    }

    /// True if this node grants the ballot.
    pub fn answer(&mut self, now: Time, from: NodeId, ballot: Ballot) -> bool {
        let is_granted = self.promise.is_none_or(|(node, until)| node == from || now >= until);
        if is_granted && ballot == Ballot::Claim {
            self.promise = Some((from, now + PROMISE));
        }
        is_granted
    }

    pub fn on_granted(&mut self, by: NodeId, ballot: Ballot, sent: Time) {
        let times = if ballot == Ballot::Claim { &mut self.granted } else { &mut self.willing };
        times.entry(by).and_modify(|latest| *latest = sent.max(*latest)).or_insert(sent);
    }

    /// When this node's lease on the address ends.
    pub fn lease_end(&self, voters: &[NodeId]) -> Time {
        majority(&self.granted, voters).map_or(Time(0), |sent| sent + LEASE)
    }

    /// What to send to all nodes now, and when to ask again. `candidates` are the live nodes, in order of preference.
    pub fn poll(&mut self, now: Time, voters: &[NodeId], candidates: &[NodeId]) -> (Option<Ballot>, Time) {
        let others = candidates.iter().filter(|node| Some(**node) != self.promised());
        let turn = STAGGER * others.take_while(|node| **node != self.node).count().min(RANK_MAX) as u32;
        let stands_at = match self.promise {
            Some((node, _)) if node == self.node => now,
            Some((_, until)) => until + turn,
            None => self.started + turn,
        };
        if majority(&self.willing, voters).is_some_and(|sent| now < sent + CAMPAIGN_TIMEOUT) {
            self.willing.clear();
            self.claims_until = now + CAMPAIGN_TIMEOUT;
        }
        let (ballot, interval) = if now < self.lease_end(voters).max(self.claims_until) {
            (Ballot::Claim, RENEWAL_INTERVAL)
        } else if now >= stands_at {
            (Ballot::Query, QUERY_INTERVAL)
        } else {
            return (None, stands_at);
        };
        if let Some((_, sent)) = self.sent.filter(|(last, sent)| *last == ballot && now < *sent + interval) {
            return (None, sent + interval);
        }
        self.sent = Some((ballot, now));
        (Some(ballot), now + interval)
    }
}
