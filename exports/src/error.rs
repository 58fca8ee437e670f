//! Why a change is refused, or a node cannot follow it.

use std::io;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("only root may change exports and mounts")]
    NotAdministrator,
    #[error("this node's ssid does not know the request; upgrade it")]
    UnknownRequest,
    #[error("{0:?} is not an absolute path without '..'")]
    NotAbsolute(String),
    #[error(
        "a path, source or option may have up to {} bytes, and no control characters",
        crate::paths::BYTES_MAX
    )]
    BadText,
    #[error("{0} belongs to the system; choose another path")]
    Reserved(String),
    #[error("{0} is in use: it overlaps the export or mount at {1}; `ssi mounts` shows them")]
    Overlaps(String, String),
    #[error("{0} is in use: {1}; choose an empty or new directory")]
    PathInUse(String, &'static str),
    #[error(
        "{0} is on a filesystem of type {1}, as /ssi, /proc and exports are; only local filesystems can be exported"
    )]
    NotLocal(String, String),
    #[error("the cluster has {0} exports and mounts, which is the maximum")]
    TooMany(usize),
    #[error("there is no export or mount at {0}; `ssi mounts` shows them")]
    Unknown(String),
    #[error("{0} has open files on {1}; close them, or use --force")]
    Busy(String, String),
    #[error("{0} cannot move: only an export with --volume or --device can")]
    Immovable(String),
    #[error("{0} is not among the export's --nodes")]
    NotCandidate(String),
    #[error("{0} is not UP")]
    NotUp(String),
    #[error("{0} is not a block device with a filesystem that has a UUID; make one with mkfs")]
    NoFilesystem(String),
    #[error("{0} is mounted or otherwise in use; unmount it first")]
    DeviceBusy(String),
    #[error("{0} holds different filesystems on different nodes; use a name in /dev/disk/by-id")]
    OtherDevice(String),
    #[error(
        "{0} is no cluster filesystem, and several nodes that mount it would destroy it; use `ssi export add --device`"
    )]
    SingleHost(String),
    #[error(
        "{0} is not the directory that was exported; mount its disk, or remove the export and add it again"
    )]
    OtherDirectory(String),
    #[error("{0} has not taken the export over; `ssi mounts` shows its state")]
    NotMoved(String),
    #[error("this node has lost contact with the cluster")]
    NoLease,
    #[error("{0}: {1}")]
    OnNode(String, String),
    #[error("{0}: {1}")]
    File(String, io::Error),
    #[error("invalid volume name: {0}")]
    VolumeName(#[from] volume::InvalidName),
    #[error(transparent)]
    Volume(#[from] volume::Error),
    #[error(transparent)]
    Mount(#[from] keepalive::task::Error),
    #[error(transparent)]
    Forwarder(#[from] forwarder::Error),
    #[error(transparent)]
    Table(#[from] records::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    pub fn at<E: Into<io::Error>>(path: &str) -> impl Fn(E) -> Error {
        move |error| Error::File(path.into(), error.into())
    }
}
