//! `loads` and `fastnode`: the load of each node, and the least loaded one.

use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::error::{ClusterError, JobError};
use crate::say;
use crate::units::format_bytes;
use admin::SocketPaths;
use admin::wire::{Load, NodeState, PlacementRequest, RequestKind};
use base::NodeId;
use clap::Args;
use launcher::allocation::Allocation;
use launcher::hosts::Resolver;
use std::collections::BTreeSet;
use std::path::Path;

/// Show the load of every node: what the processes of the cluster use there.
#[derive(Debug, Args)]
pub struct Loads {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Print the number of the least loaded node.
#[derive(Debug, Args)]
pub struct Fastnode {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Loads {
    /// Prints the load table.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let reply = SocketPaths::find(dir)?.ask(RequestKind::Loads(()))?;
        if self.json {
            return print_json(&serde_json::Value::Array(reply.loads.iter().map(as_json).collect()));
        }
        let rows: Vec<Vec<String>> = reply.loads.iter().map(row).collect();
        print_table(&["NODE", "LOAD", "CPUS", "RUNNABLE", "SPEED", "MEMORY", "OF", "AGE"], &rows)?;
        Ok(0)
    }
}

fn row(load: &Load) -> Vec<String> {
    vec![
        load.node.to_string(),
        format!("{:.2}", f64::from(load.busy_permille) * f64::from(load.cpus) / 1000.0),
        load.cpus.to_string(),
        load.runnable.to_string(),
        load.speed.to_string(),
        format_bytes(load.memory_used),
        format_bytes(load.memory_total),
        format!("{}ms", load.age_ms),
    ]
}

fn as_json(load: &Load) -> serde_json::Value {
    serde_json::json!({
        "node": load.node, "busy_permille": load.busy_permille, "cpus": load.cpus, "speed": load.speed,
        "runnable": load.runnable, "memory_used": load.memory_used, "memory_total": load.memory_total,
        "age_ms": load.age_ms, "cost": load.cost,
    })
}

impl Fastnode {
    /// Prints the least loaded node.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let node = fastest(&SocketPaths::find(dir)?)?;
        if self.json {
            return print_json(&serde_json::json!({ "node": node }));
        }
        say!("{node}")?;
        Ok(0)
    }
}

/// The PBS or Slurm allocation that this command runs in, if any.
///
/// # Errors
/// It names a host that is no node of the cluster.
pub fn allocation(sockets: &SocketPaths) -> Result<Option<Allocation>, crate::Error> {
    if !Allocation::is_present() {
        return Ok(None);
    }
    let (table, local) = crate::client::view(sockets)?;
    Allocation::from_environment(&mut Resolver::new(&table, NodeId(local))).map_err(crate::Error::from)
}

/// The least loaded node; inside a batch job, of its allocation; inside a service, its own. The node counts as
/// busier for a moment, so that commands that start together go to different nodes.
///
/// # Errors
/// No daemon, or no node is UP.
pub fn fastest(sockets: &SocketPaths) -> Result<u32, crate::Error> {
    fastest_of(sockets, None)
}

/// As [`fastest`], among these nodes if any are given.
pub(in crate::cli::commands) fn fastest_of(
    sockets: &SocketPaths,
    nodes: Option<&BTreeSet<NodeId>>,
) -> Result<u32, crate::Error> {
    if pm::rights::is_of_service(std::process::id()) {
        return Ok(crate::client::view(sockets)?.1);
    }
    let allocation = allocation(sockets)?;
    if nodes.is_none() && allocation.is_none() {
        return claim(sockets, &[]).map_or_else(|| least_loaded(sockets), Ok);
    }
    let (mut loads, table) = (sockets.ask(RequestKind::Loads(()))?.loads, crate::client::view(sockets)?.0);
    let takes_work =
        |id| table.node(NodeId(id)).is_some_and(|node| node.state() == NodeState::Up && !node.draining);
    if let Some(nodes) = nodes {
        loads.retain(|load| nodes.contains(&NodeId(load.node)) && takes_work(load.node));
    }
    let mut none = crate::Error::from(launcher::arch::Error::NoneAvailable);
    if let Some(allocation) = allocation.filter(|_| !loads.is_empty()) {
        loads.retain(|load| allocation.contains(NodeId(load.node)));
        none = JobError::NoNodeUp { job: allocation.job }.into();
    }
    let usable: Vec<u32> = loads.iter().map(|load| load.node).filter(|node| takes_work(*node)).collect();
    let claimed = if usable.is_empty() { None } else { claim(sockets, &usable) };
    // A batch job keeps its nodes when they are drained.
    claimed.or_else(|| loads.iter().min_by_key(|load| load.cost).map(|load| load.node)).ok_or(none)
}

/// Has the daemon choose one of `nodes`, or of all, and count a new process there at once. `None` if it cannot.
fn claim(sockets: &SocketPaths, nodes: &[u32]) -> Option<u32> {
    let request =
        PlacementRequest { ranks: 1, per_node: 0, hosts: nodes.iter().map(u32::to_string).collect() };
    sockets.ask(RequestKind::Placement(request)).ok()?.nodes.first().copied()
}

fn least_loaded(sockets: &SocketPaths) -> Result<u32, crate::Error> {
    match sockets.ask(RequestKind::Loads(()))?.fastest {
        0 => Err(ClusterError::NoNodeUp.into()),
        node => Ok(node),
    }
}
