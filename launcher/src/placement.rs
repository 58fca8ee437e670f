//! From host lists, rank counts and a batch allocation to the node of each rank.

use crate::allocation::Allocation;
use crate::hosts::Host;
use crate::{RANKS_MAX, arch, rpc};
use admin::wire::{NodeState, View};
use base::NodeId;
use loadlevel::PlacementDemand;
use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
pub use crate::compat::placement::*;

/// Why ranks cannot be placed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages say it")]
pub enum Error {
    #[error(transparent)]
    Nodes(#[from] loadlevel::Error),
    #[error(transparent)]
    Daemon(#[from] rpc::Error),
    #[error("{wanted} nodes are requested, but only {available} are available")]
    TooFewNodes { wanted: u32, available: usize },
    #[error("{node} is not in the allocation of batch job {job}")]
    OutsideAllocation { node: String, job: String },
    #[error(
        "{node} would need {wanted} slots but has {limit} in {origin}; request fewer ranks, or pass --oversubscribe"
    )]
    TooFewSlots { node: String, wanted: u64, limit: u32, origin: String },
}

/// The rank count and the hosts that one program of the job asks for.
#[derive(Clone, Debug, Default)]
pub struct ProgramDemand {
    /// The number of ranks. `None`: as many as there are slots left, and at least one.
    pub ranks: Option<u32>,
    /// The program's host list. If empty, its ranks continue in the first program's list.
    pub hosts: Vec<Host>,
}

/// The options that hold for all programs.
#[derive(Clone, Copy, Debug)]
pub struct PlacementOptions<'a> {
    /// The cluster's membership view.
    pub view: &'a View,
    /// The batch job that we run in.
    pub allocation: Option<&'a Allocation>,
    /// Ranks on each node; overrides slot counts.
    pub per_node: Option<u32>,
    /// How many nodes to use.
    pub nodes: Option<u32>,
    /// Cores for each rank.
    pub cores_per_rank: u32,
    /// Consecutive ranks go to different nodes.
    pub cyclic: bool,
    /// Slot limits may be exceeded.
    pub oversubscribe: bool,
}

/// Places ranks by load: [`crate::registry::Client::place`].
pub type ByLoad<'a> = dyn FnMut(PlacementDemand) -> Result<Vec<NodeId>, rpc::Error> + 'a;

/// Each node once, in order of appearance, with the sum of its slots.
fn merge(entries: impl IntoIterator<Item = (NodeId, u32)>) -> Vec<(NodeId, u32)> {
    let (mut merged, mut indices) = (Vec::<(NodeId, u32)>::new(), BTreeMap::new());
    for (node, slots) in entries {
        let index = *indices.entry(node).or_insert(merged.len());
        match merged.get_mut(index) {
            Some(entry) => entry.1 = entry.1.saturating_add(slots),
            None => merged.push((node, slots)),
        }
    }
    merged
}

fn tally(nodes: impl IntoIterator<Item = NodeId>) -> Vec<(NodeId, u32)> {
    merge(nodes.into_iter().map(|node| (node, 1)))
}

/// One slot of each node in turn, until all are used.
fn interleave(mut slots: Vec<(NodeId, u32)>) -> Vec<NodeId> {
    let mut order = Vec::new();
    while !slots.is_empty() && order.len() < RANKS_MAX as usize {
        slots.retain_mut(|(node, left)| {
            order.push(*node);
            *left -= 1;
            *left > 0
        });
    }
    order
}

fn in_blocks(slots: Vec<(NodeId, u32)>) -> Vec<NodeId> {
    slots
        .into_iter()
        .flat_map(|(node, count)| std::iter::repeat_n(node, count as usize))
        .take(RANKS_MAX as usize)
        .collect()
}

fn total(counts: impl IntoIterator<Item = u32>) -> u32 {
    counts.into_iter().fold(0, u32::saturating_add)
}

fn check_size(ranks: u32) -> Result<u32, loadlevel::Error> {
    match ranks {
        0 => Err(loadlevel::Error::NoRanks),
        1..=RANKS_MAX => Ok(ranks),
        _ => Err(loadlevel::Error::TooManyRanks { ranks, most: RANKS_MAX }),
    }
}

impl PlacementOptions<'_> {
    /// The node of each rank, for each program in `parts`.
    pub fn place(
        &self,
        parts: &[ProgramDemand],
        by_load: &mut ByLoad<'_>,
    ) -> Result<Vec<Vec<NodeId>>, Error> {
        let mut placed = vec![Vec::new(); parts.len()];
        let list_of = |index: usize| if parts[index].hosts.is_empty() { 0 } else { index };
        for list in (0..parts.len()).filter(|index| list_of(*index) == *index) {
            let members: Vec<usize> = (0..parts.len()).filter(|index| list_of(*index) == list).collect();
            let hosts = self.hosts(&parts[list].hosts)?;
            let given: Vec<u32> = members
                .iter()
                .filter_map(|index| parts[*index].ranks)
                .map(check_size)
                .collect::<Result<_, _>>()?;
            let open = (members.len() - given.len()).max(1) as u32;
            let derived = (self.slots(&hosts).saturating_sub(total(given)) / open).max(1);
            let count = |index: &usize| parts[*index].ranks.unwrap_or(derived);
            let mut nodes =
                self.fill(&hosts, check_size(total(members.iter().map(count)))?, by_load)?.into_iter();
            for index in &members {
                placed[*index] = nodes.by_ref().take(count(index) as usize).collect();
            }
        }
        check_size(total(placed.iter().map(|nodes| nodes.len() as u32)))?;
        for (node, ranks) in tally(placed.concat()) {
            self.check_node(node, ranks, parts)?;
        }
        Ok(placed)
    }

    /// Gives each program without a host list its `suitable` nodes, if any program is restricted to some nodes.
    ///
    /// # Errors
    /// None of a program's suitable nodes is available.
    pub fn restrict(
        &self,
        parts: &mut [ProgramDemand],
        suitable: &[Option<BTreeSet<NodeId>>],
    ) -> Result<(), arch::Error> {
        if suitable.iter().all(Option::is_none) || parts.first().is_none_or(|first| !first.hosts.is_empty()) {
            return Ok(());
        }
        let up = self.view.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.draining);
        let up = up.map(|node| Host {
            node: node.node_id(),
            spelling: node.name.clone(),
            slots: None,
            max_slots: None,
        });
        let all = self.allocation.map_or_else(|| up.collect(), |allocation| allocation.hosts.clone());
        for (part, nodes) in parts.iter_mut().zip(suitable).filter(|(part, _)| part.hosts.is_empty()) {
            part.hosts.clone_from(&all);
            part.hosts.retain(|host| nodes.as_ref().is_none_or(|nodes| nodes.contains(&host.node)));
            if part.hosts.is_empty() {
                return Err(arch::Error::NoneAvailable);
            }
            if self.allocation.is_none() && self.per_node.is_none() && self.nodes.is_none() {
                part.ranks.get_or_insert(1);
            }
        }
        Ok(())
    }

    /// The list to fill: the user's, or else the allocation's, cut to `--nodes`.
    fn hosts(&self, given: &[Host]) -> Result<Vec<Host>, Error> {
        let mut hosts = given.to_vec();
        if let Some(allocation) = self.allocation {
            if let Some(host) = given.iter().find(|host| !allocation.contains(host.node)) {
                return Err(Error::OutsideAllocation {
                    node: host.spelling.clone(),
                    job: allocation.job.clone(),
                });
            }
            if given.is_empty() {
                hosts.clone_from(&allocation.hosts);
            }
        }
        if let Some(wanted) = self.nodes {
            let available = self.node_count(&hosts);
            if wanted as usize > available {
                return Err(Error::TooFewNodes { wanted, available });
            }
            let first = tally(hosts.iter().map(|host| host.node)).into_iter().take(wanted as usize);
            let first: BTreeSet<NodeId> = first.map(|(node, _)| node).collect();
            hosts.retain(|host| first.contains(&host.node));
        }
        Ok(hosts)
    }

    fn node_count(&self, hosts: &[Host]) -> usize {
        match hosts {
            [] => {
                self.view.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.draining).count()
            }
            _ => tally(hosts.iter().map(|host| host.node)).len(),
        }
    }

    /// The number of ranks that the options imply for these hosts.
    fn slots(&self, hosts: &[Host]) -> u32 {
        match (self.per_node, self.nodes) {
            (None, None) => total(hosts.iter().map(|host| host.slots.unwrap_or(1))),
            (per_node, nodes) => {
                per_node.unwrap_or(1).saturating_mul(nodes.unwrap_or(self.node_count(hosts) as u32))
            }
        }
    }

    fn fill(&self, hosts: &[Host], ranks: u32, by_load: &mut ByLoad<'_>) -> Result<Vec<NodeId>, Error> {
        let entries: Vec<(NodeId, u32)> =
            hosts.iter().map(|host| (host.node, host.slots.unwrap_or(1))).collect();
        let mut merged = merge(entries.clone());
        let is_bare = merged.len() == hosts.len() && hosts.iter().all(|host| host.slots.is_none());
        if hosts.is_empty() || is_bare && !self.cyclic && self.allocation.is_none() {
            let spread = (self.cyclic && self.per_node.is_none()).then_some(ranks);
            let nodes = by_load(PlacementDemand {
                ranks,
                per_node: self.per_node.unwrap_or(0),
                hosts: hosts.iter().map(|host| self.view.name_of(host.node.0)).collect(),
                cores_per_rank: self.cores_per_rank,
                nodes: self.nodes.or(spread).filter(|_| hosts.is_empty()).unwrap_or(0),
            })?;
            return Ok(if self.cyclic { interleave(tally(nodes)) } else { nodes });
        }
        if let Some(per_node) = self.per_node {
            if ranks.div_ceil(per_node) as usize > merged.len() {
                return Err(loadlevel::Error::TooManyPerNode { ranks, nodes: merged.len(), per_node }.into());
            }
            merged.iter_mut().for_each(|(_, slots)| *slots = per_node);
        }
        // With `--nodes`, each node gets its share even if the first has slots for all.
        let is_even = self.nodes.is_some() || is_bare;
        let round = match self.per_node {
            _ if self.cyclic || is_even => interleave(merged),
            Some(_) => in_blocks(merged),
            None => in_blocks(entries),
        };
        let nodes = self.repeat(&round, hosts, ranks as usize);
        Ok(if is_even && !self.cyclic { in_blocks(tally(nodes)) } else { nodes })
    }

    /// Cycles through the slots until all ranks are placed. Nodes at their limit are skipped while others have room.
    fn repeat(&self, round: &[NodeId], hosts: &[Host], ranks: usize) -> Vec<NodeId> {
        let limits = self.allocation.iter().flat_map(|allocation| &allocation.hosts).chain(hosts);
        let mut room: BTreeMap<NodeId, u32> =
            limits.filter_map(|host| Some((host.node, host.max_slots? / self.cores_per_rank))).collect();
        let (mut nodes, mut open) = (Vec::new(), round.to_vec());
        while nodes.len() < ranks && !open.is_empty() {
            open.retain(|node| {
                room.get_mut(node).is_none_or(|left| std::mem::replace(left, left.saturating_sub(1)) > 0)
            });
            nodes.extend(&open);
        }
        nodes.into_iter().chain(round.iter().copied().cycle()).take(ranks).collect()
    }

    fn check_node(&self, id: NodeId, ranks: u32, parts: &[ProgramDemand]) -> Result<(), Error> {
        let Some(node) = self.view.nodes.iter().find(|node| node.id == id.0) else { return Ok(()) };
        if node.state() != NodeState::Up {
            return Err(loadlevel::Error::HostNotUp {
                name: node.name.clone(),
                state: node.state_name().to_string(),
            }
            .into());
        }
        // A batch job that was allocated a draining node may finish its work there.
        if node.draining && self.allocation.is_none() {
            return Err(loadlevel::Error::HostDrained(node.name.clone()).into());
        }
        let allocated =
            self.allocation.map(|batch| (&batch.hosts, format!("the allocation of batch job {}", batch.job)));
        let wanted = u64::from(ranks) * u64::from(self.cores_per_rank);
        for (hosts, origin) in parts.iter().map(|part| (&part.hosts, "the host list".into())).chain(allocated)
        {
            let limit = hosts.iter().filter(|host| host.node == id).find_map(|host| host.max_slots);
            if let Some(limit) = limit.filter(|limit| wanted > u64::from(*limit) && !self.oversubscribe) {
                return Err(Error::TooFewSlots { node: node.name.clone(), wanted, limit, origin });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::{Resolver, tests::view};

    /// Places the programs, and returns each rank's node as a digit, with a colon between programs.
    fn place(parts: &[(Option<u32>, &str)], change: fn(&mut PlacementOptions<'_>)) -> String {
        let view = view();
        let part = |&(ranks, hosts): &(_, &str)| ProgramDemand {
            ranks,
            hosts: Resolver::new(&view, NodeId(1)).list("", hosts).unwrap_or_default(),
        };
        let mut policy = PlacementOptions {
            view: &view,
            allocation: None,
            per_node: None,
            nodes: None,
            cores_per_rank: 1,
            cyclic: false,
            oversubscribe: false,
        };
        change(&mut policy);
        match policy.place(&parts.iter().map(part).collect::<Vec<_>>(), &mut |_| unreachable!()) {
            Ok(placed) => placed
                .iter()
                .map(|nodes| nodes.iter().map(NodeId::to_string).collect())
                .collect::<Vec<String>>()
                .join(":"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn slots_give_the_count_and_the_order() {
        assert_eq!(place(&[(None, "3:2,1")], |_| ()), "331");
        assert_eq!(place(&[(Some(5), "2,1,2")], |_| ()), "21221");
        assert_eq!(place(&[(None, "3:3,1:2")], |policy| policy.cyclic = true), "31313");
        assert_eq!(place(&[(None, "3:8,1:8")], |policy| policy.per_node = Some(2)), "3311");
        assert_eq!(place(&[(Some(4), "3:8,1:8,2:8")], |policy| policy.nodes = Some(2)), "3311");
        assert_eq!(place(&[(Some(1), "1:2,2:2"), (None, "3:2"), (None, "")], |_| ()), "1:33:122");
    }

    #[test]
    fn a_restriction_of_one_program_leaves_the_others_all_nodes() {
        let view = view();
        let (allocation, per_node, nodes) = (None, None, None);
        let policy = PlacementOptions {
            view: &view,
            allocation,
            per_node,
            nodes,
            cores_per_rank: 1,
            cyclic: true,
            oversubscribe: false,
        };
        let mut parts = [ProgramDemand::default(), ProgramDemand { ranks: Some(2), hosts: Vec::new() }];
        policy.restrict(&mut parts, &[Some([NodeId(2), NodeId(3)].into()), None]).unwrap();
        let placed = policy.place(&parts, &mut |_| unreachable!()).unwrap();
        assert_eq!(placed, [vec![NodeId(2)], vec![NodeId(1), NodeId(2)]]);
        assert!(policy.restrict(&mut [ProgramDemand::default()], &[Some([NodeId(99)].into())]).is_err());
    }

    #[test]
    fn limits_hold() {
        let hosts = "node1 slots=1 max_slots=1 node2 slots=1 max_slots=3";
        assert_eq!(place(&[(Some(4), hosts)], |_| ()), "1222");
        assert!(place(&[(Some(5), hosts)], |_| ()).starts_with("node1 would need 2 slots but has 1"));
        assert_eq!(place(&[(Some(5), hosts)], |policy| policy.oversubscribe = true), "12221");
        assert!(place(&[(None, "1:65536,2")], |_| ()).starts_with("65537 ranks"));
    }
}
