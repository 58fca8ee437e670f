//! The environment of a job's script.

use super::path_in_view;
use crate::job::{SlurmOptions, Submission};
use crate::wire::JobAssignment;
use launcher::allocation::KILL_DELAY_VARIABLE;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// Variables by name.
pub type Environment = BTreeMap<OsString, OsString>;

/// The job's host file in Open MPI's format, in its spool directory.
pub const SLOTS_FILE: &str = "slots";
/// The job's GPUs in Torque's format, in its spool directory.
pub const GPU_LIST_FILE: &str = "gpu-list";
/// The variables that give a host file to the `mpirun` of Open MPI 4 and 5. They do not read `PBS_NODEFILE`, as Hydra does.
const HOST_FILE_VARIABLES: [&str; 2] = ["OMPI_MCA_orte_default_hostfile", "PRTE_MCA_prte_default_hostfile"];
/// In a PBS job, the `mpirun` of Intel MPI would start its proxies with a command of PBS.
const INTEL_MPI: [(&str, &str); 2] =
    [("I_MPI_HYDRA_BOOTSTRAP", "rsh"), ("I_MPI_HYDRA_BOOTSTRAP_EXEC", "/run/ssi/bin/ssi-rsh")];

/// Reads `NAME=value` entries; a later entry wins.
pub fn parse(entries: &[impl AsRef<[u8]>]) -> Environment {
    let split = |pair: &[u8]| {
        let mut parts = pair.splitn(2, |byte| *byte == b'=').map(|part| OsStr::from_bytes(part).to_owned());
        parts.next().zip(parts.next())
    };
    entries
        .iter()
        .map(AsRef::as_ref)
        .filter(|entry| !SlurmOptions::is_entry(entry))
        .filter_map(split)
        .collect()
}

pub fn of_script(assignment: &JobAssignment) -> Environment {
    let Submission { job, payload } = &assignment.submission;
    let chunk = job.chunks.first().map_or(1, |chunk| chunk.cores);
    let kill_delay = assignment.settings.clone().unwrap_or_default().kill_delay_seconds();
    let mut pbs = vec![
        ("PBS_JOBID", job.full_id().to_string()),
        ("TMPDIR", assignment.tmpdir.clone()),
        ("PBS_JOBNAME", job.name.clone()),
        ("PBS_NODEFILE", path_in_view(job, "nodes")),
        ("PBS_ENVIRONMENT", if job.interactive { "PBS_INTERACTIVE" } else { "PBS_BATCH" }.into()),
        ("PBS_QUEUE", "batch".into()),
        ("PBS_O_QUEUE", "batch".into()),
        ("PBS_NP", job.ranks().to_string()),
        ("PBS_NUM_NODES", job.slots.len().to_string()),
        ("PBS_NUM_PPN", chunk.to_string()),
        ("NCPUS", chunk.to_string()),
        ("SSI_RESTART_COUNT", job.restarts.to_string()),
        (KILL_DELAY_VARIABLE, kill_delay.to_string()),
    ];
    pbs.extend(job.walltime.map(|seconds| ("PBS_WALLTIME", seconds.to_string())));
    pbs.extend((job.gpus() > 0).then(|| ("PBS_GPUFILE", path_in_view(job, GPU_LIST_FILE))));
    if let Some(subjob) = job.subjob {
        pbs.extend(["PBS_ARRAY_INDEX", "PBS_ARRAYID"].map(|name| (name, subjob.index.to_string())));
        pbs.push(("PBS_ARRAY_ID", format!("{}[].ssi", subjob.array)));
    }
    let mut env: Environment = INTEL_MPI.map(|(name, value)| (name.into(), value.into())).into();
    if SlurmOptions::of(&payload.env).is_some() {
        // The submitter's own TMPDIR stands, but not that of the job from which this one was submitted.
        let own = payload.env.iter().rev().find_map(|pair| pair.strip_prefix(b"TMPDIR="));
        let has_own =
            own.is_some_and(|path| !path.is_empty() && !is_in_job_tmpdir(&String::from_utf8_lossy(path)));
        pbs.retain(|(name, _)| super::slurm::keeps_variable(name) && !(has_own && *name == "TMPDIR"));
    } else {
        env.insert("OMP_NUM_THREADS".into(), chunk.to_string().into());
    }
    env.extend(parse(&payload.env));
    for name in HOST_FILE_VARIABLES {
        // The submitter's own choice stands, but not the file of the job from which this one was submitted.
        if env.get(OsStr::new(name)).is_none_or(|path| path.as_bytes().starts_with(b"/run/ssi/")) {
            pbs.push((name, path_in_view(job, SLOTS_FILE)));
        }
    }
    // The submitter's GPUs mean nothing here, and HIP would obey CUDA's variable too.
    let of_runtimes =
        launcher::gpus::RUNTIME_VARIABLES.into_iter().filter(|_| !assignment.gpu_variables.is_empty());
    for name in of_runtimes.chain(launcher::gpus::OWN_LISTS) {
        env.remove(OsStr::new(name));
    }
    env.extend(pbs.into_iter().map(|(name, value)| (name.into(), value.into())));
    env.extend(parse(&assignment.gpu_variables));
    env
}

/// dash drops variables whose names are not identifiers, such as the functions that bash exports. Renames those in `env`, and returns
/// the env(1) command that restores them, if there are any. Its arguments contain no values, because all users can read them.
pub fn carry_past_shell(env: &mut Environment) -> Vec<OsString> {
    let is_identifier = |name: &[u8]| {
        name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
            && !name.first().is_some_and(u8::is_ascii_digit)
    };
    let others: BTreeMap<_, _>;
    (*env, others) = std::mem::take(env).into_iter().partition(|(name, _)| is_identifier(name.as_bytes()));
    if others.is_empty() {
        return Vec::new();
    }
    let (mut unset, mut set) = (Vec::new(), Vec::new());
    for (index, (name, value)) in others.into_iter().enumerate() {
        let carrier = format!("SSI_VARIABLE_{index}");
        let escape = |byte: &u8| b"\\'".contains(byte).then_some(b'\\').into_iter().chain([*byte]);
        unset.extend(format!("-u {carrier} ").bytes());
        set.extend(b" '".iter().copied().chain(name.as_bytes().iter().flat_map(escape)));
        set.extend(format!("='${{{carrier}}}").bytes());
        env.insert(carrier.into(), value);
    }
    vec!["/usr/bin/env".into(), "-S".into(), OsStr::from_bytes(&[&unset[..], b"--", &set].concat()).into()]
}

/// The queue calls a job's directory `pbs.NUMBER.RANDOM`.
pub fn is_in_job_tmpdir(path: &str) -> bool {
    let mut names = path.split('/').filter_map(|name| name.strip_prefix("pbs.")?.split_once('.'));
    names.any(|(number, random)| {
        number.parse::<u64>().is_ok() && random.len() >= 8 && u64::from_str_radix(random, 16).is_ok()
    })
}
