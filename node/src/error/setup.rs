//! Errors of setting up a node.

use std::path::PathBuf;

/// A machine cannot create, join or recover a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SetupError {
    #[error("{0}")]
    Address(String),
    #[error("{file} does not exist: first run `ssi cluster init` or `ssi node join`")]
    NotNode { file: PathBuf },
    #[error("this node is running; stop every node first with `ssi node stop`")]
    NodeRunning,
    #[error(
        "the cluster at {seed} does not have node {id}; move {dir} away and join this machine as a new node"
    )]
    NotInRecoveredCluster { dir: PathBuf, seed: std::net::SocketAddr, id: u32 },
    #[error("{file} exists: this machine is a node already")]
    AlreadyNode { file: PathBuf },
    #[error("join the cluster at {seed}: {error}")]
    Join { seed: std::net::SocketAddr, error: membership::Error },
    #[error("join cluster {cluster}: {error}")]
    JoinWithToken { cluster: String, error: membership::Error },
}
