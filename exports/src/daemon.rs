//! The parts in `ssid`. While the table has no entries, they only wait.

mod agent;
mod inspection;
mod mount_point;
mod requests;
mod startup;
mod storage;

pub use startup::Mounts;

use forwarder::{Forwarder, NodeView};
use records::Table;
use service::{Context, Duplicate};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// What exports and mounts need from their daemon.
pub struct Config {
    /// The cluster's table of records.
    pub table: Table,
    /// For this node's properties.
    pub membership: membership::Handle,
    /// The node's forwarder.
    pub forwarder: Arc<Forwarder>,
    /// The node view.
    pub view: NodeView,
    /// The admin socket.
    pub socket: PathBuf,
    /// The mount point of the cluster's filesystem.
    pub shared: PathBuf,
}

struct Daemon {
    context: Context,
    config: Config,
    /// By mount point. Each has a task of the agent.
    progress: watch::Sender<BTreeMap<String, agent::Progress>>,
    is_leaving: watch::Sender<bool>,
}

/// Starts the parts in a daemon.
///
/// # Errors
/// A name or number is in use.
pub fn start(context: &Context, config: Config) -> Result<Mounts, Duplicate> {
    let (progress, is_leaving) = Default::default();
    let daemon = Arc::new(Daemon { context: context.clone(), config, progress, is_leaving });
    requests::serve(&daemon)?;
    inspection::serve(&daemon)?;
    Ok(Mounts(daemon))
}
