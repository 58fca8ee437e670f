//! `ssi cluster status`, `ssi cluster voters` and `ssi cluster watching`: quorum, Raft voters and the failure detection mode.

use crate::cli::commands::cluster::nodes::lease_text;
use crate::cli::commands::{CommandResult, change, find_node, fs, print_json};
use crate::client::view;
use crate::error::ClusterError;
use crate::{note, say};
use admin::SocketPaths;
use admin::wire::{NodeState, ReplaceRequest, RequestKind, TableChange, View};
use clap::Args;
use serde_json::json;
use std::path::Path;

/// Arguments of `ssi cluster status`.
#[derive(Debug, Args, Default)]
#[command(after_help = "Exit code: 0 if there is a quorum, 1 if there is none.")]
pub struct Status {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments of `ssi cluster voters`.
#[derive(Debug, Args)]
#[command(
    after_help = "Voters replicate the cluster table with Raft; every change needs a majority of them. The cluster \
        chooses and replaces them automatically. COUNT sets their number; --replace OLD NEW swaps one. \
        The filesystem's metadata follows the voters, and the command waits up to 15 s for that."
)]
pub struct Voters {
    /// Number of voters: 1, 3, 5 or 7.
    #[arg(conflicts_with = "replace")]
    count: Option<u32>,
    /// Replace voter OLD with NEW (names or numbers).
    #[arg(long, num_args = 2, value_names = ["OLD", "NEW"])]
    replace: Option<Vec<String>>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments of `ssi cluster watching`.
#[derive(Debug, Args)]
#[command(
    after_help = "In a small cluster (by default up to 32 nodes) the master monitors every node and detects a failure \
        within a second. In a larger one ten peers monitor each node, and detection takes two or three \
        seconds."
)]
pub struct WatchingCommand {
    /// Use peer monitoring above this many nodes: 3 to 256.
    #[arg(value_name = "NODES")]
    above: Option<u32>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn voters(view: &View) -> Vec<u32> {
    view.nodes.iter().filter(|node| node.voter).map(|node| node.id).collect()
}

fn named(view: &View, ids: &[u32]) -> String {
    let named: Vec<String> = ids.iter().map(|id| format!("{} ({id})", view.name_of(*id))).collect();
    named.join(", ")
}

impl Status {
    /// Prints the cluster's status.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let reply = SocketPaths::find(dir)?.ask(RequestKind::Nodes(()))?;
        let view = reply.view.clone().ok_or(ClusterError::NoView)?;
        let known = view.nodes.iter().filter(|node| !view.unconfirmed.contains(&node.id));
        let count = |state| known.clone().filter(|node| node.state() == state).count();
        let states = [NodeState::Up, NodeState::Stalled, NodeState::Down, NodeState::Fenced].map(count);
        let drained = view.nodes.iter().filter(|node| node.draining).count();
        let voters = voters(&view);
        let code = u8::from(!reply.quorum);
        if self.json {
            print_json(&json!({
                "cluster": view.cluster, "epoch": view.epoch, "master": view.master, "quorum": reply.quorum,
                "lease_ms": reply.lease_ms, "voters": voters, "voters_wanted": view.voters_wanted, "local": reply.local,
                "up": states[0], "stalled": states[1], "down": states[2], "fenced": states[3], "drained": drained, "pid_region": view.pid_region,
                "pid_blocks": view.pid_blocks.len(), "pid_blocks_free": view.pid_blocks_free,
                "object_ranges": view.object_ranges.len(), "unknown": view.unconfirmed.len(),
            }))?;
            return Ok(code);
        }
        say!("cluster   {}", view.cluster)?;
        say!("epoch     {}", view.epoch)?;
        say!("master    {}", named(&view, &[view.master]))?;
        say!("voters    {} (wanted: {})", named(&view, &voters), view.voters_wanted)?;
        say!("watching  {}", watched_by(&view))?;
        say!("timeouts  {}", super::timeouts::of(&view))?;
        say!("quorum    {}", if reply.quorum { "yes" } else { "NO" })?;
        say!("this node {}, {}", view.name_of(reply.local), lease_text(&reply))?;
        let [up, stalled, down, fenced] = states;
        let unknown =
            if reply.quorum { String::new() } else { format!(", {} UNKNOWN", view.unconfirmed.len()) };
        say!(
            "nodes     {up} UP, {stalled} STALLED, {down} DOWN, {fenced} FENCED{unknown}; {drained} drained"
        )?;
        say!(
            "pids      {} a node, spare blocks of 1,024: {} taken, {} free",
            view.pid_region,
            view.pid_blocks.len(),
            view.pid_blocks_free
        )?;
        say!("objects   {} ranges of ids taken", view.object_ranges.len())?;
        Ok(code)
    }
}

impl WatchingCommand {
    /// Sets the threshold if one is given, and prints the mode.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        if let Some(most) = self.above {
            change(&sockets, TableChange::DirectMax(most))?;
        }
        let (table, _) = view(&sockets)?;
        if self.json {
            return print_json(&json!({ "watched": table.watched, "above": table.direct_max }));
        }
        say!("{} (by the master up to {} nodes)", watched_by(&table), table.direct_max)?;
        Ok(0)
    }
}

/// Describes the failure detection mode.
fn watched_by(view: &View) -> &'static str {
    if view.watched { "the nodes watch one another" } else { "the master watches the nodes" }
}

impl Voters {
    /// Changes the voters if requested, and prints them.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        let mut replaced = None;
        if let Some(names) = &self.replace {
            let (old, new) = (find_node(&table, &names[0])?.id, find_node(&table, &names[1])?.id);
            change(&sockets, TableChange::ReplaceVoter(ReplaceRequest { old, new }))?;
            replaced = Some(old);
        } else if let Some(count) = self.count {
            change(&sockets, TableChange::Voters(count))?;
        }
        let have_changed = |table: &View| match (replaced, self.count) {
            (Some(old), _) => !voters(table).contains(&old),
            // Do not wait for more voters: they are added only as nodes come UP.
            (None, count) => count.is_none_or(|count| voters(table).len() <= count as usize),
        };
        if (replaced.is_some() || self.count.is_some()) && !fs::await_metadata(&sockets, have_changed) {
            note!(
                "ssi: the filesystem's metadata has not followed the voters yet; run `ssi fs status --wait` before you \
                 switch a node off"
            );
        }
        let (table, _) = view(&sockets)?;
        let voters = voters(&table);
        if self.json {
            return print_json(&json!({ "voters": voters, "voters_wanted": table.voters_wanted }));
        }
        let under_way = self.count.is_some_and(|count| count as usize != voters.len());
        let still = match replaced {
            // The replaced voter was the master, so its successor commits the change.
            Some(old) if voters.contains(&old) => format!(", node {old} leaves them in a moment"),
            _ if under_way => ", changed one by one as nodes that are UP allow".to_owned(),
            _ => String::new(),
        };
        say!("voters {} (wanted: {}{still})", named(&table, &voters), table.voters_wanted)?;
        Ok(0)
    }
}
