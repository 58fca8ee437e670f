//! Lays the tasks of one `srun` out on the nodes of its job.
//!
//! The numbers of tasks and of nodes depend only on the job and the options. The job's other steps decide only which
//! nodes are taken, how many tasks each gets, and whether the step must wait.

use super::chunks::named_nodes;
use super::error::{Error, Problem};
use super::options::{Memory, Options};
use crate::job::NodeAllocation;
use base::NodeId;
use launcher::hosts::Resolver;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The variables that stand for options of `srun`. Its command line overrides them.
pub const SETTINGS: [(&str, &str); 17] = [
    ("SLURM_HOSTFILE", "nodefile"),
    ("SLURM_STDINMODE", "input"),
    ("SLURM_STDOUTMODE", "output"),
    ("SLURM_STDERRMODE", "error"),
    ("SRUN_CPUS_PER_TASK", "cpus-per-task"),
    ("SLURM_CPU_BIND", "cpu-bind"),
    ("SLURM_DISTRIBUTION", "distribution"),
    ("SLURM_EXPORT_ENV", "export"),
    ("SRUN_EXPORT_ENV", "export"),
    ("SLURM_GPU_BIND", "gpu-bind"),
    ("SLURM_KILL_BAD_EXIT", "kill-on-bad-exit"),
    ("SLURM_LABELIO", "label"),
    ("SLURM_MPI_TYPE", "mpi"),
    ("SLURM_OPEN_MODE", "open-mode"),
    ("SLURM_OVERCOMMIT", "overcommit"),
    ("SLURM_OVERLAP", "overlap"),
    ("SLURM_UNBUFFEREDIO", "unbuffered"),
];
/// The variables that hold the job's request. A step follows them as far as its own options leave room.
pub const DEFAULTS: [(&str, &str); 5] = [
    ("SLURM_NTASKS", "ntasks"),
    ("SLURM_JOB_NUM_NODES", "nodes"),
    ("SLURM_NTASKS_PER_NODE", "ntasks-per-node"),
    ("SLURM_CPUS_PER_TASK", "cpus-per-task"),
    ("SLURM_GPUS_PER_TASK", "gpus-per-task"),
];

/// A step that fits into its job.
#[derive(Debug)]
pub struct Demand {
    /// The nodes that it may use.
    slots: Vec<NodeAllocation>,
    /// Those that it must use.
    named: Vec<NodeId>,
    nodes: u32,
    tasks: u32,
    overcommits: bool,
    is_cyclic: bool,
    /// The step's own `--ntasks-per-node`.
    pub tasks_per_node: Option<u32>,
    /// The CPUs of each task, if the step or the job states them.
    pub cpus_per_task: Option<u32>,
    /// The GPUs of each task, unless each sees all that the job has on its node.
    pub gpus_per_task: Option<u32>,
}

/// Where the tasks of a step run.
#[derive(Debug)]
pub struct Layout {
    /// The step's nodes in the job's order. `ranks` is the number of the step's tasks.
    pub nodes: Vec<NodeAllocation>,
    /// For each task, its index into `nodes`.
    pub tasks: Vec<usize>,
}

fn exceeds(count: impl Into<u64>, what: &'static str) -> Error {
    Problem::ExceedsJob(count.into(), what).at("the step")
}

impl Demand {
    /// `defaults` has the options of [`DEFAULTS`], and `slots` what the job has on each node.
    pub fn new(
        options: &mut Options,
        defaults: &Options,
        mut slots: Vec<NodeAllocation>,
        resolver: &mut Resolver<'_>,
    ) -> Result<Demand, Error> {
        let named = named_nodes("--nodelist", &options.nodelist, resolver)?;
        let excluded = named_nodes("--exclude", &options.exclude, resolver)?;
        slots.drain(..options.relative.min(slots.len()));
        slots.retain(|slot| !excluded.contains(&NodeId(slot.node)));
        if named.iter().any(|node| slots.iter().all(|slot| slot.node != node.0)) {
            return Err(Problem::Expected("only nodes of the job that are not excluded").at("--nodelist"));
        }
        options.count_tasks_by_gpus();
        let is_narrowed =
            options.nodes.is_some() || !named.is_empty() || !excluded.is_empty() || options.relative > 0;
        let each = options.tasks_per_node.or(defaults.tasks_per_node.filter(|_| is_narrowed));
        options.tasks = options.tasks.or(defaults.tasks.filter(|_| each.is_none()));
        let (least, most) = options.node_range(named.len() as u32)?;
        if least as usize > slots.len() {
            return Err(exceeds(least, "nodes"));
        }
        let most = match (options.nodes, options.tasks.and(options.tasks_per_node)) {
            (Some(_), _) => most,
            (None, None) if named.is_empty() => {
                defaults.nodes.map_or(most, |(_, own)| own.clamp(least, most))
            }
            (None, _) => least,
        };
        let nodes = most.min(slots.len() as u32);
        let of_nodes = nodes.saturating_mul(each.unwrap_or(1));
        let of_job = defaults.tasks.filter(|all| each == defaults.tasks_per_node && *all >= nodes);
        let tasks = options.tasks.unwrap_or(of_job.map_or(of_nodes, |all| all.min(of_nodes)));
        let mut demand = Demand {
            slots,
            named,
            nodes,
            tasks,
            overcommits: options.overcommit,
            is_cyclic: options.cyclic == Some(true),
            tasks_per_node: options.tasks_per_node,
            cpus_per_task: options.cpus_per_task,
            gpus_per_task: None,
        };
        // Slurm 22.05 does not pass the job's width on, so its scripts may start a task on each CPU.
        let is_width_open = options.cpus_per_task.is_none() && defaults.cpus_per_task.is_some();
        for width in [options.cpus_per_task.or(defaults.cpus_per_task)]
            .into_iter()
            .chain(is_width_open.then_some(Some(1)))
        {
            for count in (least..=nodes).rev() {
                (demand.cpus_per_task, demand.nodes) = (width, count);
                if let Some(layout) = demand.lay_out(&BTreeMap::new()) {
                    layout.check_memory(options.memory)?;
                    demand.gpus_per_task = layout
                        .gpus_per_task(options, defaults)?
                        .filter(|_| !options.unbound_gpus && !options.without_gpus);
                    return Ok(demand);
                }
            }
        }
        Err(exceeds(u64::from(tasks) * u64::from(options.cpus_per_task.unwrap_or(1)), "CPUs"))
    }

    /// The CPUs that each task occupies. A task with GPUs of its own also occupies their part of the job's CPUs, so
    /// that a step waits for GPUs as it does for CPUs.
    pub fn occupied_by_task(&self) -> u32 {
        let beside_gpus =
            self.slots.iter().filter_map(|slot| slot.cores.checked_div(slot.gpus / self.gpus_per_task?));
        self.cpus_per_task.max(beside_gpus.min()).unwrap_or(1).max(1)
    }

    /// Places the tasks beside the CPUs that are `used` on each node; `None` if they do not fit.
    pub fn lay_out(&self, used: &BTreeMap<u32, u64>) -> Option<Layout> {
        let width = self.occupied_by_task();
        let room = |slot: &NodeAllocation| {
            let free =
                u64::from(slot.cores).saturating_sub(used.get(&slot.node).copied().unwrap_or(0)) as u32;
            let tasks = if self.overcommits && free > 0 { self.tasks } else { free / width };
            let by_gpus = self.gpus_per_task.map_or(u32::MAX, |each| slot.gpus / each);
            tasks.min(by_gpus).min(self.tasks_per_node.unwrap_or(self.tasks))
        };
        // The first nodes are taken if they have room for an even share, and otherwise the freest.
        let choose = |enough: u32| {
            let mut chosen = Vec::from_iter(self.slots.iter().enumerate());
            chosen.sort_by_key(|(_, slot)| {
                Reverse((self.named.contains(&NodeId(slot.node)), room(slot).min(enough)))
            });
            chosen.truncate(self.nodes as usize);
            chosen.sort_by_key(|(position, _)| *position);
            let rooms = || chosen.iter().map(|(_, slot)| u64::from(room(slot)));
            (rooms().all(|room| room > 0) && rooms().sum::<u64>() >= self.tasks.into()).then_some(chosen)
        };
        let chosen = choose(self.tasks.div_ceil(self.nodes)).or_else(|| choose(u32::MAX))?;
        let (mut counts, mut tasks) = (vec![0; chosen.len()], Vec::new());
        // Tasks are dealt out in rounds: first as many as the job has planned for each node, then as many as fit.
        for is_planned in [true, false] {
            let mut open = Vec::from_iter(0..chosen.len());
            while !open.is_empty() {
                open.retain(|&index| {
                    let (_, slot) = chosen[index];
                    let most = if is_planned { room(slot).min(slot.ranks.max(1)) } else { room(slot) };
                    let takes = counts[index] < most
                        && tasks.len() < self.tasks.min(launcher::RANKS_MAX + 1) as usize;
                    counts[index] += u32::from(takes);
                    tasks.extend(takes.then_some(index));
                    takes
                });
            }
        }
        if !self.is_cyclic {
            tasks.sort_unstable();
        }
        let nodes =
            chosen.into_iter().zip(counts).map(|((_, slot), ranks)| NodeAllocation { ranks, ..slot.clone() });
        Some(Layout { nodes: nodes.collect(), tasks })
    }
}

impl Layout {
    fn check_memory(&self, wanted: Option<Memory>) -> Result<(), Error> {
        match wanted {
            Some(Memory::Node(bytes) | Memory::Cpu(bytes))
                if self.nodes.iter().any(|node| (1..bytes).contains(&node.memory)) =>
            {
                Err(exceeds(bytes >> 20, "MiB"))
            }
            _ => Ok(()),
        }
    }

    fn gpus_per_task(&self, options: &Options, defaults: &Options) -> Result<Option<u32>, Error> {
        let suffice =
            |each: &u32| self.nodes.iter().all(|node| node.ranks.saturating_mul(*each) <= node.gpus);
        let (tasks, present) = (self.tasks.len() as u32, self.nodes.iter().map(|node| node.gpus).sum());
        let wanted = options.gpus.max(options.gpus_per_node.saturating_mul(self.nodes.len() as u32));
        let each = match (options.gpus_per_task, wanted) {
            (0, 0) => return Ok(Some(defaults.gpus_per_task).filter(|each| *each > 0).filter(suffice)),
            (0, _) if wanted > present => return Err(exceeds(wanted, "GPUs")),
            (0, _) if self.tasks.len() == self.nodes.len() && wanted.is_multiple_of(tasks) => wanted / tasks,
            (0, _) if wanted == present => return Ok(None),
            (0, _) => {
                return Err(Problem::Unsupported("divide the job's GPUs with --gpus-per-task").at("the step"));
            }
            (each, _) => each,
        };
        if suffice(&each) { Ok(Some(each)) } else { Err(exceeds(tasks.saturating_mul(each), "GPUs")) }
    }
}
