//! Reconfiguration by joint consensus, and leadership transfer.
//!
//! Invariants: a change starts only after the previous one, and an entry of the leader's own term, are committed; a joint
//! configuration always separates two sets of voters; a removed leader leads exactly until its removal is committed.

use super::{Core, Part};
use crate::entry::Payload;
use crate::event::{Effect, Refusal};
use crate::ids::{Member, RequestId};
use crate::message::Message;
use crate::progress::{Mode, Progress};
use crate::voters::{LEARNERS_MAX, VOTERS_MAX, Voters};
use base::Time;
use std::collections::BTreeSet;

/// A member has caught up when it lags by at most this many entries.
const LAG_MAX: u64 = 1_024;

/// A reconfiguration that waits for new voters to catch up, or for the joint configuration to commit.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) request: RequestId,
    voters: BTreeSet<Member>,
    learners: BTreeSet<Member>,
    pub(super) until: Time,
}

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(super) struct Handover {
    to: Member,
    pub(super) until: Time,
    told: bool,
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
            if let Part::Leader(reign) = &mut self.part {
                reign.change = Some(Change { request, voters, learners, until });
            }
        }
        self.admit_peers(self.log.last().index);
    }

    fn change_refusal(&self, voters: &BTreeSet<Member>, learners: &BTreeSet<Member>) -> Option<Refusal> {
        let Part::Leader(reign) = &self.part else { return Some(Refusal::NotLeader(self.leader)) };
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
        if self.commit < reign.first {
            return Some(Refusal::ChangeUnderWay("this leader has not committed an entry yet"));
        }
        if reign.handover.is_some() {
            return Some(Refusal::HandingOver);
        }
        let busy = reign.change.is_some() || present.is_joint() || self.commit < self.log.voters_index();
        busy.then_some(Refusal::ChangeUnderWay("another change is not committed yet"))
    }

    /// Takes the next step of a reconfiguration once the previous step is committed.
    pub(super) fn advance_change(&mut self, now: Time) {
        let present = self.log.voters();
        let Part::Leader(reign) = &mut self.part else { return };
        let at_rest = !present.is_joint() && reign.change.is_none();
        if at_rest || self.commit < self.log.voters_index() {
            return;
        }
        let present = present.clone();
        if present.is_joint() {
            let request = reign.change.take().map(|change| change.request);
            let stamp = self.push(Payload::Voters(present.settled()));
            if let Some(request) = request {
                self.expect(stamp.index, request);
            }
            return;
        }
        let Some(change) = reign.change.clone() else { return };
        let mut new = change.voters.difference(&present.voters);
        let ready = new.all(|&member| self.has_caught_up(member));
        let Part::Leader(reign) = &mut self.part else { return };
        if ready {
            let next = match self.canary.skips_the_joint_setting() {
                true => Voters { voters: change.voters, learners: change.learners, ..Voters::default() },
                false => present.towards(&change.voters, &change.learners),
            };
            self.push(Payload::Voters(next));
            self.admit_peers(self.log.last().index);
        } else if now >= change.until {
            reign.change = None;
            let (request, refusal) = (change.request, Refusal::NotCaughtUp);
            self.out.push(Effect::Rejected { request, refusal });
        }
    }

    fn has_caught_up(&self, member: Member) -> bool {
        let Part::Leader(reign) = &self.part else { return false };
        let last = self.log.last().index;
        reign.peers.get(&member).is_some_and(|progress| {
            let recent = progress.acked.is_some_and(|mark| self.now.since(mark.sent) < self.config.lease);
            progress.mode == Mode::Pipeline && recent && last.0 - progress.matched.0 <= LAG_MAX
        })
    }

    /// Once a reconfiguration is committed and delivered, stops replicating to removed members. A removed leader steps down.
    pub(super) fn dismiss(&mut self, now: Time) {
        let (present, since) = (self.log.voters(), self.log.voters_index());
        let Part::Leader(reign) = &mut self.part else { return };
        if reign.dismissed == Some(since) || self.delivered < since || present.is_joint() {
            return;
        }
        reign.dismissed = Some(since);
        let (me, members) = (self.config.me, present.members());
        let leaves = !present.is_voter(me);
        let Part::Leader(reign) = &mut self.part else { return };
        if !leaves && reign.peers.keys().all(|peer| members.contains(peer)) {
            return;
        }
        // Send the commit index to all members, including one last message to the removed ones.
        reign.beat_now = true;
        self.replicate(now);
        let Part::Leader(reign) = &mut self.part else { return };
        reign.peers.retain(|peer, _| members.contains(peer));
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
    pub(super) fn hand_over(&mut self, now: Time, to: Option<Member>) {
        let Some(to) = to.or_else(|| self.best_successor()) else { return };
        let able = to != self.config.me && self.log.voters().voters.contains(&to);
        let until = now + self.config.election_min;
        if let Part::Leader(reign) = &mut self.part
            && able
            && reign.handover.is_none()
        {
            reign.handover = Some(Handover { to, until, told: false });
        }
    }

    /// Sends TimeoutNow once the successor has the whole log.
    pub(super) fn advance_handover(&mut self) {
        let last = self.log.last().index;
        let Part::Leader(reign) = &mut self.part else { return };
        let Some(handover) = reign.handover.as_mut().filter(|handover| !handover.told) else { return };
        let to = handover.to;
        if reign.peers.get(&to).is_some_and(|progress| progress.matched == last) {
            handover.told = true;
            // TimeoutNow may arrive arbitrarily late, so this leader can never hold a lease again in this term.
            reign.lease_given_up = true;
            self.send(to, Message::TakeOver);
        }
    }

    fn best_successor(&self) -> Option<Member> {
        let Part::Leader(reign) = &self.part else { return None };
        let able = reign.peers.iter().filter(|(member, _)| self.log.voters().voters.contains(member));
        let rank = |progress: &Progress| (progress.matched, progress.acked.map_or(Time(0), |mark| mark.sent));
        able.max_by_key(|(_, progress)| rank(progress)).map(|(member, _)| *member)
    }
}
