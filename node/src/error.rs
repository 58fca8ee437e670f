//! The error type of commands and daemons: the errors of the lower crates, and one enum of refusals for each area.

mod cluster;
mod daemon;
mod files;
mod job;
mod local;
mod mount;
mod process;
mod rekey;
mod services;
mod setup;
mod usage;

pub use cluster::ClusterError;
pub use daemon::DaemonError;
pub use files::FilesError;
pub use job::JobError;
pub use local::LocalError;
pub use mount::MountError;
pub use process::ProcessError;
pub use rekey::RekeyError;
pub use services::ServicesError;
pub use setup::SetupError;
pub use usage::UsageError;

use std::path::PathBuf;

/// An error of a command or daemon.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An invalid configuration value.
    #[error("configuration: {0}")]
    Config(String),
    /// An I/O error on a file or socket of the state directory.
    #[error("{}: {source}", path.display())]
    File {
        /// The file or socket.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A request to a daemon failed.
    #[error(transparent)]
    Admin(#[from] admin::Error),
    /// Two services of the daemon collide.
    #[error(transparent)]
    Service(#[from] service::Duplicate),
    /// A replica of a service cannot be recovered.
    #[error(transparent)]
    Replica(#[from] service::group::StoreError),
    /// A step of starting or stopping failed.
    #[error("{what}: {source}")]
    Step {
        /// The step that was attempted.
        what: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The arguments of a command are wrong, or it cannot run here.
    #[error(transparent)]
    Usage(#[from] UsageError),
    /// A query or a change of the cluster's membership failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A node's supervisor or daemons cannot start, go on or stop.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// A machine cannot create, join or recover a cluster.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// A rotation of the cluster key failed.
    #[error(transparent)]
    Rekey(#[from] RekeyError),
    /// A local cluster cannot start or stop.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// A command of the filesystem failed.
    #[error(transparent)]
    Files(#[from] FilesError),
    /// A command of the batch queue failed.
    #[error(transparent)]
    Job(#[from] JobError),
    /// A command of the supervised services failed.
    #[error(transparent)]
    Services(#[from] ServicesError),
    /// A request about supervised services failed.
    #[error(transparent)]
    ServicesRequest(#[from] keepalive::client::Error),
    /// An operation on what is installed once for all nodes failed.
    #[error(transparent)]
    Provision(#[from] provision::Error),
    /// An operation on a volume failed.
    #[error(transparent)]
    Volume(#[from] volume::Error),
    /// A request about shared disks failed.
    #[error(transparent)]
    SharedDiskRequest(#[from] shared_disk::client::Error),
    /// A request about addresses failed.
    #[error(transparent)]
    AddressRequest(#[from] address::client::Error),
    /// A request about exports or mounts failed.
    #[error(transparent)]
    MountsRequest(#[from] exports::client::Error),
    /// A process cannot be started, found or moved.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// The filesystem cannot be mounted on the host.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// Membership refused a change, or cannot use its files.
    #[error(transparent)]
    Membership(#[from] membership::Error),
    /// A join token is invalid.
    #[error(transparent)]
    Token(#[from] membership::token::TokenError),
    /// An endpoint cannot be opened, or a call to another node failed.
    #[error(transparent)]
    Fabric(#[from] fabric::Error),
    /// A cluster key cannot be generated or encrypted.
    #[error(transparent)]
    Key(#[from] fabric::KeyError),
    /// A FUSE session cannot be taken over.
    #[error(transparent)]
    Fuse(#[from] fuse::Error),
    /// The filesystem cannot open or recover its stores.
    #[error(transparent)]
    Filesystem(#[from] lustre_like_fs::Error),
    /// A request to the data daemon failed.
    #[error(transparent)]
    FilesystemCall(#[from] lustre_like_fs::local::CallError),
    /// The lock manager cannot start.
    #[error(transparent)]
    Locks(#[from] dlm::Error),
    /// The process manager cannot start.
    #[error(transparent)]
    ProcessManager(#[from] pm::daemon::Error),
    /// A remote command cannot be run.
    #[error(transparent)]
    Task(#[from] pm::client::Error),
    /// A request to the migration service failed.
    #[error(transparent)]
    Migration(#[from] pm::migrate::ClientError),
    /// A request to the job registry or the batch queue failed.
    #[error(transparent)]
    JobRequest(#[from] launcher::rpc::Error),
    /// The checkpoint directory of a job cannot be used.
    #[error(transparent)]
    JobCheckpoint(#[from] launcher::checkpoint::CheckpointError),
    /// No build of a program suits the nodes.
    #[error(transparent)]
    Architecture(#[from] launcher::arch::Error),
    /// A list of hosts is invalid.
    #[error(transparent)]
    Hosts(#[from] launcher::hosts::Error),
    /// The ranks of a job cannot be placed.
    #[error(transparent)]
    Placement(#[from] launcher::placement::Error),
    /// A batch script or an option of it is invalid.
    #[error(transparent)]
    Script(#[from] batch::script::Error),
    /// A value cannot be converted to or from JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// A message is malformed.
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    /// The kernel gives no random numbers.
    #[error(transparent)]
    Random(#[from] getrandom::Error),
    /// A directory cannot be part of a search path.
    #[error(transparent)]
    SearchPath(#[from] std::env::JoinPathsError),
    /// A task of the runtime panicked or was cancelled.
    #[error(transparent)]
    AsyncTask(#[from] tokio::task::JoinError),
    /// A thread ended without a result.
    #[error(transparent)]
    Thread(#[from] std::sync::mpsc::RecvTimeoutError),
    /// An I/O error that is shown as it is. Prefer [`Error::File`] or [`Error::Step`], which say what failed.
    #[error(transparent)]
    Io(std::io::Error),
    /// A command that another crate defines has failed.
    #[error(transparent)]
    Command(#[from] Box<dyn std::error::Error + Send + Sync>),
    /// A ready-made message.
    #[deprecated(note = "use a typed variant")]
    #[error("{0}")]
    Said(String),
}

#[doc(hidden)]
impl From<share::Error> for Error {
    fn from(error: share::Error) -> Error {
        Error::Command(error.into())
    }
}

#[doc(hidden)]
impl From<batch::slurm::Error> for Error {
    fn from(error: batch::slurm::Error) -> Error {
        Error::Command(error.into())
    }
}

impl Error {
    /// For `map_err`: which step failed.
    pub fn step<E: Into<std::io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Error {
        let what = what.into();
        move |source| Error::Step { what, source: source.into() }
    }

    /// Wraps a lower crate's error as its message.
    #[deprecated(note = "use `?` or `Error::from`")]
    #[expect(deprecated, reason = "it makes the deprecated variant")]
    pub fn said(error: impl std::fmt::Display) -> Error {
        Error::Said(error.to_string())
    }
}
