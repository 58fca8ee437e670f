//! Errors of the process commands.

/// A process cannot be started, found or moved.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ProcessError {
    #[error("process {pid}: {error}")]
    Inaccessible { pid: u32, error: std::io::Error },
    #[error("cannot read the limits of process {pid}")]
    UnreadableLimits { pid: u32 },
    #[error("process {pid} is pinned (migrate --unpin) or may not migrate (ssi cap)")]
    Pinned { pid: u32 },
    #[error("{whom} has restricted rights (ssi cap)")]
    Restricted { whom: String },
    #[error("{whom}: {error}")]
    Placement { whom: String, error: std::io::Error },
    #[error("process {pid}: {error}")]
    Move { pid: u32, error: pm::migrate::ClientError },
    #[error("{error}; `where_pid {pid}` shows where it runs")]
    MoveUnknown { error: Box<super::Error>, pid: u32 },
    #[error("process {pid} was not saved: {error}")]
    NotSaved { pid: u32, error: pm::migrate::checkpoint::CheckpointError },
    #[error("cannot restart {}: {reason}", path.display())]
    NotRestarted { path: std::path::PathBuf, reason: String },
    #[error("cannot save to {}: {reason}", path.display())]
    BadDestination { path: std::path::PathBuf, reason: String },
    #[error("cannot run the command: {reason}")]
    NotRun { reason: String },
    #[error("{pid}: no such process")]
    NotFound { pid: u32 },
    #[error("{first} runs on {first_node} and {pid} on {node}: attach to one at a time")]
    TracedOnTwoNodes { first_node: String, node: String, first: u32, pid: u32 },
}
