//! `ssi usage --jobs`: the accounting records of the batch queue, and their sums.

use crate::cli::commands::cluster::transitions::utc;
use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::jobs::{connect, printable, user};
use crate::units::format_bytes;
use admin::SocketPaths;
use batch::accounting::{DAY_SECONDS, DailyUsage, EndCause, RunRecord, UsageFilter, UsageSum};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const HEADING: &str = "Batch jobs";

/// What the sums are divided by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Key {
    User,
    Account,
    Day,
    Month,
    Year,
}

/// The options of `ssi usage` for the batch queue.
#[derive(Debug, Args)]
pub struct JobUsage {
    /// Show the runs of batch jobs instead of commands. The options below imply this.
    #[arg(long, help_heading = HEADING)]
    jobs: bool,
    /// Print sums for each value of these, such as user,month. With --jobs, --summary means --by user.
    #[arg(long, value_name = "LIST", value_delimiter = ',', conflicts_with = "last", help_heading = HEADING)]
    by: Vec<Key>,
    /// Only the jobs of this account (qsub -A).
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    account: Option<String>,
    /// Only runs that ended on this day (UTC) or later.
    #[arg(long, value_name = "YYYY-MM-DD", value_parser = day, help_heading = HEADING)]
    since: Option<u64>,
    /// Only runs that ended on this day or earlier.
    #[arg(long, value_name = "YYYY-MM-DD", value_parser = day, help_heading = HEADING)]
    until: Option<u64>,
}

fn day(text: &str) -> Result<u64, &'static str> {
    let time = humantime::parse_rfc3339(&format!("{text}T00:00:00Z")).ok();
    let age = time.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    age.map(|age| age.as_secs() / DAY_SECONDS).ok_or("expected a date such as 2027-01-31")
}

fn duration(seconds: u64) -> String {
    format!("{}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".into() } else { printable(text) }
}

impl Key {
    fn name(self) -> &'static str {
        ["user", "account", "day", "month", "year"][self as usize]
    }

    fn value(self, daily: &DailyUsage, users: &mut BTreeMap<u32, String>) -> String {
        let date = |length: usize| utc(daily.day * DAY_SECONDS * 1_000)[..length].to_owned();
        match self {
            Key::User => users.entry(daily.uid).or_insert_with(|| user(daily.uid)).clone(),
            Key::Account => daily.account.clone(),
            Key::Day => date(10),
            Key::Month => date(7),
            Key::Year => date(4),
        }
    }
}

impl JobUsage {
    /// True if the command line asks for batch jobs.
    pub fn is_wanted(&self) -> bool {
        self.jobs || !self.by.is_empty() || self.account.is_some() || self.since.or(self.until).is_some()
    }

    /// Prints the `last` records, or the sums.
    pub fn run(
        self,
        sockets: &SocketPaths,
        uid: Option<u32>,
        last: u32,
        summary: bool,
        json: bool,
    ) -> CommandResult {
        let filter = UsageFilter { uid, account: self.account, first_day: self.since, last_day: self.until };
        let mut queue = connect(sockets)?;
        match (&self.by[..], summary) {
            ([], false) => print_records(&queue.records(filter, last as usize)?, json),
            ([], true) => print_sums(&queue.daily_usage(filter)?, &[Key::User], json),
            (keys, _) => print_sums(&queue.daily_usage(filter)?, keys, json),
        }
    }
}

fn print_records(records: &[RunRecord], json: bool) -> CommandResult {
    let users: BTreeMap<u32, ()> = records.iter().map(|run| (run.uid, ())).collect();
    let users: BTreeMap<u32, String> = users.into_keys().map(|uid| (uid, user(uid))).collect();
    if json {
        let object = |run: &RunRecord| {
            json!({
                "id": run.id().to_string(), "run": run.run, "name": run.name, "uid": run.uid, "user": users[&run.uid],
                "account": run.account, "ended": run.ended, "waited_s": run.waited, "elapsed_s": run.elapsed,
                "nodes": run.nodes, "cores": run.cores, "gpus": run.gpus, "cpu_us": run.used.cpu_us,
                "peak_memory_bytes": run.used.peak_memory, "partial": run.used.is_partial,
                "exit_code": run.exit_code, "cause": run.cause().name(), "memory_kills": run.used.memory_kills,
            })
        };
        return print_json(&records.iter().map(object).collect());
    }
    let row = |run: &RunRecord| {
        let more = if run.used.is_partial { "+" } else { "" };
        vec![
            utc(run.ended * 1_000)[..19].to_owned(),
            run.id().to_string(),
            users[&run.uid].clone(),
            or_dash(&run.account),
            duration(run.waited),
            duration(run.elapsed),
            run.cores.to_string(),
            run.gpus.to_string(),
            run.used.cpu_us.map_or("-".into(), |us| duration(us / 1_000_000) + more),
            run.used.peak_memory.map_or("-".into(), |bytes| format_bytes(bytes) + more),
            run.exit_code.map_or("-".into(), |code| code.to_string()),
            match run.cause() {
                cause if cause == EndCause::MemoryLimit || run.used.memory_kills == 0 => cause.name().into(),
                cause => format!("{},{}", cause.name(), EndCause::MemoryLimit.name()),
            },
            printable(&run.name),
        ]
    };
    let head = [
        "ENDED (UTC)",
        "JOB",
        "USER",
        "ACCOUNT",
        "WAITED",
        "ELAPSED",
        "CORES",
        "GPUS",
        "CPU",
        "MEMORY",
        "EXIT",
        "CAUSE",
        "NAME",
    ];
    print_table(&head, &records.iter().map(row).collect::<Vec<_>>()).map(|()| 0)
}

fn print_sums(days: &[DailyUsage], keys: &[Key], json: bool) -> CommandResult {
    let (mut sums, mut users) = (BTreeMap::<Vec<String>, UsageSum>::new(), BTreeMap::new());
    for daily in days {
        sums.entry(keys.iter().map(|key| key.value(daily, &mut users)).collect()).or_default().add(daily.sum);
    }
    if json {
        let object = |(values, sum): (Vec<String>, UsageSum)| {
            let mut object = json!({
                "runs": sum.runs, "waited_s": sum.waited, "core_s": sum.core_seconds, "gpu_s": sum.gpu_seconds,
                "cpu_us": sum.cpu_us, "peak_memory_bytes": sum.peak_memory, "partial": sum.is_partial,
            });
            keys.iter().zip(values).for_each(|(key, value)| object[key.name()] = Value::from(value));
            object
        };
        return print_json(&sums.into_iter().map(object).collect());
    }
    let row = |(values, sum): (&Vec<String>, &UsageSum)| {
        let times = [sum.waited, sum.core_seconds, sum.gpu_seconds].map(duration);
        let more = if sum.is_partial { "+" } else { "" };
        let measured = [duration(sum.cpu_us / 1_000_000) + more, format_bytes(sum.peak_memory) + more];
        let values = values.iter().map(|value| or_dash(value));
        values.chain([sum.runs.to_string()]).chain(times).chain(measured).collect()
    };
    let names: Vec<String> = keys.iter().map(|key| key.name().to_uppercase()).collect();
    let head =
        names.iter().map(String::as_str).chain(["RUNS", "WAITED", "CORETIME", "GPUTIME", "CPU", "MEMORY"]);
    print_table(&head.collect::<Vec<_>>(), &sums.iter().map(row).collect::<Vec<_>>()).map(|()| 0)
}
