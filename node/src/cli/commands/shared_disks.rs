//! `ssi lvm` and `ssi gfs2`: disks that several nodes see.

use super::{CommandResult, print_json, print_table};
use crate::setup::doctor::Finding;
use crate::{Error, note, say};
use admin::SocketPaths;
use clap::Subcommand;
use serde_json::json;
use shared_disk::client;
use shared_disk::wire::{Feature, Operation, Problem, Reply, SpaceStatus};
use std::path::Path;
use std::time::{Duration, Instant};

const START_TIMEOUT: Duration = Duration::from_secs(90);
const PROGRESS_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The subcommands of `ssi lvm` and `ssi gfs2`.
#[derive(Debug, Subcommand)]
pub enum SharedDisk {
    /// Enable it on this node, now and at every start, and wait until it is ready. Needs a fencing agent.
    Enable,
    /// Disable it on this node, unless it is in use.
    Disable,
    /// Show whether it is enabled here, and list the cluster's lockspaces.
    Status {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Release the LVM and GFS2 locks of a failed node that no agent could fence.
    ///
    /// Switch the machine off first. If it still runs, the shared disks will be corrupted.
    ConfirmOff {
        /// The node's name or number.
        node: String,
    },
}

fn call(sockets: &SocketPaths, operation: Operation) -> Result<Reply, Error> {
    Ok(client::call(&sockets.admin_socket(), operation)?)
}

fn enable(sockets: &SocketPaths, feature: Feature) -> CommandResult {
    call(sockets, Operation::Enable(feature.into()))?;
    let (start, name, mut has_noted) = (Instant::now(), feature.name(), false);
    loop {
        let status = call(sockets, Operation::Status(feature.into()))?;
        if status.is_ready {
            return say!("{name} is enabled on this node").map(|()| 0);
        }
        if start.elapsed() > START_TIMEOUT {
            note!("ssi: {name} is enabled, but has not started; see `ssi doctor`");
            status.problems.iter().for_each(|problem| note!("ssi: {problem}"));
            return Ok(1);
        }
        if start.elapsed() > PROGRESS_DELAY && !std::mem::replace(&mut has_noted, true) {
            note!("ssi: waiting for {name} to start");
        }
        #[expect(clippy::disallowed_methods, reason = "the command polls its daemon")]
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn node_state(status: &Reply) -> &'static str {
    match (status.is_enabled, status.is_ready) {
        (false, _) => "disabled",
        (true, false) => "starting",
        (true, true) => "ready",
    }
}

fn space_state(space: &SpaceStatus) -> &'static str {
    match (space.unfenced.is_empty(), space.is_changing) {
        (false, _) => "fencing",
        (true, true) => "changing",
        (true, false) => "running",
    }
}

fn print_status(status: &Reply, as_json: bool) -> CommandResult {
    let problems = Vec::from_iter(status.missing.iter().chain(&status.problems).map(Problem::to_string));
    if as_json {
        let spaces = Vec::from_iter(status.spaces.iter().map(|space| {
            json!({"name": space.name, "state": space_state(space), "nodes": space.nodes, "unfenced": space.unfenced})
        }));
        return print_json(&json!({"state": node_state(status), "lockspaces": spaces, "problems": problems}));
    }
    say!("this node: {}", node_state(status))?;
    let row =
        |space: &SpaceStatus| vec![space.name.clone(), space_state(space).into(), space.nodes.join(",")];
    print_table(&["LOCKSPACE", "STATE", "NODES"], &Vec::from_iter(status.spaces.iter().map(row)))?;
    problems.iter().for_each(|problem| note!("ssi: {problem}"));
    Ok(0)
}

impl SharedDisk {
    /// Runs the subcommand.
    pub fn run(self, feature: Feature, dir: Option<&Path>) -> CommandResult {
        let sockets = &SocketPaths::find(dir)?;
        match self {
            SharedDisk::Enable => enable(sockets, feature),
            SharedDisk::Disable => call(sockets, Operation::Disable(feature.into())).map(|_| 0),
            SharedDisk::Status { json } => {
                print_status(&call(sockets, Operation::Status(feature.into()))?, json)
            }
            SharedDisk::ConfirmOff { node } => call(sockets, Operation::ConfirmOff(node)).map(|_| 0),
        }
    }
}

/// Refuses to stop a node that uses a shared disk. One whose daemon is absent or older may stop.
pub(super) fn leave(sockets: &SocketPaths) -> Result<(), Error> {
    let obstacle = call(sockets, Operation::Stop(())).ok().and_then(|reply| reply.obstacle);
    obstacle.map_or(Ok(()), |why| Err(client::Error::Refused(why).into()))
}

/// The checks of `ssi doctor`. What is missing fails only a feature that is enabled.
pub(super) fn findings(sockets: &SocketPaths) -> Vec<Finding> {
    let mut findings = Vec::new();
    for feature in [Feature::Lvm, Feature::Gfs2] {
        let Ok(status) = call(sockets, Operation::Status(feature.into())) else { break };
        let (check, count) = (feature.name(), findings.len());
        let problems = status.missing.iter().filter(|_| status.is_enabled).chain(&status.problems);
        findings.extend(problems.map(|problem| Finding::failed(check, &problem.what, &problem.remedy)));
        if findings.len() == count {
            let missing = status.missing.iter().map(|problem| problem.what.as_str());
            findings.push(Finding::ok(
                check,
                Vec::from_iter([node_state(&status)].into_iter().chain(missing)).join("; "),
            ));
        }
    }
    findings
}
