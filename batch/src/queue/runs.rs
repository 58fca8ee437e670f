//! The start and the end of a job's runs, and changes of its request.
//!
//! Until all voters have protocol version 2, these must leave the state exactly as version 1 does.

use super::{Queue, Refusal};
use crate::accounting::{EndCause, RunRecord};
use crate::job::{Job, NodeAllocation, State, TIME_LIMIT_MESSAGE};
use crate::wire::{JobExit, JobStart, Rerun};
use std::collections::BTreeSet;

/// A job is held after every so many reruns, because one that requeues itself at once would keep its cores for ever.
const RERUNS_MAX: u32 = 100;

impl Queue {
    pub(super) fn has_version_2(&self) -> bool {
        self.stored.version >= 2
    }

    /// Chooses the lowest cores and GPUs of the slot's node that no other job has.
    fn choose_indices(&self, slot: &mut NodeAllocation) {
        let (mut cores, mut gpus) = (BTreeSet::<u32>::new(), BTreeSet::<u32>::new());
        for job in self.active() {
            for other in job.slots.iter().filter(|other| other.node == slot.node) {
                // Maui gives the cores of a suspended job to others. Its GPUs still hold its data.
                cores.extend(other.core_indices.iter().filter(|_| job.state() != State::Suspended));
                gpus.extend(&other.gpu_indices);
            }
        }
        let free = |taken: &BTreeSet<u32>, count: u32| {
            (0..).filter(|index| !taken.contains(index)).take(count as usize).collect()
        };
        (slot.core_indices, slot.gpu_indices) = (free(&cores, slot.cores), free(&gpus, slot.gpus));
    }

    pub(super) fn start(&mut self, number: u64, mut start: JobStart, time: u64) {
        let has_version_2 = self.has_version_2();
        for slot in &mut start.slots {
            if has_version_2 { self.choose_indices(slot) } else { slot.incarnation = 0 }
        }
        let array = self.job(number).and_then(|job| self.array_of(job)?.array.as_ref());
        let truncates = array.is_some_and(|array| array.has_stale_output);
        let job = self.job_mut(number);
        job.truncates = truncates;
        (job.slots, job.incarnation, job.external, job.started) =
            (start.slots, start.incarnation, start.external, Some(time));
        if has_version_2 {
            job.runs += 1;
            job.message.clear();
        }
        self.set_state(number, State::Running, time);
    }

    /// Notes why an active job is being killed.
    pub(super) fn note_cancellation(&mut self, number: u64) {
        if self.has_version_2() {
            let job = self.job_mut(number);
            let is_late = job.external && job.message == TIME_LIMIT_MESSAGE;
            job.set_cause(if is_late { EndCause::TimeLimit } else { EndCause::Cancelled });
            job.requeues = false;
        }
    }

    /// Has a running job killed, and queued again when it has ended.
    pub(super) fn rerun(&mut self, number: u64, rerun: Rerun, time: u64) -> Result<(), Refusal> {
        let job = self.job_mut(number);
        if !(job.rerunnable || rerun.is_saved && job.may_requeue_when_saved()) {
            return Err(Refusal::NotRerunnable(job.full_id()));
        }
        if rerun.run.is_some_and(|run| run != job.runs) {
            return Err(Refusal::WrongState(job.full_id(), "in another run"));
        }
        (job.requeues, job.message, job.cause) = (true, rerun.reason, Some(rerun.cause));
        self.set_state(number, State::Cancelling, time);
        Ok(())
    }

    /// Ends the run of an active job.
    pub(super) fn finish(&mut self, number: u64, exit: JobExit, time: u64) -> Result<(), Refusal> {
        let has_version_2 = self.has_version_2();
        let job = self.job_mut(number);
        if has_version_2 && exit.run.is_some_and(|run| run != job.runs) {
            return Err(Refusal::WrongState(job.full_id(), "in another run"));
        }
        let (state, requeues) = match (job.state(), exit.exit_code) {
            (State::Cancelling, _) if !(job.requeues && exit.is_settled) => (State::Cancelled, job.requeues),
            (_, Some(_)) => (State::Completed, exit.requeues),
            (_, None) => (State::Failed, exit.requeues),
        };
        let cause = match (state, exit.cause()) {
            (State::Cancelled, _) => job.cause.map_or(EndCause::Cancelled, |_| job.cause()),
            (State::Failed, EndCause::Exit) => EndCause::Failure,
            (_, cause) => cause,
        };
        (job.exit_code, job.requeues) = (exit.exit_code, false);
        if state != State::Cancelled {
            job.message = exit.message;
        }
        if has_version_2 {
            (job.used, job.cause) = (exit.used, Some(cause.into()));
            let record = RunRecord::of(job, time);
            self.stored.ledger.get_or_insert_default().add(&record);
        }
        if has_version_2 && requeues {
            self.requeue(number, exit.is_unstarted, time);
        } else {
            self.set_state(number, state, time);
        }
        Ok(())
    }

    /// Puts a job whose run has ended back at its old place in the queue. A run whose script never started is no
    /// restart: it has left neither output to append to nor state to continue from.
    fn requeue(&mut self, number: u64, is_unstarted: bool, time: u64) {
        let job = self.job_mut(number);
        if !is_unstarted && job.cause() != EndCause::Prologue {
            job.restarts += 1;
            if job.restarts.is_multiple_of(RERUNS_MAX) {
                job.user_hold = true;
                job.message = format!("held after {} reruns; `ssi job release` lets it go on", job.restarts);
            }
        }
        (job.requeues, job.requeued, job.slots) = (false, Some(time), Vec::new());
        (job.started, job.exit_code, job.used, job.cause) = (None, None, None, None);
        self.set_state(number, State::Queued, time);
    }

    /// Gives a job, or an array and its queued subjobs, the attributes of `wanted`. A subjob that runs can only be made
    /// rerunnable, which `ssirun --every` does.
    pub(super) fn alter(
        &mut self,
        number: u64,
        wanted: &Job,
        is_operator: bool,
        time: u64,
    ) -> Result<(), Refusal> {
        let job = self.job(number).expect("the caller has found the job");
        if job.subjob.is_some() {
            let mut changed = job.clone();
            copy_attributes(&mut changed, wanted);
            let is_only_rerunnable = !job.rerunnable && changed == Job { rerunnable: true, ..job.clone() };
            if self.version() < 3 || !job.state().is_active() || !is_only_rerunnable {
                return Err(Refusal::WrongState(job.full_id(), "a subjob; alter its whole array"));
            }
            *self.job_mut(number) = Job { updated: time, ..changed };
            return Ok(());
        }
        if job.array.is_none() && job.state().is_active() {
            let mut changed = Job { warning: wanted.warning, ..job.clone() };
            changed.copy_placement(wanted);
            let is_longer = job.walltime.zip(wanted.walltime).is_some_and(|(old, new)| new > old);
            if changed != *job || wanted.walltime != job.walltime && !(is_operator && is_longer) {
                return Err(Refusal::AlteredWhileRunning(job.full_id()));
            }
        }
        for (_, entry) in self.stored.jobs.range_mut(number..job.subjobs().end) {
            let job = &mut entry.job;
            if job.number == number || job.state() == State::Queued {
                copy_attributes(job, wanted);
                job.updated = time;
                self.queued.update(job);
            }
        }
        Ok(())
    }
}

/// Copies all that an alteration can change.
fn copy_attributes(job: &mut Job, wanted: &Job) {
    job.copy_placement(wanted);
    (job.name, job.account) = (wanted.name.clone(), wanted.account.clone());
    (job.walltime, job.warning) = (wanted.walltime, wanted.warning);
    (job.rerunnable, job.forbids_rerun) = (wanted.rerunnable, wanted.forbids_rerun);
}
