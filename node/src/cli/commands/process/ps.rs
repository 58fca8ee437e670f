//! `ssi ps`: the processes of all nodes, as one tree.

mod forest;
pub mod process_list;

use crate::cli::commands::{CommandResult, find_node, print_json};
use crate::client::view;
use crate::owner::Owner;
use crate::units::format_bytes;
use crate::{Error, say};
use admin::SocketPaths;
use admin::wire::{Process, View};
use clap::Args;
use forest::forest;
use process_list::{ProcessList, UserNames, fetch};
use std::collections::BTreeSet;
use std::path::Path;

#[doc(hidden)]
pub use crate::compat::commands_ps::*;

/// List the processes of all nodes as a tree.
#[derive(Debug, Args)]
#[command(
    after_help = "S: R running, S sleeping, D uninterruptible, T stopped, Z zombie. %CPU: of one core, since the \
        process started. MEM: resident memory.\n\nExit code: 0, or 1 if no process matched or a node did not \
        reply."
)]
pub struct Ps {
    /// Only these processes and their descendants.
    pids: Vec<u32>,
    /// Only this user's processes (name or uid).
    #[arg(long, short)]
    user: Option<String>,
    /// Only processes on this node (name or number).
    #[arg(long, short)]
    node: Option<String>,
    /// Only processes of this ssirun job (its SSI_JOB_ID).
    #[arg(long, short, value_name = "ID")]
    job: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Ps {
    /// Prints the selected processes.
    pub fn run(mut self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        self.user.iter_mut().for_each(|user| Owner::of(&sockets).rename(user));
        let (table, _) = view(&sockets)?;
        let ProcessList { mut rows, silent } = fetch(&sockets, self.job.is_some() || self.json)?;
        let mut users = UserNames::default();
        self.choose(&mut rows, &table, &mut users)?;
        for node in &silent {
            eprintln!("ssi ps: {} does not answer; its processes are missing", table.name_of(*node));
        }
        if self.json {
            let rows = rows.iter().map(|row| as_json(row, &table, users.name(row.uid)));
            print_json(&serde_json::Value::Array(rows.collect()))?;
        } else {
            print(&rows, &table, &mut users)?;
        }
        Ok(u8::from(rows.is_empty() || !silent.is_empty()))
    }

    fn choose(&self, rows: &mut Vec<Process>, table: &View, users: &mut UserNames) -> Result<(), Error> {
        if !self.pids.is_empty() {
            let family = with_descendants(rows, &self.pids);
            rows.retain(|row| family.contains(&row.pid));
        }
        if let Some(name) = &self.node {
            let node = find_node(table, name)?.id;
            rows.retain(|row| row.node == node);
        }
        if let Some(user) = &self.user {
            rows.retain(|row| users.is(row.uid, user));
        }
        if let Some(job) = &self.job {
            rows.retain(|row| row.job == *job);
        }
        Ok(())
    }
}

/// `pids` and all their descendants.
fn with_descendants(rows: &[Process], pids: &[u32]) -> BTreeSet<u32> {
    let mut family: BTreeSet<u32> = pids.iter().copied().collect();
    loop {
        let known = family.len();
        family.extend(
            rows.iter().filter(|row| family.contains(&row.parent)).map(|row| row.pid).collect::<Vec<_>>(),
        );
        if family.len() == known {
            return family;
        }
    }
}

const HEAD: [&str; 7] = ["NODE", "PID", "USER", "S", "%CPU", "MEM", "TIME"];

fn print(rows: &[Process], table: &View, users: &mut UserNames) -> Result<(), Error> {
    let cells: Vec<[String; 7]> = rows.iter().map(|row| cells(row, table, users.name(row.uid))).collect();
    let width = |column: usize| {
        cells.iter().map(|row| row[column].chars().count()).max().unwrap_or(0).max(HEAD[column].len())
    };
    let widths: [usize; 7] = std::array::from_fn(width);
    let line = |cells: [&str; 7], command: &str| {
        let aligned = cells.iter().zip(widths).enumerate().map(|(column, (cell, width))| match column {
            // Text is left-aligned, numbers are right-aligned.
            0 | 2 | 3 => format!("{cell:<width$} "),
            _ => format!("{cell:>width$} "),
        });
        let line: String = aligned.chain([command.to_owned()]).collect();
        cut(&line, screen_width())
    };
    say!("{}", line(HEAD, "COMMAND"))?;
    for (index, stem) in forest(rows) {
        let command = format!("{stem}{}", rows[index].command);
        say!("{}", line(cells[index].each_ref().map(String::as_str), &command))?;
    }
    Ok(())
}

fn cells(row: &Process, table: &View, user: &str) -> [String; 7] {
    [
        table.name_of(row.node),
        row.pid.to_string(),
        user.to_owned(),
        row.state.clone(),
        format!("{:.1}", percent(row.cpu_ms, row.age_ms)),
        format_bytes(row.resident),
        duration(row.cpu_ms),
    ]
}

/// CPU use as a percentage of one core.
pub fn percent(cpu_ms: u64, age_ms: u64) -> f64 {
    100.0 * cpu_ms as f64 / age_ms.max(1) as f64
}

/// Formats a duration: `0:07`, `1:02:03`, `4-01:02:03`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    let (days, hours, minutes, seconds) =
        (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    match (days, hours) {
        (0, 0) => format!("{minutes}:{seconds:02}"),
        (0, _) => format!("{hours}:{minutes:02}:{seconds:02}"),
        _ => format!("{days}-{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

/// The terminal's width; `None` if standard output is not a terminal, in which case lines are not truncated.
fn screen_width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

fn cut(line: &str, width: Option<usize>) -> String {
    line.chars().take(width.unwrap_or(usize::MAX)).collect::<String>().trim_end().to_owned()
}

fn as_json(row: &Process, table: &View, user: &str) -> serde_json::Value {
    serde_json::json!({
        "node": row.node, "node_name": table.name_of(row.node), "pid": row.pid, "ppid": row.parent, "pgid": row.group,
        "sid": row.session, "uid": row.uid, "user": user, "state": row.state, "cpu_ms": row.cpu_ms, "age_ms": row.age_ms,
        "resident_bytes": row.resident, "threads": row.threads, "nice": row.nice, "command": row.command,
        "job": (!row.job.is_empty()).then_some(&row.job),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_as_long_as_they_must_be() {
        for (seconds, text) in [(7, "0:07"), (3_723, "1:02:03"), (349_323, "4-01:02:03")] {
            assert_eq!(duration(seconds * 1_000), text);
        }
    }

    #[test]
    fn a_family_is_found_whatever_the_order() {
        let row = |pid, parent| Process { pid, parent, ..Process::default() };
        let rows = [row(2, 9), row(3, 2), row(7, 1), row(9, 8), row(8, 1)];
        assert_eq!(with_descendants(&rows, &[9]).into_iter().collect::<Vec<_>>(), [2, 3, 9]);
    }
}
