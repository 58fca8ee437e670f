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
use prost::Message;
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
pub const DEFAULTS: [(&str, &str); 7] = [
    ("SLURM_NTASKS", "ntasks"),
    ("SLURM_JOB_NUM_NODES", "nodes"),
    ("SLURM_NTASKS_PER_NODE", "ntasks-per-node"),
    ("SLURM_CPUS_PER_TASK", "cpus-per-task"),
    ("SLURM_GPUS_PER_TASK", "gpus-per-task"),
    ("SLURM_GPUS_PER_NODE", "gpus-per-node"),
    ("SLURM_GPUS", "gpus"),
];

/// Numbers of CPUs and GPUs on one node.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Amount {
    #[prost(uint32, tag = "1")]
    pub cpus: u32,
    #[prost(uint32, tag = "2")]
    pub gpus: u32,
}

/// What the job's other steps leave free. A node without an entry is idle.
#[derive(Message)]
pub struct Free {
    #[prost(btree_map = "uint32, message", tag = "1")]
    pub(super) nodes: BTreeMap<u32, Amount>,
}

/// The GPUs that a step occupies. If all numbers are zero, it occupies none, and sees all that the job has.
#[derive(Clone, Copy, PartialEq, Message)]
struct Gpus {
    #[prost(uint32, tag = "1")]
    per_task: u32,
    #[prost(uint32, tag = "2")]
    per_node: u32,
    #[prost(uint32, tag = "3")]
    total: u32,
}

impl Gpus {
    /// The most specific request of these options.
    fn of(options: &Options) -> Gpus {
        match (options.gpus_per_task, options.gpus_per_node) {
            (0, 0) => Gpus { total: options.gpus, ..Gpus::default() },
            (0, per_node) => Gpus { per_node, ..Gpus::default() },
            (per_task, _) => Gpus { per_task, ..Gpus::default() },
        }
    }

    /// The fewest for `tasks` tasks on the node of `slot`.
    fn least(self, slot: &NodeAllocation, tasks: u32) -> u32 {
        self.per_task.saturating_mul(tasks).max(self.per_node).max(self.total.min(slot.gpus).min(1))
    }

    fn count(self, layout: &Layout) -> u64 {
        layout
            .nodes
            .iter()
            .map(|node| u64::from(self.least(node, node.ranks)))
            .sum::<u64>()
            .max(self.total.into())
    }
}

/// A step that fits into its job. An `srun` on another node sends it to the job's first.
#[derive(Message)]
pub struct Demand {
    /// The nodes that it may use.
    #[prost(message, repeated, tag = "1")]
    pub(super) slots: Vec<NodeAllocation>,
    /// Those that it must use.
    #[prost(uint32, repeated, tag = "2")]
    named: Vec<u32>,
    #[prost(uint32, tag = "3")]
    nodes: u32,
    #[prost(uint32, tag = "4")]
    tasks: u32,
    #[prost(bool, tag = "5")]
    overcommits: bool,
    #[prost(bool, tag = "6")]
    is_cyclic: bool,
    /// The step's own `--ntasks-per-node`.
    #[prost(uint32, optional, tag = "7")]
    pub tasks_per_node: Option<u32>,
    /// The CPUs of each task, if the step or the job states them.
    #[prost(uint32, optional, tag = "8")]
    pub cpus_per_task: Option<u32>,
    #[prost(message, required, tag = "9")]
    gpus: Gpus,
    /// It neither waits for other steps nor holds them up.
    #[prost(bool, tag = "10")]
    pub(super) overlaps: bool,
}

/// Where the tasks of a step run.
#[derive(Debug)]
pub struct Layout {
    /// The step's nodes in the job's order. `ranks` and `gpus` are the step's own numbers.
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
            named: named.iter().map(|node| node.0).collect(),
            nodes,
            tasks,
            overcommits: options.overcommit,
            is_cyclic: options.cyclic == Some(true),
            tasks_per_node: options.tasks_per_node,
            cpus_per_task: options.cpus_per_task,
            gpus: Gpus::default(),
            overlaps: options.overlap,
        };
        // Slurm 22.05 does not pass the job's width on, so its scripts may start a task on each CPU.
        let is_width_open = options.cpus_per_task.is_none() && defaults.cpus_per_task.is_some();
        for width in [options.cpus_per_task.or(defaults.cpus_per_task)]
            .into_iter()
            .chain(is_width_open.then_some(Some(1)))
        {
            for count in (least..=nodes).rev() {
                (demand.cpus_per_task, demand.nodes) = (width, count);
                if let Some(layout) = demand.lay_out(&Free::default()) {
                    layout.check_memory(options.memory)?;
                    demand.add_gpus(options, defaults, &layout)?;
                    return Ok(demand);
                }
            }
        }
        Err(exceeds(u64::from(tasks) * u64::from(options.cpus_per_task.unwrap_or(1)), "CPUs"))
    }

    /// Adds the step's own request for GPUs, or else the job's if that fits. `layout` is the step's without GPUs.
    fn add_gpus(&mut self, options: &Options, defaults: &Options, layout: &Layout) -> Result<(), Error> {
        if options.without_gpus {
            return Ok(());
        }
        self.gpus = Gpus::of(options);
        if self.has_own_gpus() {
            let count = self.gpus.count(layout);
            if (1..count).contains(&self.gpus.total.into()) {
                return Err(Problem::Expected("at least one GPU for each of the step's nodes").at("--gpus"));
            }
            return self.lay_out(&Free::default()).map(drop).ok_or_else(|| exceeds(count, "GPUs"));
        }
        self.gpus = Gpus::of(defaults);
        self.gpus.total = self.gpus.total.min(layout.nodes.iter().map(|node| node.gpus).sum());
        if self.lay_out(&Free::default()).is_none() {
            self.gpus = Gpus::default();
        }
        Ok(())
    }

    /// True if the tasks see only the GPUs that the step occupies.
    pub fn has_own_gpus(&self) -> bool {
        self.gpus != Gpus::default()
    }

    /// The GPUs of each task, unless those of a node share theirs.
    pub fn gpus_per_task(&self) -> Option<u32> {
        Some(self.gpus.per_task).filter(|each| *each > 0)
    }

    /// The CPUs that each task occupies.
    pub fn occupied_by_task(&self) -> u32 {
        self.cpus_per_task.unwrap_or(1).max(1)
    }

    /// What the step occupies on a node of its layout. With `--overcommit`, that may be more CPUs than there are.
    pub(super) fn occupied_on(&self, node: &NodeAllocation) -> Amount {
        let gpus = if self.has_own_gpus() { node.gpus } else { 0 };
        Amount { cpus: node.ranks.saturating_mul(self.occupied_by_task()), gpus }
    }

    /// Places the tasks on what is `free`; `None` if they do not fit.
    pub fn lay_out(&self, free: &Free) -> Option<Layout> {
        let free = |slot: &NodeAllocation| {
            free.nodes.get(&slot.node).copied().unwrap_or(Amount { cpus: slot.cores, gpus: slot.gpus })
        };
        let room = |slot: &NodeAllocation| {
            let Amount { cpus, gpus } = free(slot);
            if gpus < self.gpus.least(slot, 1) {
                return 0;
            }
            let tasks =
                if self.overcommits && cpus > 0 { self.tasks } else { cpus / self.occupied_by_task() };
            let by_gpus = gpus.checked_div(self.gpus.per_task).unwrap_or(u32::MAX);
            tasks.min(by_gpus).min(self.tasks_per_node.unwrap_or(self.tasks))
        };
        // The first nodes are taken if they have room for an even share, and otherwise the freest.
        let choose = |parts: u32| {
            let [tasks, gpus] = [self.tasks, self.gpus.total].map(|all| all.div_ceil(parts));
            let mut chosen = Vec::from_iter(self.slots.iter().enumerate());
            chosen.sort_by_key(|(_, slot)| {
                Reverse((self.named.contains(&slot.node), room(slot).min(tasks), free(slot).gpus.min(gpus)))
            });
            chosen.truncate(self.nodes as usize);
            chosen.sort_by_key(|(position, _)| *position);
            let rooms = || chosen.iter().map(|(_, slot)| u64::from(room(slot)));
            let has_gpus = chosen.iter().map(|(_, slot)| free(slot).gpus).sum::<u32>() >= self.gpus.total;
            (has_gpus && rooms().all(|room| room > 0) && rooms().sum::<u64>() >= self.tasks.into())
                .then_some(chosen)
        };
        let chosen = choose(self.nodes).or_else(|| choose(1))?;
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
        // As in Slurm, the first nodes get all GPUs of `--gpus` that the others can spare.
        let mut spare =
            self.gpus.total.saturating_sub(chosen.iter().map(|(_, slot)| self.gpus.least(slot, 1)).sum());
        let nodes = chosen.into_iter().zip(counts).map(|((_, slot), ranks)| {
            let least = self.gpus.least(slot, ranks);
            let extra = spare.min(free(slot).gpus - least);
            spare -= extra;
            NodeAllocation {
                ranks,
                gpus: if self.has_own_gpus() { least + extra } else { slot.gpus },
                ..slot.clone()
            }
        });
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
}
