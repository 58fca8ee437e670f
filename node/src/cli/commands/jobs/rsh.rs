//! `ssi-rsh`: `onnode` with the command line of rsh, for the launchers of MPI libraries.

use crate::cli::commands::CommandResult;
use crate::cli::commands::process::onnode::Onnode;
use crate::client::view;
use admin::SocketPaths;
use clap::Args;
use launcher::hosts::Resolver;
use std::ffi::OsString;
use std::path::Path;

/// The command's own name.
pub const NAME: &str = crate::programs::RSH;

/// Stands in for sshd: a signal for us ends only this parent, and the command notices that or its closed streams. GNU
/// parallel's remote wrapper relies on it, and would die of the signal without ending its task.
const PARENT: &str = r#"setsid /bin/sh -c "$0"; exit $?"#;

/// Run a shell command line on a node, as rsh does.
#[derive(Debug, Args)]
pub struct Rsh {
    /// Do not read standard input.
    #[arg(short)]
    no_input: bool,
    /// Ignored; launchers pass it to ssh.
    #[arg(short, short_alias = 'q', action = clap::ArgAction::Count)]
    x: u8,
    /// The node's name or address.
    host: String,
    /// Words that are joined and given to /bin/sh.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<OsString>,
}

impl Rsh {
    /// Runs the command line with /bin/sh on the node.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (table, local) = view(&SocketPaths::find(dir)?)?;
        let node = Resolver::new(&table, base::NodeId(local)).list("host", &self.host)?[0].node;
        let line = [&node.to_string(), "/bin/sh", "-c", PARENT].map(OsString::from);
        let line = line.into_iter().chain([self.command.join(" ".as_ref())]).collect();
        Onnode { pin: false, no_input: self.no_input, pid: None, line }.run(dir)
    }
}
