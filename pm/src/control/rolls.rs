//! The core's side of the location directory: sends and receives location reports, and admits clients once they are complete.
//!
//! ```text
//!  CLOSED --ssi-init's tasks and all reports are in (or REPORTS_TIMEOUT)--> RESERVING --remote pids are reserved--> OPEN
//! ```
//!
//! Until OPEN, clients wait and nothing starts here, so a returning node reuses no pid that still runs elsewhere.
//!
//! Invariant: a directory's owner receives the full report before any update.

use super::limits::ROLLS_LONGEST;
use super::nodes::Keeper;
use super::{Core, Due, Effect, Event};
use crate::wire::Started;
use crate::wire::origin::{Moved, Roll};
use crate::wire::peer::Body;
use base::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Gate {
    #[default]
    Closed,
    Reserving,
    Open,
}

/// The reports that this node has sent, and the work held until the others' have arrived.
#[derive(Debug, Default)]
pub(super) struct Rolls {
    gate: Gate,
    /// The owner last reported to, by origin.
    told: BTreeMap<NodeId, Keeper>,
    /// The remote ids that local process groups and sessions use.
    groups: BTreeSet<u32>,
    /// This node's ids that remote groups and sessions use, as last passed to `Effect::Keep`.
    kept: Option<BTreeSet<u32>>,
    /// From clients.
    events: VecDeque<Event>,
    /// From other nodes.
    orders: VecDeque<(NodeId, Body)>,
}

impl Rolls {
    /// True once clients are let in and processes are started.
    pub fn is_open(&self) -> bool {
        self.gate == Gate::Open
    }

    /// True once all reports have arrived, or the wait has timed out.
    pub fn knows(&self) -> bool {
        self.gate != Gate::Closed
    }

    /// Holds a client's event until the gate opens.
    pub fn hold_event(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Holds a peer's command until the gate opens.
    pub fn hold_order(&mut self, from: NodeId, order: Body) {
        self.orders.push_back((from, order));
    }

    /// Drops the held commands of a lost node.
    pub fn lose_node(&mut self, node: NodeId) {
        self.orders.retain(|(from, _)| *from != node);
    }
}

impl Core {
    /// Sends a report to every directory owner that is new in the latest membership view.
    pub(super) fn tell_rolls(&mut self) {
        for origin in self.routes.nodes.all().collect::<Vec<_>>() {
            let keeper = self.routes.nodes.keeper(origin);
            if let Some(keeper) = keeper.filter(|keeper| self.rolls.told.get(&origin) != Some(keeper)) {
                self.tell_roll(origin, keeper);
            }
        }
    }

    /// Resends the reports to a node whose daemon has restarted.
    pub(super) fn tell_rolls_again(&mut self, node: NodeId) {
        for origin in self.routes.nodes.all().collect::<Vec<_>>() {
            if let Some(keeper) = self.routes.nodes.keeper(origin).filter(|keeper| keeper.node == node) {
                self.tell_roll(origin, keeper);
            }
        }
    }

    fn tell_roll(&mut self, origin: NodeId, keeper: Keeper) {
        self.rolls.told.insert(origin, keeper);
        if keeper.node == self.config.node {
            return;
        }
        let belongs = |pid| self.routes.hosted.contains(&pid) && self.routes.origin(pid) == Some(origin);
        let processes = match self.routes.hosted.is_empty() {
            true => Vec::new(),
            false => self.processes().filter(|process| belongs(process.pid)).cloned().collect(),
        };
        let epoch = self.routes.nodes.epoch();
        let groups = self.rolls.groups.iter().copied();
        let groups = groups.filter(|number| self.routes.origin(*number) == Some(origin)).collect();
        let roll = Roll { origin: origin.0, term: keeper.term, epoch, processes, groups };
        self.post(keeper.node, Body::Roll(roll));
    }

    /// Updates the remote groups and sessions with local members, and reports the changes.
    pub(super) fn take_groups(&mut self, groups: BTreeSet<u32>) {
        let before = std::mem::replace(&mut self.rolls.groups, groups);
        let changed = before.symmetric_difference(&self.rolls.groups);
        let origins: BTreeSet<NodeId> = changed.filter_map(|number| self.routes.origin(*number)).collect();
        for origin in origins {
            if let Some(keeper) = self.routes.nodes.keeper(origin).filter(|_| self.settled) {
                self.tell_roll(origin, keeper);
            }
        }
    }

    /// Reserves the ids of remote groups and sessions. None is released until all nodes have reported. Process pids are reserved
    /// first, because a group's idle member takes the next free pid.
    fn keep_groups(&mut self) {
        if !self.rolls.is_open() || !self.routes.is_complete() {
            return;
        }
        let groups = self.routes.books.groups().filter(|number| self.routes.is_home(*number as i32));
        let groups = Some(groups.collect());
        if self.rolls.kept != groups {
            self.effects.push(Effect::Keep(groups.iter().flatten().copied().collect()));
            self.rolls.kept = groups;
        }
    }

    /// Reports the arrival or exit of a process with a remote pid.
    pub(super) fn tell_moved(&mut self, process: &Started, ended: bool) {
        let keeper = self.routes.origin(process.pid).and_then(|origin| self.routes.nodes.keeper(origin));
        if let Some(keeper) = keeper.filter(|keeper| self.settled && keeper.node != self.config.node) {
            self.post(keeper.node, Body::Moved(Moved { process: Some(process.clone()), ended }));
        }
    }

    pub(super) fn take_roll(&mut self, from: NodeId, roll: &Roll) {
        self.routes.take_roll(from, roll);
        self.routes_version += 1;
        if roll.origin != self.config.node.0 {
            return;
        }
        if self.rolls.is_open() && !roll.processes.is_empty() {
            // A late report; pids with a local shadow are skipped.
            let pids = roll.processes.iter().map(|process| process.pid);
            let pids = pids.filter(|pid| self.routes.is_home(*pid as i32)).collect();
            self.effects.push(Effect::Reserve(pids));
        }
        self.keep_groups();
        self.open();
    }

    pub(super) fn take_moved(&mut self, from: NodeId, moved: &Moved) {
        self.routes.books.take_moved(from, moved);
        self.routes_version += 1;
        let pid = moved.process.as_ref().map_or(0, |process| process.pid);
        let has_shadow = moved.ended || self.routes.seized.contains_key(&pid);
        if self.rolls.is_open() && self.routes.is_home(pid as i32) && !has_shadow {
            // It has survived its shadow.
            self.effects.push(Effect::Reserve(vec![pid]));
        }
        self.keep_groups();
    }

    /// Starts waiting for the other nodes' reports, after `ssi-init` has reported its tasks.
    pub(super) fn await_rolls(&mut self) {
        self.due.insert((self.now + ROLLS_LONGEST, Due::Rolls));
        self.tell_rolls();
        self.open();
    }

    /// Opens the gate if the directory is complete.
    pub(super) fn open(&mut self) {
        if self.settled && self.routes.is_complete() {
            self.open_with_what_is_known();
        }
    }

    /// Begins to open the gate, unless that has already begun.
    pub(super) fn open_with_what_is_known(&mut self) {
        if self.rolls.gate != Gate::Closed {
            return;
        }
        self.rolls.gate = Gate::Reserving;
        let away = self.routes.books.places().map(|(pid, _)| pid);
        let away: Vec<u32> = away.filter(|pid| self.routes.is_home(*pid as i32)).collect();
        match away.is_empty() {
            true => self.reserved(),
            false => self.effects.push(Effect::Reserve(away)),
        }
    }

    /// Opens the gate: all of this node's pids that run elsewhere are reserved.
    pub(super) fn reserved(&mut self) {
        if self.rolls.gate != Gate::Reserving {
            return;
        }
        self.rolls.gate = Gate::Open;
        self.keep_groups();
        for event in std::mem::take(&mut self.rolls.events) {
            self.dispatch(event);
        }
        for (from, order) in std::mem::take(&mut self.rolls.orders) {
            self.carry_out(from, order);
        }
    }
}
