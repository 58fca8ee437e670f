//! `onall` and `onclass`: a command on many nodes at once.

use super::onnode::spec;
use crate::cli::commands::CommandResult;
use crate::client::view;
use crate::error::ClusterError;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::{Node, NodeState, View};
use clap::Args;
use pm::client::{RunAllOptions, run_on_all};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;

/// The node property that lists a node's classes, set with `ssi node describe`.
const CLASS_KEY: &str = "class";

/// Run a command on every node that is UP.
#[derive(Debug, Args)]
#[command(
    after_help = "Standard input is empty on every node. ^C interrupts all commands.\n\nExit code: the highest of all \
        nodes; 255 if a node failed or could not run the command."
)]
pub struct Onall {
    #[command(flatten)]
    what: RunArgs,
}

/// Run a command on every node of a class that is UP.
#[derive(Debug, Args)]
#[command(
    after_help = "`ssi node describe NODE class=big,gpu` puts a node into the classes big and gpu; `ssi nodes --json` \
        shows them.\n\nExit code: as for onall."
)]
pub struct Onclass {
    /// The class.
    class: String,
    #[command(flatten)]
    what: RunArgs,
}

/// Arguments shared by `onall` and `onclass`.
#[derive(Debug, Args)]
struct RunArgs {
    /// Prefix each line with the node's name.
    #[arg(long, short = 'l')]
    label: bool,
    /// The command and its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<OsString>,
}

impl Onall {
    /// Runs the command on every node.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        self.what.run("onall", &sockets, table.nodes.iter().collect())
    }
}

impl Onclass {
    /// Runs the command on the nodes of the class.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, _) = view(&sockets)?;
        let nodes: Vec<&Node> =
            table.nodes.iter().filter(|node| classes(node).any(|class| class == self.class)).collect();
        if nodes.is_empty() {
            return Err(no_class(&self.class, &table));
        }
        self.what.run("onclass", &sockets, nodes)
    }
}

/// The classes that a node is in.
fn classes(node: &Node) -> impl Iterator<Item = &str> {
    let written = node.info.iter().filter(|property| property.key == CLASS_KEY);
    written.flat_map(|property| property.value.split([',', ' '])).filter(|class| !class.is_empty())
}

fn no_class(class: &str, table: &View) -> Error {
    let known: BTreeSet<&str> = table.nodes.iter().flat_map(classes).collect();
    let known: Vec<&str> = known.into_iter().collect();
    let there = if known.is_empty() { "none yet".to_owned() } else { known.join(", ") };
    ClusterError::EmptyClass { class: class.into(), there }.into()
}

impl RunArgs {
    fn run(self, name: &str, sockets: &SocketPaths, mut nodes: Vec<&Node>) -> CommandResult {
        if let Some(allocation) = super::loads::allocation(sockets)? {
            nodes.retain(|node| allocation.contains(node.node_id()));
        }
        let (up, others): (Vec<_>, Vec<_>) =
            nodes.into_iter().partition(|node| node.state() == NodeState::Up);
        let nodes: Vec<_> = up.iter().map(|node| (node.node_id(), node.name.clone())).collect();
        for node in others {
            note!("{name}: {} is {}: skipped", node.name, node.state_name());
        }
        if nodes.is_empty() {
            return Err(ClusterError::NoChosenNodeUp.into());
        }
        let mut spec = spec(sockets, self.command)?;
        super::batch_job::include(sockets, &Vec::from_iter(up.iter().map(|node| node.node_id())), &mut spec)?;
        let socket = sockets.admin_socket();
        let options =
            RunAllOptions { socket: &socket, program: name, nodes: &nodes, spec, prefix: self.label };
        run_on_all(&options).map_err(Error::from)
    }
}
