//! `ssi job limit` and `ssi job config`: the operator's settings of the queue.

use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::jobs::{connect, user};
use crate::{Error, say};
use admin::SocketPaths;
use batch::{Settings, SettingsChange, UserLimits};
use clap::Args;
use clap::builder::BoolishValueParser;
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
    /// The memory for each core of a job that requests none, such as 2G, or `none` [initially none].
    #[arg(long, value_name = "BYTES", value_parser = |text: &str| if text == "none" { Ok(0) } else { super::resource_limits::bytes(text) })]
    memory_per_core: Option<u64>,
    /// A program that root runs on each node before a job, or `none`. A node on which it fails is drained.
    #[arg(long, value_name = "PATH", value_parser = hook)]
    prologue: Option<String>,
    /// The same, after a job.
    #[arg(long, value_name = "PATH", value_parser = hook)]
    epilogue: Option<String>,
    /// Refuse a job's remote commands on other nodes than its own [initially off].
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    confine: Option<bool>,
    /// Start later jobs early if that does not delay the first waiting job [initially on].
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    backfill: Option<bool>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn hook(text: &str) -> Result<String, &'static str> {
    match text {
        "none" => Ok(String::new()),
        path => path.starts_with('/').then(|| path.to_owned()).ok_or("expected an absolute path, or none"),
    }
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
        let Config { kill_delay, tmpdir, memory_per_core, prologue, epilogue, confine, backfill, json } =
            self;
        let unchanged = SettingsChange::default();
        let settings = apply(
            dir,
            SettingsChange {
                kill_delay,
                tmpdir,
                memory_per_core,
                prologue,
                epilogue,
                confine,
                backfill,
                ..unchanged
            },
        )?;
        let (delay, tmpdir) = (settings.kill_delay_seconds(), settings.tmpdir_root());
        let (memory, prologue, epilogue) =
            (settings.default_memory(), settings.prologue_path(), settings.epilogue_path());
        if json {
            return print_json(&json!({
                "kill_delay_s": delay, "tmpdir": tmpdir, "memory_per_core_bytes": memory, "prologue": prologue,
                "epilogue": epilogue, "confine": settings.confines(), "backfill": settings.backfills(),
            }));
        }
        let switch = |is_on| if is_on { "on" } else { "off" };
        say!("kill-delay: {delay} s\ntmpdir:     {tmpdir}")?;
        say!("prologue:   {}\nepilogue:   {}", prologue.unwrap_or("none"), epilogue.unwrap_or("none"))?;
        say!("confine:    {}\nbackfill:   {}", switch(settings.confines()), switch(settings.backfills()))?;
        say!("memory-per-core: {}", memory.map_or("none".into(), crate::units::format_bytes)).map(|()| 0)
    }
}
