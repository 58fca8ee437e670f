//! Makes the queue's submission from Slurm's options, with Slurm's defaults.

use super::error::{Error, Problem};
use super::options::{Memory, Options, PARTITION};
use crate::job::{Job, JobPayload, SUBMISSION_BYTES_MAX, SlurmOptions, Submission};
use crate::pattern::literal;
use admin::wire::View;
use base::NodeId;
use launcher::hosts::Resolver;
use prost::Message;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

/// The directory of the node view that has `srun` and its relatives. It comes first in a job's `PATH`.
pub const LINKS_DIRECTORY: &str = "/run/ssi/admin/slurm";
/// A warning that would be due at a job's start comes after this many seconds, when the job can have set its handler.
const EARLIEST_WARNING: u64 = 30;
/// Open MPI's `mpirun` starts its daemons as in any other job, and not as a step that would wait for CPUs.
const WITHOUT_SRUN: [&str; 2] = ["OMPI_MCA_plm=^slurm", "PRTE_MCA_plm=^slurm"];
/// The variables of Slurm that users set for `srun`. The others describe the job from which this one is submitted.
const SETTINGS: [&str; 6] = [
    "SLURM_HOSTFILE",
    "SLURM_MPI_TYPE",
    "SLURM_CPU_BIND",
    "SLURM_KILL_BAD_EXIT",
    "SLURM_OVERLAP",
    "SLURM_LABELIO",
];

/// The process that submits a job.
pub struct Submitter<'a> {
    /// The cluster.
    pub view: &'a View,
    /// The process's node.
    pub node: NodeId,
    /// Its user's name.
    pub user: String,
    /// Its working directory.
    pub directory: PathBuf,
    /// Its environment.
    pub env: Vec<(OsString, OsString)>,
    /// That of its user's login shell, for `--get-user-env`.
    pub login_env: Vec<(OsString, OsString)>,
    /// Its umask.
    pub umask: u32,
}

impl Options {
    /// The job that runs `script`. `run` has the script's path and arguments.
    pub fn submission(
        &mut self,
        script: Vec<u8>,
        run: SlurmOptions,
        from: &Submitter<'_>,
    ) -> Result<Submission, Error> {
        let mut job =
            Job { rerunnable: !self.job.forbids_rerun && !self.job.interactive, ..self.job.clone() };
        self.place(&mut job, from.view, &mut Resolver::new(from.view, from.node))?;
        match (&mut job.warning, job.walltime) {
            (warning, None) => *warning = None,
            (Some(warning), Some(limit)) if warning.seconds >= limit => {
                warning.seconds = limit - EARLIEST_WARNING;
                self.warnings.push(format!(
                    "--signal would be due at once, and comes {EARLIEST_WARNING} s after the start"
                ));
            }
            _ => {}
        }
        if let Some(array) = job.array.as_mut().filter(|_| self.singleton) {
            array.limit = Some(1);
        }
        let directory: PathBuf =
            from.directory.join(self.chdir.as_deref().unwrap_or("")).components().collect();
        let pattern = |given: Option<&str>| match given {
            Some(path) if !path.starts_with('/') => {
                [&literal(directory.join("").as_os_str().as_bytes()), path.as_bytes()].concat()
            }
            other => other.unwrap_or("").into(),
        };
        let default = if job.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
        let run = SlurmOptions {
            appends: self.append == Some(true),
            stdin: pattern(self.input.as_deref()),
            is_singleton: self.singleton,
            comment: self.comment.clone(),
            user: from.user.clone(),
            ..run
        };
        let mut payload = JobPayload {
            script,
            env: self.environment(&job, from),
            stdout: pattern(self.output.as_deref().or(Some(default))),
            stderr: pattern(self.error.as_deref()),
            umask: from.umask,
            directory: directory.into_os_string().into_vec(),
            ..JobPayload::default()
        };
        run.store_in(&mut payload.env);
        let submission = Submission { job, payload };
        if submission.encoded_len() > SUBMISSION_BYTES_MAX {
            return Err(Problem::TooLarge.at(&submission.job.name));
        }
        Ok(submission)
    }

    fn environment(&self, job: &Job, from: &Submitter<'_>) -> Vec<Vec<u8>> {
        let mut env = from.env.clone();
        env.retain(|(name, _)| {
            !["SLURM_", "SLURMD_", "PBS_"].iter().any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
                || SETTINGS.iter().any(|setting| name == setting)
        });
        let mut env = self.exported(env, |name| SETTINGS.contains(&name));
        for (name, value) in &from.login_env {
            if !(self.exports(name) && env.iter().any(|(own, _)| own == name)) {
                env.push((name.clone(), value.clone()));
            }
        }
        let path = env.iter().rfind(|(name, _)| name == "PATH");
        let path = path.map_or("/run/ssi/bin:/usr/bin:/bin".into(), |(_, path)| path.clone());
        if !path.as_bytes().starts_with(LINKS_DIRECTORY.as_bytes()) {
            env.push(("PATH".into(), OsString::from_iter([LINKS_DIRECTORY.into(), ":".into(), path])));
        }
        env.push(("SLURM_SUBMIT_DIR".into(), from.directory.clone().into()));
        let pairs = env.iter().map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat());
        WITHOUT_SRUN.map(Vec::from).into_iter().chain(pairs).chain(self.variables(job, from)).collect()
    }

    /// The variables that repeat the request. The job's first node adds those of the run.
    fn variables(&self, job: &Job, from: &Submitter<'_>) -> Vec<Vec<u8>> {
        let mut pairs = Vec::new();
        let mut set = |name: &str, value: &dyn std::fmt::Display| {
            pairs.push(format!("SLURM_{name}={value}").into_bytes())
        };
        set("SUBMIT_HOST", &from.view.name_of(from.node.0));
        set("CLUSTER_NAME", &from.view.cluster);
        set("JOB_PARTITION", &PARTITION);
        set("JOB_USER", &from.user);
        let counts = [
            ("NTASKS", self.tasks.or(self.tasks_per_node).map_or(0, |_| job.ranks())),
            ("NTASKS_PER_NODE", self.tasks_per_node.unwrap_or(0)),
            ("CPUS_PER_TASK", self.cpus_per_task.unwrap_or(0)),
            ("GPUS", self.gpus),
            ("GPUS_PER_NODE", self.gpus_per_node),
            ("GPUS_PER_TASK", self.gpus_per_task),
            ("CPUS_PER_GPU", self.cpus_per_gpu),
            ("OVERCOMMIT", self.overcommit.into()),
        ];
        counts.iter().filter(|(_, count)| *count > 0).for_each(|(name, count)| set(name, count));
        match self.memory {
            Some(Memory::Node(0)) | None => {}
            Some(Memory::Node(bytes)) => set("MEM_PER_NODE", &(bytes >> 20)),
            Some(Memory::Cpu(bytes)) => set("MEM_PER_CPU", &(bytes >> 20)),
            Some(Memory::Gpu(bytes)) => set("MEM_PER_GPU", &(bytes >> 20)),
        }
        self.cyclic
            .into_iter()
            .for_each(|cyclic| set("DISTRIBUTION", &if cyclic { "cyclic" } else { "block" }));
        self.append.into_iter().for_each(|append| set("OPEN_MODE", &if append { "a" } else { "t" }));
        if self.unbound_gpus {
            set("GPU_BIND", &"none");
        }
        if let Some(array) = &job.array {
            let mut indices = Vec::from_iter(array.indices());
            indices.sort_unstable();
            let steps = indices.windows(2).map(|pair| pair[1] - pair[0]);
            set("ARRAY_TASK_MIN", &indices[0]);
            set("ARRAY_TASK_MAX", &indices[indices.len() - 1]);
            set("ARRAY_TASK_COUNT", &indices.len());
            set(
                "ARRAY_TASK_STEP",
                &steps.reduce(|one, other| if one == other { one } else { 1 }).unwrap_or(1),
            );
        }
        pairs
    }
}
