//! `ssi jobs` and `ssi job`: the jobs of the whole cluster.

mod row;

use super::{Outcome, print_json, print_table, view};
use crate::{Error, note};
use admin::Place;
use clap::{Args, Subcommand};
use launcher::registry::{self, Control, Query};
use row::Row;
use std::path::Path;

/// List your jobs on all nodes; root sees everyone's.
#[derive(Debug, Args)]
pub struct Jobs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Show, end or signal a job.
#[derive(Debug, Subcommand)]
pub enum Job {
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

/// The jobs with this id, or all; `control` is applied to them.
fn find(dir: Option<&Path>, id: Option<String>, control: Option<Control>) -> Result<Vec<Row>, Error> {
    let place = Place::find(dir)?;
    let (table, _) = view(&place)?;
    let mut client = registry::Client::connect(&place.admin_socket()).map_err(Error::said)?;
    let listing = client.query(Query { uid: None, id, control }).map_err(Error::said)?;
    for node in listing.incomplete {
        note!("ssi: jobs launched from {} may be missing: no complete reply", table.name_of(node));
    }
    Ok(listing.jobs.into_iter().map(|job| Row::of_launch(job, &table)).collect())
}

impl Jobs {
    /// Prints the list.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        let rows = find(dir, None, None)?;
        if self.json {
            return print_json(&serde_json::json!(rows));
        }
        print_table(&Row::HEAD, &rows.iter().map(Row::cells).collect::<Vec<_>>())?;
        Ok(0)
    }
}

impl Job {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        let (Target { job, json }, control) = match self {
            Job::Show(target) => (target, None),
            Job::Kill(target) => (target, Some(Control::Kill(()))),
            Job::Signal { target, signal } => (target, Some(Control::Signal(signal))),
        };
        let rows = find(dir, Some(job.clone()), control)?;
        match rows.first() {
            None => Err(Error::Said(format!("you have no job {job:?} (ssi jobs lists yours)"))),
            Some(row) if json => print_json(&serde_json::json!(row)),
            Some(_) => rows.iter().filter(|_| control.is_none()).try_for_each(Row::print).map(|()| 0),
        }
    }
}
