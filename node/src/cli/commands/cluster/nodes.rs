//! `ssi nodes`: the cluster table.

use super::transitions::utc;
use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::say;
use crate::units::format_bytes;
use admin::SocketPaths;
use admin::wire::{FenceResult, IdRange, Node, NodeState, RequestKind, Response, View};
use clap::Args;
use std::path::Path;

#[doc(hidden)]
pub use crate::compat::commands_nodes::*;

/// The state of a silent node while there is no quorum to declare it DOWN.
const UNKNOWN: &str = "UNKNOWN";

/// The longest finite lease. A longer one belongs to the cluster's only voter, and never expires.
const LEASE_MS_MAX: u64 = 86_400_000;

/// List the nodes.
#[derive(Debug, Args)]
#[command(
    after_help = "STATE: UP; STALLED (a daemon is unavailable, processes keep running); UNKNOWN (silent, and no quorum); DOWN; FENCED (DOWN and cut off \
        from shared resources); drained (gets no new work). FENCING: the last attempt, with its agent, time \
        and exit code. PIDS: the node's pid range and its spare blocks of 1,024. ROLE: master (Raft leader), \
        voter, mds (created the filesystem; `ssi fs status` shows who serves it); * marks the queried node."
)]
pub struct Nodes {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Nodes {
    /// Prints the cluster table.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let reply = SocketPaths::find(dir)?.ask(RequestKind::Nodes(()))?;
        let view = reply.view.clone().unwrap_or_default();
        if self.json {
            return print_json(&as_json(&view, &reply));
        }
        say!(
            "cluster {}  epoch {}  master {}  {}",
            view.cluster,
            view.epoch,
            view.master,
            lease_text(&reply)
        )?;
        let mut rows: Vec<Vec<String>> =
            view.nodes.iter().map(|node| row(node, &view, reply.local)).collect();
        let mut head = vec!["ID", "NAME", "STATE", "ROLE", "ADDRESS", "ARCH", "CPUS", "MEMORY", "PIDS"];
        if view.nodes.iter().any(|node| batch::gpus_of(node) > 0) {
            let place = head.len() - 1;
            head.insert(place, "GPUS");
            rows.iter_mut()
                .zip(&view.nodes)
                .for_each(|(row, node)| row.insert(place, batch::gpus_of(node).to_string()));
        }
        print_table(&head, &rows)?;
        for (node, reason) in view.nodes.iter().filter_map(|node| Some((node, drain_reason(node)?))) {
            say!("{} is drained because {reason}", node.name)?;
        }
        let fenced = view.nodes.iter().filter(|node| node.state() >= NodeState::Down);
        for (node, result) in fenced.filter_map(|node| Some((node, node.fencing.as_ref()?))) {
            say!("fencing of {}: {}", node.name, in_words(result))?;
        }
        Ok(0)
    }
}

/// Describes the queried node's lease, or its lack of quorum.
pub fn lease_text(reply: &Response) -> String {
    match reply.quorum {
        false => "NO QUORUM: nothing can change until a majority is back".into(),
        true if reply.lease_ms > LEASE_MS_MAX => "lease without end: the only voter".into(),
        true => format!("lease {:.1} s", reply.lease_ms as f64 / 1000.0),
    }
}

/// A node's state for display.
pub fn state(node: &Node) -> String {
    format!("{}{}", node.state_name(), if node.draining { " drained" } else { "" })
}

/// Why the queue has drained a node, if it has.
pub(crate) fn drain_reason(node: &Node) -> Option<&str> {
    let reason = node.info.iter().find(|property| property.key == batch::DRAIN_REASON_PROPERTY);
    reason.filter(|_| node.draining).map(|property| &property.value[..])
}

fn role(node: &Node, view: &View, local: u32) -> String {
    let roles = [
        (view.master == node.id, "master"),
        (node.voter, "voter"),
        (view.mds == node.id, "mds"),
        (local == node.id, "*"),
    ];
    let words: Vec<&str> = roles.into_iter().filter(|(is, _)| *is).map(|(_, word)| word).collect();
    if words.is_empty() { "-".into() } else { words.join(",") }
}

/// A one-line description of a fencing result.
fn in_words(result: &FenceResult) -> String {
    let (when, by) = (utc(result.at_ms), &result.by);
    let status = result.status.map_or_else(String::new, |status| format!(" (exit code {status})"));
    match result.done {
        true => format!("done by {by}{status} at {when}"),
        false => format!("failed, last by {by}{status}, since {when}: {}; it is tried again", result.said),
    }
}

/// The spare blocks of pids of a node.
fn blocks<'a>(view: &'a View, node: &Node) -> impl Iterator<Item = &'a IdRange> {
    let id = node.id;
    view.pid_blocks.iter().filter(move |range| range.node == id)
}

fn row(node: &Node, view: &View, local: u32) -> Vec<String> {
    let home = view.regions().home(node.node_id());
    let spare = match blocks(view, node).count() {
        0 => String::new(),
        blocks => format!(" +{blocks}"),
    };
    vec![
        node.id.to_string(),
        node.name.clone(),
        if view.unconfirmed.contains(&node.id) { UNKNOWN.into() } else { state(node) },
        role(node, view, local),
        node.control_address.clone(),
        node.arch.clone(),
        node.cpus.to_string(),
        format_bytes(node.memory_bytes),
        format!("{}-{}{spare}", home.start, home.end - 1),
    ]
}

fn as_json(view: &View, reply: &Response) -> serde_json::Value {
    let pair = |range: &IdRange| serde_json::json!([range.first, range.last]);
    let fencing = |result: &FenceResult| {
        serde_json::json!({
            "incarnation": result.incarnation, "at_ms": result.at_ms, "done": result.done, "by": result.by,
            "status": result.status, "said": result.said,
        })
    };
    let node = |node: &Node| {
        let home = view.regions().home(node.node_id());
        let info: serde_json::Map<_, _> =
            node.info.iter().map(|p| (p.key.clone(), serde_json::Value::from(p.value.clone()))).collect();
        let state = if view.unconfirmed.contains(&node.id) { UNKNOWN } else { node.state_name() };
        serde_json::json!({
            "id": node.id, "name": node.name, "state": state, "address": node.control_address,
            "data_address": node.data_address, "arch": node.arch, "cpus": node.cpus, "speed": node.speed,
            "gpus": batch::gpus_of(node),
            "memory_bytes": node.memory_bytes, "pid_first": home.start, "pid_last": home.end - 1,
            "incarnation": node.incarnation, "drained": node.draining, "voter": node.voter,
            "master": view.master == node.id, "info": info, "fencing": node.fencing.as_ref().map(fencing),
            "harmless_ms": node.harmless_ms, "pid_blocks": blocks(view, node).map(pair).collect::<Vec<_>>(),
            "object_ranges": view.object_ranges.iter().filter(|range| range.node == node.id).map(pair).collect::<Vec<_>>(),
        })
    };
    serde_json::json!({
        "cluster": view.cluster, "epoch": view.epoch, "master": view.master, "quorum": reply.quorum, "local": reply.local,
        "voters_wanted": view.voters_wanted, "pid_region": view.pid_region, "pid_blocks_free": view.pid_blocks_free,
        "nodes": view.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}
