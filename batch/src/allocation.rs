//! Finds cores, memory and GPUs on the nodes for the chunks of one job. Does no I/O.

use crate::job::{Job, NodeAllocation};
use base::NodeId;
use membership::{Node, NodeState, View};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The node property that holds the number of a node's GPUs. Its `ssid` keeps it up to date.
pub const GPUS_PROPERTY: &str = "gpus";
/// The node property that lists a node's classes, separated by commas or spaces.
pub(crate) const CLASS_PROPERTY: &str = "class";

/// The number of GPUs of a node, as commands see it.
pub fn gpus_of(node: &admin::wire::Node) -> u32 {
    let property = node.info.iter().find(|property| property.key == GPUS_PROPERTY);
    property.and_then(|property| property.value.parse().ok()).unwrap_or(0)
}

/// The value of a node's property; empty if it has none.
pub fn property<'a>(node: &'a Node, key: &str) -> &'a str {
    node.info.iter().find(|own| own.key == key).map_or("", |own| &own.value)
}

/// The number of GPUs of a node, as the cluster table has it.
pub fn gpus_in_table(node: &Node) -> u32 {
    property(node, GPUS_PROPERTY).parse().unwrap_or(0)
}

/// True if the node takes new jobs.
pub fn is_usable(node: &Node) -> bool {
    node.state() == NodeState::Up && !node.drained
}

/// The classes in the value of a property, or of a chunk's request.
pub fn classes_in(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ' ']).filter(|class| !class.is_empty())
}

/// True if a node with the classes `offered` has all that are `wanted`.
pub fn has_classes(offered: &str, wanted: &str) -> bool {
    classes_in(wanted).all(|wanted| classes_in(offered).any(|class| class.eq_ignore_ascii_case(wanted)))
}

#[derive(Clone, Copy, Debug, Default)]
struct Resources {
    cores: u64,
    memory: u64,
    gpus: u64,
}

impl Resources {
    fn of_slot(slot: &NodeAllocation) -> Resources {
        Resources { cores: slot.cores.into(), memory: slot.memory, gpus: slot.gpus.into() }
    }

    /// One set of the job's chunk with this index.
    fn of_chunk(job: &Job, index: usize) -> Resources {
        Resources {
            cores: job.chunks[index].cores.into(),
            memory: job.chunk_memory.get(index).copied().unwrap_or(0),
            gpus: job.chunk_gpus.get(index).copied().unwrap_or(0).into(),
        }
    }

    fn combine(self, other: Resources, each: impl Fn(u64, u64) -> u64) -> Resources {
        Resources {
            cores: each(self.cores, other.cores),
            memory: each(self.memory, other.memory),
            gpus: each(self.gpus, other.gpus),
        }
    }

    fn times(self, count: u32) -> Resources {
        self.combine(self, |amount, _| amount.saturating_mul(count.into()))
    }

    /// How many of `set` fit into these.
    fn count_of(self, set: Resources) -> u32 {
        let Resources { cores, memory, gpus } =
            self.combine(set, |room, each| room.checked_div(each).unwrap_or(u64::MAX));
        cores.min(memory).min(gpus).try_into().unwrap_or(u32::MAX)
    }
}

/// What one node has, and what jobs occupy of it.
#[derive(Clone, Copy, Debug, Default)]
struct NodeRoom<'a> {
    id: u32,
    classes: &'a str,
    total: Resources,
    used: Resources,
    jobs: u32,
    exclusive_jobs: u32,
}

impl NodeRoom<'_> {
    fn free(&self) -> Resources {
        match self.exclusive_jobs {
            0 => self.total.combine(self.used, u64::saturating_sub),
            _ => Resources::default(),
        }
    }

    /// True if the job's chunk with this index may be on this node.
    fn suits(&self, job: &Job, index: usize) -> bool {
        job.chunks[index].node.is_none_or(|named| named == self.id)
            && job.chunk_classes.get(index).is_none_or(|wanted| has_classes(self.classes, wanted))
    }

    fn occupy(&mut self, job: &Job, amount: Resources) {
        self.used = self.used.combine(amount, u64::saturating_add);
        self.jobs += 1;
        self.exclusive_jobs += u32::from(job.exclusive);
    }
}

/// The resources of some nodes, ordered by node id.
#[derive(Clone, Debug)]
pub struct Room<'a>(Vec<NodeRoom<'a>>);

/// A job that would not fit even if all nodes were up and idle.
#[derive(Debug, thiserror::Error)]
#[error(
    "the job can never run: the cluster has {nodes} nodes with {cores} cores in all, at most {largest} cores and {mib} MiB of memory on one{more}"
)]
pub struct NeverRuns {
    nodes: usize,
    cores: u64,
    largest: u64,
    mib: u64,
    /// What the nodes have of the GPUs and the classes that the job asks for.
    more: String,
}

impl<'a> Room<'a> {
    fn of_idle(nodes: impl Iterator<Item = &'a Node>) -> Room<'a> {
        let room = |node: &'a Node| {
            let gpus = gpus_in_table(node).into();
            let total = Resources { cores: node.cpus.into(), memory: node.memory_bytes, gpus };
            NodeRoom { id: node.id, classes: property(node, CLASS_PROPERTY), total, ..NodeRoom::default() }
        };
        let mut rooms: Vec<_> = nodes.map(room).collect();
        rooms.sort_by_key(|node| node.id);
        Room(rooms)
    }

    /// The nodes that are UP and not drained, without any job.
    pub fn usable(view: &'a View) -> Room<'a> {
        Room::of_idle(view.nodes.iter().filter(|node| is_usable(node)))
    }

    /// All nodes of the cluster, without any job.
    pub fn whole(view: &'a View) -> Room<'a> {
        Room::of_idle(view.nodes.iter())
    }

    /// Checks that the job fits on all nodes of the cluster together.
    pub fn check_size(view: &View, job: &Job) -> Result<(), NeverRuns> {
        let all = Room::whole(view);
        if all.allocate(job).is_some() {
            return Ok(());
        }
        let totals = || all.0.iter().map(|node| node.total);
        let largest = totals().fold(Resources::default(), |most, node| most.combine(node, u64::max));
        let mut more = String::new();
        if job.gpus() > 0 {
            let gpus: u64 = totals().map(|node| node.gpus).sum();
            more += &format!("; it has {gpus} GPUs, at most {} on one node", largest.gpus);
        }
        for wanted in job.chunk_classes.iter().filter(|wanted| !wanted.is_empty()) {
            let count = all.0.iter().filter(|node| has_classes(node.classes, wanted)).count();
            more += &format!("; {count} nodes have the class {wanted} (see `ssi node describe`)");
        }
        let cores = totals().map(|node| node.cores).sum();
        Err(NeverRuns { nodes: all.0.len(), cores, largest: largest.cores, mib: largest.memory >> 20, more })
    }

    pub fn free_cores(&self) -> u64 {
        self.0.iter().map(|node| node.free().cores).sum()
    }

    fn node_mut(&mut self, id: u32) -> Option<&mut NodeRoom<'a>> {
        let index = self.0.binary_search_by_key(&id, |node| node.id).ok()?;
        Some(&mut self.0[index])
    }

    pub fn occupy(&mut self, job: &Job, slots: &[NodeAllocation]) {
        for slot in slots {
            self.node_mut(slot.node).into_iter().for_each(|node| node.occupy(job, Resources::of_slot(slot)));
        }
    }

    /// Undoes [`Room::occupy`].
    pub fn release(&mut self, job: &Job, slots: &[NodeAllocation]) {
        for slot in slots {
            let Some(node) = self.node_mut(slot.node) else { continue };
            node.used = node.used.combine(Resources::of_slot(slot), u64::saturating_sub);
            node.jobs -= 1;
            node.exclusive_jobs -= u32::from(job.exclusive);
        }
    }

    /// Occupies on each node the most that any placement of `job` could take there.
    pub fn occupy_everywhere(&mut self, job: &Job) {
        for node in &mut self.0 {
            let share = |index: usize| {
                let set = Resources::of_chunk(job, index);
                let most = if job.scatter { 1 } else { job.chunks[index].count };
                set.times(node.total.count_of(set).min(most))
            };
            let shares = (0..job.chunks.len()).filter(|index| node.suits(job, *index)).map(share);
            let most =
                shares.fold(Resources::default(), |sum, share| sum.combine(share, u64::saturating_add));
            if most.cores > 0 {
                node.occupy(job, most);
            }
        }
    }

    /// What is free both here and in `other`, which must have the same nodes.
    pub fn common(&self, other: &Room<'_>) -> Room<'a> {
        let both = |(one, other): (&NodeRoom<'a>, &NodeRoom<'_>)| NodeRoom {
            used: one.used.combine(other.used, u64::max),
            jobs: one.jobs.max(other.jobs),
            exclusive_jobs: one.exclusive_jobs.max(other.exclusive_jobs),
            ..*one
        };
        Room(self.0.iter().zip(&other.0).map(both).collect())
    }

    /// Finds free resources for all of a job's chunks; `None` if they do not fit.
    pub fn allocate(&self, job: &Job) -> Option<Vec<NodeAllocation>> {
        self.allocate_within(job, 0, |_, _| u64::MAX)
    }

    /// As [`Room::allocate`], but takes at most `most(node, its free memory)` cores of a node, and begins the search
    /// `turn` nodes further on.
    pub fn allocate_within(
        &self,
        job: &Job,
        turn: usize,
        most: impl Fn(NodeId, u64) -> u64,
    ) -> Option<Vec<NodeAllocation>> {
        let is_open = |node: &&NodeRoom<'_>| node.free().cores > 0 && !(job.exclusive && node.jobs > 0);
        let mut open: Vec<NodeRoom<'_>> = self.0.iter().filter(is_open).copied().collect();
        for node in &mut open {
            let most = most(NodeId(node.id), node.free().memory);
            node.total.cores = node.total.cores.min(node.used.cores.saturating_add(most));
        }
        let first = turn.checked_rem(open.len())?;
        open.rotate_left(first);
        // The cores beside GPUs are given out last, so that they stay free for the jobs that need those GPUs.
        open.sort_by_key(|node| node.total.gpus > 0);
        if job.pack { open.into_iter().find_map(|node| spread(job, vec![node])) } else { spread(job, open) }
    }
}

fn spread(job: &Job, mut nodes: Vec<NodeRoom<'_>>) -> Option<Vec<NodeAllocation>> {
    // The chunks that have the fewest nodes to choose from come first.
    let mut chunks: Vec<_> = job.chunks.iter().enumerate().collect();
    chunks.sort_by_key(|(index, chunk)| {
        let set = Resources::of_chunk(job, *index);
        let has_class = job.chunk_classes.get(*index).is_some_and(|classes| !classes.is_empty());
        (chunk.node.is_none(), Reverse((set.gpus, has_class, set.cores, set.memory)))
    });
    // Each node's ranks are counted per chunk, because the node file lists them in the order of the job's chunks.
    let mut slots: BTreeMap<u32, (BTreeMap<usize, u32>, NodeAllocation)> = BTreeMap::new();
    for (index, chunk) in chunks {
        let (mut left, set) =
            (chunk.count, Some(Resources::of_chunk(job, index)).filter(|set| set.cores > 0)?);
        for node in nodes.iter_mut().filter(|node| node.suits(job, index)) {
            let most = if job.scatter { u32::from(!slots.contains_key(&node.id)) } else { left };
            if let count @ 1.. = node.free().count_of(set).min(most).min(left) {
                let (ranks, slot) = slots.entry(node.id).or_default();
                let taken = set.times(count);
                ranks.insert(index, count * chunk.ranks);
                slot.node = node.id;
                slot.cores += count * chunk.cores;
                slot.ranks += count * chunk.ranks;
                slot.memory += taken.memory;
                slot.gpus += taken.gpus as u32;
                node.used = node.used.combine(taken, u64::saturating_add);
                left -= count;
            }
        }
        if left > 0 {
            return None;
        }
    }
    let mut slots: Vec<_> = slots.into_values().collect();
    slots.sort_by_key(|(ranks, _)| ranks.keys().next().copied());
    let with_threads = |(ranks, slot): (BTreeMap<usize, u32>, NodeAllocation)| {
        let of_chunk =
            |(index, count)| Some(std::iter::repeat_n(*job.chunk_threads.get(index)?, count as usize));
        NodeAllocation { threads: ranks.into_iter().filter_map(of_chunk).flatten().collect(), ..slot }
    };
    Some(slots.into_iter().map(with_threads).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ResourceChunk;

    /// Allocates `job` on two nodes: node 1 has four cores and a running job, node 2 two cores and more memory.
    fn place(job: &Job) -> Option<Vec<(u32, u32)>> {
        let one = NodeRoom { jobs: 1, ..node(1, 4, 10, 0) };
        Some(
            Room(vec![one, node(2, 2, 20, 0)])
                .allocate(job)?
                .iter()
                .map(|slot| (slot.node, slot.cores))
                .collect(),
        )
    }

    fn node(id: u32, cores: u64, memory: u64, gpus: u64) -> NodeRoom<'static> {
        NodeRoom { id, total: Resources { cores, memory, gpus }, ..NodeRoom::default() }
    }

    fn job(chunks: &[(u32, u32, Option<u32>)]) -> Job {
        let chunks = chunks
            .iter()
            .map(|&(count, cores, node)| ResourceChunk { count, cores, ranks: 1, node })
            .collect();
        Job { chunks, ..Job::default() }
    }

    fn fit(chunks: &[(u32, u32, Option<u32>)], scatter: bool) -> Option<Vec<(u32, u32)>> {
        place(&Job { scatter, ..job(chunks) })
    }

    #[test]
    fn chunks_are_packed_or_scattered() {
        assert_eq!(fit(&[(5, 1, None)], false).unwrap(), [(1, 4), (2, 1)]);
        assert_eq!(fit(&[(2, 2, None)], true).unwrap(), [(1, 2), (2, 2)]);
        assert_eq!(fit(&[(1, 1, None), (1, 4, None)], true).unwrap(), [(2, 1), (1, 4)]);
        assert_eq!(fit(&[(1, 2, None), (1, 1, Some(1))], true).unwrap(), [(2, 2), (1, 1)]);
        assert_eq!((fit(&[(3, 1, None)], true), fit(&[(2, 3, None)], false)), (None, None));
    }

    #[test]
    fn nodes_and_threads_are_in_the_order_of_the_chunks() {
        let free = Room([1, 2].map(|id| node(id, 3, 0, 0)).into());
        let job = Job { chunk_threads: vec![7, 8, 9], ..job(&[(1, 1, None), (1, 3, None), (1, 2, None)]) };
        let slots = free.allocate(&job).unwrap();
        let found: Vec<_> = slots.into_iter().map(|slot| (slot.node, slot.threads)).collect();
        assert_eq!(found, [(2, vec![7, 9]), (1, vec![8])]);
    }

    #[test]
    fn gpus_and_classes_select_nodes_and_other_jobs_avoid_the_gpus() {
        let big = NodeRoom { classes: "ib, Big", ..node(3, 4, 0, 0) };
        let room = Room(vec![node(1, 4, 0, 2), node(2, 4, 0, 0), big]);
        let place = |job: Job| {
            room.allocate(&job).map(|slots| Vec::from_iter(slots.iter().map(|slot| (slot.node, slot.gpus))))
        };
        let two = job(&[(2, 1, None)]);
        assert_eq!(place(two.clone()).unwrap(), [(2, 0)]);
        assert_eq!(place(Job { chunk_gpus: vec![1], ..two.clone() }).unwrap(), [(1, 2)]);
        assert_eq!(place(Job { chunk_gpus: vec![2], ..two.clone() }), None);
        assert_eq!(place(Job { chunk_classes: vec!["big,ib".into()], ..two.clone() }).unwrap(), [(3, 0)]);
        assert_eq!(place(Job { chunk_classes: vec!["big".into()], chunk_gpus: vec![1], ..two }), None);
    }

    #[test]
    fn memory_exclusiveness_and_packing_narrow_the_choice() {
        let two = job(&[(2, 1, None)]);
        assert_eq!(place(&Job { chunk_memory: vec![8], ..two.clone() }).unwrap(), [(1, 1), (2, 1)]);
        assert_eq!(place(&Job { chunk_memory: vec![8], pack: true, ..two.clone() }).unwrap(), [(2, 2)]);
        assert_eq!(place(&Job { exclusive: true, ..two.clone() }).unwrap(), [(2, 2)]);
        assert_eq!(place(&Job { chunk_memory: vec![11], ..two }), None);
    }
}
