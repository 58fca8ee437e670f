//! The client through which commands call the batch queue.

use crate::accounting::{DailyUsage, EndCause, RunRecord, UsageFilter, UsageQuery};
use crate::array::Array;
use crate::interactive::Session;
use crate::job::{Id, Job, JobNumber, Submission};
use crate::settings::{Settings, SettingsChange};
use crate::wire::{MauiNews, NodeUsage, NotUpgraded, Operation, Reply, Request, Rerun, StepRequest};
use launcher::rpc::Error;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// What a listing includes besides the unfinished jobs and arrays.
#[derive(Clone, Copy, Debug, Default)]
pub struct ListingFilter {
    /// Jobs that have ended recently.
    pub ended: bool,
    /// The subjobs of arrays.
    pub subjobs: bool,
}

/// The beginning of the refusal while the queue has no leader.
#[doc(hidden)]
pub const UNAVAILABLE: &str = "the batch queue is unavailable";

/// How far an interactive job has got.
#[derive(Debug)]
pub enum InteractiveState {
    /// The job has not started, or has ended.
    Absent(Box<Job>),
    /// The job runs. The tasks of this process's later connections are a part of it, while the client lives.
    Ready(Session),
}

/// A connection to the queue. Users see and change their own jobs, root everyone's.
#[derive(Debug)]
pub struct Client {
    connection: base::Client,
    with_details: bool,
}

impl Client {
    /// Connects through the `ssid` at `socket`.
    pub fn connect(socket: &Path) -> Result<Client, Error> {
        Ok(Client { connection: base::Client::open(socket, crate::SERVICE)?, with_details: false })
    }

    /// From now on, listed jobs have their start estimate, and running jobs what they have used so far. That costs a
    /// request to each of their nodes.
    pub fn request_details(&mut self) {
        self.with_details = true;
    }

    pub(crate) fn call(&mut self, job: u64, operation: Operation) -> Result<Reply, Error> {
        self.request(Request::new(job, operation))
    }

    /// Only explanations in listings depend on this, so a failure is ignored.
    pub(crate) fn tell_of_maui(&mut self, job: u64, news: MauiNews) {
        let _ = self.request(Request { maui: Some(news), ..Request::new(job, Operation::List(0)) });
    }

    fn request(&mut self, request: Request) -> Result<Reply, Error> {
        let request = Request { with_details: self.with_details, ..request };
        let reply: Reply = self.connection.call(&request)?;
        if reply.version < request.operation.as_ref().map_or(0, Operation::required_version) {
            return Err(Error::Refused(NotUpgraded("this node's ssid".into()).to_string()));
        }
        if reply.error.is_empty() { Ok(reply) } else { Err(Error::Refused(reply.error)) }
    }

    /// Returns once the job is on the disks of a majority of the voters.
    pub fn submit(&mut self, submission: Submission) -> Result<JobNumber, Error> {
        let operation = match submission.required_version() {
            0 => Operation::Submit,
            1 => Operation::SubmitExtended,
            2 => Operation::SubmitVersion2,
            _ => Operation::SubmitVersion3,
        };
        Ok(JobNumber(self.call(0, operation(Box::new(submission)))?.job))
    }

    /// All jobs by number, with those that finished recently.
    pub fn jobs(&mut self) -> Result<Vec<Job>, Error> {
        self.list(ListingFilter { ended: true, subjobs: true })
    }

    /// The jobs that `filter` selects, ordered by job number.
    pub fn list(&mut self, filter: ListingFilter) -> Result<Vec<Job>, Error> {
        self.range(0..u64::MAX, filter)
    }

    /// The subjobs of an array, as far as the queue remembers them.
    pub fn subjobs(&mut self, array: &Job) -> Result<Vec<Job>, Error> {
        self.range(array.subjobs(), ListingFilter { ended: true, subjobs: true })
    }

    fn range(&mut self, mut numbers: std::ops::Range<u64>, filter: ListingFilter) -> Result<Vec<Job>, Error> {
        let mut jobs: Vec<Job> = Vec::new();
        while !numbers.is_empty() {
            let most = u32::try_from(numbers.end - numbers.start).unwrap_or(u32::MAX);
            let request = Request {
                without_ended: !filter.ended,
                without_subjobs: !filter.subjobs,
                ..Request::new(numbers.start, Operation::List(most))
            };
            let page = self.request(request)?.jobs;
            numbers.start = page.last().map_or(numbers.end, |job| job.number + 1);
            // A leader with protocol version 0 ignores the filter, so apply it here too.
            jobs.extend(
                page.into_iter()
                    .filter(|job| job.number < numbers.end && (filter.ended || !job.state().is_final())),
            );
        }
        Ok(jobs)
    }

    /// One job, array or subjob.
    pub fn find(&mut self, id: Id) -> Result<Option<Job>, Error> {
        match (self.job(id.number)?, id.index()) {
            (Some(array), Some(index)) => {
                array.subjob_number(index).map_or(Ok(None), |number| self.job(number))
            }
            (job, _) => Ok(job),
        }
    }

    /// The jobs that a user means by `text`: an [`Id`], or subjobs such as `7[3-9:2]`. They are returned in reverse
    /// order, so that cancelling one starts none of the others.
    pub fn select(&mut self, text: &str) -> Result<Vec<Job>, Error> {
        if let Ok(id) = text.parse() {
            return Ok(Vec::from_iter(self.find(id)?));
        }
        let parse = || {
            let (number, indices) =
                text.strip_suffix(".ssi").unwrap_or(text).strip_suffix(']')?.split_once('[')?;
            Some((number.parse().ok()?, Array::parse(indices)?.indices().collect::<BTreeSet<u32>>()))
        };
        let Some((number, indices)) = parse() else { return Ok(Vec::new()) };
        let mut jobs = self.job(number)?.map_or(Ok(Vec::new()), |array| self.subjobs(&array))?;
        jobs.retain(|job| job.subjob.is_some_and(|subjob| indices.contains(&subjob.index)));
        jobs.reverse();
        Ok(jobs)
    }

    /// Looks a job up by its number.
    pub fn job(&mut self, id: JobNumber) -> Result<Option<Job>, Error> {
        Ok(self.call(id.0, Operation::List(1))?.jobs.pop().filter(|job| job.id() == id))
    }

    /// Removes a queued job, or has a running one killed.
    pub fn cancel(&mut self, id: JobNumber, reason: &str) -> Result<(), Error> {
        self.call(id.0, Operation::Cancel(reason.into())).map(drop)
    }

    /// Keeps a queued job, or the queued subjobs of an array, from starting; or releases them.
    pub fn set_held(&mut self, id: JobNumber, held: bool) -> Result<(), Error> {
        self.call(id.0, Operation::SetHeld(held)).map(drop)
    }

    /// Has a running job that is rerunnable killed, and queued again. With `holds`, it then waits for its release.
    pub fn requeue(&mut self, id: JobNumber, reason: &str, holds: bool) -> Result<(), Error> {
        let rerun =
            Rerun { reason: reason.into(), cause: EndCause::Requeued.into(), holds, ..Rerun::default() };
        self.call(id.0, Operation::Rerun(rerun)).map(drop)
    }

    /// The same for a job whose launches have been saved. It need not be rerunnable, unless it has `-r n`.
    pub fn requeue_saved(&mut self, id: JobNumber) -> Result<(), Error> {
        let (reason, cause) = ("requeued after its checkpoint".into(), EndCause::Requeued.into());
        self.call(id.0, Operation::Rerun(Rerun { reason, cause, is_saved: true, ..Rerun::default() }))
            .map(drop)
    }

    /// Changes a job to what [`crate::script::Script::altered`] has made of it.
    pub fn alter(&mut self, job: Job) -> Result<(), Error> {
        self.call(job.number, Operation::Alter(Box::new(job))).map(drop)
    }

    /// Looks at an interactive job of the caller. Until it is ready, the job is cancelled when this client is dropped.
    pub fn enter(&mut self, id: JobNumber) -> Result<InteractiveState, Error> {
        let mut reply = self.call(id.0, Operation::Enter(()))?;
        Ok(match reply.assignment {
            Some(run) => InteractiveState::Ready(Session::new(
                &run.submission.job,
                &run.submission.payload,
                run.limit_mark(),
            )),
            None => InteractiveState::Absent(reply.jobs.pop().unwrap_or_default().into()),
        })
    }

    /// Takes the number for a new step of the caller's running job, and returns it with that job.
    #[doc(hidden)]
    pub fn next_step(&mut self, id: JobNumber, first_node: base::NodeId) -> Result<(u64, Job), Error> {
        let mut reply = self.call(id.0, Operation::NextStep(StepRequest { node: first_node.0, uid: 0 }))?;
        Ok((reply.step, reply.jobs.pop().unwrap_or_default()))
    }

    /// A job's payload without its script and variables. It is empty once the job has ended.
    #[doc(hidden)]
    pub fn paths(&mut self, id: JobNumber) -> Result<crate::JobPayload, Error> {
        Ok(self.call(id.0, Operation::Fetch(()))?.submission.unwrap_or_default().payload)
    }

    /// The newest `most` accounting records that `filter` selects, the oldest first.
    pub fn records(&mut self, filter: UsageFilter, most: usize) -> Result<Vec<RunRecord>, Error> {
        let (mut records, mut next) = (Vec::new(), Some(UsageQuery { filter, ..UsageQuery::default() }));
        while let Some(query) = next.filter(|_| records.len() < most) {
            let reply = self.call(0, Operation::Records(query))?;
            records.extend(reply.records);
            next = reply.next_query;
        }
        Ok(records.into_iter().take(most).rev().collect())
    }

    /// What each user and account has used on each day, as far as `filter` selects it.
    pub fn daily_usage(&mut self, filter: UsageFilter) -> Result<Vec<DailyUsage>, Error> {
        let (mut sums, mut next) = (Vec::new(), Some(UsageQuery { filter, ..UsageQuery::default() }));
        while let Some(query) = next {
            let reply = self.call(0, Operation::Sums(query))?;
            sums.extend(reply.sums);
            next = reply.next_query;
        }
        Ok(sums)
    }

    /// The operator's settings.
    pub fn settings(&mut self) -> Result<Settings, Error> {
        Ok(self.call(0, Operation::Settings(()))?.settings.unwrap_or_default())
    }

    /// Changes the queue's settings.
    pub fn configure(&mut self, setting: SettingsChange) -> Result<(), Error> {
        let operation =
            if setting.required_version() > 1 { Operation::ConfigureVersion2 } else { Operation::Configure };
        self.call(0, operation(setting)).map(drop)
    }

    /// What the jobs of all users occupy, by node.
    pub fn usage(&mut self) -> Result<BTreeMap<u32, NodeUsage>, Error> {
        Ok(self.call(0, Operation::Usage(()))?.usage)
    }

    /// Chooses whether an external scheduler or the built-in one starts jobs. The choice is persistent.
    pub fn set_external_scheduler(&mut self, external: bool) -> Result<(), Error> {
        self.call(0, Operation::SetExternal(external)).map(drop)
    }
}
