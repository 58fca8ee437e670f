//! The location directory: where processes run that are not on their origin, the node that allocated their pids.
//!
//! Each node owns the directory of its own pids. While it is DOWN the next live node does, so the membership view alone
//! determines the owner (`Nodes::keeper`).
//!
//! ```text
//!  every other node --LocationReport: all that run there--> [ directory of one origin ] <-- "where is P?"
//!                   --LocationUpdate: one arrival or exit---^
//! ```
//!
//! Invariant: a process missing from a complete directory is on its origin, or does not exist. A directory is complete once every
//! other live node has reported in the owner's current term. Until then no lookup returns "no such process".

use super::nodes::Nodes;
use crate::wire::StartedTask;
use crate::wire::location::{LocationReport, LocationUpdate};
use base::{NodeId, PidRegions};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
pub use crate::compat::control_location_directory::*;

/// Where a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessLocation {
    /// The node.
    pub node: NodeId,
    /// The process's start time on that node; see `Signal::start_time`.
    pub start_time: u64,
}

impl ProcessLocation {
    fn of(node: NodeId, process: &StartedTask) -> ProcessLocation {
        ProcessLocation { node, start_time: process.start_time }
    }
}

/// The term and epoch of a node's last report.
#[derive(Clone, Copy, Debug)]
struct ReportVersion {
    term: u64,
    epoch: u64,
}

/// The location directories that this node owns.
#[derive(Clone, Debug, Default)]
pub struct LocationDirectory {
    /// Each process's locations, the newest last. During a move both nodes report it, and their messages arrive in any order.
    places: BTreeMap<u32, Vec<ProcessLocation>>,
    /// Processes that are being killed. A report from their runner may still list them, and must not bring them back.
    dying: BTreeMap<u32, ProcessLocation>,
    /// The ids that process groups or sessions use, by reporting node.
    groups: BTreeMap<NodeId, BTreeSet<u32>>,
    /// The last report, by origin and reporting node.
    reports: BTreeMap<(NodeId, NodeId), ReportVersion>,
}

impl LocationDirectory {
    /// The process's location, if it is recorded.
    pub fn place(&self, pid: u32) -> Option<ProcessLocation> {
        self.places.get(&pid)?.last().copied()
    }

    /// All recorded processes, by pid.
    pub fn places(&self) -> impl Iterator<Item = (u32, ProcessLocation)> + '_ {
        self.places.iter().filter_map(|(pid, places)| Some((*pid, *places.last()?)))
    }

    /// The nodes on which a process group or session uses this id.
    pub fn group_places(&self, number: u32) -> impl Iterator<Item = NodeId> + '_ {
        self.groups.iter().filter(move |(_, groups)| groups.contains(&number)).map(|(node, _)| *node)
    }

    /// The ids that only remote process groups or sessions use, not a remote process.
    pub fn groups(&self) -> impl Iterator<Item = u32> + '_ {
        let is_process = |number: &u32| self.places.contains_key(number) || self.dying.contains_key(number);
        self.groups.values().flatten().copied().filter(move |number| !is_process(number))
    }

    /// True if node `here` owns the directory of `origin` and has all reports for it.
    pub fn is_complete(&self, origin: NodeId, here: NodeId, nodes: &Nodes) -> bool {
        let Some(keeper) = nodes.keeper(origin).filter(|keeper| keeper.node == here) else { return false };
        let has_told = |node| self.reports.get(&(origin, node)).is_some_and(|told| told.term == keeper.term);
        nodes.needs_no_reports(origin) || nodes.alive().all(|node| node == here || has_told(node))
    }

    /// Counts `from` as having reported for the directory of `here`, which has had all its updates.
    pub(super) fn assume_report(&mut self, here: NodeId, from: NodeId, nodes: &Nodes) {
        if let Some(keeper) = nodes.keeper(here) {
            self.reports.insert((here, from), ReportVersion { term: keeper.term, epoch: nodes.epoch() });
        }
    }

    /// Applies a report from `from`, ignoring pids of other origins.
    pub fn take_roll(&mut self, from: NodeId, report: &LocationReport, nodes: &Nodes, regions: PidRegions) {
        let origin = NodeId(report.origin);
        let belongs = |pid: u32| nodes.origin(regions, pid) == Some(origin);
        let rows = report.processes.iter().filter(|process| belongs(process.pid));
        let mut listed: BTreeMap<u32, ProcessLocation> =
            rows.map(|process| (process.pid, ProcessLocation::of(from, process))).collect();
        self.dying
            .retain(|pid, place| place.node != from || !belongs(*pid) || listed.get(pid) == Some(place));
        listed.retain(|pid, place| self.dying.get(pid) != Some(place));
        self.retain(|pid, place| place.node != from || !belongs(pid) || listed.get(&pid) == Some(place));
        for (pid, place) in listed {
            let places = self.places.entry(pid).or_default();
            if !places.contains(&place) {
                places.push(place);
            }
        }
        let groups = self.groups.entry(from).or_default();
        groups.retain(|number| !belongs(*number));
        groups.extend(report.groups.iter().filter(|number| belongs(**number)));
        self.reports.insert((origin, from), ReportVersion { term: report.term, epoch: report.epoch });
    }

    /// Records that a process has arrived on node `from`, or exited there.
    pub fn take_moved(&mut self, from: NodeId, moved: &LocationUpdate) {
        let Some(process) = &moved.process else { return };
        let place = ProcessLocation::of(from, process);
        if self.dying.get(&process.pid) == Some(&place) {
            // The process has exited, or has survived the kill; either way it is no longer dying.
            self.dying.remove(&process.pid);
        }
        if !moved.ended {
            let places = self.places.entry(process.pid).or_default();
            places.retain(|other| other.node != from);
            places.push(place);
        } else {
            self.remove(process.pid, place);
        }
    }

    fn remove(&mut self, pid: u32, place: ProcessLocation) {
        if let Entry::Occupied(mut places) = self.places.entry(pid) {
            places.get_mut().retain(|other| *other != place);
            if places.get().is_empty() {
                places.remove();
            }
        }
    }

    fn retain(&mut self, is_kept: impl Fn(u32, &ProcessLocation) -> bool) {
        self.places.retain(|pid, places| {
            places.retain(|place| is_kept(*pid, place));
            !places.is_empty()
        });
    }

    /// Removes a process that is being killed, before `node` reports its exit. True if it was recorded.
    pub fn strike(&mut self, pid: u32, node: NodeId) -> bool {
        let Some(place) = self.place(pid).filter(|place| place.node == node) else { return false };
        self.remove(pid, place);
        self.dying.insert(pid, place);
        true
    }

    /// Lets the next report of `node` count in full: a new daemon reports the survivors of a kill only that way.
    pub fn forget_struck(&mut self, node: NodeId) {
        self.dying.retain(|_, place| place.node != node);
    }

    /// Removes all entries of a node whose processes have ended.
    pub fn lose_node(&mut self, node: NodeId) {
        self.retain(|_, place| place.node != node);
        self.forget_struck(node);
        self.groups.remove(&node);
        self.reports.retain(|(_, from), _| *from != node);
    }

    /// Drops the directories that `here` no longer owns. Reports from a later membership view are kept, for a directory that it
    /// will own.
    pub fn close_others(&mut self, here: NodeId, nodes: &Nodes, regions: PidRegions) {
        let keeps = |origin| nodes.keeper(origin).is_some_and(|keeper| keeper.node == here);
        self.reports.retain(|(origin, _), told| keeps(*origin) || told.epoch > nodes.epoch());
        let told: BTreeSet<(NodeId, NodeId)> = self.reports.keys().copied().collect();
        self.retain(|pid, place| {
            nodes.origin(regions, pid).is_some_and(|origin| told.contains(&(origin, place.node)))
        });
    }
}
