//! The tree through which one master renews ten thousand leases, distributes new views and collects acknowledgements.
//!
//! ```text
//!   master   every `round`, and at once for a new view: TreeHeartbeat {round, epoch, span, heard, unheard} to `fan_out` children
//!   inner    renews its lease, applies the transitions, and delegates parts of its span
//!   leaf     acknowledges at once; an inner node when all its children have, and until then it lists the missing every `report`
//!   a child that is silent for `hop` is retried; then the next node in its span takes over, in later rounds at once
//! ```
//!
//! A heartbeat confirms the acknowledgements of the last closed round (`heard`, all but `unheard`), which renews those leases
//! (see [`super::lease`]). A node that lacks a view reveals it by the epoch in its acknowledgement, and gets the transitions from
//! its parent. If it lacks more than parents keep, it must request the table ([`Effect::Behind`]).
//!
//! A node acknowledges to every sender, so parents may change, and a node may have two.
//!
//! A node takes no lease from a heartbeat whose view it lacks: it may be DOWN in that view, and no longer tracked by the master.
//!
//! Invariants: at every node, rounds only increase within a term; transitions are applied in order and without gaps; a round is
//! closed once, by the master of its term.

pub mod branch;
mod event;
mod root;

pub use event::{Effect, Event};

use super::lease::NodeLease;
use super::roster::Roster;
use super::timings::ObserverTimings;
use super::wire::{EncodedTransition, HashRange, TRANSITIONS_MAX, TreeAck, TreeHeartbeat};
use base::{NodeId, Time};
use branch::{ChildReply, RetryAction, RoundState, WHOLE};
use root::RootState;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of parents that a node acknowledges to in one round.
const PARENTS_MAX: usize = 4;
/// A node that has just started or returned acknowledges one round, and gets its lease with the next.
const PROMPT_ROUNDS: u32 = 2;

/// One node's state in the tree.
#[derive(Clone, Debug)]
pub struct Tree {
    me: NodeId,
    timings: ObserverTimings,
    roster: Option<Arc<Roster>>,
    lease: NodeLease,
    /// Rounds of earlier epochs renew no lease: see [`Tree::accept_leases_from`].
    first_epoch: u64,
    /// The epoch of the last round that this node acknowledged.
    answered_epoch: u64,
    term: u64,
    /// The newest view, applied or about to be.
    epoch: u64,
    root: Option<RootState>,
    /// The last round that this node started, in any term, so that round numbers only increase.
    round: u64,
    branch: Option<RoundState>,
    /// A heartbeat whose transitions are being applied. It is handled when the roster of the resulting view arrives.
    awaiting: Option<(NodeId, TreeHeartbeat, Time)>,
    /// The round in which this node noticed that it lacks a view.
    lacking: Option<u64>,
    log: VecDeque<EncodedTransition>,
    silent: BTreeSet<NodeId>,
}

impl Tree {
    /// Creates the state of node `me`, with no view yet.
    pub fn new(me: NodeId, timings: ObserverTimings) -> Tree {
        Tree {
            me,
            timings,
            roster: None,
            lease: NodeLease::new(timings),
            first_epoch: 0,
            answered_epoch: 0,
            term: 0,
            epoch: 0,
            root: None,
            round: 0,
            branch: None,
            awaiting: None,
            lacking: None,
            log: VecDeque::new(),
            silent: BTreeSet::new(),
        }
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => self.tick(now, effects),
            Event::Beat { from, beat: heartbeat } => self.on_heartbeat(now, from, heartbeat, effects),
            Event::Ack { from, ack } => self.on_ack(now, from, ack, effects),
            Event::Roster(roster) => self.set_roster(now, roster, effects),
            Event::Lead(term) => self.lead(now, term, effects),
            Event::Doomed(incarnations) => {
                self.root.iter_mut().for_each(|master_state| master_state.proposed_down.extend(&incarnations))
            }
            Event::Withhold(nodes) => {
                if let Some(master_state) = &mut self.root {
                    master_state.withheld = nodes;
                }
            }
            Event::Transition(transition) => {
                self.keep(transition);
                self.maybe_start_round(now, effects);
            }
        }
    }

    /// Accepts leases only for rounds from this epoch on. Before a restart, this node's previous `ssid` may have acknowledged an older
    /// round too. The master would then count the lease from that acknowledgement, and this `ssid` from its own, later one.
    pub(crate) fn accept_leases_from(&mut self, epoch: u64) {
        self.first_epoch = epoch;
    }

    pub(super) fn set_timings(&mut self, timings: ObserverTimings) {
        self.timings = timings;
    }

    /// Until when this node may serve.
    pub fn lease_until(&self) -> Time {
        self.lease.until()
    }

    /// On the master: the oldest epoch among the nodes that acknowledged the open round, and whether all have.
    pub fn spread(&self) -> Option<(u64, bool)> {
        let branch = self.branch.as_ref().filter(|_| self.root.is_some())?;
        Some((branch.oldest(self.epoch), branch.is_complete() && branch.missing().is_empty()))
    }

    /// The nodes that did not reply to this node's last heartbeat to them.
    pub fn silent(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.silent.iter().copied()
    }

    fn lead(&mut self, now: Time, term: Option<u64>, effects: &mut Vec<Effect>) {
        (self.root, self.branch, self.awaiting) = (None, None, None);
        let Some(term) = term.filter(|term| *term >= self.term) else { return };
        self.term = term;
        self.root = Some(RootState::new(now, self.epoch));
        self.tick(now, effects);
    }

    fn set_roster(&mut self, now: Time, roster: Arc<Roster>, effects: &mut Vec<Effect>) {
        self.epoch = self.epoch.max(roster.epoch.0);
        self.silent.retain(|node| roster.life(*node).is_some());
        self.roster = Some(roster);
        if let Some((from, heartbeat, _)) = self.awaiting.take() {
            self.open(now, from, heartbeat, effects);
        }
        self.maybe_start_round(now, effects);
    }

    fn keep(&mut self, transition: EncodedTransition) {
        if transition.epoch <= self.epoch
            && self.log.back().is_some_and(|last| last.epoch >= transition.epoch)
        {
            return;
        }
        self.epoch = self.epoch.max(transition.epoch);
        if self.log.len() == TRANSITIONS_MAX {
            self.log.pop_front();
        }
        self.log.push_back(transition);
    }

    /// The transitions from `epoch` on, if all of them are kept.
    fn since(&self, epoch: u64) -> Vec<EncodedTransition> {
        let from = self.log.iter().position(|transition| transition.after == epoch);
        from.map(|at| self.log.range(at..).cloned().collect()).unwrap_or_default()
    }

    fn tick(&mut self, now: Time, effects: &mut Vec<Effect>) {
        if self.awaiting.as_ref().is_some_and(|(_, _, since)| now.since(*since) >= self.timings.hop) {
            let (from, heartbeat, _) = self.awaiting.take().expect("just seen");
            self.open(now, from, heartbeat, effects);
        }
        self.retry_children(now, effects);
        if self.root.as_ref().is_some_and(|master_state| now >= master_state.due) {
            self.start_round(now, effects);
        } else {
            self.maybe_start_round(now, effects);
            self.report_progress(now, effects);
        }
    }

    /// Starts a round early for a new view, once the open round is complete or half its interval has passed. The second round of a term
    /// starts early too, to renew the leases before those of the previous term expire.
    fn maybe_start_round(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let (Some(master_state), Some(roster)) = (&self.root, &self.roster) else { return };
        let complete = self.branch.as_ref().is_some_and(RoundState::is_complete);
        let age = self.branch.as_ref().map_or(Duration::MAX, |branch| now.since(branch.opened));
        let young = age < self.timings.round / 2;
        let is_prompt = master_state.prompt_rounds > 0 && age >= ObserverTimings::default().round;
        let news = self.epoch > master_state.sent_epoch && roster.epoch.0 == self.epoch;
        if (news && (complete || !young)) || (complete && (master_state.heard == 0 || is_prompt)) {
            self.start_round(now, effects);
        }
    }

    /// On the master: closes the open round and starts the next.
    fn start_round(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let (Some(master_state), Some(roster)) = (&mut self.root, &self.roster) else { return };
        if let Some(branch) = self.branch.take() {
            let unheard = master_state.close(self.round, branch::members(roster, &branch.missing()), roster);
            effects.push(Effect::Round { at: master_state.collected, unheard });
        }
        self.round += 1;
        (master_state.due, master_state.collected) = (now + self.timings.round, now);
        let told = std::mem::replace(&mut master_state.sent_epoch, self.epoch);
        master_state.prompt_rounds = match told < self.epoch || !master_state.unheard.is_empty() {
            true => PROMPT_ROUNDS,
            false => master_state.prompt_rounds.saturating_sub(1),
        };
        let heartbeat = TreeHeartbeat {
            term: self.term,
            round: self.round,
            epoch: self.epoch,
            span: Some(WHOLE),
            heard: master_state.heard,
            unheard: master_state.unheard.clone(),
            transitions: self.since(told),
            master: self.me.0,
        };
        self.delegate(now, heartbeat, Vec::new(), effects);
    }

    fn on_heartbeat(&mut self, now: Time, from: NodeId, heartbeat: TreeHeartbeat, effects: &mut Vec<Effect>) {
        let newest = self.branch.as_ref().map_or(0, |branch| branch.beat.round);
        let newest = self.awaiting.as_ref().map_or(newest, |(_, waiting, _)| waiting.round.max(newest));
        if heartbeat.term < self.term
            || self.root.is_some()
            || (heartbeat.term == self.term && heartbeat.round < newest)
        {
            return;
        }
        self.apply(&heartbeat, effects);
        if heartbeat.term == self.term && heartbeat.round == newest {
            return self.on_repeated_heartbeat(now, from, &heartbeat, effects);
        }
        if heartbeat.term > self.term {
            (self.term, self.branch) = (heartbeat.term, None);
        }
        // Renew the lease before recording this round: a heartbeat confirms only acknowledgements of an earlier one. A node that lacks the
        // heartbeat's view gets no renewal, because it may be DOWN in that view.
        let acknowledged =
            heartbeat.heard > 0 && !heartbeat.unheard.contains(&self.me.0) && heartbeat.epoch <= self.epoch;
        let is_own_answer = std::mem::replace(&mut self.answered_epoch, heartbeat.epoch) >= self.first_epoch;
        if acknowledged
            && is_own_answer
            && let Some(until) = self.lease.acknowledged(heartbeat.term, heartbeat.heard)
        {
            effects.push(Effect::Lease(until));
        }
        self.lease.answered(heartbeat.term, heartbeat.round, now);
        if self.roster.as_ref().is_some_and(|roster| roster.epoch.0 < self.epoch) {
            self.awaiting = Some((from, heartbeat, now));
        } else {
            self.open(now, from, heartbeat, effects);
        }
    }

    fn apply(&mut self, heartbeat: &TreeHeartbeat, effects: &mut Vec<Effect>) {
        for transition in &heartbeat.transitions {
            if transition.after == self.epoch && transition.epoch > self.epoch {
                self.keep(transition.clone());
                effects.push(Effect::Apply(transition.clone()));
            }
        }
        if heartbeat.epoch <= self.epoch {
            self.lacking = None;
        } else if self.lacking.is_none_or(|round| round == heartbeat.round) {
            self.lacking = Some(heartbeat.round);
        } else {
            // This node's previous acknowledgement already showed that it lacks a view, and the parent has not sent the transitions.
            effects.push(Effect::Behind(heartbeat.epoch));
        }
    }

    /// Handles a repeated heartbeat: the acknowledgement was lost, or a second parent wants it.
    fn on_repeated_heartbeat(
        &mut self,
        now: Time,
        from: NodeId,
        heartbeat: &TreeHeartbeat,
        effects: &mut Vec<Effect>,
    ) {
        let (Some(roster), Some(branch)) = (&self.roster, &mut self.branch) else { return };
        if branch.beat.round != heartbeat.round {
            return;
        }
        if !branch.parents.contains(&from) && branch.parents.len() < PARENTS_MAX {
            branch.parents.push(from);
        }
        let span = heartbeat.span.filter(|span| !branch.covers(*span) && branch.spans.len() < PARENTS_MAX);
        if let Some(span) = span {
            branch.spans.push(span);
            let silent = &self.silent;
            let parts = branch::parts(roster, span, Some(self.me), self.timings.fan_out);
            let asked = branch.hand_on(roster, parts, |node| silent.contains(&node), now);
            let body =
                |(to, span)| Effect::Beat { to, beat: heartbeat_for_child(&branch.beat, span, Vec::new()) };
            effects.extend(asked.into_iter().map(body));
        }
        self.report(now, effects);
    }

    fn open(&mut self, now: Time, from: NodeId, heartbeat: TreeHeartbeat, effects: &mut Vec<Effect>) {
        self.delegate(now, heartbeat, vec![from], effects);
        if self.branch.as_ref().is_some_and(RoundState::is_complete) {
            self.report(now, effects);
        }
    }

    /// Delegates the parts of the heartbeat's span to children.
    fn delegate(
        &mut self,
        now: Time,
        mut heartbeat: TreeHeartbeat,
        parents: Vec<NodeId>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(roster) = self.roster.clone() else { return };
        let transitions = std::mem::take(&mut heartbeat.transitions);
        let span = heartbeat.span.unwrap_or(HashRange { low: 0, high: Some(0) });
        let leader = (!parents.is_empty()).then_some(self.me);
        let mut branch = RoundState::new(heartbeat, parents, now);
        if let Some(leader) = leader.filter(|_| roster.epoch.0 < branch.beat.epoch) {
            branch.cover_only(leader, span);
        }
        let silent = &self.silent;
        let parts = branch::parts(&roster, span, leader, self.timings.fan_out);
        let asked = branch.hand_on(&roster, parts, |node| silent.contains(&node), now);
        let body = |(to, span)| Effect::Beat {
            to,
            beat: heartbeat_for_child(&branch.beat, span, transitions.clone()),
        };
        effects.extend(asked.into_iter().map(body));
        self.branch = Some(branch);
    }

    /// Retries silent children, and reassigns the spans of those that stay silent.
    fn retry_children(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let (Some(roster), Some(branch)) = (self.roster.clone(), &mut self.branch) else { return };
        let mut over = Vec::new();
        let mut body = Vec::new();
        for child in &mut branch.children {
            let care = child.care(now, self.timings.hop);
            if care == RetryAction::Leave {
                continue;
            }
            (child.asked, child.touched) = (child.asked + 1, now);
            body.push((child.node, child.span));
            if care == RetryAction::TakeOver {
                child.answer = ChildReply::PassedOver;
                self.silent.insert(child.node);
                over.push((child.node, child.span));
            }
        }
        let silent = &self.silent;
        for (node, span) in over {
            branch.news = true;
            let next = branch::rest(&roster, node, span).into_iter().collect();
            body.extend(branch.hand_on(&roster, next, |node| silent.contains(&node), now));
        }
        if body.is_empty() {
            return;
        }
        // Include the newest transition, which a node that was not reached most likely lacks.
        let heartbeat = branch.beat.clone();
        let last = self
            .log
            .back()
            .filter(|last| last.epoch == heartbeat.epoch)
            .map_or(heartbeat.epoch, |last| last.after);
        let transitions = self.since(last);
        let again = |(to, span)| Effect::Beat {
            to,
            beat: heartbeat_for_child(&heartbeat, span, transitions.clone()),
        };
        effects.extend(body.into_iter().map(again));
    }

    fn on_ack(&mut self, now: Time, from: NodeId, ack: TreeAck, effects: &mut Vec<Effect>) {
        self.silent.remove(&from);
        let help = self.since(ack.epoch);
        let Some(branch) = &mut self.branch else { return };
        if (ack.term, ack.round) != (branch.beat.term, branch.beat.round) {
            return;
        }
        let Some(child) = branch.children.iter_mut().find(|child| child.node == from) else { return };
        if ack.epoch < self.epoch && !child.helped && !help.is_empty() {
            child.helped = true;
            let heartbeat = heartbeat_for_child(&branch.beat, child.span, help);
            effects.push(Effect::Beat { to: from, beat: heartbeat });
        }
        child.touched = now;
        match child.answer {
            // The child's span was reassigned, so it acknowledges only for itself.
            ChildReply::PassedOver => child.answer = ChildReply::Complete(Vec::new(), ack.epoch),
            _ if ack.complete => child.answer = ChildReply::Complete(ack.missing, ack.oldest),
            _ => child.answer = ChildReply::Partial(ack.missing, ack.oldest),
        }
        branch.news = true;
        let complete = branch.is_complete();
        if let Some(master_state) = &mut self.root {
            master_state.collected = now;
            self.maybe_start_round(now, effects);
        } else if complete {
            self.report(now, effects);
        }
    }

    /// Sends a partial acknowledgement if one is due. The first is sent even without progress, as a sign of life.
    fn report_progress(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let Some(branch) = &self.branch else { return };
        let due = match branch.reported {
            Some(at) => branch.news && now.since(at) >= self.timings.report,
            None => now.since(branch.opened) >= self.timings.hop / 2,
        };
        if due {
            self.report(now, effects);
        }
    }

    fn report(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let Some(branch) = &mut self.branch else { return };
        (branch.reported, branch.news) = (Some(now), false);
        let ack = TreeAck {
            term: branch.beat.term,
            round: branch.beat.round,
            epoch: self.epoch,
            oldest: branch.oldest(self.epoch),
            complete: branch.is_complete(),
            missing: branch.missing(),
        };
        effects.extend(branch.parents.iter().map(|to| Effect::Ack { to: *to, ack: ack.clone() }));
    }
}

/// The heartbeat for a child.
fn heartbeat_for_child(
    heartbeat: &TreeHeartbeat,
    span: HashRange,
    transitions: Vec<EncodedTransition>,
) -> TreeHeartbeat {
    TreeHeartbeat { span: Some(span), transitions, ..heartbeat.clone() }
}

#[cfg(test)]
#[path = "tree_tests.rs"]
mod tests;
