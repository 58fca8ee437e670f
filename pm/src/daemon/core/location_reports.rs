//! The core's side of the location directory: sends and receives location reports, and admits clients once they are complete.
//!
//! ```text
//!  CLOSED --ssi-init's tasks and all reports are in (or REPORTS_TIMEOUT)--> RESERVING --remote pids are reserved--> OPEN
//! ```
//!
//! Until OPEN, clients wait and nothing starts here, so a returning node reuses no pid that still runs elsewhere.
//!
//! Invariant: a directory's owner receives the full report before any update, unless it would be empty (see `greetings`).

use super::nodes::DirectoryOwner;
use crate::daemon::limits::REPORTS_TIMEOUT;
use crate::daemon::{Effect, Event, ProcessControl, TimerKind};
use crate::wire::StartedTask;
use crate::wire::location::{LocationReport, LocationUpdate};
use crate::wire::peer::RequestBody;
use base::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Holds back clients and spawns at start-up, until this node's pids that run elsewhere are reserved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StartupGate {
    #[default]
    Closed,
    Reserving,
    Open,
}

/// The reports that this node has sent, and the work held until the others' have arrived.
#[derive(Debug, Default)]
pub(in crate::daemon) struct LocationReports {
    gate: StartupGate,
    /// For each origin node, the owner of its location directory to which the last report was sent.
    reported_to: BTreeMap<NodeId, DirectoryOwner>,
    /// The ids of process groups and sessions that have local members, but whose pids another node allocated.
    groups: BTreeSet<u32>,
    /// This node's ids that remote groups and sessions use, as last passed to `Effect::Keep`.
    kept: Option<BTreeSet<u32>>,
    /// Clients' events, held until start-up is complete (`StartupGate::Open`).
    events: VecDeque<Event>,
    /// Other nodes' commands, held until start-up is complete (`StartupGate::Open`).
    orders: VecDeque<(NodeId, RequestBody)>,
}

impl LocationReports {
    /// True once clients are let in and processes are started.
    pub fn is_open(&self) -> bool {
        self.gate == StartupGate::Open
    }

    /// True once all reports have arrived, or the wait has timed out.
    pub fn knows(&self) -> bool {
        self.gate != StartupGate::Closed
    }

    /// Holds a client's event until start-up is complete.
    pub fn hold_event(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Holds a peer's command until start-up is complete.
    pub fn hold_order(&mut self, from: NodeId, order: RequestBody) {
        self.orders.push_back((from, order));
    }

    /// Drops the held commands of a lost node.
    pub fn lose_node(&mut self, node: NodeId) {
        self.orders.retain(|(from, _)| *from != node);
    }
}

impl ProcessControl {
    /// Sends a report to every directory owner that is new in the latest membership view.
    pub(in crate::daemon) fn send_reports(&mut self) {
        if self.greetings.must_wait() {
            return;
        }
        // The origin asks for its report if it needs one, and no earlier daemon here has sent one that must be replaced.
        let has_nothing = self.greetings.is_newcomer()
            && self.routes.hosted.is_empty()
            && self.location_reports.groups.is_empty();
        for origin in self.reported_origins() {
            let keeper = self.routes.nodes.keeper(origin);
            if let Some(keeper) =
                keeper.filter(|keeper| self.location_reports.reported_to.get(&origin) != Some(keeper))
            {
                match has_nothing && keeper.node == origin {
                    true => _ = self.location_reports.reported_to.insert(origin, keeper),
                    false => self.send_report(origin, keeper),
                }
            }
        }
    }

    /// The nodes whose location directories need reports.
    fn reported_origins(&self) -> Vec<NodeId> {
        let nodes = &self.routes.nodes;
        nodes.all().filter(|origin| !(self.greetings.is_sparse && nodes.needs_no_reports(*origin))).collect()
    }

    /// Resends the reports to a node whose daemon has restarted.
    pub(in crate::daemon) fn resend_reports(&mut self, node: NodeId) {
        for origin in self.reported_origins() {
            if let Some(keeper) = self.routes.nodes.keeper(origin).filter(|keeper| keeper.node == node) {
                self.send_report(origin, keeper);
            }
        }
    }

    fn send_report(&mut self, origin: NodeId, keeper: DirectoryOwner) {
        self.location_reports.reported_to.insert(origin, keeper);
        if keeper.node == self.config.node {
            return;
        }
        let belongs = |pid| self.routes.hosted.contains(&pid) && self.routes.origin(pid) == Some(origin);
        let processes = match self.routes.hosted.is_empty() {
            true => Vec::new(),
            false => self.processes().filter(|process| belongs(process.pid)).cloned().collect(),
        };
        let epoch = self.routes.nodes.epoch();
        let groups = self.location_reports.groups.iter().copied();
        let groups = groups.filter(|number| self.routes.origin(*number) == Some(origin)).collect();
        let report = LocationReport { origin: origin.0, term: keeper.term, epoch, processes, groups };
        self.post(keeper.node, RequestBody::Roll(report));
    }

    /// Updates the remote groups and sessions with local members, and reports the changes.
    pub(in crate::daemon) fn take_groups(&mut self, groups: BTreeSet<u32>) {
        let before = std::mem::replace(&mut self.location_reports.groups, groups);
        let changed = before.symmetric_difference(&self.location_reports.groups);
        let origins: BTreeSet<NodeId> = changed.filter_map(|number| self.routes.origin(*number)).collect();
        for origin in origins {
            if let Some(keeper) = self.routes.nodes.keeper(origin).filter(|_| self.settled) {
                self.send_report(origin, keeper);
            }
        }
    }

    /// Reserves the ids of remote groups and sessions. None is released until all nodes have reported. Process pids are reserved
    /// first, because a group's idle member takes the next free pid.
    fn keep_groups(&mut self) {
        if !self.location_reports.is_open() || !self.routes.is_complete() {
            return;
        }
        let groups = self.routes.directory.groups().filter(|number| self.routes.is_home(*number as i32));
        let groups = Some(groups.collect());
        if self.location_reports.kept != groups {
            self.effects.push(Effect::Keep(groups.iter().flatten().copied().collect()));
            self.location_reports.kept = groups;
        }
    }

    /// Reports the arrival or exit of a process with a remote pid.
    pub(in crate::daemon) fn send_location_update(&mut self, process: &StartedTask, ended: bool) {
        let keeper = self.routes.origin(process.pid).and_then(|origin| self.routes.nodes.keeper(origin));
        if let Some(keeper) = keeper.filter(|keeper| self.settled && keeper.node != self.config.node) {
            self.post(
                keeper.node,
                RequestBody::Moved(LocationUpdate { process: Some(process.clone()), ended }),
            );
        }
    }

    pub(in crate::daemon) fn take_location_report(&mut self, from: NodeId, report: &LocationReport) {
        self.routes.take_report(from, report);
        self.routes_version += 1;
        if report.origin != self.config.node.0 {
            return;
        }
        if self.location_reports.is_open() && !report.processes.is_empty() {
            // This report arrived after start-up, so reserve its pids now. Those that a local shadow holds are skipped.
            let pids = report.processes.iter().map(|process| process.pid);
            let pids = pids.filter(|pid| self.routes.is_home(*pid as i32)).collect();
            self.effects.push(Effect::Reserve(pids));
        }
        self.keep_groups();
        self.open();
    }

    pub(in crate::daemon) fn take_location_update(&mut self, from: NodeId, moved: &LocationUpdate) {
        self.routes.directory.take_moved(from, moved);
        self.routes_version += 1;
        let pid = moved.process.as_ref().map_or(0, |process| process.pid);
        let has_shadow = moved.ended || self.routes.seized.contains_key(&pid);
        if self.location_reports.is_open() && self.routes.is_home(pid as i32) && !has_shadow {
            // The remote process has outlived its shadow, so nothing else holds its pid here.
            self.effects.push(Effect::Reserve(vec![pid]));
        }
        self.keep_groups();
    }

    /// Starts waiting for the other nodes' reports, after `ssi-init` has reported its tasks.
    pub(in crate::daemon) fn await_reports(&mut self) {
        self.due.insert((self.now + REPORTS_TIMEOUT, TimerKind::LocationReports));
        self.send_reports();
        self.open();
    }

    /// Ends the start-up wait if every live node has sent its location report.
    pub(in crate::daemon) fn open(&mut self) {
        if self.settled && self.routes.is_complete() {
            self.open_with_what_is_known();
        }
    }

    /// Ends the start-up wait for location reports, unless it is already over, and reserves the pids known to run elsewhere.
    pub(in crate::daemon) fn open_with_what_is_known(&mut self) {
        if self.location_reports.gate != StartupGate::Closed {
            return;
        }
        self.location_reports.gate = StartupGate::Reserving;
        let away = self.routes.directory.places().map(|(pid, _)| pid);
        let away: Vec<u32> = away.filter(|pid| self.routes.is_home(*pid as i32)).collect();
        match away.is_empty() {
            true => self.reserved(),
            false => self.effects.push(Effect::Reserve(away)),
        }
    }

    /// Completes start-up and handles the held events, now that all of this node's pids that run elsewhere are reserved.
    pub(in crate::daemon) fn reserved(&mut self) {
        if self.location_reports.gate != StartupGate::Reserving {
            return;
        }
        self.location_reports.gate = StartupGate::Open;
        self.keep_groups();
        for event in std::mem::take(&mut self.location_reports.events) {
            self.dispatch(event);
        }
        for (from, order) in std::mem::take(&mut self.location_reports.orders) {
            self.execute(from, order);
        }
    }
}
