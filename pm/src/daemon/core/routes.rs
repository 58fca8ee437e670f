//! Routes a call on a pid, using the pid's region, the spare blocks, and the few processes that run away from their origin.
//!
//! ```text
//!  kill(T) trapped here --- hosted here --------------------------> native: the pid exists in this kernel
//!                       \-- this node owns the directory of T's origin:
//!                       |     T is in it --------------------------> the node where it runs
//!                       |     it is not, and we are the origin ----> native
//!                       |     it is not, the directory is complete > ESRCH; otherwise retry
//!                       \-- another node owns the directory -------> that node
//! ```

use super::location_directory::LocationDirectory;
use super::nodes::Nodes;
use crate::wire::location::LocationReport;
use base::{NodeId, PidRegions};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};

/// Where a call on a pid goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// To the local kernel.
    Here,
    /// To the given node.
    Node(NodeId),
    /// Nowhere: fail with this errno.
    Errno(Errno),
    /// This node cannot tell at present; the caller retries.
    Unknown,
}

/// The routing table: this node's pids that run elsewhere, remote pids that run here, and remote pids that placeholders (local holders of
/// remote pids) or proxies hold here.
#[derive(Clone, Debug)]
pub struct Routes {
    node: NodeId,
    regions: PidRegions,
    pub(in crate::daemon) nodes: Nodes,
    pub(in crate::daemon) directory: LocationDirectory,
    pub(in crate::daemon) hosted: BTreeSet<u32>,
    /// Threads that have migrated here with their process.
    pub(in crate::daemon) threads: BTreeSet<u32>,
    /// Remote tasks running here that got a process group of their own in place of their group on the home node.
    pub(in crate::daemon) alone: BTreeSet<u32>,
    /// Every local shadow, and its task's node.
    pub(in crate::daemon) seized: BTreeMap<u32, NodeId>,
    pub(in crate::daemon) placeholders: BTreeSet<u32>,
    /// The launcher of each job agent here.
    pub(in crate::daemon) launchers: BTreeMap<u32, u32>,
}

impl Routes {
    /// An empty routing table.
    pub fn new(node: NodeId, regions: PidRegions) -> Routes {
        let (directory, hosted, threads, alone, seized, remote, launchers) = Default::default();
        Routes {
            node,
            regions,
            nodes: Nodes::default(),
            directory,
            hosted,
            threads,
            alone,
            seized,
            placeholders: remote,
            launchers,
        }
    }

    /// The route of a kill(2) that a process of this node made: `target` as kill(2) takes it, not 0 or -1.
    pub fn from_here(&self, target: i32) -> Route {
        let id = target.unsigned_abs();
        let is_here = self.hosted.contains(&id) || self.threads.contains(&id);
        let Some(origin) = self.origin(id).filter(|_| !is_here) else { return Route::Here };
        if !self.owns_directory(origin) {
            return match self.nodes.keeper(origin) {
                Some(keeper) => Route::Node(keeper.node),
                // No membership view has arrived yet.
                None if self.nodes.epoch() == 0 => Route::Unknown,
                None => Route::Errno(Errno::SRCH),
            };
        }
        match self.directory.place(id) {
            // A group whose leader has a shadow here is not forwarded: the group may have other local members.
            Some(place) if target > 0 || origin != self.node => Route::Node(place.node),
            // The pid is a shadow's, whose task has not started yet or has just exited.
            _ if target > 0 && self.seized.contains_key(&id) => Route::Unknown,
            _ if origin == self.node => Route::Here,
            _ if self.directory.is_complete(origin, self.node, &self.nodes) => Route::Errno(Errno::SRCH),
            _ => Route::Unknown,
        }
    }

    /// True if this node owns the location directory of `origin`.
    fn owns_directory(&self, origin: NodeId) -> bool {
        origin == self.node || self.nodes.keeper(origin).is_some_and(|keeper| keeper.node == self.node)
    }

    /// The node that allocates `pid`; `None` if the pid is node-local.
    pub fn origin(&self, pid: u32) -> Option<NodeId> {
        self.nodes.origin(self.regions, pid)
    }

    /// True if this node allocates the id, so that a local process with it may be a shadow.
    pub fn is_home(&self, target: i32) -> bool {
        self.origin(target.unsigned_abs()) == Some(self.node)
    }

    /// The route of a call from another node. Only the directory's owner forwards it again, which prevents cycles.
    pub fn from_peer(&self, target: i32) -> Route {
        let id = target.unsigned_abs();
        match self.origin(id) {
            _ if self.hosted.contains(&id) => Route::Here,
            Some(origin) if self.owns_directory(origin) => self.from_here(target),
            // The peer's membership view differs, or the process has just exited here.
            _ => Route::Unknown,
        }
    }

    /// True if this node knows all its pids that run elsewhere.
    pub fn is_complete(&self) -> bool {
        self.directory.is_complete(self.node, self.node, &self.nodes)
    }

    /// True if ESRCH from the local kernel proves that `target` exists on no node.
    pub fn is_final(&self, target: i32) -> bool {
        !self.is_home(target) || self.is_complete()
    }

    pub(in crate::daemon) fn take_report(&mut self, from: NodeId, report: &LocationReport) {
        self.directory.take_roll(from, report, &self.nodes, self.regions);
    }

    /// Drops the directories that other nodes own in the latest membership view.
    pub(in crate::daemon) fn close_others(&mut self) {
        self.directory.close_others(self.node, &self.nodes, self.regions);
    }

    /// The process's node, if it is known to run away from its origin.
    pub fn place(&self, pid: u32) -> Option<NodeId> {
        match self.hosted.contains(&pid) {
            true => Some(self.node),
            false => self.directory.place(pid).map(|place| place.node),
        }
    }

    /// The node to query about a process: its known runner, else the owner of its directory.
    pub fn whereabouts(&self, pid: u32) -> Option<NodeId> {
        let keeper = |origin| self.nodes.keeper(origin).map(|keeper| keeper.node);
        self.place(pid).or_else(|| self.origin(pid).map_or(Some(self.node), keeper))
    }

    /// Ids whose process here, if there is one, is only the shadow of one that runs elsewhere.
    pub fn shadows(&self) -> BTreeSet<u32> {
        self.directory.places().map(|(pid, _)| pid).chain(self.placeholders.iter().copied()).collect()
    }

    /// True if the process of this number here is only the shadow of one that runs elsewhere.
    pub fn is_shadow(&self, pid: u32) -> bool {
        self.directory.place(pid).is_some() || self.placeholders.contains(&pid)
    }

    /// The parent that /proc shows for `pid`, if that is a job agent here.
    pub fn launcher_of(&self, pid: u32) -> Option<u32> {
        self.launchers.get(&pid).copied()
    }

    /// True if a local command is known to be the process's shadow.
    pub fn is_seized(&self, pid: u32) -> bool {
        self.seized.contains_key(&pid)
    }

    /// True if a placeholder or pidfd proxy holds this pid here.
    pub fn is_kin(&self, pid: u32) -> bool {
        self.placeholders.contains(&pid)
    }

    /// The cluster's nodes and their liveness.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// The division of the pid space into one region per node.
    pub fn regions(&self) -> PidRegions {
        self.regions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::StartedTask;
    use crate::wire::location::LocationUpdate;
    use membership::ranges::{IdRangeTable, RangeGrant};
    use membership::{Node, NodeState, View};
    use std::sync::Arc;

    fn started(pid: u32) -> StartedTask {
        StartedTask { pid, start_time: 7, node: 2, ..StartedTask::default() }
    }

    /// Node 1 of three, with regions of 1,024. Node 3 is DOWN, so node 1 owns its directory. 1030 and 3080 run on node 2; node
    /// 2's 2060 runs here.
    fn routes() -> Routes {
        let mut routes = Routes::new(NodeId(1), PidRegions::new(1024).unwrap());
        let node = |id, state: NodeState| Node { id, state: state as i32, ..Node::default() };
        let nodes = vec![node(1, NodeState::Up), node(2, NodeState::Stalled), node(3, NodeState::Down)];
        let grant = |number, node| RangeGrant { number, node };
        let ranges = IdRangeTable { pids: vec![grant(4_094, 1), grant(4_095, 2)], objects: Vec::new() };
        routes.nodes.update(&Arc::new(View { epoch: 1, nodes, ranges, ..View::default() }));
        for pid in [1030, 3080] {
            routes
                .directory
                .take_moved(NodeId(2), &LocationUpdate { process: Some(started(pid)), ended: false });
        }
        routes.hosted.insert(2060);
        routes
    }

    #[test]
    fn a_kill_goes_where_the_process_runs() {
        let routes = routes();
        for (target, route) in [
            (300, Route::Here),
            (1025, Route::Here),
            (1030, Route::Node(NodeId(2))),
            (2060, Route::Here),
            (-2060, Route::Here),
            (2061, Route::Node(NodeId(2))),
            (-2061, Route::Node(NodeId(2))),
            (3080, Route::Node(NodeId(2))),
            (-3080, Route::Node(NodeId(2))),
            (9999, Route::Errno(Errno::SRCH)),
            (4_193_000, Route::Here),
            (4_194_000, Route::Node(NodeId(2))),
            (-4_194_000, Route::Node(NodeId(2))),
            (4_192_000, Route::Errno(Errno::SRCH)),
            (i32::MIN, Route::Errno(Errno::SRCH)),
        ] {
            assert_eq!(routes.from_here(target), route, "{target}");
        }
    }

    /// The source lists the process in a report before it lets go, and the target's message arrives at any point.
    #[test]
    fn a_process_that_moves_between_two_other_nodes_is_found_on_the_target() {
        let (source, target) = (NodeId(2), NodeId(4));
        let update = |ended| LocationUpdate { process: Some(started(1030)), ended };
        let report = |processes| LocationReport { origin: 1, processes, ..LocationReport::default() };
        for (arrival, is_end_reported) in (0..3).flat_map(|step| [(step, false), (step, true)]) {
            let mut routes = routes();
            for step in 0..3 {
                if step == arrival {
                    routes.directory.take_moved(target, &update(false));
                }
                match step {
                    0 => routes.take_report(source, &report(vec![started(1030)])),
                    1 if is_end_reported => routes.take_report(source, &report(Vec::new())),
                    1 => routes.directory.take_moved(source, &update(true)),
                    _ => {}
                }
                assert!(step < arrival || routes.place(1030) == Some(target), "{arrival} {step}");
            }
            routes.directory.take_moved(target, &update(true));
            assert_eq!(routes.place(1030), None);
        }
    }

    #[test]
    fn nobody_is_told_that_a_process_does_not_exist_before_all_rolls_are_in() {
        let mut routes = routes();
        let here = NodeId(1);
        assert_eq!(routes.from_here(3081), Route::Unknown);
        assert!(!routes.is_final(1031) && routes.is_final(300));
        for origin in [1, 3] {
            let term = routes.nodes.keeper(NodeId(origin)).unwrap().term;
            let processes = vec![started(3080)];
            let early = LocationReport { origin, term: term + 1, processes, ..LocationReport::default() };
            routes.take_report(NodeId(2), &early);
            assert!(!routes.directory.is_complete(NodeId(origin), here, &routes.nodes), "of another term");
            let report = LocationReport { term, ..early };
            routes.take_report(NodeId(2), &report);
        }
        assert_eq!(routes.from_here(3081), Route::Errno(Errno::SRCH));
        assert_eq!(routes.from_peer(3081), Route::Errno(Errno::SRCH));
        assert_eq!(routes.from_peer(3080), Route::Node(NodeId(2)));
        assert!(routes.is_final(1031));
        assert_eq!(routes.from_here(1030), Route::Here, "the last roll does not have it");
    }

    #[test]
    fn a_roll_does_not_bring_back_a_process_that_is_being_killed() {
        let mut routes = routes();
        let report =
            LocationReport { origin: 1, processes: vec![started(1030)], ..LocationReport::default() };
        assert!(routes.directory.strike(1030, NodeId(2)));
        routes.take_report(NodeId(2), &report);
        assert_eq!(routes.place(1030), None);
        routes
            .directory
            .take_moved(NodeId(2), &LocationUpdate { process: Some(started(1030)), ended: false });
        routes.take_report(NodeId(2), &report);
        assert_eq!(routes.place(1030), Some(NodeId(2)), "it survived");
    }

    #[test]
    fn a_peers_kill_never_goes_in_circles() {
        let routes = routes();
        assert_eq!(routes.from_peer(2061), Route::Unknown, "node 2 is its origin and should have known");
        assert_eq!(routes.from_peer(1030), Route::Node(NodeId(2)));
        assert_eq!(routes.from_peer(2060), Route::Here);
        assert_eq!(routes.from_peer(-1030), Route::Here, "the shadow leads the group here");
    }

    #[test]
    fn where_a_pid_is() {
        let routes = routes();
        assert_eq!(routes.place(1030), Some(NodeId(2)));
        assert_eq!(routes.place(2060), Some(NodeId(1)));
        assert_eq!(routes.place(2061), None);
        assert_eq!(routes.whereabouts(2061), Some(NodeId(2)));
        assert_eq!(routes.whereabouts(9999), None);
    }
}
