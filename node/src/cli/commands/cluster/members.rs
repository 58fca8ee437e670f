//! `ssi rmnode`, and the `ssi node` subcommands that drain, rename or describe a node.

use crate::cli::commands::fs::metadata_depends_on;
use crate::cli::commands::process::onnode;
use crate::cli::commands::{CommandResult, change, find_node};
use crate::client::files::{overview_within, survey};
use crate::client::view;
use crate::error::ClusterError;
use crate::{Error, say};
use admin::wire::{DescribeRequest, DrainRequest, NodeState, Property, RenameRequest, TableChange, View};
use admin::{ApiNodeState, Cluster, SocketPaths};
use clap::Args;
use pm::client::TaskOutcome;
use std::path::Path;
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use crate::compat::commands_membership::*;

/// Timeout for stopping a node with `--force`.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `--force` waits for other replicas to replace those of a node that was removed before.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(5);
/// Membership changes fetched at once while waiting for a node to stop.
const PAGE: usize = 64;

/// Take a node out of the cluster for good.
#[derive(Debug, Args)]
#[command(
    after_help = "The node must be DOWN. --force stops a running node first, which kills all its processes."
)]
pub struct Rmnode {
    /// Name or number of the node.
    node: String,
    /// Stop the node first if it is alive.
    #[arg(long)]
    force: bool,
    /// Remove it although files have their only copy of some data there. That data is lost; `ssi fs drain` keeps it.
    #[arg(long)]
    discard_data: bool,
}

/// A node, by name or number.
#[derive(Debug, Args)]
pub struct NodeArg {
    /// Name or number of the node.
    pub node: String,
}

/// Arguments of `ssi node rename`.
#[derive(Debug, Args)]
pub struct Rename {
    /// Name or number of the node.
    node: String,
    /// Its new name.
    name: String,
}

/// Arguments of `ssi node describe`.
#[derive(Debug, Args)]
#[command(after_help = "KEY= removes the property. `ssi nodes --json` shows the properties.")]
pub struct Describe {
    /// Name or number of the node.
    node: String,
    /// The properties to set.
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = property)]
    properties: Vec<Property>,
}

fn property(text: &str) -> Result<Property, String> {
    let (key, value) = text.split_once('=').ok_or("KEY=VALUE is needed")?;
    Ok(Property { key: key.into(), value: value.into() })
}

impl Rmnode {
    fn check_data(&self, sockets: &SocketPaths, node: &admin::wire::Node) -> Result<(), Error> {
        if crate::cli::commands::fs::has_only_metadata(sockets, node.id) {
            return Err(ClusterError::OnlyMetadataVoter { id: node.id, name: node.name.clone() }.into());
        }
        if self.discard_data {
            return Ok(());
        }
        let why = match crate::cli::commands::fs::only_on(sockets, node.id) {
            Ok(0) => return Ok(()),
            Ok(files) => {
                format!(
                    "holds the only copy of data of {files} file(s); run `ssi fs drain {}` while it is UP, let \
                     `ssi fs check --repair` look for other copies",
                    node.id
                )
            }
            Err(error) => {
                format!("may hold the only copy of file data, and the check failed: {error}. Try again")
            }
        };
        Err(ClusterError::HoldsOnlyCopy { id: node.id, name: node.name.clone(), why }.into())
    }

    /// Removes the node from the cluster table.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, local) = view(&sockets)?;
        let node = find_node(&table, &self.node)?;
        let alive = matches!(node.state(), NodeState::Up | NodeState::Stalled);
        if alive && node.id == local {
            return Err(ClusterError::RemovesItself.into());
        }
        check_removable(&table, node)?;
        self.check_data(&sockets, node)?;
        if alive && !self.force {
            return Err(ClusterError::StillRunning {
                id: node.id,
                name: node.name.clone(),
                state: node.state_name().to_string(),
            }
            .into());
        }
        if alive {
            await_majorities_without(&sockets, node)?;
        }
        crate::cli::commands::netboot::withdraw(&sockets, &table, node)?;
        if alive {
            stop(&sockets, &table, node.id)?;
            // The node may have received file data since the first check.
            self.check_data(&sockets, node)
                .map_err(|error| ClusterError::StoppedNotRemoved { error: Box::new(error) })?;
        }
        change(&sockets, TableChange::Remove(node.id))?;
        say!("node {} ({}) is no longer in cluster {}", node.id, node.name, table.cluster)?;
        Ok(0)
    }
}

/// Fails early if the remaining voters would have no quorum to commit the removal.
fn check_removable(table: &View, node: &admin::wire::Node) -> Result<(), Error> {
    let voters = table.nodes.iter().filter(|row| row.voter);
    let remaining = voters.clone().filter(|row| {
        row.id != node.id && row.state() < NodeState::Down && !table.unconfirmed.contains(&row.id)
    });
    if remaining.count() * 2 <= voters.count() {
        return Err(ClusterError::NoQuorumWithout { id: node.id, name: node.name.clone() }.into());
    }
    Ok(())
}

/// Waits until the metadata and the replicated services, whose voters lag behind the cluster's, can all do without the node.
fn await_majorities_without(sockets: &SocketPaths, node: &admin::wire::Node) -> Result<(), Error> {
    let dependent = || {
        if overview_within(sockets, OVERVIEW_TIMEOUT)
            .is_ok_and(|overview| metadata_depends_on(&overview, node.id))
        {
            return Some("metadata".to_owned());
        }
        let groups = service::group::health::fetch(&sockets.admin_socket()).ok()?;
        Some(groups.into_iter().find(|group| group.depends_on(base::NodeId(node.id)))?.name)
    };
    let started = Instant::now();
    survey::wait(|| match dependent() {
        None => Ok(Ok(())),
        Some(group) if started.elapsed() < HANDOVER_TIMEOUT => {
            Ok(Err(format!("waiting for another replica of the {group}")))
        }
        Some(group) => {
            Err(ClusterError::ReplicaNeeded { id: node.id, name: node.name.clone(), group }.into())
        }
    })
}

/// Stops another node, and waits until the cluster declares it DOWN.
///
/// # Errors
/// That node refuses, or does not stop within 30 s.
pub fn stop(sockets: &SocketPaths, table: &View, node: u32) -> Result<(), Error> {
    let cluster = Cluster::at(sockets.clone());
    let mut position = cluster.membership()?.transition;
    let command = ["clusternode_setinfo", &node.to_string(), "GOINGDOWN"].map(Into::into).to_vec();
    let ran = onnode::try_on(sockets, table, node, command);
    // Stopping the node kills the remote command too, so only a nonzero exit code means failure.
    if let Ok(TaskOutcome::Exited(code)) = ran
        && code != 0
    {
        return Err(ClusterError::StopRefused { node }.into());
    }
    let until = Instant::now() + STOP_TIMEOUT;
    loop {
        let state = cluster.node(node)?.state;
        if matches!(state, ApiNodeState::Down | ApiNodeState::Fenced) {
            return Ok(());
        }
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let why = ran.err().map_or_else(String::new, |error| format!(": {error}"));
            return Err(ClusterError::StopTimeout { state: state.name(), node, why }.into());
        }
        let changes = cluster.wait(position, false, PAGE, Some(left))?;
        position = changes.last().map_or(position, |change| change.id);
    }
}

/// Drains or undrains a node.
pub fn drain(named: &NodeArg, drain: bool, dir: Option<&Path>) -> CommandResult {
    let sockets = SocketPaths::find(dir)?;
    let (table, _) = view(&sockets)?;
    let node = find_node(&table, &named.node)?;
    change(&sockets, TableChange::Drain(DrainRequest { node: node.id, drain }))?;
    if drain {
        crate::cli::commands::services::await_drain(&sockets, node.id);
    }
    let what = if drain { "gets no new work; what runs there goes on" } else { "gets work again" };
    say!("node {} ({}) {what}", node.id, node.name)?;
    Ok(0)
}

impl Rename {
    /// Renames the node.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        let node = find_node(&table, &self.node)?;
        change(&sockets, TableChange::Rename(RenameRequest { node: node.id, name: self.name.clone() }))?;
        say!("node {} was {} and is {} now", node.id, node.name, self.name)?;
        Ok(0)
    }
}

impl Describe {
    /// Sets the properties.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        let node = find_node(&table, &self.node)?.id;
        for property in self.properties {
            change(&sockets, TableChange::Describe(DescribeRequest { node, property: Some(property) }))?;
        }
        Ok(0)
    }
}
