//! Observer mode: how the core drives this node's `ObserverNode`, and how the master switches between modes.
//!
//! Every node always runs an `ObserverNode` and obeys its messages, so only the master needs to know the mode. In direct mode the
//! rings are empty and the tree has no root.
//!
//! ```text
//!   direct mode:    MasterHeartbeat with leases to all live nodes                        UDP heartbeats go to the candidates
//!   observer mode:  MasterHeartbeat without leases to the candidates; TreeHeartbeat to all   UDP heartbeats go to the observers
//! ```
//!
//! Invariants: this node is the tree's root only while a quorum follows it and the view names it master; leases granted in one
//! mode expire before a node is declared DOWN in the other (`Core::tree_leases`, `MasterTerm::inherited`).

use super::Core;
use super::event::Effect;
use crate::candidates;
use crate::observers::observer_node::{self, MasterTerm};
use crate::observers::wire::{self, MessageBody};
use crate::observers::{ObserverTimings, Roster};
use crate::rpc::{RequestBody, UpdateRequest};
use crate::table::TableUpdate;
use crate::wire::{Node, NodeState};
use base::{Incarnation, NodeId, Time};
use bytes::Bytes;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;

/// The longest that a lease renewed through the tree can last, on any clock.
fn longest_lease(timings: &ObserverTimings) -> Duration {
    timings.lease + timings.drift
}

impl Core {
    /// Passes an event to the `ObserverNode` and handles its effects.
    pub(super) fn drive_observers(&mut self, now: Time, event: observer_node::Event<'_>) {
        let not_before = self.extended_leases_end();
        let is_masters_tick =
            matches!(event, observer_node::Event::Tick) && self.observer_node.cut().is_some();
        let unfit = is_masters_tick.then(|| self.unfit_nodes());
        if let Some(cut) = self.observer_node.cut_mut() {
            unfit.into_iter().for_each(|unfit| cut.set_unfit(unfit));
            cut.delay_verdicts(self.timeouts.grace(), not_before);
        }
        self.observer_node.tree_mut().accept_leases_from(self.recorded_in.unwrap_or(u64::MAX));
        let mut wanted = Vec::new();
        self.observer_node.handle(now, event, &mut wanted);
        let mut wanted = wanted.into_iter().peekable();
        let mut update = TableUpdate::default();
        while let Some(effect) = wanted.next() {
            match effect {
                observer_node::Effect::Send { to, say: body } => {
                    let request = self.request(RequestBody::Note(Bytes::from(body.write())));
                    self.out.push(Effect::Tell { to, request });
                }
                observer_node::Effect::Apply(transition) => {
                    // The transition comes from the master. One that does not decode is treated as lost, and requested later.
                    update.steps.extend(crate::Transition::decode(transition.body));
                    // Transitions that arrive together make one new view for the rest of the daemon.
                    if !matches!(wanted.peek(), Some(observer_node::Effect::Apply(_))) {
                        self.apply_update(now, &std::mem::take(&mut update));
                    }
                }
                observer_node::Effect::Lease(until) => {
                    let until = until + self.timeouts.lease_extension();
                    self.follower.lease = self.follower.lease.max(Some(until));
                }
                observer_node::Effect::Down(incarnations) => {
                    if let Some(master_state) = &mut self.master_state {
                        master_state.failed.extend(incarnations);
                    }
                }
                observer_node::Effect::Behind(_) => {
                    let request = self.request(RequestBody::Newer(UpdateRequest { than: self.view().epoch }));
                    // The parent may have rejoined in a view that this node lacks, and so be unreachable from here.
                    let parent = self.follower.tree_parent.filter(|parent| !self.downs.contains(parent));
                    let to = parent.or(self.follower.master);
                    self.out.extend(to.map(|to| Effect::Ask { to, request }));
                }
            }
        }
    }

    /// The time by which all leases that this master has no record of have ended, including `Timeouts::lease_extension`: those granted by
    /// an earlier master, under earlier timeouts, or through the tree before the cluster left observer mode.
    pub(super) fn extended_leases_end(&self) -> Time {
        let extension = self.timeouts.longest_extension();
        let Some(master_state) = self.master_state.as_ref().filter(|_| !extension.is_zero()) else {
            return Time(0);
        };
        let by_tree = if self.view().is_watched() { Time(0) } else { self.tree_leases };
        master_state
            .down_not_before
            .max(self.timeouts_since + longest_lease(&self.observer_timings))
            .max(by_tree)
            + extension
    }

    /// Handles a message from another `ObserverNode`.
    pub(super) fn on_observer_message(&mut self, now: Time, from: NodeId, note: &[u8]) {
        let Ok(body) = MessageBody::read(note) else { return };
        if let MessageBody::Beat(heartbeat) = &body
            && heartbeat.term >= self.follower.term
        {
            self.follower.term = heartbeat.term;
            self.follower.master = Some(NodeId(heartbeat.master));
            self.follower.tree_parent = Some(from);
            self.follower.last_heartbeat = now;
            self.follower.hellos = 0;
        }
        self.drive_observers(now, observer_node::Event::Note { from, say: body });
    }

    /// Adapts to the new view that `update` produced. `watched` is true if an earlier view was in observer mode.
    pub(super) fn on_view_change(&mut self, now: Time, update: &TableUpdate, watched: bool) {
        if self.view().node(self.me()).is_some_and(|row| row.daemon == self.config.daemon) {
            self.recorded_in = self.recorded_in.or(Some(self.view().epoch));
        }
        if self.timeouts != self.view().timeouts() {
            (self.timeouts, self.timeouts_since) = (self.view().timeouts(), now);
            self.detector.set_grace(self.timeouts.grace());
        }
        self.config.timings = self.base_timings.for_view(self.view());
        self.detector.set_timings(self.config.timings);
        let is_watched = self.view().is_watched();
        // The voters are a small part of a large cluster, and an election there is dear.
        let longest = if is_watched { self.base_timings.lease / 4 } else { Duration::MAX };
        self.log.set_heartbeat_interval(self.config.timings.log_interval().min(longest));
        self.observer_timings = ObserverTimings::default().for_view(self.view());
        self.observer_node.set_timings(now, self.observer_timings);
        if (is_watched || watched) && !self.canary.ignores_mode_switch() {
            self.tree_leases = self.tree_leases.max(now + longest_lease(&self.observer_timings));
        }
        // In observer mode even a master candidate receives heartbeats only from the nodes that it observes.
        let in_court = !is_watched && candidates::of(self.view()).contains(&self.me());
        if in_court && !std::mem::replace(&mut self.is_candidate, in_court) {
            self.detector.attend();
        }
        self.is_candidate = in_court;
        let steps = if is_watched { update.steps.as_slice() } else { &[] };
        for step in steps {
            let body = Bytes::from(step.encode_to_vec());
            let step =
                wire::EncodedTransition { after: step.number.saturating_sub(1), epoch: step.number, body };
            self.drive_observers(now, observer_node::Event::Transition(step));
        }
        let roster = Roster::of(self.view(), &self.observer_timings);
        self.drive_observers(now, observer_node::Event::Roster(Arc::new(roster)));
    }

    /// Takes or gives up the root of the tree.
    pub(super) fn update_tree_root(&mut self, now: Time) {
        let view = self.known.view();
        let is_watched = view.is_watched();
        let blindly = self.canary.ignores_mode_switch();
        if is_watched && !blindly {
            self.tree_leases = self.tree_leases.max(now + longest_lease(&self.observer_timings));
        }
        let master_state =
            self.master_state.as_ref().filter(|_| is_watched && view.master == self.config.row.id);
        let master_state = master_state.filter(|_| self.is_ready(now));
        let master_term = master_state.map(|master_state| MasterTerm {
            term: self.log.term().0,
            inherited: if blindly { Time(0) } else { now.max(master_state.inherited) },
        });
        let term = master_term.map(|master_term| master_term.term);
        // Otherwise leases may be granted outside this tree.
        let keeps_tree = is_watched && self.has_leader_lease(now);
        if !keeps_tree && let Some(master_state) = &mut self.master_state {
            master_state.paused_leases = None;
        }
        if term == std::mem::replace(&mut self.root_term, term) {
            return;
        }
        let paused = self.observer_node.cut_mut().filter(|_| keeps_tree && term.is_none());
        let paused = paused.map(|cut| cut.leases_mut().clone());
        self.drive_observers(now, observer_node::Event::Lead(master_term));
        if let Some(master_state) = &mut self.master_state {
            if let Some(earlier) = std::mem::replace(&mut master_state.paused_leases, paused)
                && let Some(cut) = self.observer_node.cut_mut()
            {
                cut.leases_mut().resume(earlier);
            }
            // Discard failure verdicts from an earlier term. Pending proposals may still commit, so those stay.
            master_state.failed.clear();
            let doomed = master_state
                .proposed_down
                .iter()
                .map(|(node, incarnation)| (*node, Incarnation(*incarnation)))
                .collect();
            self.drive_observers(now, observer_node::Event::Doomed(doomed));
        }
    }

    /// The state that the master assigns, in observer mode, to the live incarnation in `row`.
    pub(super) fn observer_verdict(&self, row: &Node, now: Time) -> NodeState {
        let incarnation = (row.node_id(), row.incarnation());
        let sentenced =
            self.master_state.as_ref().is_some_and(|master_state| master_state.failed.contains(&incarnation));
        if sentenced || self.detector.is_outlived(row) {
            return NodeState::Down;
        }
        let was_found = row.state() == NodeState::Stalled;
        let hangs =
            self.observer_node.cut().map_or(was_found, |cut| cut.hangs(row.node_id(), was_found, now));
        self.detector.standing(row, hangs)
    }
}
