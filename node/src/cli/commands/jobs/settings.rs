//! `ssi job limit` and `ssi job config`: the operator's settings of the queue.

use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::jobs::{connect, user};
use crate::{Error, say};
use admin::SocketPaths;
use batch::{Settings, SettingsChange, UserLimits};
use clap::Args;
use serde_json::json;
use std::path::Path;

/// Limits of running jobs.
#[derive(Debug, Args)]
#[command(
    after_help = "Jobs beyond a limit wait, and hold up no others. Running jobs are not affected. Changes require \
    root or the user who started the node.\n\nExamples:\n  ssi job limit --jobs 20\n  ssi job limit alice --cores 256 --jobs none"
)]
pub struct Limit {
    /// User name or uid [default: each user without own limits].
    #[arg(value_parser = |name: &str| crate::sys::user_id(name).ok_or("no such user"))]
    user: Option<u32>,
    /// The most running jobs and subjobs, or `none`.
    #[arg(long, value_name = "COUNT", value_parser = crate::cli::commands::process::limit::count)]
    jobs: Option<u32>,
    /// The most cores of all running jobs together, or `none`.
    #[arg(long, value_name = "COUNT", value_parser = crate::cli::commands::process::limit::count)]
    cores: Option<u32>,
    /// Remove the user's own limits.
    #[arg(long)]
    reset: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Settings for all jobs.
#[derive(Debug, Args)]
#[command(
    after_help = "A change holds for jobs that start later. It requires root or the user who started the node."
)]
pub struct Config {
    /// Seconds between SIGTERM and SIGKILL [initially 10].
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(..=86_400))]
    kill_delay: Option<u32>,
    /// The directory on each node in which a job's TMPDIR is created [initially /tmp].
    #[arg(long, value_name = "DIR", value_parser = |path: &str| path.starts_with('/').then(|| path.to_owned()).ok_or("expected an absolute path"))]
    tmpdir: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The settings after a change, if there is one.
fn apply(dir: Option<&Path>, setting: SettingsChange) -> Result<Settings, Error> {
    let mut queue = connect(&SocketPaths::find(dir)?)?;
    if setting != (SettingsChange { uid: setting.uid, ..SettingsChange::default() }) {
        queue.configure(setting)?;
    }
    queue.settings().map_err(Error::from)
}

impl Limit {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let limits = UserLimits { jobs: self.jobs, cores: self.cores };
        let settings = apply(
            dir,
            SettingsChange { uid: self.user, limits, reset: self.reset, ..SettingsChange::default() },
        )?;
        let others = settings.user_limits.keys().filter(|_| self.user.is_none()).map(|uid| Some(*uid));
        let rows = [self.user].into_iter().chain(others).map(|uid| (uid, settings.limits(uid)));
        if self.json {
            let row = |(uid, limits): (Option<u32>, UserLimits)| json!({ "uid": uid, "user": uid.map(user), "jobs": limits.jobs, "cores": limits.cores });
            return print_json(&rows.map(row).collect());
        }
        let cell = |limit: Option<u32>| limit.map_or("none".into(), |most| most.to_string());
        let rows = rows.map(|(uid, limits)| {
            vec![uid.map_or("(default)".into(), user), cell(limits.jobs), cell(limits.cores)]
        });
        print_table(&["USER", "JOBS", "CORES"], &rows.collect::<Vec<_>>()).map(|()| 0)
    }
}

impl Config {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let settings = apply(
            dir,
            SettingsChange { kill_delay: self.kill_delay, tmpdir: self.tmpdir, ..SettingsChange::default() },
        )?;
        let (delay, tmpdir) = (settings.kill_delay_seconds(), settings.tmpdir_root());
        if self.json {
            return print_json(&json!({ "kill_delay_s": delay, "tmpdir": tmpdir }));
        }
        say!("kill-delay: {delay} s\ntmpdir:     {tmpdir}").map(|()| 0)
    }
}
