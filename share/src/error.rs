//! Why a share cannot be defined or served.

use crate::ShareName;
use std::io;
use std::net::IpAddr;
use std::process::ExitStatus;

/// Why a share cannot be defined or served.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("use up to 64 letters, digits, '-', '_' and '.', starting with a letter or digit")]
    Name,
    #[error("give an address or a network, such as 10.0.0.7 or 10.0.0.0/24")]
    Network,
    #[error("give {host} for that machine alone, or {network} for its whole network")]
    HostBits { host: IpAddr, network: crate::ClientNetwork },
    #[error("the NFS server knows no prefix lengths from 100 to 127; list the addresses")]
    LongPrefix,
    #[error("the clients {0} cannot reach {1}; use IPv4 for both, or IPv6")]
    Family(crate::ClientNetwork, IpAddr),
    #[error("{0:?} is not in the cluster's filesystem; give a path that begins with {1}, without '..'")]
    Outside(String, String),
    #[error("the path {0:?} has a control character or more than 1,000 bytes; rename the directory")]
    Unusual(String),
    #[error("{0:?} is not a directory, or its path has a symbolic link; create it, or give its real path")]
    NoDirectory(String),
    #[error("share {0} exists; remove it first")]
    Exists(ShareName),
    #[error("there is no share {0}; `ssi share list` shows them")]
    Unknown(ShareName),
    #[error("the shares at {0} would have more than 16 KiB of paths and clients; use another address")]
    Full(IpAddr),
    #[error("other shares use this address as {0}; give the same prefix length")]
    OtherPrefix(address::Cidr),
    #[error("clients of this address rely on its lease of {0} s; to shorten it, first remove all its shares")]
    ShorterLease(u32),
    #[error("service {0} serves shares; use `ssi share add` and `ssi share remove`")]
    Managed(String),
    #[error("only root may add and remove shares, in a cluster that root has started")]
    NotRoot,
    #[error("another `ssi share` command is running; see `ssi locks`")]
    Busy,
    #[error("cannot take the lock for changes of shares: {0}")]
    Lock(String),
    #[error("the NFS server is not installed; install the packages nfs-ganesha and nfs-ganesha-vfs")]
    NotInstalled,
    #[error("SSI works with the versions 4.3 and 6.5 of nfs-ganesha, but `ganesha.nfsd -v` prints {0:?}")]
    Version(String),
    #[error("no node can serve the share: {0}")]
    NoNode(String),
    #[error("the host runs an NFS server on all its addresses; stop it, or bind it to one")]
    PortInUse,
    #[error("{0} at the top of the filesystem must be a directory that only root can use; remove it")]
    NotPrivate(&'static str),
    #[error("shares need this release on all nodes; finish the upgrade")]
    OlderRelease,
    #[error("the directory of share {0} is new or gone, so the server starts again")]
    Replaced(ShareName),
    #[error("the NFS server has ended with {status}{}{last_words}", if last_words.is_empty() { "" } else { ": " })]
    Ended { status: ExitStatus, last_words: String },
    #[error("cannot {0}: {1}")]
    System(&'static str, io::Error),
    #[error(transparent)]
    Daemon(#[from] admin::Error),
    #[error(transparent)]
    Task(#[from] keepalive::task::Error),
}

/// Names the step in which a system call has failed.
pub(crate) fn step<Cause: Into<io::Error>>(what: &'static str) -> impl Fn(Cause) -> Error {
    move |cause| Error::System(what, cause.into())
}
