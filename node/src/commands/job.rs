//! `ssi jobs` and `ssi job`: the jobs of the whole cluster.

mod row;
mod settings;
mod submit;

use super::{CommandResult, print_json, print_table, view};
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::View;
use clap::{Args, Subcommand};
use launcher::registry::{self, Control, JobInfo, Query};
use launcher::rpc;
pub(crate) use row::{JobRow, printable, user};
use std::path::Path;
pub use submit::Submit;

#[doc(hidden)]
pub use crate::compat::commands_job::*;

/// List your jobs on all nodes; root sees everyone's.
#[derive(Debug, Args)]
pub struct Jobs {
    /// Include batch jobs that have ended.
    #[arg(short, long)]
    all: bool,
    /// List the subjobs of arrays too.
    #[arg(short = 't', long)]
    subjobs: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Submit, show, end or signal a job.
#[derive(Debug, Subcommand)]
pub enum Job {
    /// Queue a batch script with #PBS directives; the options override them.
    Submit(Box<Submit>),
    /// Show a job and where its ranks run.
    Show(JobArg),
    /// End jobs: SIGTERM, and SIGKILL after 2 seconds, or after the queue's kill delay.
    #[command(visible_alias = "cancel")]
    Kill(JobArgs),
    /// Keep queued jobs from starting.
    Hold(BatchJobIds),
    /// Let held jobs start.
    Release(BatchJobIds),
    /// Show or set how many jobs and cores a user may have running in the queue.
    Limit(settings::Limit),
    /// Show or change the queue's settings.
    Config(settings::Config),
    /// Send a signal to all ranks of a job.
    Signal {
        /// Which job.
        #[command(flatten)]
        target: JobArg,
        /// Its name or number: USR1, STOP, CONT, 15.
        #[arg(value_parser = signal)]
        signal: i32,
    },
}

/// One job argument.
#[derive(Debug, Args)]
pub struct JobArg {
    /// Its id in `ssi jobs`, or that of the batch job it belongs to.
    job: String,
    /// Print the job as JSON.
    #[arg(long)]
    json: bool,
}

/// Several job arguments.
#[derive(Debug, Args)]
pub struct JobArgs {
    /// Their ids in `ssi jobs`, or those of the batch jobs they belong to.
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
    /// Print each job as JSON.
    #[arg(long)]
    json: bool,
}

/// Job arguments that must name batch jobs.
#[derive(Debug, Args)]
pub struct BatchJobIds {
    /// Jobs, arrays or subjobs: 7, 8[], 8[3], 8[3-5].
    #[arg(required = true, value_name = "JOB")]
    pub(crate) jobs: Vec<String>,
}

pub(crate) fn connect(place: &SocketPaths) -> Result<batch::Client, Error> {
    batch::Client::connect(&place.admin_socket()).map_err(Error::said)
}

/// The caller's jobs in the queue that an action on `id` concerns. Subjobs of a range that have ended are left out, unless all have.
pub(crate) fn targets(queue: &mut batch::Client, id: &str) -> Result<Vec<batch::Job>, rpc::Error> {
    let mut jobs = queue.select(id)?;
    if jobs.iter().any(|job| !job.state().is_final()) {
        jobs.retain(|job| !job.state().is_final());
    }
    Ok(jobs)
}

fn no_such_job(id: &str) -> Error {
    Error::Said(format!("you have no job {id:?} (ssi jobs lists yours)"))
}

/// Runs `action` for each id, continuing after failures. Returns exit code 1 if any failed.
fn for_each(ids: &[String], mut action: impl FnMut(&str) -> Result<(), Error>) -> u8 {
    let failures = ids.iter().filter_map(|id| action(id).err()).inspect(|error| note!("ssi: {error}"));
    u8::from(failures.count() > 0)
}

impl BatchJobIds {
    fn set_held(&self, dir: Option<&Path>, held: bool) -> CommandResult {
        let mut queue = connect(&SocketPaths::find(dir)?)?;
        Ok(for_each(&self.jobs, |id| {
            let jobs = targets(&mut queue, id).map_err(Error::said)?;
            let results: Vec<_> =
                jobs.iter().map(|job| queue.set_held(job.id(), held).map_err(Error::said)).collect();
            if jobs.is_empty() { Err(no_such_job(id)) } else { results.into_iter().collect() }
        }))
    }
}

fn signal(text: &str) -> Result<i32, &'static str> {
    let name = format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG"));
    let is_meant = |number: &i32| {
        text.parse() == Ok(*number) || signal_hook::low_level::signal_name(*number) == Some(&name)
    };
    (1..32).find(is_meant).ok_or("expected a name such as USR1, or a number from 1 to 31")
}

/// The two sources of job information: the registry of `ssirun`'s launches, and the batch queue.
struct JobSources {
    table: View,
    registry: registry::Client,
    queue: batch::Client,
}

impl JobSources {
    fn open(place: &SocketPaths) -> Result<JobSources, Error> {
        Ok(JobSources {
            table: view(place)?.0,
            registry: registry::Client::connect(&place.admin_socket()).map_err(Error::said)?,
            queue: connect(place)?,
        })
    }

    fn launches(&mut self, id: Option<String>, control: Option<Control>) -> Result<Vec<JobInfo>, rpc::Error> {
        let listing = self.registry.query(Query { uid: None, id, control })?;
        for node in listing.incomplete {
            note!("ssi: jobs launched from {} may be missing: no complete reply", self.table.name_of(node));
        }
        Ok(listing.jobs)
    }

    /// Finds the jobs that `id` means and applies `control`. A bare number may be a Slurm job's as well as the queue's.
    fn act(&mut self, id: &str, control: Option<Control>) -> Result<Vec<JobRow>, rpc::Error> {
        if !id.parse::<batch::Id>().is_ok_and(|parsed| parsed.to_string() == id) {
            let launches = self.launches(Some(id.into()), control)?;
            if !launches.is_empty() {
                return Ok(launches.into_iter().map(|job| JobRow::of_launch(job, &self.table)).collect());
            }
        }
        let jobs = if control.is_some() { targets(&mut self.queue, id) } else { self.queue.select(id) }?;
        let rows: Vec<_> = jobs.into_iter().map(|job| self.act_on_batch_job(job, control)).collect();
        rows.into_iter().rev().collect()
    }

    fn act_on_batch_job(
        &mut self,
        mut job: batch::Job,
        control: Option<Control>,
    ) -> Result<JobRow, rpc::Error> {
        match control {
            Some(Control::Kill(())) => {
                self.queue.cancel(job.id(), "cancelled by ssi job kill")?;
                job = self.queue.job(job.id())?.unwrap_or(job);
            }
            Some(Control::Signal(_)) => self.signal_batch_job(&job, control)?,
            None => {}
        }
        Ok(JobRow::of_batch_job(job, &self.table))
    }

    /// The signal goes to the job's ranks; to its script only while it has none.
    fn signal_batch_job(&mut self, job: &batch::Job, signal: Option<Control>) -> Result<(), rpc::Error> {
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
fn list(place: &SocketPaths, filter: batch::Filter) -> Result<(Vec<JobRow>, Option<rpc::Error>), Error> {
    let mut sources = JobSources::open(place)?;
    let launches = sources.launches(None, None).map_err(Error::said)?;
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
pub(crate) fn current(place: &SocketPaths) -> Result<Vec<JobRow>, Error> {
    let (rows, error) = list(place, batch::Filter::default())?;
    error.map_or(Ok(rows), |error| Err(Error::said(error)))
}

impl Jobs {
    /// Prints the list.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (rows, error) =
            list(&SocketPaths::find(dir)?, batch::Filter { ended: self.all, subjobs: self.subjobs })?;
        if self.json {
            print_json(&serde_json::json!(rows))?;
        } else {
            print_table(&JobRow::HEAD, &rows.iter().map(JobRow::cells_with_reason).collect::<Vec<_>>())?;
        }
        error.map_or(Ok(0), |error| Err(Error::said(error)))
    }
}

impl Job {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (jobs, json, control) = match self {
            Job::Submit(submit) => return submit.run_with_script(dir),
            Job::Hold(ids) => return ids.set_held(dir, true),
            Job::Release(ids) => return ids.set_held(dir, false),
            Job::Limit(limit) => return limit.run(dir),
            Job::Config(config) => return config.run(dir),
            Job::Show(JobArg { job, json }) => (vec![job], json, None),
            Job::Kill(JobArgs { jobs, json }) => (jobs, json, Some(Control::Kill(()))),
            Job::Signal { target: JobArg { job, json }, signal } => {
                (vec![job], json, Some(Control::Signal(signal)))
            }
        };
        let mut sources = JobSources::open(&SocketPaths::find(dir)?)?;
        Ok(for_each(&jobs, |id| {
            let rows = sources.act(id, control).map_err(Error::said)?;
            if rows.is_empty() {
                return Err(no_such_job(id));
            }
            for row in rows {
                if json {
                    print_json(&serde_json::json!(row))?;
                } else if control.is_none() {
                    row.print()?;
                }
            }
            Ok(())
        }))
    }
}
