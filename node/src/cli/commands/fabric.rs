//! `ssi fabric`: shows and tests the links between nodes, and decodes captures.

mod dump;
mod status;
mod test;

use super::CommandResult;
use clap::Subcommand;
use std::path::Path;

/// The subcommands of `ssi fabric`.
#[derive(Debug, Subcommand)]
pub enum Fabric {
    /// Show this node's links: rails, rates, credits and refused connections.
    Status(status::Status),
    /// Check and measure each path between nodes, and name the cause of a failure.
    Test(test::Test),
    /// Show the fabric's frames in a capture of network traffic (pcap or pcapng).
    Dump(dump::Dump),
}

impl Fabric {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        match self {
            Fabric::Status(status) => status.run(dir),
            Fabric::Test(test) => test.run(dir),
            Fabric::Dump(dump) => dump.run(),
        }
    }
}
