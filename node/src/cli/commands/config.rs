//! `ssi config check`.

use super::CommandResult;
use crate::config::StateDir;
use crate::say;
use clap::Subcommand;
use std::path::PathBuf;

/// The subcommands of `ssi config`.
#[derive(Debug, Subcommand)]
pub enum Config {
    /// Validate the `node.toml` in a state directory.
    Check {
        /// The state directory, or its node.toml.
        directory: PathBuf,
    },
}

impl Config {
    /// Loads and validates the configuration.
    pub fn run(self) -> CommandResult {
        let Config::Check { mut directory } = self;
        if directory.ends_with("node.toml") && directory.is_file() {
            directory.pop();
        }
        let config = StateDir(directory).load()?;
        say!(
            "ok: node {} ({}) of cluster {} at {}",
            config.id,
            config.name,
            config.cluster,
            config.control_address()
        )?;
        Ok(0)
    }
}
