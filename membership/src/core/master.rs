//! The master's side: heartbeats and leases for all nodes, and requests to change the table.
//!
//! Invariants: a granted lease ends before the master's own, and that ends before a successor declares any node DOWN for silence;
//! no lease is granted to an incarnation that is proposed DOWN. A change request gets its reply once it commits, or once its
//! outcome is unknown.

use super::arrivals::ArrivalBatch;
use super::event::{Effect, RequestId};
use super::{Core, is_alive_in};
use crate::candidates;
use crate::command::{CommandOutcome, FenceReport, Operation};
use crate::observers::lease::LeaseTable;
use crate::observers::observer_node;
use crate::rpc::{
    ChangeReply, ChangeRequest, HeartbeatReply, MasterHeartbeat, ReplaceVoter, ReplyBody, RequestBody,
};
use crate::wire::{Node, View};
use base::{Incarnation, NodeId, Time};
use replog::{DiskId, Refusal};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The maximum number of changes in progress at the master.
pub const CHANGES_MAX: usize = 64;

/// Why a command was proposed.
#[derive(Clone, Debug)]
pub(super) enum ProposalPurpose {
    /// The master's own initiative.
    Internal,
    /// To declare these incarnations DOWN.
    Down(Vec<(NodeId, u64)>),
    /// A node requested it.
    Requested(RequestId),
    /// A change of voters, possibly on request.
    Voters(Option<RequestId>),
}

/// A master's volatile state.
#[derive(Clone, Debug)]
pub(super) struct MasterState {
    pub(super) followers: BTreeMap<NodeId, FollowerProgress>,
    pub(super) next_heartbeat: Time,
    sent_epoch: u64,
    /// The latest time at which the previous master may have granted a lease.
    pub(super) inherited: Time,
    /// In direct mode no node is declared DOWN for silence before this time, because the previous master's leases may still run.
    pub(super) down_not_before: Time,
    /// The tree's leases, kept while the tree pauses for this master's disk, so that no failure timeout starts over.
    pub(super) paused_leases: Option<LeaseTable>,
    /// Incarnations that the cut detector found failed, and that are not yet proposed DOWN.
    pub(super) failed: BTreeSet<(NodeId, Incarnation)>,
    /// Incarnations that are proposed DOWN.
    pub(super) proposed_down: BTreeSet<(NodeId, u64)>,
    /// Removals that wait until the node is no longer a voter.
    pub(super) removals: Vec<(RequestId, u64, NodeId)>,
    /// When the first failure of the pending batch was detected.
    pub(super) batch_since: Option<Time>,
    /// Restarted nodes whose previous incarnation is to be declared DOWN.
    pub(super) superseded: ArrivalBatch,
    /// Nodes that are ready to be UP.
    pub(super) rejoined: ArrivalBatch,
    /// Since when each failed voter has been DOWN.
    pub(super) lost: BTreeMap<NodeId, Time>,
    pub(super) reconcile_at: Time,
    /// Incarnations being fenced, and when to repeat each request.
    pub(super) fencing: BTreeMap<(NodeId, u64), Time>,
}

/// The master's record of one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FollowerProgress {
    epoch: u64,
    incarnation: u64,
    reply_sent: Time,
    /// When the node last replied.
    pub(super) reply_received: Time,
    pub(super) disk: DiskId,
    /// The number of live nodes whose UDP heartbeats the node does not receive yet.
    pub(super) awaited_heartbeats: u32,
}

impl MasterState {
    fn new(now: Time, inherited: Time, down_not_before: Time) -> MasterState {
        MasterState {
            followers: BTreeMap::new(),
            next_heartbeat: now,
            sent_epoch: 0,
            inherited,
            down_not_before,
            paused_leases: None,
            failed: BTreeSet::new(),
            proposed_down: BTreeSet::new(),
            removals: Vec::new(),
            batch_since: None,
            superseded: ArrivalBatch::default(),
            rejoined: ArrivalBatch::default(),
            lost: BTreeMap::new(),
            reconcile_at: now,
            fencing: BTreeMap::new(),
        }
    }

    /// Sends the next heartbeats now for a node that has arrived, unless it will have to wait for others anyway.
    pub(super) fn hasten_heartbeat(&mut self, now: Time) {
        if !self.superseded.is_gathering() && !self.rejoined.is_gathering() {
            self.next_heartbeat = now;
        }
    }
}

impl Core {
    /// True if this node is the Raft leader and a quorum follows it.
    pub(super) fn has_leader_lease(&self, now: Time) -> bool {
        self.log.followed_until().is_some_and(|until| now < until)
    }

    /// True if this node has the leader lease and has applied every committed entry.
    pub(super) fn is_ready(&self, now: Time) -> bool {
        self.has_leader_lease(now) && self.restoring.is_none() && self.machine.index >= self.log.commit()
    }

    /// Performs the master's duties, or gives them up after losing leadership.
    pub(super) fn lead(&mut self, now: Time) {
        if !self.log.is_leader() {
            if let Some(master_state) = self.master_state.take() {
                self.redirect_pending(now, &master_state);
            }
            return;
        }
        if self.outdated {
            return self.drive(now, replog::Event::Transfer(None));
        }
        if !self.is_ready(now) {
            return;
        }
        if self.master_state.is_none() {
            // The previous master may be alive despite its closed connections, and may have granted leases until now.
            let early = self.log.reigns_early() && !self.canary.skips_early_election_wait();
            let wait = if early { self.config.timings.election_min } else { Duration::ZERO };
            // Leases that the previous master granted through the tree last longer than an election.
            let judges_from = if now < self.tree_leases { self.tree_leases + wait } else { now + wait };
            self.master_state = Some(MasterState::new(now, now + wait, judges_from));
            self.detector.ask_again(now);
        }
        if self.machine.table.is_empty() {
            if self.proposed.is_empty() {
                self.propose(
                    now,
                    Operation::Found(self.known.view().clone()),
                    None,
                    ProposalPurpose::Internal,
                );
            }
            return;
        }
        self.extend_own_lease(now);
        self.transfer_if_unfit(now);
        self.propose_state_changes(now);
        self.reconcile_voters(now);
        self.fence(now);
        self.send_heartbeats(now);
        self.send_lease_replies(now);
    }

    /// Adds `Timeouts::lease_extension` to the master's own lease, as to every other node's. The added time runs on even if the master
    /// loses its quorum.
    fn extend_own_lease(&mut self, now: Time) {
        let extension = self.timeouts.lease_extension();
        if let Some(until) = self.log.followed_until().filter(|_| !extension.is_zero()) {
            let until = until.min(now + self.config.timings.lease) + extension;
            self.follower.lease = self.follower.lease.max(Some(until));
        }
    }

    /// After losing mastership, redirects all pending requests to the next master.
    fn redirect_pending(&mut self, now: Time, master_state: &MasterState) {
        let master = self.master(now).map_or(0, |id| id.0);
        self.replies.extend(master_state.removals.iter().map(|(id, ..)| (*id, ReplyBody::NotMaster(master))));
        for purpose in std::mem::take(&mut self.proposed).into_values() {
            if let ProposalPurpose::Requested(id) | ProposalPurpose::Voters(Some(id)) = purpose {
                self.replies.push((id, ReplyBody::NotMaster(master)));
            }
        }
    }

    /// The receivers of master heartbeats: live and rejoining nodes. In observer mode, the live ones are limited to the master
    /// candidates.
    fn heartbeat_receivers(&self) -> Vec<Node> {
        let view = self.known.view();
        let candidates = view.is_watched().then(|| candidates::of(view));
        let beside =
            |row: &Node| candidates.as_ref().is_none_or(|candidates| candidates.contains(&row.node_id()));
        let rows = view.nodes.iter().filter(|row| row.node_id() != self.me());
        let rows =
            rows.filter(|row| (row.is_alive() && beside(row)) || self.detector.returning(row).is_some());
        rows.cloned().collect()
    }

    fn send_heartbeats(&mut self, now: Time) {
        let epoch = self.known.view().epoch;
        let Some(master_state) = &mut self.master_state else { return };
        if now < master_state.next_heartbeat && master_state.sent_epoch == epoch {
            return;
        }
        master_state.next_heartbeat = now + self.config.timings.interval;
        master_state.sent_epoch = epoch;
        let missed = self.missed();
        let audience = self.heartbeat_receivers();
        for row in &audience {
            let padding = self.padding_for(now, row.node_id());
            let lead = MasterHeartbeat { missed: missed.clone(), padding, ..self.heartbeat_for(row) };
            let request = self.request(RequestBody::Lead(lead));
            self.out.push(Effect::Ask { to: row.node_id(), request });
        }
        self.probe_others(now, &audience);
    }

    /// The nodes whose UDP heartbeats this master misses, though other nodes may receive them. Empty in observer mode.
    fn missed(&self) -> Vec<u32> {
        let rows = self.known.view().nodes.iter().filter(|row| row.node_id() != self.me());
        let rows = rows.filter(|row| row.is_alive() || self.detector.returning(row).is_some());
        let missed = rows.filter(|row| !self.detector.hears(row.node_id()));
        if self.known.view().is_watched() { Vec::new() } else { missed.map(|row| row.id).collect() }
    }

    fn heartbeat_for(&mut self, row: &Node) -> MasterHeartbeat {
        let id = row.node_id();
        let follower =
            self.master_state.as_ref().and_then(|master_state| master_state.followers.get(&id)).copied();
        // Send no update until the node has reported its epoch: it would get a full view, which replaces its history of transitions.
        let update =
            follower.map(|follower| self.known.feed(follower.epoch)).filter(|update| !update.is_empty());
        let follower =
            follower.filter(|follower| follower.incarnation == row.incarnation).unwrap_or_default();
        let mut lead = MasterHeartbeat {
            term: self.log.term().0,
            life: row.incarnation,
            feed: update,
            ..MasterHeartbeat::default()
        };
        if self.may_be_granted(id, row.incarnation) && follower.reply_sent > Time(0) {
            let own = self.log.followed_until().unwrap_or_default();
            let full = self.config.timings.lease;
            let grant = if self.canary.grants_beyond_own_lease() {
                full
            } else {
                full.min(own.since(follower.reply_received))
            };
            let grant = if grant.is_zero() { grant } else { grant + self.timeouts.lease_extension() };
            lead.echo = follower.reply_sent.0;
            lead.grant_us = u64::try_from(grant.as_micros()).unwrap_or(0);
            self.detector.grant(id, follower.reply_received);
        }
        lead
    }

    /// True if this master may grant that incarnation a lease directly.
    pub(super) fn may_be_granted(&self, node: NodeId, incarnation: u64) -> bool {
        let view = self.known.view();
        let doomed = self
            .master_state
            .as_ref()
            .is_none_or(|master_state| master_state.proposed_down.contains(&(node, incarnation)));
        super::is_alive_in(view, node, incarnation)
            && !doomed
            && !view.is_watched()
            && self.detector.may_be_granted(node)
    }

    /// Handles a node's reply to a master heartbeat.
    pub(super) fn on_heartbeat_reply(&mut self, now: Time, from: NodeId, followed: &HeartbeatReply) {
        let incarnation = self.known.view().node(from).map(|row| row.incarnation);
        if incarnation == Some(followed.incarnation)
            && let Some(condition) = followed.condition
        {
            self.detector.answered(from, condition, now);
        }
        if followed.term > self.log.term().0 {
            return;
        }
        self.detector.told(&followed.heard);
        self.note_probe_reply(now, from, followed);
        let Some(master_state) = &mut self.master_state else { return };
        let first = master_state.followers.entry(from).or_default().incarnation != followed.incarnation;
        if first && followed.epoch < self.known.view().epoch {
            master_state.hasten_heartbeat(now);
        }
        let follower = master_state.followers.entry(from).or_default();
        // Ignore a reply that a later one overtook.
        if first || followed.sent > follower.reply_sent.0 {
            *follower = FollowerProgress {
                epoch: followed.epoch,
                incarnation: followed.incarnation,
                reply_sent: Time(followed.sent),
                reply_received: now,
                disk: DiskId(u128::from(followed.disk_high) << 64 | u128::from(followed.disk_low)),
                awaited_heartbeats: followed.unheard,
            };
        }
    }

    /// Handles a request to change the table.
    pub(super) fn change(
        &mut self,
        now: Time,
        id: RequestId,
        from: NodeId,
        change: ChangeRequest,
    ) -> Option<ReplyBody> {
        let Some(operation) = change.command.and_then(|command| command.act) else {
            return Some(ReplyBody::Refused(
                "the master runs an older version that does not support this change".into(),
            ));
        };
        if !operation.may_be_asked() || (from.0 == 0 && !matches!(operation, Operation::Join(_))) {
            return Some(ReplyBody::Refused("only the master can propose this change".into()));
        }
        if let Some(body) = self.not_master(now) {
            return Some(body);
        }
        let leaves = matches!(&operation, Operation::Leave(incarnation) if incarnation.node == self.me().0);
        if leaves && self.log.voters().voters.len() > 1 {
            // Transfer mastership first, so that the cluster is never without a master. The leaving node retries.
            self.drive(now, replog::Event::Transfer(None));
            return Some(ReplyBody::NotMaster(0));
        }
        match operation {
            Operation::Remove(node) if self.is_raft_member(NodeId(node)) => {
                self.remove_voter(id, change.session, NodeId(node))
            }
            operation => {
                self.propose(now, operation, Some(change.session), ProposalPurpose::Requested(id));
                None
            }
        }
    }

    /// The refusal to send if this node cannot accept a change now.
    fn not_master(&self, now: Time) -> Option<ReplyBody> {
        if self.mastership(now).is_none() || self.machine.table.is_empty() {
            let master = self.master(now).filter(|&id| id != self.me());
            return Some(ReplyBody::NotMaster(master.map_or(0, |id| id.0)));
        }
        let asked = self.proposed.values().filter(|purpose| !matches!(purpose, ProposalPurpose::Internal));
        (asked.count() >= CHANGES_MAX)
            .then(|| ReplyBody::Refused("too many cluster changes are in progress; try again".into()))
    }

    /// Handles a request to replace a voter.
    pub(super) fn replace(&mut self, now: Time, id: RequestId, replace: ReplaceVoter) -> Option<ReplyBody> {
        if let Some(body) = self.not_master(now) {
            return Some(body);
        }
        match self.replacement(NodeId(replace.old), NodeId(replace.new)) {
            Ok(voters) => {
                self.change_voters(now, voters, Some(id));
                None
            }
            Err(why) => Some(ReplyBody::Refused(why)),
        }
    }

    /// Completes a proposal that has committed.
    pub(super) fn on_committed(&mut self, request: u64, outcome: Option<CommandOutcome>) {
        match self.proposed.remove(&request) {
            Some(ProposalPurpose::Down(incarnations)) => {
                if let Some(master_state) = &mut self.master_state {
                    master_state.proposed_down.retain(|incarnation| !incarnations.contains(incarnation));
                }
            }
            Some(ProposalPurpose::Requested(id)) => {
                let body = outcome_reply(outcome.unwrap_or_default(), self.machine.table.view());
                self.replies.push((id, body));
            }
            Some(ProposalPurpose::Voters(Some(id))) => {
                self.replies.push((id, outcome_reply(CommandOutcome::default(), self.machine.table.view())));
            }
            Some(ProposalPurpose::Internal | ProposalPurpose::Voters(None)) | None => {}
        }
    }

    /// Handles a proposal that Raft rejected, or whose outcome is unknown.
    pub(super) fn rejected(&mut self, now: Time, request: u64, refusal: &Refusal) {
        let Some(purpose) = self.proposed.remove(&request) else { return };
        if matches!(purpose, ProposalPurpose::Voters(_))
            && let Some(master_state) = &mut self.master_state
        {
            master_state.reconcile_at = now + self.config.timings.again;
        }
        if matches!(purpose, ProposalPurpose::Down(_)) {
            self.drive_observers(now, observer_node::Event::Failed);
        }
        // An incarnation that was proposed DOWN gets no lease for the rest of this term, because the proposal may still commit.
        let (ProposalPurpose::Requested(id) | ProposalPurpose::Voters(Some(id))) = purpose else { return };
        let master = self.follower.master.filter(|&id| id != self.me()).map_or(0, |id| id.0);
        self.replies.push((
            id,
            match refusal {
                Refusal::Invalid(_)
                | Refusal::NotCaughtUp
                | Refusal::ChangeUnderWay(_)
                | Refusal::Halted(_) => ReplyBody::Refused(refusal.to_string()),
                _ => ReplyBody::NotMaster(master),
            },
        ));
    }

    /// True if none of the master's own proposals is pending.
    pub(super) fn has_no_own_proposals(&self) -> bool {
        !self
            .proposed
            .values()
            .any(|purpose| matches!(purpose, ProposalPurpose::Internal | ProposalPurpose::Down(_)))
    }

    /// Proposes to record a fencing result.
    pub(super) fn fenced(&mut self, now: Time, fenced: FenceReport) {
        if self.mastership(now).is_some() {
            self.propose(now, Operation::Fenced(fenced), None, ProposalPurpose::Internal);
        }
    }

    /// Requests fencing of the DOWN nodes.
    fn fence(&mut self, now: Time) {
        if !self.config.fencing {
            return;
        }
        let again = now + self.config.timings.again * 5;
        let Some(master_state) = &mut self.master_state else { return };
        let rows = self.known.view().nodes.iter();
        let down = rows.filter(|row| row.state() == crate::NodeState::Down && row.incarnation > 1);
        // A node that left needs no fencing, and neither does one that has restarted as a later incarnation.
        let down = down.filter(|row| !row.left && !self.detector.is_outlived(row));
        let starting = now.since(self.started) < self.config.timings.startup;
        let down = down.filter(|row| !starting || self.detector.has_heard(row));
        let down = down.filter(|row| row.id != self.config.row.id);
        let incarnations: BTreeSet<(NodeId, u64)> =
            down.map(|row| (row.node_id(), row.incarnation)).collect();
        master_state.fencing.retain(|incarnation, _| incarnations.contains(incarnation));
        for incarnation in incarnations {
            let due = master_state.fencing.get(&incarnation).is_none_or(|&at| now >= at);
            if due {
                master_state.fencing.insert(incarnation, again);
                self.out.push(Effect::Fence { node: incarnation.0, life: incarnation.1 });
            }
        }
    }

    /// True if `node` is UP or STALLED in the table.
    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        self.known.view().node(node).is_some_and(|row| is_alive_in(self.known.view(), node, row.incarnation))
    }
}

fn outcome_reply(outcome: CommandOutcome, view: &View) -> ReplyBody {
    if !outcome.refused.is_empty() {
        return ReplyBody::Refused(outcome.refused);
    }
    let view = (outcome.node > 0).then(|| view.clone());
    ReplyBody::Decided(ChangeReply { outcome: Some(outcome), view, ..ChangeReply::default() })
}
