//! Counts running jobs, to enforce the limits of users and arrays.

use crate::job::Job;
use std::collections::BTreeMap;

#[derive(Debug, Default, PartialEq)]
pub struct RunningTotals {
    /// The number of running jobs and their cores, by uid.
    users: BTreeMap<u32, (u64, u64)>,
    /// The number of running subjobs, by array.
    arrays: BTreeMap<u64, u64>,
}

impl RunningTotals {
    pub fn add(&mut self, job: &Job) {
        let (jobs, cores) = self.users.entry(job.uid).or_default();
        *jobs += 1;
        *cores += u64::from(job.cores());
        job.subjob.iter().for_each(|subjob| *self.arrays.entry(subjob.array).or_default() += 1);
    }

    pub fn remove(&mut self, job: &Job) {
        let (jobs, cores) = self.users.entry(job.uid).or_default();
        *jobs -= 1;
        *cores -= u64::from(job.cores());
        job.subjob.iter().for_each(|subjob| *self.arrays.entry(subjob.array).or_default() -= 1);
        self.users.retain(|_, (jobs, _)| *jobs > 0);
        self.arrays.retain(|_, subjobs| *subjobs > 0);
    }

    /// Adds up `self`, `other` and `job`. Returns the job and core counts of the job's user, and its array's subjob
    /// count.
    pub fn with(&self, other: &RunningTotals, job: &Job) -> (u64, u64, u64) {
        [self, other].iter().fold((1, job.cores().into(), 1), |sum, load| {
            let (jobs, cores) = load.users.get(&job.uid).copied().unwrap_or_default();
            let subjobs = job.subjob.and_then(|subjob| load.arrays.get(&subjob.array)).copied().unwrap_or(0);
            (sum.0 + jobs, sum.1 + cores, sum.2 + subjobs)
        })
    }
}
