//! `qdel`, `qhold` and `qrls`.

use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::BatchJobIds;
use crate::client::jobs::{connect, targets};
use crate::note;
use admin::SocketPaths;
use clap::Args;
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
    /// Accepted, without effect.
    #[arg(short = 'W', value_name = "force")]
    _options: Vec<String>,
    #[command(flatten)]
    ids: BatchJobIds,
}

/// Jobs to hold or release.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct HoldArgs {
    /// Accepted. Root's hold on another user's job is an operator hold, any other a user hold.
    #[arg(short = 'h', value_name = "TYPE", value_parser = ["u", "o", "s", "uo", "us", "os", "uos"])]
    _kind: Option<String>,
    /// Print help.
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    #[command(flatten)]
    ids: BatchJobIds,
}

/// Applies `action` to each job. Returns the exit code of the last failure.
fn for_each(
    command: &str,
    dir: Option<&Path>,
    ids: &BatchJobIds,
    accepts_ended: bool,
    action: impl Fn(&mut batch::Client, batch::JobNumber) -> Result<(), launcher::rpc::Error>,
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
                action(&mut queue, job.id()).unwrap_or_else(|error| fail(1, error.to_string()));
            } else if !accepts_ended {
                fail(FINISHED_JOB, format!("Job has finished {}", job.full_id()));
            }
        }
    }
    Ok(code)
}

impl Qdel {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        for_each("qdel", dir, &self.ids, self.ended, |queue, job| queue.cancel(job, "cancelled by qdel"))
    }
}

impl HoldArgs {
    pub fn run(self, dir: Option<&Path>, held: bool) -> CommandResult {
        for_each(if held { "qhold" } else { "qrls" }, dir, &self.ids, false, |queue, job| {
            queue.set_held(job, held)
        })
    }
}
