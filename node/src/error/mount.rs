//! Errors of `ssi mount`.

use std::io;
use std::path::PathBuf;

/// The filesystem cannot be mounted on the host.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MountError {
    #[error(
        "unknown mount option {0:?}; use ro, rw, noexec, exec, node=NUMBER, dir=STATE_DIRECTORY or wait=SECONDS"
    )]
    Option(String),
    #[error(
        "mounting needs root and a cluster started by root; other users reach the files through `ssi shell`"
    )]
    NotRoot,
    #[error("the filesystem is already mounted inside the cluster; run this command on the host")]
    InView,
    #[error("node {0} does not run on this machine; --node chooses among the nodes of a local cluster")]
    NoSuchNode(u32),
    #[error("this node belongs to the cluster {actual:?}, not {wanted:?}; give that name as the source")]
    OtherCluster { wanted: String, actual: String },
    #[error("the node in {} is not running; start it, or add the option wait=SECONDS", .0.display())]
    NotRunning(PathBuf),
    #[error("cannot mount on {}: {source}", directory.display())]
    System { directory: PathBuf, source: io::Error },
}
