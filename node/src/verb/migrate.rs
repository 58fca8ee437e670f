//! `migrate`: there for those who look for it, and honest.

use super::Outcome;
use crate::Error;
use clap::Args;

/// Move a running process to another node: not possible yet.
#[derive(Debug, Args)]
#[command(after_help = "Always exits 1. Use `onnode NODE COMMAND` to start a command on another node.")]
pub struct Migrate {
    /// Name or number of the node, and process ids.
    #[arg(value_name = "NODE PID", num_args = 0..)]
    _line: Vec<String>,
}

impl Migrate {
    /// Says so.
    pub fn run(self) -> Outcome {
        Err(Error::Said(
            "running processes cannot move to another node yet; use `onnode NODE COMMAND` or `fast COMMAND` to start one there".into(),
        ))
    }
}
