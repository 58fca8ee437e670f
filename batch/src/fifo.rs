//! The built-in FIFO scheduler: jobs start in order as cores come free. A job that may not or cannot run is skipped.
//! Does no I/O.

use crate::job::{Job, NodeAllocation, WaitReason};
use crate::queue::{Queue, RunningTotals};
use crate::wire::{JobStart, Operation, Request};
use base::NodeId;
use membership::{Node, NodeState, View};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The unallocated cores and memory of one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct FreeResources {
    cores: u32,
    memory: u64,
    is_shared: bool,
}

/// Free resources by node id.
pub type FreeByNode = BTreeMap<u32, FreeResources>;

/// The free resources that these nodes have when they are idle.
pub fn capacity<'a>(nodes: impl Iterator<Item = &'a Node>) -> FreeByNode {
    nodes
        .map(|node| {
            (node.id, FreeResources { cores: node.cpus, memory: node.memory_bytes, is_shared: false })
        })
        .collect()
}

/// The capacity of the nodes that are UP and not drained.
pub fn usable(view: &View) -> FreeByNode {
    capacity(view.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.drained))
}

fn occupy(free: &mut FreeByNode, job: &Job, slots: &[NodeAllocation]) {
    for slot in slots {
        free.entry(slot.node).and_modify(|room| {
            room.cores = if job.exclusive { 0 } else { room.cores.saturating_sub(slot.cores) };
            room.memory = room.memory.saturating_sub(slot.memory);
            room.is_shared = true;
        });
    }
}

/// Allocates cores and memory for all of a job's chunks; `None` if they do not fit.
pub fn allocate(job: &Job, free: &FreeByNode) -> Option<Vec<NodeAllocation>> {
    let mut open = free
        .iter()
        .filter(|(_, room)| room.cores > 0 && !(job.exclusive && room.is_shared))
        .map(|(node, room)| (*node, *room));
    if job.pack { open.find_map(|node| spread(job, vec![node])) } else { spread(job, open.collect()) }
}

fn spread(job: &Job, mut free: Vec<(u32, FreeResources)>) -> Option<Vec<NodeAllocation>> {
    let memory_of = |index: usize| job.chunk_memory.get(index).copied().unwrap_or(0);
    let mut chunks: Vec<_> = job.chunks.iter().enumerate().collect();
    chunks.sort_by_key(|(index, chunk)| (chunk.node.is_none(), Reverse((chunk.cores, memory_of(*index)))));
    // Each node's ranks are counted per chunk, because the node file lists them in the order of the job's chunks.
    let mut slots: BTreeMap<u32, (BTreeMap<usize, u32>, NodeAllocation)> = BTreeMap::new();
    for (index, chunk) in chunks {
        let (mut left, memory) = (chunk.count, memory_of(index));
        for (node, room) in free.iter_mut().filter(|(node, _)| chunk.node.is_none_or(|named| named == *node))
        {
            let most = if job.scatter { u32::from(!slots.contains_key(node)) } else { left };
            let by_memory =
                room.memory.checked_div(memory).and_then(|count| count.try_into().ok()).unwrap_or(left);
            if let count @ 1.. = room.cores.checked_div(chunk.cores)?.min(by_memory).min(most).min(left) {
                let (ranks, slot) = slots.entry(*node).or_insert((
                    BTreeMap::new(),
                    NodeAllocation { node: *node, ..NodeAllocation::default() },
                ));
                ranks.insert(index, count * chunk.ranks);
                slot.cores += count * chunk.cores;
                slot.ranks += count * chunk.ranks;
                slot.memory += u64::from(count) * memory;
                room.cores -= count * chunk.cores;
                room.memory -= u64::from(count) * memory;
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

/// The result of one scheduling pass.
#[derive(Default)]
pub struct StartPlan {
    /// A start request for each job that can start now.
    pub starts: Vec<Request>,
    /// The first job that waits for free resources, and so blocks the jobs behind it.
    pub next: Option<u64>,
}

/// Plans at most `most` starts. The cost does not depend on the size of an array.
pub fn plan(queue: &Queue, view: &View, now: u64, most: usize) -> StartPlan {
    let (mut plan, mut started, idle) = (StartPlan::default(), RunningTotals::default(), usable(view));
    let mut free = idle.clone();
    queue.active().for_each(|job| occupy(&mut free, job, &job.slots));
    let mut from = 0;
    while let Some(job) = queue.next_queued(from).filter(|_| !queue.is_external() && plan.starts.len() < most)
    {
        from = job.number + 1;
        let obstacle = queue.obstacle(job, now, &started);
        if let Some(slots) = obstacle.is_none().then(|| allocate(job, &free)).flatten()
            && let Some(first) = slots.first().and_then(|slot| view.node(NodeId(slot.node)))
        {
            occupy(&mut free, job, &slots);
            started.add(job);
            let start = JobStart { slots, incarnation: first.incarnation, external: false };
            plan.starts.push(Request::new(job.number, Operation::Start(start)));
        } else if obstacle.is_none() && allocate(job, &idle).is_some() {
            plan.next = Some(job.number);
            break;
        } else if let Some(array) = queue.array_of(job) {
            // Only a hold can apply to a single subjob; any other obstacle applies to the whole array.
            let is_hold = matches!(obstacle, Some(WaitReason::UserHold | WaitReason::OperatorHold));
            if !is_hold || array.user_hold || array.operator_hold {
                from = array.subjobs().end;
            }
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ResourceChunk;

    /// Allocates `job` on two nodes: node 1 has four cores and a running job, node 2 two cores and more memory.
    fn place(job: &Job) -> Option<Vec<(u32, u32)>> {
        let free = [
            (1, FreeResources { cores: 4, memory: 10, is_shared: true }),
            (2, FreeResources { cores: 2, memory: 20, is_shared: false }),
        ];
        Some(allocate(job, &free.into())?.iter().map(|slot| (slot.node, slot.cores)).collect())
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
        let free = [1, 2].map(|node| (node, FreeResources { cores: 3, ..FreeResources::default() }));
        let job = Job { chunk_threads: vec![7, 8, 9], ..job(&[(1, 1, None), (1, 3, None), (1, 2, None)]) };
        let slots = allocate(&job, &free.into()).unwrap();
        let found: Vec<_> = slots.into_iter().map(|slot| (slot.node, slot.threads)).collect();
        assert_eq!(found, [(2, vec![7, 9]), (1, vec![8])]);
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
