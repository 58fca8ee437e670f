//! Connects the components of observer mode that run on one node.
//!
//! ```text
//!   heartbeats -> Observer -> alerts to relays         from other nodes: alerts -> Relay -> batches to the master
//!        lease ----^                                                     batches -> CutDetector (on the master) -> Down
//!   Tree -----------+--> lease, transitions                              heartbeats, acks -> Tree -> rounds -> CutDetector
//! ```
//!
//! All messages (`ObserverMessage`) are one-way, and may be lost.
//!
//! Invariant: a node speaks only for itself, so an alert outside a relay's batch must come from its own observer.

use super::cut::{self, Cut};
use super::pace::Pace;
use super::relay::Relay;
use super::roster::Roster;
use super::tree::{self, Tree};
use super::watcher::{self, Watcher};
use super::wire::{Alarms, Say, Transition};
use crate::heartbeat::Heartbeat;
use base::{Incarnation, NodeId, Time};
use std::sync::Arc;

/// A master's term at the root of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Office {
    /// The master's term.
    pub term: u64,
    /// The latest time at which another master, or this one in direct mode, may have renewed a lease.
    pub inherited: Time,
}

/// An input to an `ObserverNode`.
#[derive(Clone, Debug)]
pub enum Event<'a> {
    /// A timer tick, every `ObserverTimings::tick`.
    Tick,
    /// The heartbeat socket was drained of everything that arrived before `at`, even if that was nothing.
    Heard {
        /// Authenticated heartbeats.
        beats: &'a [Heartbeat],
        /// The time just before the socket was read.
        at: Time,
    },
    /// A message from another node.
    Note {
        /// The sender, as authenticated by the fabric.
        from: NodeId,
        /// The message's content.
        say: Say,
    },
    /// A new view is committed, or a transition was applied.
    Roster(Arc<Roster>),
    /// This node becomes the tree's root, or stops being it.
    Lead(Option<Office>),
    /// On the master: these incarnations are proposed DOWN, so their leases are not renewed in this term.
    Doomed(Vec<(NodeId, Incarnation)>),
    /// On the master: this transition is committed. Its roster comes as a separate event.
    Transition(Transition),
    /// On the master: the proposed DOWN cannot be committed now.
    Failed,
}

/// An output of an `ObserverNode`.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a one-way message.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message's content.
        say: Say,
    },
    /// Apply this transition to the table, then pass the resulting roster as [`Event::Roster`].
    Apply(Transition),
    /// This node's lease is renewed until this time.
    Lease(Time),
    /// On the master: declare these incarnations DOWN in one transition.
    Down(Vec<(NodeId, Incarnation)>),
    /// This node lacks the view of this epoch, and must request it.
    Behind(u64),
}

/// One node's observer, relay, tree position and, on the master, cut detector.
#[derive(Clone, Debug)]
pub struct Station {
    pace: Pace,
    roster: Option<Arc<Roster>>,
    watcher: Watcher,
    relay: Relay,
    tree: Tree,
    cut: Option<Cut>,
}

impl Station {
    /// Creates the state for this incarnation of node `me`, with no view yet.
    pub fn new(me: NodeId, life: Incarnation, pace: Pace, now: Time) -> Station {
        Station {
            pace,
            roster: None,
            watcher: Watcher::new(me, life, pace, now),
            relay: Relay::new(pace),
            tree: Tree::new(me, pace),
            cut: None,
        }
    }

    /// When this node's lease expires. The master's own lease comes from its Raft quorum instead.
    pub fn lease_until(&self) -> Time {
        self.tree.lease_until()
    }

    /// This node's observer.
    pub fn watcher(&self) -> &Watcher {
        &self.watcher
    }

    /// This node's position in the tree.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// The cut detector, which exists only on the master.
    pub fn cut(&self) -> Option<&Cut> {
        self.cut.as_ref()
    }

    pub(crate) fn tree_mut(&mut self) -> &mut Tree {
        &mut self.tree
    }

    pub(crate) fn cut_mut(&mut self) -> Option<&mut Cut> {
        self.cut.as_mut()
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event<'_>, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => {
                self.watch(now, watcher::Event::Tick, effects);
                let bundle = self.relay.tick(now);
                self.pass_on(bundle, effects);
                self.judge(now, cut::Event::Tick, effects);
                if let Some(cut) = &self.cut {
                    let hung = cut.hung(now);
                    self.climb(now, tree::Event::Withhold(hung), effects);
                }
                self.climb(now, tree::Event::Tick, effects);
            }
            Event::Heard { beats, at } => self.watch(now, watcher::Event::Heard { beats, at }, effects),
            Event::Note { from, say } => self.take(now, from, say, effects),
            Event::Roster(roster) => {
                self.roster = Some(roster.clone());
                self.watch(now, watcher::Event::Roster(roster.clone()), effects);
                self.judge(now, cut::Event::Roster(roster.clone()), effects);
                self.climb(now, tree::Event::Roster(roster), effects);
            }
            Event::Lead(office) => {
                self.cut = office.map(|office| Cut::new(self.pace, office.inherited, now));
                if let Some(roster) = self.roster.clone() {
                    self.judge(now, cut::Event::Roster(roster), effects);
                }
                self.climb(now, tree::Event::Lead(office.map(|office| office.term)), effects);
            }
            Event::Transition(transition) => self.climb(now, tree::Event::Transition(transition), effects),
            Event::Doomed(lives) => self.climb(now, tree::Event::Doomed(lives), effects),
            Event::Failed => self.judge(now, cut::Event::Failed, effects),
        }
    }

    fn take(&mut self, now: Time, from: NodeId, say: Say, effects: &mut Vec<Effect>) {
        match say {
            Say::Alarm(alarm) if alarm.watcher != from.0 => {}
            Say::Alarm(alarm) if self.cut.is_some() => {
                self.judge(now, cut::Event::Alarms(Alarms { alarms: vec![alarm] }), effects);
            }
            Say::Alarm(alarm) => {
                let bundle = self.relay.take(now, alarm);
                self.pass_on(bundle, effects);
            }
            Say::Alarms(bundle) => self.judge(now, cut::Event::Alarms(bundle), effects),
            Say::Beat(beat) => self.climb(now, tree::Event::Beat { from, beat }, effects),
            Say::Ack(ack) => self.climb(now, tree::Event::Ack { from, ack }, effects),
        }
    }

    fn pass_on(&self, bundle: Option<Alarms>, effects: &mut Vec<Effect>) {
        if let (Some(bundle), Some(roster)) = (bundle, &self.roster) {
            effects.push(Effect::Send { to: roster.master, say: Say::Alarms(bundle) });
        }
    }

    fn watch(&mut self, now: Time, event: watcher::Event<'_>, effects: &mut Vec<Effect>) {
        let mut wanted = Vec::new();
        self.watcher.handle(now, event, &mut wanted);
        let send = |watcher::Effect::Alarm { to, alarm }| Effect::Send { to, say: Say::Alarm(alarm) };
        effects.extend(wanted.into_iter().map(send));
    }

    fn judge(&mut self, now: Time, event: cut::Event, effects: &mut Vec<Effect>) {
        let Some(cut) = &mut self.cut else { return };
        let mut wanted = Vec::new();
        cut.handle(now, event, &mut wanted);
        for cut::Effect::Down(down) in wanted {
            self.climb(now, tree::Event::Doomed(down.clone()), effects);
            effects.push(Effect::Down(down));
        }
    }

    fn climb(&mut self, now: Time, event: tree::Event, effects: &mut Vec<Effect>) {
        let mut wanted = Vec::new();
        self.tree.handle(now, event, &mut wanted);
        for effect in wanted {
            match effect {
                tree::Effect::Beat { to, beat } => effects.push(Effect::Send { to, say: Say::Beat(beat) }),
                tree::Effect::Ack { to, ack } => effects.push(Effect::Send { to, say: Say::Ack(ack) }),
                tree::Effect::Apply(transition) => effects.push(Effect::Apply(transition)),
                tree::Effect::Behind(epoch) => effects.push(Effect::Behind(epoch)),
                tree::Effect::Round { at, unheard } => {
                    self.judge(now, cut::Event::Round { at, unheard }, effects);
                }
                tree::Effect::Lease(until) => {
                    self.watch(now, watcher::Event::Lease(until), effects);
                    effects.push(Effect::Lease(until));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::wire::{Alarm, Suspect};
    use base::Epoch;

    const MASTER: NodeId = NodeId(1);

    fn station(id: u32, size: u32) -> Station {
        let mut station = Station::new(NodeId(id), Incarnation(5), Pace::default(), Time(1));
        let alive = (1..=size).map(|id| (NodeId(id), Incarnation(5)));
        let roster = Arc::new(Roster::new(Epoch(1), MASTER, alive, &Pace::default()));
        station.handle(Time(1), Event::Roster(roster), &mut Vec::new());
        station
    }

    fn alarm(watcher: u32) -> Alarm {
        let suspects = vec![Suspect { node: 3, incarnation: 5 }];
        Alarm { watcher, incarnation: 5, sequence: 1, epoch: 1, suspects }
    }

    #[test]
    fn a_relay_passes_alarms_on_but_none_in_the_name_of_another() {
        let mut relay = station(9, 400);
        let mut effects = Vec::new();
        let note = Event::Note { from: NodeId(8), say: Say::Alarm(alarm(7)) };
        relay.handle(Time(2), note, &mut effects);
        assert_eq!(effects, []);
        let note = Event::Note { from: NodeId(7), say: Say::Alarm(alarm(7)) };
        relay.handle(Time(2), note, &mut effects);
        let bundle = Say::Alarms(Alarms { alarms: vec![alarm(7)] });
        assert_eq!(effects, [Effect::Send { to: MASTER, say: bundle }]);
    }

    #[test]
    fn only_a_master_judges_and_it_forgets_when_it_is_master_no_more() {
        let mut station = station(1, 400);
        assert!(station.cut().is_none());
        station.handle(Time(2), Event::Lead(Some(Office { term: 4, inherited: Time(2) })), &mut Vec::new());
        let by = station.roster.as_ref().unwrap().watchers(NodeId(3)).take(3).collect::<Vec<_>>();
        for watcher in by {
            let note = Event::Note { from: watcher, say: Say::Alarm(alarm(watcher.0)) };
            station.handle(Time(3), note, &mut Vec::new());
        }
        station.handle(Time(4), Event::Tick, &mut Vec::new());
        assert_eq!(station.cut().unwrap().doubts().len(), 1);
        station.handle(Time(5), Event::Lead(None), &mut Vec::new());
        assert!(station.cut().is_none());
    }
}
