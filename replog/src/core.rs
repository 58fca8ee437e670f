//! Raft (Ongaro 2014) as a pure state machine, with PreVote, leader leases, joint consensus and leadership transfer. See
//! docs/design/raft.md.
//!
//! After each event `Core::finish_event` runs, cheaply and unconditionally: it advances the commit index, delivers committed
//! entries, sends messages and issues disk writes.
//!
//! Invariants, checked in simulation: at most one leader per term; two logs that share a `LogId` are identical up to it; a
//! committed entry is in every later leader's log; votes and acknowledgements are durable before they are sent.

mod canary;
mod election;
mod follower;
mod leader;
mod outgoing;
mod read_index;
mod reconfiguration;
mod status;

pub use canary::CanaryBug;
pub use status::{Role, Status};

use crate::config::Config;
use crate::disk_op::DiskOp;
use crate::entry::{CommittedEntry, Entry, HardState, Payload, RecoveredState, SnapshotMeta};
use crate::event::{Effect, Event, Refusal};
use crate::ids::{Index, LogId, Member, Term, WriteId};
use crate::log::Log;
use crate::message::{AckContext, Envelope, Message};
use crate::voters::Voters;
use crate::write_tracker::WriteTracker;
use base::{Prng, Time};
use election::CandidateState;
use follower::IncomingSnapshot;
use leader::LeaderState;
use outgoing::UnsavedChanges;

#[doc(hidden)]
pub use crate::compat::core::*;

/// The delay before a failed snapshot is retried, in multiples of `election_min`.
const SNAPSHOT_RETRY_FACTOR: u32 = 10;

#[derive(Clone, Debug)]
enum RoleState {
    Follower,
    Candidate(CandidateState),
    Leader(Box<LeaderState>),
}

/// The Raft state machine of one member.
#[derive(Clone, Debug)]
pub struct Core {
    config: Config,
    /// The interval between the leader's heartbeats. Election timing always uses `config.heartbeat`.
    heartbeat_interval: std::time::Duration,
    prng: Prng,
    hard: HardState,
    log: Log,
    snapshot: SnapshotMeta,
    role: RoleState,
    leader: Option<Member>,
    /// The time of the current event.
    now: Time,
    /// The time of the last leader message, or of this core's start. No vote is granted for `election_min` after it.
    last_leader_contact: Time,
    election_at: Time,
    /// When the connection to the leader closed, and that leader's term. Cleared by a later message from a leader.
    leader_disconnected: Option<(Time, Term)>,
    commit: Index,
    /// The last committed index delivered to the state machine.
    delivered: Index,
    /// Follower only: the last index known to match the leader's log. `mark` is from that leader's newest message.
    matched: Index,
    mark: AckContext,
    incoming: Option<IncomingSnapshot>,
    /// The snapshot being installed. No entry is delivered until it is durable.
    restoring: Option<(WriteId, SnapshotMeta)>,
    making_snapshot: bool,
    /// The earliest time to retry a failed snapshot.
    snapshot_retry_at: Time,
    writes: WriteTracker,
    /// Since when the disk has had pending writes without completing any, and the last write that it completed.
    disk_busy: Option<(Time, WriteId)>,
    unsaved: UnsavedChanges,
    holding: Vec<Envelope>,
    held: Vec<(WriteId, Envelope)>,
    reported_leader: (Option<Member>, Term),
    reported_voters: Option<Voters>,
    halted: Option<String>,
    out: Vec<Effect>,
    canary: CanaryBug,
}

impl Core {
    /// Creates the core of `config.me` from the state recovered from its store. Effects come only with an event, so pass
    /// [`Event::Tick`] at once.
    pub fn new(now: Time, config: Config, recovered: RecoveredState) -> Core {
        let log = Log::new(&recovered.snapshot, recovered.entries);
        let (start, last) = (recovered.snapshot.stamp.index, log.last().index);
        let commit = recovered.hard.commit.clamp(start, last);
        let mut core = Core {
            prng: Prng::new(config.seed),
            hard: HardState { commit, ..recovered.hard },
            log,
            role: RoleState::Follower,
            leader: None,
            now,
            last_leader_contact: now,
            election_at: now,
            leader_disconnected: None,
            commit,
            delivered: start,
            matched: commit,
            mark: AckContext::default(),
            incoming: None,
            restoring: None,
            making_snapshot: false,
            snapshot_retry_at: Time(0),
            writes: WriteTracker::new(last),
            disk_busy: None,
            unsaved: UnsavedChanges::default(),
            holding: Vec::new(),
            held: Vec::new(),
            reported_leader: (None, Term(0)),
            reported_voters: None,
            halted: None,
            out: Vec::new(),
            canary: CanaryBug::None,
            snapshot: recovered.snapshot,
            heartbeat_interval: config.heartbeat,
            config,
        };
        if !core.is_sole_voter() {
            core.note_leader_contact(now);
        }
        if start > Index(0) {
            core.out.push(Effect::Restore(core.snapshot.clone()));
        }
        core
    }

    /// Handles one event and appends the resulting effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event, effects: &mut Vec<Effect>) {
        if self.halted.is_some() {
            return self.refuse_halted(event, effects);
        }
        self.now = now;
        match event {
            Event::Tick => self.tick(now),
            Event::Message(envelope) => self.on_message(now, envelope),
            Event::Propose(proposals) => self.propose(proposals),
            Event::Read(request) => self.read(now, request),
            Event::ChangeVoters { request, voters, learners } => {
                self.change_voters(now, request, voters, learners);
            }
            Event::Transfer(to) => self.start_transfer(now, to),
            Event::LeaderUnlinked => self.on_leader_disconnected(now),
            Event::Persisted(ticket) => self.persisted(now, ticket),
            Event::StoreFailed(why) => self.halt(&why),
            Event::SnapshotMade(meta) => self.snapshot_made(meta),
            Event::SnapshotFailed => {
                self.making_snapshot = false;
                self.snapshot_retry_at = now + self.config.election_min * SNAPSHOT_RETRY_FACTOR;
            }
        }
        self.finish_event(now);
        effects.append(&mut self.out);
    }

    /// Changes the time between a leader's heartbeats, from the next one on. Safety does not depend on it, but it should stay
    /// well below [`Config::lease`].
    pub fn set_heartbeat_interval(&mut self, interval: std::time::Duration) {
        self.heartbeat_interval = interval;
    }

    /// The latest time for the next [`Event::Tick`], or `None` if no timer is pending.
    pub fn next_deadline(&self) -> Option<Time> {
        if self.halted.is_some() {
            return None;
        }
        match &self.role {
            RoleState::Leader(leader_state) => Some(self.leader_deadline(leader_state)),
            RoleState::Candidate(_) => Some(self.election_at),
            RoleState::Follower => self.may_campaign().then_some(self.election_at),
        }
    }

    fn on_message(&mut self, now: Time, envelope: Envelope) {
        let Envelope { from, to, term, body } = envelope;
        if to != self.config.me || from == self.config.me {
            return;
        }
        let binding = !matches!(body, Message::Canvass { .. } | Message::Vote { trial: true, granted: true });
        if binding && term > self.hard.term {
            self.become_follower(term);
        }
        match body {
            Message::Canvass { trial: pre_vote, last, handover: transfer, early } => {
                self.on_request_vote(now, from, term, VoteRequest { pre_vote, last, transfer, early });
            }
            Message::Vote { trial: pre_vote, granted } => self.on_vote(now, from, term, pre_vote, granted),
            Message::Append { prev, entries, commit, mark } => {
                if self.follow(now, from, term, mark) {
                    self.on_append_entries(prev, entries, commit, mark);
                }
            }
            Message::Chunk { meta, offset, bytes, size, mark } => {
                if self.follow(now, from, term, mark) {
                    self.on_install_snapshot(meta, offset, bytes, size, mark);
                }
            }
            Message::TakeOver => self.on_timeout_now(now, from, term),
            Message::Appended { matched, mark } => self.on_append_accepted(from, term, matched, mark),
            Message::Mismatch { prev, hint, mark } => self.on_append_rejected(from, term, prev, hint, mark),
            Message::ChunkTaken { stamp, offset, mark } => {
                self.on_chunk_acked(from, term, stamp, offset, mark)
            }
        }
    }

    fn tick(&mut self, now: Time) {
        match &self.role {
            RoleState::Leader(_) => self.tick_leader(now),
            _ if now < self.election_at || !self.may_campaign() => {}
            // Do not campaign while the disk hangs: this member could not store its own vote, and its higher term would depose the next
            // leader.
            _ if self.disk_hangs(now) || self.is_storing_vote() => {
                self.election_at = now + self.config.heartbeat;
            }
            _ => self.campaign(now, true, false),
        }
    }

    fn disk_hangs(&self, now: Time) -> bool {
        let (done, timeout) = (self.writes.done(), self.config.disk_timeout);
        self.disk_busy.is_some_and(|(since, last)| last == done && now.since(since) >= timeout)
    }

    fn note_disk_progress(&mut self, now: Time) {
        let done = self.writes.done();
        let unchanged = self.disk_busy.filter(|(_, last)| *last == done);
        self.disk_busy = (done < self.writes.last()).then(|| unchanged.unwrap_or((now, done)));
    }

    /// Moves to a later term, as a follower with no known leader.
    fn become_follower(&mut self, term: Term) {
        self.resign();
        self.begin_term(term, None);
    }

    /// Starts `term` and resets all per-term state.
    fn begin_term(&mut self, term: Term, vote: Option<Member>) {
        base::dev_assert!(term > self.hard.term);
        self.hard.term = term;
        self.hard.vote = vote;
        self.unsaved.hard = true;
        self.leader = None;
        self.matched = self.commit;
        self.mark = AckContext::default();
        self.incoming = None;
    }

    /// Restores the invariants after an event.
    fn finish_event(&mut self, now: Time) {
        if matches!(self.role, RoleState::Leader(_)) {
            self.advance_commit();
            self.advance_change(now);
            self.advance_transfer();
            if self.disk_hangs(now) && self.commit > self.writes.durable() {
                self.step_down();
            }
        }
        self.deliver();
        if matches!(self.role, RoleState::Leader(_)) {
            self.drop_removed_members(now);
            self.complete_reads(now);
            self.replicate(now);
        }
        self.maybe_snapshot();
        self.issue_write();
        self.note_disk_progress(now);
        self.release(now);
        self.report_changes();
    }

    /// Delivers the entries that are both committed and durable locally.
    fn deliver(&mut self) {
        let upto = self.commit.min(self.writes.durable());
        if self.restoring.is_some() || upto <= self.delivered {
            return;
        }
        let entries = self.log.slice(self.delivered.next(), upto, usize::MAX);
        let committed = entries.into_iter().map(|entry| {
            let request = match &mut self.role {
                RoleState::Leader(leader_state) => leader_state.take_request(&entry),
                _ => None,
            };
            CommittedEntry { entry, request }
        });
        let committed: Vec<CommittedEntry> = committed.collect();
        self.delivered = upto;
        self.out.push(Effect::Commit(committed));
    }

    fn snapshot_made(&mut self, meta: SnapshotMeta) {
        self.making_snapshot = false;
        if meta.stamp.index <= self.snapshot.stamp.index
            || self.log.stamp(meta.stamp.index) != Some(meta.stamp)
        {
            return;
        }
        self.snapshot = meta;
        let to = self.log.compaction_point(self.snapshot.stamp.index, self.config.keep_bytes);
        if to > self.log.base().index {
            self.log.compact(to);
            self.out.push(Effect::Disk(DiskOp::Trim(to)));
        }
        self.restart_snapshot_transfers();
    }

    fn maybe_snapshot(&mut self) {
        const DEFER_FACTOR: usize = 4;
        let due = self.config.snapshot_after_bytes;
        let weight = self.log.weight();
        // A new snapshot would restart the transfer to any follower that is receiving the current one.
        let defer = self.is_sending_snapshot() && weight < due.saturating_mul(DEFER_FACTOR);
        let new = self.delivered > self.snapshot.stamp.index;
        let early = self.now < self.snapshot_retry_at;
        if weight < due || defer || early || !new || self.making_snapshot || self.restoring.is_some() {
            return;
        }
        if let Some(stamp) = self.log.stamp(self.delivered) {
            self.making_snapshot = true;
            let voters = self.log.voters_at(stamp.index).clone();
            self.out.push(Effect::MakeSnapshot(SnapshotMeta { stamp, voters }));
        }
    }

    /// Appends an entry to the leader's log.
    fn push(&mut self, payload: Payload) -> LogId {
        let stamp = LogId { term: self.hard.term, index: self.log.last().index.next() };
        self.log.append(Entry { stamp, payload });
        self.unsaved.from.get_or_insert(stamp.index);
        stamp
    }

    fn is_voter(&self) -> bool {
        self.log.voters().is_voter(self.config.me)
    }

    /// True for a voter, and for a member whose removal is not yet committed: it may hold the only copy of that entry, and then
    /// no other member can be elected.
    fn may_campaign(&self) -> bool {
        let since = self.log.voters_index();
        let before = self.log.voters_at(since.before());
        self.is_voter() || (since > self.commit && before.is_voter(self.config.me))
    }

    /// True if this is the only voter and no other leader's lease depends on it. A former leader that removed itself may still hold a lease
    /// based on this member's acknowledgements, until this member has campaigned in a term after that removal.
    fn is_sole_voter(&self) -> bool {
        let me = self.config.me;
        let changed = self.log.term(self.log.voters_index()).unwrap_or(self.log.base().term);
        let has_stood = self.hard.vote == Some(me) && changed < self.hard.term;
        self.log.voters().is_quorum(|member| member == me) && (has_stood || self.hard.term == Term(0))
    }

    /// Stops permanently, after a disk failure or an unrecoverable protocol violation.
    fn halt(&mut self, why: &str) {
        self.resign();
        self.leader = None;
        self.holding.clear();
        self.held.clear();
        self.halted = Some(why.to_owned());
        self.out.push(Effect::Halted(why.to_owned()));
    }

    fn refuse_halted(&mut self, event: Event, effects: &mut Vec<Effect>) {
        let why = self.halted.clone().unwrap_or_default();
        let requests = match event {
            Event::Propose(proposals) => proposals.into_iter().map(|proposal| proposal.request).collect(),
            Event::Read(request) | Event::ChangeVoters { request, .. } => vec![request],
            _ => Vec::new(),
        };
        let refused = |request| Effect::Rejected { request, refusal: Refusal::Halted(why.clone()) };
        effects.extend(requests.into_iter().map(refused));
    }
}

/// The arguments of a RequestVote.
#[derive(Clone, Copy, Debug)]
struct VoteRequest {
    pre_vote: bool,
    last: LogId,
    transfer: bool,
    early: bool,
}
