//! The crate's error type.

use base::NodeId;
use std::path::PathBuf;

/// A membership error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A datagram is not a valid heartbeat of this cluster.
    #[error("heartbeat rejected: {0}")]
    Heartbeat(&'static str),
    /// A message from another node cannot be decoded.
    #[error("malformed membership message: {0}")]
    Malformed(String),
    /// The saved table cannot be read or written.
    #[error("cannot {action} the cluster table {path}: {source}")]
    Store {
        /// The operation that failed: `read`, `write` or `remove`.
        action: &'static str,
        /// The file concerned.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The saved table is corrupt.
    #[error("the cluster table {path} is damaged ({why}); restore it, or remove the node and join again")]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// There is no saved table: this machine is in no cluster.
    #[error(
        "no cluster table in {0}: this machine is not in a cluster yet (ssi cluster init, ssi node join)"
    )]
    NoTable(PathBuf),
    /// The table's Raft log cannot be opened or written.
    #[error("the log of the cluster table: {0}")]
    Log(#[from] replog::Error),
    /// The saved table does not contain this node.
    #[error("the cluster table does not hold node {0}: it was removed; join again")]
    NotInTable(NodeId),
    /// The starting incarnation is older than the one in the table, because the clock was set back.
    #[error(
        "incarnation {life} of node {node} is not later than incarnation {known} in the cluster table; is the clock right?"
    )]
    OldLife {
        /// This node.
        node: NodeId,
        /// The starting incarnation.
        life: u64,
        /// The incarnation in the table.
        known: u64,
    },
    /// A thread or socket cannot be set up.
    #[error("cannot start membership: {what}: {source}")]
    Start {
        /// The component that failed.
        what: &'static str,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The cluster refused the request; a retry will not help.
    #[error("{0}")]
    Refused(String),
    /// No master committed the request in time.
    #[error("the cluster did not commit the change in time: {0}")]
    Undecided(String),
    /// This node's membership has ended (evicted, left, failed).
    #[error("membership on this node has ended: {0}")]
    Ended(String),
}
