//! `scontrol`: holds, requeues and changes jobs.

mod show;

use super::selection::Ids;
use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::requeue;
use crate::{Error, note};
use admin::SocketPaths;
use batch::slurm::{Options, Problem, values};
use batch::{Client, Job};

#[derive(Debug, clap::Args)]
#[command(infer_long_args = true, args_override_self = true)]
#[command(
    after_help = "show takes job [ID], node [LIST], partition, config, hostnames [LIST] or hostlist LIST. \
update takes JobId=ID, and any of JobName=NAME, Account=NAME, Requeue=0|1 and TimeLimit=[+|-]TIME. \
The others take job ids.\n\nExamples:\n  scontrol show hostnames\n  scontrol update JobId=7 TimeLimit=30"
)]
pub struct Scontrol {
    /// Print each record on one line.
    #[arg(short, long)]
    oneliner: bool,
    #[arg(short = 'd', long = "details", hide = true)]
    _details: bool,
    /// What to do.
    #[arg(ignore_case = true)]
    command: Action,
    /// The command's arguments.
    #[arg(required = true)]
    arguments: Vec<String>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    Show,
    Hold,
    Release,
    Requeue,
    Requeuehold,
    Update,
}

/// The value of `JobId=VALUE`.
fn job_id(word: &str) -> Option<&str> {
    word.split_once('=')
        .filter(|(key, _)| ["job", "jobid"].contains(&&*key.to_ascii_lowercase()))
        .map(|(_, id)| id)
}

/// Runs `action` for each named job, and returns 1 if any has failed.
fn for_each(
    sockets: &SocketPaths,
    words: &[String],
    action: impl Fn(&mut Client, &Job) -> Result<(), Error>,
) -> CommandResult {
    let ids = Ids::parse(&Vec::from_iter(words.iter().map(|word| job_id(word).unwrap_or(word).into())))?;
    let mut queue = crate::client::jobs::connect(sockets)?;
    let jobs = ids.fetch(&mut queue, true)?;
    let failures = jobs.iter().filter(|job| ids.names(job)).filter_map(|job| action(&mut queue, job).err());
    let failures = failures.chain(ids.missing(&jobs).into_iter().map(Error::from));
    Ok(u8::from(failures.inspect(|error| note!("scontrol: {error}")).count() > 0))
}

fn requeue(queue: &mut Client, job: &Job, holds: bool) -> Result<(), Error> {
    if !job.rerunnable {
        let reason =
            "it may not be run again; for a batch job, `scontrol update JobId=ID Requeue=1` allows that";
        return Err(Problem::Unsupported(reason).at(format!("job {}", job.number)).into());
    }
    Ok(requeue::on_request(queue, job, holds)?)
}

fn updated(job: &Job, changes: &[String]) -> Result<Job, Error> {
    let mut options = Options::default();
    options.job = job.clone();
    for change in changes {
        let (key, value) = change.split_once('=').unwrap_or_default();
        match (&*key.to_ascii_lowercase(), value) {
            ("name" | "jobname", _) => options.set("", "job-name", value)?,
            ("account", _) => options.set("", "account", value)?,
            ("requeue", "0" | "1") => {
                (options.job.rerunnable, options.job.forbids_rerun) = (value == "1", value == "0")
            }
            ("timelimit", _) if value.starts_with(['+', '-']) => {
                let step =
                    values::time_limit(&value[1..]).map_err(|problem| problem.at(change))?.unwrap_or(0);
                let combine = if value.starts_with('+') { u64::checked_add } else { u64::checked_sub };
                let limit = job.walltime.and_then(|limit| combine(limit, step)).filter(|limit| *limit > 0);
                options.job.walltime =
                    Some(limit.ok_or_else(|| Problem::Expected("a whole time limit").at(change))?);
            }
            ("timelimit", _) => options.set("", "time", value)?,
            _ => {
                return Err(Problem::Unsupported(
                    "only JobName, Account, Requeue and TimeLimit can be changed",
                )
                .at(change)
                .into());
            }
        }
    }
    Ok(options.job)
}

impl Scontrol {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let words = &self.arguments;
        match self.command {
            Action::Show => show::run(sockets, words, self.oneliner),
            Action::Hold => for_each(sockets, words, |queue, job| Ok(queue.set_held(job.id(), true)?)),
            Action::Release => for_each(sockets, words, |queue, job| Ok(queue.set_held(job.id(), false)?)),
            Action::Requeue => for_each(sockets, words, |queue, job| requeue(queue, job, false)),
            Action::Requeuehold => for_each(sockets, words, |queue, job| requeue(queue, job, true)),
            Action::Update => {
                let (ids, changes): (Vec<_>, Vec<_>) =
                    words.iter().cloned().partition(|word| job_id(word).is_some());
                if ids.is_empty() {
                    return Err(Problem::Expected("JobId=ID; `ssi node` changes nodes").at("update").into());
                }
                for_each(sockets, &ids, |queue, job| Ok(queue.alter(updated(job, &changes)?)?))
            }
        }
    }
}
