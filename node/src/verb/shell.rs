//! `ssi shell`: into the cluster, from the host or from one node to another.

use super::onnode::{run_spec, spec, tasks};
use super::{Outcome, command_or_shell, node_or, view};
use admin::Place;
use clap::Args;
use pm::wire::TaskSpec;
use std::ffi::OsString;
use std::path::Path;

/// Open a shell, or run a command, inside the cluster.
#[derive(Debug, Args)]
pub struct Shell {
    /// Name or number of the node [default: the local node].
    #[arg(long, short)]
    node: Option<String>,
    #[command(flatten)]
    allowance: super::allowance::Allowance,
    /// The command and its arguments [default: $SHELL].
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

impl Shell {
    /// Runs it with this terminal, or these pipes, as its own.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        // Who is asked himself needs no other node to be well.
        let number = self.node.as_ref().and_then(|node| node.parse().ok());
        let near = number.and_then(|number| Place::of_node(dir, number));
        let near = near.and_then(|place| view(&place).ok().map(|known| (place, known)));
        let (place, (table, local)) = match near {
            Some(near) => near,
            None => {
                let place = Place::find(dir)?;
                let known = view(&place)?;
                (place, known)
            }
        };
        let node = node_or(local, &table, self.node.as_deref())?;
        let command = command_or_shell(self.command);
        let spec = TaskSpec { allowance: self.allowance.given(), ..spec(&place, command)? };
        run_spec("ssi shell", tasks(&place)?, (node, &table.name_of(node)), spec, false)
    }
}
