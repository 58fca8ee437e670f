//! The leader's side: replication, commitment and the leader lease.
//!
//! Invariant: an entry commits when it is of the current term and durable on a quorum; earlier entries commit with it. A leader
//! that no quorum acknowledges for one lease resigns, before another can be elected.

use super::read_index::PendingRead;
use super::reconfiguration::{LeadershipTransfer, PendingChange};
use super::{Core, RoleState};
use crate::config::Config;
use crate::disk_op::DiskOp;
use crate::entry::{Entry, Payload};
use crate::event::{Effect, Proposal, Refusal};
use crate::ids::{Index, LogId, Member, RequestId, Term};
use crate::message::{AckContext, Message};
use crate::progress::{Progress, ReplicationMode};
use base::Time;
use std::collections::BTreeMap;

/// A leader's volatile state.
#[derive(Clone, Debug)]
pub(super) struct LeaderState {
    pub(super) peers: BTreeMap<Member, Progress>,
    since: Time,
    /// The index of the blank entry that started this term.
    pub(super) first: Index,
    heartbeat_at: Time,
    pub(super) heartbeat_now: bool,
    pub(super) round: u64,
    pub(super) reads: Vec<PendingRead>,
    pub(super) requests: BTreeMap<Index, (RequestId, usize)>,
    pending_bytes: usize,
    pub(super) change: Option<PendingChange>,
    pub(super) transfer: Option<LeadershipTransfer>,
    /// The index of the last configuration whose removed members were dropped from `peers`.
    pub(super) pruned_at: Option<Index>,
    /// TimeoutNow was sent, so this leader can no longer know that it is the only one.
    pub(super) lease_given_up: bool,
    /// Elected early, so the previous leader may still hold a lease.
    early: bool,
}

impl LeaderState {
    /// Removes and returns the request that waits for a committed entry.
    pub(super) fn take_request(&mut self, entry: &Entry) -> Option<RequestId> {
        let (request, weight) = self.requests.remove(&entry.stamp.index)?;
        self.pending_bytes -= weight;
        Some(request)
    }

    /// Records the request that waits for the entry at `index`.
    pub(super) fn expect(&mut self, index: Index, request: RequestId, weight: usize) {
        self.requests.insert(index, (request, weight));
        self.pending_bytes += weight;
    }
}

impl Core {
    pub(super) fn become_leader(&mut self, now: Time, early: bool) {
        let first = self.push(Payload::Blank).index;
        self.leader = Some(self.config.me);
        self.role = RoleState::Leader(Box::new(LeaderState {
            peers: BTreeMap::new(),
            since: now,
            first,
            heartbeat_at: now,
            heartbeat_now: true,
            round: 0,
            reads: Vec::new(),
            requests: BTreeMap::new(),
            pending_bytes: 0,
            change: None,
            transfer: None,
            pruned_at: None,
            lease_given_up: false,
            early,
        }));
        self.add_peers(first);
    }

    /// Ends a candidacy or leadership. Pending proposals are rejected with an unknown outcome.
    pub(super) fn resign(&mut self) {
        let RoleState::Leader(leader_state) = std::mem::replace(&mut self.role, RoleState::Follower) else {
            return;
        };
        self.leader = None;
        self.reset_election_timer(self.now);
        let unknown = leader_state.requests.values().map(|(request, _)| *request);
        let unknown = unknown.chain(leader_state.change.iter().map(|change| change.request));
        let unknown = unknown.map(|request| (request, Refusal::Unknown));
        let reads = leader_state.reads.iter().map(|read| (read.request, Refusal::NotLeader(None)));
        let rejected = unknown.chain(reads).map(|(request, refusal)| Effect::Rejected { request, refusal });
        self.out.extend(rejected);
    }

    /// Appends proposals to the log, or rejects them.
    pub(super) fn propose(&mut self, proposals: Vec<Proposal>) {
        for Proposal { request, origin, bytes } in proposals {
            let refusal = match &self.role {
                RoleState::Leader(leader_state) if leader_state.transfer.is_some() => {
                    Some(Refusal::HandingOver)
                }
                RoleState::Leader(_) if bytes.len() > self.config.proposal_bytes_max => {
                    Some(Refusal::Invalid("the proposal exceeds the size limit"))
                }
                RoleState::Leader(leader_state)
                    if leader_state.pending_bytes >= self.config.pending_bytes_max =>
                {
                    Some(Refusal::Busy)
                }
                RoleState::Leader(_) => None,
                _ => Some(Refusal::NotLeader(self.leader)),
            };
            if let Some(refusal) = refusal {
                self.out.push(Effect::Rejected { request, refusal });
                continue;
            }
            let stamp = self.push(Payload::Command { origin, bytes });
            self.expect(stamp.index, request);
            self.out.push(Effect::Accepted { request, stamp });
        }
    }

    /// Records the request that waits for the entry at `index`.
    pub(super) fn expect(&mut self, index: Index, request: RequestId) {
        let weight = self.log.slice(index, index, 0).first().map_or(0, Entry::weight);
        if let RoleState::Leader(leader_state) = &mut self.role {
            leader_state.expect(index, request, weight);
        }
    }

    /// Checks the leader's transfer deadline and its quorum (CheckQuorum).
    pub(super) fn tick_leader(&mut self, now: Time) {
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        // Resign if a transfer times out after TimeoutNow was sent: this leader can never hold a lease again in this term.
        if leader_state.transfer.take_if(|transfer| now >= transfer.until).is_some()
            && leader_state.lease_given_up
        {
            return self.resign();
        }
        let RoleState::Leader(leader_state) = &self.role else { return };
        if now >= self.quorum_acked_at(leader_state).max(leader_state.since) + self.config.lease {
            self.resign();
        }
    }

    /// The time of the leader's next tick.
    pub(super) fn leader_deadline(&self, leader_state: &LeaderState) -> Time {
        let lapse = self.quorum_acked_at(leader_state).max(leader_state.since) + self.config.lease;
        // A change that outlasts its deadline is waiting for a commit, which no tick can bring.
        let change = leader_state.change.as_ref().map(|change| change.until).filter(|&at| at > self.now);
        let transfer = leader_state.transfer.as_ref().map(|transfer| transfer.until);
        [Some(leader_state.heartbeat_at), change, transfer].into_iter().flatten().fold(lapse, Time::min)
    }

    /// The send time of the newest message that a quorum has acknowledged.
    fn quorum_acked_at(&self, leader_state: &LeaderState) -> Time {
        self.log.voters().quorum_value(|member| match leader_state.peers.get(&member) {
            _ if member == self.config.me => Time(u64::MAX),
            Some(progress) => progress.acked.map_or(Time(0), |mark| mark.sent),
            None => Time(0),
        })
    }

    /// Until when no other member can hold a lease; `None`: this one holds none. A successor that was elected early may
    /// commit entries before then, so the lease does not make local reads linearizable.
    pub fn lease_until(&self) -> Option<Time> {
        self.followed_until().filter(|_| !self.reigns_early() || self.canary.lease_after_early_election())
    }

    /// Until when a quorum will follow this leader, unless their connections to it close or it transfers leadership. Unlike a
    /// lease this is not exclusive: while [`Core::reigns_early`] holds, the previous leader may still have a lease.
    pub fn followed_until(&self) -> Option<Time> {
        let RoleState::Leader(leader_state) = &self.role else { return None };
        let heard = self.quorum_acked_at(leader_state);
        let sure = heard > Time(0) && !leader_state.lease_given_up && self.commit >= leader_state.first;
        sure.then(|| heard + self.config.lease)
    }

    /// True if this member leads, was elected early (by a transfer, or because connections to the previous leader closed), and an
    /// earlier leader's lease may still run. It has no lease of its own meanwhile.
    pub fn reigns_early(&self) -> bool {
        matches!(&self.role, RoleState::Leader(leader_state) if leader_state.early && self.now < leader_state.since + self.config.election_min)
    }

    /// Advances the commit index to what a quorum has stored.
    pub(super) fn advance_commit(&mut self) {
        let RoleState::Leader(leader_state) = &self.role else { return };
        let reached = self.log.voters().quorum_value(|member| match leader_state.peers.get(&member) {
            _ if member == self.config.me => self.writes.durable(),
            Some(progress) => progress.matched,
            None => Index(0),
        });
        let own = self.log.term(reached) == Some(self.hard.term) || self.canary.counts_old_terms();
        if reached > self.commit && own {
            self.commit = reached;
        }
    }

    /// Records a follower's reply and returns its progress. `None` unless the reply is of this term.
    fn peer(&mut self, from: Member, term: Term, mark: AckContext) -> Option<&mut Progress> {
        let RoleState::Leader(leader_state) = &mut self.role else { return None };
        let progress = leader_state.peers.get_mut(&from).filter(|_| term == self.hard.term)?;
        progress.record_reply(mark);
        Some(progress)
    }

    /// Handles a follower's acknowledgement of the log up to `matched`.
    pub(super) fn on_append_accepted(&mut self, from: Member, term: Term, matched: Index, mark: AckContext) {
        let last = self.log.last().index;
        if let Some(progress) = self.peer(from, term, mark).filter(|_| matched <= last) {
            progress.matched(matched);
        }
    }

    /// Handles a follower's rejection of AppendEntries at `prev`.
    pub(super) fn on_append_rejected(
        &mut self,
        from: Member,
        term: Term,
        prev: Index,
        hint: LogId,
        mark: AckContext,
    ) {
        // Every log matches at index 0, so a rejection there means that the rejected message was of an earlier term. Its `mark` is from
        // that term too, and must confirm neither reads nor the lease.
        if prev == Index(0) {
            return;
        }
        let agreement = self.log.last_possible_match(hint.index, hint.term).index;
        if let Some(progress) = self.peer(from, term, mark) {
            progress.mismatched(prev, agreement);
        }
    }

    /// Handles a follower's request for the next snapshot chunk.
    pub(super) fn on_chunk_acked(
        &mut self,
        from: Member,
        term: Term,
        of: LogId,
        wanted: u64,
        mark: AckContext,
    ) {
        let Some(progress) = self.peer(from, term, mark) else { return };
        if let ReplicationMode::Snapshot { stamp, offset, sent } = &mut progress.mode
            && *stamp == of
            && sent.is_none_or(|at| mark.sent >= at)
        {
            *offset = wanted;
            *sent = None;
        }
    }

    /// True while a responsive follower is receiving a snapshot.
    pub(super) fn is_sending_snapshot(&self) -> bool {
        let RoleState::Leader(leader_state) = &self.role else { return false };
        let recent = |mark: AckContext| self.now.since(mark.sent) < self.config.election_min * 2;
        let gets = |progress: &Progress| {
            matches!(progress.mode, ReplicationMode::Snapshot { .. }) && progress.acked.is_some_and(recent)
        };
        leader_state.peers.values().any(gets)
    }

    /// Restarts all snapshot transfers with the newest snapshot.
    pub(super) fn restart_snapshot_transfers(&mut self) {
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        for progress in leader_state.peers.values_mut() {
            if matches!(progress.mode, ReplicationMode::Snapshot { .. }) {
                progress.mode =
                    ReplicationMode::Snapshot { stamp: self.snapshot.stamp, offset: 0, sent: None };
            }
        }
    }

    /// Sends each follower what flow control allows, and heartbeats when they are due.
    pub(super) fn replicate(&mut self, now: Time) {
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        let heartbeat = now >= leader_state.heartbeat_at || leader_state.heartbeat_now;
        if heartbeat {
            leader_state.heartbeat_now = false;
            leader_state.heartbeat_at = now + self.heartbeat_interval;
        }
        let members: Vec<Member> = leader_state.peers.keys().copied().collect();
        members.into_iter().for_each(|member| self.replicate_to(now, member, heartbeat));
    }

    fn replicate_to(&mut self, now: Time, to: Member, heartbeat: bool) {
        let (base, last) = (self.log.base().index, self.log.last().index);
        let Some((progress, mark)) = self.progress_of(now, to) else { return };
        if progress.next.before() < base && !matches!(progress.mode, ReplicationMode::Snapshot { .. }) {
            progress.mode = ReplicationMode::Snapshot { stamp: LogId::default(), offset: 0, sent: None };
        }
        if matches!(progress.mode, ReplicationMode::Snapshot { .. }) {
            return self.send_snapshot(now, to, heartbeat);
        }
        let mut silent = true;
        while let Some((progress, _)) = self.progress_of(now, to) {
            let next = progress.next;
            if next > last || !self.may_send(to) {
                break;
            }
            let entries = self.log.slice(next, last, self.config.append_bytes_max);
            self.send_entries(now, to, entries, mark);
            silent = false;
        }
        let commit = self.commit;
        let untold =
            self.progress_of(now, to).is_some_and(|(peer, _)| peer.is_idle() && peer.commit_sent < commit);
        if silent && (heartbeat || untold) {
            self.send_entries(now, to, Vec::new(), mark);
        }
    }

    fn progress_of(&mut self, now: Time, to: Member) -> Option<(&mut Progress, AckContext)> {
        let RoleState::Leader(leader_state) = &mut self.role else { return None };
        let mark = AckContext { sent: now, round: leader_state.round };
        leader_state.peers.get_mut(&to).map(|progress| (progress, mark))
    }

    fn may_send(&self, to: Member) -> bool {
        let RoleState::Leader(leader_state) = &self.role else { return false };
        leader_state.peers.get(&to).is_some_and(|progress| progress.may_send(&self.config))
    }

    fn send_entries(&mut self, now: Time, to: Member, entries: Vec<Entry>, mark: AckContext) {
        let commit = self.commit;
        let Some((progress, _)) = self.progress_of(now, to) else { return };
        let before = progress.next.before();
        progress.commit_sent = commit;
        if let Some(last) = entries.last() {
            progress.sent(last.stamp.index, entries.iter().map(Entry::weight).sum());
        }
        if let Some(prev) = self.log.stamp(before) {
            self.send(to, Message::Append { prev, entries, commit, mark });
        }
    }

    fn send_snapshot(&mut self, now: Time, to: Member, heartbeat: bool) {
        let (meta, timeout) = (self.snapshot.clone(), self.config.election_min);
        let term = self.hard.term;
        let Some((progress, mark)) = self.progress_of(now, to) else { return };
        let ReplicationMode::Snapshot { stamp, offset, sent } = &mut progress.mode else { return };
        if *stamp != meta.stamp {
            (*stamp, *offset, *sent) = (meta.stamp, 0, None);
        }
        let due = sent.is_none_or(|at| now >= at + timeout);
        let from = *offset;
        if due {
            *sent = Some(now);
            self.out.push(Effect::Disk(DiskOp::SendChunk { to, term, meta, offset: from, mark }));
        }
        // An empty AppendEntries at index 0 serves as the heartbeat, because every log matches there.
        if heartbeat {
            let body =
                Message::Append { prev: LogId::default(), entries: Vec::new(), commit: Index(0), mark };
            self.send(to, body);
        }
    }

    /// Starts replicating to new members, from index `next`.
    pub(super) fn add_peers(&mut self, next: Index) {
        let me = self.config.me;
        let members = self.log.voters().members();
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        for member in members.into_iter().filter(|&member| member != me) {
            leader_state.peers.entry(member).or_insert_with(|| Progress::new(next));
        }
    }

    /// This core's settings.
    pub fn config(&self) -> &Config {
        &self.config
    }
}
