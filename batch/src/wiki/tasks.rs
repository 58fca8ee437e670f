//! A job in Maui's terms, which are equal *tasks* of one core each, and the way back to its chunks. Does no I/O.

use crate::allocation::{CLASS_PROPERTY, Room, gpus_in_table, has_classes, property};
use crate::job::{Job, NodeAllocation};
use base::NodeId;
use membership::{Node, View};
use std::collections::BTreeMap;

/// WIKI has no attribute for a job's generic resources, so GPUs are reported as disk space, which Maui allocates to tasks
/// in the same way. A GPU has more units than a node has cores, so rounding a task's share down never frees a whole GPU.
pub const DISK_PER_GPU: u64 = 10_000;
/// More than the disk that is reported for a node without GPUs.
const DISK_MIN: u64 = 2;

/// The beginning of each message of [`Unsupported`], by which a client recognises it.
pub const MAUI_REFUSAL: &str = "Maui ";

/// A request that the queue's own scheduler could serve, but that cannot be put to Maui.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error(
        "{MAUI_REFUSAL}cannot schedule chunks that differ in their GPUs per core; \
         make them alike, or add -l place=excl (for sbatch, --exclusive)"
    )]
    UnevenGpus,
    #[error(
        "{MAUI_REFUSAL}reserves the same memory for each core of a job, here {0} MiB, and the nodes do not have that \
         much; ask for less, or add -l place=excl (for sbatch, --exclusive)"
    )]
    Memory(u64),
}

/// What Maui is told that a job needs. A zero or an empty list sets no condition.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    pub count: u32,
    pub nodes: u32,
    /// Each node gets a multiple of this many tasks.
    pub per_node: u32,
    pub mib_each: u64,
    pub disk_each: u64,
    pub classes: String,
    /// All of the job's nodes, with their numbers of tasks.
    pub hosts: Vec<(NodeId, u32)>,
}

/// The memory that Maui must find for each task, so that every chunk has enough.
fn mib_per_task(job: &Job) -> u64 {
    let each = |bytes: u64, cores: u32| bytes.div_ceil(u64::from(cores.max(1)) << 20);
    let chunks = job.chunks.iter().zip(&job.chunk_memory).map(|(chunk, bytes)| each(*bytes, chunk.cores));
    match job {
        Job { exclusive: true, .. } => 0,
        Job { pack: true, .. } => each(job.memory(), job.cores()),
        _ => chunks.max().unwrap_or(0),
    }
}

fn disk_per_task(gpus: u32, cores: u32) -> u64 {
    if gpus == 0 { 0 } else { (u64::from(gpus) * DISK_PER_GPU / u64::from(cores.max(1))).max(DISK_MIN) }
}

fn has_even_gpus(job: &Job) -> bool {
    let is_even = |index: usize| {
        let gpus = job.chunk_gpus.get(index).copied().unwrap_or(0);
        u64::from(gpus) * u64::from(job.cores()) == u64::from(job.gpus()) * u64::from(job.chunks[index].cores)
    };
    job.exclusive || job.pack || (0..job.chunks.len()).all(is_even)
}

/// Finds nodes that suit the job both as the queue and as Maui counts it. Whatever is submitted, offered or started
/// under Maui passes through here. A node gives at most `cores_on(node)` cores, and `turn` varies the choice.
pub fn place(
    job: &Job,
    room: &Room<'_>,
    turn: usize,
    cores_on: impl Fn(NodeId) -> u32,
) -> Option<Vec<NodeAllocation>> {
    let mib = has_even_gpus(job).then(|| mib_per_task(job))?;
    let most =
        |node, memory: u64| (memory >> 20).checked_div(mib).unwrap_or(u64::MAX).min(cores_on(node).into());
    room.allocate_within(job, turn, most)
        .or_else(|| (turn > 0).then(|| room.allocate_within(job, 0, most))?)
}

/// Checks that Maui can place a job in `room` if the queue's own scheduler can.
pub fn check(job: &Job, room: &Room<'_>) -> Result<(), Unsupported> {
    if !has_even_gpus(job) {
        return Err(Unsupported::UnevenGpus);
    }
    match mib_per_task(job) {
        mib @ 1.. if place(job, room, 0, |_| u32::MAX).is_none() && room.allocate(job).is_some() => {
            Err(Unsupported::Memory(mib))
        }
        _ => Ok(()),
    }
}

/// The tasks on each node. An exclusive job has all cores of its nodes, which keeps Maui from sharing them.
pub fn hosts_of(job: &Job, slots: &[NodeAllocation], view: &View) -> Vec<(NodeId, u32)> {
    let host = |slot: &NodeAllocation| {
        let whole = view.node(NodeId(slot.node)).filter(|_| job.exclusive);
        (NodeId(slot.node), whole.map_or(slot.cores, |node| node.cpus))
    };
    slots.iter().map(host).collect()
}

impl Tasks {
    /// Only the job's size.
    pub fn of_size(job: &Job) -> Tasks {
        let disk_each = if job.exclusive { 0 } else { disk_per_task(job.gpus(), job.cores()) };
        Tasks { count: job.cores(), mib_each: mib_per_task(job), disk_each, ..Tasks::default() }
    }

    /// Tasks that Maui can put only on the nodes of `slots`.
    pub fn pinned(job: &Job, slots: &[NodeAllocation], view: &View) -> Tasks {
        let hosts = hosts_of(job, slots, view);
        Tasks { count: hosts.iter().map(|(_, tasks)| tasks).sum(), hosts, ..Tasks::of_size(job) }
    }

    /// A job that has nodes. The amounts are never too large for one of them; the nodes' records have the exact rest.
    pub fn of_started(job: &Job, view: &View) -> Tasks {
        let least = |each: fn(&NodeAllocation) -> u64| {
            job.slots.iter().filter(|_| !job.exclusive).map(each).min().unwrap_or(0)
        };
        Tasks {
            mib_each: least(|slot| (slot.memory >> 20) / u64::from(slot.cores.max(1))),
            // A suspended job keeps its GPUs, so Maui must not wait for free ones before it resumes the job.
            disk_each: if job.state() == crate::State::Suspended {
                0
            } else {
                least(|slot| disk_per_task(slot.gpus, slot.cores))
            },
            ..Tasks::pinned(job, &job.slots, view)
        }
    }

    /// Tasks for which every choice of nodes by Maui is right; `None` if WIKI cannot express the job so. `example` is a
    /// placement on idle nodes.
    pub fn unpinned(job: &Job, example: &[NodeAllocation], view: &View) -> Option<Tasks> {
        let needs = |index: usize| {
            let chunk = &job.chunks[index];
            (
                chunk.node,
                chunk.cores,
                job.chunk_memory.get(index),
                job.chunk_gpus.get(index),
                job.chunk_classes.get(index),
            )
        };
        let first = job.chunks.first().filter(|first| first.node.is_none())?;
        if (1..job.chunks.len()).any(|index| needs(index) != needs(0)) {
            return None;
        }
        let tasks =
            Tasks { classes: job.chunk_classes.first().cloned().unwrap_or_default(), ..Tasks::of_size(job) };
        let nodes = example.len() as u32;
        if job.exclusive {
            let (largest, per_node) =
                (example.iter().max_by_key(|slot| slot.cores)?, hosts_of(job, example, view)[0].1);
            let is_candidate = |node: &&Node| {
                has_classes(property(node, CLASS_PROPERTY), &tasks.classes)
                    && (largest.gpus == 0 || gpus_in_table(node) > 0)
            };
            let is_alike = |node: &Node| {
                node.cpus == per_node
                    && node.memory_bytes >= largest.memory
                    && gpus_in_table(node) >= largest.gpus
            };
            let disk_each = if largest.gpus > 0 { DISK_MIN } else { 0 };
            let are_alike = view.nodes.iter().filter(is_candidate).all(is_alike);
            return are_alike.then_some(Tasks {
                count: nodes * per_node,
                nodes,
                per_node,
                disk_each,
                ..tasks
            });
        }
        Some(match job.scatter || job.pack {
            true => Tasks { nodes, per_node: tasks.count / nodes, ..tasks },
            false => Tasks { per_node: if first.cores > 1 { first.cores } else { 0 }, ..tasks },
        })
    }
}

/// The job's chunks on the nodes that Maui has chosen; `None` if they do not fit there as the job requests. `pinned` is
/// the placement that Maui was offered, if any.
pub fn chunks_on(
    job: &Job,
    chosen: &[NodeId],
    pinned: &[NodeAllocation],
    view: &View,
) -> Option<Vec<NodeAllocation>> {
    let mut counts = BTreeMap::new();
    chosen.iter().for_each(|node| *counts.entry(*node).or_insert(0) += 1);
    // The search for unequal chunks is greedy, so it may not find the same placement a second time.
    if counts == BTreeMap::from_iter(hosts_of(job, pinned, view)) {
        return Some(pinned.into());
    }
    let mut slots = place(job, &Room::usable(view), 0, |node| counts.get(&node).copied().unwrap_or(0))?;
    if job.chunks.len() == 1 {
        slots.sort_by_cached_key(|slot| chosen.iter().position(|node| node.0 == slot.node));
    }
    Some(slots)
}
