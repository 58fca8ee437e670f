//! The Raft configuration: voters, the outgoing voters during joint consensus, and learners.
//!
//! ```text
//!   {A B C} --ChangeVoters{B C D}--> learner D catches up --> joint {A B C}+{B C D} --> {B C D}
//!            majority of ABC          majority of ABC           majority of each          majority of BCD
//! ```
//!
//! Invariant: any two quorums of consecutive configurations intersect.

use crate::ids::Member;
use std::collections::BTreeSet;

/// The maximum number of voters.
pub const VOTERS_MAX: usize = 7;
/// The maximum number of learners.
pub const LEARNERS_MAX: usize = 16;

/// A Raft configuration. It takes effect as soon as it is in a member's log, committed or not.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Voters {
    /// The voters; in a joint configuration, the new ones.
    pub voters: BTreeSet<Member>,
    /// The old voters of a joint configuration, which needs a majority of both sets. Otherwise empty.
    pub outgoing: BTreeSet<Member>,
    /// Members that receive the log but do not vote.
    pub learners: BTreeSet<Member>,
}

impl Voters {
    /// A configuration with only these voters.
    pub fn of(voters: impl IntoIterator<Item = Member>) -> Voters {
        Voters { voters: voters.into_iter().collect(), ..Voters::default() }
    }

    /// True for a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// True if `member` votes.
    pub fn is_voter(&self, member: Member) -> bool {
        self.voters.contains(&member) || self.outgoing.contains(&member)
    }

    /// True if `member` is a voter or a learner.
    pub fn is_member(&self, member: Member) -> bool {
        self.is_voter(member) || self.learners.contains(&member)
    }

    /// All voters and learners.
    pub fn members(&self) -> BTreeSet<Member> {
        let voters = self.voters.union(&self.outgoing).copied();
        voters.chain(self.learners.iter().copied()).collect()
    }

    /// True if the members for which `yes` holds form a quorum.
    pub fn is_quorum(&self, yes: impl Fn(Member) -> bool) -> bool {
        self.quorum_value(yes)
    }

    /// The largest value that a quorum has reached.
    pub fn quorum_value<T: Ord + Default>(&self, value: impl Fn(Member) -> T) -> T {
        let reached = |of: &BTreeSet<Member>| {
            let mut values: Vec<T> = of.iter().map(|&member| value(member)).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            values.into_iter().nth(of.len() / 2).unwrap_or_default()
        };
        let incoming = reached(&self.voters);
        if self.is_joint() { incoming.min(reached(&self.outgoing)) } else { incoming }
    }

    /// The joint configuration that leads from this one to the given voters and learners.
    pub fn towards(&self, voters: &BTreeSet<Member>, learners: &BTreeSet<Member>) -> Voters {
        Voters { voters: voters.clone(), outgoing: self.voters.clone(), learners: learners.clone() }
    }

    /// The configuration that follows this joint one.
    pub fn settled(&self) -> Voters {
        Voters { outgoing: BTreeSet::new(), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DiskId;
    use base::NodeId;

    fn set(ids: &[u32]) -> BTreeSet<Member> {
        ids.iter().map(|&id| Member { node: NodeId(id), disk: DiskId(1) }).collect()
    }

    fn quorum(voters: &Voters, yes: &[u32]) -> bool {
        voters.is_quorum(|member| yes.contains(&member.node.0))
    }

    #[test]
    fn a_majority_decides_and_nothing_less() {
        for (size, needed) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (7, 4)] {
            let all: Vec<u32> = (1..=size).collect();
            let voters = Voters::of(set(&all));
            assert!(quorum(&voters, &all[..needed]), "{needed} of {size}");
            assert!(!quorum(&voters, &all[..needed - 1]), "{} of {size}", needed - 1);
        }
        assert!(!quorum(&Voters::default(), &[1]), "nobody decides where nobody votes");
    }

    #[test]
    fn a_joint_setting_needs_both_majorities() {
        let joint = Voters::of(set(&[1, 2, 3])).towards(&set(&[3, 4, 5]), &set(&[9]));
        assert!(quorum(&joint, &[1, 3, 4]));
        assert!(!quorum(&joint, &[3, 4, 5]) && !quorum(&joint, &[1, 2, 3]) && !quorum(&joint, &[2, 3, 9]));
        assert!(quorum(&joint.settled(), &[4, 5]));
    }

    #[test]
    fn the_quorum_value_is_what_a_majority_has_reached() {
        let voters = Voters::of(set(&[1, 2, 3, 4, 5]));
        assert_eq!(voters.quorum_value(|member| u64::from(member.node.0) * 10), 30);
    }
}
