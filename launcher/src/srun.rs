//! What a launch does differently if it is a *step*: the tasks of one `srun` in a job of the cluster's own queue.

use std::path::PathBuf;

/// Added to the number in [`crate::registry::JobControl::Signal`], this keeps the signal from the ranks' children.
pub const WITHOUT_CHILDREN: i32 = 0x100;

/// The options of a step. Its tasks get Slurm's variables and labels, and its exit code is the highest of theirs.
#[derive(Debug, Default)]
pub struct Step {
    /// The CPUs that each task keeps from the job's other steps; 0 with `--overlap`.
    pub cpus_per_task: u32,
    /// The value of `SLURM_CPUS_ON_NODE` on each node, in the order of the nodes' first tasks.
    pub cpus_on_nodes: Vec<u32>,
    /// The same for `SLURM_GPUS_ON_NODE`.
    pub gpus_on_nodes: Vec<u32>,
    /// The tasks see only that many of the job's GPUs.
    pub has_own_gpus: bool,
    /// The tasks run unbound on a node that cannot bind them.
    pub is_binding_optional: bool,
    /// The file of each task's stdout and stderr, for the streams that have a pattern in the launch.
    pub files: [Vec<PathBuf>; 2],
    /// Those files are not emptied.
    pub appends: bool,
}

/// True if these values of `SLURM_JOB_ID` and `PBS_NODEFILE` are those of one job in the cluster's own queue. A real
/// Slurm would pass on the node file of a job from which it is called, but not with that job's number.
fn is_own_job(id: &str, node_file: &str) -> bool {
    node_file == format!("/run/ssi/admin/spool/{id}/nodes")
}

/// The number of the job that this process runs in, if the cluster's own queue has given it Slurm's variables.
pub fn own_job() -> Option<u64> {
    let (id, node_file) = (std::env::var("SLURM_JOB_ID").ok()?, std::env::var("PBS_NODEFILE").ok()?);
    id.parse().ok().filter(|_| is_own_job(&id, &node_file))
}
