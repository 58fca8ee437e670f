//! Slurm's environment variables, and the output of `scontrol`.

use super::{Allocation, BatchSystem, CommandError, output_of, variable};
use crate::hosts::{Error, HostListErrorKind, Resolver, count, expand, split_list};
use std::collections::{BTreeSet, HashMap};
use std::process::Command;

/// The nodes of a real Slurm's job.
pub fn node_list() -> Option<String> {
    variable("SLURM_JOB_NODELIST")
        .or_else(|| variable("SLURM_NODELIST"))
        .filter(|_| crate::srun::own_job().is_none())
}

pub fn allocation(list: &str, resolver: &mut Resolver<'_>) -> Result<Allocation, Error> {
    let mut hosts = resolver.list("SLURM_JOB_NODELIST", list)?;
    let per_node = |name| {
        variable(name).map(|text| counts(&text, hosts.len()).map_err(|problem| problem.at(name))).transpose()
    };
    let (tasks, cpus) = (per_node("SLURM_TASKS_PER_NODE")?, per_node("SLURM_JOB_CPUS_PER_NODE")?);
    for (index, host) in hosts.iter_mut().enumerate() {
        let [tasks, cpus] = [&tasks, &cpus].map(|counts| counts.as_ref().map(|counts| counts[index]));
        (host.slots, host.max_slots) = (tasks.or(cpus).or(Some(1)), tasks.max(cpus));
    }
    let job = variable("SLURM_JOB_ID").or_else(|| variable("SLURM_JOBID")).unwrap_or_default();
    Ok(Allocation { system: BatchSystem::Slurm, job, hosts })
}

/// `2(x3),1` as one count for each node.
fn counts(text: &str, nodes: usize) -> Result<Vec<u32>, HostListErrorKind> {
    let mut counts = Vec::new();
    for part in text.split(',') {
        let (each, times) =
            part.strip_suffix(')').and_then(|part| part.split_once("(x")).unwrap_or((part, "1"));
        counts.extend(std::iter::repeat_n(count(each)?, count(times)? as usize));
        counts.truncate(nodes + 1);
    }
    if counts.len() == nodes { Ok(counts) } else { Err(HostListErrorKind::Counts(nodes)) }
}

pub fn show_job(job: &str) -> Result<String, CommandError> {
    output_of(Command::new("scontrol").args(["--details", "show", "job", job]))
}

pub fn show_config() -> Result<String, CommandError> {
    output_of(Command::new("scontrol").args(["show", "config"]))
}

/// The lines about `job` in the output of `scontrol`. If an array task's id equals the array's id, that output has the other tasks too.
fn record<'a>(shown: &'a str, job: &str) -> impl Iterator<Item = &'a str> {
    let head = format!("JobId={job} ");
    let lines = shown.lines().skip_while(move |line| !line.starts_with(&head)).skip(1);
    lines.take_while(|line| !line.starts_with("JobId=")).map(str::trim)
}

pub fn has_ended(shown: &str, job: &str) -> bool {
    let state = record(shown, job).find_map(|line| line.strip_prefix("JobState=")?.split(' ').next());
    state.is_some_and(|state| !matches!(state, "RUNNING" | "SUSPENDED" | "CONFIGURING" | "RESIZING"))
}

/// A Slurm job's resources on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// The allocated CPUs. Slurm numbers them by socket, core and thread, like hwloc's logical indices.
    pub cpus: Vec<u32>,
    /// Indices among all GPUs of the node.
    pub gpus: Vec<u32>,
}

/// `0-1,4` as numbers.
fn indices(list: &str) -> Vec<u32> {
    expand(&format!("[{list}]")).unwrap_or_default().iter().filter_map(|id| id.parse().ok()).collect()
}

/// The GPUs in `gpu:a100:2(IDX:0,3),nic:1(IDX:0)`. A shard or an MPS share is on the GPU of its index too.
fn gpus(gres: &str) -> Vec<u32> {
    let items = gres.split(')').filter_map(|item| item.split_once("(IDX:"));
    let is_gpu = |names: &str| {
        let name = names.rsplit(',').next().unwrap_or_default().trim_start_matches("gres/");
        matches!(name.split(':').next(), Some("gpu" | "mps" | "shard"))
    };
    let found: BTreeSet<u32> =
        items.filter(|(names, _)| is_gpu(names)).flat_map(|(_, list)| indices(list)).collect();
    found.into_iter().collect()
}

/// The job's resources, by node name.
pub fn resources(shown: &str, job: &str) -> HashMap<String, Resources> {
    let mut by_node = HashMap::new();
    for (nodes, rest) in
        record(shown, job).filter_map(|line| line.strip_prefix("Nodes=")?.split_once(" CPU_IDs="))
    {
        let gres =
            rest.split(' ').find_map(|field| field.strip_prefix("GRES=").or(field.strip_prefix("GRES_IDX=")));
        let resources = Resources {
            cpus: indices(rest.split(' ').next().unwrap_or_default()),
            gpus: gpus(gres.unwrap_or_default()),
        };
        by_node.extend(split_list(nodes).flat_map(expand).flatten().map(|name| (name, resources.clone())));
    }
    by_node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_counts_expand() {
        assert_eq!(counts("2(x3),1", 4).unwrap(), [2, 2, 2, 1]);
        for bad in ["2(x3)", "2(x5)", "2(x", "", "0(x4)"] {
            assert!(counts(bad, 4).is_err(), "{bad}");
        }
    }

    #[test]
    fn gpus_are_told_from_other_generic_resources() {
        assert_eq!(gpus("gpu:a100:2(IDX:0,3),nic:1(IDX:1),bandwidth(CNT:4),gpu:t4:2(IDX:4-5)"), [0, 3, 4, 5]);
        assert_eq!(gpus("scratch:10,gpu(IDX:2)"), [2]);
        assert_eq!([gpus(""), gpus("gpu:0(IDX:N/A)"), gpus("gpumem:1(IDX:0)")], [[0; 0]; 3]);
    }

    proptest::proptest! {
        #[test]
        fn any_gres_text_gives_ascending_indices(text in "(gpu|nic|:|,|[(]IDX:|[)]|-|[0-9]|é){0,16}") {
            proptest::prop_assert!(gpus(&text).is_sorted());
        }
    }

    #[test]
    fn only_our_task_of_an_array_is_read() {
        let shown = "JobId=7 JobName=a\n JobState=RUNNING Reason=None\n  Nodes=n[1,3],m CPU_IDs=0-1,4 Mem=0\n\n\
                     JobId=8 JobName=a\n JobState=CANCELLED Reason=None\n  Nodes=m CPU_IDs=9 Mem=0\n";
        let expected = Resources { cpus: vec![0, 1, 4], gpus: Vec::new() };
        assert_eq!(
            resources(shown, "7"),
            ["n1", "n3", "m"].map(|name| (name.into(), expected.clone())).into()
        );
        assert_eq!((has_ended(shown, "7"), has_ended(shown, "8")), (false, true));
    }
}
