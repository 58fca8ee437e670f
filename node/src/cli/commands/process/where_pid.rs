//! `where_pid`: on which node a process runs.

use crate::cli::commands::{CommandResult, print_json};
use crate::client::view;
use crate::say;
use admin::SocketPaths;
use admin::wire::RequestKind;
use clap::Args;
use std::path::Path;

/// Print the number of the node on which each process runs.
#[derive(Debug, Args)]
pub struct WherePid {
    /// Process ids.
    #[arg(required = true)]
    pids: Vec<u32>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print the node's name beside its number.
    #[arg(long, short)]
    name: bool,
}

impl WherePid {
    /// Prints each process's node, as the command called `name`. Exit code 1 if one of them does not exist.
    pub fn run(self, name: &str, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        let mut found = Vec::new();
        for pid in &self.pids {
            let node = sockets.ask(RequestKind::WherePid(*pid))?.nodes.first().copied();
            found.push((*pid, node));
        }
        if self.json {
            let rows = found.iter().map(|(pid, node)| serde_json::json!({"pid": pid, "node": node}));
            print_json(&serde_json::Value::Array(rows.collect()))?;
        }
        for (pid, node) in &found {
            match node {
                Some(node) if !self.json => {
                    let name =
                        table.nodes.iter().find(|row| row.id == *node).map_or("", |row| row.name.as_str());
                    say!("{node}{}", if self.name { format!(" {name}") } else { String::new() })?;
                }
                Some(_) => {}
                None => eprintln!("{name}: {pid}: no such process"),
            }
        }
        Ok(u8::from(found.iter().any(|(_, node)| node.is_none())))
    }
}
