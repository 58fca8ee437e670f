//! The client through which commands call the batch queue.

use crate::array::Array;
use crate::job::{Id, Job, JobNumber, Submission};
use crate::settings::{Settings, SettingsChange};
use crate::wire::{NodeUsage, NotUpgraded, Operation, Reply, Request};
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

/// A connection to the queue. Users see and change their own jobs, root everyone's.
#[derive(Debug)]
pub struct Client(base::Client);

impl Client {
    /// Connects through the `ssid` at `socket`.
    pub fn connect(socket: &Path) -> Result<Client, Error> {
        Ok(Client(base::Client::open(socket, crate::SERVICE)?))
    }

    pub(crate) fn call(&mut self, job: u64, operation: Operation) -> Result<Reply, Error> {
        self.request(&Request::new(job, operation))
    }

    fn request(&mut self, request: &Request) -> Result<Reply, Error> {
        let reply: Reply = self.0.call(request)?;
        if reply.version == 0 && request.operation.as_ref().is_some_and(Operation::is_extended) {
            return Err(Error::Refused(NotUpgraded("this node's ssid".into()).to_string()));
        }
        if reply.error.is_empty() { Ok(reply) } else { Err(Error::Refused(reply.error)) }
    }

    /// Returns once the job is on the disks of a majority of the voters.
    pub fn submit(&mut self, submission: Submission) -> Result<JobNumber, Error> {
        let operation = if submission.is_extended() { Operation::SubmitExtended } else { Operation::Submit };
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
            let page = self.request(&request)?.jobs;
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

    /// The operator's settings.
    pub fn settings(&mut self) -> Result<Settings, Error> {
        Ok(self.call(0, Operation::Settings(()))?.settings.unwrap_or_default())
    }

    /// Changes the queue's settings.
    pub fn configure(&mut self, setting: SettingsChange) -> Result<(), Error> {
        self.call(0, Operation::Configure(setting)).map(drop)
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
