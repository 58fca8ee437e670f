//! The replicated state of the queue. Pure: times come with the requests.

use crate::job::{Job, Number, Payload, State, Submission};
use crate::wire::{Operation, Reply, Request};
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

const JOBS_MAX: usize = 100_000;
const BYTES_MAX: usize = 256 << 20;
const BYTES_PER_USER_MAX: usize = 64 << 20;
/// Finished jobs that are remembered.
const HISTORY_MAX: usize = 1_000;
const PAGE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("you have no job {0}")]
    NoSuchJob(Number),
    #[error("job {0} is {1}")]
    WrongState(Number, &'static str),
    #[error("the queue is full: it holds {JOBS_MAX} jobs and {} MiB of scripts and environments, {} MiB for each user", BYTES_MAX >> 20, BYTES_PER_USER_MAX >> 20)]
    Full,
    #[error("another scheduler is in charge of the queue")]
    OtherScheduler,
}

/// What a snapshot holds.
#[derive(Clone, PartialEq, Message)]
struct Stored {
    #[prost(btree_map = "uint64, message", tag = "1")]
    jobs: BTreeMap<u64, Submission>,
    #[prost(uint64, tag = "2")]
    last_number: u64,
    #[prost(bool, tag = "3")]
    external: bool,
    /// In the order in which they ended.
    #[prost(uint64, repeated, tag = "4")]
    finished: Vec<u64>,
}

#[derive(Debug, Default, PartialEq)]
pub struct Queue {
    stored: Stored,
    active: BTreeSet<u64>,
    /// Payload bytes by user.
    bytes: BTreeMap<u32, usize>,
}

impl Queue {
    pub fn is_external(&self) -> bool {
        self.stored.external
    }

    pub fn active(&self) -> impl Iterator<Item = &Job> {
        self.active.iter().map(|number| &self.stored.jobs[number].job)
    }

    pub fn queued(&self) -> impl Iterator<Item = &Job> {
        self.stored.jobs.values().map(|entry| &entry.job).filter(|job| job.state() == State::Queued)
    }

    pub fn read(&self, request: &Request) -> Reply {
        let mut reply = Reply::default();
        match request.operation {
            Some(Operation::List(most)) => {
                let mut bytes = 0;
                let jobs = self.stored.jobs.range(request.job..).map(|(_, entry)| &entry.job);
                let jobs =
                    jobs.filter(|job| request.uid.is_none_or(|uid| uid == job.uid)).take(most as usize);
                let fits = |job: &&Job| {
                    bytes += job.encoded_len();
                    bytes <= PAGE_BYTES
                };
                reply.jobs = jobs.take_while(fits).cloned().collect();
            }
            Some(Operation::ActiveOn(node)) => {
                reply.jobs = self
                    .active()
                    .filter(|job| job.slots.iter().any(|slot| slot.node == node))
                    .cloned()
                    .collect()
            }
            Some(Operation::Fetch(())) => reply.submission = self.stored.jobs.get(&request.job).cloned(),
            _ => {}
        }
        reply
    }

    fn change(&mut self, Request { operation, job: number, uid, time, .. }: Request) -> Result<u64, Refusal> {
        let operation = match operation {
            Some(Operation::Submit(submission)) => return self.submit(*submission, time),
            Some(Operation::SetExternal(external)) => {
                self.stored.external = external;
                return Ok(0);
            }
            Some(Operation::Start(start)) if start.external != self.stored.external => {
                return Err(Refusal::OtherScheduler);
            }
            other => other,
        };
        let entry =
            self.stored.jobs.get_mut(&number).filter(|entry| uid.is_none_or(|uid| uid == entry.job.uid));
        let Submission { job, payload } = entry.ok_or(Refusal::NoSuchJob(Number(number)))?;
        let state = advance(job, operation, time).ok_or(Refusal::WrongState(job.id(), job.state().name()))?;
        job.set_state(state);
        job.updated = time;
        if state.is_active() {
            self.active.insert(number);
        } else {
            self.active.remove(&number);
            *self.bytes.entry(job.uid).or_default() -= std::mem::take::<Payload>(payload).encoded_len();
            self.stored.finished.push(number);
            if self.stored.finished.len() > HISTORY_MAX {
                self.stored.jobs.remove(&self.stored.finished.remove(0));
            }
        }
        Ok(number)
    }

    fn submit(&mut self, Submission { job, payload }: Submission, time: u64) -> Result<u64, Refusal> {
        let (all, size) = (self.bytes.values().sum::<usize>(), payload.encoded_len());
        let own = self.bytes.entry(job.uid).or_default();
        if self.stored.jobs.len() - self.stored.finished.len() >= JOBS_MAX
            || all + size > BYTES_MAX
            || *own + size > BYTES_PER_USER_MAX
        {
            return Err(Refusal::Full);
        }
        *own += size;
        self.stored.last_number += 1;
        let (Job { name, uid, gid, chunks, scatter, walltime, .. }, number) = (job, self.stored.last_number);
        let job = Job {
            number,
            name,
            uid,
            gid,
            chunks,
            scatter,
            walltime,
            submitted: time,
            updated: time,
            ..Job::default()
        };
        self.stored.jobs.insert(number, Submission { job, payload });
        Ok(number)
    }
}

/// The job's next state; `None` if the operation does not apply to the present one.
fn advance(job: &mut Job, operation: Option<Operation>, time: u64) -> Option<State> {
    Some(match (operation?, job.state()) {
        (Operation::Start(start), State::Queued) if !start.slots.is_empty() => {
            (job.slots, job.incarnation, job.external, job.started) =
                (start.slots, start.incarnation, start.external, Some(time));
            State::Running
        }
        (Operation::Cancel(reason), state) if !state.is_final() => {
            job.message = reason;
            if state.is_active() { State::Cancelling } else { State::Cancelled }
        }
        (Operation::SetSuspended(true), State::Running | State::Suspended) => State::Suspended,
        (Operation::SetSuspended(false), State::Running | State::Suspended) => State::Running,
        (Operation::Finish(finish), State::Cancelling) => {
            job.exit_code = finish.exit_code;
            State::Cancelled
        }
        (Operation::Finish(finish), State::Running | State::Suspended) => {
            (job.exit_code, job.message) = (finish.exit_code, finish.message);
            if job.exit_code.is_some() { State::Completed } else { State::Failed }
        }
        _ => return None,
    })
}

impl replog::StateMachine for Queue {
    fn apply(&mut self, _: replog::Index, command: &[u8]) -> Bytes {
        let changed = self.change(Request::decode(command).unwrap_or_default());
        changed.map_or_else(Reply::refusal, |job| Reply { job, ..Reply::default() }).encode_to_vec().into()
    }

    fn snapshot(&mut self) -> Bytes {
        self.stored.encode_to_vec().into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), String> {
        *self = Queue {
            stored: Stored::decode(snapshot).map_err(|error| error.to_string())?,
            ..Queue::default()
        };
        for Submission { job, payload } in self.stored.jobs.values() {
            *self.bytes.entry(job.uid).or_default() += payload.encoded_len();
            self.active.extend(job.state().is_active().then_some(job.number));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Finish, Start};
    use proptest::prelude::*;
    use replog::StateMachine;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn no_job_starts_twice_and_snapshots_lose_nothing(steps in prop::collection::vec((0..6usize, 1..5u64), 0..40)) {
            let operations = [
                Operation::Start(Start { slots: vec![Default::default()], ..Start::default() }),
                Operation::Submit(Box::new(Submission { payload: Payload { script: "true".into(), ..Payload::default() }, ..Submission::default() })),
                Operation::Cancel(String::new()),
                Operation::SetSuspended(true),
                Operation::SetSuspended(false),
                Operation::Finish(Finish::default()),
            ];
            let (mut queue, mut started) = (Queue::default(), BTreeSet::new());
            for (kind, job) in steps {
                let is_done = queue.change(Request::new(job, operations[kind].clone())).is_ok();
                prop_assert!(kind != 0 || !is_done || started.insert(job));
                let mut restored = Queue::default();
                restored.restore(queue.snapshot()).unwrap();
                prop_assert_eq!(&restored, &queue);
            }
        }
    }
}
