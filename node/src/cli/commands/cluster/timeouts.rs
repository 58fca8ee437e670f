//! `ssi cluster timeouts`.

use crate::cli::commands::{CommandResult, print_json};
use crate::client::view;
use crate::say;
use crate::setup::TimeoutFlags;
use admin::SocketPaths;
use admin::wire::View;
use clap::Args;
use membership::Timeouts;
use std::path::Path;

/// Arguments of `ssi cluster timeouts`.
#[derive(Debug, Args)]
#[command(after_help = "Example: ssi cluster timeouts --failure-timeout 30s --lease 5s")]
pub struct TimeoutsCommand {
    #[command(flatten)]
    flags: TimeoutFlags,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The timeouts in a cluster table.
pub fn of(view: &View) -> Timeouts {
    match view.lease_ms {
        0 => Timeouts::FAST,
        lease => Timeouts::new(lease, view.failure_timeout_ms, view.io_timeout_ms),
    }
}

impl TimeoutsCommand {
    /// Applies the flags, if any, and prints the settings.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let timeouts = self.flags.over(of(&view(&sockets)?.0))?;
        if self.flags != TimeoutFlags::default() {
            crate::daemon::services::timeouts::set(&sockets, timeouts)?;
        }
        if self.json {
            return print_json(&serde_json::json!({
                "lease_ms": timeouts.lease_ms, "failure_timeout_ms": timeouts.failure_ms, "io_timeout_ms": timeouts.io_ms,
            }));
        }
        say!("{timeouts}")?;
        Ok(0)
    }
}
