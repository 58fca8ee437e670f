//! Errors of the supervisor and the daemons.

use std::path::PathBuf;

/// A node's supervisor or daemons cannot start, go on or stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DaemonError {
    #[error(
        "this node's filesystem was mounted by a build with format 1, whose file locks do not hold across nodes; nothing was changed. \
     Stop every node (`ssi node stop`) and start it with this build, or put the old build back"
    )]
    OldMount,
    #[error("another {name} is already running on {dir}")]
    AlreadyRunning { dir: PathBuf, name: String },
    #[error("ssi-init does not answer at {path}: {error}")]
    NoInit { path: PathBuf, error: pm::link::Error },
    #[error("ssi-init has ended, or serves another ssid")]
    InitEnded,
    #[error("ssi-init handed over {count} descriptors, not 4")]
    DescriptorCount { count: usize },
    #[error("the node in {dir} did not stop")]
    StopTimeout { dir: PathBuf },
    #[error(
        "{dir} is in use by another node that is running (see `ssi nodes`); stop it first: ssi node stop --dir {dir}"
    )]
    StateDirInUse { dir: PathBuf },
    #[error("cannot create a node view on this machine")]
    NoView,
    #[error("start the view: {error}{}", match error.kind() {
        std::io::ErrorKind::PermissionDenied => "; start the node as root, or a local cluster with `ssi cluster up`",
        _ => "",
    })]
    StartView { error: std::io::Error },
    #[error(
        "node {id} ({name}) was removed from cluster {cluster}: to come back, empty {dir} and join again (`ssi addnode` on a node of the cluster)"
    )]
    Removed { dir: PathBuf, id: u32, name: String, cluster: String },
    #[error("no node is running in {dir}; start it with `ssi node start`")]
    NotRunning { dir: PathBuf },
    #[error(
        "the disk of the object store hangs, so ssid-data could not end and the node would go DOWN; repair the disk, or drain the node and reboot it"
    )]
    DiskHung,
    #[error("cannot end {name}: it is not running, or belongs to another user")]
    CannotKill { name: &'static str },
    #[error("{name} did not come back; read {dir}/{name}.log")]
    NotRestarted { name: &'static str, dir: PathBuf },
    #[error("cannot unfence this node with {agent}: {why}")]
    Unfence { agent: PathBuf, why: String },
    #[error("{problem}. Run `ssi service stop` and `ssi volume unmount` first, or pass --force")]
    OthersStranded { problem: String },
    #[error("stopped, but not cleanly: {}", .losses.join("; "))]
    UncleanStop { losses: Vec<String> },
    #[error(
        "a node cannot run with files limited to {bytes} bytes, and may not raise that limit; start it where \
         `ulimit -H -f` is unlimited (see `fsize` in /etc/security/limits.conf, or systemd's `LimitFSIZE`)"
    )]
    FileSizeLimit { bytes: u64 },
}

impl DaemonError {
    /// The result of a stop, given a sentence for each loss.
    pub(crate) fn unless_lossless(losses: Vec<String>) -> Result<(), DaemonError> {
        if losses.is_empty() { Ok(()) } else { Err(DaemonError::UncleanStop { losses }) }
    }
}
