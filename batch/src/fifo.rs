//! The policy without a scheduler: jobs start in order as cores come free. Pure.

use crate::job::{Job, Slot};
use crate::queue::Queue;
use crate::wire::{Operation, Request, Start};
use base::NodeId;
use membership::{NodeState, View};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Takes a job's chunks from the free cores of each node, if all fit.
pub fn allocate(job: &Job, free: &mut BTreeMap<u32, u32>) -> Option<Vec<Slot>> {
    let mut chunks: Vec<_> = job.chunks.iter().enumerate().collect();
    chunks.sort_by_key(|(_, chunk)| (chunk.node.is_none(), Reverse(chunk.cores)));
    // With the first chunk that each node got: the node file follows the order of the request.
    let mut slots: BTreeMap<u32, (usize, Slot)> = BTreeMap::new();
    for (index, chunk) in chunks {
        let mut left = chunk.count;
        for (&node, cores) in
            free.iter_mut().filter(|(node, _)| chunk.node.is_none_or(|named| named == **node))
        {
            let most = if job.scatter { u32::from(!slots.contains_key(&node)) } else { left };
            if let count @ 1.. = cores.checked_div(chunk.cores)?.min(most).min(left) {
                let (_, slot) = slots.entry(node).or_insert((index, Slot { node, cores: 0, ranks: 0 }));
                slot.cores += count * chunk.cores;
                slot.ranks += count * chunk.ranks;
                *cores -= count * chunk.cores;
                left -= count;
            }
        }
        if left > 0 {
            return None;
        }
    }
    let mut slots: Vec<_> = slots.into_values().collect();
    slots.sort_by_key(|(index, _)| *index);
    Some(slots.into_iter().map(|(_, slot)| slot).collect())
}

/// The requests that start the jobs whose turn it is.
pub fn starts(queue: &Queue, view: &View) -> Vec<Request> {
    let usable = view.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.drained);
    let mut free: BTreeMap<u32, u32> = usable.map(|node| (node.id, node.cpus)).collect();
    for slot in queue.active().flat_map(|job| &job.slots) {
        free.entry(slot.node).and_modify(|cores| *cores = cores.saturating_sub(slot.cores));
    }
    let start = |job: &Job| {
        let slots = allocate(job, &mut free).filter(|_| !queue.is_external())?;
        let incarnation = view.node(NodeId(slots.first()?.node))?.incarnation;
        Some(Request::new(job.number, Operation::Start(Start { slots, incarnation, external: false })))
    };
    queue.queued().map_while(start).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Chunk;

    fn fit(chunks: &[(u32, u32, Option<u32>)], scatter: bool) -> Option<Vec<(u32, u32)>> {
        let chunks =
            chunks.iter().map(|&(count, cores, node)| Chunk { count, cores, ranks: 1, node }).collect();
        let slots = allocate(&Job { chunks, scatter, ..Job::default() }, &mut [(1, 4), (2, 2)].into())?;
        Some(slots.iter().map(|slot| (slot.node, slot.cores)).collect())
    }

    #[test]
    fn chunks_are_packed_or_scattered() {
        assert_eq!(fit(&[(5, 1, None)], false).unwrap(), [(1, 4), (2, 1)]);
        assert_eq!(fit(&[(2, 2, None)], true).unwrap(), [(1, 2), (2, 2)]);
        assert_eq!(fit(&[(1, 1, None), (1, 4, None)], true).unwrap(), [(2, 1), (1, 4)]);
        assert_eq!(fit(&[(1, 2, None), (1, 1, Some(1))], true).unwrap(), [(2, 2), (1, 1)]);
        assert_eq!((fit(&[(3, 1, None)], true), fit(&[(2, 3, None)], false)), (None, None));
    }
}
