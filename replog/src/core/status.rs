//! A member's state, for display and checks.

use super::{Core, RoleState};
use crate::entry::SnapshotMeta;
use crate::ids::{Index, LogId, Member, Term};
use crate::voters::Voters;

/// A member's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives the log but does not vote.
    Learner,
    /// Follows a leader, or waits for one.
    Follower,
    /// Campaigns for election.
    Candidate,
    /// Leads the current term.
    Leader,
    /// Has stopped permanently.
    Halted,
}

/// A copy of a member's Raft state.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    /// This member's identity.
    pub me: Member,
    /// The current role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<Member>,
    /// The commit index.
    pub commit: Index,
    /// The id of the last log entry.
    pub last: LogId,
    /// The last index that is durable on the local disk.
    pub safe: Index,
    /// The newest snapshot.
    pub snapshot: SnapshotMeta,
    /// The latest configuration in the log.
    pub voters: Voters,
    /// Why the member halted, if it has.
    pub halted: Option<String>,
}

impl Core {
    /// Returns a copy of this member's Raft state.
    pub fn status(&self) -> Status {
        let role = match &self.role {
            _ if self.halted.is_some() => Role::Halted,
            RoleState::Leader(_) => Role::Leader,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Follower if self.is_voter() => Role::Follower,
            RoleState::Follower => Role::Learner,
        };
        Status {
            me: self.config.me,
            role,
            term: self.hard.term,
            leader: self.leader,
            commit: self.commit,
            last: self.log.last(),
            safe: self.writes.durable(),
            snapshot: self.snapshot.clone(),
            voters: self.log.voters().clone(),
            halted: self.halted.clone(),
        }
    }

    /// Why this member has stopped, if it has.
    pub fn halted(&self) -> Option<String> {
        self.halted.clone()
    }

    /// True if this member leads.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, RoleState::Leader(_))
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<Member> {
        self.leader
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.hard.term
    }

    /// The commit index.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The latest configuration in this member's log, committed or not.
    pub fn voters(&self) -> &Voters {
        self.log.voters()
    }

    /// The id of the entry at `index`, unless it is absent or compacted.
    pub fn stamp(&self, index: Index) -> Option<LogId> {
        self.log.stamp(index)
    }
}
