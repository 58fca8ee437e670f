//! `ssi locks`: lists lock holders, waiters and deadlock cycles.
//! The submodules hold `ssi lock` and the wrapper of `dlm_tool`.

pub mod dlm_tool;
pub mod lock;

use super::{CommandResult, print_json, print_table};
use crate::{Error, say};
use admin::SocketPaths;
use clap::Args;
use dlm::Mode;
use dlm::client::Connection;
use dlm::client::wire::{LockRow, Operation, Reply, WaitRow};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// List lock holders, waiters and deadlocks.
#[derive(Debug, Args)]
#[command(
    after_help = "PID is the cluster pid; (host) marks a process outside the node view. STATE is granted, converting \
        (holds GRANTED, waits for WANTED), waiting, or orphan (a persistent lock whose owner has \
        exited).\n\n--deadlocks queries all nodes twice and prints each confirmed deadlock cycle. Locks are \
        grouped by transaction (nested `ssi lock` commands), otherwise by process. A deadlock between \
        transactions is broken after about a second, unless the waiters opted out (`ssi lock \
        --ignore-deadlock`, LKF_NODLCKWT).\n\nExit code: 0, or 1 on an error or if --deadlocks finds a \
        cycle."
)]
pub struct Locks {
    /// Show only this lockspace.
    #[arg(long, value_name = "SPACE")]
    space: Option<String>,
    /// Show only waiting requests.
    #[arg(long, short)]
    waiting: bool,
    /// Show deadlock cycles across all nodes.
    #[arg(long, conflicts_with_all = ["waiting", "space"])]
    deadlocks: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Locks {
    /// Prints the locks or the deadlocks.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let mut connection = Connection::connect(&sockets.lock_socket())?;
        let mut ask = |what| -> Result<Reply, Error> {
            let tag = connection.calls.next_tag();
            connection.calls.call(tag, what).map_err(Error::from)
        };
        let what = if self.deadlocks { Operation::Waits(()) } else { Operation::List(()) };
        let Reply { mut rows, waits, silent, .. } = ask(what)?;
        for node in silent {
            eprintln!("ssi locks: node {node} does not answer: its locks are missing");
        }
        if self.deadlocks {
            return print_cycles(&waits, self.json);
        }
        rows.retain(|row| self.space.as_ref().is_none_or(|space| row.space == space.as_bytes()));
        rows.retain(|row| !self.waiting || row.wanted.is_some());
        if self.json {
            return print_json(&Value::Array(rows.iter().map(as_json).collect()));
        }
        let head = ["SPACE", "NAME", "NODE", "PID", "LOCK", "STATE", "GRANTED", "WANTED", "SINCE"];
        print_table(&head, &rows.iter().map(cells).collect::<Vec<_>>())?;
        Ok(0)
    }
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn mode(number: Option<u32>) -> Option<String> {
    number.and_then(Mode::from_number).map(|mode| format!("{mode:?}"))
}

fn state(row: &LockRow) -> &'static str {
    match (row.orphan, row.granted, row.wanted) {
        (true, ..) => "orphan",
        (_, Some(_), Some(_)) => "converting",
        (_, None, _) => "waiting",
        _ => "granted",
    }
}

/// Formats a duration: `850ms`, `12.3s`, `4m05s`, `2h10m`.
fn format_duration(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0 => format!("{ms}ms"),
        1..60 => format!("{seconds}.{}s", ms % 1000 / 100),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        _ => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
    }
}

/// The owner's pid. A host process is marked, because its pid means another process in the node view.
fn process(row: &LockRow) -> String {
    if row.on_host { format!("{} (host)", row.pid) } else { row.pid.to_string() }
}

fn cells(row: &LockRow) -> Vec<String> {
    vec![
        text(&row.space),
        text(&row.name),
        row.node.to_string(),
        process(row),
        row.lkid.to_string(),
        state(row).to_owned(),
        mode(row.granted).unwrap_or_else(|| "-".into()),
        mode(row.wanted).unwrap_or_else(|| "-".into()),
        format_duration(row.since_ms),
    ]
}

fn as_json(row: &LockRow) -> Value {
    json!({
        "space": text(&row.space), "name": text(&row.name), "node": row.node, "pid": row.pid, "on_host": row.on_host, "uid": row.uid,
        "lock": row.lkid, "state": state(row), "granted": mode(row.granted), "wanted": mode(row.wanted),
        "since_ms": row.since_ms, "token": row.token,
    })
}

/// Prints each deadlock cycle. Returns exit code 1 if there is any.
fn print_cycles(waits: &[WaitRow], as_values: bool) -> CommandResult {
    let mut cycles: BTreeMap<u32, Vec<&WaitRow>> = BTreeMap::new();
    for wait in waits {
        cycles.entry(wait.circle).or_default().push(wait);
    }
    let code = u8::from(!cycles.is_empty());
    if as_values {
        let row = |row: &Option<LockRow>| row.as_ref().map(as_json);
        let wait = |wait: &&WaitRow| json!({ "waiter": row(&wait.waiter), "blocker": row(&wait.blocker) });
        let cycles = cycles.values().map(|waits| Value::Array(waits.iter().map(wait).collect()));
        return print_json(&Value::Array(cycles.collect())).map(|_| code);
    }
    if cycles.is_empty() {
        say!("nobody waits in a circle")?;
    }
    for (number, waits) in cycles {
        say!("cycle {number}:")?;
        for wait in waits {
            say!("  {}", sentence(wait))?;
        }
    }
    Ok(code)
}

/// Describes one edge of a deadlock cycle. A waiter or blocker without a `LockRow` is a daemon.
fn sentence(WaitRow { waiter, blocker, .. }: &WaitRow) -> String {
    let who = |row: &Option<LockRow>| match row {
        Some(row) => format!("process {} on node {}", process(row), row.node),
        None => "a daemon".to_owned(),
    };
    let what = waiter.as_ref().map_or_else(String::new, |row| {
        let wanted = mode(row.wanted).unwrap_or_default();
        format!(
            " for {}:{} in {wanted} ({})",
            text(&row.space),
            text(&row.name),
            format_duration(row.since_ms)
        )
    });
    let has = match mode(blocker.as_ref().and_then(|row| row.granted)) {
        Some(mode) => format!("has it in {mode}"),
        None => "is ahead of it".to_owned(),
    };
    format!("{} waits{what}; {} {has}", who(waiter), who(blocker))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_read_well() {
        let read = [850, 12_345, 245_000, 7_800_000].map(format_duration);
        assert_eq!(read, ["850ms", "12.3s", "4m05s", "2h10m"]);
    }

    #[test]
    fn a_lock_is_in_one_state() {
        let row = |granted, wanted, orphan| LockRow { granted, wanted, orphan, ..LockRow::default() };
        assert_eq!(state(&row(Some(5), None, false)), "granted");
        assert_eq!(state(&row(Some(3), Some(5), false)), "converting");
        assert_eq!(state(&row(None, Some(5), false)), "waiting");
        assert_eq!(state(&row(Some(5), None, true)), "orphan");
    }
}
