//! Reconfiguration by joint consensus, and leadership transfer.
//!
//! Invariants: a change starts only after the previous one, and an entry of the leader's own term, are committed; a joint
//! configuration always separates two sets of voters; a removed leader leads exactly until its removal is committed.

use super::{Core, RoleState};
use crate::entry::Payload;
use crate::event::{Effect, Refusal};
use crate::ids::{Member, RequestId};
use crate::message::Message;
use crate::progress::{Progress, ReplicationMode};
use crate::voters::{LEARNERS_MAX, VOTERS_MAX, Voters};
use base::Time;
use std::collections::BTreeSet;

/// A member has caught up when it lags by at most this many entries.
const LAG_MAX: u64 = 1_024;

/// A reconfiguration that waits for new voters to catch up, or for the joint configuration to commit.
#[derive(Clone, Debug)]
pub(super) struct PendingChange {
    pub(super) request: RequestId,
    voters: BTreeSet<Member>,
    learners: BTreeSet<Member>,
    pub(super) until: Time,
}

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(super) struct LeadershipTransfer {
    to: Member,
    pub(super) until: Time,
    timeout_now_sent: bool,
}

impl Core {
    /// Starts a reconfiguration, or rejects the request.
    pub(super) fn change_voters(
        &mut self,
        now: Time,
        request: RequestId,
        voters: BTreeSet<Member>,
        learners: BTreeSet<Member>,
    ) {
        if let Some(refusal) = self.change_refusal(&voters, &learners) {
            return self.out.push(Effect::Rejected { request, refusal });
        }
        let present = self.log.voters().clone();
        if voters == present.voters {
            let stamp = self.push(Payload::Voters(Voters { voters, learners, ..Voters::default() }));
            self.expect(stamp.index, request);
        } else {
            let learning: BTreeSet<Member> = voters.difference(&present.voters).copied().collect();
            if !learning.is_subset(&present.learners) {
                let learners = present.learners.union(&learning).copied().collect();
                self.push(Payload::Voters(Voters { learners, ..present }));
            }
            let until = now + self.config.catch_up;
            if let RoleState::Leader(leader_state) = &mut self.role {
                leader_state.change = Some(PendingChange { request, voters, learners, until });
            }
        }
        self.add_peers(self.log.last().index);
    }

    fn change_refusal(&self, voters: &BTreeSet<Member>, learners: &BTreeSet<Member>) -> Option<Refusal> {
        let RoleState::Leader(leader_state) = &self.role else {
            return Some(Refusal::NotLeader(self.leader));
        };
        let present = self.log.voters();
        let union = present.learners.union(voters).count();
        if voters.is_empty()
            || voters.len() > VOTERS_MAX
            || learners.len() > LEARNERS_MAX
            || union > LEARNERS_MAX
        {
            return Some(Refusal::Invalid("a group needs 1 to 7 voters and at most 16 learners"));
        }
        if !voters.is_disjoint(learners) {
            return Some(Refusal::Invalid("one member cannot be voter and learner at once"));
        }
        if self.commit < leader_state.first {
            return Some(Refusal::ChangeUnderWay("this leader has not committed an entry yet"));
        }
        if leader_state.transfer.is_some() {
            return Some(Refusal::HandingOver);
        }
        let busy =
            leader_state.change.is_some() || present.is_joint() || self.commit < self.log.voters_index();
        busy.then_some(Refusal::ChangeUnderWay("another change is not committed yet"))
    }

    /// Takes the next step of a reconfiguration once the previous step is committed.
    pub(super) fn advance_change(&mut self, now: Time) {
        let present = self.log.voters();
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        let at_rest = !present.is_joint() && leader_state.change.is_none();
        if at_rest || self.commit < self.log.voters_index() {
            return;
        }
        let present = present.clone();
        if present.is_joint() {
            let request = leader_state.change.take().map(|change| change.request);
            let stamp = self.push(Payload::Voters(present.settled()));
            if let Some(request) = request {
                self.expect(stamp.index, request);
            }
            return;
        }
        let Some(change) = leader_state.change.clone() else { return };
        let mut new = change.voters.difference(&present.voters);
        let ready = new.all(|&member| self.has_caught_up(member));
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        if ready {
            let next = match self.canary.skips_joint_consensus() {
                true => Voters { voters: change.voters, learners: change.learners, ..Voters::default() },
                false => present.towards(&change.voters, &change.learners),
            };
            self.push(Payload::Voters(next));
            self.add_peers(self.log.last().index);
        } else if now >= change.until {
            leader_state.change = None;
            let (request, refusal) = (change.request, Refusal::NotCaughtUp);
            self.out.push(Effect::Rejected { request, refusal });
        }
    }

    fn has_caught_up(&self, member: Member) -> bool {
        let RoleState::Leader(leader_state) = &self.role else { return false };
        let last = self.log.last().index;
        leader_state.peers.get(&member).is_some_and(|progress| {
            let recent = progress.acked.is_some_and(|mark| self.now.since(mark.sent) < self.config.lease);
            progress.mode == ReplicationMode::Pipeline && recent && last.0 - progress.matched.0 <= LAG_MAX
        })
    }

    /// Once a reconfiguration is committed and delivered, stops replicating to removed members. A removed leader steps down.
    pub(super) fn drop_removed_members(&mut self, now: Time) {
        let (present, since) = (self.log.voters(), self.log.voters_index());
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        if leader_state.pruned_at == Some(since) || self.delivered < since || present.is_joint() {
            return;
        }
        leader_state.pruned_at = Some(since);
        let (me, members) = (self.config.me, present.members());
        let leaves = !present.is_voter(me);
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        if !leaves && leader_state.peers.keys().all(|peer| members.contains(peer)) {
            return;
        }
        // Send the commit index to all members, including one last message to the removed ones.
        leader_state.heartbeat_now = true;
        self.replicate(now);
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        leader_state.peers.retain(|peer, _| members.contains(peer));
        if leaves {
            self.step_down();
        }
    }

    /// Resigns, and sends TimeoutNow to spare the others the election timeout.
    pub(super) fn step_down(&mut self) {
        if let Some(to) = self.best_successor() {
            self.send(to, Message::TakeOver);
        }
        self.resign();
    }

    /// Starts a leadership transfer.
    pub(super) fn start_transfer(&mut self, now: Time, to: Option<Member>) {
        let Some(to) = to.or_else(|| self.best_successor()) else { return };
        let able = to != self.config.me && self.log.voters().voters.contains(&to);
        let until = now + self.config.election_min;
        if let RoleState::Leader(leader_state) = &mut self.role
            && able
            && leader_state.transfer.is_none()
        {
            leader_state.transfer = Some(LeadershipTransfer { to, until, timeout_now_sent: false });
        }
    }

    /// Sends TimeoutNow once the successor has the whole log.
    pub(super) fn advance_transfer(&mut self) {
        let last = self.log.last().index;
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        let Some(transfer) = leader_state.transfer.as_mut().filter(|transfer| !transfer.timeout_now_sent)
        else {
            return;
        };
        let to = transfer.to;
        if leader_state.peers.get(&to).is_some_and(|progress| progress.matched == last) {
            transfer.timeout_now_sent = true;
            // TimeoutNow may arrive arbitrarily late, so this leader can never hold a lease again in this term.
            leader_state.lease_given_up = true;
            self.send(to, Message::TakeOver);
        }
    }

    fn best_successor(&self) -> Option<Member> {
        let RoleState::Leader(leader_state) = &self.role else { return None };
        let able = leader_state.peers.iter().filter(|(member, _)| self.log.voters().voters.contains(member));
        let rank = |progress: &Progress| (progress.matched, progress.acked.map_or(Time(0), |mark| mark.sent));
        able.max_by_key(|(_, progress)| rank(progress)).map(|(member, _)| *member)
    }
}
