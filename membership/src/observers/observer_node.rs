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

use super::cut_detector::{self, CutDetector};
use super::observer::{self, Observer};
use super::relay::Relay;
use super::roster::Roster;
use super::timings::ObserverTimings;
use super::tree::{self, Tree};
use super::wire::{AlertBatch, EncodedTransition, MessageBody};
use crate::heartbeat::Heartbeat;
use base::{Incarnation, NodeId, Time};
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::observers_observer_node::*;

/// A master's term at the root of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MasterTerm {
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
        say: MessageBody,
    },
    /// A new view is committed, or a transition was applied.
    Roster(Arc<Roster>),
    /// This node becomes the tree's root, or stops being it.
    Lead(Option<MasterTerm>),
    /// On the master: these incarnations are proposed DOWN, so their leases are not renewed in this term.
    Doomed(Vec<(NodeId, Incarnation)>),
    /// On the master: this transition is committed. Its roster comes as a separate event.
    Transition(EncodedTransition),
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
        say: MessageBody,
    },
    /// Apply this transition to the table, then pass the resulting roster as [`Event::Roster`].
    Apply(EncodedTransition),
    /// This node's lease is renewed until this time.
    Lease(Time),
    /// On the master: declare these incarnations DOWN in one transition.
    Down(Vec<(NodeId, Incarnation)>),
    /// This node lacks the view of this epoch, and must request it.
    Behind(u64),
}

/// One node's observer, relay, tree position and, on the master, cut detector.
#[derive(Clone, Debug)]
pub struct ObserverNode {
    timings: ObserverTimings,
    roster: Option<Arc<Roster>>,
    watcher: Observer,
    relay: Relay,
    tree: Tree,
    cut: Option<CutDetector>,
}

impl ObserverNode {
    /// Creates the state for this incarnation of node `me`, with no view yet.
    pub fn new(me: NodeId, incarnation: Incarnation, timings: ObserverTimings, now: Time) -> ObserverNode {
        ObserverNode {
            timings,
            roster: None,
            watcher: Observer::new(me, incarnation, timings, now),
            relay: Relay::new(timings),
            tree: Tree::new(me, timings),
            cut: None,
        }
    }

    /// When this node's lease expires. The master's own lease comes from its Raft quorum instead.
    pub fn lease_until(&self) -> Time {
        self.tree.lease_until()
    }

    /// This node's observer.
    pub fn watcher(&self) -> &Observer {
        &self.watcher
    }

    /// This node's position in the tree.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// The cut detector, which exists only on the master.
    pub fn cut(&self) -> Option<&CutDetector> {
        self.cut.as_ref()
    }

    /// Changes the intervals; see `ObserverTimings::for_view`.
    pub(crate) fn set_timings(&mut self, now: Time, timings: ObserverTimings) {
        if std::mem::replace(&mut self.timings, timings) != timings {
            self.watcher.set_timings(timings);
            self.tree.set_timings(timings);
            self.cut.iter_mut().for_each(|cut| cut.set_timings(now, timings));
        }
    }

    pub(crate) fn tree_mut(&mut self) -> &mut Tree {
        &mut self.tree
    }

    pub(crate) fn cut_mut(&mut self) -> Option<&mut CutDetector> {
        self.cut.as_mut()
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event<'_>, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => {
                self.drive_observer(now, observer::Event::Tick, effects);
                let bundle = self.relay.tick(now);
                self.send_batch(bundle, effects);
                self.drive_cut_detector(now, cut_detector::Event::Tick, effects);
                if let Some(cut) = &self.cut {
                    let hung = cut.hung(now);
                    self.drive_tree(now, tree::Event::Withhold(hung), effects);
                }
                self.drive_tree(now, tree::Event::Tick, effects);
            }
            Event::Heard { beats: heartbeats, at } => {
                self.drive_observer(now, observer::Event::Heard { beats: heartbeats, at }, effects)
            }
            Event::Note { from, say: body } => self.on_message(now, from, body, effects),
            Event::Roster(roster) => {
                self.roster = Some(roster.clone());
                self.drive_observer(now, observer::Event::Roster(roster.clone()), effects);
                self.drive_cut_detector(now, cut_detector::Event::Roster(roster.clone()), effects);
                self.drive_tree(now, tree::Event::Roster(roster), effects);
            }
            Event::Lead(master_term) => {
                self.cut =
                    master_term.map(|master_term| CutDetector::new(self.timings, master_term.inherited, now));
                if let Some(roster) = self.roster.clone() {
                    self.drive_cut_detector(now, cut_detector::Event::Roster(roster), effects);
                }
                self.drive_tree(
                    now,
                    tree::Event::Lead(master_term.map(|master_term| master_term.term)),
                    effects,
                );
            }
            Event::Transition(transition) => {
                self.drive_tree(now, tree::Event::Transition(transition), effects)
            }
            Event::Doomed(incarnations) => self.drive_tree(now, tree::Event::Doomed(incarnations), effects),
            Event::Failed => self.drive_cut_detector(now, cut_detector::Event::Failed, effects),
        }
    }

    fn on_message(&mut self, now: Time, from: NodeId, body: MessageBody, effects: &mut Vec<Effect>) {
        match body {
            MessageBody::Alarm(alert) if alert.watcher != from.0 => {}
            MessageBody::Alarm(alert) if self.cut.is_some() => {
                self.drive_cut_detector(
                    now,
                    cut_detector::Event::Alarms(AlertBatch { alarms: vec![alert] }),
                    effects,
                );
            }
            MessageBody::Alarm(alert) => {
                let bundle = self.relay.take(now, alert);
                self.send_batch(bundle, effects);
            }
            MessageBody::Alarms(bundle) => {
                self.drive_cut_detector(now, cut_detector::Event::Alarms(bundle), effects)
            }
            MessageBody::Beat(heartbeat) => {
                self.drive_tree(now, tree::Event::Beat { from, beat: heartbeat }, effects)
            }
            MessageBody::Ack(ack) => self.drive_tree(now, tree::Event::Ack { from, ack }, effects),
        }
    }

    fn send_batch(&self, bundle: Option<AlertBatch>, effects: &mut Vec<Effect>) {
        if let (Some(bundle), Some(roster)) = (bundle, &self.roster) {
            effects.push(Effect::Send { to: roster.master, say: MessageBody::Alarms(bundle) });
        }
    }

    fn drive_observer(&mut self, now: Time, event: observer::Event<'_>, effects: &mut Vec<Effect>) {
        let mut wanted = Vec::new();
        self.watcher.handle(now, event, &mut wanted);
        let send = |observer::Effect::Alarm { to, alarm: alert }| Effect::Send {
            to,
            say: MessageBody::Alarm(alert),
        };
        effects.extend(wanted.into_iter().map(send));
    }

    fn drive_cut_detector(&mut self, now: Time, event: cut_detector::Event, effects: &mut Vec<Effect>) {
        let Some(cut) = &mut self.cut else { return };
        let mut wanted = Vec::new();
        cut.handle(now, event, &mut wanted);
        for cut_detector::Effect::Down(down) in wanted {
            self.drive_tree(now, tree::Event::Doomed(down.clone()), effects);
            effects.push(Effect::Down(down));
        }
    }

    fn drive_tree(&mut self, now: Time, event: tree::Event, effects: &mut Vec<Effect>) {
        let mut wanted = Vec::new();
        self.tree.handle(now, event, &mut wanted);
        for effect in wanted {
            match effect {
                tree::Effect::Beat { to, beat: heartbeat } => {
                    effects.push(Effect::Send { to, say: MessageBody::Beat(heartbeat) })
                }
                tree::Effect::Ack { to, ack } => {
                    effects.push(Effect::Send { to, say: MessageBody::Ack(ack) })
                }
                tree::Effect::Apply(transition) => effects.push(Effect::Apply(transition)),
                tree::Effect::Behind(epoch) => effects.push(Effect::Behind(epoch)),
                tree::Effect::Round { at, unheard } => {
                    self.drive_cut_detector(now, cut_detector::Event::Round { at, unheard }, effects);
                }
                tree::Effect::Lease(until) => {
                    self.drive_observer(now, observer::Event::Lease(until), effects);
                    effects.push(Effect::Lease(until));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observers::wire::{Alert, Suspect};
    use base::Epoch;

    const MASTER: NodeId = NodeId(1);

    fn station(id: u32, size: u32) -> ObserverNode {
        let mut observer_node =
            ObserverNode::new(NodeId(id), Incarnation(5), ObserverTimings::default(), Time(1));
        let alive = (1..=size).map(|id| (NodeId(id), Incarnation(5)));
        let roster = Arc::new(Roster::new(Epoch(1), MASTER, alive, &ObserverTimings::default()));
        observer_node.handle(Time(1), Event::Roster(roster), &mut Vec::new());
        observer_node
    }

    fn alarm(observer: u32) -> Alert {
        let suspects = vec![Suspect { node: 3, incarnation: 5 }];
        Alert { watcher: observer, incarnation: 5, sequence: 1, epoch: 1, suspects }
    }

    #[test]
    fn a_relay_passes_alarms_on_but_none_in_the_name_of_another() {
        let mut relay = station(9, 400);
        let mut effects = Vec::new();
        let note = Event::Note { from: NodeId(8), say: MessageBody::Alarm(alarm(7)) };
        relay.handle(Time(2), note, &mut effects);
        assert_eq!(effects, []);
        let note = Event::Note { from: NodeId(7), say: MessageBody::Alarm(alarm(7)) };
        relay.handle(Time(2), note, &mut effects);
        let bundle = MessageBody::Alarms(AlertBatch { alarms: vec![alarm(7)] });
        assert_eq!(effects, [Effect::Send { to: MASTER, say: bundle }]);
    }

    #[test]
    fn only_a_master_judges_and_it_forgets_when_it_is_master_no_more() {
        let mut observer_node = station(1, 400);
        assert!(observer_node.cut().is_none());
        observer_node.handle(
            Time(2),
            Event::Lead(Some(MasterTerm { term: 4, inherited: Time(2) })),
            &mut Vec::new(),
        );
        let by = observer_node.roster.as_ref().unwrap().watchers(NodeId(3)).take(3).collect::<Vec<_>>();
        for observer in by {
            let note = Event::Note { from: observer, say: MessageBody::Alarm(alarm(observer.0)) };
            observer_node.handle(Time(3), note, &mut Vec::new());
        }
        observer_node.handle(Time(4), Event::Tick, &mut Vec::new());
        assert_eq!(observer_node.cut().unwrap().doubts().len(), 1);
        observer_node.handle(Time(5), Event::Lead(None), &mut Vec::new());
        assert!(observer_node.cut().is_none());
    }
}
