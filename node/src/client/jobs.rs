//! Lists and controls jobs, through the launcher's registry and the batch queue.

mod row;

use super::view;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::View;
use launcher::registry::{self, JobControl, JobInfo, Query};
use launcher::rpc;
pub use row::{JobRow, printable, user};

pub fn connect(sockets: &SocketPaths) -> Result<batch::Client, Error> {
    batch::Client::connect(&sockets.admin_socket()).map_err(Error::from)
}

/// The caller's jobs in the queue that an action on `id` concerns. Subjobs of a range that have ended are left out, unless all have.
pub fn targets(queue: &mut batch::Client, id: &str) -> Result<Vec<batch::Job>, rpc::Error> {
    let mut jobs = queue.select(id)?;
    if jobs.iter().any(|job| !job.state().is_final()) {
        jobs.retain(|job| !job.state().is_final());
    }
    Ok(jobs)
}

/// The two sources of job information: the registry of `ssirun`'s launches, and the batch queue.
pub struct JobSources {
    table: View,
    registry: registry::Client,
    queue: batch::Client,
}

impl JobSources {
    pub fn open(sockets: &SocketPaths) -> Result<JobSources, Error> {
        Ok(JobSources {
            table: view(sockets)?.0,
            registry: registry::Client::connect(&sockets.admin_socket())?,
            queue: connect(sockets)?,
        })
    }

    fn launches(
        &mut self,
        id: Option<String>,
        control: Option<JobControl>,
    ) -> Result<Vec<JobInfo>, rpc::Error> {
        let listing = self.registry.query(Query { uid: None, id, control })?;
        for node in listing.incomplete {
            note!("ssi: jobs launched from {} may be missing: no complete reply", self.table.name_of(node));
        }
        Ok(listing.jobs)
    }

    /// Finds the jobs that `id` means and applies `control`. A bare number may be a Slurm job's as well as the queue's.
    pub fn act(&mut self, id: &str, control: Option<JobControl>) -> Result<Vec<JobRow>, rpc::Error> {
        if !id.parse::<batch::Id>().is_ok_and(|parsed| parsed.to_string() == id) {
            let launches = self.launches(Some(id.into()), control)?;
            if !launches.is_empty() {
                return Ok(launches.into_iter().map(|job| JobRow::of_launch(job, &self.table)).collect());
            }
        }
        if control.is_none() {
            self.queue.request_details();
        }
        let jobs = if control.is_some() { targets(&mut self.queue, id) } else { self.queue.select(id) }?;
        let rows: Vec<_> = jobs.into_iter().map(|job| self.act_on_batch_job(job, control)).collect();
        rows.into_iter().rev().collect()
    }

    fn act_on_batch_job(
        &mut self,
        mut job: batch::Job,
        control: Option<JobControl>,
    ) -> Result<JobRow, rpc::Error> {
        match control {
            Some(JobControl::Kill(())) => {
                self.queue.cancel(job.id(), "cancelled by ssi job kill")?;
                job = self.queue.job(job.id())?.unwrap_or(job);
            }
            Some(JobControl::Signal(_)) => self.signal_batch_job(&job, control)?,
            None => {}
        }
        Ok(JobRow::of_batch_job(job, &self.table))
    }

    /// Sends the signal to the job's ranks, or to its script while it has no ranks.
    pub fn signal_batch_job(
        &mut self,
        job: &batch::Job,
        signal: Option<JobControl>,
    ) -> Result<(), rpc::Error> {
        if job.array.as_ref().is_some_and(|array| array.running > 0) {
            let subjobs = self.queue.subjobs(job)?;
            let results: Vec<_> = subjobs
                .iter()
                .filter(|subjob| subjob.state().is_active())
                .map(|subjob| self.signal_batch_job(subjob, signal))
                .collect();
            return results.into_iter().collect();
        }
        let launches = self.launches(Some(job.full_id().to_string()), None)?;
        if launches.is_empty() {
            return Err(rpc::Error::Refused(format!(
                "job {} is {} and has no process",
                job.full_id(),
                job.state().name()
            )));
        }
        let has_ranks = launches.iter().any(|launch| !launch.is_batch_script);
        let mut targets = launches.iter().filter(|launch| launch.is_batch_script != has_ranks);
        targets.try_for_each(|launch| self.launches(Some(launch.id.to_string()), signal).map(drop))
    }
}

/// The caller's jobs, and the error if the queue could not be listed.
pub fn list(
    sockets: &SocketPaths,
    filter: batch::ListingFilter,
) -> Result<(Vec<JobRow>, Option<rpc::Error>), Error> {
    let mut sources = JobSources::open(sockets)?;
    let launches = sources.launches(None, None)?;
    let launches = launches
        .into_iter()
        .filter(|job| !job.is_batch_script)
        .map(|job| JobRow::of_launch(job, &sources.table));
    let queue = sources.queue.list(filter);
    let queued = queue.iter().flatten();
    let rows = queued.map(|job| JobRow::of_batch_job(job.clone(), &sources.table)).chain(launches).collect();
    Ok((rows, queue.err()))
}

/// The caller's jobs that have not ended.
pub fn current(sockets: &SocketPaths) -> Result<Vec<JobRow>, Error> {
    let (rows, error) = list(sockets, batch::ListingFilter::default())?;
    error.map_or(Ok(rows), |error| Err(error.into()))
}
