//! Assigns a job's ranks to nodes: a pure function of the request, the membership view and the loads.
//!
//! Ranks are laid out in blocks: consecutive ranks share a node. Without a per-node limit, free cores are filled first, and the
//! remaining ranks are spread in proportion to node size.

use crate::error::Error;
use crate::table::{NodeLoad, cost_of_cores};
use crate::wire::Sample;
use base::NodeId;
use membership::{Node, NodeState, View};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// Ranks in one job.
pub const RANKS_MAX: u32 = 65_536;

/// A job's request to [`place`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlacementDemand {
    /// Ranks to place.
    #[prost(uint32, tag = "1")]
    pub ranks: u32,
    /// The most ranks on one node; 0: no limit.
    #[prost(uint32, tag = "2")]
    pub per_node: u32,
    /// Names or numbers of the nodes to use, in order; empty: any.
    #[prost(string, repeated, tag = "3")]
    pub hosts: Vec<String>,
    /// Cores for each rank; 0 counts as 1.
    #[prost(uint32, tag = "4")]
    pub cores_per_rank: u32,
    /// Use only this many nodes, the least loaded; 0: no limit.
    #[prost(uint32, tag = "5")]
    pub nodes: u32,
}

/// A node that may get ranks.
struct CandidateNode {
    node: NodeId,
    sample: Sample,
    /// Whole cores that are busy or reserved, at most all.
    used: u64,
    reserved: u64,
    cost: u64,
}

impl CandidateNode {
    /// The cost of adding `cores` cores of work here; lower is better.
    fn score(&self, cores: u64) -> ([bool; 2], u64, u64) {
        let is_full = [self.reserved, self.used].map(|taken| taken + cores > u64::from(self.sample.cpus));
        (is_full, cost_of_cores(&self.sample, (self.used + cores) * 1_000), self.cost)
    }
}

/// The node of each of `ranks` ranks. `per_node` is the most that one node gets (0: as the load says), `hosts` are the
/// names or numbers of the nodes that may be used, in the order in which they are filled (empty: every node that is UP).
///
/// # Errors
/// [`Error`]: an unknown host, one that is not UP, or more ranks than are allowed.
pub fn placement(
    ranks: u32,
    per_node: u32,
    hosts: &[String],
    view: &View,
    loads: &[NodeLoad],
) -> Result<Vec<NodeId>, Error> {
    place(
        &PlacementDemand { ranks, per_node, hosts: hosts.to_vec(), ..PlacementDemand::default() },
        view,
        loads,
        &BTreeMap::new(),
    )
}

/// The node of each rank. `reserved` holds the cores of running jobs, which count as used even while those jobs sleep.
///
/// # Errors
/// As [`placement`].
pub fn place(
    demand: &PlacementDemand,
    view: &View,
    loads: &[NodeLoad],
    reserved: &BTreeMap<NodeId, u64>,
) -> Result<Vec<NodeId>, Error> {
    let PlacementDemand { ranks, per_node, ref hosts, .. } = *demand;
    if ranks == 0 {
        return Err(Error::NoRanks);
    }
    if ranks > RANKS_MAX {
        return Err(Error::TooManyRanks { ranks, most: RANKS_MAX });
    }
    let width = u64::from(demand.cores_per_rank.max(1));
    let describe = |row: &Node| candidate(row, loads, reserved.get(&row.node_id()).copied().unwrap_or(0));
    let mut candidates: Vec<CandidateNode> = usable(hosts, view)?.into_iter().map(describe).collect();
    let needed = match (demand.nodes, per_node) {
        (0, 1..) if hosts.is_empty() => ranks.div_ceil(per_node),
        (nodes, _) => nodes,
    };
    if needed > 0 {
        candidates.sort_by_key(|node| node.score(u64::from(ranks.div_ceil(needed)) * width));
        candidates.truncate(needed as usize);
        candidates.sort_by_key(|node| node.node);
    }
    let use_all = (demand.nodes > 0 || !hosts.is_empty()) && ranks as usize >= candidates.len();
    let counts = match per_node {
        0 => by_load(ranks, width, u32::from(use_all), &candidates),
        _ => by_limit(ranks, per_node, candidates.len())?,
    };
    let blocks = candidates.iter().zip(counts);
    Ok(blocks.flat_map(|(to, count)| (0..count).map(|_| to.node)).collect())
}

fn usable<'a>(hosts: &[String], view: &'a View) -> Result<Vec<&'a Node>, Error> {
    let mut rows: Vec<&Node> = Vec::new();
    for host in hosts {
        let row = view.find(host).ok_or_else(|| Error::UnknownHost(host.clone()))?;
        if row.state() != NodeState::Up {
            return Err(Error::not_up(&row.name, row.state()));
        }
        if row.drained {
            return Err(Error::HostDrained(row.name.clone()));
        }
        if !rows.iter().any(|known| known.id == row.id) {
            rows.push(row);
        }
    }
    if hosts.is_empty() {
        rows = view.nodes.iter().filter(|row| takes_work(row)).collect();
    }
    if rows.is_empty() {
        return Err(Error::NoNode);
    }
    Ok(rows)
}

/// True if new work may be placed on the node: it is UP and not drained.
pub(crate) fn takes_work(row: &Node) -> bool {
    row.state() == NodeState::Up && !row.drained
}

fn candidate(row: &Node, loads: &[NodeLoad], reserved: u64) -> CandidateNode {
    let load = loads.iter().find(|load| load.sample.node == row.id && !load.is_stale());
    let cpus = row.cpus.max(1);
    // Round to whole cores, so that background noise does not unbalance a job.
    let busy = load.map_or(u64::MAX, |load| (load.sample.busy_millicores() + 499) / 1_000);
    let sample = Sample { cpus, speed: row.speed, ..load.map(|load| load.sample).unwrap_or_default() };
    CandidateNode {
        node: row.node_id(),
        sample,
        reserved,
        used: busy.max(reserved).min(cpus.into()),
        cost: load.map_or(u64::MAX, |load| load.cost.max(cost_of_cores(&sample, (reserved + 1) * 1_000))),
    }
}

/// Fills one node after the other with `per_node` ranks.
fn by_limit(ranks: u32, per_node: u32, nodes: usize) -> Result<Vec<u32>, Error> {
    let needed = ranks.div_ceil(per_node);
    if needed as usize > nodes {
        return Err(Error::TooManyPerNode { ranks, nodes, per_node });
    }
    Ok((0..needed).map(|at| per_node.min(ranks - at * per_node)).collect())
}

/// Every node gets `least` ranks; each further rank goes where it costs least.
fn by_load(ranks: u32, width: u64, least: u32, nodes: &[CandidateNode]) -> Vec<u32> {
    let mut counts = vec![least; nodes.len()];
    let entry = |at: usize, count: u32| Reverse((nodes[at].score(u64::from(count + 1) * width), at));
    let mut best: BinaryHeap<_> = (0..nodes.len()).map(|at| entry(at, least)).collect();
    for _ in least * nodes.len() as u32..ranks {
        let Some(Reverse((_, at))) = best.pop() else { break };
        counts[at] += 1;
        best.push(entry(at, counts[at]));
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::LoadTable;
    use base::Time;
    use proptest::prelude::*;
    use std::time::Duration;

    fn cluster(cpus: &[u32], busy: &[u32]) -> (View, Vec<NodeLoad>) {
        let mut view = View { epoch: 1, ..View::default() };
        let mut table = LoadTable::default();
        for (id, (&cpus, &busy_permille)) in (1..).zip(cpus.iter().zip(busy)) {
            view.nodes.push(Node { id, name: format!("node{id}"), cpus, speed: 100, ..Node::default() });
            let sample =
                Sample { node: id, cpus, busy_permille, speed: 100, memory_total: 1, ..Sample::default() };
            table.take(Time(1), sample, Duration::ZERO);
        }
        let loads = table.rows(Time(1), &view);
        (view, loads)
    }

    fn place(
        ranks: u32,
        per_node: u32,
        hosts: &[&str],
        cluster: &(View, Vec<NodeLoad>),
    ) -> Result<Vec<u32>, Error> {
        let hosts: Vec<String> = hosts.iter().map(|host| host.to_string()).collect();
        let nodes = placement(ranks, per_node, &hosts, &cluster.0, &cluster.1)?;
        Ok(nodes.into_iter().map(|node| node.0).collect())
    }

    #[test]
    fn six_ranks_on_three_equal_idle_nodes_are_two_each_side_by_side() {
        for cpus in [1, 2, 4, 8] {
            let idle = cluster(&[cpus; 3], &[0, 30, 10]);
            assert_eq!(place(6, 0, &[], &idle).unwrap(), [1, 1, 2, 2, 3, 3], "{cpus} cpus");
        }
        let unknown = (cluster(&[2; 3], &[0; 3]).0, Vec::new());
        assert_eq!(place(6, 0, &[], &unknown).unwrap(), [1, 1, 2, 2, 3, 3]);
    }

    #[test]
    fn busy_nodes_get_fewer_and_small_nodes_too() {
        assert_eq!(place(4, 0, &[], &cluster(&[2; 3], &[1_000, 0, 0])).unwrap(), [2, 2, 3, 3]);
        assert_eq!(place(6, 0, &[], &cluster(&[4, 2], &[0, 0])).unwrap(), [1, 1, 1, 1, 2, 2]);
        assert_eq!(place(1, 0, &[], &cluster(&[2; 3], &[500, 0, 0])).unwrap(), [2]);
    }

    #[test]
    fn one_rank_goes_where_fastnode_points() {
        let uneven = cluster(&[64, 4], &[750, 0]);
        assert_eq!(crate::table::fastest(&uneven.1, &uneven.0), Some(NodeId(2)));
        assert_eq!(place(1, 0, &[], &uneven).unwrap(), [2]);
    }

    #[test]
    fn reserved_cores_are_avoided() {
        let (view, loads) = cluster(&[4; 3], &[0; 3]);
        let demand = PlacementDemand { ranks: 3, cores_per_rank: 2, ..PlacementDemand::default() };
        let reserved = [(NodeId(1), 3), (NodeId(2), 2)].into();
        assert_eq!(super::place(&demand, &view, &loads, &reserved).unwrap(), [2, 3, 3].map(NodeId));
    }

    #[test]
    fn a_limit_fills_nodes_one_after_the_other() {
        let idle = cluster(&[2; 3], &[0; 3]);
        assert_eq!(place(5, 2, &[], &idle).unwrap(), [1, 1, 2, 2, 3]);
        assert_eq!(place(2, 1, &["node3", "2"], &idle).unwrap(), [3, 2]);
        assert_eq!(place(2, 2, &[], &cluster(&[2; 3], &[900, 100, 900])).unwrap(), [2, 2]);
        let error = place(7, 2, &[], &idle).unwrap_err();
        assert_eq!(error.to_string(), "7 ranks do not fit on 3 nodes with at most 2 ranks each (-ppn)");
    }

    #[test]
    fn hosts_that_cannot_be_used_are_named() {
        let mut three = cluster(&[2; 3], &[0; 3]);
        assert_eq!(place(1, 0, &["node9"], &three), Err(Error::UnknownHost("node9".into())));
        three.0.nodes[1].state = NodeState::Down as i32;
        assert_eq!(place(1, 0, &["node2"], &three).unwrap_err().to_string(), "node node2 is DOWN");
        assert_eq!(place(4, 0, &[], &three).unwrap(), [1, 1, 3, 3]);
        three.0.nodes[0].drained = true;
        assert!(place(1, 0, &["1"], &three).unwrap_err().to_string().starts_with("node node1 is drained"));
        assert_eq!(place(2, 0, &[], &three).unwrap(), [3, 3]);
        three.0.nodes.clear();
        assert_eq!(place(1, 0, &[], &three), Err(Error::NoNode));
        assert_eq!(place(0, 0, &[], &three), Err(Error::NoRanks));
        assert!(matches!(place(1_000_000, 0, &[], &three), Err(Error::TooManyRanks { .. })));
    }

    proptest! {
        #[test]
        fn every_rank_gets_a_node_in_blocks(
            ranks in 1u32..200, cpus in prop::collection::vec(1u32..9, 1..8), busy in prop::collection::vec(0u32..1_200, 8),
        ) {
            let nodes = place(ranks, 0, &[], &cluster(&cpus, &busy)).unwrap();
            prop_assert_eq!(nodes.len(), ranks as usize);
            prop_assert!(nodes.is_sorted());
        }
    }
}
