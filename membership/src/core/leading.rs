//! The master's side: heartbeats and leases for all nodes, and requests to change the table.
//!
//! Invariants: a granted lease ends before the master's own, and that ends before a successor declares any node DOWN for silence;
//! no lease is granted to an incarnation that is proposed DOWN. A change request gets its reply once it commits, or once its
//! outcome is unknown.

use super::event::{Effect, RequestId};
use super::{Core, lives_in};
use crate::command::{Act, Fenced, Outcome};
use crate::court;
use crate::talk::{Ask, Change, Decided, Followed, Lead, Replace, Say};
use crate::watch::station;
use crate::wire::{Node, View};
use base::{Incarnation, NodeId, Time};
use replog::{DiskId, Refusal};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The maximum number of changes in progress at the master.
pub const CHANGES_MAX: usize = 64;

/// Why a command was proposed.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    /// The master's own initiative.
    Opinion,
    /// To declare these incarnations DOWN.
    Doom(Vec<(NodeId, u64)>),
    /// A node requested it.
    Asked(RequestId),
    /// A change of voters, possibly on request.
    Voters(Option<RequestId>),
}

/// A master's volatile state.
#[derive(Clone, Debug)]
pub(super) struct Reign {
    pub(super) followers: BTreeMap<NodeId, Follower>,
    pub(super) next_beat: Time,
    told: u64,
    /// The latest time at which the previous master may have granted a lease.
    pub(super) inherited: Time,
    /// In direct mode no node is declared DOWN for silence before this time, because the previous master's leases may still run.
    pub(super) judges_from: Time,
    /// Incarnations that the cut detector found failed, and that are not yet proposed DOWN.
    pub(super) sentenced: BTreeSet<(NodeId, Incarnation)>,
    /// Incarnations that are proposed DOWN.
    pub(super) doomed: BTreeSet<(NodeId, u64)>,
    /// Removals that wait until the node is no longer a voter.
    pub(super) removals: Vec<(RequestId, u64, NodeId)>,
    /// When the first failure of the pending batch was detected.
    pub(super) fading_since: Option<Time>,
    /// Since when each failed voter has been DOWN.
    pub(super) lost: BTreeMap<NodeId, Time>,
    pub(super) heal_at: Time,
    /// Incarnations being fenced, and when to repeat each request.
    pub(super) fencing: BTreeMap<(NodeId, u64), Time>,
}

/// The master's record of one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Follower {
    epoch: u64,
    life: u64,
    said: Time,
    /// When the node last replied.
    pub(super) heard: Time,
    pub(super) disk: DiskId,
    /// The number of live nodes whose UDP heartbeats the node does not receive yet.
    pub(super) unheard: u32,
}

impl Reign {
    fn new(now: Time, inherited: Time, judges_from: Time) -> Reign {
        Reign {
            followers: BTreeMap::new(),
            next_beat: now,
            told: 0,
            inherited,
            judges_from,
            sentenced: BTreeSet::new(),
            doomed: BTreeSet::new(),
            removals: Vec::new(),
            fading_since: None,
            lost: BTreeMap::new(),
            heal_at: now,
            fencing: BTreeMap::new(),
        }
    }
}

impl Core {
    /// True if this node is the Raft leader, a quorum follows it, and it has applied every committed entry.
    pub(super) fn is_ready(&self, now: Time) -> bool {
        self.log.followed_until().is_some_and(|until| now < until)
            && self.restoring.is_none()
            && self.machine.index >= self.log.commit()
    }

    /// Performs the master's duties, or gives them up after losing leadership.
    pub(super) fn lead(&mut self, now: Time) {
        if !self.log.is_leader() {
            if let Some(reign) = self.reign.take() {
                self.give_up(now, &reign);
            }
            return;
        }
        if self.outdated {
            return self.drive(now, replog::Event::Transfer(None));
        }
        if !self.is_ready(now) {
            return;
        }
        if self.reign.is_none() {
            // The previous master may be alive despite its closed connections, and may have granted leases until now.
            let early = self.log.reigns_early() && !self.canary.judges_at_once();
            let wait = if early { self.config.timings.election_min } else { Duration::ZERO };
            // Leases that it granted through the tree last longer than an election.
            let judges_from = if now < self.tree_leases { self.tree_leases + wait } else { now + wait };
            self.reign = Some(Reign::new(now, now + wait, judges_from));
            self.detector.ask_again(now);
        }
        if self.machine.table.is_empty() {
            if self.proposed.is_empty() {
                self.propose(now, Act::Found(self.known.view().clone()), None, Purpose::Opinion);
            }
            return;
        }
        self.extend_own_lease(now);
        self.transfer_if_unfit(now);
        self.form_opinions(now);
        self.heal(now);
        self.fence(now);
        self.beat(now);
        self.echo(now);
    }

    /// The master's node gets the same extension as the others, and keeps it when it loses its quorum.
    fn extend_own_lease(&mut self, now: Time) {
        let extension = self.timeouts.lease_extension();
        if let Some(until) = self.log.followed_until().filter(|_| !extension.is_zero()) {
            let until = until.min(now + self.config.timings.lease) + extension;
            self.following.lease = self.following.lease.max(Some(until));
        }
    }

    /// After losing mastership, redirects all pending requests to the next master.
    fn give_up(&mut self, now: Time, reign: &Reign) {
        let master = self.master(now).map_or(0, |id| id.0);
        self.answers.extend(reign.removals.iter().map(|(id, ..)| (*id, Say::NotMaster(master))));
        for purpose in std::mem::take(&mut self.proposed).into_values() {
            if let Purpose::Asked(id) | Purpose::Voters(Some(id)) = purpose {
                self.answers.push((id, Say::NotMaster(master)));
            }
        }
    }

    /// The receivers of master heartbeats: live and rejoining nodes. In observer mode, the live ones are limited to the master
    /// candidates.
    fn audience(&self) -> Vec<Node> {
        let view = self.known.view();
        let court = view.is_watched().then(|| court::of(view));
        let beside = |row: &Node| court.as_ref().is_none_or(|court| court.contains(&row.node_id()));
        let rows = view.nodes.iter().filter(|row| row.node_id() != self.me());
        let rows =
            rows.filter(|row| (row.is_alive() && beside(row)) || self.detector.returning(row).is_some());
        rows.cloned().collect()
    }

    fn beat(&mut self, now: Time) {
        let epoch = self.known.view().epoch;
        let Some(reign) = &mut self.reign else { return };
        if now < reign.next_beat && reign.told == epoch {
            return;
        }
        reign.next_beat = now + self.config.timings.interval;
        reign.told = epoch;
        let missed = self.missed();
        let audience = self.audience();
        for row in &audience {
            let padding = self.padding_for(now, row.node_id());
            let lead = Lead { missed: missed.clone(), padding, ..self.lead_for(row) };
            let request = self.request(Ask::Lead(lead));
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

    fn lead_for(&mut self, row: &Node) -> Lead {
        let id = row.node_id();
        let follower = self.reign.as_ref().and_then(|reign| reign.followers.get(&id)).copied();
        // Send no update until the node has reported its epoch: a whole view would erase its history.
        let feed = follower.map(|follower| self.known.feed(follower.epoch)).filter(|feed| !feed.is_empty());
        let follower = follower.filter(|follower| follower.life == row.incarnation).unwrap_or_default();
        let mut lead = Lead { term: self.log.term().0, life: row.incarnation, feed, ..Lead::default() };
        if self.may_be_granted(id, row.incarnation) && follower.said > Time(0) {
            let own = self.log.followed_until().unwrap_or_default();
            let full = self.config.timings.lease;
            let grant = if self.canary.grants_blindly() { full } else { full.min(own.since(follower.heard)) };
            let grant = if grant.is_zero() { grant } else { grant + self.timeouts.lease_extension() };
            lead.echo = follower.said.0;
            lead.grant_us = u64::try_from(grant.as_micros()).unwrap_or(0);
            self.detector.grant(id, follower.heard);
        }
        lead
    }

    /// True if this master may grant that incarnation a lease directly.
    pub(super) fn may_be_granted(&self, node: NodeId, life: u64) -> bool {
        let view = self.known.view();
        let doomed = self.reign.as_ref().is_none_or(|reign| reign.doomed.contains(&(node, life)));
        super::lives_in(view, node, life)
            && !doomed
            && !view.is_watched()
            && self.detector.may_be_granted(node)
    }

    /// Handles a node's reply to a master heartbeat.
    pub(super) fn followed(&mut self, now: Time, from: NodeId, followed: &Followed) {
        let life = self.known.view().node(from).map(|row| row.incarnation);
        if life == Some(followed.incarnation)
            && let Some(condition) = followed.condition
        {
            self.detector.answered(from, condition, now);
        }
        if followed.term > self.log.term().0 {
            return;
        }
        self.detector.told(&followed.heard);
        self.note_probe_reply(now, from, followed);
        let Some(reign) = &mut self.reign else { return };
        let follower = reign.followers.entry(from).or_default();
        let first = follower.life != followed.incarnation;
        if first && followed.epoch < self.known.view().epoch {
            reign.next_beat = now;
        }
        // Ignore a reply that a later one overtook.
        if first || followed.sent > follower.said.0 {
            *follower = Follower {
                epoch: followed.epoch,
                life: followed.incarnation,
                said: Time(followed.sent),
                heard: now,
                disk: DiskId(u128::from(followed.disk_high) << 64 | u128::from(followed.disk_low)),
                unheard: followed.unheard,
            };
        }
    }

    /// Handles a request to change the table.
    pub(super) fn change(&mut self, now: Time, id: RequestId, from: NodeId, change: Change) -> Option<Say> {
        let Some(act) = change.command.and_then(|command| command.act) else {
            return Some(Say::Refused(
                "the master runs an older version that does not support this change".into(),
            ));
        };
        if !act.may_be_asked() || (from.0 == 0 && !matches!(act, Act::Join(_))) {
            return Some(Say::Refused("only the master can propose this change".into()));
        }
        if let Some(say) = self.not_master(now) {
            return Some(say);
        }
        let leaves = matches!(&act, Act::Leave(life) if life.node == self.me().0);
        if leaves && self.log.voters().voters.len() > 1 {
            // Transfer mastership first, so that the cluster is never without a master. The leaving node retries.
            self.drive(now, replog::Event::Transfer(None));
            return Some(Say::NotMaster(0));
        }
        match act {
            Act::Remove(node) if self.keeps_log(NodeId(node)) => {
                self.remove_voter(id, change.session, NodeId(node))
            }
            act => {
                self.propose(now, act, Some(change.session), Purpose::Asked(id));
                None
            }
        }
    }

    /// The refusal to send if this node cannot accept a change now.
    fn not_master(&self, now: Time) -> Option<Say> {
        if self.mastership(now).is_none() || self.machine.table.is_empty() {
            let master = self.master(now).filter(|&id| id != self.me());
            return Some(Say::NotMaster(master.map_or(0, |id| id.0)));
        }
        (self.proposed.len() >= CHANGES_MAX)
            .then(|| Say::Refused("too many cluster changes are in progress; try again".into()))
    }

    /// Handles a request to replace a voter.
    pub(super) fn replace(&mut self, now: Time, id: RequestId, replace: Replace) -> Option<Say> {
        if let Some(say) = self.not_master(now) {
            return Some(say);
        }
        match self.replacement(NodeId(replace.old), NodeId(replace.new)) {
            Ok(voters) => {
                self.change_voters(now, voters, Some(id));
                None
            }
            Err(why) => Some(Say::Refused(why)),
        }
    }

    /// Completes a proposal that has committed.
    pub(super) fn decided(&mut self, request: u64, outcome: Option<Outcome>) {
        match self.proposed.remove(&request) {
            Some(Purpose::Doom(lives)) => {
                if let Some(reign) = &mut self.reign {
                    reign.doomed.retain(|life| !lives.contains(life));
                }
            }
            Some(Purpose::Asked(id)) => {
                let say = decision(outcome.unwrap_or_default(), self.machine.table.view());
                self.answers.push((id, say));
            }
            Some(Purpose::Voters(Some(id))) => {
                self.answers.push((id, decision(Outcome::default(), self.machine.table.view())));
            }
            Some(Purpose::Opinion | Purpose::Voters(None)) | None => {}
        }
    }

    /// Handles a proposal that Raft rejected, or whose outcome is unknown.
    pub(super) fn rejected(&mut self, now: Time, request: u64, refusal: &Refusal) {
        let Some(purpose) = self.proposed.remove(&request) else { return };
        if matches!(purpose, Purpose::Voters(_))
            && let Some(reign) = &mut self.reign
        {
            reign.heal_at = now + self.config.timings.again;
        }
        if matches!(purpose, Purpose::Doom(_)) {
            self.tell_station(now, station::Event::Failed);
        }
        // An incarnation that was proposed DOWN gets no lease for the rest of this term, because the proposal may still commit.
        let (Purpose::Asked(id) | Purpose::Voters(Some(id))) = purpose else { return };
        let master = self.following.master.filter(|&id| id != self.me()).map_or(0, |id| id.0);
        self.answers.push((
            id,
            match refusal {
                Refusal::Invalid(_)
                | Refusal::NotCaughtUp
                | Refusal::ChangeUnderWay(_)
                | Refusal::Halted(_) => Say::Refused(refusal.to_string()),
                _ => Say::NotMaster(master),
            },
        ));
    }

    /// True if none of the master's own proposals is pending.
    pub(super) fn is_quiet(&self) -> bool {
        !self.proposed.values().any(|purpose| matches!(purpose, Purpose::Opinion | Purpose::Doom(_)))
    }

    /// Proposes to record a fencing result.
    pub(super) fn fenced(&mut self, now: Time, fenced: Fenced) {
        if self.mastership(now).is_some() {
            self.propose(now, Act::Fenced(fenced), None, Purpose::Opinion);
        }
    }

    /// Requests fencing of the DOWN nodes.
    fn fence(&mut self, now: Time) {
        if !self.config.fencing {
            return;
        }
        let again = now + self.config.timings.again * 5;
        let Some(reign) = &mut self.reign else { return };
        let rows = self.known.view().nodes.iter();
        let down = rows.filter(|row| row.state() == crate::NodeState::Down && row.incarnation > 1);
        // A node that left needs no fencing, and neither does one that has restarted as a later incarnation.
        let down = down.filter(|row| !row.left && !self.detector.is_outlived(row));
        let starting = now.since(self.began) < self.config.timings.startup;
        let down = down.filter(|row| !starting || self.detector.has_heard(row));
        let down = down.filter(|row| row.id != self.config.row.id);
        let lives: BTreeSet<(NodeId, u64)> = down.map(|row| (row.node_id(), row.incarnation)).collect();
        reign.fencing.retain(|life, _| lives.contains(life));
        for life in lives {
            let due = reign.fencing.get(&life).is_none_or(|&at| now >= at);
            if due {
                reign.fencing.insert(life, again);
                self.out.push(Effect::Fence { node: life.0, life: life.1 });
            }
        }
    }

    /// True if `node` is UP or STALLED in the table.
    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        self.known.view().node(node).is_some_and(|row| lives_in(self.known.view(), node, row.incarnation))
    }
}

fn decision(outcome: Outcome, view: &View) -> Say {
    if !outcome.refused.is_empty() {
        return Say::Refused(outcome.refused);
    }
    let view = (outcome.node > 0).then(|| view.clone());
    Say::Decided(Decided { outcome: Some(outcome), view, ..Decided::default() })
}
