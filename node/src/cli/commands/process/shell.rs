//! `ssi shell`: enters a node view (the node's namespaces), from the host or from another node.

use super::onnode::{run_spec, spec, tasks};
use crate::cli::commands::{CommandResult, command_or_shell, node_or};
use crate::client::view;
use admin::SocketPaths;
use clap::Args;
use pm::wire::TaskSpec;
use std::ffi::OsString;
use std::path::Path;

/// Stands in for a directory of the host that a shared root lacks. Anywhere else, relative paths could affect the wrong files.
const EMPTY: &str = "/run/ssi/empty";

/// Open a shell, or run a command, inside the cluster.
#[derive(Debug, Args)]
pub struct Shell {
    /// Name or number of the node [default: the local node].
    #[arg(long, short)]
    node: Option<String>,
    #[command(flatten)]
    allowance: crate::cli::commands::jobs::resource_limits::ResourceLimits,
    /// The command and its arguments [default: $SHELL].
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

impl Shell {
    /// Runs the command with our terminal or pipes.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        // In a local cluster, contact the target node directly, so that no other node needs to be up.
        let number = self.node.as_ref().and_then(|node| node.parse().ok());
        let near = number.and_then(|number| SocketPaths::of_node(dir, number));
        let near = near.and_then(|sockets| view(&sockets).ok().map(|known| (sockets, known)));
        let (sockets, (table, local)) = match near {
            Some(near) => near,
            None => {
                let sockets = SocketPaths::find(dir)?;
                let known = view(&sockets)?;
                (sockets, known)
            }
        };
        let node = node_or(local, &table, self.node.as_deref())?;
        let command = command_or_shell(self.command);
        let mut spec = TaskSpec { allowance: self.allowance.given(), ..spec(&sockets, command)? };
        if !sockets.in_view && lacks_directory(&sockets, &table, node, &spec.cwd) {
            spec.cwd = EMPTY.into();
        }
        super::batch_job::include(&sockets, &[base::NodeId(node)], &mut spec)?;
        run_spec("ssi shell", tasks(&sockets)?, (node, &table.name_of(node)), spec, false)
    }
}

/// True if the node has a shared root without this directory.
fn lacks_directory(sockets: &SocketPaths, table: &admin::wire::View, node: u32, directory: &[u8]) -> bool {
    let probe = [
        "/bin/sh",
        "-c",
        r#"[ -d "$1" ] || [ ! -e "$2" ]"#,
        "sh",
        &String::from_utf8_lossy(directory),
        pm::init::view::root::NAME,
    ];
    let run = || keepalive::task::run(&sockets.admin_socket(), base::NodeId(node), &probe, None);
    provision::root::is_announced(table) && matches!(run(), Err(keepalive::task::Error::Failed(_)))
}
