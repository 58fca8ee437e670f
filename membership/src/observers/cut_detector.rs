//! The master's cut detector, which combines many observers' alerts into one decision (Rapid's high and low watermarks).
//!
//! ```text
//!   observers that suspect a node:   0 .. L-1 ignored     L .. H-1 unstable     H .. K stable
//! ```
//!
//! - The stable suspects are declared DOWN together, once no unstable one delays the decision, none has been added for `settle`,
//!   and their leases have expired. Each unstable suspect delays it for at most `hold`.
//! - The alerts of an observer that is itself a suspect, or has no lease, are ignored. But if L others suspect one of its
//!   subjects, it counts as one more (an implicit alert). So a part of the cluster that fails together is removed together.
//! - The master judges only other nodes. Its own failure is left to the next master.
//! - A renewed lease is a second sign of life, so its holder is not declared DOWN however many suspect it. If that lasts for
//!   `hung`, its lease is no longer renewed.
//! - A decision is not repeated while it is being committed. If it has no effect, it is repeated after `again`.
//!
//! Invariant: the same alerts in the same order give the same decisions. No node is declared DOWN while it may hold a lease.

use super::lease::LeaseTable;
use super::roster::Roster;
use super::timings::ObserverTimings;
use super::wire::{Alert, AlertBatch, SUSPECTS_MAX};
use base::{Incarnation, NodeId, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::observers_cut_detector::*;

/// An input to the cut detector.
#[derive(Clone, Debug)]
pub enum Event {
    /// A timer tick.
    Tick,
    /// Alerts from a relay or an observer.
    Alarms(AlertBatch),
    /// A new view is committed.
    Roster(Arc<Roster>),
    /// The master has finished a round of heartbeats and acknowledgements through the tree.
    Round {
        /// When the round's last acknowledgement arrived.
        at: Time,
        /// The nodes that did not acknowledge it.
        unheard: Vec<NodeId>,
    },
    /// The last decision cannot be committed now (no quorum), and may be repeated.
    Failed,
}

/// An output of the cut detector.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Declare these incarnations DOWN in one transition. Ascending, never empty.
    Down(Vec<(NodeId, Incarnation)>),
}

/// One observer's latest alert.
#[derive(Clone, Debug)]
struct ObserverReport {
    incarnation: u64,
    sequence: u64,
    at: Time,
    suspects: Vec<NodeId>,
}

/// The state of a node that at least L observers suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Suspicion {
    /// When the node reached the low watermark.
    pub since: Time,
    /// The number of observers that suspect the node, including implicit alerts.
    pub voices: usize,
    /// True if the node has reached the high watermark.
    pub sure: bool,
}

/// The current alerts, and the decisions made from them.
#[derive(Clone, Debug)]
pub struct CutDetector {
    timings: ObserverTimings,
    leases: LeaseTable,
    roster: Option<Arc<Roster>>,
    reports: BTreeMap<NodeId, ObserverReport>,
    doubts: BTreeMap<NodeId, Suspicion>,
    /// When the last node reached the low watermark.
    last_new_suspect: Time,
    /// Since when at least one node has been at the high watermark; `None` if no node is.
    first_stable: Option<Time>,
    declared: BTreeMap<NodeId, Time>,
    /// The delay between a lease's end and declaring its node DOWN.
    grace: Duration,
    /// No node is declared DOWN before this time.
    not_before: Time,
    unfit: BTreeSet<NodeId>,
    /// Before this time a node's last acknowledgement may be from a round of other timings.
    retimed_until: Time,
}

impl CutDetector {
    /// Creates the detector of a new master. Earlier leases were last renewed no later than `inherited`.
    pub fn new(timings: ObserverTimings, inherited: Time, now: Time) -> CutDetector {
        CutDetector {
            timings,
            leases: LeaseTable::new(timings, inherited),
            roster: None,
            reports: BTreeMap::new(),
            doubts: BTreeMap::new(),
            last_new_suspect: now,
            first_stable: None,
            declared: BTreeMap::new(),
            grace: Duration::ZERO,
            not_before: Time(0),
            unfit: BTreeSet::new(),
            retimed_until: Time(0),
        }
    }

    pub(super) fn set_timings(&mut self, now: Time, timings: ObserverTimings) {
        (self.timings, self.retimed_until) = (timings, now + timings.lease);
    }

    /// True if `node` has acknowledged none of the last few rounds.
    fn is_out_of_contact(&self, node: NodeId, now: Time) -> bool {
        now >= (self.leases.end(node) + self.timings.slack()).max(self.retimed_until)
    }

    /// Sets the delay between a lease's end and declaring its node DOWN, and the earliest time of any such declaration.
    pub(crate) fn delay_verdicts(&mut self, grace: Duration, not_before: Time) {
        (self.grace, self.not_before) = (grace, not_before);
    }

    /// Sets the unfit nodes, which [`CutDetector::hung`] includes.
    pub(crate) fn set_unfit(&mut self, unfit: BTreeSet<NodeId>) {
        self.unfit = unfit;
    }

    /// When the lease of `node` ends at the latest, not counting `Timeouts::lease_extension`.
    pub(crate) fn lease_end(&self, node: NodeId) -> Time {
        self.leases.end(node)
    }

    pub(crate) fn leases_mut(&mut self) -> &mut LeaseTable {
        &mut self.leases
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => self.tick(now, effects),
            Event::Alarms(bundle) => bundle.alarms.into_iter().for_each(|alert| self.on_alert(now, alert)),
            Event::Roster(roster) => self.set_roster(roster),
            Event::Round { at, unheard } => self.leases.round(at, &unheard),
            Event::Failed => self.declared.clear(),
        }
    }

    /// The current suspects, for operators.
    pub fn doubts(&self) -> &BTreeMap<NodeId, Suspicion> {
        &self.doubts
    }

    /// True if `node` has reached the high watermark, or its `ssid` has not acknowledged a round for the length of a lease. If it is
    /// already known to hang (`was_found`), the `ssid` counts as hung until it acknowledges the latest round.
    pub fn hangs(&self, node: NodeId, was_found: bool, now: Time) -> bool {
        let silent = if was_found { !self.leases.answers(node) } else { self.is_out_of_contact(node, now) };
        silent || self.doubts.get(&node).is_some_and(|suspicion| suspicion.sure)
    }

    /// The nodes whose `ssi-init` hangs, or that are unfit. Their leases must expire so that they can be declared DOWN.
    pub fn hung(&self, now: Time) -> BTreeSet<NodeId> {
        let long = |suspicion: &Suspicion| suspicion.sure && now.since(suspicion.since) >= self.timings.hung;
        let hung = self.doubts.iter().filter(|(_, suspicion)| long(suspicion)).map(|(node, _)| node);
        hung.chain(&self.unfit).copied().collect()
    }

    fn set_roster(&mut self, roster: Arc<Roster>) {
        self.declared.retain(|node, _| roster.life(*node).is_some());
        self.reports.retain(|node, _| roster.life(*node).is_some());
        self.doubts.retain(|node, _| roster.life(*node).is_some());
        self.roster = Some(roster);
    }

    fn on_alert(&mut self, now: Time, alert: Alert) {
        let Some(roster) = &self.roster else { return };
        let observer = NodeId(alert.watcher);
        if roster.life(observer) != Some(Incarnation(alert.incarnation))
            || alert.suspects.len() > SUSPECTS_MAX
        {
            return;
        }
        let stamp = (alert.incarnation, alert.sequence);
        if self.reports.get(&observer).is_some_and(|voice| (voice.incarnation, voice.sequence) >= stamp) {
            return;
        }
        let suspects: Vec<_> = alert
            .suspects
            .iter()
            .filter(|suspect| roster.life(NodeId(suspect.node)) == Some(Incarnation(suspect.incarnation)))
            .map(|suspect| NodeId(suspect.node))
            .filter(|subject| *subject != roster.master && roster.watches(observer, *subject))
            .collect();
        let (incarnation, sequence) = stamp;
        // Store an alert with no suspects too: its sequence number rejects an older alert that arrives late.
        self.reports.insert(observer, ObserverReport { incarnation, sequence, at: now, suspects });
    }

    fn tick(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let incarnation = self.timings.alarm_life;
        self.reports.retain(|_, voice| now.since(voice.at) < incarnation);
        if self.reports.is_empty() && self.doubts.is_empty() {
            return;
        }
        self.update_suspicions(now);
        if let Some(down) = self.decision(now) {
            self.declared.extend(down.iter().map(|(node, _)| (*node, now)));
            effects.push(Effect::Down(down));
        }
    }

    /// Recomputes the suspects and their watermarks.
    fn update_suspicions(&mut self, now: Time) {
        let mut said: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for (observer, voice) in &self.reports {
            for subject in &voice.suspects {
                said.entry(*subject).or_default().push(*observer);
            }
        }
        let Some(roster) = self.roster.clone() else { return };
        let hushed = |one: &NodeId| self.is_out_of_contact(*one, now);
        let doubtful: BTreeSet<NodeId> = said
            .iter()
            .filter(|(subject, by)| {
                let able = roster.watchers(**subject).filter(|one| !hushed(one)).count();
                by.len() >= self.timings.low.min(able.max(1))
            })
            .map(|(subject, _)| *subject)
            .collect();
        let mut suspicions = BTreeMap::new();
        for subject in &doubtful {
            let voiceless = |one: &NodeId| doubtful.contains(one) || hushed(one);
            let own = said[subject].iter().filter(|observer| !voiceless(observer)).count();
            let implicit = roster.watchers(*subject).filter(voiceless).count();
            let each = observer_count(&roster, *subject);
            // If fewer observers than the low watermark are trusted, all of the trusted ones must suspect the node.
            let needed = self.timings.low.min(each - implicit).max(1);
            let voices = own + implicit;
            let sure = own >= needed && voices >= self.timings.high.min(each);
            let since = self.doubts.get(subject).map_or(now, |known| known.since);
            suspicions.insert(*subject, Suspicion { since, voices, sure });
        }
        if suspicions.keys().any(|subject| !self.doubts.contains_key(subject)) {
            self.last_new_suspect = now;
        }
        self.doubts = suspicions;
        let any = self.doubts.values().any(|suspicion| suspicion.sure);
        self.first_stable = any.then(|| self.first_stable.unwrap_or(now));
    }

    /// The incarnations to declare DOWN now.
    fn decision(&mut self, now: Time) -> Option<Vec<(NodeId, Incarnation)>> {
        let roster = self.roster.as_ref()?;
        let again = self.timings.again;
        self.declared.retain(|_, at| now.since(*at) < again);
        let hold = self.timings.hold;
        let fresh: BTreeMap<_, _> =
            self.doubts.iter().filter(|(node, _)| !self.declared.contains_key(node)).collect();
        let ready =
            |node: NodeId, suspicion: &Suspicion| suspicion.sure && now >= self.leases.end(node) + self.grace;
        let held = fresh
            .iter()
            .any(|(node, suspicion)| !ready(**node, suspicion) && now.since(suspicion.since) < hold);
        let unsettled = now.since(self.last_new_suspect) < self.timings.settle
            && self.first_stable.is_some_and(|since| now.since(since) < hold);
        if held || unsettled || now < self.not_before {
            return None;
        }
        let down: Vec<_> = fresh
            .iter()
            .filter(|(node, suspicion)| ready(***node, suspicion))
            .filter_map(|(node, _)| Some((**node, roster.life(**node)?)))
            .collect();
        (!down.is_empty()).then_some(down)
    }
}

fn observer_count(roster: &Roster, node: NodeId) -> usize {
    roster.watchers(node).count()
}

#[cfg(test)]
#[path = "cut_detector_tests.rs"]
mod tests;
