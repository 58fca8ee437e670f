//! `ssi cluster rekey`: rotates the cluster key while the cluster runs.

use crate::cli::commands::CommandResult;
use crate::config::read_key;
use crate::error::ClusterError;
use crate::say;
use admin::SocketPaths;
use admin::wire::{RekeyRequest as Wanted, RequestKind};
use clap::Args;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for the whole rotation.
const REKEY_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `ssi cluster rekey`.
#[derive(Debug, Args)]
pub struct Rekey {
    /// File with the new key, 64 hexadecimal digits [default: generate one].
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Rekey {
    /// Rotates the key, and reports the nodes that did not get it.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let key = self.key_file.as_deref().map(read_key).transpose()?;
        let key = key.map(|key| key.as_bytes().to_vec()).unwrap_or_default();
        let reply = SocketPaths::find(dir)?.ask_within(RequestKind::Rekey(Wanted { key }), REKEY_TIMEOUT)?;
        let view = reply.view.ok_or(ClusterError::NoNodeList)?;
        say!(
            "the key of cluster {} is changed on {} nodes; nothing was interrupted",
            view.cluster,
            reply.nodes.len()
        )?;
        let behind: Vec<&str> = view
            .nodes
            .iter()
            .filter(|node| !reply.nodes.contains(&node.id))
            .map(|node| node.name.as_str())
            .collect();
        if !behind.is_empty() {
            say!(
                "unreachable, and so without the new key: {}. Copy the file `key` from another node's state directory \
                    into theirs before they start.",
                behind.join(", ")
            )?;
        }
        Ok(0)
    }
}
