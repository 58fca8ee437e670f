//! What the script of a job with [`SlurmOptions`] gets from its run: variables, and the names of its files.

use crate::job::{Job, NodeAllocation, SlurmOptions, Submission};
use crate::pattern::Writer;
use base::NodeId;
use launcher::hostlist;
use membership::View;
use std::ffi::OsString;

/// The variables of PBS that such a job keeps, because SSI's own commands read them. From the others, programs would
/// conclude that they run under PBS.
const KEPT: [&str; 2] = ["PBS_JOBID", "PBS_NODEFILE"];

/// Goes before the runner's wrapper, and has its arguments. Like Slurm since 23.02, it creates the directories of the
/// output files, but not the job's own directory.
pub const CREATE_DIRECTORIES: &str = r#"for ssi_log in "$1" "$3"; do
    [ -d "${ssi_log%/*}/" ] || [ ! -d "$5" ] || command -p mkdir -p "${ssi_log%/*}"
done
"#;

pub fn keeps_variable(name: &str) -> bool {
    KEPT.contains(&name) || !name.starts_with("PBS_") && name != "NCPUS"
}

/// The script's file for this pattern.
pub fn path(job: &Job, options: &SlurmOptions, pattern: &[u8]) -> OsString {
    Writer { job, user: &options.user, node: &options.first_node, node_index: 0, step: None, task: 0 }
        .expand(pattern)
}

/// Gives an exclusive job all CPUs of its nodes, which may be larger than those that its submission has counted on.
pub fn with_usable_cpus(mut job: Job, view: &View) -> Job {
    for slot in job.slots.iter_mut().filter(|_| job.exclusive) {
        slot.cores = view.node(NodeId(slot.node)).map_or(0, |node| node.cpus).max(slot.cores);
    }
    job
}

/// Adds what was unknown at the submission, or may have been altered since. Other kinds of job stay as they are.
pub fn describe_run(Submission { job, payload }: &mut Submission, view: &View) {
    let Some(options) = SlurmOptions::of(&payload.env) else { return };
    let job = with_usable_cpus(job.clone(), view);
    let Some(first) = job.slots.first() else { return };
    let node = |slot: &NodeAllocation| view.node(NodeId(slot.node));
    let names = Vec::from_iter(job.slots.iter().map(|slot| node(slot).map_or("", |node| &node.name)));
    let states_tasks = payload.env.iter().any(|pair| pair.starts_with(b"SLURM_NTASKS="));
    let mut set = |names: &[&str], value: &dyn std::fmt::Display| {
        payload.env.extend(names.iter().map(|name| format!("SLURM_{name}={value}").into_bytes()));
    };
    set(&["JOB_ID", "JOBID"], &job.number);
    set(&["JOB_NAME"], &job.name);
    set(&["JOB_UID"], &job.uid);
    set(&["JOB_GID"], &job.gid);
    set(&["JOB_NODELIST", "NODELIST"], &hostlist::compress(&names));
    set(&["JOB_NUM_NODES", "NNODES"], &names.len());
    set(&["TASKS_PER_NODE"], &hostlist::counts(job.slots.iter().map(|slot| slot.ranks)));
    set(&["JOB_CPUS_PER_NODE"], &hostlist::counts(job.slots.iter().map(|slot| slot.cores)));
    set(&["CPUS_ON_NODE"], &first.cores);
    set(&["PROCID", "LOCALID", "NODEID", "GTIDS"], &0);
    set(&["JOB_START_TIME"], &job.started.unwrap_or(0));
    if let Some((start, limit)) = job.started.zip(job.walltime) {
        set(&["JOB_END_TIME"], &start.saturating_add(limit));
    }
    if states_tasks {
        set(&["NTASKS", "NPROCS"], &job.ranks());
    }
    if !job.account.is_empty() {
        set(&["JOB_ACCOUNT"], &job.account);
    }
    if job.restarts > 0 {
        set(&["RESTART_COUNT"], &job.restarts);
    }
    if first.gpus > 0 {
        set(&["GPUS_ON_NODE"], &first.gpus);
        set(&["JOB_GPUS"], &Vec::from_iter(first.gpu_indices.iter().map(u32::to_string)).join(","));
    }
    if let Some(subjob) = job.subjob {
        set(&["ARRAY_JOB_ID"], &subjob.array);
        set(&["ARRAY_TASK_ID"], &subjob.index);
    }
    payload.env.push(format!("SLURMD_NODENAME={}", names[0]).into());
    SlurmOptions { first_node: names[0].into(), ..options }.store_in(&mut payload.env);
}
