//! Leader election, with PreVote.
//!
//! Invariant: a member votes once per term, for a candidate whose log is at least as up to date as its own. It grants no vote
//! within `election_min` of a leader's message, unless that leader transfers leadership, or both voter and candidate lost their
//! connections to it. A leader elected under either exception is *elected early*: it has no lease until that time has passed.
//!
//! An election takes as long as the disks need to store its votes. A member that is storing a vote neither campaigns
//! nor grants a PreVote, and a candidate accepts the votes of its term until it starts the next one.

use super::{Core, RoleState, VoteRequest};
use crate::config::Config;
use crate::ids::{Member, Term};
use crate::message::{Envelope, Message};
use base::Time;
use std::collections::BTreeSet;
use std::time::Duration;

/// A candidate's state.
#[derive(Clone, Debug)]
pub(super) struct CandidateState {
    /// The PreVote round for the next term.
    pre_vote: Option<Round>,
    /// The real round of the current term.
    vote: Option<Round>,
}

#[derive(Clone, Debug)]
struct Round {
    early: bool,
    granted: BTreeSet<Member>,
}

impl Core {
    /// Starts the PreVote or the real round of an election.
    pub(super) fn campaign(&mut self, now: Time, pre_vote: bool, transfer: bool) {
        let me = self.config.me;
        let term = self.hard.term.next();
        self.leader = None;
        let early = self.leader_disconnected.is_some() || transfer;
        let round = Some(Round { early, granted: BTreeSet::new() });
        self.role = RoleState::Candidate(match &mut self.role {
            _ if !pre_vote => CandidateState { pre_vote: None, vote: round },
            RoleState::Candidate(earlier) => CandidateState { pre_vote: round, vote: earlier.vote.take() },
            _ => CandidateState { pre_vote: round, vote: None },
        });
        self.wait_for_votes(now, pre_vote);
        if !pre_vote {
            self.begin_term(term, Some(me));
        }
        let body = Message::Canvass {
            trial: pre_vote,
            last: self.log.last(),
            handover: transfer,
            early: self.leader_disconnected.is_some(),
        };
        for to in self.other_voters() {
            if pre_vote {
                let mut envelope = self.envelope(to, body.clone());
                envelope.term = term;
                self.out.push(crate::Effect::Send(envelope));
            } else {
                self.hold(to, body.clone());
            }
        }
        if pre_vote {
            self.on_vote(now, me, term, true, true);
        } else {
            self.hold(me, Message::Vote { trial: false, granted: true });
        }
    }

    fn other_voters(&self) -> Vec<Member> {
        let voters = self.log.voters();
        let me = self.config.me;
        voters.voters.union(&voters.outgoing).copied().filter(|&member| member != me).collect()
    }

    /// Handles a RequestVote.
    pub(super) fn on_request_vote(&mut self, now: Time, from: Member, term: Term, request: VoteRequest) {
        let early = request.early && self.leader_disconnected.is_some();
        let bound =
            self.is_bound_to_leader(now) && !request.transfer && !early && !self.canary.votes_during_lease();
        let current = request.last >= self.log.last();
        if request.pre_vote {
            let granted = current && !bound && term > self.hard.term && !self.is_storing_vote();
            let mut envelope = self.envelope(from, Message::Vote { trial: true, granted });
            if granted {
                envelope.term = term;
            }
            return self.out.push(crate::Effect::Send(envelope));
        }
        // While a leader's lease may depend on this member, it does not even adopt the candidate's term, which would depose that leader.
        if bound {
            return;
        }
        if term > self.hard.term {
            self.become_follower(term);
        }
        let free = self.hard.vote.is_none_or(|vote| vote == from);
        // A leader, or a candidate past PreVote, has voted for itself.
        let granted = current && free && term == self.hard.term;
        if granted {
            self.role = RoleState::Follower;
            self.unsaved.hard |= self.hard.vote != Some(from);
            self.hard.vote = Some(from);
            self.reset_election_timer(now);
        }
        self.hold(from, Message::Vote { trial: false, granted });
    }

    /// Handles the reply to a RequestVote.
    pub(super) fn on_vote(&mut self, now: Time, from: Member, term: Term, pre_vote: bool, granted: bool) {
        let expected = if pre_vote { self.hard.term.next() } else { self.hard.term };
        let RoleState::Candidate(campaign) = &mut self.role else { return };
        let round = if pre_vote { &mut campaign.pre_vote } else { &mut campaign.vote };
        let Some(round) = round.as_mut().filter(|_| granted && term == expected) else { return };
        round.granted.insert(from);
        if !self.log.voters().is_quorum(|member| round.granted.contains(&member)) {
            return;
        }
        let early = round.early;
        if pre_vote {
            self.campaign(now, false, false);
        } else {
            self.become_leader(now, early);
        }
    }

    /// True while messages of an election wait for this member's disk.
    pub(super) fn is_storing_vote(&self) -> bool {
        !self.held.is_empty()
    }

    /// Casts a vote that has become durable. Only now does the wait for the election's outcome begin.
    pub(super) fn cast_vote(&mut self, now: Time, vote: Envelope) {
        let is_current = vote.term == self.hard.term;
        if vote.to != self.config.me {
            if is_current && self.leader.is_none() {
                self.reset_election_timer(now);
            }
            return self.out.push(crate::Effect::Send(vote));
        }
        if is_current && matches!(self.role, RoleState::Candidate(_)) {
            self.wait_for_votes(now, false);
        }
        self.on_vote(now, vote.to, vote.term, false, true);
    }

    /// Handles TimeoutNow from the leader of this term.
    pub(super) fn on_timeout_now(&mut self, now: Time, from: Member, term: Term) {
        let follows = matches!(self.role, RoleState::Follower) && self.leader == Some(from);
        if term == self.hard.term && follows && self.is_voter() {
            self.campaign(now, false, true);
        }
    }

    /// Schedules an early election after the connection to the leader closed. Members are staggered by rank, to avoid split
    /// votes.
    pub(super) fn on_leader_disconnected(&mut self, now: Time) {
        let Some(leader) = self.leader.filter(|_| matches!(self.role, RoleState::Follower)) else { return };
        self.leader_disconnected = Some((now, self.hard.term));
        let me = self.config.me;
        let before =
            self.other_voters().into_iter().filter(|&member| member < me && member != leader).count();
        let turn = self.config.heartbeat / 2;
        let random = Duration::from_nanos(self.prng.below(nanos_bound(turn / 5)));
        let wait = turn / 5 + turn * u32::try_from(before).unwrap_or(u32::MAX) + random;
        self.election_at = self.election_at.min(now + wait);
    }

    /// True while this member must grant no vote, because a leader's lease may depend on it, also across a restart.
    pub(super) fn is_bound_to_leader(&self, now: Time) -> bool {
        let alone = self.is_sole_voter();
        matches!(self.role, RoleState::Leader(_))
            || (!alone && now < self.last_leader_contact + self.config.election_min)
    }

    /// Records a leader's message, which restarts the period in which no vote is granted.
    pub(super) fn note_leader_contact(&mut self, now: Time) {
        self.last_leader_contact = now;
        // A message that was in flight when the connection closed does not prove that the leader is alive.
        if self
            .leader_disconnected
            .is_none_or(|(since, term)| now >= since + self.config.heartbeat / 2 || term < self.hard.term)
        {
            self.leader_disconnected = None;
            self.reset_election_timer(now);
        }
    }

    /// Restarts the election timer with a new random timeout.
    pub(super) fn reset_election_timer(&mut self, now: Time) {
        let random = self.prng.below(nanos_bound(self.config.election_spread));
        self.election_at = now + self.config.election_min + Duration::from_nanos(random);
    }

    fn wait_for_votes(&mut self, now: Time, pre_vote: bool) {
        let Config { heartbeat, election_spread, .. } = self.config;
        // After losing the connection to the leader, retry soon: the other members may notice the same slightly later.
        let soon = pre_vote && self.leader_disconnected.is_some() && self.is_bound_to_leader(now);
        let (wait, spread) =
            if soon { (heartbeat / 2, heartbeat / 2) } else { (heartbeat * 2, election_spread) };
        self.election_at = now + wait + Duration::from_nanos(self.prng.below(nanos_bound(spread)));
    }
}

/// A duration in nanoseconds, as the bound of a random number.
fn nanos_bound(length: Duration) -> u64 {
    u64::try_from(length.as_nanos()).unwrap_or(u64::MAX).max(1)
}
