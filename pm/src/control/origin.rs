//! Where the processes are that do not run on the node which hands out their numbers.
//!
//! Each node keeps the book of its own numbers. While it is DOWN its surrogate does, the living node that follows it: so the view alone says
//! whom to ask ([`Nodes::keeper`]).
//!
//! ```text
//!  every other node --Roll: all that run there --------> [ book of one origin ] <-- "where is P?"
//!                   --Moved: one more, one that ended --^
//! ```
//!
//! Invariant: a process that a complete book does not have is on the origin itself, or nowhere. A book is complete when every other
//! living node has told its roll in this term of its keeper. Before that nobody is told "no such process".

use super::nodes::Nodes;
use crate::wire::Started;
use crate::wire::origin::{Moved, Roll};
use base::{NodeId, PidRegions};
use std::collections::{BTreeMap, BTreeSet};

/// Where a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The node.
    pub node: NodeId,
    /// Its start time there, see [`crate::wire::Signal::start_time`].
    pub start_time: u64,
}

impl Place {
    fn of(node: NodeId, process: &Started) -> Place {
        Place { node, start_time: process.start_time }
    }
}

/// What a node said when it told a roll.
#[derive(Clone, Copy, Debug)]
struct Told {
    term: u64,
    epoch: u64,
}

/// The books that this node keeps.
#[derive(Clone, Debug, Default)]
pub struct Books {
    places: BTreeMap<u32, Place>,
    /// Processes that are being killed. Their runner may still list them in a roll, which must not bring them back.
    struck: BTreeMap<u32, Place>,
    /// Numbers that process groups or sessions have, by the node that told.
    groups: BTreeMap<NodeId, BTreeSet<u32>>,
    /// By origin and the node that told.
    told: BTreeMap<(NodeId, NodeId), Told>,
}

impl Books {
    /// Where the process is, if it is in a book.
    pub fn place(&self, pid: u32) -> Option<Place> {
        self.places.get(&pid).copied()
    }

    /// All processes in the books, by pid.
    pub fn places(&self) -> impl Iterator<Item = (u32, Place)> + '_ {
        self.places.iter().map(|(pid, place)| (*pid, *place))
    }

    /// Where a process group or a session has the number.
    pub fn group_places(&self, number: u32) -> impl Iterator<Item = NodeId> + '_ {
        self.groups.iter().filter(move |(_, groups)| groups.contains(&number)).map(|(node, _)| *node)
    }

    /// All numbers that process groups or sessions have, and no process elsewhere.
    pub fn groups(&self) -> impl Iterator<Item = u32> + '_ {
        let is_process = |number: &u32| self.places.contains_key(number) || self.struck.contains_key(number);
        self.groups.values().flatten().copied().filter(move |number| !is_process(number))
    }

    /// True if this node, `here`, keeps the book of `origin` and has all rolls for it.
    pub fn is_complete(&self, origin: NodeId, here: NodeId, nodes: &Nodes) -> bool {
        let Some(keeper) = nodes.keeper(origin).filter(|keeper| keeper.node == here) else { return false };
        let has_told = |node| self.told.get(&(origin, node)).is_some_and(|told| told.term == keeper.term);
        nodes.alive().all(|node| node == here || has_told(node))
    }

    /// `from` tells its roll. Numbers of other origins in it are nonsense and left out.
    pub fn take_roll(&mut self, from: NodeId, roll: &Roll, nodes: &Nodes, regions: PidRegions) {
        let origin = NodeId(roll.origin);
        let belongs = |pid: u32| nodes.origin(regions, pid) == Some(origin);
        self.places.retain(|pid, place| place.node != from || !belongs(*pid));
        let rows = roll.processes.iter().filter(|process| belongs(process.pid));
        let mut listed: BTreeMap<u32, Place> =
            rows.map(|process| (process.pid, Place::of(from, process))).collect();
        self.struck
            .retain(|pid, place| place.node != from || !belongs(*pid) || listed.get(pid) == Some(place));
        listed.retain(|pid, place| self.struck.get(pid) != Some(place));
        self.places.extend(listed);
        let groups = self.groups.entry(from).or_default();
        groups.retain(|number| !belongs(*number));
        groups.extend(roll.groups.iter().filter(|number| belongs(**number)));
        self.told.insert((origin, from), Told { term: roll.term, epoch: roll.epoch });
    }

    /// A process has come to `from`, or ended there.
    pub fn take_moved(&mut self, from: NodeId, moved: &Moved) {
        let Some(process) = &moved.process else { return };
        let place = Place::of(from, process);
        if self.struck.get(&process.pid) == Some(&place) {
            // It has ended, or has survived the kill.
            self.struck.remove(&process.pid);
        }
        if !moved.ended {
            self.places.insert(process.pid, place);
        } else if self.place(process.pid) == Some(place) {
            self.places.remove(&process.pid);
        }
    }

    /// For this node the process has ended, though `node` has not said so yet. True if it was in a book.
    pub fn strike(&mut self, pid: u32, node: NodeId) -> bool {
        let Some(place) = self.place(pid).filter(|place| place.node == node) else { return false };
        self.places.remove(&pid);
        self.struck.insert(pid, place);
        true
    }

    /// The next roll of `node` counts in full: a new daemon reports the survivors of a kill only that way.
    pub fn forget_struck(&mut self, node: NodeId) {
        self.struck.retain(|_, place| place.node != node);
    }

    /// The processes of `node` have ended.
    pub fn lose_node(&mut self, node: NodeId) {
        self.places.retain(|_, place| place.node != node);
        self.forget_struck(node);
        self.groups.remove(&node);
        self.told.retain(|(_, from), _| *from != node);
    }

    /// Closes the books that `here` does not keep any more. What was told under a later view than this node has is for a book that it will keep.
    pub fn close_others(&mut self, here: NodeId, nodes: &Nodes, regions: PidRegions) {
        let keeps = |origin| nodes.keeper(origin).is_some_and(|keeper| keeper.node == here);
        self.told.retain(|(origin, _), told| keeps(*origin) || told.epoch > nodes.epoch());
        let told = &self.told;
        self.places.retain(|pid, place| {
            nodes.origin(regions, *pid).is_some_and(|origin| told.contains_key(&(origin, place.node)))
        });
    }
}
