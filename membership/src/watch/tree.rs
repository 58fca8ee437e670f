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
mod reign;

pub use event::{Effect, Event};

use super::lease::Lease;
use super::pace::Pace;
use super::roster::Roster;
use super::wire::{Ack, Beat, Span, TRANSITIONS_MAX, Transition};
use base::{NodeId, Time};
use branch::{Answer, Branch, Care, WHOLE};
use reign::Reign;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// The maximum number of parents that a node acknowledges to in one round.
const PARENTS_MAX: usize = 4;

/// One node's state in the tree.
#[derive(Clone, Debug)]
pub struct Tree {
    me: NodeId,
    pace: Pace,
    roster: Option<Arc<Roster>>,
    lease: Lease,
    /// Rounds of earlier epochs renew no lease: see [`Tree::accept_leases_from`].
    first_epoch: u64,
    /// The epoch of the last round that this node acknowledged.
    answered_epoch: u64,
    term: u64,
    /// The newest view, applied or about to be.
    epoch: u64,
    reign: Option<Reign>,
    /// The last round that this node started, in any term, so that round numbers only increase.
    round: u64,
    branch: Option<Branch>,
    /// A heartbeat that waits for the roster of its transitions.
    awaiting: Option<(NodeId, Beat, Time)>,
    /// The round in which this node noticed that it lacks a view.
    lacking: Option<u64>,
    log: VecDeque<Transition>,
    silent: BTreeSet<NodeId>,
}

impl Tree {
    /// Creates the state of node `me`, with no view yet.
    pub fn new(me: NodeId, pace: Pace) -> Tree {
        Tree {
            me,
            pace,
            roster: None,
            lease: Lease::new(pace),
            first_epoch: 0,
            answered_epoch: 0,
            term: 0,
            epoch: 0,
            reign: None,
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
            Event::Beat { from, beat } => self.beaten(now, from, beat, effects),
            Event::Ack { from, ack } => self.answered(now, from, ack, effects),
            Event::Roster(roster) => self.follow(now, roster, effects),
            Event::Lead(term) => self.lead(now, term, effects),
            Event::Doomed(lives) => self.reign.iter_mut().for_each(|reign| reign.doomed.extend(&lives)),
            Event::Withhold(nodes) => {
                if let Some(reign) = &mut self.reign {
                    reign.withheld = nodes;
                }
            }
            Event::Transition(transition) => {
                self.keep(transition);
                self.push(now, effects);
            }
        }
    }

    /// Accepts leases only for rounds from this epoch on. The previous `ssid` may have acknowledged an older round too. The
    /// master would then count the lease from that acknowledgement, and this `ssid` from its own, later one.
    pub(crate) fn accept_leases_from(&mut self, epoch: u64) {
        self.first_epoch = epoch;
    }

    /// Until when this node may serve.
    pub fn lease_until(&self) -> Time {
        self.lease.until()
    }

    /// On the master: the oldest epoch among the nodes that acknowledged the open round, and whether all have.
    pub fn spread(&self) -> Option<(u64, bool)> {
        let branch = self.branch.as_ref().filter(|_| self.reign.is_some())?;
        Some((branch.oldest(self.epoch), branch.is_complete() && branch.missing().is_empty()))
    }

    /// The nodes that did not reply to this node's last heartbeat to them.
    pub fn silent(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.silent.iter().copied()
    }

    fn lead(&mut self, now: Time, term: Option<u64>, effects: &mut Vec<Effect>) {
        (self.reign, self.branch, self.awaiting) = (None, None, None);
        let Some(term) = term.filter(|term| *term >= self.term) else { return };
        self.term = term;
        self.reign = Some(Reign::new(now, self.epoch));
        self.tick(now, effects);
    }

    fn follow(&mut self, now: Time, roster: Arc<Roster>, effects: &mut Vec<Effect>) {
        self.epoch = self.epoch.max(roster.epoch.0);
        self.silent.retain(|node| roster.life(*node).is_some());
        self.roster = Some(roster);
        if let Some((from, beat, _)) = self.awaiting.take() {
            self.open(now, from, beat, effects);
        }
        self.push(now, effects);
    }

    fn keep(&mut self, transition: Transition) {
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
    fn since(&self, epoch: u64) -> Vec<Transition> {
        let from = self.log.iter().position(|transition| transition.after == epoch);
        from.map(|at| self.log.range(at..).cloned().collect()).unwrap_or_default()
    }

    fn tick(&mut self, now: Time, effects: &mut Vec<Effect>) {
        if self.awaiting.as_ref().is_some_and(|(_, _, since)| now.since(*since) >= self.pace.hop) {
            let (from, beat, _) = self.awaiting.take().expect("just seen");
            self.open(now, from, beat, effects);
        }
        self.chase(now, effects);
        if self.reign.as_ref().is_some_and(|reign| now >= reign.due) {
            self.begin(now, effects);
        } else {
            self.push(now, effects);
            self.report_news(now, effects);
        }
    }

    /// Starts a round early for a new view, once the open round is complete or has had half its time. A term's first
    /// acknowledgements are confirmed at once, because the previous term's leases are running out.
    fn push(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let (Some(reign), Some(roster)) = (&self.reign, &self.roster) else { return };
        let complete = self.branch.as_ref().is_some_and(Branch::is_complete);
        let young = self.branch.as_ref().is_some_and(|branch| now.since(branch.opened) < self.pace.round / 2);
        let news = self.epoch > reign.told && roster.epoch.0 == self.epoch;
        if (news && (complete || !young)) || (complete && reign.heard == 0) {
            self.begin(now, effects);
        }
    }

    /// On the master: closes the open round and starts the next.
    fn begin(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let (Some(reign), Some(roster)) = (&mut self.reign, &self.roster) else { return };
        if let Some(branch) = self.branch.take() {
            let unheard = reign.close(self.round, branch::members(roster, &branch.missing()), roster);
            effects.push(Effect::Round { at: reign.collected, unheard });
        }
        self.round += 1;
        (reign.due, reign.collected) = (now + self.pace.round, now);
        let told = std::mem::replace(&mut reign.told, self.epoch);
        let beat = Beat {
            term: self.term,
            round: self.round,
            epoch: self.epoch,
            span: Some(WHOLE),
            heard: reign.heard,
            unheard: reign.unheard.clone(),
            transitions: self.since(told),
            master: self.me.0,
        };
        self.share(now, beat, Vec::new(), effects);
    }

    fn beaten(&mut self, now: Time, from: NodeId, beat: Beat, effects: &mut Vec<Effect>) {
        let newest = self.branch.as_ref().map_or(0, |branch| branch.beat.round);
        let newest = self.awaiting.as_ref().map_or(newest, |(_, waiting, _)| waiting.round.max(newest));
        if beat.term < self.term || self.reign.is_some() || (beat.term == self.term && beat.round < newest) {
            return;
        }
        self.apply(&beat, effects);
        if beat.term == self.term && beat.round == newest {
            return self.asked_again(now, from, &beat, effects);
        }
        if beat.term > self.term {
            (self.term, self.branch) = (beat.term, None);
        }
        // Renew the lease first, since a heartbeat cannot confirm its own round. A node that lacks the view may be DOWN in it.
        let acknowledged = beat.heard > 0 && !beat.unheard.contains(&self.me.0) && beat.epoch <= self.epoch;
        let is_own_answer = std::mem::replace(&mut self.answered_epoch, beat.epoch) >= self.first_epoch;
        if acknowledged
            && is_own_answer
            && let Some(until) = self.lease.acknowledged(beat.term, beat.heard)
        {
            effects.push(Effect::Lease(until));
        }
        self.lease.answered(beat.term, beat.round, now);
        if self.roster.as_ref().is_some_and(|roster| roster.epoch.0 < self.epoch) {
            self.awaiting = Some((from, beat, now));
        } else {
            self.open(now, from, beat, effects);
        }
    }

    fn apply(&mut self, beat: &Beat, effects: &mut Vec<Effect>) {
        for transition in &beat.transitions {
            if transition.after == self.epoch && transition.epoch > self.epoch {
                self.keep(transition.clone());
                effects.push(Effect::Apply(transition.clone()));
            }
        }
        if beat.epoch <= self.epoch {
            self.lacking = None;
        } else if self.lacking.is_none_or(|round| round == beat.round) {
            self.lacking = Some(beat.round);
        } else {
            // The previous acknowledgement showed the missing view, but the parent did not send it.
            effects.push(Effect::Behind(beat.epoch));
        }
    }

    /// Handles a repeated heartbeat: the acknowledgement was lost, or a second parent wants it.
    fn asked_again(&mut self, now: Time, from: NodeId, beat: &Beat, effects: &mut Vec<Effect>) {
        let (Some(roster), Some(branch)) = (&self.roster, &mut self.branch) else { return };
        if branch.beat.round != beat.round {
            return;
        }
        if !branch.parents.contains(&from) && branch.parents.len() < PARENTS_MAX {
            branch.parents.push(from);
        }
        let span = beat.span.filter(|span| !branch.covers(*span) && branch.spans.len() < PARENTS_MAX);
        if let Some(span) = span {
            branch.spans.push(span);
            let silent = &self.silent;
            let parts = branch::parts(roster, span, Some(self.me), self.pace.fan_out);
            let asked = branch.hand_on(roster, parts, |node| silent.contains(&node), now);
            let ask = |(to, span)| Effect::Beat { to, beat: handed(&branch.beat, span, Vec::new()) };
            effects.extend(asked.into_iter().map(ask));
        }
        self.report(now, effects);
    }

    fn open(&mut self, now: Time, from: NodeId, beat: Beat, effects: &mut Vec<Effect>) {
        self.share(now, beat, vec![from], effects);
        if self.branch.as_ref().is_some_and(Branch::is_complete) {
            self.report(now, effects);
        }
    }

    /// Delegates the parts of the heartbeat's span to children.
    fn share(&mut self, now: Time, mut beat: Beat, parents: Vec<NodeId>, effects: &mut Vec<Effect>) {
        let Some(roster) = self.roster.clone() else { return };
        let transitions = std::mem::take(&mut beat.transitions);
        let span = beat.span.unwrap_or(Span { low: 0, high: Some(0) });
        let leader = (!parents.is_empty()).then_some(self.me);
        let mut branch = Branch::new(beat, parents, now);
        if let Some(leader) = leader.filter(|_| roster.epoch.0 < branch.beat.epoch) {
            branch.cover_only(leader, span);
        }
        let silent = &self.silent;
        let parts = branch::parts(&roster, span, leader, self.pace.fan_out);
        let asked = branch.hand_on(&roster, parts, |node| silent.contains(&node), now);
        let ask = |(to, span)| Effect::Beat { to, beat: handed(&branch.beat, span, transitions.clone()) };
        effects.extend(asked.into_iter().map(ask));
        self.branch = Some(branch);
    }

    /// Retries silent children, and reassigns the spans of those that stay silent.
    fn chase(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let (Some(roster), Some(branch)) = (self.roster.clone(), &mut self.branch) else { return };
        let mut over = Vec::new();
        let mut ask = Vec::new();
        for child in &mut branch.children {
            let care = child.care(now, self.pace.hop);
            if care == Care::Leave {
                continue;
            }
            (child.asked, child.touched) = (child.asked + 1, now);
            ask.push((child.node, child.span));
            if care == Care::TakeOver {
                child.answer = Answer::PassedOver;
                self.silent.insert(child.node);
                over.push((child.node, child.span));
            }
        }
        let silent = &self.silent;
        for (node, span) in over {
            branch.news = true;
            let next = branch::rest(&roster, node, span).into_iter().collect();
            ask.extend(branch.hand_on(&roster, next, |node| silent.contains(&node), now));
        }
        if ask.is_empty() {
            return;
        }
        // Include the newest transition, which a node that was not reached most likely lacks.
        let beat = branch.beat.clone();
        let last =
            self.log.back().filter(|last| last.epoch == beat.epoch).map_or(beat.epoch, |last| last.after);
        let transitions = self.since(last);
        let again = |(to, span)| Effect::Beat { to, beat: handed(&beat, span, transitions.clone()) };
        effects.extend(ask.into_iter().map(again));
    }

    fn answered(&mut self, now: Time, from: NodeId, ack: Ack, effects: &mut Vec<Effect>) {
        self.silent.remove(&from);
        let help = self.since(ack.epoch);
        let Some(branch) = &mut self.branch else { return };
        if (ack.term, ack.round) != (branch.beat.term, branch.beat.round) {
            return;
        }
        let Some(child) = branch.children.iter_mut().find(|child| child.node == from) else { return };
        if ack.epoch < self.epoch && !child.helped && !help.is_empty() {
            child.helped = true;
            let beat = handed(&branch.beat, child.span, help);
            effects.push(Effect::Beat { to: from, beat });
        }
        child.touched = now;
        match child.answer {
            // The child's span was reassigned, so it acknowledges only for itself.
            Answer::PassedOver => child.answer = Answer::Complete(Vec::new(), ack.epoch),
            _ if ack.complete => child.answer = Answer::Complete(ack.missing, ack.oldest),
            _ => child.answer = Answer::Partial(ack.missing, ack.oldest),
        }
        branch.news = true;
        let complete = branch.is_complete();
        if let Some(reign) = &mut self.reign {
            reign.collected = now;
            self.push(now, effects);
        } else if complete {
            self.report(now, effects);
        }
    }

    /// Sends a partial acknowledgement if one is due. The first is sent even without progress, as a sign of life.
    fn report_news(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let Some(branch) = &self.branch else { return };
        let due = match branch.reported {
            Some(at) => branch.news && now.since(at) >= self.pace.report,
            None => now.since(branch.opened) >= self.pace.hop / 2,
        };
        if due {
            self.report(now, effects);
        }
    }

    fn report(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let Some(branch) = &mut self.branch else { return };
        (branch.reported, branch.news) = (Some(now), false);
        let ack = Ack {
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
fn handed(beat: &Beat, span: Span, transitions: Vec<Transition>) -> Beat {
    Beat { span: Some(span), transitions, ..beat.clone() }
}

#[cfg(test)]
#[path = "tree_tests.rs"]
mod tests;
