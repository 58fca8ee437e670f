//! An observer tracks the heartbeats of its subjects, and sends alerts about the silent ones.
//!
//! ```text
//!              no heartbeat for `silence` (longer in bad health), or one from a later incarnation
//!   ALIVE -------------------------------------------------------------------------------------> SUSPECTED
//!         <-------------------------------------- a heartbeat -----------------------------------
//! ```
//!
//! An alert lists all current suspects. It is sent at most once per `alarm`, and resent every `repeat` while there are suspects,
//! each time through other relays. There is no alert
//! - for time in which the observer did not run or did not read its socket;
//! - while the observer has no lease, because it may be the one that is cut off;
//! - about more than half of its subjects, unless they stay silent for twice the time while its lease is still renewed.
//!
//! Invariant: silence counts only up to the time the socket was last drained.

use super::health::LocalHealth;
use super::roster::Roster;
use super::timings::ObserverTimings;
use super::wire::{Alert, SUSPECTS_MAX, Suspect};
use crate::heartbeat::{Heartbeat, ReplayGuard};
use base::{Incarnation, NodeId, Time};
use std::sync::Arc;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::observers_observer::*;

/// An observer that suspects most of its subjects may itself be cut off, and delays its alert. This applies only with at least this many
/// subjects.
const MAJORITY_RULE_SUBJECTS_MIN: usize = 4;

/// An input to an observer.
#[derive(Clone, Debug)]
pub enum Event<'a> {
    /// A timer tick.
    Tick,
    /// The heartbeat socket was drained of everything that arrived before `at`.
    Heard {
        /// Authenticated heartbeats.
        beats: &'a [Heartbeat],
        /// The time just before the socket was read.
        at: Time,
    },
    /// A new view is committed.
    Roster(Arc<Roster>),
    /// This node's lease was renewed until this time.
    Lease(Time),
}

/// An output of an observer.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a one-way alert to a relay, or to the master.
    Alarm {
        /// The receiver.
        to: NodeId,
        /// The alert to send.
        alarm: Alert,
    },
}

/// The state of a subject: one node that this observer monitors.
#[derive(Clone, Debug)]
struct MonitoredNode {
    node: NodeId,
    incarnation: Incarnation,
    replay: ReplayGuard,
    last_heartbeat: Time,
}

/// This node's observations of its subjects.
#[derive(Clone, Debug)]
pub struct Observer {
    me: NodeId,
    incarnation: Incarnation,
    timings: ObserverTimings,
    health: LocalHealth,
    roster: Option<Arc<Roster>>,
    subjects: Vec<MonitoredNode>,
    /// Every heartbeat that arrived before this time has been read or lost.
    drained_at: Time,
    ticked: Time,
    lease: Time,
    /// The suspects in the last alert.
    told: Vec<Suspect>,
    alerted_at: Option<Time>,
    /// The attempt number of the current alert, which selects its relays.
    attempt: u32,
    sequence: u64,
}

impl Observer {
    /// Creates the observer of this incarnation of node `me`, with no view yet.
    pub fn new(me: NodeId, incarnation: Incarnation, timings: ObserverTimings, now: Time) -> Observer {
        Observer {
            me,
            incarnation,
            timings,
            health: LocalHealth::new(now),
            roster: None,
            subjects: Vec::new(),
            drained_at: now,
            ticked: now,
            lease: Time(0),
            told: Vec::new(),
            alerted_at: None,
            attempt: 0,
            sequence: 0,
        }
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event<'_>, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => self.tick(now, effects),
            Event::Heard { beats: heartbeats, at } => self.on_heartbeats(heartbeats, at),
            Event::Roster(roster) => self.set_roster(roster),
            Event::Lease(until) => self.lease = self.lease.max(until),
        }
    }

    /// Changes the timings. Silence counts anew, because the subjects have been sending at the old interval.
    pub(super) fn set_timings(&mut self, timings: ObserverTimings) {
        self.timings = timings;
        for subject in &mut self.subjects {
            subject.last_heartbeat = subject.last_heartbeat.max(self.drained_at);
        }
    }

    /// The local health score; 0 is healthy.
    pub fn score(&self) -> u32 {
        self.health.score()
    }

    /// The suspects in the last alert.
    pub fn told(&self) -> &[Suspect] {
        &self.told
    }

    fn set_roster(&mut self, roster: Arc<Roster>) {
        let mut old = std::mem::take(&mut self.subjects);
        for node in roster.subjects(self.me) {
            let incarnation = roster.life(node).expect("a subject is a member");
            let known =
                old.iter().position(|subject| subject.node == node && subject.incarnation == incarnation);
            self.subjects.push(match known {
                Some(at) => old.swap_remove(at),
                None => MonitoredNode {
                    node,
                    incarnation,
                    replay: ReplayGuard::default(),
                    last_heartbeat: self.drained_at,
                },
            });
        }
        // A suspect that has left the view needs no retraction.
        self.told.retain(|told| roster.life(NodeId(told.node)) == Some(Incarnation(told.incarnation)));
        self.roster = Some(roster);
    }

    fn on_heartbeats(&mut self, heartbeats: &[Heartbeat], at: Time) {
        self.credit_pause(at.since(self.drained_at), at);
        self.drained_at = self.drained_at.max(at);
        for heartbeat in heartbeats {
            let subject = self.subjects.iter_mut().find(|subject| subject.node == heartbeat.node);
            if let Some(subject) = subject.filter(|_| heartbeat.incarnation != Incarnation(0))
                && subject.replay.admit(heartbeat)
            {
                subject.last_heartbeat = subject.last_heartbeat.max(at);
            }
        }
    }

    /// Credits all subjects with a long gap between reads of the socket.
    fn credit_pause(&mut self, away: Duration, now: Time) {
        if away > self.timings.late {
            for subject in &mut self.subjects {
                subject.last_heartbeat = subject.last_heartbeat + away;
            }
            self.health.trouble(now);
        }
    }

    fn tick(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let late = now.since(self.ticked) > self.timings.late;
        self.ticked = now;
        self.health.pass(now);
        if late || now.since(self.drained_at) > self.timings.late {
            // This observer was paused. It suspects no node until the next read of the socket has credited the pause.
            if late {
                self.health.trouble(now);
            }
            return;
        }
        if self.lease == Time(0) || now >= self.lease + self.timings.slack() {
            return;
        }
        let suspects = self.suspects();
        self.send_alert(now, suspects, effects);
    }

    fn suspects(&self) -> Vec<Suspect> {
        let timeout = self.health.stretched(self.timings.silence);
        let silent = |subject: &&MonitoredNode, timeout: Duration| {
            let later = subject.replay.incarnation().is_some_and(|newest| newest > subject.incarnation);
            later || self.drained_at.since(subject.last_heartbeat) >= timeout
        };
        let mut found: Vec<_> = self.subjects.iter().filter(|subject| silent(subject, timeout)).collect();
        if self.subjects.len() >= MAJORITY_RULE_SUBJECTS_MIN && found.len() * 2 > self.subjects.len() {
            found.retain(|subject| silent(subject, timeout.max(self.timings.silence * 2)));
        }
        let suspect =
            |subject: &MonitoredNode| Suspect { node: subject.node.0, incarnation: subject.incarnation.0 };
        found.into_iter().take(SUSPECTS_MAX).map(suspect).collect()
    }

    fn send_alert(&mut self, now: Time, suspects: Vec<Suspect>, effects: &mut Vec<Effect>) {
        let Some(roster) = &self.roster else { return };
        let changed = suspects != self.told;
        let since = self.alerted_at.map_or(Duration::MAX, |at| now.since(at));
        let due = if changed { since >= self.timings.alarm } else { since >= self.timings.repeat };
        if !due || (suspects.is_empty() && self.told.is_empty()) {
            return;
        }
        // A changed alert uses other relays than the last one, in case those have failed.
        self.attempt = match (changed, self.told.is_empty()) {
            (true, true) => 0,
            (true, false) => (self.attempt + 1) % 2,
            (false, _) => self.attempt.saturating_add(1),
        };
        self.sequence += 1;
        self.alerted_at = Some(now);
        self.told.clone_from(&suspects);
        let alert = Alert {
            watcher: self.me.0,
            incarnation: self.incarnation.0,
            sequence: self.sequence,
            epoch: roster.epoch.0,
            suspects,
        };
        let relays = roster.relays(self.me, self.attempt);
        effects.extend(relays.into_iter().map(|to| Effect::Alarm { to, alarm: alert.clone() }));
    }
}

#[cfg(test)]
#[path = "observer_tests.rs"]
mod tests;
