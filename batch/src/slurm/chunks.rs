//! Turns Slurm's counts of nodes, tasks and CPUs into the queue's chunks.
//!
//! A job that only counts tasks gets a chunk for each, on any nodes. One that says anything about its nodes gets a
//! chunk for each node, so its number of nodes is fixed here: the fewest on which it fits if the cluster is idle. As on
//! an idle cluster under Slurm, its first nodes are filled, and each of the others gets at least one task.

use super::error::{Error, Problem};
use super::options::{Memory, Options};
use crate::allocation::{CLASS_PROPERTY, gpus_of, has_classes};
use crate::job::{CHUNKS_MAX, Job, ResourceChunk};
use admin::wire::{Node, View};
use base::NodeId;
use launcher::hosts::Resolver;

/// One set of a chunk.
#[derive(Clone, Copy, PartialEq)]
struct Set {
    node: Option<u32>,
    tasks: u32,
    cpus: u32,
    gpus: u32,
    memory: u64,
}

impl Set {
    fn fits(&self, node: &Node) -> bool {
        self.node.is_none_or(|named| named == node.id)
            && self.cpus <= node.cpus
            && self.memory <= node.memory_bytes
            && self.gpus <= gpus_of(node)
    }
}

/// The different nodes of a host list or host file, in the order of their numbers.
pub(super) fn named_nodes(
    option: &str,
    list: &str,
    resolver: &mut Resolver<'_>,
) -> Result<Vec<NodeId>, Error> {
    let hosts = match list {
        "" => Ok(Vec::new()),
        _ if list.contains('/') => resolver.file(list.as_ref()),
        _ => resolver.list(list, list),
    };
    let hosts = hosts.map_err(|error| Problem::Host(error).at(option))?;
    Ok(Vec::from_iter(std::collections::BTreeSet::from_iter(hosts.iter().map(|host| host.node))))
}

/// The part of `total` that falls to one of `parts`, of which the first get the remainder.
fn even_share(total: u32, parts: u32, index: u32) -> u32 {
    total / parts + u32::from(index < total % parts)
}

/// The same if each part takes up to `most`, but leaves one for each later part.
fn filling_share(total: u32, parts: u32, index: u32, most: u32) -> u32 {
    let extra = most.saturating_sub(1);
    u32::from(index < total)
        + total.saturating_sub(parts).saturating_sub(index.saturating_mul(extra)).min(extra)
}

/// True if each set finds a node of its own. The sets are in descending order, and each takes the smallest node.
fn all_fit(sets: &[Set], mut nodes: Vec<&Node>) -> bool {
    nodes.sort_by_key(|node| (node.cpus, node.memory_bytes));
    sets.iter()
        .all(|set| nodes.iter().position(|node| set.fits(node)).map(|index| nodes.remove(index)).is_some())
}

impl Options {
    /// Derives the numbers of tasks that follow from those of GPUs.
    pub(super) fn count_tasks_by_gpus(&mut self) {
        self.gpus_per_task = self.gpus_per_task.max(self.task_per_gpu.into());
        if self.tasks.or(self.tasks_per_node).is_none() {
            let tasks = |gpus: u32| gpus.checked_div(self.gpus_per_task).filter(|tasks| *tasks > 0);
            (self.tasks, self.tasks_per_node) = (tasks(self.gpus), tasks(self.gpus_per_node));
        }
    }

    /// What `tasks` tasks and at least `gpus` GPUs need on one of the `nodes`.
    fn set_for(&self, node: Option<u32>, tasks: u32, gpus: u32, nodes: &[&Node]) -> Set {
        let width = self.cpus_per_task.unwrap_or(1);
        let gpus = gpus.max(self.gpus_per_node).max(tasks.saturating_mul(self.gpus_per_task));
        let cpus = if self.overcommit { width } else { tasks.saturating_mul(width) };
        let cpus = cpus.max(self.min_cpus).max(gpus.saturating_mul(self.cpus_per_gpu));
        let memory = |cpus: u32| match self.memory {
            Some(Memory::Node(bytes)) => bytes,
            Some(Memory::Cpu(bytes)) => bytes.saturating_mul(cpus.into()),
            Some(Memory::Gpu(bytes)) => bytes.saturating_mul(gpus.into()),
            None => 0,
        };
        let mut set = Set { node, tasks, cpus, gpus, memory: memory(cpus) };
        let wants_all_memory = matches!(self.memory, Some(Memory::Node(0)));
        if !self.job.exclusive && !wants_all_memory {
            return set;
        }
        // "All of a node" is as much as the smallest suitable node has.
        let sizes = nodes
            .iter()
            .filter(|node| set.fits(node))
            .map(|node| (node.cpus, node.memory_bytes >> 20 << 20, gpus_of(node)));
        match sizes.reduce(|one, other| (one.0.min(other.0), one.1.min(other.1), one.2.min(other.2))) {
            Some((cpus, bytes, gpus)) if self.job.exclusive => {
                (set.cpus, set.gpus, set.memory) = (cpus, gpus, memory(cpus).min(bytes));
                if self.tasks.or(self.tasks_per_node).is_none() {
                    set.tasks = cpus / width;
                }
            }
            // Maui counts whole MiB for each core.
            Some((_, bytes, _)) => set.memory = bytes - bytes % (u64::from(cpus) << 20),
            None => {}
        }
        set
    }

    /// The sets of a job on exactly `count` nodes.
    fn sets_on(&self, count: u32, named: &[NodeId], nodes: &[&Node]) -> Vec<Set> {
        let set = |index: u32| {
            let tasks =
                self.tasks.map_or(self.tasks_per_node.unwrap_or(1), |all| even_share(all, count, index));
            self.set_for(
                named.get(index as usize).map(|node| node.0),
                tasks,
                even_share(self.gpus, count, index),
                nodes,
            )
        };
        (0..count).map(set).collect()
    }

    /// Moves the tasks and GPUs of the `even` sets to the first ones, as far as the smallest suitable node allows.
    /// `None` if they must stay even.
    fn fill_first(&self, even: &[Set], nodes: &[&Node]) -> Option<Vec<Set>> {
        let (count, tasks) =
            (even.len() as u32, even.iter().fold(0, |sum, set| set.tasks.saturating_add(sum)));
        let gpus = if self.gpus > tasks.saturating_mul(self.gpus_per_task) { self.gpus } else { 0 };
        if self.spreads
            || self.job.exclusive
            || self.overcommit
            || self.min_cpus + self.cpus_per_gpu > 0
            || gpus > 0 && self.gpus_per_task + self.gpus_per_node > 0
        {
            return None;
        }
        let is_suitable = |node: &&Node| even.iter().any(|set| Set { node: set.node, ..even[0] }.fits(node));
        let suitable = Vec::from_iter(nodes.iter().copied().filter(is_suitable));
        let most_gpus = suitable.iter().map(|node| gpus_of(node)).min()?;
        let fits_everywhere = |tasks: &u32| {
            let set = self.set_for(None, *tasks, 0, nodes);
            suitable.iter().all(|node| set.fits(node))
        };
        let most =
            (even[0].tasks..=self.tasks_per_node.unwrap_or(tasks)).take_while(fits_everywhere).last()?;
        let filled = Vec::from_iter(even.iter().zip(0..).map(|(set, index)| {
            let share = |total, most| filling_share(total, count, index, most);
            self.set_for(set.node, share(tasks, most), share(gpus, most_gpus), nodes)
        }));
        all_fit(&filled, nodes.into()).then_some(filled)
    }

    /// The fewest and the most nodes that the options allow.
    pub(super) fn node_range(&mut self, named: u32) -> Result<(u32, u32), Error> {
        let (mut least, mut most) = self.nodes.unwrap_or((1, launcher::RANKS_MAX));
        if let Some(tasks) = self.tasks {
            if tasks < least {
                self.warnings.push(format!("{tasks} tasks cannot use {least} nodes, so they get {tasks}"));
            }
            (least, most) = (least.min(tasks), most.min(tasks));
            let each = self.tasks_per_node.unwrap_or(tasks);
            least = least.max(tasks.div_ceil(each));
            if least > most {
                return Err(Problem::TasksPerNode { tasks, nodes: most, each }.at("--nodes"));
            }
        }
        if named > most {
            return Err(Problem::Expected("no more nodes than --nodes and --ntasks allow").at("--nodelist"));
        }
        Ok((least.max(named), most))
    }

    /// Gives `job` its chunks.
    pub(super) fn place(
        &mut self,
        job: &mut Job,
        view: &View,
        resolver: &mut Resolver<'_>,
    ) -> Result<(), Error> {
        if !self.exclude.is_empty() {
            return Err(
                Problem::Unsupported("choose a job's nodes with --nodelist or --constraint").at("--exclude")
            );
        }
        self.count_tasks_by_gpus();
        let classes = [&self.constraint[..], &self.gpu_class].join(",").trim_matches(',').to_owned();
        let is_of_class = |node: &&Node| {
            has_classes(
                node.info.iter().find(|own| own.key == CLASS_PROPERTY).map_or("", |own| &own.value),
                &classes,
            )
        };
        let nodes = Vec::from_iter(view.nodes.iter().filter(is_of_class));
        let named = named_nodes("--nodelist", &self.nodelist, resolver)?;
        job.scatter = self.nodes.is_some()
            || self.tasks_per_node.is_some()
            || !named.is_empty()
            || matches!(self.memory, Some(Memory::Node(_)))
            || self.gpus + self.gpus_per_node + self.min_cpus > 0
            || self.overcommit
            || job.exclusive;
        let sets = if job.scatter {
            let (least, most) = self.node_range(named.len() as u32)?;
            let least = least.max(self.gpus.checked_div(self.gpus_per_node).unwrap_or(0).min(most));
            let mut layouts =
                (least..=most.min(nodes.len() as u32)).map(|count| self.sets_on(count, &named, &nodes));
            // The queue refuses a job that fits nowhere, and says what the cluster has.
            layouts.find(|sets| all_fit(sets, nodes.clone())).map_or_else(
                || self.sets_on(least, &named, &nodes),
                |even| self.fill_first(&even, &nodes).unwrap_or(even),
            )
        } else {
            vec![self.set_for(None, 1, 0, &nodes); self.tasks.unwrap_or(1) as usize]
        };
        if self.gpus > 0 && sets.iter().any(|set| set.gpus == 0) {
            return Err(Problem::Expected("at least one GPU for each of the job's nodes").at("--gpus"));
        }
        let (has_memory, has_gpus) =
            (sets.iter().any(|set| set.memory > 0), sets.iter().any(|set| set.gpus > 0));
        for equal in sets.chunk_by(Set::eq) {
            let Set { node, tasks, cpus, gpus, memory } = equal[0];
            job.chunks.push(ResourceChunk { count: equal.len() as u32, cores: cpus, ranks: tasks, node });
            job.chunk_memory.extend(has_memory.then_some(memory));
            job.chunk_gpus.extend(has_gpus.then_some(gpus));
            job.chunk_classes.extend((!classes.is_empty()).then(|| classes.clone()));
        }
        if job.chunks.len() > CHUNKS_MAX {
            return Err(Problem::Expected("at most 64 nodes; give more of them a class").at("--nodelist"));
        }
        Ok(())
    }
}
