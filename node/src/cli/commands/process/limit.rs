//! `ssi limit`: users' cluster-wide process limits.

use crate::Error;
use crate::cli::commands::{CommandResult, change, print_json, print_table};
use crate::client::view;
use crate::error::UsageError;
use crate::sys::{user_id, user_name};
use admin::SocketPaths;
use admin::wire::{LimitRequest, TableChange, UserLimit, View};
use clap::Args;
use serde_json::{Value, json};
use std::path::Path;

/// Show or set how many processes a user may have in the whole cluster.
#[derive(Debug, Args)]
#[command(
    after_help = "Threads count as processes. A remote command counts twice: where it runs, and as its shadow on the \
        home node. At the limit fork(2) fails with EAGAIN; running processes are never killed. HELD is the \
        part of the limit allotted to nodes. It moves on demand, so a burst may briefly get EAGAIN below the \
        limit. Processes that change user through su(1) are counted within 5 s.\n\nExamples:\n  ssi \
        limit\n  ssi limit alice --processes 200\n  ssi limit alice --processes none"
)]
pub struct Limit {
    /// User name or uid.
    user: Option<String>,
    /// Set the limit, or remove it with `none`. Requires root or the user who started the node.
    #[arg(long, value_name = "COUNT", requires = "user", value_parser = count)]
    processes: Option<u32>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Parses a limit; `none` becomes 0.
pub(in crate::cli::commands) fn count(text: &str) -> Result<u32, String> {
    match text.parse() {
        _ if text == "none" => Ok(0),
        Ok(count) if count > 0 => Ok(count),
        _ => Err("expected a positive number, or none".into()),
    }
}

impl Limit {
    /// Sets the limit if one is given, and prints the limits.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let known = |name: &String| {
            user_id(name).ok_or_else(|| Error::from(UsageError::UnknownUser { name: name.clone() }))
        };
        let uid = self.user.as_ref().map(known).transpose()?;
        let sockets = SocketPaths::find(dir)?;
        if let (Some(uid), Some(processes)) = (uid, self.processes) {
            change(&sockets, TableChange::LimitUser(LimitRequest { uid, processes }))?;
        }
        let (table, _) = view(&sockets)?;
        let limits = table.user_limits.iter().filter(|limit| uid.is_none_or(|uid| limit.uid == uid));
        if self.json {
            return print_json(&Value::Array(limits.map(as_json).collect()));
        }
        print_table(
            &["USER", "PROCESSES", "FREE", "HELD"],
            &limits.map(|limit| row(limit, &table)).collect::<Vec<_>>(),
        )?;
        Ok(0)
    }
}

fn free(limit: &UserLimit) -> u32 {
    limit.processes.saturating_sub(limit.shares.iter().map(|share| share.processes).sum())
}

fn row(limit: &UserLimit, table: &View) -> Vec<String> {
    let held: Vec<String> = limit
        .shares
        .iter()
        .map(|share| format!("{} {}", table.name_of(share.node), share.processes))
        .collect();
    let name = user_name(limit.uid).unwrap_or_else(|| limit.uid.to_string());
    vec![name, limit.processes.to_string(), free(limit).to_string(), held.join(", ")]
}

fn as_json(limit: &UserLimit) -> Value {
    let shares: serde_json::Map<String, Value> =
        limit.shares.iter().map(|share| (share.node.to_string(), json!(share.processes))).collect();
    json!({
        "uid": limit.uid, "user": user_name(limit.uid), "processes": limit.processes, "free": free(limit), "held": shares,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_number_or_none() {
        assert_eq!((count("7"), count("none")), (Ok(7), Ok(0)));
        assert!(["0", "-1", "many"].iter().all(|text| count(text).is_err()));
    }
}
