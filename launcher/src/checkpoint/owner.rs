//! The batch job to which a checkpoint directory belongs. The message here is stored: its tags never change.
//!
//! A saved job passes to whoever resumes it, because a script that is submitted again has a new id. An exit code does
//! not, since the other job may have had other work to do under the same command line.

use prost::Message;

/// How many jobs a record lists. To forget one can only cause a refusal.
const JOBS_MAX: usize = 100;

#[derive(Clone, PartialEq, Message)]
pub struct Owner {
    /// The ids of the jobs that have had the directory, the present one first. Outside a batch job the id is empty.
    #[prost(string, repeated, tag = "1")]
    jobs: Vec<String>,
    /// The index of a subjob.
    #[prost(string, optional, tag = "2")]
    index: Option<String>,
    /// In the cluster's own queue, how often the job had been run again.
    #[prost(uint32, optional, tag = "3")]
    pub restarts: Option<u32>,
}

impl Owner {
    /// The job in which this process runs.
    pub fn of_caller() -> Owner {
        let first = |names: &[&str]| {
            names.iter().find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
        };
        let ids: &[&str] =
            if crate::srun::own_job().is_some() { &["PBS_JOBID"] } else { &["SLURM_JOB_ID", "PBS_JOBID"] };
        Owner {
            jobs: vec![first(ids).unwrap_or_default()],
            index: first(&["SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "PBS_ARRAYID"]),
            restarts: first(&["SSI_RESTART_COUNT"]).and_then(|count| count.parse().ok()),
        }
    }

    pub fn job(&self) -> &str {
        self.jobs.first().map_or("", String::as_str)
    }

    /// The owner as messages name it.
    pub fn name(&self) -> String {
        if self.job().is_empty() {
            "a command outside any batch job".into()
        } else {
            format!("job {}", self.job())
        }
    }

    pub fn is_other_subjob(&self, other: &Owner) -> bool {
        self.index.as_ref().zip(other.index.as_ref()).is_some_and(|(own, other)| own != other)
    }

    /// True if the queue has ended the run `earlier`, with all of its processes, and has started this one in its place.
    pub fn is_rerun_of(&self, earlier: &Owner) -> bool {
        self.job() == earlier.job()
            && self.restarts.zip(earlier.restarts).is_some_and(|(own, earlier)| own > earlier)
    }

    /// True if one job has had both directories.
    pub fn has_job_of(&self, other: &Owner) -> bool {
        self.jobs.iter().any(|job| other.jobs.contains(job))
    }

    /// The owner once this job has taken the directory over from `earlier`.
    pub fn succeeding(&self, earlier: &Owner) -> Owner {
        let others = earlier.jobs.iter().filter(|job| !self.jobs.contains(job));
        Owner {
            jobs: self.jobs.iter().chain(others).take(JOBS_MAX).cloned().collect(),
            index: self.index.clone().or(earlier.index.clone()),
            restarts: self.restarts,
        }
    }
}
