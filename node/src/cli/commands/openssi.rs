//! The shell commands of the cluster API, under OpenSSI's names. Like libssi, they are thin wrappers around `admin::Cluster`.
//!
//! They share their exit codes: 0 yes or done; 1 no (not UP, or no such transition yet); 2 an error or refusal.

use super::cluster::members;
use super::cluster::transitions::{as_json, line};
use super::{CommandResult, find_node, print_json};
use crate::client::view;
use crate::error::UsageError;
use crate::{Error, say};
use admin::{ApiNodeState, Cluster, NodeInfo, SocketPaths, TransId, TransitionSelector};
use clap::{Args, ValueEnum};
use serde_json::json;
use std::path::Path;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::commands_api::*;

/// The exit code for an error or refusal.
const REFUSED: u8 = 2;

/// Print the cluster's name.
#[derive(Debug, Args)]
pub struct ClusterName {}

/// Print the numbers of the nodes that are UP.
#[derive(Debug, Args)]
pub struct ClusterMembership {
    /// Print the id of the latest transition instead of the nodes.
    #[arg(long, short)]
    transition: bool,
    /// Print the nodes and the transition's id as JSON.
    #[arg(long)]
    json: bool,
}

/// Print the number of this node.
#[derive(Debug, Args)]
pub struct ClusternodeNum {}

/// Print whether a node is UP.
#[derive(Debug, Args)]
#[command(
    after_help = "Prints 1 and exits 0 if it is UP; prints 0 and exits 1 if it is not; exits 2 if there is no such node."
)]
pub struct ClusternodeAvail {
    /// Name or number of the node.
    node: String,
}

/// Print information about a node.
#[derive(Debug, Args)]
pub struct ClusternodeInfo {
    /// Name or number of the node [default: this one].
    node: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Change the state of a node.
#[derive(Debug, Args)]
#[command(
    after_help = "SHUTDOWN drains a node (no new work; running work continues), UP undrains it, GOINGDOWN stops it. \
        Exits 0 once the change is committed, 2 if it is refused."
)]
pub struct ClusternodeSetinfo {
    /// Name or number of the node.
    node: String,
    /// SHUTDOWN, UP or GOINGDOWN.
    #[arg(value_parser = state)]
    state: ApiNodeState,
}

/// Print the next transition of a node to or from UP.
#[derive(Debug, Args)]
#[command(
    after_help = "Prints what `ssi transitions` prints. Exits 0; 1 if there is none (in time); 2 if those after ID are no longer kept."
)]
pub struct ClusterTransition {
    /// Start after this transition [default: the oldest; with --wait: the latest].
    id: Option<TransId>,
    #[command(flatten)]
    how: TransitionOptions,
}

/// Print any transition, in relation to another.
#[derive(Debug, Args)]
#[command(
    after_help = "Prints what `ssi transitions` prints. Exits 0; 1 if there is none (in time); 2 if those after ID are no longer kept."
)]
pub struct ClusterDetailedtransition {
    /// Which transition to print, relative to ID.
    #[arg(long, short = 'w', value_enum, default_value_t = SelectorArg::Next)]
    which: SelectorArg,
    /// The reference transition [default: the oldest; with --wait: the latest].
    id: Option<TransId>,
    #[command(flatten)]
    how: TransitionOptions,
}

/// Options shared by the two transition commands.
#[derive(Debug, Args)]
pub struct TransitionOptions {
    /// Wait for the transition, with an optional timeout in seconds.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true)]
    wait: Option<Option<u32>>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The values of `--which`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SelectorArg {
    /// The transition with this ID.
    This,
    /// The transition after ID.
    Next,
    /// The transition before ID.
    Previous,
    /// The oldest transition that is kept.
    First,
    /// The newest transition.
    Last,
}

fn state(text: &str) -> Result<ApiNodeState, String> {
    ApiNodeState::of_name(text)
        .filter(|state| *state != ApiNodeState::None)
        .ok_or_else(|| format!("unknown node state {text:?}"))
}

/// Prints an error under the command's `name`, and maps it to exit code 2.
fn refused(name: &str, outcome: CommandResult) -> CommandResult {
    outcome.or_else(|error| {
        eprintln!("{name}: {error}");
        Ok(REFUSED)
    })
}

fn cluster(dir: Option<&Path>) -> Result<Cluster, Error> {
    Ok(Cluster::at(SocketPaths::find(dir)?))
}

impl ClusterName {
    /// Prints the cluster's name.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        refused("cluster_name", print(cluster(dir).and_then(|cluster| Ok(cluster.name()?))))
    }
}

impl ClusternodeNum {
    /// Prints the local node's number.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        refused("clusternode_num", print(cluster(dir).and_then(|cluster| Ok(cluster.number()?))))
    }
}

fn print(value: Result<impl std::fmt::Display, Error>) -> CommandResult {
    say!("{}", value?)?;
    Ok(0)
}

impl ClusterMembership {
    /// Prints the nodes that are UP, or the latest transition's id.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let tell = || {
            let membership = cluster(dir)?.membership()?;
            if self.json {
                let id = membership.transition;
                return print_json(&json!({
                    "up": membership.up, "transition": id.number(), "transid": id.0,
                }));
            }
            let up: Vec<String> = membership.up.iter().map(u32::to_string).collect();
            print(Ok(if self.transition { membership.transition.to_string() } else { up.join(" ") }))
        };
        refused("cluster_membership", tell())
    }
}

impl ClusternodeAvail {
    /// Prints 1 if the node is UP, otherwise 0.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let tell = || {
            let sockets = SocketPaths::find(dir)?;
            let (table, _) = view(&sockets)?;
            let up = Cluster::at(sockets).is_up(find_node(&table, &self.node)?.id)?;
            say!("{}", u8::from(up))?;
            Ok(u8::from(!up))
        };
        refused("clusternode_avail", tell())
    }
}

impl ClusternodeInfo {
    /// Prints the node's information.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let tell = || {
            let sockets = SocketPaths::find(dir)?;
            let (table, local) = view(&sockets)?;
            let id = match &self.node {
                Some(name) => find_node(&table, name)?.id,
                None => local,
            };
            let node = Cluster::at(sockets).node(id)?;
            if self.json { print_json(&info_json(&node)) } else { print(Ok(info_text(&node))) }
        };
        refused("clusternode_info", tell())
    }
}

fn info_json(node: &NodeInfo) -> serde_json::Value {
    let row = &node.row;
    let written: serde_json::Map<_, _> =
        row.info.iter().map(|p| (p.key.clone(), serde_json::Value::from(p.value.clone()))).collect();
    json!({
        "node": row.id, "name": row.name, "state": node.state.name(), "transition": node.transition.number(),
        "local": node.local, "master": node.master, "voter": row.voter, "drained": row.draining, "cpus": row.cpus,
        "cpu_power": row.speed, "memory_bytes": row.memory_bytes, "life": row.incarnation, "address": row.control_address,
        "info": written,
    })
}

fn info_text(node: &NodeInfo) -> String {
    let row = &node.row;
    let flags =
        [(node.local, "local"), (node.master, "master"), (row.voter, "voter"), (row.draining, "drained")];
    let flags: Vec<&str> = flags.into_iter().filter(|(is, _)| *is).map(|(_, word)| word).collect();
    let told = format!(
        "node       {}\nname       {}\nstate      {}\nflags      {}\ncpus       {}\ncpu_power  {}\nmemory     {}\naddress    {}\nlife       {}\n\
         transition {}",
        row.id,
        row.name,
        node.state.name(),
        flags.join(","),
        row.cpus,
        row.speed,
        row.memory_bytes,
        row.control_address,
        row.incarnation,
        node.transition
    );
    // Properties come last, so that the fixed lines keep their positions.
    row.info.iter().fold(told, |told, property| format!("{told}\n{:<10} {}", property.key, property.value))
}

impl ClusternodeSetinfo {
    /// Requests the state change.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let ask = || {
            let sockets = SocketPaths::find(dir)?;
            let (table, local) = view(&sockets)?;
            let node = find_node(&table, &self.node)?.id;
            if self.state == ApiNodeState::GoingDown && node != local {
                members::stop(&sockets, &table, node)?;
            } else {
                Cluster::at(sockets).set_state(node, self.state)?;
            }
            Ok(0)
        };
        refused("clusternode_setinfo", ask())
    }
}

impl ClusterTransition {
    /// Prints the next transition to or from UP.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        refused("cluster_transition", self.how.show(dir, self.id, SelectorArg::Next, true))
    }
}

impl ClusterDetailedtransition {
    /// Prints the selected transition.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        refused("cluster_detailedtransition", self.how.show(dir, self.id, self.which, false))
    }
}

impl TransitionOptions {
    fn show(
        &self,
        dir: Option<&Path>,
        id: Option<TransId>,
        which: SelectorArg,
        simple: bool,
    ) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        let cluster = Cluster::at(sockets);
        let found = match (self.wait, which) {
            (Some(wait), SelectorArg::Next) => {
                let id = id.map_or_else(|| cluster.membership().map(|now| now.transition), Ok)?;
                let limit = wait.map(|seconds| Duration::from_secs(seconds.into()));
                cluster.wait(id, simple, 1, limit)?.pop()
            }
            (Some(_), _) => return Err(UsageError::WaitNotNext.into()),
            (None, SelectorArg::Next) if simple => cluster.next_simple(id.unwrap_or_default())?,
            (None, which) => match cluster.transition(which.selector(), id.unwrap_or_default()) {
                Err(admin::Error::NoTransition) => None,
                found => Some(found?),
            },
        };
        let Some(found) = found else { return Ok(1) };
        if self.json {
            return print_json(&as_json(&found));
        }
        print(Ok(line(&found, &table)))
    }
}

impl SelectorArg {
    fn selector(self) -> TransitionSelector {
        match self {
            SelectorArg::This => TransitionSelector::This,
            SelectorArg::Next => TransitionSelector::Next,
            SelectorArg::Previous => TransitionSelector::Previous,
            SelectorArg::First => TransitionSelector::First,
            SelectorArg::Last => TransitionSelector::Last,
        }
    }
}
