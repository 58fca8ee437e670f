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
use crate::court;
use crate::table::Feed;
use crate::talk::{Ask, Newer};
use crate::watch::station::{self, Office};
use crate::watch::wire::{self, Say};
use crate::watch::{Pace, Roster};
use crate::wire::{Node, NodeState};
use base::{Incarnation, NodeId, Time};
use bytes::Bytes;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;

/// The longest that a lease renewed through the tree can last, on any clock.
fn longest(pace: &Pace) -> Duration {
    pace.lease + pace.drift
}

impl Core {
    /// Passes an event to the `ObserverNode` and handles its effects.
    pub(super) fn tell_station(&mut self, now: Time, event: station::Event<'_>) {
        let not_before = self.extended_leases_end();
        let is_masters_tick = matches!(event, station::Event::Tick) && self.station.cut().is_some();
        let unfit = is_masters_tick.then(|| self.unfit_nodes());
        if let Some(cut) = self.station.cut_mut() {
            unfit.into_iter().for_each(|unfit| cut.set_unfit(unfit));
            cut.delay_verdicts(self.timeouts.grace(), not_before);
        }
        self.station.tree_mut().accept_leases_from(self.recorded_in.unwrap_or(u64::MAX));
        let mut wanted = Vec::new();
        self.station.handle(now, event, &mut wanted);
        for effect in wanted {
            match effect {
                station::Effect::Send { to, say } => {
                    let request = self.request(Ask::Note(Bytes::from(say.write())));
                    self.out.push(Effect::Tell { to, request });
                }
                station::Effect::Apply(transition) => {
                    // The transition comes from the master. One that does not decode is treated as lost, and requested later.
                    if let Ok(step) = crate::Transition::decode(transition.body) {
                        self.learn(now, &Feed { steps: vec![step], view: None });
                    }
                }
                station::Effect::Lease(until) => {
                    let until = until + self.timeouts.lease_extension();
                    self.following.lease = self.following.lease.max(Some(until));
                }
                station::Effect::Down(lives) => {
                    if let Some(reign) = &mut self.reign {
                        reign.sentenced.extend(lives);
                    }
                }
                station::Effect::Behind(_) => {
                    let request = self.request(Ask::Newer(Newer { than: self.view().epoch }));
                    // The parent may have rejoined in a view that this node lacks, and so be unreachable from here.
                    let parent = self.following.informant.filter(|parent| !self.downs.contains(parent));
                    let to = parent.or(self.following.master);
                    self.out.extend(to.map(|to| Effect::Ask { to, request }));
                }
            }
        }
    }

    /// When all extended leases have ended of which this master has no record: those granted by an earlier master, under an
    /// earlier setting, or through the tree before the cluster left observer mode.
    pub(super) fn extended_leases_end(&self) -> Time {
        let extension = self.timeouts.longest_extension();
        let Some(reign) = self.reign.as_ref().filter(|_| !extension.is_zero()) else { return Time(0) };
        let by_tree = if self.view().is_watched() { Time(0) } else { self.tree_leases };
        reign.judges_from.max(self.timeouts_since + longest(&self.pace)).max(by_tree) + extension
    }

    /// Handles a message from another `ObserverNode`.
    pub(super) fn noted(&mut self, now: Time, from: NodeId, note: &[u8]) {
        let Ok(say) = Say::read(note) else { return };
        if let Say::Beat(beat) = &say
            && beat.term >= self.following.term
        {
            self.following.term = beat.term;
            self.following.master = Some(NodeId(beat.master));
            self.following.informant = Some(from);
            self.following.heard = now;
            self.following.hellos = 0;
        }
        self.tell_station(now, station::Event::Note { from, say });
    }

    /// Adapts to the new view that `feed` produced. `watched` is true if an earlier view was in observer mode.
    pub(super) fn moved(&mut self, now: Time, feed: &Feed, watched: bool) {
        if self.view().node(self.me()).is_some_and(|row| row.daemon == self.config.daemon) {
            self.recorded_in = self.recorded_in.or(Some(self.view().epoch));
        }
        if self.timeouts != self.view().timeouts() {
            (self.timeouts, self.timeouts_since) = (self.view().timeouts(), now);
            self.detector.set_grace(self.timeouts.grace());
        }
        self.config.timings = self.base_timings.for_view(self.view());
        self.detector.set_timings(self.config.timings);
        self.log.set_heartbeat_interval(self.config.timings.log_interval());
        let is_watched = self.view().is_watched();
        if (is_watched || watched) && !self.canary.goes_over_blindly() {
            self.tree_leases = self.tree_leases.max(now + longest(&self.pace));
        }
        // In observer mode a node receives only its subjects' heartbeats.
        let in_court = !is_watched && court::of(self.view()).contains(&self.me());
        if in_court && !std::mem::replace(&mut self.in_court, in_court) {
            self.detector.attend();
        }
        self.in_court = in_court;
        let steps = if is_watched { feed.steps.as_slice() } else { &[] };
        for step in steps {
            let body = Bytes::from(step.encode_to_vec());
            let step = wire::Transition { after: step.number.saturating_sub(1), epoch: step.number, body };
            self.tell_station(now, station::Event::Transition(step));
        }
        let roster = Roster::of(self.view(), &self.pace);
        self.tell_station(now, station::Event::Roster(Arc::new(roster)));
    }

    /// Takes or gives up the root of the tree.
    pub(super) fn steer(&mut self, now: Time) {
        let view = self.known.view();
        let is_watched = view.is_watched();
        let blindly = self.canary.goes_over_blindly();
        if is_watched && !blindly {
            self.tree_leases = self.tree_leases.max(now + longest(&self.pace));
        }
        let reign = self.reign.as_ref().filter(|_| is_watched && view.master == self.config.row.id);
        let reign = reign.filter(|_| self.is_ready(now));
        let office = reign.map(|reign| Office {
            term: self.log.term().0,
            inherited: if blindly { Time(0) } else { now.max(reign.inherited) },
        });
        let term = office.map(|office| office.term);
        if term == std::mem::replace(&mut self.office, term) {
            return;
        }
        self.tell_station(now, station::Event::Lead(office));
        if let Some(reign) = &mut self.reign {
            // Discard verdicts from an earlier term. Pending proposals may still commit, so those stay.
            reign.sentenced.clear();
            let doomed = reign.doomed.iter().map(|(node, life)| (*node, Incarnation(*life))).collect();
            self.tell_station(now, station::Event::Doomed(doomed));
        }
    }

    /// The state that the master assigns, in observer mode, to the live incarnation in `row`.
    pub(super) fn watched_opinion(&self, row: &Node, now: Time) -> NodeState {
        let life = (row.node_id(), row.incarnation());
        let sentenced = self.reign.as_ref().is_some_and(|reign| reign.sentenced.contains(&life));
        if sentenced || self.detector.is_outlived(row) {
            return NodeState::Down;
        }
        let was_found = row.state() == NodeState::Stalled;
        let hangs = self.station.cut().map_or(was_found, |cut| cut.hangs(row.node_id(), was_found, now));
        self.detector.standing(row, hangs)
    }
}
