//! `ssi jobs` and `ssi job`: the jobs of the whole cluster.

mod row;
mod submit;

use super::{Outcome, print_json, print_table, view};
use crate::{Error, note};
use admin::Place;
use admin::wire::View;
use clap::{Args, Subcommand};
use launcher::registry::{self, Control, JobInfo, Query};
use launcher::rpc;
pub(crate) use row::Row;
use std::path::Path;

/// List your jobs on all nodes; root sees everyone's.
#[derive(Debug, Args)]
pub struct Jobs {
    /// Include batch jobs that have ended.
    #[arg(short, long)]
    all: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Submit, show, end or signal a job.
#[derive(Debug, Subcommand)]
pub enum Job {
    /// Queue a batch script with #PBS directives; the options override them.
    Submit(submit::Submit),
    /// Show a job and where its ranks run.
    Show(Target),
    /// End a job: SIGTERM, and SIGKILL after 2 seconds.
    #[command(visible_alias = "cancel")]
    Kill(Target),
    /// Send a signal to all ranks of a job.
    Signal {
        /// Which job.
        #[command(flatten)]
        target: Target,
        /// Its name or number: USR1, STOP, CONT, 15.
        #[arg(value_parser = signal)]
        signal: i32,
    },
}

/// A job.
#[derive(Debug, Args)]
pub struct Target {
    /// Its id in `ssi jobs`, or that of the batch job it belongs to.
    job: String,
    /// Print the job as JSON.
    #[arg(long)]
    json: bool,
}

fn signal(text: &str) -> Result<i32, &'static str> {
    let name = format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG"));
    let is_meant = |number: &i32| {
        text.parse() == Ok(*number) || signal_hook::low_level::signal_name(*number) == Some(&name)
    };
    (1..32).find(is_meant).ok_or("expected a name such as USR1, or a number from 1 to 31")
}

/// The two places that know of jobs: the registry of `ssirun`'s launches, and the batch queue.
struct Sources {
    table: View,
    registry: registry::Client,
    queue: batch::Client,
}

impl Sources {
    fn open(place: &Place) -> Result<Sources, Error> {
        Ok(Sources {
            table: view(place)?.0,
            registry: registry::Client::connect(&place.admin_socket()).map_err(Error::said)?,
            queue: batch::Client::connect(&place.admin_socket()).map_err(Error::said)?,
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
    fn act(&mut self, id: &str, control: Option<Control>) -> Result<Vec<Row>, rpc::Error> {
        let number = id.parse::<batch::Number>().ok();
        if number.is_none_or(|number| number.to_string() != id) {
            let launches = self.launches(Some(id.into()), control)?;
            if !launches.is_empty() {
                return Ok(launches.into_iter().map(|job| Row::of_launch(job, &self.table)).collect());
            }
        }
        let Some(mut job) = number.map(|number| self.queue.job(number)).transpose()?.flatten() else {
            return Ok(Vec::new());
        };
        match control {
            Some(Control::Kill(())) => {
                self.queue.cancel(job.id(), "cancelled by ssi job kill")?;
                job = self.queue.job(job.id())?.unwrap_or(job);
            }
            Some(Control::Signal(_)) => self.signal_batch_job(&job, control)?,
            None => {}
        }
        Ok(vec![Row::of_batch_job(job, &self.table)])
    }

    /// The signal goes to the job's ranks; to its script only while it has none.
    fn signal_batch_job(&mut self, job: &batch::Job, signal: Option<Control>) -> Result<(), rpc::Error> {
        let launches = self.launches(Some(job.id().to_string()), None)?;
        if launches.is_empty() {
            return Err(rpc::Error::Refused(format!(
                "job {} is {} and has no process",
                job.id(),
                job.state().name()
            )));
        }
        let has_ranks = launches.iter().any(|launch| !launch.is_batch_script);
        let mut targets = launches.iter().filter(|launch| launch.is_batch_script != has_ranks);
        targets.try_for_each(|launch| self.launches(Some(launch.id.to_string()), signal).map(drop))
    }
}

/// The caller's jobs, and the error if those of the queue are missing.
fn list(place: &Place, with_ended: bool) -> Result<(Vec<Row>, Option<rpc::Error>), Error> {
    let mut sources = Sources::open(place)?;
    let launches = sources.launches(None, None).map_err(Error::said)?;
    let launches = launches
        .into_iter()
        .filter(|job| !job.is_batch_script)
        .map(|job| Row::of_launch(job, &sources.table));
    let queue = sources.queue.jobs();
    let queued = queue.iter().flatten().filter(|job| with_ended || !job.state().is_final());
    let rows = queued.map(|job| Row::of_batch_job(job.clone(), &sources.table)).chain(launches).collect();
    Ok((rows, queue.err()))
}

/// The caller's jobs that have not ended.
pub(crate) fn current(place: &Place) -> Result<Vec<Row>, Error> {
    let (rows, error) = list(place, false)?;
    error.map_or(Ok(rows), |error| Err(Error::said(error)))
}

impl Jobs {
    /// Prints the list.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        let (rows, error) = list(&Place::find(dir)?, self.all)?;
        if self.json {
            print_json(&serde_json::json!(rows))?;
        } else {
            print_table(&Row::HEAD, &rows.iter().map(Row::cells).collect::<Vec<_>>())?;
        }
        error.map_or(Ok(0), |error| Err(Error::said(error)))
    }
}

impl Job {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        let (Target { job, json }, control) = match self {
            Job::Submit(submit) => return submit.run(dir),
            Job::Show(target) => (target, None),
            Job::Kill(target) => (target, Some(Control::Kill(()))),
            Job::Signal { target, signal } => (target, Some(Control::Signal(signal))),
        };
        let rows = Sources::open(&Place::find(dir)?)?.act(&job, control).map_err(Error::said)?;
        if rows.is_empty() {
            return Err(Error::Said(format!("you have no job {job:?} (ssi jobs lists yours)")));
        }
        for row in rows {
            if json {
                print_json(&serde_json::json!(row))?;
            } else if control.is_none() {
                row.print()?;
            }
        }
        Ok(0)
    }
}
