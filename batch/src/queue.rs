//! The replicated state of the queue. Pure: times come with the requests.
//!
//! An array is one entry with the script, followed by an entry for each subjob. A dependency is settled when the other job
//! starts or ends, so a waiting job needs no history.

mod history;
mod load;
mod runs;
mod shapes;
#[cfg(test)]
mod tests;

pub use load::RunningTotals;

use crate::accounting::Ledger;
use crate::job::{
    DEPENDENCIES_MAX, Dependency, DependencyCondition, Id, Job, JobNumber, JobPayload, SlurmOptions, State,
    SubjobPosition, Submission, Subscript, WaitReason,
};
use crate::runner::is_common_output;
use crate::settings::Settings;
use crate::wire::{JobStart, NodeUsage, Operation, Reply, Request};
use bytes::Bytes;
use history::JobOutcome;
use prost::Message;
use shapes::QueuedJobs;
use std::collections::{BTreeMap, BTreeSet};

const JOBS_MAX: usize = 100_000;
const BYTES_MAX: usize = 256 << 20;
const BYTES_PER_USER_MAX: usize = 64 << 20;
const NUMBERS_SKIPPED_AT_RECOVERY: u64 = 1_000_000;

/// Why the queue refuses a change.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("you have no job {0}")]
    NoSuchJob(JobNumber),
    #[error("cannot depend on {0}: you have no such job")]
    NoSuchDependency(Id),
    #[error("job {0} is {1}")]
    WrongState(Id, &'static str),
    #[error("the queue is full: it holds {JOBS_MAX} jobs and {} MiB of scripts and environments, {} MiB for each user", BYTES_MAX >> 20, BYTES_PER_USER_MAX >> 20)]
    Full,
    #[error(
        "a job may wait for at most {DEPENDENCIES_MAX} others, which includes those of its name with singleton"
    )]
    TooManyDependencies,
    #[error("another scheduler is in charge of the queue")]
    OtherScheduler,
    #[error("job {0} is not rerunnable; submit it with -r y, or set that with qalter")]
    NotRerunnable(Id),
    #[error("job {0} is running, so only -N, -A and -r can be changed; root can also raise its time limit")]
    AlteredWhileRunning(Id),
}

/// The queue's state as it is stored in a Raft snapshot.
#[derive(Clone, PartialEq, Message)]
struct PersistentState {
    #[prost(btree_map = "uint64, message", tag = "1")]
    jobs: BTreeMap<u64, Submission>,
    #[prost(uint64, tag = "2")]
    last_number: u64,
    #[prost(bool, tag = "3")]
    external: bool,
    /// Jobs and arrays in the order in which they ended.
    #[prost(uint64, repeated, tag = "4")]
    finished: Vec<u64>,
    /// The protocol version that all voters support. While it is 0, the fields below stay empty.
    #[prost(uint32, tag = "5")]
    version: u32,
    #[prost(message, required, tag = "6")]
    settings: Settings,
    /// The outcomes of old jobs that were dropped from `finished`, for later dependencies on them.
    #[prost(btree_map = "uint64, message", tag = "7")]
    outcomes: BTreeMap<u64, JobOutcome>,
    /// The accounting records, from version 2 on.
    #[prost(message, optional, tag = "8")]
    ledger: Option<Ledger>,
}

/// The queue's state machine. The fields other than `stored` are indexes that are derived from it.
#[derive(Debug, Default, PartialEq)]
pub struct Queue {
    stored: PersistentState,
    /// The jobs and subjobs that occupy nodes; never an array itself.
    active: BTreeSet<u64>,
    queued: QueuedJobs,
    load: RunningTotals,
    /// Pairs of a job or array, and a job that depends on it or on one of its subjobs.
    dependents: BTreeSet<(u64, u64)>,
    /// Payload bytes by user.
    bytes: BTreeMap<u32, usize>,
}

impl Queue {
    /// A copy for reading, from a complete listing. It has no scripts.
    pub fn of_listing(jobs: Vec<Job>, settings: Settings) -> Queue {
        let mut queue =
            Queue { stored: PersistentState { settings, ..PersistentState::default() }, ..Queue::default() };
        jobs.into_iter().for_each(|job| queue.insert(Submission { job, ..Submission::default() }));
        queue
    }

    pub fn is_external(&self) -> bool {
        self.stored.external
    }

    pub fn version(&self) -> u32 {
        self.stored.version
    }

    pub fn settings(&self) -> &Settings {
        &self.stored.settings
    }

    pub fn ledger(&self) -> Option<&Ledger> {
        self.stored.ledger.as_ref()
    }

    pub fn job(&self, number: u64) -> Option<&Job> {
        self.stored.jobs.get(&number).map(|entry| &entry.job)
    }

    fn job_mut(&mut self, number: u64) -> &mut Job {
        &mut self.stored.jobs.get_mut(&number).expect("the caller has found the job").job
    }

    pub fn jobs_from(&self, number: u64) -> impl Iterator<Item = &Job> {
        self.stored.jobs.range(number..).map(|(_, entry)| &entry.job)
    }

    pub fn active(&self) -> impl Iterator<Item = &Job> {
        self.active.iter().map(|number| &self.stored.jobs[number].job)
    }

    /// The first queued job or subjob with at least this number.
    pub fn next_queued(&self, from: u64) -> Option<&Job> {
        self.job(self.queued.next(from)?)
    }

    /// The first of each set of queued jobs that are alike to the scheduler, in order.
    pub fn first_of_each_shape(&self) -> impl Iterator<Item = u64> {
        self.queued.firsts()
    }

    /// The next queued job that is like this one to the scheduler.
    pub fn next_of_shape(&self, job: &Job) -> Option<u64> {
        self.queued.next_of_shape(job.number)
    }

    pub fn array_of(&self, job: &Job) -> Option<&Job> {
        self.job(job.subjob?.array)
    }

    pub fn last_number(&self) -> u64 {
        self.stored.last_number
    }

    pub fn has_ended(&self, number: u64) -> bool {
        number <= self.stored.last_number && self.job(number).is_none_or(|job| job.state().is_final())
    }

    /// A job with its script, which for a subjob is the array's.
    pub fn submission(&self, number: u64) -> Option<Submission> {
        let job = self.job(number)?.clone();
        let holder = self.stored.jobs.get(&job.subjob.map_or(number, |subjob| subjob.array))?;
        Some(Submission { job, payload: holder.payload.clone() })
    }

    pub fn usage(&self) -> BTreeMap<u32, NodeUsage> {
        let mut nodes: BTreeMap<u32, NodeUsage> = BTreeMap::new();
        for (job, slot) in self.active().flat_map(|job| job.slots.iter().map(move |slot| (job, slot))) {
            let node = nodes.entry(slot.node).or_default();
            node.jobs += 1;
            node.cores += slot.cores;
            node.gpus += slot.gpus;
            node.memory = node.memory.saturating_add(slot.memory);
            node.exclusive |= job.exclusive;
        }
        nodes
    }

    /// Why a queued job may not start, assuming that the jobs counted in `starting` have started.
    pub fn obstacle(&self, job: &Job, now: u64, starting: &RunningTotals) -> Option<WaitReason> {
        let whole = self.array_of(job).unwrap_or(job);
        let limits = self.stored.settings.limits(Some(job.uid));
        let (jobs, cores, subjobs) = self.load.with(starting, job);
        let exceeds = |count: u64, limit: Option<u32>| limit.is_some_and(|limit| count > limit.into());
        let obstacles = [
            (job.operator_hold || whole.operator_hold, WaitReason::OperatorHold),
            (job.user_hold || whole.user_hold, WaitReason::UserHold),
            (!whole.dependencies.is_empty(), WaitReason::Dependency),
            (job.begin.is_some_and(|begin| now < begin), WaitReason::BeginTime),
            (exceeds(jobs, limits.jobs), WaitReason::JobLimit),
            (exceeds(cores, limits.cores), WaitReason::CoreLimit),
            (exceeds(subjobs, whole.array.as_ref().and_then(|array| array.limit)), WaitReason::ArrayLimit),
            (
                subjobs > 1 && whole.array.as_ref().is_some_and(|array| array.has_stale_output),
                WaitReason::Output,
            ),
        ];
        obstacles.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    fn change(&mut self, Request { operation, job: number, uid, time, .. }: Request) -> Result<u64, Refusal> {
        match operation {
            Some(
                Operation::Submit(submission)
                | Operation::SubmitExtended(submission)
                | Operation::SubmitVersion2(submission)
                | Operation::SubmitVersion3(submission),
            ) => {
                return self.submit(*submission, uid, time);
            }
            Some(Operation::SetExternal(external)) => self.stored.external = external,
            Some(Operation::Configure(setting) | Operation::ConfigureVersion2(setting)) => {
                self.stored.settings.apply(setting)
            }
            Some(Operation::Upgrade(version)) => self.stored.version = self.stored.version.max(version),
            Some(Operation::Recovered(())) => self.hold_after_recovery(time),
            Some(Operation::Start(start)) if start.external != self.stored.external => {
                return Err(Refusal::OtherScheduler);
            }
            other => {
                self.advance(number, other, uid, time)?;
                self.settle_dependents(number, time);
                return Ok(number);
            }
        }
        Ok(0)
    }

    fn hold_after_recovery(&mut self, time: u64) {
        // Version 0 has no holds, so it must not become a voter.
        self.stored.version = self.stored.version.max(1);
        self.stored.last_number += NUMBERS_SKIPPED_AT_RECOVERY;
        for Submission { job, .. } in self.stored.jobs.values_mut() {
            let may_start = job.state() == State::Queued
                || !job.state().is_final()
                    && (job.array.is_some() || job.checkpoint_ms.is_some() || job.rerunnable);
            // The operator's release would also end the owner's hold.
            if may_start && job.subjob.is_none() && !job.user_hold {
                (job.operator_hold, job.updated) = (true, time);
                self.queued.update(job);
            }
        }
    }

    fn advance(
        &mut self,
        number: u64,
        operation: Option<Operation>,
        uid: Option<u32>,
        time: u64,
    ) -> Result<(), Refusal> {
        let job = self.job(number).filter(|job| uid.is_none_or(|uid| uid == job.uid));
        let job = job.ok_or(Refusal::NoSuchJob(JobNumber(number)))?;
        let (id, state, is_array) = (job.full_id(), job.state(), job.array.is_some());
        match (operation, state) {
            (Some(Operation::Cancel(reason)), _) if !state.is_final() => self.cancel(number, &reason, time),
            (Some(Operation::SetHeld(held)), _)
                if state == State::Queued || is_array && !state.is_final() =>
            {
                return self.set_held(number, held, uid.is_none(), time);
            }
            (Some(Operation::Alter(wanted)), _) if !state.is_final() => {
                return self.alter(number, &wanted, uid.is_none(), time);
            }
            (_, _) if is_array && !state.is_final() => return Err(Refusal::WrongState(id, "an array")),
            (Some(Operation::Start(start)), State::Queued) if !start.slots.is_empty() => {
                self.check_start(job, &start, time)?;
                self.start(number, start, time);
            }
            (Some(Operation::Truncated(())), _) if state.is_active() => {
                let job = self.job_mut(number);
                job.truncates = false;
                if let Some(subjob) = job.subjob {
                    self.job_mut(subjob.array)
                        .array
                        .iter_mut()
                        .for_each(|array| array.has_stale_output = false);
                }
            }
            (Some(Operation::SetSuspended(suspended)), State::Running | State::Suspended) => {
                self.set_state(number, if suspended { State::Suspended } else { State::Running }, time);
            }
            (Some(Operation::Requeue(lost)), State::Running | State::Suspended)
                if lost == job.incarnation =>
            {
                self.set_state(number, State::Queued, time);
                self.job_mut(number).slots.clear();
            }
            (Some(Operation::Rerun(rerun)), State::Running | State::Suspended) => {
                let holds = rerun.holds;
                self.rerun(number, rerun, time)?;
                if holds {
                    return self.set_held(number, true, uid.is_none(), time);
                }
            }
            (Some(Operation::Rerun(rerun)), State::Cancelling) if job.requeues => {
                if rerun.holds {
                    return self.set_held(number, true, uid.is_none(), time);
                }
            }
            (Some(Operation::Finish(exit)), _) if state.is_active() => {
                return self.finish(number, exit, time);
            }
            _ => return Err(Refusal::WrongState(id, state.name())),
        }
        Ok(())
    }

    /// Checks a start again, because it was planned on an earlier state of the queue, or by Maui.
    fn check_start(&self, job: &Job, start: &JobStart, time: u64) -> Result<(), Refusal> {
        if self.obstacle(job, time, &RunningTotals::default()).is_some() {
            return Err(Refusal::WrongState(job.full_id(), "held"));
        }
        let shares_node = |other: &Job| {
            other.slots.iter().any(|taken| start.slots.iter().any(|slot| slot.node == taken.node))
        };
        if self.active().any(|other| (job.exclusive || other.exclusive) && shares_node(other)) {
            return Err(Refusal::WrongState(job.full_id(), "placed on a node that cannot be shared"));
        }
        Ok(())
    }

    fn cancel(&mut self, number: u64, reason: &str, time: u64) {
        let Some(job) = self.job(number).filter(|job| !job.state().is_final()) else { return };
        let (subjobs, is_active) = (job.subjobs(), job.state().is_active());
        self.job_mut(number).message = reason.into();
        if subjobs.is_empty() {
            self.note_cancellation(number);
            return self.set_state(
                number,
                if is_active { State::Cancelling } else { State::Cancelled },
                time,
            );
        }
        self.set_state(number, State::Cancelling, time);
        subjobs.for_each(|subjob| self.cancel(subjob, reason, time));
    }

    /// Sets or releases a hold. An administrator's hold on another user's job is an operator hold.
    fn set_held(
        &mut self,
        number: u64,
        held: bool,
        is_administrator: bool,
        time: u64,
    ) -> Result<(), Refusal> {
        let job = self.job(number).expect("the caller has found the job");
        let whole = self.array_of(job).unwrap_or(job);
        if !held && (job.operator_hold || whole.operator_hold) && !is_administrator {
            return Err(Refusal::WrongState(job.full_id(), "held by the operator"));
        }
        if !held && job.subjob.is_some() && (whole.user_hold || whole.operator_hold) {
            return Err(Refusal::WrongState(job.full_id(), "held with its whole array"));
        }
        let numbers = if held { number..number + 1 } else { number..job.subjobs().end };
        for (_, Submission { job, .. }) in
            self.stored.jobs.range_mut(numbers).filter(|(_, entry)| !entry.job.state().is_final())
        {
            match (held, is_administrator) {
                (true, true) if job.uid != 0 => job.operator_hold = true,
                (false, true) => (job.user_hold, job.operator_hold) = (false, false),
                _ => job.user_hold = held,
            }
            job.updated = time;
            self.queued.update(job);
        }
        Ok(())
    }

    /// Changes a job's state, and with it the indexes and its array.
    fn set_state(&mut self, number: u64, state: State, time: u64) {
        let Submission { job, payload } =
            self.stored.jobs.get_mut(&number).expect("the caller has found the job");
        let was_active = job.state().is_active();
        job.set_state(state);
        job.updated = time;
        self.queued.update(job);
        if job.array.is_none() && state.is_active() && self.active.insert(number) {
            self.load.add(job);
        } else if !state.is_active() && self.active.remove(&number) {
            self.load.remove(job);
        }
        if state.is_final() {
            *self.bytes.entry(job.uid).or_default() -= std::mem::take::<JobPayload>(payload).encoded_len();
            for dependency in std::mem::take(&mut job.dependencies) {
                self.dependents.remove(&(dependency.job, number));
            }
        }
        match job.subjob {
            Some(subjob) => self.count_subjob(subjob.array, number, was_active, time),
            None if state.is_final() => self.stored.finished.push(number),
            None => {}
        }
    }

    fn count_subjob(&mut self, number: u64, subjob: u64, was_active: bool, time: u64) {
        let subjob = self.job_mut(subjob);
        let (state, has_succeeded) = (subjob.state(), subjob.has_succeeded());
        let job = self.job_mut(number);
        let is_cancelling = job.state() == State::Cancelling;
        let array = job.array.as_mut().expect("a subjob belongs to an array");
        array.running = array.running + u32::from(state.is_active()) - u32::from(was_active);
        array.ended += u32::from(state.is_final());
        array.unsuccessful += u32::from(state.is_final() && !has_succeeded);
        let (count, unsuccessful) = (array.count(), array.unsuccessful);
        if u64::from(array.ended) == count {
            job.exit_code = job.started.map(|_| u32::from(unsuccessful > 0));
            if unsuccessful > 0 && !is_cancelling {
                job.message = format!("{unsuccessful} of its {count} subjobs did not succeed");
            }
            let state =
                if is_cancelling || job.started.is_none() { State::Cancelled } else { State::Completed };
            self.set_state(number, state, time);
        } else if state.is_active() && job.started.is_none() {
            job.started = Some(time);
            self.set_state(number, State::Running, time);
        }
    }

    /// The outcome so far of the job that a dependency names.
    fn outcome(&self, dependency: &Dependency) -> Option<JobOutcome> {
        match (self.job(dependency.job), dependency.index) {
            (Some(array), Some(index)) => self.job(array.subjob_number(index)?.0).map(JobOutcome::of),
            (Some(job), None) => job.subjob.is_none().then(|| JobOutcome::of(job)),
            (None, None) => self.stored.outcomes.get(&dependency.job).copied(),
            (None, Some(_)) => None,
        }
    }

    /// Whether a dependency is met; `None` while that is undecided.
    fn is_met(&self, dependency: &Dependency) -> Option<bool> {
        let Some(outcome) = self.outcome(dependency) else { return Some(false) };
        match dependency.condition() {
            DependencyCondition::Started if outcome.has_started => Some(true),
            _ if !outcome.has_ended => None,
            DependencyCondition::Started => Some(false),
            DependencyCondition::Succeeded => Some(outcome.has_succeeded),
            DependencyCondition::NotSucceeded => Some(!outcome.has_succeeded),
            DependencyCondition::Ended => Some(true),
        }
    }

    /// Removes the job's dependencies on `target` that are met. If one can never be met, cancels the job and returns
    /// true.
    fn settle(&mut self, number: u64, target: u64, time: u64) -> bool {
        let mut open = self.job_mut(number).dependencies.clone();
        let verdict =
            |dependency: &Dependency| (dependency.job == target).then(|| self.is_met(dependency)).flatten();
        if let Some(failed) = open.iter().find(|dependency| verdict(dependency) == Some(false)) {
            let mut id = failed.target();
            if self.outcome(failed).is_some_and(|outcome| outcome.is_array) {
                id.subscript = Subscript::All;
            }
            let condition = failed.condition().name();
            self.cancel(number, &format!("its dependency {condition}:{id} can never be met"), time);
            return true;
        }
        open.retain(|dependency| verdict(dependency).is_none());
        if open.iter().all(|dependency| dependency.job != target) {
            self.dependents.remove(&(target, number));
        }
        self.job_mut(number).dependencies = open;
        self.queued.update(&self.stored.jobs[&number].job);
        false
    }

    /// Settles the dependencies on a job that has changed, and on those that are cancelled in turn.
    fn settle_dependents(&mut self, number: u64, time: u64) {
        let mut changed =
            vec![self.job(number).and_then(|job| job.subjob).map_or(number, |subjob| subjob.array)];
        while let Some(target) = changed.pop() {
            let waiting: Vec<_> = self.dependents.range((target, 0)..=(target, u64::MAX)).copied().collect();
            changed.extend(
                waiting
                    .into_iter()
                    .map(|(_, number)| number)
                    .filter(|number| self.settle(*number, target, time)),
            );
        }
    }

    /// Translates what only Slurm's dependencies can name: a subjob by its own number, and the jobs of one name.
    fn resolve_dependencies(&self, job: &mut Job, options: &SlurmOptions) -> Result<(), Refusal> {
        for dependency in job.dependencies.iter_mut().filter(|own| own.index.is_none()) {
            if let Some(subjob) =
                self.job(dependency.job).filter(|own| own.uid == job.uid).and_then(|own| own.subjob)
            {
                (dependency.job, dependency.index) = (subjob.array, Some(subjob.index));
            }
        }
        if options.is_singleton {
            let unfinished =
                self.jobs_from(0).filter(|other| other.subjob.is_none() && !other.state().is_final());
            let namesakes = unfinished.filter(|other| other.uid == job.uid && other.name == job.name);
            let condition = DependencyCondition::Ended.into();
            job.dependencies.extend(namesakes.map(|other| Dependency {
                condition,
                job: other.number,
                index: None,
            }));
        }
        if job.dependencies.len() > DEPENDENCIES_MAX { Err(Refusal::TooManyDependencies) } else { Ok(()) }
    }

    /// Adds a job to the queue. It may depend only on jobs of the user `viewer`, or on any job if that is `None`.
    fn submit(
        &mut self,
        Submission { mut job, payload }: Submission,
        viewer: Option<u32>,
        time: u64,
    ) -> Result<u64, Refusal> {
        if let Some(options) = SlurmOptions::of(&payload.env) {
            self.resolve_dependencies(&mut job, &options)?;
        }
        let is_known = |dependency: &&Dependency| {
            self.outcome(dependency).is_some_and(|outcome| viewer.is_none_or(|uid| uid == outcome.uid))
        };
        if let Some(unknown) = job.dependencies.iter().find(|dependency| !is_known(dependency)) {
            return Err(Refusal::NoSuchDependency(unknown.target()));
        }
        let (all, size) = (self.bytes.values().sum::<usize>(), payload.encoded_len());
        let count = job.array.as_ref().map_or(1, |array| array.count() as usize);
        let own = self.bytes.entry(job.uid).or_default();
        if self.queued.len() + self.active.len() + count > JOBS_MAX
            || all + size > BYTES_MAX
            || *own + size > BYTES_PER_USER_MAX
        {
            return Err(Refusal::Full);
        }
        *own += size;
        let mut common = Job {
            name: job.name.clone(),
            uid: job.uid,
            gid: job.gid,
            walltime: job.walltime,
            checkpoint_ms: job.checkpoint_ms,
            account: if self.has_version_2() { job.account.clone() } else { String::new() },
            rerunnable: job.rerunnable,
            forbids_rerun: job.forbids_rerun && self.has_version_2(),
            warning: job.warning,
            interactive: job.interactive,
            submitted: time,
            updated: time,
            ..Job::default()
        };
        common.copy_placement(&job);
        let number = self.stored.last_number + 1;
        let mut array = job.array;
        if let Some(array) = &mut array {
            (array.running, array.ended, array.unsuccessful) = (0, 0, 0);
            array.has_stale_output =
                [&payload.stdout, &payload.stderr].into_iter().any(|path| is_common_output(&payload, path));
            for (own, index) in (number + 1..).zip(array.indices()) {
                let job = Job {
                    number: own,
                    subjob: Some(SubjobPosition { array: number, index }),
                    ..common.clone()
                };
                self.insert(Submission { job, payload: JobPayload::default() });
            }
        }
        let targets: BTreeSet<u64> = job.dependencies.iter().map(|dependency| dependency.job).collect();
        let job = Job { number, array, dependencies: job.dependencies, user_hold: job.user_hold, ..common };
        self.insert(Submission { job, payload });
        for target in targets {
            if self.settle(number, target, time) {
                break;
            }
        }
        Ok(number)
    }

    fn insert(&mut self, entry: Submission) {
        let job = &entry.job;
        if job.array.is_none() && job.state().is_active() {
            self.active.insert(job.number);
            self.load.add(job);
        }
        self.queued.update(job);
        self.dependents.extend(job.dependencies.iter().map(|dependency| (dependency.job, job.number)));
        self.stored.last_number = self.stored.last_number.max(job.number);
        self.stored.jobs.insert(job.number, entry);
    }
}

impl replog::StateMachine for Queue {
    fn apply(&mut self, _: replog::Index, command: &[u8]) -> Bytes {
        let remembered = self.stored.finished.len();
        let changed = self.change(Request::decode(command).unwrap_or_default());
        self.stored.trim_history(remembered);
        changed.map_or_else(Reply::refusal, |job| Reply { job, ..Reply::default() }).encode_to_vec().into()
    }

    fn snapshot(&mut self) -> Bytes {
        self.stored.encode_to_vec().into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), String> {
        let mut stored = PersistentState::decode(snapshot).map_err(|error| error.to_string())?;
        let jobs = std::mem::take(&mut stored.jobs);
        *self = Queue { stored, ..Queue::default() };
        for entry in jobs.into_values() {
            *self.bytes.entry(entry.job.uid).or_default() += entry.payload.encoded_len();
            self.insert(entry);
        }
        Ok(())
    }
}
