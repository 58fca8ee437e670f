//! `qdel`, `qhold`, `qrls` and `qsig`.

use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::BatchJobIds;
use crate::client::jobs::{JobSources, connect, targets};
use crate::{Error, note};
use admin::SocketPaths;
use clap::Args;
use launcher::registry::JobControl;
use std::path::Path;

/// OpenPBS's exit codes.
pub const UNKNOWN_JOB: u8 = 153;
pub const FINISHED_JOB: u8 = 35;

/// Jobs to end.
#[derive(Debug, Args)]
pub struct Qdel {
    /// Accept jobs that have ended.
    #[arg(short = 'x')]
    ended: bool,
    /// Ignored, with a warning.
    #[arg(short = 'W', value_name = "force")]
    options: Vec<String>,
    #[command(flatten)]
    ids: BatchJobIds,
}

/// Jobs to hold or release.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct HoldArgs {
    /// Ignored, with a warning unless it is u. Root's hold on another user's job is an operator hold, any other a user hold.
    #[arg(short = 'h', value_name = "TYPE", value_parser = ["u", "o", "s", "uo", "us", "os", "uos"])]
    kind: Option<String>,
    /// Print help.
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    #[command(flatten)]
    ids: BatchJobIds,
}

/// Jobs to signal.
#[derive(Debug, Args)]
pub struct Qsig {
    /// The signal's name or number. It goes to the job's ranks, or to its script while it has none.
    #[arg(short, default_value = "TERM", value_parser = crate::cli::commands::jobs::signal)]
    signal: i32,
    #[command(flatten)]
    ids: BatchJobIds,
}

/// Applies `action` to each job. Returns the exit code of the last failure.
pub fn for_each(
    command: &str,
    dir: Option<&Path>,
    ids: &BatchJobIds,
    accepts_ended: bool,
    mut action: impl FnMut(&mut batch::Client, batch::Job) -> Result<(), Error>,
) -> CommandResult {
    let (mut queue, mut code) = (connect(&SocketPaths::find(dir)?)?, 0);
    let mut fail = |failed, message: String| {
        note!("{command}: {message}");
        code = failed;
    };
    for id in &ids.jobs {
        let jobs = targets(&mut queue, id)?;
        if jobs.is_empty() {
            fail(UNKNOWN_JOB, format!("Unknown Job Id {id}"));
        }
        for job in jobs {
            if !job.state().is_final() {
                action(&mut queue, job).unwrap_or_else(|error| fail(1, error.to_string()));
            } else if !accepts_ended {
                fail(FINISHED_JOB, format!("Job has finished {}", job.full_id()));
            }
        }
    }
    Ok(code)
}

impl Qdel {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        for option in &self.options {
            note!(
                "qdel: warning: ignoring -W {option}: a job gets SIGTERM, and SIGKILL after the kill delay"
            );
        }
        for_each("qdel", dir, &self.ids, self.ended, |queue, job| {
            Ok(queue.cancel(job.id(), "cancelled by qdel")?)
        })
    }
}

impl HoldArgs {
    pub fn run(self, dir: Option<&Path>, held: bool) -> CommandResult {
        let command = if held { "qhold" } else { "qrls" };
        if let Some(kind) = self.kind.filter(|kind| kind != "u") {
            note!(
                "{command}: warning: ignoring -h {kind}: root's hold on another user's job is an operator hold, any other a user hold"
            );
        }
        for_each(command, dir, &self.ids, false, |queue, job| Ok(queue.set_held(job.id(), held)?))
    }
}

impl Qsig {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (mut sources, signal) =
            (JobSources::open(&SocketPaths::find(dir)?)?, JobControl::Signal(self.signal));
        for_each("qsig", dir, &self.ids, false, |_, job| Ok(sources.signal_batch_job(&job, Some(signal))?))
    }
}
