//! `ssi jobs` and `ssi job`: the jobs of the whole cluster.
//! The submodules also hold the other job commands: `ssirun`, `ssi-rsh`, `ssi pbs` and `ssi wikid`.

mod interactive;
pub mod pbs;
pub(super) mod requeue;
pub mod resource_limits;
pub mod rsh;
pub(super) mod save;
mod settings;
pub(crate) mod slurm;
pub mod ssirun;
mod stalls;
mod submit;
mod submitted;
pub(super) mod usage;
pub mod wikid;

use super::{CommandResult, print_json, print_table};
use crate::client::jobs::{JobRow, JobSources, connect, list, targets};
use crate::error::JobError;
use crate::{Error, note, say};
use admin::SocketPaths;
use clap::{Args, Subcommand};
use launcher::registry::JobControl;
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
    /// Queue a batch script with #PBS or #SBATCH directives; the options override them.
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
    /// End running jobs that are rerunnable (-r y), and queue them again.
    Requeue(requeue::Requeue),
    /// Save jobs that were started with `ssirun --checkpoint`, and end them.
    Save(save::Save),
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

fn no_such_job(id: &str) -> Error {
    JobError::NotFound { id: id.into() }.into()
}

/// Runs `action` for each id, continuing after failures. Returns exit code 1 if any failed.
fn for_each(ids: &[String], mut action: impl FnMut(&str) -> Result<(), Error>) -> u8 {
    let failures = ids.iter().filter_map(|id| action(id).err()).inspect(|error| note!("ssi: {error}"));
    u8::from(failures.count() > 0)
}

impl BatchJobIds {
    fn set_held(&self, dir: Option<&Path>, held: bool) -> CommandResult {
        self.apply(dir, |queue, job| queue.set_held(job.id(), held))
    }

    fn apply(
        &self,
        dir: Option<&Path>,
        action: impl Fn(&mut batch::Client, &batch::Job) -> Result<(), launcher::rpc::Error>,
    ) -> CommandResult {
        let mut queue = connect(&SocketPaths::find(dir)?)?;
        Ok(for_each(&self.jobs, |id| {
            let jobs = targets(&mut queue, id)?;
            let results: Vec<_> =
                jobs.iter().map(|job| action(&mut queue, job).map_err(Error::from)).collect();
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

impl Jobs {
    /// Prints the list.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (rows, error) =
            list(&SocketPaths::find(dir)?, batch::ListingFilter { ended: self.all, subjobs: self.subjobs })?;
        if self.json {
            print_json(&serde_json::json!(rows))?;
        } else {
            print_table(&JobRow::HEAD, &rows.iter().map(JobRow::cells_with_reason).collect::<Vec<_>>())?;
        }
        error.map_or(Ok(0), |error| Err(error.into()))
    }
}

impl Job {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (jobs, json, control) = match self {
            Job::Submit(submit) => return submit.run_with_script(dir),
            Job::Hold(ids) => return ids.set_held(dir, true),
            Job::Release(ids) => return ids.set_held(dir, false),
            Job::Requeue(requeue) => return requeue.run(dir),
            Job::Save(save) => return save.run(dir),
            Job::Limit(limit) => return limit.run(dir),
            Job::Config(config) => return config.run(dir),
            Job::Show(JobArg { job, json }) => (vec![job], json, None),
            Job::Kill(JobArgs { jobs, json }) => (jobs, json, Some(JobControl::Kill(()))),
            Job::Signal { target: JobArg { job, json }, signal } => {
                (vec![job], json, Some(JobControl::Signal(signal)))
            }
        };
        let mut sources = JobSources::open(&SocketPaths::find(dir)?)?;
        Ok(for_each(&jobs, |id| {
            let rows = sources.act(id, control)?;
            if rows.is_empty() {
                return Err(no_such_job(id));
            }
            for row in rows {
                if json {
                    print_json(&serde_json::json!(row))?;
                } else if control.is_none() {
                    print_job(&row)?;
                }
            }
            Ok(())
        }))
    }
}

fn print_job(job: &JobRow) -> Result<(), Error> {
    for (name, value) in job.fields() {
        say!("{:<9}{value}", name.to_lowercase() + ":")?;
    }
    let nodes = job.node_cells();
    if nodes.is_empty() { Ok(()) } else { print_table(&["NODE", "CORES", "RANKS"], &nodes) }
}
