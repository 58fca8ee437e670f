//! Internal subcommands that run a node's processes.

use super::CommandResult;
use crate::config::StateDir;
use crate::local::{LocalConfig, member};
use clap::Args;
use std::path::Path;

/// Arguments of the daemons `ssid` and `ssid --data`.
#[derive(Debug, Args)]
pub struct Daemon {
    /// The data daemon instead of the control daemon.
    #[arg(long)]
    data: bool,
    /// Maximum milliseconds from lease expiry to a watchdog reset; 0 without a watchdog.
    #[arg(long, default_value_t = 0)]
    harmless_ms: u64,
}

/// Arguments of `ssi local-node`.
#[derive(Debug, Args)]
pub struct LocalNode {
    /// The node's number.
    #[arg(long)]
    index: u32,
    /// The local cluster's settings, as JSON.
    #[arg(long)]
    plan: String,
}

impl Daemon {
    /// Runs the daemon until it is killed.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let state = StateDir::chosen(dir)?;
        let _claim = crate::daemon::lock_state_dir(&state, if self.data { "ssid-data" } else { "ssid" })?;
        if self.data {
            crate::daemon::data::run(state)?
        } else {
            crate::daemon::control::run(state, self.harmless_ms)?
        }
        Ok(0)
    }
}

impl LocalNode {
    /// Runs until the node ends.
    pub fn run(self) -> CommandResult {
        let plan: LocalConfig = serde_json::from_str(&self.plan)?;
        member::run(&plan, self.index)?;
        Ok(0)
    }
}
