//! `ssi usage`: resource usage of finished commands, per command like time(1) or summed like sa(8).

use crate::Error;
use crate::cli::commands::cluster::transitions::utc;
use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::error::UsageError;
use crate::owner::Owner;
use crate::sys::{user_id, user_name};
use crate::units::format_bytes;
use admin::SocketPaths;
use admin::wire::{FinishedCommand, RequestKind, UsageRequest};
use clap::Args;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// Records fetched for `--summary`.
const ALL: u32 = 10_000;
/// Characters of a command in the table.
const COMMAND_SHOWN: usize = 40;

/// Show what finished commands have used: time, processors, memory.
#[derive(Debug, Args)]
#[command(
    after_help = "Lists commands started with onnode, onall, fast or ssirun, one line each. ELAPSED is that of the \
        longest task. USERCPU and SYSCPU are totals, including reaped children. MEMORY is the largest \
        resident set of one process. EXIT is 0, or the status of the first failed task. Each node keeps its \
        last 10,000 commands. Users see their own commands; root sees all. With --jobs it shows the batch queue's records instead."
)]
pub struct Usage {
    /// Only this user's commands (name or uid).
    #[arg(long, short, value_name = "USER")]
    user: Option<String>,
    /// Number of recent entries to show.
    #[arg(long, short = 'n', value_name = "COUNT", default_value_t = 20, conflicts_with = "summary")]
    last: u32,
    /// Print totals per user.
    #[arg(long, short)]
    summary: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    batch: crate::cli::commands::jobs::usage::JobUsage,
}

impl Usage {
    /// Prints the records or their summary.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let known = |name: &String| {
            user_id(name).ok_or_else(|| Error::from(UsageError::UnknownUser { name: name.clone() }))
        };
        let uid = self.user.as_ref().map(known).transpose()?;
        let sockets = SocketPaths::find(dir)?;
        let uid = uid.map(|uid| Owner::of(&sockets).uid_inside(uid));
        if self.batch.is_wanted() {
            return self.batch.run(&sockets, uid, self.last, self.summary, self.json);
        }
        let max = if self.summary { ALL } else { self.last };
        let finished = sockets.ask(RequestKind::Usage(UsageRequest { uid, max }))?.finished;
        match (self.summary, self.json) {
            (false, false) => print_table(
                &[
                    "ENDED (UTC)",
                    "USER",
                    "TASKS",
                    "NODES",
                    "ELAPSED",
                    "USERCPU",
                    "SYSCPU",
                    "MEMORY",
                    "EXIT",
                    "COMMAND",
                ],
                &finished.iter().map(row).collect::<Vec<_>>(),
            )?,
            (false, true) => return print_json(&Value::Array(finished.iter().map(as_json).collect())),
            (true, json) => return summarize(&finished, json),
        }
        Ok(0)
    }
}

/// What one user's commands have used.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct UserTotals {
    commands: u64,
    tasks: u64,
    user_us: u64,
    system_us: u64,
}

fn sums(finished: &[FinishedCommand]) -> BTreeMap<u32, UserTotals> {
    let mut sums: BTreeMap<u32, UserTotals> = BTreeMap::new();
    for one in finished {
        let sum = sums.entry(one.uid).or_default();
        sum.commands += 1;
        sum.tasks += u64::from(one.tasks);
        sum.user_us += one.user_us;
        sum.system_us += one.system_us;
    }
    sums
}

fn summarize(finished: &[FinishedCommand], json: bool) -> CommandResult {
    let sums = sums(finished);
    if json {
        let row = |(uid, sum): (&u32, &UserTotals)| {
            json!({
                "uid": uid, "user": user_name(*uid), "commands": sum.commands, "tasks": sum.tasks,
                "user_us": sum.user_us, "system_us": sum.system_us,
            })
        };
        return print_json(&Value::Array(sums.iter().map(row).collect()));
    }
    let row = |(uid, sum): (&u32, &UserTotals)| {
        let counts = [sum.commands.to_string(), sum.tasks.to_string()];
        [vec![name(*uid)], counts.to_vec(), vec![time(sum.user_us), time(sum.system_us)]].concat()
    };
    print_table(
        &["USER", "COMMANDS", "TASKS", "USERCPU", "SYSCPU"],
        &sums.iter().map(row).collect::<Vec<_>>(),
    )?;
    Ok(0)
}

fn name(uid: u32) -> String {
    user_name(uid).unwrap_or_else(|| uid.to_string())
}

fn row(one: &FinishedCommand) -> Vec<String> {
    let nodes: Vec<String> = one.nodes.iter().map(u32::to_string).collect();
    let command = String::from_utf8_lossy(&one.command);
    let shown: String =
        command.chars().map(|c| if c.is_control() { ' ' } else { c }).take(COMMAND_SHOWN).collect();
    vec![
        utc(one.ended_ms)[..19].to_owned(),
        name(one.uid),
        one.tasks.to_string(),
        nodes.join(","),
        time(one.elapsed_ms * 1_000),
        time(one.user_us),
        time(one.system_us),
        format_bytes(one.rss_peak_kib << 10),
        exit(one),
        if shown.is_empty() { "?".to_owned() } else { shown },
    ]
}

/// Formats microseconds like time(1): `0.01`, `1:05.20`, `2:03:04`.
fn time(us: u64) -> String {
    let (hundredths, seconds) = (us / 10_000 % 100, us / 1_000_000);
    let (hours, minutes, second) = (seconds / 3_600, seconds / 60 % 60, seconds % 60);
    match (hours, minutes) {
        (0, 0) => format!("{second}.{hundredths:02}"),
        (0, _) => format!("{minutes}:{second:02}.{hundredths:02}"),
        _ => format!("{hours}:{minutes:02}:{second:02}"),
    }
}

/// How the command ended: an exit code, a signal, or `lost`.
fn exit(one: &FinishedCommand) -> String {
    match (one.wait_status & 0x7f, one.wait_status >> 8 & 0xff) {
        (0, 0) if one.lost > 0 => "lost".to_owned(),
        (0, code) => code.to_string(),
        (signal, _) => format!("signal {signal}"),
    }
}

fn as_json(one: &FinishedCommand) -> Value {
    json!({
        "ended_ms": one.ended_ms, "home": one.home, "uid": one.uid, "user": user_name(one.uid),
        "command": String::from_utf8_lossy(&one.command), "nodes": one.nodes, "tasks": one.tasks, "lost": one.lost,
        "elapsed_ms": one.elapsed_ms, "user_us": one.user_us, "system_us": one.system_us,
        "rss_peak_kib": one.rss_peak_kib, "wait_status": one.wait_status, "exit": exit(one),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_read_as_those_of_time_1() {
        assert_eq!(time(12_345), "0.01");
        assert_eq!(time(65_200_000), "1:05.20");
        assert_eq!(time(7_384_000_000), "2:03:04");
    }

    #[test]
    fn an_end_is_a_code_a_signal_or_unknown() {
        let end =
            |wait_status, lost| exit(&FinishedCommand { wait_status, lost, ..FinishedCommand::default() });
        assert_eq!([end(0, 0), end(0x300, 0), end(9, 1), end(0, 1)], ["0", "3", "signal 9", "lost"]);
    }

    #[test]
    fn commands_are_summed_up_by_user() {
        let one = |uid, tasks| FinishedCommand { uid, tasks, user_us: 5, ..FinishedCommand::default() };
        let sums = sums(&[one(1, 2), one(0, 1), one(1, 3)]);
        assert_eq!(sums[&1], UserTotals { commands: 2, tasks: 5, user_us: 10, system_us: 0 });
        assert_eq!(sums.len(), 2);
    }
}
