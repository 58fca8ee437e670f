//! What the queue remembers of jobs that have ended.

use super::PersistentState;
use crate::job::Job;
use prost::Message;

/// The maximum number of ended jobs and arrays that are kept for listings.
pub const HISTORY_MAX: usize = 1_000;
/// The maximum number of subjobs of ended arrays that are kept for listings.
const SUBJOBS_MAX: u64 = crate::array::SUBJOBS_MAX;
/// The maximum number of older jobs and arrays whose outcome is kept, so that a new job can depend on them.
const OUTCOMES_MAX: usize = 1_000_000;

/// What a dependency needs to know of a job.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct JobOutcome {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(bool, tag = "2")]
    pub has_started: bool,
    #[prost(bool, tag = "3")]
    pub has_ended: bool,
    #[prost(bool, tag = "4")]
    pub has_succeeded: bool,
    /// Only a message depends on this, so an older voter may drop it.
    #[prost(bool, tag = "5")]
    pub is_array: bool,
}

impl JobOutcome {
    pub fn of(job: &Job) -> JobOutcome {
        JobOutcome {
            uid: job.uid,
            has_started: job.started.is_some(),
            has_ended: job.state().is_final(),
            has_succeeded: job.has_succeeded(),
            is_array: job.array.is_some(),
        }
    }
}

impl PersistentState {
    /// Forgets the oldest jobs. The history had `before` entries when this was last called.
    pub(super) fn trim_history(&mut self, before: usize) {
        if self.finished[before..].iter().any(|number| self.jobs[number].job.array.is_some()) {
            self.trim_subjobs();
        }
        let excess = self.finished.len().saturating_sub(HISTORY_MAX);
        for number in self.finished.drain(..excess) {
            let Some(entry) = self.jobs.remove(&number) else { continue };
            entry.job.subjobs().for_each(|subjob| drop(self.jobs.remove(&subjob)));
            if self.version > 0 {
                self.outcomes.insert(number, JobOutcome::of(&entry.job));
            }
            if self.outcomes.len() > OUTCOMES_MAX {
                self.outcomes.pop_first();
            }
        }
    }

    fn trim_subjobs(&mut self) {
        let mut kept = 0;
        for number in self.finished.iter().rev() {
            let subjobs = self.jobs[number].job.subjobs();
            kept += subjobs.end - subjobs.start;
            if kept > SUBJOBS_MAX && self.jobs.contains_key(&subjobs.start) {
                subjobs.for_each(|subjob| drop(self.jobs.remove(&subjob)));
            }
        }
    }
}
