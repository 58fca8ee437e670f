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

use super::health::Health;
use super::pace::Pace;
use super::roster::Roster;
use super::wire::{Alarm, SUSPECTS_MAX, Suspect};
use crate::heartbeat::{Heartbeat, Replay};
use base::{Incarnation, NodeId, Time};
use std::sync::Arc;
use std::time::Duration;

/// The rule about more than half of the subjects applies only with at least this many.
const CROWD_MIN: usize = 4;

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
        alarm: Alarm,
    },
}

#[derive(Clone, Debug)]
struct Subject {
    node: NodeId,
    life: Incarnation,
    replay: Replay,
    heard: Time,
}

/// This node's observations of its subjects.
#[derive(Clone, Debug)]
pub struct Watcher {
    me: NodeId,
    life: Incarnation,
    pace: Pace,
    health: Health,
    roster: Option<Arc<Roster>>,
    subjects: Vec<Subject>,
    /// Every heartbeat that arrived before this time has been read or lost.
    listened: Time,
    ticked: Time,
    lease: Time,
    /// The suspects in the last alert.
    told: Vec<Suspect>,
    told_at: Option<Time>,
    /// The attempt number of the current alert, which selects its relays.
    attempt: u32,
    sequence: u64,
}

impl Watcher {
    /// Creates the observer of this incarnation of node `me`, with no view yet.
    pub fn new(me: NodeId, life: Incarnation, pace: Pace, now: Time) -> Watcher {
        Watcher {
            me,
            life,
            pace,
            health: Health::new(now),
            roster: None,
            subjects: Vec::new(),
            listened: now,
            ticked: now,
            lease: Time(0),
            told: Vec::new(),
            told_at: None,
            attempt: 0,
            sequence: 0,
        }
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event<'_>, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => self.tick(now, effects),
            Event::Heard { beats, at } => self.heard(beats, at),
            Event::Roster(roster) => self.follow(roster),
            Event::Lease(until) => self.lease = self.lease.max(until),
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

    fn follow(&mut self, roster: Arc<Roster>) {
        let mut old = std::mem::take(&mut self.subjects);
        for node in roster.subjects(self.me) {
            let life = roster.life(node).expect("a subject is a member");
            let known = old.iter().position(|subject| subject.node == node && subject.life == life);
            self.subjects.push(match known {
                Some(at) => old.swap_remove(at),
                None => Subject { node, life, replay: Replay::default(), heard: self.listened },
            });
        }
        // A suspect that has left the view needs no retraction.
        self.told.retain(|told| roster.life(NodeId(told.node)) == Some(Incarnation(told.incarnation)));
        self.roster = Some(roster);
    }

    fn heard(&mut self, beats: &[Heartbeat], at: Time) {
        self.excuse(at.since(self.listened), at);
        self.listened = self.listened.max(at);
        for beat in beats {
            let subject = self.subjects.iter_mut().find(|subject| subject.node == beat.node);
            if let Some(subject) = subject.filter(|_| beat.incarnation != Incarnation(0))
                && subject.replay.admit(beat)
            {
                subject.heard = subject.heard.max(at);
            }
        }
    }

    /// Credits all subjects with a long gap between reads of the socket.
    fn excuse(&mut self, away: Duration, now: Time) {
        if away > self.pace.late {
            for subject in &mut self.subjects {
                subject.heard = subject.heard + away;
            }
            self.health.trouble(now);
        }
    }

    fn tick(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let late = now.since(self.ticked) > self.pace.late;
        self.ticked = now;
        self.health.pass(now);
        if late || now.since(self.listened) > self.pace.late {
            // The gap is credited at the next read of the socket. Until then nothing is known.
            if late {
                self.health.trouble(now);
            }
            return;
        }
        if now >= self.lease {
            return;
        }
        let suspects = self.suspects();
        self.tell(now, suspects, effects);
    }

    fn suspects(&self) -> Vec<Suspect> {
        let patience = self.health.stretched(self.pace.silence);
        let silent = |subject: &&Subject, patience: Duration| {
            let later = subject.replay.incarnation().is_some_and(|newest| newest > subject.life);
            later || self.listened.since(subject.heard) >= patience
        };
        let mut found: Vec<_> = self.subjects.iter().filter(|subject| silent(subject, patience)).collect();
        if self.subjects.len() >= CROWD_MIN && found.len() * 2 > self.subjects.len() {
            found.retain(|subject| silent(subject, patience.max(self.pace.silence * 2)));
        }
        let suspect = |subject: &Subject| Suspect { node: subject.node.0, incarnation: subject.life.0 };
        found.into_iter().take(SUSPECTS_MAX).map(suspect).collect()
    }

    fn tell(&mut self, now: Time, suspects: Vec<Suspect>, effects: &mut Vec<Effect>) {
        let Some(roster) = &self.roster else { return };
        let changed = suspects != self.told;
        let since = self.told_at.map_or(Duration::MAX, |at| now.since(at));
        let due = if changed { since >= self.pace.alarm } else { since >= self.pace.repeat };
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
        self.told_at = Some(now);
        self.told.clone_from(&suspects);
        let alarm = Alarm {
            watcher: self.me.0,
            incarnation: self.life.0,
            sequence: self.sequence,
            epoch: roster.epoch.0,
            suspects,
        };
        let relays = roster.relays(self.me, self.attempt);
        effects.extend(relays.into_iter().map(|to| Effect::Alarm { to, alarm: alarm.clone() }));
    }
}

#[cfg(test)]
#[path = "watcher_tests.rs"]
mod tests;
