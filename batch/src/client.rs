//! A command's end of the queue.

use crate::job::{Job, Number, Submission};
use crate::wire::{Operation, Reply, Request};
use launcher::rpc::{Connection, Error};
use std::path::Path;

/// A connection to the queue. Users see and change their own jobs, root everyone's.
#[derive(Debug)]
pub struct Client(Connection);

impl Client {
    /// Connects through the `ssid` at `socket`.
    pub fn connect(socket: &Path) -> Result<Client, Error> {
        Ok(Client(Connection::open(socket, crate::SERVICE)?))
    }

    pub(crate) fn call(&mut self, job: u64, operation: Operation) -> Result<Reply, Error> {
        self.0.send(&Request::new(job, operation))?;
        let reply: Reply = self.0.receive()?;
        if reply.error.is_empty() { Ok(reply) } else { Err(Error::Refused(reply.error)) }
    }

    /// Returns once the job is on the disks of a majority of the voters.
    pub fn submit(&mut self, submission: Submission) -> Result<Number, Error> {
        Ok(Number(self.call(0, Operation::Submit(Box::new(submission)))?.job))
    }

    /// All jobs by number, with those that finished recently.
    pub fn jobs(&mut self) -> Result<Vec<Job>, Error> {
        let mut jobs: Vec<Job> = Vec::new();
        loop {
            let page =
                self.call(jobs.last().map_or(0, |job| job.number + 1), Operation::List(u32::MAX))?.jobs;
            if page.is_empty() {
                return Ok(jobs);
            }
            jobs.extend(page);
        }
    }

    /// One job.
    pub fn job(&mut self, id: Number) -> Result<Option<Job>, Error> {
        Ok(self.call(id.0, Operation::List(1))?.jobs.pop().filter(|job| job.id() == id))
    }

    /// Removes a queued job, or has a running one killed.
    pub fn cancel(&mut self, id: Number, reason: &str) -> Result<(), Error> {
        self.call(id.0, Operation::Cancel(reason.into())).map(drop)
    }

    /// Leaves the starting of jobs to an external scheduler, or takes it back. The queue remembers this.
    pub fn set_external_scheduler(&mut self, external: bool) -> Result<(), Error> {
        self.call(0, Operation::SetExternal(external)).map(drop)
    }
}
