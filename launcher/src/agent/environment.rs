//! The variables that tell a rank its place in the job and how to reach PMI.

use super::gpus::RankGpus;
use super::spawn::{PMI_FD, c_string};
use crate::protocol::{LaunchPlan, PlanNode, PmiMode};
use bytes::Bytes;
use pm::environment::{has, replace};
use std::ffi::CString;
use std::path::Path;

/// Prefixes of the variables that an enclosing job may have set for its own ranks.
const STALE: [&str; 20] = [
    "PMI_FD=",
    "PMI_PORT=",
    "PMI_ID=",
    "PMI_RANK=",
    "PMI_SIZE=",
    "MPI_LOCAL",
    "SSI_JOB_ID=",
    "SSI_RANK0_HOST=",
    "OMPI_COMM_WORLD_",
    "PMIX_NAMESPACE=",
    "PMIX_RANK=",
    "PMIX_SERVER_",
    "PMIX_HOSTNAME=",
    "PMIX_GDS_MODULE=",
    "PMIX_SECURITY_MODE=",
    "PMIX_BFROP_",
    "PMIX_DSTORE_",
    "JSM_JSRUN_PORT=",
    "OMPI_MCA_btl_vader_backing_directory=/dev/shm/ssi-job-",
    "OMPI_MCA_btl_sm_backing_directory=/dev/shm/ssi-job-",
];

/// The variables that tell a rank that it was started by MPI_Comm_spawn.
const OF_SPAWNED: [&str; 2] = ["PMI_SPAWNED=", "OMPI_PARENT_PORT="];

const THREADS: &str = "OMP_NUM_THREADS=";

fn host_of_rank_0(plan: &LaunchPlan) -> &str {
    &plan.nodes[plan.placement[0] as usize].name
}

/// The tasks of `srun` lack Open MPI's variables, from which JAX would conclude that `mpirun` has started them.
fn is_given(plan: &LaunchPlan, pair: &str) -> bool {
    !(plan.is_step && pair.starts_with("OMPI_COMM_WORLD_"))
}

pub fn has_pmi1(plan: &LaunchPlan) -> bool {
    matches!(plan.mpi(), PmiMode::Auto | PmiMode::Pmi1)
}

/// The environment that the local ranks of one program share. `added` does not override the user's settings.
pub fn of_app(plan: &LaunchPlan, node: u32, app: usize, local_size: usize, added: &[String]) -> Vec<CString> {
    let PlanNode { name, env: of_node, threads, .. } = &plan.nodes[node as usize];
    let dropped: Vec<&str> = STALE
        .into_iter()
        .chain((!threads.is_empty()).then_some(THREADS))
        .chain(OF_SPAWNED.into_iter().filter(|_| plan.world == 0))
        .collect();
    let mut env = plan.apps[app].env.clone();
    env.retain(|pair| !dropped.iter().any(|prefix| pair.starts_with(prefix.as_bytes())));
    replace(&mut env, of_node.iter().cloned().map(Bytes::from));
    let size = plan.placement.len();
    let ours = [
        format!("SSI_JOB_ID={}", plan.job),
        format!("SSI_RANK0_HOST={}", host_of_rank_0(plan)),
        format!("MPI_LOCALNRANKS={local_size}"),
        format!("OMPI_COMM_WORLD_SIZE={size}"),
        format!("OMPI_COMM_WORLD_LOCAL_SIZE={local_size}"),
    ];
    env.extend(ours.into_iter().filter(|pair| is_given(plan, pair)).map(Bytes::from));
    if plan.is_of_sbatch {
        let tasks = Vec::from_iter(plan.ranks_of(node).iter().map(u32::to_string)).join(",");
        let place = [
            format!("SLURM_NODEID={node}"),
            format!("SLURM_GTIDS={tasks}"),
            format!("SLURM_NNODES={}", plan.nodes.len()),
            format!("SLURMD_NODENAME={name}"),
        ];
        replace(&mut env, place.map(Bytes::from));
        if has(&env, "SLURM_NTASKS") {
            replace(
                &mut env,
                [format!("SLURM_NTASKS={size}"), format!("SLURM_NPROCS={size}")].map(Bytes::from),
            );
        }
    }
    env.extend(has_pmi1(plan).then(|| format!("PMI_FD={PMI_FD}").into()));
    // MPICH 5 refuses to start if it finds both PMI_SIZE and PMIx, unless it is told which to use.
    env.extend((plan.mpi() != PmiMode::Pmix).then(|| format!("PMI_SIZE={size}").into()));
    let version = (plan.mpi() == PmiMode::Auto).then_some("MPIR_CVAR_PMI_VERSION=1");
    let mut torch = Vec::new();
    if plan.for_torch {
        replace(&mut env, of_torchrun(plan, node).map(Bytes::from));
        torch =
            vec![format!("MASTER_ADDR={}", host_of_rank_0(plan)), "TORCH_NCCL_ASYNC_ERROR_HANDLING=1".into()];
        // Unbound ranks would each start a thread for every core of the node.
        torch.extend((local_size > 1 && plan.binding.is_none()).then(|| format!("{THREADS}1")));
    }
    let added = added.iter().chain(&torch);
    for pair in added.map(String::as_str).chain(version).chain((plan.world != 0).then_some("PMI_SPAWNED=1")) {
        if !has(&env, pair) {
            env.push(pair.to_owned().into());
        }
    }
    env.iter().map(c_string).collect()
}

/// What torchrun tells all ranks of a node. Lightning starts further ranks itself unless it finds the id of a run.
fn of_torchrun(plan: &LaunchPlan, node: u32) -> [String; 8] {
    [
        format!("GROUP_RANK={node}"),
        format!("GROUP_WORLD_SIZE={}", plan.nodes.len()),
        "ROLE_NAME=default".into(),
        format!("ROLE_WORLD_SIZE={}", plan.placement.len()),
        format!("TORCHELASTIC_RUN_ID={}", plan.job),
        "TORCHELASTIC_RESTART_COUNT=0".into(),
        "TORCHELASTIC_MAX_RESTARTS=0".into(),
        "TORCHELASTIC_USE_AGENT_STORE=False".into(),
    ]
}

pub fn of_rank(plan: &LaunchPlan, rank: u32, local: usize, gpus: &RankGpus, has_pmix: bool) -> Vec<CString> {
    let threads = &plan.nodes[plan.placement[rank as usize] as usize].threads;
    let threads = local.checked_rem(threads.len()).map(|index| format!("{THREADS}{}", threads[index]));
    let pairs = [
        format!("PMI_RANK={rank}"),
        format!("MPI_LOCALRANKID={local}"),
        format!("OMPI_COMM_WORLD_RANK={rank}"),
        format!("OMPI_COMM_WORLD_LOCAL_RANK={local}"),
    ];
    let torch = plan.for_torch.then(|| {
        let local_size = plan.ranks_of(plan.placement[rank as usize]).len();
        let sizes =
            [format!("WORLD_SIZE={}", plan.placement.len()), format!("LOCAL_WORLD_SIZE={local_size}")];
        [
            format!("RANK={rank}"),
            format!("ROLE_RANK={rank}"),
            format!("LOCAL_RANK={}", gpus.torch_local_rank(local)),
        ]
        .into_iter()
        .chain(sizes)
    });
    let slurm = plan.is_of_sbatch.then(|| [format!("SLURM_PROCID={rank}"), format!("SLURM_LOCALID={local}")]);
    pairs
        .into_iter()
        .filter(|pair| is_given(plan, pair))
        .chain(slurm.into_iter().flatten())
        .chain(torch.into_iter().flatten())
        .chain(threads)
        .chain(gpus.of_rank(local).iter().cloned())
        .chain(has_pmix.then(|| format!("PMIX_RANK={rank}")))
        .map(c_string)
        .collect()
}

/// The variables that Open MPI's own launcher would set for a rank.
pub fn for_open_mpi(directory: &Path, local_size: usize) -> Vec<String> {
    let cpus = rustix::thread::sched_getaffinity(None).map_or(usize::MAX, |cpus| cpus.count() as usize);
    vec![
        // Open MPI 4 runs as a singleton unless it recognises the launcher. This variable indicates a plain PMIx
        // launcher.
        "JSM_JSRUN_PORT=1".into(),
        // Keeps Open MPI from binding the rank itself.
        "OMPI_MCA_orte_bound_at_launch=1".into(),
        // Open MPI's mpirun gives ranks a terminal, so stdout is line-buffered. These variables make versions 4 and 5
        // line-buffer a pipe.
        "OMPI_MCA_ess_base_stream_buffering=1".into(),
        "OMPI_MCA_ompi_stream_buffering=1".into(),
        format!("OMPI_MCA_mpi_oversubscribe={}", u8::from(local_size > cpus)),
        format!("OMPI_MCA_btl_vader_backing_directory={}", directory.display()),
        format!("OMPI_MCA_btl_sm_backing_directory={}", directory.display()),
    ]
}
