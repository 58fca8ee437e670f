//! `ssi node drain`: keeps new work off a node, and may move its processes away.

use super::members::{NodeArg, drain};
use crate::cli::commands::jobs::{requeue, save};
use crate::cli::commands::process::migrate::{run_move, warn};
use crate::cli::commands::{CommandResult, find_node, print_json, print_table};
use crate::client::view;
use crate::error::ClusterError;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::{DrainRequest, Process, RequestKind, TableChange};
use clap::Args;
use pm::migrate::{MoveRequest, MoveState};
use std::collections::HashMap;
use std::path::Path;

/// Nodes that are tried for one process.
const TARGETS_MAX: usize = 8;

/// Arguments of `ssi node drain`.
#[derive(Debug, Args)]
pub struct Drain {
    #[command(flatten)]
    named: NodeArg,
    /// Also save the jobs of `ssirun --checkpoint`, move every process that can move, and list the rest. Exits 1 if any
    /// stays.
    #[arg(long)]
    migrate: bool,
    /// Also end the node's rerunnable batch jobs (qsub -r y), and queue them again.
    #[arg(long)]
    requeue: bool,
    /// Print the list as JSON.
    #[arg(long, requires = "migrate")]
    json: bool,
}

/// A node that processes can move to.
struct TargetNode {
    node: u32,
    cost: u64,
    /// How much one more process adds to `cost`.
    step: u64,
}

impl Drain {
    /// Drains the node and, with `--migrate`, moves its processes away.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        if !self.migrate {
            drain(&self.named, true, dir)?;
            return if self.requeue {
                requeue::off_node(&SocketPaths::find(dir)?, &self.named.node)
            } else {
                Ok(0)
            };
        }
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        let node = find_node(&table, &self.named.node)?.id;
        crate::cli::commands::change(&sockets, TableChange::Drain(DrainRequest { node, drain: true }))?;
        crate::cli::commands::services::await_drain(&sockets, node);
        save::off_node(&sockets, node)?;
        if self.requeue {
            requeue::off_node(&sockets, &self.named.node)?;
        }
        let list = crate::cli::commands::process::ps::process_list::fetch(&sockets, false)?;
        if list.silent.contains(&node) {
            return Err(ClusterError::DrainedNodeSilent { node }.into());
        }
        let loads = sockets.ask(RequestKind::Loads(()))?.loads.into_iter().filter(|load| {
            table.nodes.iter().any(|row| row.id == load.node && row.id != node && !row.draining)
        });
        let mut targets: Vec<TargetNode> = loads
            .map(|load| TargetNode {
                node: load.node,
                cost: load.cost,
                step: 1_000 / u64::from(load.cpus.max(1)),
            })
            .collect();
        let is_own = |process: &Process| sockets.in_view && process.pid == std::process::id();
        let processes = list.rows.iter().filter(|process| {
            process.node == node && process.pid > 1 && process.state != "Z" && !is_own(process)
        });
        let parents: HashMap<u32, u32> =
            list.rows.iter().map(|process| (process.pid, process.parent)).collect();
        let lineage =
            |pid| std::iter::successors(Some(pid), |pid| parents.get(pid).copied()).take(parents.len());
        // Children go first: they do the work, and cannot join a parent that has moved.
        let mut processes: Vec<&Process> = processes.collect();
        processes.sort_by_cached_key(|process| std::cmp::Reverse(lineage(process.pid).count()));
        let mut outcome = |pid| match sockets.in_view && lineage(std::process::id()).any(|own| own == pid) {
            true => Err(vec!["it runs this command".to_owned()]),
            false => evacuate(&sockets, pid, &mut targets),
        };
        let mut results: Vec<_> =
            processes.into_iter().map(|process| (process, outcome(process.pid))).collect();
        results.sort_by_key(|(process, _)| process.pid);
        self.print(&results)?;
        if results.iter().any(|(_, result)| result.is_ok()) {
            note!(
                "Processes that were started from node {node} still need it for their parent and standard streams, unless they are detached."
            );
        }
        Ok(u8::from(results.iter().any(|(_, result)| result.is_err())))
    }

    fn print(&self, results: &[(&Process, Result<u32, Vec<String>>)]) -> Result<(), Error> {
        if self.json {
            let row = |(process, result): &(&Process, Result<u32, Vec<String>>)| {
                let reasons = result.clone().err().unwrap_or_default();
                serde_json::json!({ "pid": process.pid, "command": process.command, "to": result.as_ref().ok(), "reasons": reasons })
            };
            return print_json(&results.iter().map(row).collect()).map(drop);
        }
        let row = |(process, result): &(&Process, Result<u32, Vec<String>>)| {
            let result = result.as_ref().map_or_else(
                |reasons| format!("stays: {}", reasons.join("; ")),
                |node| format!("moved to node {node}"),
            );
            vec![process.pid.to_string(), process.command.chars().take(30).collect(), result]
        };
        print_table(&["PID", "COMMAND", "RESULT"], &results.iter().map(row).collect::<Vec<_>>())
    }
}

/// Moves a process to the cheapest node that takes it.
fn evacuate(sockets: &SocketPaths, pid: u32, targets: &mut [TargetNode]) -> Result<u32, Vec<String>> {
    targets.sort_by_key(|target| target.cost);
    let mut reasons = vec!["no other node takes work".to_owned()];
    for target in targets.iter_mut().take(TARGETS_MAX) {
        let request =
            MoveRequest { pid, target: target.node, cause: "drain".into(), ..MoveRequest::default() };
        let done = run_move(sockets, request).map_err(|error| vec![error.to_string()])?;
        if done.state() == MoveState::Moved {
            warn(&done);
            target.cost = target.cost.saturating_add(target.step);
            return Ok(target.node);
        }
        let would_another_help = done.obstacle() == Some(pm::migrate::Obstacle::Target);
        reasons = done.reasons;
        if !would_another_help {
            break;
        }
    }
    Err(reasons)
}
